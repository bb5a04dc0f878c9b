# Adds TLS and authentication to docker-compose.yml. See "Docker Compose" in docs/security.md.
# Run these from the repository root. With Compose 1.29, write docker-compose.
# Keep COMPOSE_FILE set: without it, `up` recreates the nodes without TLS and authentication.
#
#   make credentials
#   export COMPOSE_FILE=docker-compose.yml:deploy/compose.secure.yml
#   docker compose build n1 && docker compose up -d
#   until docker compose exec -T n1 kvstore-ready; do sleep 1; done
#   docker compose exec -T n1 kvctl tokens create prometheus --role monitor > deploy/secrets/monitor/token

x-secure: &secure
  volumes: ["./deploy/secrets/node:/etc/kvstore:ro"]  # a directory, so that replaced certificates are visible
  environment:
    KVSTORE_TLS_CA: /etc/kvstore/ca.crt
    KVSTORE_TLS_CERT: /etc/kvstore/node.crt
    KVSTORE_TLS_KEY: /etc/kvstore/node.key
    KVSTORE_TLS_MODE: ${KVSTORE_TLS_MODE:-require}
    KVSTORE_ROOT_TOKEN_FILE: /etc/kvstore/root-token
    KVSTORE_AUTH_MODE: ${KVSTORE_AUTH_MODE:-require}
    KVCTL_CA_FILE: /etc/kvstore/ca.crt
    KVCTL_TOKEN_FILE: /etc/kvstore/root-token

services:
  n1: *secure
  n2: *secure
  n3: *secure
  n4: *secure
  n5: *secure
  archive: *secure
  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.secure.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    volumes: ["./deploy/secrets/monitor:/etc/kvstore:ro"]
