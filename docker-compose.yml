# A cluster on one machine, with Prometheus and Grafana. With Compose 1.29, write docker-compose.
#
#   docker compose up -d                     build and start n1, n2 and n3 in three zones; see http://localhost:7001
#   docker compose --profile five up -d      add n4 and n5
#   docker compose --profile archive up -d   add a follower that archives to a volume; see docs/archive.md
#   docker compose exec n1 kvctl status      once the nodes have started, after a few seconds
#
# To stop everything, name the profiles: Compose v2 otherwise leaves their containers and volumes. -v deletes the data.
#
#   docker compose --profile five --profile archive down
#
# Prometheus is at http://localhost:9090, Grafana at http://localhost:3000. Anyone who can connect has full access, so
# all ports are published on 127.0.0.1 only. deploy/compose.secure.yml adds TLS, authentication and remote access.
# REST and the client library work from the host through any published port: every node forwards.

x-node: &node
  image: ${KVSTORE_IMAGE:-kvstore:local}  # only n1 builds it: parallel builds would race for the tag
  pull_policy: never  # the image is local, and Compose v2 would try to pull it first
  init: true  # makes signals work before the node installs its handlers, and reaps health check processes
  restart: unless-stopped
  stop_grace_period: 30s  # time to transfer leaderships
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck: &ready
    test: ["CMD", "python3", "-IS", "/opt/kvstore/bin/kvstore-ready"]
    interval: 2s
    timeout: 4s
    retries: 3
    start_period: 60s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-settings: &settings
  KVSTORE_INSECURE: "true"  # a container listens beyond its own loopback
  KVSTORE_LOG_FORMAT: ${KVSTORE_LOG_FORMAT:-text}
  KVCTL_ENDPOINTS: n1:7001,n2:7002,n3:7003

x-founder: &founder
  <<: *settings
  KVSTORE_INITIAL_CLUSTER: n1=n1:7001,n2=n2:7002,n3=n3:7003

x-joiner: &joiner
  <<: *settings
  KVSTORE_JOIN: n1:7001,n2:7002,n3:7003

services:
  n1:
    <<: *node
    build: .
    hostname: n1
    environment: {<<: *founder, KVSTORE_NAME: n1, KVSTORE_LISTEN: "0.0.0.0:7001", KVSTORE_LABELS: zone=a}
    ports: ["127.0.0.1:7001:7001"]
    volumes: ["n1:/var/lib/kvstore", "first-start:/var/lib/kvstore-first-start"]

  n2:
    <<: *node
    hostname: n2
    environment: {<<: *founder, KVSTORE_NAME: n2, KVSTORE_LISTEN: "0.0.0.0:7002", KVSTORE_LABELS: zone=b}
    ports: ["127.0.0.1:7002:7002"]
    volumes: ["n2:/var/lib/kvstore", "first-start:/var/lib/kvstore-first-start"]

  n3:
    <<: *node
    hostname: n3
    environment: {<<: *founder, KVSTORE_NAME: n3, KVSTORE_LISTEN: "0.0.0.0:7003", KVSTORE_LABELS: zone=c}
    ports: ["127.0.0.1:7003:7003"]
    volumes: ["n3:/var/lib/kvstore", "first-start:/var/lib/kvstore-first-start"]

  n4:
    <<: *node
    hostname: n4
    profiles: [five]
    environment:
      <<: *joiner
      KVSTORE_NAME: n4
      KVSTORE_LISTEN: "0.0.0.0:7004"
      KVSTORE_ADVERTISE: "n4:7004"
      KVSTORE_LABELS: zone=a
    ports: ["127.0.0.1:7004:7004"]
    volumes: ["n4:/var/lib/kvstore"]

  n5:
    <<: *node
    hostname: n5
    profiles: [five]
    environment:
      <<: *joiner
      KVSTORE_NAME: n5
      KVSTORE_LISTEN: "0.0.0.0:7005"
      KVSTORE_ADVERTISE: "n5:7005"
      KVSTORE_LABELS: zone=b
    ports: ["127.0.0.1:7005:7005"]
    volumes: ["n5:/var/lib/kvstore"]

  archive:
    <<: *node
    profiles: [archive]
    entrypoint: [kvctl]
    # Compose cannot exempt an exit code from restarts: stop this follower before starting another on its volume.
    command: archive follow /var/lib/kvstore/archive ${KVSTORE_ARCHIVE_OPTIONS:-}  # such as --retain 30d or --adopt
    stop_grace_period: 35s  # the last cut takes up to 20 s
    depends_on: [n1, n2, n3]  # and needs the nodes, so Compose must stop them later
    environment: {KVCTL_ENDPOINTS: "n1:7001,n2:7002,n3:7003", TMPDIR: /var/lib/kvstore}
    healthcheck: {disable: true}  # the cluster monitors it: KvstoreArchiveBehind
    volumes: ["archive:/var/lib/kvstore"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.0.2
    restart: unless-stopped
    environment:  # anonymous read-only access with login disabled, so there is no password to manage
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/kvstore-dashboards/cluster.json
    ports: ["127.0.0.1:3000:3000"]
    depends_on: [prometheus]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/var/lib/kvstore-dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
  first-start:  # keeps the founders from forming an empty cluster after losing their volumes
  archive:
  prometheus:
  grafana:
