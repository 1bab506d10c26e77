# Unit tests for alerts.yml. Run with: promtool test rules docker/alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: past and transient problems on a healthy node fire no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="coterie"}', values: 1x70 }
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_members_up{job="coterie"}', values: 3x70 }
      - { series: 'coterie_partitions_without_quorum{job="coterie"}', values: 0x68 9 0 }
      - { series: 'coterie_groups_leaderless{job="coterie"}', values: 0x68 9 0 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="ok"}', values: 0+900x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="timeout"}', values: 0+1x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="condition_failed"}', values: 0+900x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="0.5"}', values: 0+999x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="2.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="+Inf"}', values: 0+1000x70 }
      - { series: 'coterie_peer_connected{job="coterie",peer_name="n3"}', values: 1x70 }
      - { series: 'coterie_peer_slow{job="coterie",peer_name="n3"}', values: 0x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie"}', values: 0+1x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie"}', values: 0+1000x70 }
      - { series: 'coterie_disk_free_bytes{job="coterie"}', values: 9000-1x70 }
      - { series: 'coterie_disk_full{job="coterie"}', values: 0x70 }
      - { series: 'coterie_disk_stalled{job="coterie"}', values: 0x68 1 0 }
      - { series: 'coterie_storage_failed{job="coterie"}', values: 0x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_group_digest_mismatches_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_groups_corrupt{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_clock_error_seconds{job="coterie"}', values: 0x70 }
      - { series: 'coterie_hints_rejected_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_partitions_moving{job="coterie"}', values: 99-1x70 }
      - { series: 'coterie_replication_lag_seconds{job="coterie",region="us"}', values: 0.08x63 60+60x6 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 50x70 }
      - { series: 'coterie_client_connections_limit{job="coterie"}', values: 100x70 }
      - { series: 'coterie_backup_failures_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_backup_age_seconds{job="coterie",destination="d"}', values: 86400x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples: []
  - name: each problem fires its alert, and a down member does not fire CoteriePeerDisconnected
    interval: 1m
    input_series:
      - { series: 'up{job="coterie"}', values: 0x70 }
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_members_up{job="coterie"}', values: 2x70 }
      - { series: 'coterie_partitions_without_quorum{job="coterie"}', values: 9x70 }
      - { series: 'coterie_groups_leaderless{job="coterie"}', values: 9x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="ok"}', values: 0+900x70 }
      - { series: 'coterie_requests_total{job="coterie",keyspace="a",result="timeout"}', values: 0+100x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="0.5"}', values: 0+900x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="2.0"}', values: 0+1000x70 }
      - { series: 'coterie_request_latency_seconds_bucket{job="coterie",keyspace="a",le="+Inf"}', values: 0+1000x70 }
      - { series: 'coterie_peer_connected{job="coterie",peer_name="n3"}', values: 0x70 }
      - { series: 'coterie_peer_slow{job="coterie",peer_name="n3"}', values: 1x70 }
      - { series: 'coterie_wal_sync_seconds_sum{job="coterie"}', values: 0+100x70 }
      - { series: 'coterie_wal_sync_seconds_count{job="coterie"}', values: 0+1000x70 }
      - { series: 'coterie_disk_free_bytes{job="coterie"}', values: 9000-100x70 }
      - { series: 'coterie_disk_full{job="coterie"}', values: 1x70 }
      - { series: 'coterie_disk_stalled{job="coterie"}', values: 1x70 }
      - { series: 'coterie_storage_failed{job="coterie"}', values: 1x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_group_digest_mismatches_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_groups_corrupt{job="coterie"}', values: 1x70 }
      - { series: 'coterie_clock_error_seconds{job="coterie"}', values: 3x70 }
      - { series: 'coterie_hints_rejected_total{job="coterie"}', values: 0x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 0+1x70 }
      - { series: 'coterie_partitions_moving{job="coterie"}', values: 9x70 }
      - { series: 'coterie_replication_lag_seconds{job="coterie",region="us"}', values: 0+60x70 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 95x70 }
      - { series: 'coterie_client_connections_limit{job="coterie"}', values: 100x70 }
      - { series: 'coterie_backup_failures_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_backup_age_seconds{job="coterie",destination="d"}', values: 180000x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieNodeDown"}', value: 1 }
          - { labels: '{alertname="CoterieMemberDown"}', value: 1 }
          - { labels: '{alertname="CoterieQuorumLost"}', value: 1 }
          - { labels: '{alertname="CoterieGroupsWithoutLeader"}', value: 1 }
          - { labels: '{alertname="CoterieHighErrorRate"}', value: 1 }
          - { labels: '{alertname="CoterieHighLatency"}', value: 1 }
          - { labels: '{alertname="CoterieNodeSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDiskSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDiskStalled"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFillingUp"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFull"}', value: 1 }
          - { labels: '{alertname="CoterieStorageFailed"}', value: 1 }
          - { labels: '{alertname="CoterieRowsCorrupt"}', value: 1 }
          - { labels: '{alertname="CoterieReplicaMismatch"}', value: 1 }
          - { labels: '{alertname="CoterieReplicaCorrupt"}', value: 1 }
          - { labels: '{alertname="CoterieClockSkew"}', value: 1 }
          - { labels: '{alertname="CoterieHintsLost"}', value: 1 }
          - { labels: '{alertname="CoterieReplicationLag"}', value: 1 }
          - { labels: '{alertname="CoterieTransfersStalled"}', value: 1 }
          - { labels: '{alertname="CoterieConnectionsNearLimit"}', value: 1 }
          - { labels: '{alertname="CoterieBackupFailing"}', value: 1 }
          - { labels: '{alertname="CoterieBackupOverdue"}', value: 1 }
  - name: a live but disconnected member fires CoteriePeerDisconnected
    interval: 1m
    input_series:
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_members_up{job="coterie"}', values: 3x70 }
      - { series: 'coterie_peer_connected{job="coterie",peer_name="n3"}', values: 0x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoteriePeerDisconnected"}', value: 1 }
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
