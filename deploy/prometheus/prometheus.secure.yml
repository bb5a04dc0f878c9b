# prometheus.yml with TLS and a monitor token, for deploy/compose.secure.yml.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvstore
    scheme: https
    tls_config: {ca_file: /etc/kvstore/ca.crt}
    authorization: {credentials_file: /etc/kvstore/token}
    static_configs:  # instance is the node's name, as in kvctl
      - {targets: ["n1:7001"], labels: {instance: n1}}
      - {targets: ["n2:7002"], labels: {instance: n2}}
      - {targets: ["n3:7003"], labels: {instance: n3}}
      # List every node of a host with --processes: each exports the supervisor's metrics, also while another is down.
      # - {targets: ["host-a:7001"], labels: {instance: a}}
      # - {targets: ["host-a:7002"], labels: {instance: a.2}}
    # n4 and n5 exist only with `--profile five`. DNS discovery avoids reporting them as down otherwise.
    dns_sd_configs:
      - names: [n4]
        type: A
        port: 7004
        refresh_interval: 10s
      - names: [n5]
        type: A
        port: 7005
        refresh_interval: 10s
    relabel_configs:
      - source_labels: [__meta_dns_name]
        regex: "(.+)"
        target_label: instance
      - source_labels: [__meta_dns_name, __address__]  # the certificate has the name, and not the address
        regex: "(.+);.*:([0-9]+)"
        replacement: "$1:$2"
        target_label: __address__
