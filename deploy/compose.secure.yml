# Adds TLS and authentication to docker-compose.yml. See "Docker Compose" in docs/security.md.
# Run these from the repository root. With Compose 1.29, write docker-compose.
# Keep COMPOSE_FILE set: without it, `up` recreates the nodes without their credentials, and they refuse to start.
#
#   make credentials
#   export COMPOSE_FILE=docker-compose.yml:deploy/compose.secure.yml
#   docker compose build n1 && docker compose up -d
#   until docker compose exec -T n1 kvstore-ready; do sleep 1; done
#   docker compose exec -T n1 kvctl tokens create prometheus --role monitor > deploy/secrets/monitor/token

x-client: &client
  KVCTL_CA_FILE: /etc/kvstore/ca.crt
  KVCTL_TOKEN_FILE: /etc/kvstore/root-token

x-node: &node
  volumes: &credentials ["./deploy/secrets/node:/etc/kvstore:ro"]  # a directory, so that replaced files are visible
  secrets: [cluster]
  environment:
    <<: *client
    KVSTORE_CLUSTER_SECRET_FILE: /run/secrets/cluster
    KVSTORE_TLS_CA: /etc/kvstore/ca.crt
    KVSTORE_TLS_CERT: /etc/kvstore/node.crt
    KVSTORE_TLS_KEY: /etc/kvstore/node.key
    KVSTORE_ROOT_TOKEN_FILE: /etc/kvstore/root-token
    # Set these four only while you secure a running cluster.
    KVSTORE_INSECURE: ${KVSTORE_INSECURE:-false}
    KVSTORE_SECRET_MODE: ${KVSTORE_SECRET_MODE:-require}
    KVSTORE_TLS_MODE: ${KVSTORE_TLS_MODE:-require}
    KVSTORE_AUTH_MODE: ${KVSTORE_AUTH_MODE:-require}

# KVSTORE_PUBLISH is one address of this machine. Compose adds these ports to those on 127.0.0.1, so 0.0.0.0 would
# collide with them. A node's second port serves only with compose.etcd.yml.
services:
  n1:
    <<: *node
    ports: ["${KVSTORE_PUBLISH:-127.0.0.1}:7001:7001", "${KVSTORE_PUBLISH:-127.0.0.1}:23791:2379"]
  n2:
    <<: *node
    ports: ["${KVSTORE_PUBLISH:-127.0.0.1}:7002:7002", "${KVSTORE_PUBLISH:-127.0.0.1}:23792:2379"]
  n3:
    <<: *node
    ports: ["${KVSTORE_PUBLISH:-127.0.0.1}:7003:7003", "${KVSTORE_PUBLISH:-127.0.0.1}:23793:2379"]
  n4:
    <<: *node
    ports: ["${KVSTORE_PUBLISH:-127.0.0.1}:7004:7004", "${KVSTORE_PUBLISH:-127.0.0.1}:23794:2379"]
  n5:
    <<: *node
    ports: ["${KVSTORE_PUBLISH:-127.0.0.1}:7005:7005", "${KVSTORE_PUBLISH:-127.0.0.1}:23795:2379"]
  archive:
    volumes: *credentials
    environment: *client
  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.secure.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    volumes: ["./deploy/secrets/monitor:/etc/kvstore:ro"]

secrets:
  cluster:
    file: ${KVSTORE_SECRET_FILE:-./deploy/secrets/cluster}
