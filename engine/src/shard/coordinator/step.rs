//! Dispatches events and requests, and defers requests that have to wait for space in the open extent or for the end
//! of a leadership transfer.

use model::planted_bugs::planted;

use crate::event::{Effects, Event, LeaseRequest, Now, Op, Reply, ReplyTo, Request};
use crate::shard::Shard;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::coordinator::compaction::compaction_bytes_max;
use crate::shard::groups::lookup::merge_lists;
use crate::shard::step_budget::{LIST_COST, StepKind};

impl Shard {
    /// Processes one event and appends the resulting effects to `effects`.
    ///
    /// # Examples
    /// A driver passes all requests that have arrived and then ends the burst, so that they share one write.
    ///
    /// ```
    /// use engine::event::{Effects, Event, Now, Request};
    /// use engine::shard::Shard;
    ///
    /// fn submit(shard: &mut Shard, now: Now, requests: Vec<Request>, effects: &mut Effects) {
    ///     for request in requests {
    ///         shard.step(now, Event::Request(request), effects);
    ///     }
    ///     shard.step(now, Event::BurstEnd, effects);
    /// }
    /// ```
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        self.cx.work.begin(StepKind::of(&event));
        self.replicator.begin_step(now);
        // These events are followed by `BurstEnd`, which polls background work once for the whole burst.
        let is_part_of_burst = matches!(event, Event::Request(_) | Event::Peer { .. });
        match event {
            Event::Request(request) => self.on_request(now, request, effects),
            Event::BurstEnd => {
                self.process_durable_extents(now, effects);
                self.flush(now, effects);
            }
            Event::ExtentDurable { lsn } => self.on_extent_durable(now, lsn, effects),
            Event::LogRead { id, result } => self.on_log_read(now, id, result, effects),
            Event::TableDone(done) => {
                self.indexer.on_table_done(&mut self.cx, &mut self.log, &mut self.groups, now, done, effects);
                self.notify_tier_of_flush();
                self.retry_deferred(now, effects);
            }
            Event::TableFailed { is_transient: is_shortage, .. } => {
                self.indexer.on_table_failed(&mut self.log, now, is_shortage, effects)
            }
            Event::Tier(done) => self.on_tier_done(now, done, effects),
            Event::Resumed => {
                self.indexer.on_resumed(&mut self.cx, &mut self.log, &mut self.groups, now, effects);
                self.notify_tier_of_flush();
            }
            Event::SegmentReady { segment } => {
                self.log.on_segment_prepared(segment);
                self.retry_deferred(now, effects);
            }
            Event::SegmentFailed { segment, failure: why, reason: _ } => {
                self.log.on_segment_failed(segment, why, now.mono_us)
            }
            Event::CheckpointWritten => self.checkpoint_written(now, effects),
            Event::CheckpointFailed { is_transient: is_shortage, reason: _ } => {
                self.checkpoint_failed(now, is_shortage)
            }
            Event::Timer => self.on_timer(now, effects),
            Event::Group { to, message } => self.on_group_message(now, to, message, effects),
            Event::Peer { from, group, message, frames } => {
                self.on_peer_message(now, from, group, (message, frames), effects);
            }
            Event::Drain => {
                self.drain(now);
                self.stop_coordinators(effects);
                self.replicator.transfer_all_leadership(&self.cx.config, &mut self.log, &mut self.groups, effects);
            }
        }
        if is_part_of_burst {
            self.replicator.collect_snapshot_reads(effects);
            self.replicator.poll_read_index(&self.cx.config, &mut self.log, &mut self.groups, effects);
        } else {
            if self.replicator.rebalance_leaders(&self.cx, &mut self.log, &mut self.groups, &self.indexer, now, effects)
            {
                self.paused.drain(..).rev().for_each(|request| self.deferred.push_front(request));
                self.retry_deferred(now, effects);
            }
            self.poll_background(now, effects);
        }
        self.cx.work.end();
    }

    /// Advances background work: checkpoints, segment preparation, tables, the tier, peer messages and the timer.
    fn poll_background(&mut self, now: Now, effects: &mut Effects) {
        if self.indexer.trim_grace().pins_log() && self.log.needs_trimmed_space() {
            // Reclaiming this space takes a checkpoint, so start before appends have to be rejected.
            self.indexer.end_trim_grace(&mut self.cx, &mut self.log);
        }
        self.replicator.poll_log_retention(&self.cx.config, &mut self.log, &mut self.groups);
        self.consider_checkpoint(now, effects);
        self.begin_final_checkpoint(now, effects);
        self.prepare_segment(now, effects);
        self.indexer.poll_tables(&mut self.cx, &mut self.log, &mut self.groups, now, effects);
        self.poll_tier(now, effects);
        self.poll_snapshot_responses(now, effects);
        self.replicator.poll_read_index(&self.cx.config, &mut self.log, &mut self.groups, effects);
        self.replicator.flush_peer_messages(&self.cx.config, &mut self.log, &mut self.groups, now, effects);
        self.arm_timer(now, effects);
    }

    /// Returns the kind of the last step and the units of work that it took.
    #[must_use]
    pub const fn last_step(&self) -> (StepKind, u64) {
        self.cx.work.last()
    }

    /// Emits the initial effects: starts elections, prepares the first segment, and publishes basins and access tokens.
    ///
    /// Must be called once, before any event and after the segments in `RecoverySummary::replayed` have been synced.
    pub fn start(&mut self, now: Now, effects: &mut Effects) {
        self.groups.start_groups(&self.cx.config, now, effects);
        self.groups.start_keyed_rows(effects);
        self.groups.publish_all_chunks(&self.cx.config, effects);
        self.tick_replicas(now, effects);
        self.log.request_seal();
        self.flush(now, effects);
        self.prepare_segment(now, effects);
        self.arm_timer(now, effects);
    }

    fn on_request(&mut self, now: Now, on_request: Request, effects: &mut Effects) {
        let needed_bytes = log_bytes_max(&on_request.op);
        // The end of a session must not overtake the session's appends.
        let ends_session = planted!(matches!(on_request.op, Op::EndSession(_)), SessionEndOvertakes => false);
        let keeps_order = needed_bytes > 0 || ends_session;
        if planted!(keeps_order && !self.deferred.is_empty(), DeferredOvertaken => false) {
            self.deferred.push_back(on_request);
        } else if keeps_order && self.must_pause(&on_request.op) {
            self.paused.push_back(on_request);
        } else if needed_bytes > 0 && !self.ensure_extent_space(now, needed_bytes, effects) {
            self.deferred.push_back(on_request);
        } else {
            self.serve(now, on_request, effects);
        }
    }

    /// Returns true if a write must wait for the end of a leadership transfer. An operation that names no group, such
    /// as the end of a session, waits for any transfer.
    pub(super) fn must_pause(&self, op: &Op) -> bool {
        let transfer = self.replicator.leader_transfer();
        let is_moving = |group| self.groups.slot(group).is_some_and(|slot| transfer.transferee_of(slot).is_some());
        transfer.is_in_progress() && op.group().is_none_or(is_moving)
    }

    fn serve(&mut self, now: Now, request: Request, effects: &mut Effects) {
        // A probe checks leadership itself, and needs no ReadIndex round.
        let is_replica_read = matches!(&request.op, Op::Coordinator { request, .. } if request.is_replica_read());
        if matches!(request.op, Op::Probe { .. }) || is_replica_read || !self.reject_if_not_leader(&request, effects) {
            self.dispatch_request(now, request, effects);
        }
    }

    pub(super) fn dispatch_request(&mut self, now: Now, request: Request, effects: &mut Effects) {
        let Request { reply_to: to, arrived_us, forwarded_by: _, op } = request;
        match op {
            Op::Append(append) => self.append(now, to, arrived_us, append, effects),
            Op::Produce(produce) => self.produce(now, to, arrived_us, &produce, effects),
            Op::Producers(request) => self.serve_producers(now, to, &request, effects),
            Op::OpenSession { target, create } => self.open_session(now, to, &target, create, effects),
            Op::EndSession(session) => {
                self.poisoned.remove(&session);
                self.groups.forget_session(&self.cx.config, session);
            }
            Op::CheckTail { target, create } => self.check_tail(now, to, &target, create, effects),
            Op::Read(read) => self.read(now, to, read, effects),
            Op::Follow(follow) => self.follow(now, to, follow, effects),
            Op::Watch(watch) => self.reader.watch(&mut self.cx, &self.groups, to, watch, effects),
            Op::CancelFollow(token) => {
                self.replicator.forget_request(ReplyTo { worker: to.worker, token });
                self.groups.cancel_early_ack_waiter(&self.cx.config, ReplyTo { worker: to.worker, token });
                self.reader.cancel_read(&mut self.cx, &self.log, ReplyTo { worker: to.worker, token });
                self.replicator.cancel_repair(ReplyTo { worker: to.worker, token });
            }
            Op::CreateStream { target, spec, request_key } => {
                self.create_stream(now, to, &target, spec, request_key, effects)
            }
            Op::EnsureStream { target, spec } => self.ensure_stream(now, to, &target, spec, effects),
            Op::ReconfigureStream { target, change, defaults } => {
                self.reconfigure_stream(to, &target, *change, &defaults, effects);
            }
            Op::GetStreamConfig { target } => self.groups.get_stream_config(&self.cx, to, &target, effects),
            Op::DescribeStream { target } => self.describe_stream(to, &target, effects),
            Op::DeleteStream { target } => self.delete_stream(now, to, &target, effects),
            Op::Compaction(request) => self.handle_compaction(now, to, *request, effects),
            Op::Backup(request) => self.serve_backup(now, to, *request, effects),
            Op::SyncPartition { target, action } => self.sync_partition(now, to, &target, *action, effects),
            Op::TrimStream { target, topic_id, up_to } => self.trim_partition(to, &target, *topic_id, up_to, effects),
            Op::Lease { target, request } => self.handle_lease(now, to, &target, request, effects),
            Op::ListStreams { basin_id, prefix, start_after, limit } => {
                let lists = self.groups.iter().map(|g| g.applied.catalog.list(basin_id, &prefix, &start_after));
                let (page, has_more) = merge_lists(lists, limit);
                self.cx.work.add((1 + page.len() as u64) * LIST_COST);
                effects.reply(to, Reply::Streams(page, has_more));
            }
            Op::ListGroupStreams { group, basin_id, prefix, start_after, limit } => {
                let listed = self.groups.iter().filter(|g| g.id == group);
                let lists = listed.map(|g| g.applied.catalog.list(basin_id, &prefix, &start_after));
                let (page, has_more) = merge_lists(lists, limit);
                self.cx.work.add((1 + page.len() as u64) * LIST_COST);
                let claims: Vec<_> = page.iter().map(|stream| stream.claimed_by).collect();
                effects.reply(to, Reply::GroupStreams(page.into_iter().zip(claims).collect(), has_more));
            }
            Op::MeterStorage(scope) => self.groups.meter_storage(&mut self.cx, to, scope, effects),
            Op::CreateBasin { basin, config, request_key } => {
                self.create_basin(now, to, basin, config, request_key, effects)
            }
            Op::EnsureBasin { basin, config } => self.ensure_basin(now, to, basin, config, effects),
            Op::ReconfigureBasin { basin, change } => self.reconfigure_basin(to, &basin, change, effects),
            Op::DeleteBasin { basin } => self.delete_basin(now, to, &basin, effects),
            Op::IssueToken { token, issuer } => self.issue_token(now, to, token, issuer.as_deref(), effects),
            Op::RevokeToken { id, last_administrator } => self.revoke_token(now, to, &id, last_administrator, effects),
            Op::AppliedIndex { group } => self.groups.reply_applied_index(to, group, effects),
            Op::Probe { group, needs_all } => {
                effects.reply(to, self.replicator.probe(&self.cx.config, &self.groups, now, group, needs_all))
            }
            Op::AwaitApplied { group, index } => self.groups.await_applied(now, to, (group, index), effects),
            Op::Leadership(order) => {
                self.replicator.handle_leadership_command(&self.cx.config, &self.groups, now, to, order, effects)
            }
            Op::ResolveForwarded { origin, sent_us: requested_us } => {
                self.replicator.resolve_forwarded_append(&self.groups, now, to, (origin, requested_us), effects)
            }
            Op::Coordinator { group, request } => self.call_coordinator(now, to, (group, *request), effects),
            Op::Class { request: class_request, .. } => {
                self.groups.handle_class_request(&mut self.cx, to, class_request, effects)
            }
        }
    }

    /// Retries work that was waiting for space in the open extent, as far as space allows.
    pub(super) fn retry_deferred(&mut self, now: Now, effects: &mut Effects) {
        self.write_persist_queue(now, effects);
        self.write_snapshot_frames(now, effects);
        self.run_background_tasks(now, effects);
        while let Some(request) = self.deferred.pop_front() {
            if self.must_pause(&request.op) {
                self.paused.push_back(request);
                continue;
            }
            if !self.ensure_extent_space(now, log_bytes_max(&request.op), effects) {
                self.deferred.push_front(request);
                break;
            }
            self.serve(now, request, effects);
        }
        self.flush(now, effects);
    }

    fn prepare_segment(&mut self, now: Now, effects: &mut Effects) {
        // Votes must always be persisted: a replica that cannot write them blocks the other replicas.
        let is_stuck = (self.indexer.cleaner_lacks_space(&self.cx.config, &self.log) && !self.is_reclaiming_space())
            || (self.log.segments().is_awaited() && !self.cx.config.voters.is_single_node());
        self.log.prepare_next_segment(&self.cx.config, now, is_stuck, effects);
    }

    /// Returns true if every accepted request is durable and has its reply. A draining shard must also have written or
    /// abandoned its final checkpoint, and have no leadership left to transfer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.has_no_pending_requests()
            && !self.checkpointer.is_final_due()
            && !(self.cx.is_draining && self.replicator.has_transferable_groups(&self.cx.config, &self.groups))
    }

    /// Returns true if every accepted request is durable and has its reply.
    pub(super) fn has_no_pending_requests(&self) -> bool {
        self.log.writer().is_idle()
            && !self.reader.has_woken()
            && self.deferred.is_empty() && self.paused.is_empty() && self.groups.row_schedule.queued.is_empty() && !self.tier.holds_replies()
            // Entries received from another leader are that leader's responsibility.
            && self.groups.iter().all(|g| g.log.is_empty() || g.leader_state.is_none())
    }
}

