# Unit tests for alerts.yml. Run with: promtool test rules docker/alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: past and transient problems on a healthy node fire no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="coterie"}', values: 1x70 }
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_condition{job="coterie",condition="no_quorum"}', values: 0x68 1 0 }
      - { series: 'coterie_condition{job="coterie",condition="no_leader"}', values: 0x68 1 0 }
      - { series: 'coterie_condition{job="coterie",condition="disk_stalled"}', values: 0x68 1 0 }
      - { series: 'coterie_condition{job="coterie",condition="replica_corrupt"}', values: 0x60 1x10 }
      - { series: 'coterie_condition{job="coterie",condition="failed"}', values: 0x70 }
      - { series: 'coterie_build_info{job="coterie",instance="n1",version="1"}', values: 1x70 }
      - { series: 'coterie_build_info{job="coterie",instance="n2",version="1"}', values: 1x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="ok"}', values: 0+900x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="timeout"}', values: 0+1x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="condition_failed"}', values: 0+900x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="0.5"}', values: 0+999x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="2.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="+Inf"}', values: 0+1000x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie"}', values: 0+1x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie"}', values: 0+1000x70 }
      - { series: 'coterie_disk_free_bytes{job="coterie"}', values: 9000-1x70 }
      - { series: 'coterie_disk_reserved_bytes{job="coterie"}', values: 5000x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_group_digest_mismatches_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_hints_rejected_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_partitions_moving{job="coterie"}', values: 99-1x70 }
      - { series: 'coterie_condition{job="coterie",condition="not_converged",member="n3"}', values: 1x70 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 50x70 }
      - { series: 'coterie_client_connections_limit{job="coterie"}', values: 100x70 }
      - { series: 'coterie_backup_age_seconds{job="coterie",destination="d"}', values: 86400x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples: []
  - name: each problem fires its alert
    interval: 1m
    input_series:
      - { series: 'up{job="coterie"}', values: 0x70 }
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="ok"}', values: 0+900x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="timeout"}', values: 0+100x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="0.5"}', values: 0+900x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="2.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="+Inf"}', values: 0+1000x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie"}', values: 0+100x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie"}', values: 0+1000x70 }
      - { series: 'coterie_disk_free_bytes{job="coterie"}', values: 9000-15x70 }
      - { series: 'coterie_disk_reserved_bytes{job="coterie"}', values: 5000x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_group_digest_mismatches_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_hints_rejected_total{job="coterie"}', values: 0x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 0+1x70 }
      - { series: 'coterie_partitions_moving{job="coterie"}', values: 9x70 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 95x70 }
      - { series: 'coterie_client_connections_limit{job="coterie"}', values: 100x70 }
      - { series: 'coterie_backup_age_seconds{job="coterie",destination="d"}', values: 180000x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieNodeDown"}', value: 1 }
          - { labels: '{alertname="CoterieHighErrorRate"}', value: 1 }
          - { labels: '{alertname="CoterieHighLatency"}', value: 1 }
          - { labels: '{alertname="CoterieDiskSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFillingUp"}', value: 1 }
          - { labels: '{alertname="CoterieRowsCorrupt"}', value: 1 }
          - { labels: '{alertname="CoterieReplicaMismatch"}', value: 1 }
          - { labels: '{alertname="CoterieHintsLost"}', value: 1 }
          - { labels: '{alertname="CoterieTransfersStalled"}', value: 1 }
          - { labels: '{alertname="CoterieConnectionsNearLimit"}', value: 1 }
          - { labels: '{alertname="CoterieBackupOverdue"}', value: 1 }
  - name: each condition fires its alert
    interval: 1m
    input_series:
      - { series: 'coterie_condition{job="coterie",condition="no_quorum"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="no_leader"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="no_system_leader"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="under_replicated"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="leader_region_empty"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="silent"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="region_down"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="connection_rejected"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="slow"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="not_serving"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="clock"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="not_converged",member="n3"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="time_ahead"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="shard_stuck"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="fence_ahead"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="memory"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="worker_stalled"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="failed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="disk_full"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="quota"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="compaction_blocked"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="engine_rewrite_failed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="disk_stalled"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="disk_slow"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="data_lost"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="hints_corrupt"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="replica_corrupt"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="replica_stopped"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="backup_failed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="restore_incomplete"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="foreign_seed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="second_cluster"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="certificate_expiring"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="certificate_reload_failed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="ca_rotation"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="ca_key_at_risk"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="audit_log_failed"}', values: 1x70 }
      - { series: 'coterie_condition{job="coterie",condition="sled_garbage"}', values: 1x70 }
      - { series: 'coterie_build_info{job="coterie",instance="n1",version="1"}', values: 1x70 }
      - { series: 'coterie_build_info{job="coterie",instance="n2",version="2"}', values: 1x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieQuorumLost"}', value: 1 }
          - { labels: '{alertname="CoterieGroupsWithoutLeader"}', value: 1 }
          - { labels: '{alertname="CoterieSystemGroupWithoutLeader"}', value: 1 }
          - { labels: '{alertname="CoterieNotConverged"}', value: 1 }
          - { labels: '{alertname="CoterieUnderReplicated"}', value: 1 }
          - { labels: '{alertname="CoteriePlacementAtRisk"}', value: 1 }
          - { labels: '{alertname="CoterieMemberDown"}', value: 1 }
          - { labels: '{alertname="CoterieRegionDown"}', value: 1 }
          - { labels: '{alertname="CoteriePeerDisconnected"}', value: 1 }
          - { labels: '{alertname="CoterieNodeSlow"}', value: 1 }
          - { labels: '{alertname="CoterieNodeNotServing"}', value: 1 }
          - { labels: '{alertname="CoterieClockSkew"}', value: 1 }
          - { labels: '{alertname="CoterieGroupTimeAhead"}', value: 1 }
          - { labels: '{alertname="CoterieShardStuck"}', value: 1 }
          - { labels: '{alertname="CoterieReapFenceAhead"}', value: 1 }
          - { labels: '{alertname="CoterieMemoryAboveLimit"}', value: 1 }
          - { labels: '{alertname="CoterieWorkerFailing"}', value: 1 }
          - { labels: '{alertname="CoterieStorageFailed"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFull"}', value: 1 }
          - { labels: '{alertname="CoterieKeyspaceQuota"}', value: 1 }
          - { labels: '{alertname="CoterieCompactionBlocked"}', value: 1 }
          - { labels: '{alertname="CoterieEngineRewriteFailed"}', value: 1 }
          - { labels: '{alertname="CoterieDiskStalled"}', value: 1 }
          - { labels: '{alertname="CoterieDiskSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDataLost"}', value: 1 }
          - { labels: '{alertname="CoterieHintsCorrupt"}', value: 1 }
          - { labels: '{alertname="CoterieReplicaCorrupt"}', value: 1 }
          - { labels: '{alertname="CoterieReplicaStopped"}', value: 1 }
          - { labels: '{alertname="CoterieBackupFailing"}', value: 1 }
          - { labels: '{alertname="CoterieRestoreIncomplete"}', value: 1 }
          - { labels: '{alertname="CoterieMisconfigured"}', value: 1 }
          - { labels: '{alertname="CoterieSecondCluster"}', value: 1 }
          - { labels: '{alertname="CoterieCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="CoterieCertificateReloadFailed"}', value: 1 }
          - { labels: '{alertname="CoterieCaRotation"}', value: 1 }
          - { labels: '{alertname="CoterieCaKeyAtRisk"}', value: 1 }
          - { labels: '{alertname="CoterieSecurityWarning"}', value: 1 }
          - { labels: '{alertname="CoterieRecommendation"}', value: 1 }
          - { labels: '{alertname="CoterieVersionsDiffer"}', value: 1 }
  - name: a disk that is eight times as slow as the fastest one fires CoterieDiskSlow
    interval: 1m
    input_series:
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie",instance="n1"}', values: 0+1x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie",instance="n1"}', values: 0+1000x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie",instance="n2"}', values: 0+10x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie",instance="n2"}', values: 0+1000x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie",instance="n3"}', values: 0+30x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie",instance="n3"}', values: 0+1000x70 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieDiskSlow",instance="n3"}', value: 1 }
  - name: between distant regions, only latency above 2 s fires CoterieHighLatency
    interval: 1m
    input_series:
      - { series: 'coterie_peer_baseline_round_trip_seconds{job="coterie",peer_name="n3"}', values: 0.3x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="0.5"}', values: 0+100x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="2.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="10.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="+Inf"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="b",le="2.0"}', values: 0+900x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="b",le="10.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="b",le="+Inf"}', values: 0+1000x70 }
    promql_expr_test:
      - expr: count by (alertname, keyspace) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieHighLatency",keyspace="b"}', value: 1 }
