# Run with `promtool test rules alerts_test.yml`. Each rule must ignore brief problems and fire on lasting ones.
rule_files: [alerts.yml]
evaluation_interval: 10s
tests:
  - name: a healthy cluster
    interval: 10s
    input_series:
      - {series: 'up{job="kvstore",instance="n1"}', values: "1x90"}
      - {series: 'kvstore_members{job="kvstore",instance="n1",state="dead"}', values: "0x90"}
      - {series: 'kvstore_members{job="kvstore",instance="n1",state="left"}', values: "1x90"}
      - {series: 'kvstore_shards{job="kvstore",instance="n1",kind="leaderless"}', values: "0 0 2 1 0x86"}
      - {series: 'kvstore_shards{job="kvstore",instance="n1",kind="led"}', values: "10x90"}
      - {series: 'kvstore_raft_leaderships_total{job="kvstore",instance="n1"}', values: "0+1x40 40x50"}
      - {series: 'kvstore_raft_groups{job="kvstore",instance="n1",role="failed"}', values: "0x90"}
      - {series: 'kvstore_placement_shards{job="kvstore",instance="n1",kind="under_replicated"}', values: "0x10 10x50 0x30"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="0.05"}', values: "0+1000x90"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="0.25"}', values: "0+1005x90"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="+Inf"}', values: "0+1005x90"}
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n1",kind="free"}', values: "20x90"}
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n1",kind="size"}', values: "100x90"}
      - {series: 'kvstore_disk_full{job="kvstore",instance="n1"}', values: "0x90"}
      - {series: 'kvstore_log_wait_seconds{job="kvstore",instance="n1"}', values: "0x10 5x3 0x76"}
      - {series: 'kvstore_raft_apply_lag_entries{job="kvstore",instance="n1",kind="max"}', values: "0x10 5000x3 0x76"}
      - {series: 'kvstore_loop_stall_seconds_count{job="kvstore",instance="n1"}', values: "0+200x90"}
      - {series: 'kvstore_loop_stall_seconds_bucket{job="kvstore",instance="n1",le="0.25"}', values: "0+200x90"}
      - {series: 'kvstore_clock_seconds{job="kvstore",instance="n1"}', values: "0.4+10x90"}
      - {series: 'kvstore_raft_proposals_dropped_total{job="kvstore",instance="n1"}', values: "0x90"}
      - {series: 'kvstore_slow_requests_total{job="kvstore",instance="n1"}', values: "0+1x90"}
      - {series: 'kvstore_key_group_bytes{job="kvstore",instance="n1",kind="largest"}', values: "0x90"}
      - {series: 'kvstore_key_group_bytes{job="kvstore",instance="n1",kind="reported_from"}', values: "67108864x90"}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) or vector(0)
        eval_time: 14m
        exp_samples: [{labels: "{}", value: 0}]
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m]) or vector(0)
        eval_time: 15m
        exp_samples: [{labels: "{}", value: 0}]

  - name: a node is unhealthy
    interval: 10s
    input_series:
      - {series: 'kvstore_unhealthy{job="kvstore",instance="n1",reason="slow_flush"}', values: "0 1 1 0 1 1 0 0 1 1 0 1 1 0 1x10"}
      - {series: 'kvstore_unhealthy{job="kvstore",instance="n2",reason="slow_log"}', values: "0 1 1 0x21"}
      - {series: 'kvstore_unhealthy{job="kvstore",instance="n3",reason="disk_full"}', values: "1x24"}
    alert_rule_test:
      - {alertname: KvstoreNodeUnhealthy, eval_time: 100s, exp_alerts: []}
      - alertname: KvstoreNodeUnhealthy
        eval_time: 140s
        exp_alerts:
          - exp_labels: {severity: warn, job: kvstore, instance: n1, reason: slow_flush}
            exp_annotations:
              summary: "n1 is unhealthy: slow_flush"
              description: "It passes its leaderships to healthier nodes, and the cluster may not survive another failure. kvctl doctor gives the details."
              runbook: docs/runbooks/node-unhealthy.md

  - name: a node is down
    interval: 10s
    input_series:
      - {series: 'kvstore_members{job="kvstore",instance="n1",state="dead"}', values: "0x5 1x20"}
      - {series: 'kvstore_members{job="kvstore",instance="n2",state="dead"}', values: "0x7 1x18"}
      - {series: 'up{job="kvstore",instance="n3"}', values: "1x5 0x20"}
    alert_rule_test:
      - {alertname: KvstoreNodeDown, eval_time: 100s, exp_alerts: []}
      - alertname: KvstoreNodeDown
        eval_time: 150s
        exp_alerts:
          - exp_labels: {severity: page, job: kvstore}
            exp_annotations:
              summary: "1 member(s) of the cluster are down"
              description: "The other nodes cannot reach them. Shards that still have a quorum remain available, but another failure may stop writes."
              runbook: docs/runbooks/node-down.md
      - alertname: KvstoreNodeNotScraped
        eval_time: 150s
        exp_alerts:
          - exp_labels: {severity: page, job: kvstore, instance: n3}
            exp_annotations:
              summary: "Prometheus can't reach n3"
              description: "Scraping /metrics fails. The process is down, its event loop is blocked, or the network is partitioned."
              runbook: docs/runbooks/node-down.md

  - name: no leader
    interval: 10s
    input_series:
      - {series: 'kvstore_shards{job="kvstore",instance="n1",kind="leaderless"}', values: "0x5 3x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreNoLeader",alertstate="firing"}
        eval_time: 80s
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreNoLeader",alertstate="firing"}
        eval_time: 100s
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreNoLeader",alertstate="firing",instance="n1",job="kvstore",kind="leaderless",severity="page"}'
            value: 1

  - name: leaders change again and again
    interval: 10s
    input_series:  # ten shards, 60 changes in ten minutes on two nodes
      - {series: 'kvstore_raft_leaderships_total{job="kvstore",instance="n1"}', values: "0+1x60 60x90"}
      - {series: 'kvstore_raft_leaderships_total{job="kvstore",instance="n2"}', values: "5+0.5x60 35x90"}
      - {series: 'kvstore_shards{job="kvstore",instance="n1",kind="led"}', values: "4x150"}
      - {series: 'kvstore_shards{job="kvstore",instance="n2",kind="led"}', values: "6x150"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreLeaderChanges",alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreLeaderChanges",alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreLeaderChanges",alertstate="firing",job="kvstore",severity="warn"}'
            value: 1
      - expr: ALERTS{alertname="KvstoreLeaderChanges",alertstate="firing"}
        eval_time: 24m
        exp_samples: []

  - name: a replica was stopped
    interval: 10s
    input_series:
      - {series: 'kvstore_raft_groups{job="kvstore",instance="n2",role="failed"}', values: "0x5 1x20"}
      - {series: 'kvstore_raft_groups{job="kvstore",instance="n2",role="leader"}', values: "7x25"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreReplicaStopped",alertstate="firing"}
        eval_time: 150s
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreReplicaStopped",alertstate="firing",instance="n2",job="kvstore",role="failed",severity="page"}'
            value: 1

  - name: damage that is repaired soon on n1, slowly on n2, and never on n3
    interval: 1m
    input_series:
      - {series: 'kvstore_disk_findings{job="kvstore",instance="n1",file="log/data.mdb",repair="rebuilding"}', values: "0 1 1 0x17"}
      - {series: 'kvstore_disk_findings{job="kvstore",instance="n1",file="log/data.mdb",repair="rebuilt"}', values: "0 0 0 1x9 0x7"}
      - {series: 'kvstore_disk_findings{job="kvstore",instance="n2",file="state/data.mdb",repair="waiting"}', values: "0 1x2 0x16"}
      - {series: 'kvstore_disk_findings{job="kvstore",instance="n2",file="state/data.mdb",repair="rebuilding"}', values: "0x3 1x4 0x11"}
      - {series: 'kvstore_disk_findings{job="kvstore",instance="n3",file="state/data.mdb",repair="no_copy"}', values: "0 1x19"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreDiskDamaged",alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: count by (instance, file, severity) (ALERTS{alertname="KvstoreDiskDamaged",alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{instance="n2",file="state/data.mdb",severity="page"}', value: 1}
          - {labels: '{instance="n3",file="state/data.mdb",severity="page"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="KvstoreDiskDamaged",alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="n3"}', value: 1}]
    alert_rule_test:
      - alertname: KvstoreDiskDamageRepaired
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warn, job: kvstore, instance: n1, file: log/data.mdb, repair: rebuilt}
            exp_annotations:
              summary: "Damage to log/data.mdb on n1 was repaired (rebuilt)"
              description: "The disk may be failing and should be replaced. This alert ends three days after the repair."
              runbook: docs/runbooks/failing-disk.md
      - {alertname: KvstoreDiskDamageRepaired, eval_time: 15m, exp_alerts: []}

  - name: a scrub that is stuck on n1, turned off on n2, and catches up after downtime on n3
    interval: 1m
    input_series:
      - {series: 'kvstore_scrub_age_seconds{job="kvstore",instance="n1"}', values: "172800+60x70"}
      - {series: 'kvstore_scrub_age_limit_seconds{job="kvstore",instance="n1"}', values: "172800x70"}
      - {series: 'kvstore_scrub_age_seconds{job="kvstore",instance="n2"}', values: "900000+60x70"}
      - {series: 'kvstore_scrub_age_limit_seconds{job="kvstore",instance="n2"}', values: "0x70"}
      - {series: 'kvstore_scrub_age_seconds{job="kvstore",instance="n3"}', values: "900000+60x30 0+60x39"}
      - {series: 'kvstore_scrub_age_limit_seconds{job="kvstore",instance="n3"}', values: "172800x70"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreScrubOverdue",alertstate="firing"}
        eval_time: 29m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="KvstoreScrubOverdue",alertstate="firing"})
        eval_time: 65m
        exp_samples: [{labels: '{instance="n1"}', value: 1}]

  - name: under-replicated, while the placement driver moves from node to node
    interval: 30s
    input_series:
      - {series: 'kvstore_placement_shards{job="kvstore",instance="n1",kind="under_replicated"}', values: "4x12 _x30"}
      - {series: 'kvstore_placement_shards{job="kvstore",instance="n2",kind="under_replicated"}', values: "_x12 3x30"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreUnderReplicated",alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreUnderReplicated",alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreUnderReplicated",alertstate="firing",job="kvstore",severity="warn"}'
            value: 1

  - name: fsync is slow
    interval: 10s
    input_series:  # 5% take between 0.25 s and 0.5 s
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="0.05"}', values: "0+950x90"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="0.25"}', values: "0+950x90"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="0.5"}', values: "0+1000x90"}
      - {series: 'kvstore_log_fsync_seconds_bucket{job="kvstore",instance="n1",le="+Inf"}', values: "0+1000x90"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreFsyncSlow",alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreFsyncSlow",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1

  - name: the disk hangs
    interval: 10s
    input_series:
      - {series: 'kvstore_log_wait_seconds{job="kvstore",instance="n1"}', values: "0x5 0+10x85"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreFsyncSlow",alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreFsyncSlow",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1

  - name: the disk fills
    interval: 10s
    input_series:
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n1",kind="free"}', values: "20-0.2x90"}
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n1",kind="size"}', values: "100x90"}
      - {series: 'kvstore_disk_full{job="kvstore",instance="n1"}', values: "0x75 1x15"}
      # Other programs use most of this one.
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n2",kind="free"}', values: "90x90"}
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n2",kind="size"}', values: "2000x90"}
      - {series: 'kvstore_disk_bytes{job="kvstore",instance="n2",kind="low"}', values: "15x90"}
    promql_expr_test:
      - expr: ALERTS{alertname=~"KvstoreDisk.*",alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname=~"KvstoreDisk.*",alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreDiskNearlyFull",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1
      - expr: ALERTS{alertname=~"KvstoreDisk.*",alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreDiskNearlyFull",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1
          - labels: 'ALERTS{alertname="KvstoreDiskFull",alertstate="firing",instance="n1",job="kvstore",severity="page"}'
            value: 1

  - name: applying lags
    interval: 10s
    input_series:
      - {series: 'kvstore_raft_apply_lag_entries{job="kvstore",instance="n1",kind="max"}', values: "0x10 2000x20"}
      - {series: 'kvstore_raft_apply_lag_entries{job="kvstore",instance="n1",kind="sum"}', values: "0x10 2000x20"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreApplyLag",alertstate="firing"}
        eval_time: 140s
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreApplyLag",alertstate="firing"}
        eval_time: 200s
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreApplyLag",alertstate="firing",instance="n1",job="kvstore",kind="max",severity="warn"}'
            value: 1

  - name: the loop stalls
    interval: 10s
    input_series:
      - {series: 'kvstore_loop_stall_seconds_count{job="kvstore",instance="n1"}', values: "0+200x60"}
      - {series: 'kvstore_loop_stall_seconds_bucket{job="kvstore",instance="n1",le="0.25"}', values: "0+199x60"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreLoopStall",alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreLoopStall",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1

  - name: a clock is off
    interval: 10s
    input_series:
      - {series: 'kvstore_clock_seconds{job="kvstore",instance="n1"}', values: "-3+10x60"}
      - {series: 'kvstore_clock_seconds{job="kvstore",instance="n2"}', values: "0+10x60"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreClockOff",alertstate="firing"}
        eval_time: 100s
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreClockOff",alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreClockOff",alertstate="firing",instance="n1",job="kvstore",severity="warn"}'
            value: 1

  - name: the store's time is ahead in a shard whose leader moves, and briefly behind in another
    interval: 30s
    input_series:
      - {series: 'kvstore_time_offset_seconds{job="kvstore",instance="n1",direction="ahead"}', values: "600x2 0x10"}
      - {series: 'kvstore_time_offset_seconds{job="kvstore",instance="n2",direction="ahead"}', values: "0x2 550x10"}
      - {series: 'kvstore_time_offset_seconds{job="kvstore",instance="n2",direction="behind"}', values: "60 30 0x11"}
    promql_expr_test:
      - expr: ALERTS{alertname="KvstoreTimeOff",alertstate="firing"}
        eval_time: 100s
        exp_samples: []
      - expr: ALERTS{alertname="KvstoreTimeOff",alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="KvstoreTimeOff",alertstate="firing",direction="ahead",job="kvstore",severity="warn"}'
            value: 1

  - name: a key group has outgrown a shard, whose leader moves from node to node
    interval: 30s
    input_series:
      - {series: 'kvstore_key_group_bytes{job="kvstore",instance="n1",kind="largest"}', values: "0x6 70000000x15 0x20"}
      - {series: 'kvstore_key_group_bytes{job="kvstore",instance="n2",kind="largest"}', values: "0x21 83886080x20"}
    alert_rule_test:
      - {alertname: KvstoreKeyGroupLarge, eval_time: 12m, exp_alerts: []}
      - alertname: KvstoreKeyGroupLarge
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warn, job: kvstore}
            exp_annotations:
              summary: "A key group holds 80MiB, and can't be split"
              description: "Keys in a group, such as {order-17}/..., always share a shard. If the group keeps growing, that shard will become too large to serve or move."
              runbook: docs/runbooks/large-key-group.md

  - name: a repaired inconsistency warns, and a lasting one pages
    interval: 1m
    input_series:
      - {series: 'kvstore_inconsistent_shards{job="kvstore",instance="n1"}', values: "0x4 1 0x64 1x20"}
      - {series: 'kvstore_consistency_rebuilds_total{job="kvstore",instance="n1"}', values: "0x4 1x90"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreReplicasInconsistent|KvstoreReplicaRebuilt",alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreReplicasInconsistent|KvstoreReplicaRebuilt",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvstoreReplicaRebuilt"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreReplicasInconsistent|KvstoreReplicaRebuilt",alertstate="firing"})
        eval_time: 75m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreReplicasInconsistent|KvstoreReplicaRebuilt",alertstate="firing"})
        eval_time: 85m
        exp_samples:
          - {labels: '{alertname="KvstoreReplicasInconsistent"}', value: 1}

  - name: certificate expiry
    interval: 1m
    input_series:
      - {series: 'kvstore_tls_expiry_seconds{job="kvstore",instance="n1",kind="node"}', values: "1210200-60x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="KvstoreCertificateExpiring",alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="KvstoreCertificateExpiring",alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KvstoreCertificateExpiring"}', value: 1}

  - name: shed work names the heaviest keyspace, unless a rate limit refused it
    interval: 10s
    input_series:
      - {series: 'kvstore_keyspace_cost_total{job="kvstore",instance="n1",keyspace="bulk"}', values: "0+9000x180"}
      - {series: 'kvstore_keyspace_cost_total{job="kvstore",instance="n1",keyspace="shop"}', values: "0+100x180"}
      - {series: 'kvstore_keyspace_shed_cost_total{job="kvstore",instance="n1",keyspace="shop"}', values: "0x90 0+50x90"}
      - {series: 'kvstore_keyspace_shed_cost_total{job="kvstore",instance="n1",keyspace="trial"}', values: "0+500x180"}
      - {series: 'kvstore_keyspace_refused_operations_total{job="kvstore",instance="n1",keyspace="trial"}', values: "0+500x180"}
      - {series: 'kvstore_keyspace_rate_limit{job="kvstore",instance="n1",keyspace="trial"}', values: "10x180"}
    promql_expr_test:
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreHeavyKeyspace",alertstate="firing"})
        eval_time: 18m
        exp_samples: []
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreHeavyKeyspace",alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{keyspace="bulk"}', value: 1}

  - name: overload
    interval: 10s
    input_series:
      - {series: 'kvstore_raft_proposals_dropped_total{job="kvstore",instance="n1"}', values: "0x6 0+50x90"}
      - {series: 'kvstore_slow_requests_total{job="kvstore",instance="n1"}', values: "0x6 0+20x90"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreOverloaded|KvstoreSlowRequests",alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreOverloaded|KvstoreSlowRequests",alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvstoreOverloaded"}', value: 1}
          - {labels: '{alertname="KvstoreSlowRequests"}', value: 1}

  - name: an archive is behind by its own limit, and not because one node misses the reports
    interval: 1m
    input_series:
      - {series: 'kvstore_archive_cut_age_seconds{job="kvstore",instance="n1",keyspace="shop"}', values: "30+60x20"}
      - {series: 'kvstore_archive_cut_age_limit_seconds{job="kvstore",instance="n1",keyspace="shop"}', values: "300x20"}
      - {series: 'kvstore_archive_cut_age_seconds{job="kvstore",instance="n1",keyspace="hourly"}', values: "30+60x20"}
      - {series: 'kvstore_archive_cut_age_limit_seconds{job="kvstore",instance="n1",keyspace="hourly"}', values: "10800x20"}
      - {series: 'kvstore_archive_cut_age_seconds{job="kvstore",instance="n1",keyspace="well"}', values: "30x20"}
      - {series: 'kvstore_archive_cut_age_limit_seconds{job="kvstore",instance="n1",keyspace="well"}', values: "300x20"}
      - {series: 'kvstore_archive_cut_age_seconds{job="kvstore",instance="n2",keyspace="well"}', values: "30+60x20"}
      - {series: 'kvstore_archive_cut_age_limit_seconds{job="kvstore",instance="n2",keyspace="well"}', values: "300x20"}
    promql_expr_test:
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreArchiveBehind",alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreArchiveBehind",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{keyspace="shop"}', value: 1}

  - name: a second writer of an archive is seen although some nodes are outside the meta group
    interval: 1m
    input_series:
      - {series: 'kvstore_archives_shared{job="kvstore",instance="n1"}', values: "0x4 1x10"}
      - {series: 'kvstore_archives_shared{job="kvstore",instance="n4"}', values: "0x15"}
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvstoreArchiveShared",alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvstoreArchiveShared",alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: a standby is behind only if the freshest meta replica says so, and its role alone is no alert
    interval: 1m
    input_series:
      - {series: 'kvstore_standby_lag_seconds{job="kvstore",instance="n1",keyspace="default"}', values: "40x4 400x10"}
      - {series: 'kvstore_standby_lag_seconds{job="kvstore",instance="n2",keyspace="default"}', values: "900x15"}
      - {series: 'kvstore_standby_lag_limit_seconds{job="kvstore",instance="n1"}', values: "300x15"}
      - {series: 'kvstore_standby_lag_limit_seconds{job="kvstore",instance="n4"}', values: "0x15"}
      - {series: 'kvstore_site_role{job="kvstore",instance="n1",role="standby"}', values: "1x15"}
      - {series: 'kvstore_site_role{job="old",instance="o1",role="fenced"}', values: "0x4 1x10"}
      - {series: 'kvstore_site_closed{job="restarted",instance="r1"}', values: "0x4 1x10"}
      - {series: 'kvstore_site_closed{job="cut-off",instance="c1"}', values: "0x4 1x10"}
      - {series: 'kvstore_site_closed{job="cut-off",instance="c2"}', values: "0x15"}
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"KvstoreStandbyBehind|KvstoreSiteClosed",alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertname=~"KvstoreStandbyBehind|KvstoreSiteClosed",alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KvstoreStandbyBehind",job="kvstore"}', value: 1}
          - {labels: '{alertname="KvstoreSiteClosed",job="old"}', value: 1}
          - {labels: '{alertname="KvstoreSiteClosed",job="restarted"}', value: 1}

  - name: a replaced archive is seen although some nodes are outside the meta group
    interval: 1m
    input_series:
      - {series: 'kvstore_archives_replaced{job="kvstore",instance="n1"}', values: "0x4 1x10"}
      - {series: 'kvstore_archives_replaced{job="kvstore",instance="n4"}', values: "0x15"}
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvstoreArchiveReplaced",alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvstoreArchiveReplaced",alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: a restart is one alert, however many nodes report it
    interval: 1m
    input_series:
      - {series: 'kvstore_host_restarts_total{job="kvstore",instance="n1",child="n1.3",reason="hung"}', values: "0x5 1x30"}
      - {series: 'kvstore_host_restarts_total{job="kvstore",instance="n1.2",child="n1.3",reason="hung"}', values: "0x5 1x30"}
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvstoreNodeRestarted",alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: count(ALERTS{alertname="KvstoreNodeRestarted"})
        eval_time: 25m
        exp_samples: []

  - name: one pause is seen, even before a worker's first scrape, but not again after a gap in scraping
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="a",outcome="paused"}', values: "0x20 1x40"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w2",workflow="b",outcome="paused"}', values: "_x20 1x40"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="c",outcome="paused"}', values: "3x15 _x15 3x30"}
    promql_expr_test:
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsPaused",alertstate="firing"})
        eval_time: 18m
        exp_samples: []
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsPaused",alertstate="firing"})
        eval_time: 23m
        exp_samples:
          - {labels: '{workflow="a"}', value: 1}
          - {labels: '{workflow="b"}', value: 1}
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsPaused",alertstate="firing"})
        eval_time: 40m
        exp_samples: []

  - name: a run that stays paused keeps the alert, even while its count moves to another worker
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_paused_runs{job="workers",instance="w1",workflow="a"}', values: "1x30 stale"}
      - {series: 'kvstore_worker_paused_runs{job="workers",instance="w2",workflow="a"}', values: "_x33 1x10 0x20"}
    promql_expr_test:
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsPaused",alertstate="firing"})
        eval_time: 32m
        exp_samples:
          - {labels: '{workflow="a"}', value: 1}
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsPaused",alertstate="firing"})
        eval_time: 55m
        exp_samples: []

  - name: a workflow fails often, not now and then
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="a",outcome="completed"}', values: "0+10x30"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="a",outcome="failed"}', values: "0+5x30"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="b",outcome="completed"}', values: "0+100x30"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="b",outcome="failed"}', values: "0+1x30"}
    promql_expr_test:
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsFailing",alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreRunsFailing",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{workflow="a"}', value: 1}

  - name: a workflow loses its last worker, which is gone or cannot register
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_slots{job="workers",instance="w1"}', values: "9x10 stale"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="a",outcome="completed"}', values: "0x10 stale"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",workflow="moved",outcome="completed"}', values: "0x10 stale"}
      - {series: 'kvstore_worker_slots{job="workers",instance="w2"}', values: "9x30"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w2",workflow="moved",outcome="completed"}', values: "0x30"}
      - {series: 'kvstore_worker_slots{job="workers",instance="w3"}', values: "9x10 0x20"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w3",workflow="b",outcome="completed"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreWorkflowUnserved",alertstate="firing"})
        eval_time: 13m
        exp_samples: []
      - expr: count by (workflow) (ALERTS{alertname=~"KvstoreWorkflowUnserved",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{workflow="a"}', value: 1}
          - {labels: '{workflow="b"}', value: 1}

  - name: a worker is in trouble
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_stuck_runs_total{job="workers",instance="w1",workflow="a"}', values: "0x20 1x10"}
      - {series: 'kvstore_worker_leases_lost_total{job="workers",instance="w1"}', values: "0x20 1x10"}
      - {series: 'kvstore_worker_errors_total{job="workers",instance="w1"}', values: "0x5 0+1x25"}
      - {series: 'kvstore_worker_abandoned_threads{job="workers",instance="w1"}', values: "0x5 1x25"}
      - {series: 'kvstore_worker_errors_total{job="workers",instance="w2"}', values: "0 5x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreWorkflowStuck|KvstoreWorkerLeaseLost|KvstoreWorkerErrors|KvstoreThreadsAbandoned",alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname=~"KvstoreWorkflowStuck|KvstoreWorkerLeaseLost|KvstoreWorkerErrors|KvstoreThreadsAbandoned",alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KvstoreWorkflowStuck"}', value: 1}
          - {labels: '{alertname="KvstoreWorkerLeaseLost"}', value: 1}
          - {labels: '{alertname="KvstoreWorkerErrors"}', value: 1}
          - {labels: '{alertname="KvstoreThreadsAbandoned"}', value: 1}

  - name: one step does not stop, while others are only slow to
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_steps_not_stopped{job="workers",instance="w1",after="10s"}', values: "1x10 0x10"}
      - {series: 'kvstore_worker_steps_not_stopped{job="workers",instance="w1",after="5m"}', values: "0x4 1x5 0x10"}
      - {series: 'kvstore_worker_steps_not_stopped{job="workers",instance="w2",after="10s"}', values: "3x20"}
      - {series: 'kvstore_worker_steps_not_stopped{job="workers",instance="w2",after="5m"}', values: "0x20"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname=~"KvstoreStepsNotStopping",alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname=~"KvstoreStepsNotStopping",alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="w1"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname=~"KvstoreStepsNotStopping",alertstate="firing"})
        eval_time: 15m
        exp_samples: []

  - name: paused runs name their tenant, once however many workers count them
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-*",workflow="a",outcome="paused"}', values: "0x30"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-1",workflow="a",outcome="paused"}', values: "_x20 1x10"}
      - {series: 'kvstore_worker_paused_runs{job="workers",instance="w1",keyspace="t-2",workflow="a"}', values: "2x30"}
      - {series: 'kvstore_worker_paused_runs{job="workers",instance="w2",keyspace="t-2",workflow="a"}', values: "2x30"}
      - {series: 'kvstore_worker_paused_runs{job="workers",instance="w1",keyspace="t-3",workflow="a"}', values: "0x30"}
    alert_rule_test:
      - alertname: KvstoreRunsPaused
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: workers, keyspace: t-2, workflow: a, severity: page}
            exp_annotations:
              summary: Runs of a in keyspace t-2 were paused
              description: Their code has a bug, or their rollback is incomplete. They do not continue until they are retried.
              runbook: docs/runbooks/failing-runs.md
    promql_expr_test:
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreRunsPaused",alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{keyspace="t-1"}', value: 1}
          - {labels: '{keyspace="t-2"}', value: 1}

  - name: a tenant's failures show beside a busier tenant, and from its first run on
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-*",workflow="a",outcome="failed"}', values: "0x60"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-*",workflow="a",outcome="completed"}', values: "0x60"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-busy",workflow="a",outcome="completed"}', values: "0+1000x60"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-busy",workflow="a",outcome="failed"}', values: "_x20 1x40"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-small",workflow="a",outcome="completed"}', values: "0+1x60"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-small",workflow="a",outcome="failed"}', values: "0+1x60"}
      - {series: 'kvstore_worker_executions_total{job="workers",instance="w1",keyspace="t-new",workflow="a",outcome="failed"}', values: "_x20 3x40"}
    promql_expr_test:
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreRunsFailing",alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{keyspace="t-new"}', value: 1}
          - {labels: '{keyspace="t-small"}', value: 1}
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreRunsFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{keyspace="t-small"}', value: 1}

  - name: one tenant holds all slots but the reserve, or has late claims beside a busier one
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_running{job="workers",instance="full",keyspace="full-*"}', values: "57x30"}
      - {series: 'kvstore_worker_slots{job="workers",instance="full",keyspace="full-*"}', values: "64x30"}
      - {series: 'kvstore_worker_running{job="workers",instance="well",keyspace="well-*"}', values: "56x30"}
      - {series: 'kvstore_worker_slots{job="workers",instance="well",keyspace="well-*"}', values: "64x30"}
      - {series: 'kvstore_worker_running{job="workers",instance="unregistered",keyspace="unregistered-*"}', values: "0x30"}
      - {series: 'kvstore_worker_slots{job="workers",instance="unregistered",keyspace="unregistered-*"}', values: "0x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-busy",le="30.0"}', values: "0+1000x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-busy",le="300.0"}', values: "0+1000x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-busy",le="+Inf"}', values: "0+1000x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-late",le="30.0"}', values: "0+1x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-late",le="300.0"}', values: "0+5x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="workers",instance="w1",keyspace="t-late",le="+Inf"}', values: "0+5x30"}
    promql_expr_test:
      - expr: count by (keyspace) (ALERTS{alertname="KvstoreWorkersSaturated",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{keyspace="full-*"}', value: 1}
          - {labels: '{keyspace="t-late"}', value: 1}

  - name: workers lack slots or threads, or claim late
    interval: 1m
    input_series:
      - {series: 'kvstore_worker_running{job="full",instance="w1"}', values: "9x30"}
      - {series: 'kvstore_worker_slots{job="full",instance="w1"}', values: "9x30"}
      - {series: 'kvstore_worker_running{job="well",instance="w1"}', values: "7x30"}
      - {series: 'kvstore_worker_slots{job="well",instance="w1"}', values: "9x30"}
      - {series: 'kvstore_worker_steps_waiting_for_thread{job="threads",instance="w1"}', values: "2x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="late",instance="w1",le="30.0"}', values: "0+1x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="late",instance="w1",le="300.0"}', values: "0+5x30"}
      - {series: 'kvstore_worker_claim_delay_seconds_bucket{job="late",instance="w1",le="+Inf"}', values: "0+5x30"}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname=~"KvstoreWorkersSaturated",alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname=~"KvstoreWorkersSaturated",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job="full"}', value: 1}
          - {labels: '{job="threads"}', value: 1}
          - {labels: '{job="late"}', value: 1}
