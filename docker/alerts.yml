# Prometheus alerting rules. They expect a job named coterie, as in prometheus.yml.
# Each runbook_url is a relative link into the documentation. Prefix it with the URL of your copy.
# Test changes with: promtool test rules docker/alerts.test.yml
groups:
  - name: coterie
    rules:
      - alert: CoterieNodeDown
        expr: up{job="coterie"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/how-to/runbooks.md#a-node-is-down
      - alert: CoterieMemberDown
        expr: max by (job) (coterie_members - coterie_members_up) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} cluster members are reported down."
          runbook_url: docs/how-to/runbooks.md#a-node-is-down
      - alert: CoterieQuorumLost
        expr: coterie_partitions_without_quorum > 0 or coterie_shards_without_quorum > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum for {{ $value }} partitions or shards."
          runbook_url: docs/how-to/runbooks.md#partitions-have-no-quorum
      - alert: CoterieGroupsWithoutLeader
        expr: coterie_groups_leaderless > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} Raft groups on {{ $labels.instance }} have no leader."
          runbook_url: docs/how-to/runbooks.md#partitions-have-no-quorum
      - alert: CoterieHighErrorRate
        expr: |
          sum by (job, keyspace) (rate(coterie_requests_total{
            result=~"quorum_unavailable|quorum_failed|timeout|no_leader|not_serving|overloaded|disk_full|unfinished"
          }[5m])) / sum by (job, keyspace) (rate(coterie_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to keyspace {{ $labels.keyspace }} fail with a server error."
          runbook_url: docs/how-to/runbooks.md#requests-fail-or-are-slow
      # A healthy request can take several round trips, so the threshold rises from 500 ms to 2 s if
      # any zones or regions are more than 50 ms apart.
      - alert: CoterieHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, keyspace, le) (
            rate(coterie_request_latency_seconds_bucket{operation!~"list|watch"}[5m])
          )) > on (job) group_left () (
            0.5 + 1.5 * (max by (job) (coterie_peer_baseline_round_trip_seconds) > bool 0.05)
            or 0.5 * group by (job) (coterie_members)
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of keyspace {{ $labels.keyspace }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/how-to/runbooks.md#requests-fail-or-are-slow
      - alert: CoteriePeerDisconnected
        expr: |
          coterie_peer_connected == 0
          and on (job, instance) coterie_members_up == coterie_members
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer_name }}, which is up."
          runbook_url: docs/how-to/runbooks.md#two-nodes-cannot-connect
      - alert: CoterieNodeSlow
        expr: max by (job, peer_name) (coterie_peer_slow) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer_name }} responds much more slowly than other replicas."
          runbook_url: docs/how-to/runbooks.md#a-node-is-slow
      - alert: CoterieDiskSlow
        expr: |
          rate(coterie_wal_sync_seconds_sum[5m]) / rate(coterie_wal_sync_seconds_count[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The mean WAL sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-slow
      - alert: CoterieDiskStalled
        expr: coterie_disk_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "WAL commits on {{ $labels.instance }} hang or are persistently slow."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-stalled
      - alert: CoterieDiskFillingUp
        expr: predict_linear(coterie_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is predicted to fill up within six hours."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-full
      - alert: CoterieDiskFull
        expr: coterie_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes because its disk is full."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-full
      - alert: CoterieStorageFailed
        expr: coterie_storage_failed == 1
        labels: { severity: critical }
        annotations:
          summary: "The WAL or the storage engine of {{ $labels.instance }} has failed."
          runbook_url: docs/how-to/runbooks.md#the-wal-or-the-storage-engine-has-failed
      - alert: CoterieRowsCorrupt
        expr: increase(coterie_corrupt_rows_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has detected corrupt rows (checksum mismatch)."
          runbook_url: docs/how-to/runbooks.md#rows-are-corrupt
      - alert: CoterieReplicaMismatch
        expr: increase(coterie_group_digest_mismatches_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A replica of a strong keyspace on {{ $labels.instance }} failed verification."
          runbook_url: docs/how-to/runbooks.md#a-replica-of-a-strong-keyspace-is-corrupt
      - alert: CoterieReplicaCorrupt
        expr: coterie_groups_corrupt > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} corrupt replicas on {{ $labels.instance }} are not repaired."
          runbook_url: docs/how-to/runbooks.md#a-replica-of-a-strong-keyspace-is-corrupt
      - alert: CoterieClockSkew
        expr: coterie_clock_error_seconds > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}."
          runbook_url: docs/how-to/runbooks.md#a-clock-is-skewed
      - alert: CoterieHintsLost
        expr: |
          increase(coterie_hints_rejected_total[15m]) + increase(coterie_hints_expired_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped hints. Run a repair once the target node is back."
          runbook_url: docs/how-to/runbooks.md#hints-were-dropped
      - alert: CoterieReplicationLag
        expr: max by (job, region) (coterie_replication_lag_seconds) > 60
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Replicas in region {{ $labels.region }} lack writes from {{ $value | humanizeDuration }} ago."
          runbook_url: docs/how-to/runbooks.md#a-region-is-behind
      - alert: CoterieTransfersStalled
        expr: coterie_partitions_moving > 0 and changes(coterie_partitions_moving[30m]) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Partition transfers have made no progress for an hour, according to {{ $labels.instance }}."
          runbook_url: docs/how-to/runbooks.md#partition-transfers-have-stalled
      - alert: CoterieConnectionsNearLimit
        expr: coterie_client_connections / coterie_client_connections_limit > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is at {{ $value | humanizePercentage }} of its client connection limit."
          runbook_url: docs/how-to/runbooks.md#clients-reach-connection-or-buffer-limits
      - alert: CoterieBackupFailing
        expr: increase(coterie_backup_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A scheduled backup has failed on {{ $labels.instance }}."
          runbook_url: docs/how-to/runbooks.md#scheduled-backups-fail-or-are-overdue
      - alert: CoterieBackupOverdue
        expr: min by (job, destination) (coterie_backup_age_seconds) > 2 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last scheduled backup to {{ $labels.destination }} is more than two days old."
          runbook_url: docs/how-to/runbooks.md#scheduled-backups-fail-or-are-overdue
