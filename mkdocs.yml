site_name: Hypha
site_description: A peer-to-peer backend for AI agents

theme:
  name: material
  # Use system fonts instead of Google Fonts. The theme's only other third-party resources are Mermaid, on pages with
  # diagrams, and a polyfill for old browsers; it loads both from a CDN.
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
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
  - Tutorials:
      - tutorials/first-cluster.md
      - tutorials/refund-desk.md
  - How-to guides:
      - Set up:
          - guides/install.md
          - guides/cluster.md
          - guides/bridge.md
      - Events:
          - guides/publish-subscribe.md
          - guides/resume.md
          - guides/queue-groups.md
          - guides/signals.md
      - Agents:
          - guides/agents.md
          - guides/messages.md
          - guides/chats.md
          - guides/turns.md
          - guides/votes.md
          - guides/accounts.md
      - Shared state:
          - guides/context.md
          - guides/graph.md
          - guides/batch.md
          - guides/read-your-writes.md
      - Tasks and workflows:
          - guides/tasks.md
          - guides/market.md
          - guides/workflows.md
          - guides/run.md
          - guides/models.md
      - Clients and integrations:
          - guides/python.md
          - guides/javascript.md
          - guides/swift-client.md
          - guides/swift-libraries.md
          - guides/mcp.md
          - guides/a2a.md
          - guides/nats.md
          - guides/cloudevents.md
          - compatibility/soorma.md
          - compatibility/aethermind.md
      - Security:
          - operations/keys.md
          - operations/access.md
          - operations/remote-clients.md
          - operations/tenants.md
      - Operations:
          - operations/console.md
          - operations/monitoring.md
          - operations/durability.md
          - operations/backup.md
          - operations/roster.md
          - operations/upgrades.md
          - operations/conflicts.md
          - operations/disk-failures.md
          - operations/quarantine.md
          - operations/troubleshooting.md
      - Development:
          - internals/services.md
          - guides/simulator.md
  - Reference:
      - General:
          - reference/guarantees.md
          - reference/limits.md
          - reference/api.md
          - reference/websocket.md
          - reference/topics.md
      - Features:
          - reference/events.md
          - reference/queue-groups.md
          - reference/signals.md
          - reference/agents.md
          - reference/chats.md
          - reference/shared-state.md
      - Nodes:
          - reference/configuration.md
          - reference/nodes.md
          - reference/access.md
          - reference/storage.md
          - reference/retention.md
          - reference/tasks.md
          - reference/workflows.md
          - reference/python.md
          - reference/runner.md
          - reference/models.md
          - reference/conflicts.md
          - reference/metrics.md
      - Soorma:
          - compatibility/soorma-memory.md
          - compatibility/soorma-recall.md
          - compatibility/soorma-events.md
          - compatibility/soorma-registry.md
          - compatibility/soorma-tracker.md
  - Explanation:
      - Design:
          - explanation/concepts.md
          - explanation/choosing.md
          - explanation/delivery.md
          - explanation/replicated-state.md
          - explanation/partitions.md
          - explanation/clocks.md
          - explanation/scaling.md
      - Internals:
          - internals/architecture.md
          - internals/replication.md
          - internals/store.md
          - internals/archive.md
          - internals/models.md
          - internals/console.md
          - internals/large-clusters.md
          - internals/cost.md
          - internals/simulator.md
          - internals/mutants.md
