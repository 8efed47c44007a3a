# What makes each alarm ring, and what does not. Run by test_alerts.py.
rule_files: [../../deploy/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a server that is well is left alone
    interval: 1m
    input_series:
      - {series: 'up{job="millrace",instance="a"}', values: "1x400"}
      - {series: 'process_start_time_seconds{job="millrace",instance="a"}', values: "1000x400"}
      - {series: 'millrace_shard_log_full{job="millrace",instance="a",shard="0"}', values: "0x400"}
      - {series: 'millrace_shard_log_bytes_used{job="millrace",instance="a",shard="0"}', values: "60x400"}
      - {series: 'millrace_shard_log_bytes_max{job="millrace",instance="a",shard="0"}', values: "100x400"}
      - {series: 'millrace_shard_index_bytes{job="millrace",instance="a",shard="0"}', values: "10x400"}
      - {series: 'millrace_shard_index_bytes_max{job="millrace",instance="a",shard="0"}', values: "100x400"}
      - {series: 'millrace_shard_rejected_full_total{job="millrace",instance="a",shard="0"}', values: "7x400"}
      - {series: 'millrace_shard_extent_bytes_total{job="millrace",instance="a",shard="0"}', values: "0+50000000x400"}
      - {series: 'millrace_shard_checkpoints_total{job="millrace",instance="a",shard="0"}', values: "0+0.2x400"}
      - {series: 'millrace_panics_total{job="millrace",instance="a"}', values: "0x400"}
      - {series: 'millrace_requests_total{job="millrace",instance="a",route="append",status="200"}', values: "0+6000x400"}
      - {series: 'millrace_requests_total{job="millrace",instance="a",route="append",status="503"}', values: "0+600x400"}
      - {series: 'millrace_requests_total{job="millrace",instance="a",route="append",status="429"}', values: "0+30x400"}
      - {series: 'millrace_connections_refused_total{job="millrace",instance="a"}', values: "3x400"}
      - {series: 'millrace_connections_stalled_total{job="millrace",instance="a"}', values: "0+1x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="a",stage="device",le="0.010240"}', values: "0+60x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="a",stage="device",le="+Inf"}', values: "0+60x400"}
      - {series: 'process_open_fds{job="millrace",instance="a"}', values: "100x400"}
      - {series: 'process_max_fds{job="millrace",instance="a"}', values: "1024x400"}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 390m, exp_samples: [{labels: "{}", value: 0}]}

  - name: each alarm rings for what it is about
    interval: 1m
    input_series:
      - {series: 'up{job="millrace",instance="down"}', values: "1 1 0x400"}
      - {series: 'process_start_time_seconds{job="millrace",instance="loop"}', values: "1000+60x400"}
      - {series: 'millrace_shard_log_full{job="millrace",instance="full",shard="1"}', values: "0 1x400"}
      - {series: 'millrace_shard_log_bytes_used{job="millrace",instance="filling",shard="0"}', values: "85x400"}
      - {series: 'millrace_shard_log_bytes_max{job="millrace",instance="filling",shard="0"}', values: "100x400"}
      - {series: 'millrace_shard_log_bytes_used{job="millrace",instance="growing",shard="0"}', values: "500+0.5x400"}
      - {series: 'millrace_shard_log_bytes_max{job="millrace",instance="growing",shard="0"}', values: "1000x400"}
      - {series: 'millrace_shard_index_bytes{job="millrace",instance="index",shard="0"}', values: "90x400"}
      - {series: 'millrace_shard_index_bytes_max{job="millrace",instance="index",shard="0"}', values: "100x400"}
      - {series: 'millrace_shard_rejected_full_total{job="millrace",instance="rejects",shard="0"}', values: "0+1x400"}
      - {series: 'millrace_shard_extent_bytes_total{job="millrace",instance="stuck",shard="0"}', values: "0+50000000x400"}
      - {series: 'millrace_shard_checkpoints_total{job="millrace",instance="stuck",shard="0"}', values: "4x400"}
      - {series: 'millrace_panics_total{job="millrace",instance="panic"}', values: "0x385 1x15"}
      - {series: 'millrace_requests_total{job="millrace",instance="errors",route="append",status="200"}', values: "0+600x400"}
      - {series: 'millrace_requests_total{job="millrace",instance="errors",route="append",status="502"}', values: "0+60x400"}
      - {series: 'millrace_connections_refused_total{job="millrace",instance="refuses"}', values: "0+1x400"}
      - {series: 'millrace_requests_total{job="millrace",instance="limits",route="append",status="429"}', values: "0+120x400"}
      - {series: 'millrace_connections_stalled_total{job="millrace",instance="cuts"}', values: "0+120x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="device",le="0.163840"}', values: "0x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="device",le="0.327680"}', values: "0+60x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="device",le="+Inf"}', values: "0+60x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="total",le="0.655360"}', values: "0x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="total",le="1.310720"}', values: "0+60x400"}
      - {series: 'millrace_append_seconds_bucket{job="millrace",instance="slow",stage="total",le="+Inf"}', values: "0+60x400"}
      - {series: 'millrace_request_seconds_bucket{job="millrace",instance="slow",route="tail",le="0.655360"}', values: "0x400"}
      - {series: 'millrace_request_seconds_bucket{job="millrace",instance="slow",route="tail",le="1.310720"}', values: "0+60x400"}
      - {series: 'millrace_request_seconds_bucket{job="millrace",instance="slow",route="tail",le="+Inf"}', values: "0+60x400"}
      - {series: 'millrace_shard_damaged_reads_total{job="millrace",instance="damaged",shard="0"}', values: "0x380 1x20"}
      - {series: 'process_open_fds{job="millrace",instance="fds"}', values: "900x400"}
      - {series: 'process_max_fds{job="millrace",instance="fds"}', values: "1024x400"}
    promql_expr_test:
      # Who rings, and nobody else.
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 390m
        exp_samples:
          - {labels: '{alertname="MillraceDown", instance="down"}', value: 1}
          - {labels: '{alertname="MillraceRestarts", instance="loop"}', value: 1}
          - {labels: '{alertname="MillraceLogFull", instance="full"}', value: 1}
          - {labels: '{alertname="MillraceLogFilling", instance="filling"}', value: 1}
          - {labels: '{alertname="MillraceLogFullTomorrow", instance="growing"}', value: 1}
          - {labels: '{alertname="MillraceIndexFilling", instance="index"}', value: 1}
          - {labels: '{alertname="MillraceRejectsForWantOfRoom", instance="rejects"}', value: 1}
          - {labels: '{alertname="MillraceNoCheckpoints", instance="stuck"}', value: 1}
          - {labels: '{alertname="MillracePanicked", instance="panic"}', value: 1}
          - {labels: '{alertname="MillraceErrors", instance="errors"}', value: 1}
          - {labels: '{alertname="MillraceTurnsClientsAway", instance="refuses"}', value: 1}
          - {labels: '{alertname="MillraceTurnsClientsAway", instance="limits"}', value: 1}
          - {labels: '{alertname="MillraceCutsClients", instance="cuts"}', value: 1}
          - {labels: '{alertname="MillraceDeviceSlow", instance="slow"}', value: 1}
          - {labels: '{alertname="MillraceAppendsSlow", instance="slow"}', value: 1}
          - {labels: '{alertname="MillraceReadsSlow", instance="slow"}', value: 1}
          - {labels: '{alertname="MillraceRecordsDamaged", instance="damaged"}', value: 1}
          - {labels: '{alertname="MillraceDescriptors", instance="fds"}', value: 1}
    alert_rule_test:
      - eval_time: 390m
        alertname: MillraceLogFilling
        exp_alerts:
          - exp_labels: {severity: warning, job: millrace, instance: filling, shard: "0"}
            exp_annotations:
              summary: "The log of shard 0 of filling is 85% full"
              description: >-
                When it is full appends are refused. Trim or delete streams, shorten their retention, or plan a restart with a larger
                log-bytes-max.
