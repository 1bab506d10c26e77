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
      - alert: CoterieDiskFillingUp
        expr: predict_linear(coterie_disk_free_bytes[1h], 6 * 3600) < coterie_disk_reserved_bytes
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is predicted to fill up within six hours."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-full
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
      - alert: CoterieHintsLost
        expr: |
          increase(coterie_hints_rejected_total[15m]) + increase(coterie_hints_expired_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped hints. Anti-entropy repairs their target once it is back."
          runbook_url: docs/how-to/runbooks.md#hints-were-dropped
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
      - alert: CoterieBackupOverdue
        expr: min by (job, destination) (coterie_backup_age_seconds) > 2 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last scheduled backup to {{ $labels.destination }} is more than two days old."
          runbook_url: docs/how-to/runbooks.md#scheduled-backups-fail-or-are-overdue

  # One rule for each condition that `coterie status` reports, or for several related ones.
  - name: coterie-conditions
    rules:
      - record: coterie:wal_sync_seconds:mean5m
        expr: rate(coterie_wal_sync_seconds_sum[5m]) / rate(coterie_wal_sync_seconds_count[5m])
      - alert: CoterieQuorumLost
        expr: coterie_condition{condition="no_quorum"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum for some partitions or shards."
          runbook_url: docs/how-to/runbooks.md#partitions-have-no-quorum
      - alert: CoterieGroupsWithoutLeader
        expr: coterie_condition{condition="no_leader"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Shards with a replica on {{ $labels.instance }} have no leader."
          runbook_url: docs/how-to/runbooks.md#partitions-have-no-quorum
      - alert: CoterieShardStuck
        expr: coterie_condition{condition="shard_stuck"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Long-running scripts or commands block shards that {{ $labels.instance }} leads."
          runbook_url: docs/how-to/runbooks.md#a-shard-is-stuck
      - alert: CoterieSystemGroupWithoutLeader
        expr: coterie_condition{condition="no_system_leader"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader of the system group."
          runbook_url: docs/how-to/runbooks.md#the-system-group-has-no-majority
      - alert: CoterieReplicasBehind
        expr: max by (job, member) (coterie_condition{condition="catching_up"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Raft replicas have not caught up, so their groups tolerate fewer failures."
          runbook_url: docs/how-to/runbooks.md#a-node-is-catching-up
      # The lag is unknown while partitions move. CoterieTransfersStalled covers that time.
      - alert: CoterieNotConverged
        expr: |
          max by (job, member) (coterie_condition{condition="not_converged"}) == 1
          unless on (job) coterie_partitions_moving > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} may lack writes to quorum keyspaces that are more than a minute old."
          runbook_url: docs/how-to/runbooks.md#replicas-have-not-converged
      - alert: CoterieUnderReplicated
        expr: max by (job) (coterie_condition{condition="under_replicated"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A keyspace has fewer nodes than replicas, so its keys lack copies."
          runbook_url: docs/how-to/runbooks.md#a-keyspace-is-under-replicated
      - alert: CoterieHandoverPending
        expr: max by (job) (coterie_condition{condition="handover_pending"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A region that was bypassed has not handed over its rows, so reads may miss writes."
          runbook_url: docs/how-to/runbooks.md#a-region-has-not-handed-over-its-rows
      - alert: CoteriePlacementAtRisk
        expr: max by (job, condition) (coterie_condition{condition=~"zones|leader_region_empty"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The nodes are not spread over zones and regions as the keyspaces need ({{ $labels.condition }})."
          runbook_url: docs/how-to/runbooks.md#the-nodes-are-badly-placed
      - alert: CoterieMemberDown
        expr: max by (job, member) (coterie_condition{condition=~"down|silent"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is down or does not respond."
          runbook_url: docs/how-to/runbooks.md#a-node-is-down
      - alert: CoterieRegionDown
        expr: max by (job) (coterie_condition{condition="region_down"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A region is down, or cut off from another one."
          runbook_url: docs/how-to/runbooks.md#a-node-is-down
      - alert: CoteriePeerDisconnected
        expr: max by (job, instance) (coterie_condition{condition=~"link_cut|connection_rejected"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot connect to a node that is up."
          runbook_url: docs/how-to/runbooks.md#two-nodes-cannot-connect
      - alert: CoterieNodeSlow
        expr: max by (job, member) (coterie_condition{condition="slow"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} responds much more slowly than other replicas."
          runbook_url: docs/how-to/runbooks.md#a-node-is-slow
      - alert: CoterieNodeNotServing
        expr: coterie_condition{condition="not_serving"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but does not serve requests."
          runbook_url: docs/how-to/runbooks.md#a-node-has-stopped-serving
      - alert: CoterieClockSkew
        expr: coterie_condition{condition="clock"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from its peers' clocks."
          runbook_url: docs/how-to/runbooks.md#a-clock-is-skewed
      - alert: CoterieGroupTimeAhead
        expr: max by (job) (coterie_condition{condition="time_ahead"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The time of a Raft group is in the future, so its TTLs and locks expire late."
          runbook_url: docs/how-to/runbooks.md#the-time-of-a-raft-group-is-in-the-future
      - alert: CoterieReapFenceAhead
        expr: coterie_condition{condition="fence_ahead"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} rejects writes to quorum keyspaces after a clock error."
          runbook_url: docs/how-to/runbooks.md#a-reap-fence-is-in-the-future
      - alert: CoterieReplicaDiverged
        expr: coterie_condition{condition="replica_diverged"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} may have the only copy of acknowledged writes."
          runbook_url: docs/how-to/runbooks.md#replicas-have-diverged
      - alert: CoterieSecondCluster
        expr: max by (job) (coterie_condition{condition="second_cluster"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Two clusters have the same seeds, and clients may be writing to both."
          runbook_url: docs/how-to/runbooks.md#two-clusters-have-the-same-seeds
      - alert: CoterieMemoryAboveLimit
        expr: coterie_condition{condition="memory"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses more memory than its limit."
          runbook_url: docs/how-to/runbooks.md#a-node-exceeds-its-memory-limit
      - alert: CoterieWorkerFailing
        expr: max by (job, instance) (coterie_condition{condition=~"worker_stalled|worker_panicked"}) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A background worker on {{ $labels.instance }} is stalled or has panicked."
          runbook_url: docs/how-to/runbooks.md#a-worker-is-stalled-or-has-panicked
      - alert: CoterieStorageFailed
        expr: coterie_condition{condition="failed"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The WAL or the storage engine of {{ $labels.instance }} has failed."
          runbook_url: docs/how-to/runbooks.md#the-wal-or-the-storage-engine-has-failed
      - alert: CoterieDiskFull
        expr: coterie_condition{condition="disk_full"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes because its disk is full."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-full
      - alert: CoterieKeyspaceQuota
        expr: max by (job) (coterie_condition{condition="quota"}) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A keyspace has reached its storage quota, or is close to it."
          runbook_url: docs/how-to/runbooks.md#a-keyspace-is-at-its-quota
      - alert: CoterieCompactionBlocked
        expr: coterie_condition{condition="compaction_blocked"} == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A compaction on {{ $labels.instance }} waits for free disk space."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-full
      - alert: CoterieEngineRewriteFailed
        expr: coterie_condition{condition="engine_rewrite_failed"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not convert or compact its storage engine."
          runbook_url: docs/how-to/runbooks.md#the-storage-engine-was-not-converted-or-compacted
      - alert: CoterieDiskStalled
        expr: coterie_condition{condition="disk_stalled"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "WAL commits on {{ $labels.instance }} hang or are persistently slow."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-stalled
      # A node cannot compare its disk with those of the others, so the rule does.
      - alert: CoterieDiskSlow
        expr: |
          max by (job, instance) (coterie_condition{condition="disk_slow"}) == 1
          or max by (job, instance) (coterie:wal_sync_seconds:mean5m) > 0.05
          or (max by (job, instance) (coterie:wal_sync_seconds:mean5m) >= 0.02)
            >= on (job) group_left () 8 * min by (job) (coterie:wal_sync_seconds:mean5m > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "WAL syncs on {{ $labels.instance }} are slow."
          runbook_url: docs/how-to/runbooks.md#a-disk-is-slow
      - alert: CoterieDataLost
        expr: coterie_condition{condition="data_lost"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found at startup that it had lost data."
          runbook_url: docs/how-to/runbooks.md#a-node-has-found-corrupt-files
      - alert: CoterieHintsCorrupt
        expr: coterie_condition{condition="hints_corrupt"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost hints in a corrupt file. Anti-entropy repairs their targets."
          runbook_url: docs/how-to/runbooks.md#hints-were-dropped
      - alert: CoterieReplicaCorrupt
        expr: coterie_condition{condition="replica_corrupt"} == 1
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "A corrupt replica on {{ $labels.instance }} is not repaired."
          runbook_url: docs/how-to/runbooks.md#a-replica-of-a-strong-keyspace-is-corrupt
      - alert: CoterieReplicaStopped
        expr: coterie_condition{condition="replica_stopped"} == 1
        labels: { severity: critical }
        annotations:
          summary: "A replica of a Raft group on {{ $labels.instance }} has stopped."
          runbook_url: docs/how-to/runbooks.md#a-raft-replica-has-stopped
      - alert: CoterieBackupFailing
        expr: max by (job) (coterie_condition{condition="backup_failed"}) == 1
        labels: { severity: warning }
        annotations:
          summary: "The last attempt at a scheduled backup has failed."
          runbook_url: docs/how-to/runbooks.md#scheduled-backups-fail-or-are-overdue
      - alert: CoterieRestoreIncomplete
        expr: max by (job) (coterie_condition{condition="restore_incomplete"}) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A restore or a change of the shard count stopped an hour ago, and still takes space."
          runbook_url: docs/how-to/runbooks.md#a-restore-is-incomplete
      # No single node observes condition="versions", so the rule compares the nodes.
      - alert: CoterieVersionsDiffer
        expr: count by (job) (count by (job, version) (coterie_build_info)) > 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The members have been running {{ $value }} different versions for an hour."
          runbook_url: docs/how-to/runbooks.md#members-run-different-versions
      - alert: CoterieMisconfigured
        expr: max by (job, instance, condition) (coterie_condition{condition=~"settings_mismatch|registration_rejected|foreign_seed"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The settings of {{ $labels.instance }} conflict with the cluster ({{ $labels.condition }})."
          runbook_url: docs/how-to/runbooks.md#a-node-is-misconfigured
      - alert: CoterieCertificateExpiring
        expr: coterie_condition{condition="certificate_expiring"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days, or has expired."
          runbook_url: docs/how-to/runbooks.md#a-certificate-needs-attention
      - alert: CoterieCertificateReloadFailed
        expr: coterie_condition{condition="certificate_reload_failed"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot load its changed certificate files."
          runbook_url: docs/how-to/runbooks.md#a-certificate-needs-attention
      - alert: CoterieCaKeyAtRisk
        expr: max by (job) (coterie_condition{condition="ca_key_at_risk"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "At most one running member has the CA key."
          runbook_url: docs/how-to/runbooks.md#a-certificate-needs-attention
      - alert: CoterieCaRotation
        expr: max by (job) (coterie_condition{condition="ca_rotation"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The CA is being rotated, and clients need the new CA certificate."
          runbook_url: docs/how-to/runbooks.md#a-certificate-needs-attention
      - alert: CoterieSecurityWarning
        expr: max by (job, instance, condition) (coterie_condition{condition=~"plaintext|auth_disabled|deny_list|stale_permissions|protocol_violation|key_rotation_failed|audit_log_failed"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports a security warning ({{ $labels.condition }})."
          runbook_url: docs/how-to/runbooks.md#a-node-reports-a-security-warning
      - alert: CoterieRecommendation
        expr: max by (job, condition, member) (coterie_condition{condition=~"two_regions|anti_entropy_disabled|sled_exceeds_cache|sled_garbage|wide_tag|tombstone_scans"}) == 1
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "coterie status has a recommendation ({{ $labels.condition }})."
          runbook_url: docs/how-to/runbooks.md#the-status-has-a-recommendation
