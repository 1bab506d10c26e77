# Alert rules for Prometheus. They expect a job named coterie, as in prometheus.yml.
# Each runbook_url names a section of the documentation: put the address of your copy before it.
# Check a change with: promtool test rules docker/alerts.test.yml
groups:
  - name: coterie
    rules:
      - alert: CoterieNodeDown
        expr: up{job="coterie"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          runbook_url: docs/operations.md#a-node-is-down
      - alert: CoterieMemberDown
        expr: max by (job) (coterie_members - coterie_members_up) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Nodes hold {{ $value }} of the members to be down."
          runbook_url: docs/operations.md#a-node-is-down
      - alert: CoterieQuorumLost
        expr: coterie_partitions_without_quorum > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reaches no quorum for {{ $value }} partitions."
          runbook_url: docs/operations.md#partitions-have-no-quorum
      - alert: CoterieGroupsWithoutLeader
        expr: coterie_groups_leaderless > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} Raft groups on {{ $labels.instance }} have no leader."
          runbook_url: docs/operations.md#partitions-have-no-quorum
      - alert: CoterieRequestsFail
        expr: |
          sum by (job, keyspace) (rate(coterie_requests_total{
            result=~"quorum_unavailable|quorum_failed|timeout|no_leader|not_serving|overloaded|disk_full|unfinished"
          }[5m])) / sum by (job, keyspace) (rate(coterie_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The cluster fails {{ $value | humanizePercentage }} of the requests in keyspace {{ $labels.keyspace }}."
          runbook_url: docs/operations.md#requests-fail-or-are-slow
      - alert: CoterieRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, keyspace, le) (
            rate(coterie_request_latency_seconds_bucket{operation!~"list|watch"}[5m])
          )) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One request in 100 in keyspace {{ $labels.keyspace }} takes more than 500 ms."
          runbook_url: docs/operations.md#requests-fail-or-are-slow
      - alert: CoterieLinkCut
        expr: |
          coterie_peer_connected == 0
          and on (job, instance) coterie_members_up == coterie_members
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer_name }}, which is up."
          runbook_url: docs/operations.md#a-link-between-nodes-is-cut
      - alert: CoterieNodeSlow
        expr: max by (job, peer_name) (coterie_peer_slow) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer_name }} answers much more slowly than other replicas."
          runbook_url: docs/operations.md#a-node-is-slow-and-not-down
      - alert: CoterieDiskSlow
        expr: |
          rate(coterie_wal_sync_seconds_sum[5m]) / rate(coterie_wal_sync_seconds_count[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync of its log."
          runbook_url: docs/operations.md#a-disk-is-slow
      - alert: CoterieDiskFillsUp
        expr: predict_linear(coterie_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within six hours."
          runbook_url: docs/operations.md#the-disk-is-full
      - alert: CoterieDiskFull
        expr: coterie_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes because its disk is full."
          runbook_url: docs/operations.md#the-disk-is-full
      - alert: CoterieStorageFailed
        expr: coterie_storage_failed == 1
        labels: { severity: critical }
        annotations:
          summary: "The log or the engine of {{ $labels.instance }} has failed."
          runbook_url: docs/operations.md#a-node-reports-that-its-log-or-its-engine-failed
      - alert: CoterieRowsDamaged
        expr: increase(coterie_corrupt_rows_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found rows that fail their checksum."
          runbook_url: docs/operations.md#rows-are-damaged
      - alert: CoterieClockWrong
        expr: coterie_clock_error_seconds > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#a-clock-is-wrong
      - alert: CoterieHintsLost
        expr: |
          increase(coterie_hints_refused_total[15m]) + increase(coterie_hints_expired_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has given up writes for an absent node, which needs a repair."
          runbook_url: docs/operations.md#repair
      - alert: CoterieTransfersStand
        expr: coterie_partitions_unsettled > 0 and changes(coterie_partitions_unsettled[30m]) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen no moving partition arrive for an hour."
          runbook_url: docs/operations.md#add-a-node
      - alert: CoterieConnectionsNearLimit
        expr: coterie_client_connections / coterie_client_connections_max > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Clients hold {{ $value | humanizePercentage }} of the connections of {{ $labels.instance }}."
          runbook_url: docs/operations.md#clients-hold-too-much
      - alert: CoterieBackupFails
        expr: increase(coterie_backup_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A scheduled backup has failed on {{ $labels.instance }}."
          runbook_url: docs/operations.md#back-up-and-restore
      - alert: CoterieBackupOld
        expr: min by (job, destination) (coterie_backup_age_seconds) > 2 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last scheduled backup to {{ $labels.destination }} is more than two days old."
          runbook_url: docs/operations.md#back-up-and-restore
