# Three nodes on one machine: docker compose -f Packaging/image/compose.yaml up
# Then open http://localhost:5001/
x-node: &node
  image: hypha
  restart: unless-stopped
  stop_grace_period: 15s
  environment: &settings
    HYPHA_JOIN: hypha-1:7946,hypha-2:7946,hypha-3:7946
    # The nodes found their cluster when all three have met.
    HYPHA_CLUSTER_SIZE: "3"
    # Any client that reaches a port has full access, so the ports below are published only to this machine.
    HYPHA_INSECURE: "true"
  healthcheck:
    test: ["CMD", "/usr/bin/hypha", "health"]
    interval: 5s
    start_period: 30s

services:
  hypha-1:
    <<: *node
    hostname: hypha-1
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "http://localhost:5001"}
    ports: ["127.0.0.1:5001:5000"]
    volumes: ["data-1:/data"]
  hypha-2:
    <<: *node
    hostname: hypha-2
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "http://localhost:5002"}
    ports: ["127.0.0.1:5002:5000"]
    volumes: ["data-2:/data"]
  hypha-3:
    <<: *node
    hostname: hypha-3
    environment: {<<: *settings, HYPHA_PUBLIC_URL: "http://localhost:5003"}
    ports: ["127.0.0.1:5003:5000"]
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:
