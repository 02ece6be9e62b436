site_name: Hypha
site_description: A peer-to-peer backend for AI agents

theme:
  name: material
  # Use system fonts instead of Google Fonts. The theme's only other third-party resources are Mermaid, on pages with
  # diagrams, and a polyfill for old browsers; it loads both from a CDN.
  font: false
  features: [content.code.copy, content.tabs.link, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  - search

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.tabbed:
      alternate_style: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

# Build products of the example package. Files and folders that start with a dot are excluded by default.
exclude_docs: |
  Package.resolved
  __pycache__/

# In strict mode, each warning fails the build.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: README.md
  - Core:
      - Start a cluster:
          - tutorials/first-cluster.md
          - tutorials/swarm.md
          - explanation/concepts.md
          - guides/install.md
          - guides/cluster.md
          - operations/systemd.md
          - guides/containers.md
      - Signals, manifests and chats:
          - guides/signals.md
          - guides/agents.md
          - guides/chats.md
          - guides/turns.md
          - guides/votes.md
          - guides/messages.md
      - Events:
          - guides/publish-subscribe.md
          - guides/resume.md
          - guides/queue-groups.md
          - explanation/choosing.md
          - explanation/delivery.md
      - Partitions and the simulator:
          - guides/simulator.md
          - explanation/partitions.md
          - explanation/replicated-state.md
          - guides/read-your-writes.md
      - Shared state:
          - guides/context.md
          - guides/files.md
          - guides/graph.md
          - guides/batch.md
  - Workflows, workers and models:
      - Workflows and tasks:
          - tutorials/refund-desk.md
          - guides/workflows.md
          - guides/tasks.md
          - guides/market.md
          - guides/accounts.md
      - Workers and models:
          - guides/python.md
          - guides/pydantic-ai.md
          - guides/langgraph.md
          - guides/openai-agents.md
          - guides/agent-frameworks.md
          - guides/run.md
          - guides/workers.md
          - guides/models.md
      - Other languages and protocols:
          - guides/javascript.md
          - guides/swift-client.md
          - guides/swift-libraries.md
          - guides/mcp.md
          - guides/a2a.md
          - guides/nats.md
          - guides/cloudevents.md
  - Operations:
      - Monitor and maintain:
          - operations/console.md
          - operations/monitoring.md
          - operations/sizing.md
          - operations/durability.md
          - operations/backup.md
          - operations/roster.md
          - operations/upgrades.md
      - Secure:
          - operations/keys.md
          - operations/access.md
          - operations/remote-clients.md
          - operations/tenants.md
      - Scale:
          - explanation/scaling.md
          - explanation/benchmarks.md
          - guides/bridge.md
      - Recover:
          - operations/troubleshooting.md
          - operations/conflicts.md
          - operations/disk-failures.md
          - operations/quarantine.md
          - explanation/clocks.md
  - Reference:
      - General:
          - reference/guarantees.md
          - reference/compatibility.md
          - reference/limits.md
          - reference/usage.md
          - reference/api.md
          - reference/retries.md
          - reference/blobs.md
          - reference/websocket.md
          - reference/topics.md
      - Core features:
          - reference/signals.md
          - reference/rankings.md
          - reference/agents.md
          - reference/chats.md
          - reference/events.md
          - reference/queue-groups.md
          - reference/shared-state.md
          - reference/conflicts.md
      - Workflows and models:
          - reference/workflows.md
          - reference/tasks.md
          - reference/journal.md
          - reference/python.md
          - reference/javascript.md
          - reference/durable-functions.md
          - reference/frameworks.md
          - reference/langgraph.md
          - reference/runner.md
          - reference/models.md
      - Nodes:
          - reference/configuration.md
          - reference/nodes.md
          - reference/access.md
          - reference/ownership.md
          - reference/storage.md
          - reference/export.md
          - reference/retention.md
          - reference/metrics.md
  - Compatibility:
      - compatibility/soorma.md
      - compatibility/aethermind.md
      - compatibility/powerhouse.md
      - compatibility/examples.md
      - Soorma reference:
          - compatibility/soorma-events.md
          - compatibility/soorma-registry.md
          - compatibility/soorma-memory.md
          - compatibility/soorma-recall.md
          - compatibility/soorma-tracker.md
  - For contributors:
      - internals/architecture.md
      - internals/services.md
      - Internals:
          - internals/replication.md
          - internals/store.md
          - internals/versions.md
          - internals/keys.md
          - internals/archive.md
          - internals/blobs.md
          - internals/journal.md
          - internals/finished-work.md
          - internals/models.md
          - internals/console.md
      - Tests and measurements:
          - internals/simulator.md
          - internals/mutants.md
          - internals/cost.md
