# Three nodes on one machine, at https://localhost:5001 to 5003. See docs/guides/containers.md.
name: hypha

x-node: &node
  image: hypha
  # Never fetch an image of this name from a public registry. Remove this line if you name a registry above.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 4g
  environment: &settings
    HYPHA_JOIN: hypha-1:7946,hypha-2:7946,hypha-3:7946
    # The nodes found their cluster when all three have met.
    HYPHA_CLUSTER_SIZE: "3"
    HYPHA_KEY: ${HYPHA_KEY:?create a key with `hypha key new`, and save it as HYPHA_KEY in the file .env}
    # Raise mem_limit together with these. See docs/operations/sizing.md.
    HYPHA_LOG_BYTES: 256MiB
    HYPHA_DOCUMENTS_BYTES: 256MiB
  healthcheck:
    test: ["CMD", "/usr/bin/hypha", "health"]
    interval: 5s
    start_period: 30s

services:
  hypha-1:
    <<: *node
    hostname: hypha-1
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "https://localhost:5001"}
    ports: ["127.0.0.1:5001:5443"]
    volumes: ["data-1:/data"]
  hypha-2:
    <<: *node
    hostname: hypha-2
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "https://localhost:5002"}
    ports: ["127.0.0.1:5002:5443"]
    volumes: ["data-2:/data"]
  hypha-3:
    <<: *node
    hostname: hypha-3
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "https://localhost:5003"}
    ports: ["127.0.0.1:5003:5443"]
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:
