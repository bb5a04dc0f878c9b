# What deserves somebody's attention, and how soon. Each rule has a section in docs/operations.md that says what to do.
# `runbook` names it; docs/operations.md#alerts says how it becomes a link to your copy of the manual.
# severity: page = users are hit, or will be by the next failure; warn = look at it today.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: max by (job) (kvstore_members{state="dead"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} member(s) of the cluster are down"
          description: "The other nodes have not heard from them. With a majority of each shard up, all goes on; the next failure may stop writes."
          runbook: docs/operations.md#kvstorenodedown

      - alert: KvstoreNodeNotScraped
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Prometheus can't reach {{ $labels.instance }}"
          description: "Its /metrics does not answer: the process is gone, its loop stands still, or the network between Prometheus and it is cut."
          runbook: docs/operations.md#kvstorenodenotscraped

      - alert: KvstoreNoLeader
        expr: kvstore_shards{kind="leaderless"} > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} knows no leader of {{ $value }} shard(s)"
          description: "An election takes about two seconds. Longer means that there is no quorum, or that this node is cut off: these shards take neither writes nor linearizable reads there."
          runbook: docs/operations.md#kvstorenoleader

      - alert: KvstoreLeaderChanges
        expr: >-
          sum by (job) (increase(kvstore_raft_leaderships_total[15m]))
          / clamp_min(sum by (job) (kvstore_shards{kind="led"}), 1) > 4
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "Each shard has changed its leader {{ $value | humanize }} times in 15 minutes"
          description: "Each change stops the shard's writes for a moment. Something keeps leaders from being heard: the network, a loop or a disk that stalls, a node that restarts."
          runbook: docs/operations.md#kvstoreleaderchanges

      - alert: KvstoreReplicaStopped
        expr: kvstore_raft_groups{role="failed"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} replica(s) on {{ $labels.instance }} were stopped"
          description: "Applying failed, or the disk gave back damage. The shard goes on with the other replicas."
          runbook: docs/operations.md#kvstorereplicastopped

      - alert: KvstoreReplicasInconsistent
        expr: max by (job) (kvstore_inconsistent_shards) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Replicas of a shard hold different data"
          description: "A consistency check failed and none has passed for 10 minutes. Reads may return wrong results."
          runbook: docs/operations.md#kvstorereplicasinconsistent

      - alert: KvstoreReplicaRebuilt
        expr: increase(kvstore_consistency_rebuilds_total[1h]) > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "A replica on {{ $labels.instance }} differed from the majority"
          description: "It is rebuilt automatically. Find the cause: it may have served wrong results."
          runbook: docs/operations.md#kvstorereplicarebuilt

      - alert: KvstoreUnderReplicated
        expr: max by (job) (kvstore_placement_shards{kind="under_replicated"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} shard(s) have had less replicas than wanted for 10 minutes"
          description: "A node that is down for five minutes is replaced by others, if there are any without a replica of these shards."
          runbook: docs/operations.md#kvstoreunderreplicated

      - alert: KvstoreFsyncSlow
        expr: >-
          kvstore_log_wait_seconds > 2 or
          histogram_quantile(0.99, sum by (job, instance, le) (rate(kvstore_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "1 in 100 log commits on {{ $labels.instance }} takes over {{ $value | humanizeDuration }}"
          description: "Every write waits for this on a majority of its shard's nodes."
          runbook: docs/operations.md#kvstorefsyncslow

      - alert: KvstoreDiskNearlyFull
        expr: kvstore_disk_bytes{kind="free"} / ignoring (kind) kvstore_disk_bytes{kind="size"} < 0.15
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} are free"
          description: "Below 5 % (or 1 GiB) the node refuses writes and hands its leaderships over."
          runbook: docs/operations.md#kvstoredisknearlyfull

      - alert: KvstoreDiskFull
        expr: kvstore_disk_full == 1
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: "Where all replicas of a shard are full, its writes are refused with DISK_FULL; deletes are taken."
          runbook: docs/operations.md#kvstorediskfull

      - alert: KvstoreApplyLag
        expr: kvstore_raft_apply_lag_entries{kind="max"} > 1000
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "A replica on {{ $labels.instance }} is {{ $value }} committed entries behind"
          description: "Its stale reads are old, and if it comes to lead, its first answers will be late."
          runbook: docs/operations.md#kvstoreapplylag

      - alert: KvstoreLoopStall
        expr: >-
          sum by (job, instance) (increase(kvstore_loop_stall_seconds_count[5m]))
          - sum by (job, instance) (increase(kvstore_loop_stall_seconds_bucket{le="0.25"}[5m])) > 5
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "The loop of {{ $labels.instance }} stood still for over 0.25 s, {{ $value | humanize }} times in 5 minutes"
          description: "Nothing is answered meanwhile; at a second, followers begin elections."
          runbook: docs/operations.md#kvstoreloopstall

      - alert: KvstoreClockOff
        expr: abs(kvstore_clock_seconds - timestamp(kvstore_clock_seconds)) > 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off that of Prometheus"
          description: "Nothing breaks by it, but from 5 s on, new sessions may be refused until the stamps have caught up."
          runbook: docs/operations.md#kvstoreclockoff

      - alert: KvstoreOverloaded
        expr: sum by (job, instance) (rate(kvstore_raft_proposals_dropped_total[5m])) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} commands a second as OVERLOADED"
          description: "More comes in than its disk, its peers or its loop can take."
          runbook: docs/operations.md#kvstoreoverloaded

      - alert: KvstoreKeyGroupLarge
        expr: max by (job) (kvstore_key_group_bytes{kind="largest"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "A key group holds {{ $value | humanize1024 }}B, and can't be split"
          description: "Keys of one group, as {order-17}/..., stay in one shard. It will hold more than its node can serve or move one day, if it goes on growing."
          runbook: docs/operations.md#kvstorekeygrouplarge

      - alert: KvstoreSlowRequests
        expr: sum by (job, instance) (rate(kvstore_slow_requests_total[5m])) > 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value | humanize }} requests a second are slow on {{ $labels.instance }}"
          description: "The node's log says what they waited for."
          runbook: docs/operations.md#kvstoreslowrequests
