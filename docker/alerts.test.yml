# Tests of alerts.yml: promtool test rules docker/alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: a healthy node with old troubles and short ones raises nothing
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
      - { series: 'coterie_storage_failed{job="coterie"}', values: 0x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_clock_error_seconds{job="coterie"}', values: 0x70 }
      - { series: 'coterie_hints_refused_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_partitions_unsettled{job="coterie"}', values: 99-1x70 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 50x70 }
      - { series: 'coterie_client_connections_max{job="coterie"}', values: 100x70 }
      - { series: 'coterie_backup_failures_total{job="coterie"}', values: 4x70 }
      - { series: 'coterie_backup_age_seconds{job="coterie",destination="d"}', values: 86400x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples: []
  - name: each trouble raises its alert, and a member that is down is no cut link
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
      - { series: 'coterie_storage_failed{job="coterie"}', values: 1x70 }
      - { series: 'coterie_corrupt_rows_total{job="coterie"}', values: 0x60 1x10 }
      - { series: 'coterie_clock_error_seconds{job="coterie"}', values: 3x70 }
      - { series: 'coterie_hints_refused_total{job="coterie"}', values: 0x70 }
      - { series: 'coterie_hints_expired_total{job="coterie"}', values: 0+1x70 }
      - { series: 'coterie_partitions_unsettled{job="coterie"}', values: 9x70 }
      - { series: 'coterie_client_connections{job="coterie"}', values: 95x70 }
      - { series: 'coterie_client_connections_max{job="coterie"}', values: 100x70 }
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
          - { labels: '{alertname="CoterieRequestsFail"}', value: 1 }
          - { labels: '{alertname="CoterieRequestsSlow"}', value: 1 }
          - { labels: '{alertname="CoterieNodeSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDiskSlow"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFillsUp"}', value: 1 }
          - { labels: '{alertname="CoterieDiskFull"}', value: 1 }
          - { labels: '{alertname="CoterieStorageFailed"}', value: 1 }
          - { labels: '{alertname="CoterieRowsDamaged"}', value: 1 }
          - { labels: '{alertname="CoterieClockWrong"}', value: 1 }
          - { labels: '{alertname="CoterieHintsLost"}', value: 1 }
          - { labels: '{alertname="CoterieTransfersStand"}', value: 1 }
          - { labels: '{alertname="CoterieConnectionsNearLimit"}', value: 1 }
          - { labels: '{alertname="CoterieBackupFails"}', value: 1 }
          - { labels: '{alertname="CoterieBackupOld"}', value: 1 }
  - name: a member that is up and not connected is a cut link
    interval: 1m
    input_series:
      - { series: 'coterie_members{job="coterie"}', values: 3x70 }
      - { series: 'coterie_members_up{job="coterie"}', values: 3x70 }
      - { series: 'coterie_peer_connected{job="coterie",peer_name="n3"}', values: 0x70 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - { labels: '{alertname="CoterieLinkCut"}', value: 1 }
