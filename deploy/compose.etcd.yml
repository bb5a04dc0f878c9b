# Adds the etcd v3 API to docker-compose.yml. Containers reach it at n1:2379, n2:2379 and so on. See docs/etcd.md.
# Run these from the repository root. With Compose 1.29, write docker-compose.
#
#   export COMPOSE_FILE=docker-compose.yml:deploy/compose.etcd.yml
#   docker compose build n1 && docker compose up -d
#   until docker compose exec -T n1 kvstore-ready; do sleep 1; done
#   etcdctl --endpoints 127.0.0.1:23791 put greeting hello

x-etcd: &etcd
  KVSTORE_ETCD_LISTEN: "0.0.0.0:2379"

services:
  n1:
    environment: *etcd
    ports: ["127.0.0.1:23791:2379"]
  n2:
    environment: *etcd
    ports: ["127.0.0.1:23792:2379"]
  n3:
    environment: *etcd
    ports: ["127.0.0.1:23793:2379"]
  n4:
    environment: *etcd
    ports: ["127.0.0.1:23794:2379"]
  n5:
    environment: *etcd
    ports: ["127.0.0.1:23795:2379"]
