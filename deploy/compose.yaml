---
# Runs three nodes on one machine, with a daily backup (see docs/how-to/operations/docker.md). Run in this directory:
#
#   docker compose up --wait                           gRPC on port 7400, Redis on 6379, the console on 7402
#   docker compose --profile monitoring up --wait      also Grafana on port 3000, and Prometheus on 9090
#
# This setup uses neither TLS nor access control. That is acceptable only because the ports are published on loopback
# and the network is private to these containers. For any other deployment, see docs/how-to/operations/tls.md.

name: raftcache

x-container: &container
  image: ${RAFTCACHE_IMAGE:-raftcache}
  # Never pull the image, because an image named `raftcache` in a public registry does not come from this project.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  # Unlike Docker's default, this driver rotates the logs.
  logging: {driver: local}

x-node: &node
  <<: *container
  stop_grace_period: 60s
  networks:
    default:
      # This name resolves to all running nodes.
      aliases: [raftcache]

x-settings: &settings
  RAFTCACHE_LISTEN__CLIENT: 0.0.0.0:7400
  RAFTCACHE_LISTEN__PEER: 0.0.0.0:7401
  RAFTCACHE_LISTEN__ADMIN: 0.0.0.0:7402
  RAFTCACHE_LISTEN__REDIS: 0.0.0.0:6379
  # Sentinel returns the host names n1 to n4, which resolve only inside this network, so its port is not published.
  RAFTCACHE_LISTEN__REDIS_SENTINEL: 0.0.0.0:26379
  RAFTCACHE_TLS__INSECURE: "true"

services:
  n1:
    <<: *node
    # This service builds the image that all raftcache services use.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    hostname: n1
    environment:
      <<: *settings
      RAFTCACHE_LISTEN__ADVERTISE: n1
    ports:
      - 127.0.0.1:7400:7400
      - 127.0.0.1:7402:7402
      - 127.0.0.1:6379:6379
    volumes:
      - n1:/var/lib/raftcache

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *settings
      RAFTCACHE_LISTEN__ADVERTISE: n2
    ports:
      - 127.0.0.1:7410:7400
      - 127.0.0.1:7412:7402
      - 127.0.0.1:6380:6379
    volumes:
      - n2:/var/lib/raftcache

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *settings
      RAFTCACHE_LISTEN__ADVERTISE: n3
    ports:
      - 127.0.0.1:7420:7400
      - 127.0.0.1:7422:7402
      - 127.0.0.1:6381:6379
    volumes:
      - n3:/var/lib/raftcache

  # An extra node for growing the cluster. It starts only if you specify it on the command line.
  n4:
    <<: *node
    profiles: [grow]
    hostname: n4
    environment:
      <<: *settings
      RAFTCACHE_LISTEN__ADVERTISE: n4
    ports:
      - 127.0.0.1:7430:7400
      - 127.0.0.1:7432:7402
      - 127.0.0.1:6382:6379
    volumes:
      - n4:/var/lib/raftcache

  # If the cluster already exists, `init` reports this and changes nothing.
  init:
    <<: *container
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}
    entrypoint: raftcache init --timeout 60s --endpoint n1:7400 n1:7401 n2:7401 n3:7401

  backup:
    <<: *container
    # The image's health check works only for nodes, and `up --wait` fails if the check is disabled, so this check
    # always succeeds. Use `raftcache status` to detect overdue backups.
    healthcheck: {test: [CMD, "true"]}
    depends_on:
      init: {condition: service_completed_successfully}
    command: >-
      backup schedule ${BACKUP_LOCATION-/var/backups/raftcache} --every ${BACKUP_EVERY:-24h} ${BACKUP_RETENTION:-}
    environment:
      - RAFTCACHE_ENDPOINTS=n1:7400,n2:7400,n3:7400
      # Without BACKUP_KEY_FILE the variable stays unset, because an empty one is an error.
      - RAFTCACHE_BACKUP_KEY_FILE${BACKUP_KEY_FILE+=/run/backup.key}
      - AWS_ACCESS_KEY_ID
      - AWS_SECRET_ACCESS_KEY
      - AWS_SESSION_TOKEN
      - AWS_DEFAULT_REGION
      - AWS_ENDPOINT_URL
    volumes:
      - backups:/var/backups/raftcache
      - {type: bind, source: "${BACKUP_KEY_FILE:-/dev/null}", target: /run/backup.key, read_only: true}

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports:
      - 127.0.0.1:9090:9090
    volumes:
      - ./monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.1
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/raftcache.json
    ports:
      - 127.0.0.1:3000:3000
    volumes:
      - ./monitoring/grafana-datasource.yaml:/etc/grafana/provisioning/datasources/raftcache.yaml:ro
      - ./monitoring/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/raftcache.yaml:ro
      - ./monitoring/dashboard.json:/etc/grafana/dashboards/raftcache.json:ro

volumes:
  n1:
  n2:
  n3:
  n4:
  backups:
  prometheus:
