# Alarms for Prometheus: what docs/operations.md calls worth one. Load it with `rule_files:`; the scrape job is expected to be
# named `millrace`. Checked by `promtool check rules`, and by `promtool test rules tests/alerts/alerts_test.yml`.
#
# critical: somebody should look now. warning: today.
groups:
  - name: millrace
    rules:
      - alert: MillraceDown
        expr: up{job="millrace"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            /metrics has not answered for a minute. Look at the exit status and at the end of its log: docs/operations.md says what
            each status means, and after which it may simply be started again.

      - alert: MillraceRestarts
        expr: changes(process_start_time_seconds{job="millrace"}[30m]) > 2
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} keeps starting anew"
          description: >-
            It was started {{ $value }} times within half an hour. What was acknowledged is safe; its log says why it ends.

      - alert: MillraceLogFull
        expr: millrace_shard_log_full{job="millrace"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The log of shard {{ $labels.shard }} of {{ $labels.instance }} is full"
          description: >-
            Appends are refused with 502 hot_server; reads, trims and deletions go on. Trim or delete streams, shorten their retention, make
            room on the file system, or restart with a larger log-bytes-max.

      - alert: MillraceLogFilling
        expr: millrace_shard_log_bytes_used{job="millrace"} / millrace_shard_log_bytes_max{job="millrace"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The log of shard {{ $labels.shard }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: >-
            When it is full appends are refused. Trim or delete streams, shorten their retention, or plan a restart with a larger
            log-bytes-max.

      - alert: MillraceLogFullTomorrow
        expr: >-
          predict_linear(millrace_shard_log_bytes_used{job="millrace"}[6h], 86400) > millrace_shard_log_bytes_max{job="millrace"}
          and millrace_shard_log_bytes_used{job="millrace"} / millrace_shard_log_bytes_max{job="millrace"} > 0.5
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The log of shard {{ $labels.shard }} of {{ $labels.instance }} will be full within a day"
          description: >-
            It is more than half full, and grows as if it were full by this time tomorrow.

      - alert: MillraceIndexFilling
        expr: millrace_shard_index_bytes{job="millrace"} / millrace_shard_index_bytes_max{job="millrace"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The index of shard {{ $labels.shard }} of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its memory"
          description: >-
            When it has all of it appends are refused as with a full log, however much disk there is. Trims, deletions and expiry make room.

      - alert: MillraceRejectsForWantOfRoom
        expr: rate(millrace_shard_rejected_full_total{job="millrace"}[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} refuses requests because something is full"
          description: >-
            The log, its index, or the number of readers that may wait (readers-max). If MillraceLogFull is quiet, it is the readers.

      - alert: MillraceNoCheckpoints
        expr: >-
          increase(millrace_shard_extent_bytes_total{job="millrace"}[1h]) > 1.1e9
          and increase(millrace_shard_checkpoints_total{job="millrace"}[1h]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} writes no checkpoints"
          description: >-
            More than 1 GiB was written within an hour without one. No segment can be used again, so the log fills up, and the next start
            takes longer. The server's log names file and error.

      - alert: MillracePanicked
        expr: increase(millrace_panics_total{job="millrace"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A front of {{ $labels.instance }} panicked"
          description: >-
            It cost one connection. This is a bug: the log has its place, please report it.

      - alert: MillraceErrors
        expr: >-
          sum by (job, instance) (rate(millrace_requests_total{job="millrace",status=~"500|502|504"}[5m]))
          / sum by (job, instance) (rate(millrace_requests_total{job="millrace"}[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: >-
            With statuses of 5xx, those of a drain (503) not counted. docs/trouble.md goes by their messages.

      - alert: MillraceTurnsClientsAway
        expr: >-
          rate(millrace_connections_refused_total{job="millrace"}[5m]) > 0
          or sum by (job, instance) (rate(millrace_requests_total{job="millrace",status="429"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} turns clients away"
          description: >-
            A bound of the server, or a limit of token, basin or stream, is reached: connections-max, sessions-max, front-bytes-max, or
            what millrace_limited_total names. Nothing is lost; clients are told when to come again.

      - alert: MillraceCutsClients
        expr: rate(millrace_connections_stalled_total{job="millrace"}[15m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cuts {{ $value | humanize }} silent connections a second"
          description: >-
            Clients that send half a request, or take nothing of what they asked for: a broken client, a broken network, or an attack.

      - alert: MillraceDeviceSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millrace_append_seconds_bucket{job="millrace",stage="device"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to make a write durable"
          description: >-
            This is the 99th percentile over five minutes; an NVMe disk needs well under 10 ms. Every append waits for it.

      - alert: MillraceAppendsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millrace_append_seconds_bucket{job="millrace",stage="total"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Appends to {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: >-
            The 99th percentile over five minutes. The other stages of millrace_append_seconds tell where the time goes: device is the disk;
            queue and commit_wait mean more work than a shard's thread can do.

      - alert: MillraceReadsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millrace_request_seconds_bucket{job="millrace",route="tail"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Looking up a tail of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: >-
            The 99th percentile over five minutes. It needs no disk, so the threads of fronts or shards have more to do than they can.

      - alert: MillraceRecordsDamaged
        expr: increase(millrace_shard_damaged_reads_total{job="millrace"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} does not give back what was written"
          description: >-
            Reads have met damaged records. In a cluster they got them from another node. Look at the kernel's log and the disk, and replace the
            node or its disk.

      - alert: MillraceDescriptors
        expr: process_open_fds{job="millrace"} / process_max_fds{job="millrace"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: >-
            Each connection takes one. Raise LimitNOFILE, or lower connections-max.

  - name: millrace-replication
    rules:
      - alert: MillraceNotReady
        expr: millrace_ready{job="millrace"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve requests"
          description: >-
            The node is still starting, or some group has no reachable leader that can commit. /readyz gives the
            reason. Run `millrace cluster status` to find stopped nodes and broken links.

      - alert: MillracePeerDisconnected
        expr: millrace_peer_connected{job="millrace"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot connect to node {{ $labels.node }}"
          description: >-
            The peer is down, or the link is broken in this direction. The server log has the connection error.

      - alert: MillraceUnderReplicated
        expr: max by (job, instance) (millrace_shard_replicas_unheard{job="millrace"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Groups led by {{ $labels.instance }} have an unreachable replica"
          description: >-
            The cluster tolerates one failure less than it should. Restart the missing node, or replace it with
            `millrace cluster replace`.

      - alert: MillraceReplicaLagging
        expr: >-
          max by (job, instance) (millrace_group_lag_seconds{job="millrace"}) > 30
          or max by (job, instance) (millrace_group_lag_entries{job="millrace"}) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A follower of {{ $labels.instance }} is far behind"
          description: >-
            Do not stop another node until it has caught up. Run `millrace cluster status --groups`, and check the
            disk, the free log space and the network of the follower.

      - alert: MillraceNodeNotVoting
        expr: millrace_groups_non_voting{job="millrace"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot vote in {{ $value }} groups"
          description: >-
            The node is new or has lost data, and has not caught up yet. It does not count towards a quorum of these
            groups. Check its log for snapshots that fail.

      - alert: MillraceLeadershipUnstable
        expr: sum by (job, instance) (increase(millrace_shard_leaders_changed_total{job="millrace"}[10m])) > 20
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent leader changes"
          description: >-
            Each change pauses appends. Search the server log for `leader changed`, and check for slow disks, packet
            loss and CPU starvation.

      - alert: MillraceInvalidPeerMessages
        expr: increase(millrace_shard_peers_refused_total{job="millrace"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected invalid messages from a peer"
          description: >-
            Check that all nodes run compatible versions and that none was started from an old backup.

      - alert: MillraceClockSkew
        expr: abs(millrace_peer_clock_ahead_seconds{job="millrace"}) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $labels.instance }} and node {{ $labels.node }} differ by {{ $value | humanizeDuration }}"
          description: >-
            The cluster uses the time that most nodes agree on. Repair time synchronisation before a second clock
            drifts.

  - name: millrace-tier
    rules:
      - alert: MillraceTierFailing
        expr: rate(millrace_tier_failures_total{job="millrace",operation!="delete"}[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Tier {{ $labels.operation }} requests of {{ $labels.instance }} keep failing"
          description: >-
            The log fills up while uploads fail, and old records cannot be read while downloads fail. The server log
            has the error. Check the credentials, the bucket and the network.

      - alert: MillraceTierDeletesFailing
        expr: increase(millrace_tier_failures_total{job="millrace",operation="delete"}[1h]) > 0
        for: 90m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot delete objects from the tier"
          description: >-
            Deleted records stay in the bucket and its cost grows. Check that the credentials permit deletion.

      - alert: MillraceTierLagging
        expr: millrace_shard_tier_lag_seconds{job="millrace"} > 900
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The tier is {{ $value | humanizeDuration }} behind shard {{ $labels.shard }} of {{ $labels.instance }}"
          description: >-
            A restore from the bucket would lose the records of this period. Keep this threshold above twice
            tier-flush-secs.

      - alert: MillraceTierBacklog
        expr: millrace_shard_tier_waiting_bytes{job="millrace"} / millrace_shard_log_bytes_max{job="millrace"} > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Pending uploads fill {{ $value | humanizePercentage }} of the log of {{ $labels.instance }}"
          description: >-
            Uploads are slower than appends. Appends are rejected when pending uploads fill the log.

      - alert: MillraceTierLostRecords
        expr: increase(millrace_shard_tier_lost_rows_total{job="millrace"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} could not upload corrupt records"
          description: >-
            The records were corrupt on every replica, so the tier does not have them. Check the server log and the
            disks.

      - alert: MillraceStorageClassUnavailable
        expr: millrace_class_shards_unavailable{job="millrace"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A storage class is unavailable on {{ $labels.instance }}"
          description: >-
            Requests for Standard or Express streams fail. /health names the class, and the server log has the error
            of its bucket.

  - name: millrace-certificates
    rules:
      - alert: MillraceCertificateExpiring
        expr: >-
          millrace_certificate_expiry_timestamp_seconds{job="millrace"} - time() > 0
          < clamp_max((millrace_certificate_expiry_timestamp_seconds{job="millrace"}
          - millrace_certificate_start_timestamp_seconds{job="millrace"}) / 10, 14 * 86400)
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.setting }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Less than two weeks and less than a tenth of its lifetime remain. Replace the files; the server reloads
            them without a restart.

      - alert: MillraceCertificateExpired
        expr: millrace_certificate_expiry_timestamp_seconds{job="millrace"} <= time()
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.setting }} certificate of {{ $labels.instance }} has expired"
          description: >-
            New connections fail. Replace the files; the server reloads them without a restart.

      - alert: MillraceCertificateReloadFailed
        expr: millrace_certificate_reload_failed{job="millrace"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its {{ $labels.setting }} files"
          description: >-
            The previous certificate stays active, but the next start will fail. The server log has the error.