/// Returns the maximum number of bytes that `op` adds to the open extent, or 0 if it does not write to the log.
pub(super) fn log_bytes_max(op: &Op) -> usize {
    match op {
        Op::Append(append) => {
            append.batch.stored_bytes_max() + (1 + append.origin.is_some() as usize) * CONTROL_BYTES_MAX
        }
        Op::Compaction(request) => compaction_bytes_max(request),
        Op::Produce(produce) => produce.batch.stored_bytes() + CONTROL_BYTES_MAX,
        Op::Producers(request) => usize::from(request.action.is_mutation()) * CONTROL_BYTES_MAX,
        Op::OpenSession { create, .. } | Op::CheckTail { create, .. } => match create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Read(read) => match read.create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Lease { request, .. } => match request {
            LeaseRequest::Inspect => 0,
            LeaseRequest::Acquire { .. } | LeaseRequest::Renew { .. } | LeaseRequest::Release { .. } => {
                CONTROL_BYTES_MAX
            }
        },
        Op::CreateStream { .. }
        | Op::EnsureStream { .. }
        | Op::ReconfigureStream { .. }
        | Op::DeleteStream { .. }
        | Op::SyncPartition { .. }
        | Op::TrimStream { .. }
        | Op::CreateBasin { .. }
        | Op::EnsureBasin { .. }
        | Op::ReconfigureBasin { .. }
        | Op::DeleteBasin { .. }
        | Op::RevokeToken { .. } => CONTROL_BYTES_MAX,
        // An expired token may have to be removed first. That takes little, and leaves space for a SCRAM verifier.
        Op::IssueToken { .. } => 2 * CONTROL_BYTES_MAX,
        Op::EndSession(_)
        | Op::Backup(_)
        | Op::Follow(_)
        | Op::Watch(_)
        | Op::CancelFollow(_)
        | Op::GetStreamConfig { .. }
        | Op::DescribeStream { .. }
        | Op::AppliedIndex { .. }
        | Op::Probe { .. }
        | Op::AwaitApplied { .. }
        | Op::Leadership(_)
        | Op::ResolveForwarded { .. }
        | Op::MeterStorage(_)
        | Op::Class { .. }
        | Op::ListGroupStreams { .. }
        | Op::ListStreams { .. } => 0,
        // The writes of coordinators have their own queue.
        Op::Coordinator { .. } => 0,
    }
}
