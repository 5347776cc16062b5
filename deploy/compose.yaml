# Three Starling nodes on one machine, with TLS and tokens. See docs/guides/operate/containers-and-systemd.md.
#
#   docker compose --file deploy/compose.yaml up --detach
name: starling

x-container: &container
  image: starling:0.1.0-python
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  # No image is published yet. The service `secret` builds it.
  pull_policy: never
  depends_on:
    secret: { condition: service_completed_successfully }
  environment:
    STARLING_DATA_DIR: /data
    STARLING_HOST: 0.0.0.0
    STARLING_SECRET_FILE: /etc/starling/secret
    STARLING_TRUST_LOOPBACK: "false"
    STARLING_BOOTSTRAP_EXPECT: "3"
    STARLING_JOIN: node1:8003,node2:8003,node3:8003
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://localhost:8002/readyz"]
    interval: 5s
    start_period: 1m
  tmpfs: [/tmp]
  restart: unless-stopped
  # A stop can take `shutdown_delay` plus `shutdown_grace`, which is 23 s.
  stop_grace_period: 1m

services:
  # Generates the cluster secret once. At /data, a new volume belongs to the image's user.
  secret:
    <<: *container
    build: { context: .., dockerfile: deploy/Dockerfile, target: python }
    entrypoint: [sh, -c, "test -s /data/secret || starling secret new /data/secret"]
    network_mode: none
    volumes: ["secret:/data"]

  node1:
    <<: *node
    command: [serve, --advertise=node1]
    ports: ["127.0.0.1:8000-8002:8000-8002"]
    volumes: ["node1:/data", "secret:/etc/starling:ro"]

  node2:
    <<: *node
    command: [serve, --advertise=node2]
    ports: ["127.0.0.1:8010-8012:8000-8002"]
    volumes: ["node2:/data", "secret:/etc/starling:ro"]

  node3:
    <<: *node
    command: [serve, --advertise=node3]
    ports: ["127.0.0.1:8020-8022:8000-8002"]
    volumes: ["node3:/data", "secret:/etc/starling:ro"]

volumes:
  secret:
  node1:
  node2:
  node3:
