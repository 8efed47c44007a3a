# Prometheus alert rules for Millrace. See docs/guides/monitor.md.
#
# Load this file with `rule_files:`. The rules expect a scrape job named `millrace`.
# Test changes with `promtool test rules tests/alerts/alerts_test.yml`.
#
# Severity `critical` needs attention now, and `warning` within a day.
groups:
  - name: millrace
    rules:
      - alert: MillraceDown
        expr: up{job="millrace"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: >-
            Scrapes of /metrics have failed for a minute. Check the exit status and the end of the server log.
            docs/reference/errors.md explains each status, and whether a restart is safe.

      - alert: MillraceRestarts
        expr: changes(process_start_time_seconds{job="millrace"}[30m]) > 2
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} restarts repeatedly"
          description: >-
            The server started {{ $value }} times in 30 minutes. Acknowledged records are safe. The server log has the
            reason for each exit; see docs/guides/troubleshoot.md.

      - alert: MillraceLogFull
        expr: millrace_shard_log_full{job="millrace"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The log of shard {{ $labels.shard }} of {{ $labels.instance }} is full"
          description: >-
            Appends fail with 502 hot_server; reads, trims and deletions continue. Trim or delete streams, shorten their
            retention, free space on the file system, or restart with a larger log-bytes-max. See
            docs/concepts/resource-limits.md.

      # The shards of a drive share its log space. The data directory counts as a drive.
      - alert: MillraceLogFilling
        expr: millrace_drive_log_bytes_used{job="millrace"} / millrace_drive_log_bytes_max{job="millrace"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The log in {{ $labels.drive }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: >-
            Appends are rejected when the log is full. Trim or delete streams, give them a retention, add a tier, or
            plan a restart with a larger disk or log-bytes-max.

      - alert: MillraceLogFullTomorrow
        expr: >-
          predict_linear(millrace_drive_log_bytes_used{job="millrace"}[6h], 86400)
          > millrace_drive_log_bytes_max{job="millrace"}
          and millrace_drive_log_bytes_used{job="millrace"} / millrace_drive_log_bytes_max{job="millrace"} > 0.5
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The log in {{ $labels.drive }} on {{ $labels.instance }} will be full within a day"
          description: >-
            The log is more than half full, and will fill within 24 hours at the rate of the last 6 hours. Give streams a
            retention, add a tier, or plan a restart with a larger disk or log-bytes-max.

      - alert: MillraceCompactionBehind
        expr: >-
          millrace_shard_compaction_backlog_bytes{job="millrace"} / millrace_shard_log_bytes_max{job="millrace"} > 0.1
          and ignoring (drive) (millrace_shard_drive_info{job="millrace"} and ignoring (shard)
          millrace_drive_log_bytes_used{job="millrace"} / millrace_drive_log_bytes_max{job="millrace"} > 0.9)
          and millrace_shard_compaction_reserve_bytes{job="millrace"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Key compaction does not free the log of shard {{ $labels.shard }} of {{ $labels.instance }}"
          description: >-
            The log is almost full, and much of it is uncompacted. Look for an open transaction, a long minimum
            compaction lag, or failed passes in the server log. See docs/guides/sizing.md.

      - alert: MillraceIndexFilling
        expr: millrace_shard_index_bytes{job="millrace"} / millrace_shard_index_bytes_max{job="millrace"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The index of shard {{ $labels.shard }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          description: >-
            Appends are rejected when the index reaches its memory limit, even if the disk has space. Trim or delete
            streams, or restart with a larger index-bytes-max.

      - alert: MillraceStreamsNearLimit
        expr: millrace_streams_used{job="millrace"} / millrace_streams_max{job="millrace"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of streams-max"
          description: >-
            Near the limit, new streams, topics and consumers fail with 403 quota_exhausted. Delete unused ones, add a
            node, or restart with a larger streams-max. Expired streams count too, unless they have delete_on_empty.
            See docs/concepts/resource-limits.md.

      - alert: MillraceCapacityLimitReached
        expr: rate(millrace_shard_rejected_full_total{job="millrace"}[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} rejects requests at a capacity limit"
          description: >-
            The log or the index is full, or too many readers are waiting. If MillraceLogFull is not firing, check
            readers-max. See docs/concepts/resource-limits.md.

      - alert: MillraceNoCheckpoints
        expr: >-
          increase(millrace_shard_extent_bytes_total{job="millrace"}[1h]) > 1.1e9
          and increase(millrace_shard_checkpoints_total{job="millrace"}[1h]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} writes no checkpoints"
          description: >-
            The shard wrote more than 1 GiB in an hour without a checkpoint. Segments cannot be reused, so the log fills
            up and the next start takes longer. The server log has the file and the error.

      - alert: MillracePanicked
        expr: increase(millrace_panics_total{job="millrace"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A worker of {{ $labels.instance }} panicked"
          description: >-
            The panic closed one connection. This is a bug; please report it with the source location from the server
            log.

      - alert: MillraceErrors
        expr: >-
          sum by (job, instance) (rate(millrace_requests_total{job="millrace",status=~"500|502|504"}[5m]))
          / sum by (job, instance) (rate(millrace_requests_total{job="millrace"}[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: >-
            More than 1% of requests fail with status 500, 502 or 504. Look up the error messages in
            docs/guides/troubleshoot.md.

      - alert: MillraceClientsRejected
        expr: >-
          rate(millrace_connections_rejected_total{job="millrace"}[5m]) > 0
          or sum by (job, instance) (rate(millrace_requests_total{job="millrace",status="429"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects connections or requests"
          description: >-
            The server has reached connections-max, sessions-max, worker-bytes-max, or a rate limit that
            millrace_rate_limited_total identifies. No data is lost, and clients can retry. See
            docs/concepts/resource-limits.md.

      - alert: MillraceStalledConnections
        expr: rate(millrace_connections_stalled_total{job="millrace"}[15m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} closes {{ $value | humanize }} stalled connections per second"
          description: >-
            Clients send incomplete requests or do not read their responses. Look for a faulty client, a network problem
            or an attack.

      # The stage `device` is the bucket for a Standard or Express stream, and includes the quorum in version 0.8.0.
      # The second condition counts only Native appends that have waited for this node's own disk.
      - alert: MillraceDeviceSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millrace_append_seconds_bucket{job="millrace",stage="device"}[5m]))) > 0.1
          and sum by (job, instance) (rate(millrace_slow_appends_total{job="millrace",stage="device"}[5m]))
          > 0.01 * sum by (job, instance) (rate(millrace_timely_appends_total{job="millrace"}[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Synced writes on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: >-
            This is the p99 over five minutes, without the wait for other replicas. An NVMe disk should need well under
            10 ms. Check the health of the disk, and other processes that use it.

      # The stage is not a label of the alert, because each change of the longest stage would restart the five minutes.
      - alert: MillraceAppendsSlow
        expr: >-
          sum by (job, instance) (rate(millrace_slow_appends_total{job="millrace"}[3m]))
          / (sum by (job, instance) (rate(millrace_slow_appends_total{job="millrace"}[3m]))
          + sum by (job, instance) (rate(millrace_timely_appends_total{job="millrace"}[3m]))) > 0.05
          and sum by (job, instance) (increase(millrace_slow_appends_total{job="millrace"}[3m])) >= 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the appends on {{ $labels.instance }} miss the latency goal"
          description: >-
            {{ with printf "topk(1, rate(millrace_slow_appends_total{job=%q,instance=%q}[3m]))" $labels.job
            $labels.instance | query }}Their longest stage is most often {{ . | first | label "stage" }}. {{ end -}}
            The stages quorum and forward wait for other nodes. `millrace cluster status` names the node and the cause.
            See docs/guides/slow-appends.md.

      - alert: MillraceReadsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millrace_request_seconds_bucket{job="millrace",route="tail"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Tail checks on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: >-
            This is the p99 over five minutes. A tail check does not read the disk, so check for overloaded worker or
            shard threads.

      - alert: MillraceCorruptRecords
        expr: >-
          increase(millrace_shard_corrupt_reads_total{job="millrace"}[1h]) > 0
          or millrace_shard_unrepaired_ranges{job="millrace"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found corrupt records"
          description: >-
            `millrace cluster status` names the records that have not been repaired. Check the kernel log, and replace
            a disk that reports errors. The alert ends an hour after the last corrupt read. See
            docs/guides/restore.md#repair-corrupt-records.

      - alert: MillraceRecordsWithoutCopy
        expr: max by (job, basin, stream, records) (millrace_records_without_copy{job="millrace"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The records {{ $labels.records }} of {{ $labels.basin }}/{{ $labels.stream }} have no intact copy"
          description: >-
            Reads, consumers and key compaction stop there, backups have a hole, and new replicas of the stream's Raft
            group may not catch up. See docs/guides/restore.md#repair-corrupt-records.

      - alert: MillraceCorruptChunk
        expr: increase(millrace_shard_tier_corrupt_reads_total{job="millrace"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found a corrupt or missing chunk in the tier"
          description: >-
            Run `millrace tier verify`, and restore the object from a version or a copy of the bucket. See
            docs/guides/restore.md#repair-corrupt-records.

      - alert: MillraceDeletionSkipped
        expr: increase(millrace_skipped_deletions_total{job="millrace"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} skipped a deletion that may be unsafe"
          description: >-
            The data was kept. Search the server log for `skipped a deletion`, which names the file or the object. See
            docs/guides/monitor.md#set-up-alerts.

      - alert: MillraceScrubOverdue
        expr: >-
          millrace_shard_scrub_age_seconds{job="millrace"} > 2 * millrace_shard_scrub_interval_seconds{job="millrace"}
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not verified its data for {{ $value | humanizeDuration }}"
          description: >-
            Corruption may go unnoticed until the other copies are corrupt too. Run `millrace cluster scrub --status`,
            and check the disk.

      - alert: MillraceBackupOld
        expr: time() - (max by (job) (millrace_last_backup_timestamp_seconds{job="millrace"}) > 0) > 36 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The latest complete backup started {{ $value | humanizeDuration }} ago"
          description: >-
            A restore from a backup would lose the changes of this period. Check the job that runs millrace backup.
            The threshold suits daily backups. This alert does not fire before the first backup.

      - alert: MillraceFileDescriptorsLow
        expr: process_open_fds{job="millrace"} / process_max_fds{job="millrace"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: >-
            Each connection uses one descriptor. Raise LimitNOFILE, or lower connections-max.

  - name: millrace-drives
    rules:
      # The alerts about placement become critical if the replicas of the drive are not rebuilt.
      - alert: MillraceDriveOffline
        expr: millrace_drive_state{job="millrace",state!="online"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is offline ({{ $labels.state }})"
          description: >-
            The node serves without the drive, and the cluster rebuilds its replicas. `millrace cluster status` gives
            the reason. See "Respond to a drive alert" in docs/guides/monitor.md.

      - alert: MillraceDriveStalling
        expr: avg_over_time(millrace_drive_stalled{job="millrace"}[10m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} stalls repeatedly"
          description: >-
            Writes to the drive are pending for seconds at a time. Check the kernel log and the health of the drive.
            See "Respond to a drive alert" in docs/guides/monitor.md.

      - alert: MillraceDriveSlow
        expr: >-
          rate(millrace_drive_sync_seconds_total{job="millrace"}[5m])
          / rate(millrace_drive_syncs_total{job="millrace"}[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of drive {{ $labels.drive }} of {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: >-
            This is the mean over five minutes, including the writes of followers. See "Respond to a drive alert" in
            docs/guides/monitor.md.

  - name: millrace-replication
    rules:
      - alert: MillraceNotReady
        expr: millrace_ready{job="millrace"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve requests"
          description: >-
            The node is still starting, or cannot reach a leader of Raft group 0 that can commit. /readyz gives the
            reason. Run `millrace cluster status` to find stopped nodes and broken links.

      - alert: MillracePeerDisconnected
        expr: millrace_peer_connected{job="millrace"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot connect to node {{ $labels.node }}"
          description: >-
            The peer is down, or the link is broken in this direction. The server log has the connection error.

      # MillraceUnderReplicated covers this too, but only once the cluster has a controller.
      - alert: MillraceReplicaUnreachable
        expr: >-
          max by (job, instance) (millrace_shard_replicas_unreachable{job="millrace"}) > 0
          unless on (job) millrace_controller_active{job="millrace"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Raft groups led by {{ $labels.instance }} have an unreachable replica"
          description: >-
            The groups tolerate one failure less than they should, and no controller can repair them. Start the missing
            node. If an upgrade is in progress, finish it.

      - alert: MillraceReplicaLagging
        expr: >-
          max by (job, instance) (millrace_group_lag_seconds{job="millrace"}) > 30
          or max by (job, instance) (millrace_group_lag_entries{job="millrace"}) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A follower of {{ $labels.instance }} is far behind"
          description: >-
            Do not stop another node until it has caught up. Run `millrace cluster status --raft-groups`, and check the
            disk, the free log space and the network of the follower.

      # The average also covers a node that is slow for most of the time, or whose cause changes.
      - alert: MillraceNodeSlow
        expr: sum by (job, instance) (avg_over_time(millrace_node_slow{job="millrace"}[5m])) > 0.5
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is much slower than the other nodes"
          description: >-
            {{ with printf "topk(1, avg_over_time(millrace_node_slow{job=%q,instance=%q}[5m]))" $labels.job
            $labels.instance | query }}The cause is its {{ . | first | label "cause" }}. {{ end -}}
            The node gives up its leaders, but appends will wait for it if another node fails or restarts. See
            docs/guides/slow-appends.md.

      - alert: MillraceNodeNotVoting
        expr: millrace_groups_non_voting{job="millrace"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot vote in {{ $value }} Raft groups"
          description: >-
            The node has lost data, and these replicas have not been replaced yet. They do not count towards a quorum.
            Check `millrace cluster status` for moves, and the node's log for snapshots that fail.

      - alert: MillraceLeadershipUnstable
        expr: sum by (job, instance) (increase(millrace_shard_leaders_changed_total{job="millrace"}[10m])) > 20
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent leader changes"
          description: >-
            Each change pauses appends. Search the server log for `leader changed`, and check for slow disks, packet
            loss and CPU starvation. `millrace cluster status` names a slow node and its cause.

      - alert: MillraceInvalidPeerMessages
        expr: increase(millrace_shard_invalid_peer_messages_total{job="millrace"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected invalid messages from a peer"
          description: >-
            Check that all nodes run compatible versions and that none was started from an old backup.

      - alert: MillraceClockSkew
        expr: abs(millrace_peer_clock_offset_seconds{job="millrace"}) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clocks of {{ $labels.instance }} and node {{ $labels.node }} differ by {{ $value | humanizeDuration }}
          description: >-
            The cluster uses the time that most nodes agree on. Repair time synchronisation before a second clock
            drifts.

  # Only the controller's node exports the metrics of the cluster, so these rules drop the `instance` label.
  - name: millrace-placement
    rules:
      - alert: MillraceNoController
        expr: max by (job) (millrace_controller_active{job="millrace"}) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has no controller"
          description: >-
            Nothing is repaired or moved, and most placement alerts cannot fire. Raft group 0 probably has no quorum.
            See "Respond to a placement alert" in docs/guides/monitor.md.

      # Without a quorum of Raft group 0, no node is ready, and there is no controller to count the groups.
      - alert: MillraceQuorumLost
        expr: >-
          max by (job) (millrace_cluster_groups_without_quorum{job="millrace"}) > 0
          or max by (job) (millrace_controller_active{job="millrace"}) == 0
          and max by (job) (millrace_ready{job="millrace"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ if $value }}{{ $value }} Raft groups have{{ else }}Raft group 0 has{{ end }} no quorum"
          description: >-
            The streams of these groups are unavailable, and every node needs Raft group 0. Start the nodes that are
            down. If they are lost for good, see "Respond to a placement alert" in docs/guides/monitor.md.

      # A repair starts after ten minutes by default. This rule leaves it another twenty.
      - alert: MillraceUnderReplicated
        expr: max by (job) (millrace_cluster_groups_under_replicated{job="millrace"}) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Raft groups have too few in-sync replicas"
          description: >-
            These groups tolerate fewer failures than they should. `millrace cluster status` shows the repairs, or the
            reason why they wait. See "Respond to a placement alert" in docs/guides/monitor.md.

      - alert: MillraceRepairsSuspended
        expr: max by (job) (millrace_cluster_repairs_suspended{job="millrace"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "A zone or a third of the nodes is down"
          description: >-
            The controller rebuilds no replicas, because they could fill the other nodes. Bring the nodes back, or
            replace them. See "Respond to a placement alert" in docs/guides/monitor.md.

      - alert: MillraceNodeDown
        expr: max by (job, zone) (millrace_cluster_nodes{job="millrace",state="down"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down in zone '{{ $labels.zone }}'"
          description: >-
            The cluster has less capacity, even if the replicas have been rebuilt. Start the nodes, or remove them with
            `millrace cluster remove`. See docs/guides/replace-a-node.md.

      - alert: MillraceMovesBlocked
        expr: max by (job) (millrace_cluster_moves_blocked{job="millrace"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No node can take a replica of {{ $value }} Raft groups"
          description: >-
            A repair or a removal cannot continue, because the other nodes are full, down, or have a replica already.
            Add a node, or free disk space. See "Respond to a placement alert" in docs/guides/monitor.md.

      - alert: MillraceMoveSlow
        expr: max by (job) (millrace_cluster_move_oldest_seconds{job="millrace"}) > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A move has been running for {{ $value | humanizeDuration }}"
          description: >-
            Check its progress with `millrace cluster status`. The Raft group may be written faster than the rate limit
            of moves allows it to be copied. See "Respond to a placement alert" in docs/guides/monitor.md.

      - alert: MillraceZonesUneven
        expr: max by (job) (millrace_cluster_groups_zone_violations{job="millrace"}) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Raft groups have too many replicas in one zone"
          description: >-
            The loss of that zone could cost these groups their quorum. Give each zone the same capacity. See "Respond
            to a placement alert" in docs/guides/monitor.md.

  - name: millrace-tier
    rules:
      - alert: MillraceTierFailing
        expr: rate(millrace_tier_failures_total{job="millrace",operation!="delete"}[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Tier {{ $labels.operation }} requests of {{ $labels.instance }} keep failing"
          description: >-
            The log fills up while uploads to the tier fail, and old records cannot be read while downloads fail.
            Express streams tolerate one failing bucket of three. The server log names the bucket and the error. Check
            the credentials, the bucket and the network.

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
          summary: >-
            The tier is {{ $value | humanizeDuration }} behind shard {{ $labels.shard }} of {{ $labels.instance }}
          description: >-
            A restore from the bucket would lose the changes of this period. Keep this threshold above twice
            tier-flush.

      - alert: MillraceErasureDelayed
        expr: millrace_shard_erasure_delay_seconds{job="millrace"} > 43200
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Shard {{ $labels.shard }} of {{ $labels.instance }} is {{ $value | humanizeDuration }} late in erasing
            deleted data
          description: >-
            The erasure deadline is at risk. Erasure waits for a halt, the bucket, an unconfirmed restore, corrupt
            records, a full log or a Raft group without a quorum. Check `millrace cluster status` and the server's log.

      - alert: MillraceTierBacklog
        expr: >-
          millrace_drive_tier_pending_upload_bytes{job="millrace"} / millrace_drive_log_bytes_max{job="millrace"} > 0.5
          or millrace_shard_tier_pending_upload_bytes{job="millrace",shard!~"[0-9]+"}
          / millrace_shard_log_bytes_max{job="millrace"} > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Pending uploads fill {{ $value | humanizePercentage }} of a log of {{ $labels.instance }}"
          description: >-
            Uploads are slower than appends. Appends are rejected when pending uploads fill the log. See
            docs/concepts/tiered-storage.md.

      - alert: MillraceTierLostRecords
        expr: increase(millrace_shard_tier_lost_rows_total{job="millrace"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} could not upload corrupt records"
          description: >-
            No replica has supplied an intact copy, so the upload has left them out. The leader adds them if one does.
            `millrace cluster status` names them.

      - alert: MillraceHalted
        expr: millrace_halted{job="millrace"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is halted and rejects all writes"
          description: >-
            Another deployment has taken over the tier, or the tier has a history that this one lacks. /readyz names
            the reason and the remedy.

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
          summary: >-
            The {{ $labels.setting }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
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

  - name: millrace-subscriptions
    rules:
      # A change of leader forgets a failure until the next attempt, so the rule bridges short gaps. The age excludes a
      # busy consumer in which some stream is always failing, but each succeeds at its next attempt.
      - alert: MillraceNamedConsumerFailingStreams
        expr: >-
          max by (basin, consumer) (max_over_time(millrace_consumer_failing_streams{job="millrace"}[5m])) > 0
          and max by (basin, consumer) (millrace_consumer_oldest_age_seconds{job="millrace"}) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} in basin {{ $labels.basin }} has {{ $value }} failing streams"
          description: >-
            Each of them waits until its next record succeeds or is skipped. `millrace consumer lag` shows the streams
            and the reasons. See "Respond to failing streams" in docs/guides/monitor.md.

      - alert: MillraceNamedConsumerBehind
        expr: max by (basin, consumer) (millrace_consumer_oldest_age_seconds{job="millrace"}) > 900
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} in basin {{ $labels.basin }} is behind"
          description: >-
            Its oldest uncommitted record is {{ $value | humanizeDuration }} old. `millrace consumer lag` shows the
            streams and their members. Delete the consumer if it is no longer used. Records that are trimmed or expire
            before they are delivered are lost to it.

      - alert: MillraceNamedConsumerLostRecords
        expr: >-
          max by (basin, consumer) (millrace_consumer_deleted_records_total{job="millrace"})
          > max by (basin, consumer)
          (max_over_time(millrace_consumer_deleted_records_total{job="millrace"}[1h] offset 1h))
          or max by (basin, consumer) (millrace_consumer_trimmed_records_total{job="millrace"})
          > max by (basin, consumer)
          (max_over_time(millrace_consumer_trimmed_records_total{job="millrace"}[1h] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} in basin {{ $labels.basin }} has lost records"
          description: >-
            Records were trimmed, expired or deleted with their streams before the consumer had processed them.
            `millrace consumer describe` shows how many. Raise the retention of the streams, keep the consumer running,
            or add members.

  - name: millrace-kafka
    rules:
      - alert: MillraceConsumerLagGrowing
        expr: >-
          max by (basin, consumer_group, topic) (millrace_kafka_consumer_lag{job="millrace"}) > 1000
          and max by (basin, consumer_group, topic) (millrace_kafka_consumer_lag{job="millrace"})
          > max by (basin, consumer_group, topic) (millrace_kafka_consumer_lag{job="millrace"} offset 15m)
          and on (basin, consumer_group) millrace_kafka_consumer_group_members{job="millrace"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} falls behind on topic {{ $labels.topic }}"
          description: >-
            The group has members, but its lag has grown for 30 minutes, to {{ $value }} offsets. Check the consumers
            for errors, or add consumers. Records that exceed the topic's retention before they are read are lost to
            the group.

      # The coordinator aborts a transaction after its timeout, which is at most 15 minutes by default.
      - alert: MillraceLastStableOffsetStuck
        expr: max by (instance) (millrace_shard_kafka_oldest_open_transaction_seconds{job="millrace"}) > 20 * 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A Kafka transaction on {{ $labels.instance }} has been open for {{ $value | humanizeDuration }}"
          description: >-
            The transaction is older than the maximum timeout, and consumers with isolation.level=read_committed
            cannot read past its first record. See "A read_committed consumer stops" in docs/guides/troubleshoot.md.
