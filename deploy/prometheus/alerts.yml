# Alert rules for kvstore. Each `runbook` annotation names a page of the manual.
# See docs/alerts.md to turn them into links to your copy of the manual.
# Severity: page = users are affected, or will be after one more failure; warn = investigate today.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: max by (job) (kvstore_members{state="dead"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} member(s) of the cluster are down"
          description: "The other nodes cannot reach them. Shards that still have a quorum remain available, but another failure may stop writes."
          runbook: docs/runbooks/node-down.md

      - alert: KvstoreNodeNotScraped
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Prometheus can't reach {{ $labels.instance }}"
          description: "Scraping /metrics fails. The process is down, its event loop is blocked, or the network is partitioned."
          runbook: docs/runbooks/node-down.md

      - alert: KvstoreNodeUnhealthy
        # Full and damaged disks have alerts of their own. A fault that comes and goes still counts as lasting.
        expr: max_over_time(kvstore_unhealthy{reason!~"disk_full|damage"}[1m]) == 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is unhealthy: {{ $labels.reason }}"
          description: "It passes its leaderships to healthier nodes, and the cluster may not survive another failure. kvctl doctor gives the details."
          runbook: docs/runbooks/node-unhealthy.md

      - alert: KvstoreNoLeader
        expr: kvstore_shards{kind="leaderless"} > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} sees no leader for {{ $value }} shard(s)"
          description: "Elections take about two seconds, so quorum is lost or this node is partitioned. It cannot serve writes or linearizable reads for these shards."
          runbook: docs/runbooks/no-leader.md

      - alert: KvstoreLeaderChanges
        expr: >-
          sum by (job) (increase(kvstore_raft_leaderships_total[15m]))
          / clamp_min(sum by (job) (kvstore_shards{kind="led"}), 1) > 4
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanize }} leader changes per shard in 15 minutes"
          description: "Each change briefly pauses the shard's writes. Check for network problems, event loop or disk stalls, and restarting nodes."
          runbook: docs/runbooks/leader-changes.md

      - alert: KvstoreReplicaStopped
        expr: kvstore_raft_groups{role="failed"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} replica(s) on {{ $labels.instance }} were stopped"
          description: "Applying an entry failed, or damaged data awaits its repair. The shard continues if a majority of its replicas runs."
          runbook: docs/runbooks/stopped-replica.md

      - alert: KvstoreReplicasInconsistent
        expr: max by (job) (kvstore_inconsistent_shards) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Replicas of a shard hold different data"
          description: "A consistency check failed and none has passed for 10 minutes. Reads may return wrong results."
          runbook: docs/runbooks/replicas-differ.md

      - alert: KvstoreReplicaRebuilt
        expr: increase(kvstore_consistency_rebuilds_total[1h]) > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "A replica on {{ $labels.instance }} differed from the majority"
          description: "It is rebuilt automatically. Find the cause: it may have served wrong results."
          runbook: docs/runbooks/replicas-differ.md

      - alert: KvstoreDiskDamaged
        # Summed, so that the time keeps counting while the repair moves from one state to the next.
        expr: sum without (repair) (kvstore_disk_findings{repair=~"waiting|checking|rebuilding|no_copy"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} has damage that is not repaired"
          description: "The repair is slow, or has no intact majority to copy from. kvctl doctor names the shard and the state of the repair."
          runbook: docs/runbooks/unrepaired-damage.md

      - alert: KvstoreDiskDamageRepaired
        expr: kvstore_disk_findings{repair!~"waiting|checking|rebuilding|no_copy"} > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "Damage to {{ $labels.file }} on {{ $labels.instance }} was repaired ({{ $labels.repair }})"
          description: "The disk may be failing and should be replaced. This alert ends three days after the repair."
          runbook: docs/runbooks/failing-disk.md

      - alert: KvstoreScrubOverdue
        expr: kvstore_scrub_age_seconds > (kvstore_scrub_age_limit_seconds > 0)
        for: 1h
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} has not finished a scrub for {{ $value | humanizeDuration }}"
          description: "Damage to data that nobody reads stays unnoticed, and a second replica may be damaged meanwhile."
          runbook: docs/runbooks/overdue-scrub.md

      - alert: KvstoreUnderReplicated
        expr: max by (job) (kvstore_placement_shards{kind="under_replicated"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} shard(s) have been under-replicated for 10 minutes"
          description: "By default, replicas are replaced after their node has been down for five minutes. This requires a live node that does not already hold the shard."
          runbook: docs/runbooks/missing-replicas.md

      - alert: KvstoreFsyncSlow
        expr: >-
          kvstore_log_wait_seconds > 2 or
          histogram_quantile(0.99, sum by (job, instance, le) (rate(kvstore_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Log fsync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} (p99 or oldest pending write)"
          description: "Every write waits for an fsync on a majority of its shard's replicas."
          runbook: docs/runbooks/slow-disk.md

      - alert: KvstoreDiskNearlyFull
        expr: >-
          kvstore_disk_bytes{kind="free"} < ignoring (kind)
          (kvstore_disk_bytes{kind="low"} or ignoring (kind) kvstore_disk_bytes{kind="size"} * 0.15)
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
          description: "Below --min-free-bytes (1 GiB by default), the node rejects writes and transfers its leaderships."
          runbook: docs/runbooks/full-disk.md

      - alert: KvstoreDiskFull
        expr: kvstore_disk_full == 1
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes: its disk is full"
          description: "If all replicas of a shard are on full disks, its writes fail with DISK_FULL. Deletes still work."
          runbook: docs/runbooks/full-disk.md

      - alert: KvstoreApplyLag
        expr: kvstore_raft_apply_lag_entries{kind="max"} > 1000
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "A replica on {{ $labels.instance }} is {{ $value }} committed entries behind"
          description: "It is slow to apply entries. Its stale reads lag, and it must catch up before it can serve as leader."
          runbook: docs/runbooks/slow-requests.md

      - alert: KvstoreLoopStall
        expr: >-
          sum by (job, instance) (increase(kvstore_loop_stall_seconds_count[5m]))
          - sum by (job, instance) (increase(kvstore_loop_stall_seconds_bucket{le="0.25"}[5m])) > 5
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "The event loop on {{ $labels.instance }} stalled for over 0.25 s, {{ $value | humanize }} times in 5 minutes"
          description: "The node serves nothing during a stall. After one second, followers start elections."
          runbook: docs/runbooks/slow-requests.md

      - alert: KvstoreClockOff
        expr: abs(kvstore_clock_seconds - timestamp(kvstore_clock_seconds)) > 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The clock on {{ $labels.instance }} differs from Prometheus by {{ $value | humanizeDuration }}"
          description: "Consistency is not affected. Beyond 5 s of skew, new sessions may be rejected until shard timestamps catch up."
          runbook: docs/runbooks/wrong-clocks.md

      - alert: KvstoreTimeOff
        expr: max by (job, direction) (kvstore_time_offset_seconds) > 5
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The store's time and the nodes' clocks differ: it is {{ $value | humanizeDuration }} {{ $labels.direction }}"
          description: "Most clocks are or were wrong. Reads by time are wrong. Check the clocks before you restart a node."
          runbook: docs/runbooks/wrong-clocks.md

      - alert: KvstoreCertificateExpiring
        expr: kvstore_tls_expiry_seconds < 1209600
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "The {{ $labels.kind }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Once it expires, clients and peers cannot connect to the node."
          runbook: docs/runbooks/expiring-certificate.md

      - alert: KvstoreOverloaded
        expr: sum by (job, instance) (rate(kvstore_raft_proposals_dropped_total[5m])) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is rejecting {{ $value | humanize }} commands per second with OVERLOADED"
          description: "The write rate exceeds the capacity of its disk, peers or event loop."
          runbook: docs/runbooks/overload.md

      - alert: KvstoreHeavyKeyspace
        expr: >-
          topk by (job) (1, sum by (job, keyspace) (rate(kvstore_keyspace_cost_total[5m])))
          and on (job) (
            sum by (job, keyspace) (rate(kvstore_keyspace_shed_cost_total[5m])) > 1
            unless sum by (job, keyspace) (rate(kvstore_keyspace_refused_operations_total[5m]) and kvstore_keyspace_rate_limit > 0) > 0
          )
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Work is being shed, and the heaviest keyspace is {{ $labels.keyspace }}, at a cost of {{ $value | humanize }} per second"
          description: "Callers must wait and retry. Work that a keyspace's own rate limit refuses does not raise this alert."
          runbook: docs/runbooks/overload.md

      - alert: KvstoreKeyGroupLarge
        expr: max by (job) (kvstore_key_group_bytes{kind="largest"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "A key group holds {{ $value | humanize1024 }}B, and can't be split"
          description: "Keys in a group, such as {order-17}/..., always share a shard. If the group keeps growing, that shard will become too large to serve or move."
          runbook: docs/runbooks/large-key-group.md

      - alert: KvstoreSlowRequests
        expr: sum by (job, instance) (rate(kvstore_slow_requests_total[5m])) > 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanize }} slow requests per second on {{ $labels.instance }}"
          description: "The node's log shows where they spent their time."
          runbook: docs/runbooks/slow-requests.md

      # min: a node that is cut off from the meta group misses the follower's reports.
      - alert: KvstoreArchiveBehind
        expr: >-
          min by (job, keyspace) (kvstore_archive_cut_age_seconds)
          and min by (job, keyspace) (kvstore_archive_cut_age_seconds / kvstore_archive_cut_age_limit_seconds) > 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The archive of keyspace {{ $labels.keyspace }} is {{ $value | humanizeDuration }} behind"
          description: "Newer writes cannot be restored. The follower has stopped, or cannot reach its storage or a shard."
          runbook: docs/runbooks/archive-behind.md

      - alert: KvstoreArchiveReplaced
        expr: max by (job) (kvstore_archives_replaced) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "A follower has begun another archive, without the earlier cuts"
          description: "Its volume is not mounted, its files were deleted, or a restored copy has taken the archive over."
          runbook: docs/runbooks/archive-replaced.md

      - alert: KvstoreArchiveShared
        expr: max by (job) (kvstore_archives_shared) > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "Another cluster is writing to this cluster's archive"
          description: "An old site may have returned after a failover, and be taking writes."
          runbook: docs/runbooks/archive-shared.md

      - alert: KvstoreStandbyBehind
        expr: >-
          min by (job, keyspace) (kvstore_standby_lag_seconds)
          > on (job) group_left max by (job) (kvstore_standby_lag_limit_seconds)
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The standby is {{ $value | humanizeDuration }} behind in keyspace {{ $labels.keyspace }}"
          description: "Its applier has stopped or is failing, or the active site stores no cuts."
          runbook: docs/runbooks/standby-behind.md

      - alert: KvstoreSiteClosed
        expr: >-
          max by (job, role) (kvstore_site_role{role=~"fenced|promoting"}) > 0
          or label_replace(min by (job) (kvstore_site_closed) > 0, "role", "closed", "", "")
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The cluster is {{ $labels.role }}, and refuses clients"
          description: "Another cluster was promoted in its place, a switch has not finished, or its follower has not read the archive since its start."
          runbook: docs/runbooks/site-closed.md

  # Every node of a host reports the same values.
  - name: kvstore-hosts
    rules:
      - alert: KvstoreNodeRestarted
        expr: max by (job, child, reason) (increase(kvstore_host_restarts_total[15m])) > 0
        for: 0s
        labels: {severity: warn}
        annotations:
          summary: "The supervisor restarted {{ $labels.child }} ({{ $labels.reason }})"
          description: "The node hung, exited or refused to start within the last 15 minutes. The host's log has the cause."
          runbook: docs/runbooks/node-restarted.md

  # These need a scrape job for `kvstore worker --metrics-listen`, under any name but `kvstore`.
  - name: kvstore-workers
    rules:
      # The second term sees events from before a series' first scrape. The third lasts while runs stay paused.
      - alert: KvstoreRunsPaused
        expr: >-
          sum by (job, keyspace, workflow) (
            increase(kvstore_worker_executions_total{outcome="paused"}[15m]) > 0
            or (kvstore_worker_executions_total{outcome="paused"} > 0
              unless last_over_time(kvstore_worker_executions_total{outcome="paused"}[1h] offset 15m))
          )
          or max by (job, keyspace, workflow) (max_over_time(kvstore_worker_paused_runs[5m])) > 0
        for: 0s
        labels: {severity: page}
        annotations:
          summary: "Runs of {{ $labels.workflow }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }} were paused"
          description: "Their code has a bug, or their rollback is incomplete. They do not continue until they are retried."
          runbook: docs/runbooks/failing-runs.md

      # A tenant's series begins with its first outcome, which `increase` misses. So a new series counts whole.
      - alert: KvstoreRunsFailing
        expr: >-
          sum by (job, keyspace, workflow) (
            (kvstore_worker_executions_total{outcome="failed"}
              unless last_over_time(kvstore_worker_executions_total{outcome="failed"}[1h] offset 15m))
            or increase(kvstore_worker_executions_total{outcome="failed"}[15m])
          ) / sum by (job, keyspace, workflow) (
            (kvstore_worker_executions_total{outcome=~"completed|failed"}
              unless last_over_time(kvstore_worker_executions_total{outcome=~"completed|failed"}[1h] offset 15m))
            or increase(kvstore_worker_executions_total{outcome=~"completed|failed"}[15m])
          ) > 0.1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of {{ $labels.workflow }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }} fail"
          description: "The workers' logs have each run's exception."
          runbook: docs/runbooks/failing-runs.md

      # A worker has this series for each workflow that it serves.
      - alert: KvstoreWorkflowUnserved
        expr: >-
          count by (job, workflow) (last_over_time(kvstore_worker_executions_total{outcome="completed"}[6h]))
          unless count by (job, workflow) (
            kvstore_worker_executions_total{outcome="completed"} and on (job, instance) kvstore_worker_slots > 0
          )
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "No worker serves {{ $labels.workflow }} any more"
          description: "Its runs stay pending. The alert ends after six hours, or when a worker returns."
          runbook: docs/runbooks/workers-behind.md

      - alert: KvstoreWorkflowStuck
        expr: >-
          sum by (job, workflow) (
            increase(kvstore_worker_stuck_runs_total[15m]) > 0
            or (kvstore_worker_stuck_runs_total > 0
              unless last_over_time(kvstore_worker_stuck_runs_total[1h] offset 15m))
          )
        for: 0s
        labels: {severity: page}
        annotations:
          summary: "Code of {{ $labels.workflow }} blocked a worker's event loop"
          description: "The worker's other runs wait meanwhile. Its log names the run."
          runbook: docs/runbooks/failing-runs.md

      - alert: KvstoreStepsNotStopping
        expr: kvstore_worker_steps_not_stopped{after="5m"} > 0
        for: 0s
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} step(s) on {{ $labels.instance }} were asked to stop over 5 minutes ago"
          description: "Their runs wait for them, even past a timeout. The worker's log and kvctl doctor name the runs."
          runbook: docs/runbooks/failing-runs.md

      # A worker keeps a reserve for its other tenants: one takes no further slot once it holds over 0.9 * (slots - 1).
      - alert: KvstoreWorkersSaturated
        expr: >-
          histogram_quantile(0.5, sum by (job, keyspace, le) (rate(kvstore_worker_claim_delay_seconds_bucket[5m]))) > 30
          or sum by (job, keyspace) (kvstore_worker_running) > 0.9 * sum by (job, keyspace) ((kvstore_worker_slots > 0) - 1)
          or sum by (job, keyspace) (kvstore_worker_steps_waiting_for_thread) > 0
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "Runs or steps{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }} are waiting for a free worker"
          description: "Nine tenths of the slots are in use, steps wait for a thread, or most claims are over 30 seconds late."
          runbook: docs/runbooks/workers-behind.md

      - alert: KvstoreWorkerLeaseLost
        expr: increase(kvstore_worker_leases_lost_total[15m]) > 0
        for: 0s
        labels: {severity: warn}
        annotations:
          summary: "Worker {{ $labels.instance }} lost its lease"
          description: "It abandoned its runs, so their steps in progress run again."
          runbook: docs/runbooks/workers-behind.md

      - alert: KvstoreWorkerErrors
        expr: rate(kvstore_worker_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "Worker {{ $labels.instance }} keeps failing to use the store"
          description: "Its claims, watches or deletions fail. Its log has the reason."
          runbook: docs/runbooks/workers-behind.md

      - alert: KvstoreThreadsAbandoned
        expr: kvstore_worker_abandoned_threads > 0
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} thread(s) of {{ $labels.instance }} are still in steps that timed out or were cancelled"
          description: "They may still have effects, and only a restart of the worker ends them."
          runbook: docs/runbooks/workers-behind.md
