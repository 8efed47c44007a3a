//! Dispatches events and requests, and defers requests that have to wait for space in the open extent or for the end
//! of a leadership transfer.

use model::planted_bugs::planted;
use model::{Feature, Unavailable};

use crate::event::{ClassRequest, Effect, Effects, Event, LeaseRequest, Now, Op, Reply, ReplyTo, Request};
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::congestion::Deadline;
use crate::shard::dispatch::resources::restore::restore_bytes_max;
use crate::shard::dispatch::resources::tokens::{Descendants, revocation_bytes_max};
use crate::shard::dispatch::storage::compaction::compaction_bytes_max;
use crate::shard::dispatch::writes::congestion::refuse;
use crate::shard::groups::Groups;
use crate::shard::groups::consumers::CONSUMER_CHANGE_BYTES_MAX;
use crate::shard::groups::lookup::merge_lists;
use crate::shard::groups::lost_found::SET_ASIDE_BYTES_MAX;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::step_budget::{LIST_COST, StepKind};
use crate::shard::{Dispatcher, Shard};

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
        let (dispatcher, mut step) = self.split(now, effects);
        dispatcher.on_event(&mut step, event);
    }

    /// Emits the initial effects: starts elections, prepares the first segment, and publishes basins and access tokens.
    ///
    /// Must be called once, before any event and after the segments in `RecoverySummary::replayed` have been synced.
    pub fn start(&mut self, now: Now, effects: &mut Effects) {
        let (dispatcher, mut step) = self.split(now, effects);
        dispatcher.start(&mut step);
    }

    /// Returns the kind of the last step and the units of work that it took.
    #[must_use]
    pub const fn last_step(&self) -> (StepKind, u64) {
        self.cx.work.last()
    }

    /// Returns true if appends will soon be rejected unless background work frees space in the log.
    #[must_use]
    pub fn is_log_filling(&self) -> bool {
        self.log.appendable_bytes() < self.log.half_capacity_bytes(&self.cx.config) / 4
            || self.log.needs_trimmed_space()
    }

    /// Returns true if every accepted request is durable and has its reply. A draining shard must also have written or
    /// abandoned its final checkpoint, and have no leadership left to transfer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.dispatcher.has_no_pending_requests(&self.log, &self.groups)
            && !self.dispatcher.checkpointer.is_final_due()
            && !(self.cx.is_draining && self.dispatcher.replicator.has_transferable_groups(&self.groups))
    }
}

impl Dispatcher {
    fn on_event(&mut self, step: &mut Step<'_>, event: Event) {
        step.cx.work.begin(StepKind::of(&event));
        self.replicator.begin_step(step.now);
        // These events are followed by `BurstEnd`, which polls background work once for the whole burst.
        let is_part_of_burst = if matches!(event, Event::Timer) {
            !self.timer.is_work_due(step.now)
        } else {
            matches!(
                event,
                Event::Request(_) | Event::Peer { .. } | Event::Heartbeat { .. } | Event::ExtentDurable { .. }
            )
        };
        match event {
            Event::Request(request) => self.on_request(step, request),
            Event::BurstEnd => {
                self.process_durable_extents(step);
                self.stage_waiting(step);
                self.flush(step);
                self.update_window_state(step);
            }
            Event::ExtentDurable { lsn } => self.on_extent_durable(step, lsn),
            Event::LogRead { id, result } => self.on_log_read(step, id, result),
            Event::TableDone(done) => {
                self.indexer.on_table_done(step, done);
                self.notify_tier_of_flush();
                self.retry_deferred(step);
            }
            Event::TableFailed { is_transient, .. } => self.indexer.on_table_failed(step, is_transient),
            Event::Tier(done) => self.on_tier_done(step, done),
            Event::Resumed => {
                self.indexer.on_resumed(step);
                self.notify_tier_of_flush();
            }
            Event::SegmentReady { segment } => {
                step.log.on_segment_prepared(segment);
                self.retry_deferred(step);
            }
            Event::SegmentFailed { segment, failure, reason: _ } => {
                step.log.on_segment_failed(segment, failure, step.now.mono_us)
            }
            Event::SegmentRemoved(result) => Self::on_segment_removed(step, result.is_ok()),
            Event::Allowance(allowance) => self.on_allowance(step, allowance),
            Event::CheckpointWritten => self.checkpoint_written(step),
            Event::CheckpointFailed { is_transient, reason: _ } => self.checkpoint_failed(step, is_transient),
            Event::Timer => self.on_timer(step),
            Event::Group { to, message } => self.on_group_message(step, to, message),
            Event::Peer { from, group, message, frames } => {
                self.on_peer_message(step, from, group, message, frames);
            }
            Event::Heartbeat { from, arrived_us, heartbeat } => self.on_heartbeat(step, from, arrived_us, &heartbeat),
            Event::Halt(halt) => self.on_halt(step, halt),
            Event::FeatureLevel(level) => {
                step.cx.feature_level = step.cx.feature_level.max(level);
                self.resume_level_waiters(step);
            }
            Event::ExpectedLevel(level) => step.cx.expected_level = level,
            Event::Drain => {
                self.drain(step);
                self.resume_level_waiters(step);
                self.lineage.wake();
                self.stop_coordinators(step);
                self.replicator.transfer_all_leadership(step);
            }
        }
        if is_part_of_burst {
            self.replicator.collect_snapshot_reads(step.effects);
            self.salvages.collect_replies(step.now, step.effects);
            self.replicator.poll_read_index(step);
        } else {
            self.poll_lineages(step);
            let has_transfer_ended = self.replicator.rebalance_leaders(step, &self.indexer);
            let opened = self.full_windows.extract_if(.., |slot| !self.replicator.is_window_full(step, *slot));
            let has_window_opened = opened.count() > 0;
            if std::mem::take(&mut self.lineage.has_released) || has_transfer_ended || has_window_opened {
                self.resume_paused(step);
            }
            self.poll_background(step);
        }
        step.cx.work.end();
    }

    /// Advances background work: checkpoints, segment preparation, tables, the tier, peer messages and the timer.
    fn poll_background(&mut self, step: &mut Step<'_>) {
        if self.indexer.trim_grace().pins_log() && step.log.needs_trimmed_space() {
            // Reclaiming this space takes a checkpoint, so start before appends have to be rejected.
            self.indexer.end_trim_grace(step.cx, step.log);
        }
        self.replicator.poll_log_retention(step);
        self.poll_repairs(step);
        self.track_deletions(step);
        self.consider_checkpoint(step);
        self.begin_final_checkpoint(step);
        self.prepare_segment(step);
        self.indexer.poll_tables(step);
        step.log.remove_surplus_segment(step.now, self.replicator.persist_queue_bytes(), step.effects);
        self.poll_tier(step);
        self.poll_snapshot_responses(step);
        self.relocate_entries(step);
        self.replicator.poll_read_index(step);
        self.replicator.flush_peer_messages(step);
        self.replicator.flush_heartbeats(step);
        if std::mem::take(&mut step.cx.has_replica_news) {
            step.effects.push(Effect::PublishReplicas);
        }
        self.arm_timer(step);
    }

    fn start(&mut self, step: &mut Step<'_>) {
        step.groups.start_groups(&step.cx.config, step.now, step.effects);
        step.groups.start_undated(step.log);
        step.groups.start_keyed_rows(step.effects);
        step.groups.iter().for_each(|group| self.timer.note_consumers(group, step.now));
        self.replicator.start_outcome_cache(step);
        step.groups.publish_all_chunks(&step.cx.config, step.effects);
        for slot in step.groups.slots() {
            if step.groups[slot].leader_state.is_none() {
                continue;
            }
            self.on_leadership_gained(step, slot);
            if step.cx.config.accept_data_loss {
                self.rewind_after_loss(step, slot);
            }
        }
        self.tick_replicas(step);
        step.log.request_seal();
        self.flush(step);
        self.poll_lineages(step);
        self.prepare_segment(step);
        self.arm_timer(step);
    }

    fn on_request(&mut self, step: &mut Step<'_>, request: Request) {
        if let Some(request) = self.pass_window(step, request) {
            self.on_admitted_request(step, request);
        }
    }

    /// Serves a request that has passed the window, unless it must wait for something else.
    pub(super) fn on_admitted_request(&mut self, step: &mut Step<'_>, request: Request) {
        let needed_bytes = log_bytes_max(step.groups, &request.op);
        // The end of a session must not overtake the session's appends.
        let ends_session = planted!(matches!(request.op, Op::EndSession(_)), SessionEndOvertakes => false);
        let keeps_order = needed_bytes > 0 || ends_session;
        if planted!(keeps_order && !self.deferred.is_empty(), DeferredOvertaken => false) {
            self.defer(step, request);
        } else if keeps_order && self.must_pause(step, &request.op) {
            self.paused.push_back(request);
        } else if needed_bytes > 0 && !self.ensure_extent_space(step, needed_bytes) {
            self.defer(step, request);
        } else {
            self.serve(step, request);
        }
    }

    /// Makes a request wait for space in the open extent, unless it would be redirected then. On a stalled drive the
    /// wait is long, and the request holds resources of its worker that streams on other drives need.
    fn defer(&mut self, step: &mut Step<'_>, request: Request) {
        let is_led = |id| step.groups.slot(id).is_some_and(|slot| step.groups[slot].leader_state.is_some());
        if !step.cx.config.membership.has_peers || request.op.group().is_none_or(is_led) {
            self.deferred.push_back(request);
        } else {
            self.serve(step, request);
        }
    }

    /// Redirects the deferred requests of the groups that this node no longer leads.
    pub(super) fn redirect_deferred(&mut self, step: &mut Step<'_>) {
        for request in std::mem::take(&mut self.deferred) {
            self.defer(step, request);
        }
    }

    fn resume_paused(&mut self, step: &mut Step<'_>) {
        self.paused.drain(..).rev().for_each(|request| self.deferred.push_front(request));
        self.redirect_deferred(step);
        self.retry_deferred(step);
    }

    /// Retries the paused requests, if any of them can have waited for a feature level.
    fn resume_level_waiters(&mut self, step: &mut Step<'_>) {
        if step.cx.expected_level.enables(Feature::KeyChecks) && !self.paused.is_empty() {
            self.resume_paused(step);
        }
    }

    /// Returns true if a write must wait for the end of a leadership transfer, for its leader's first look at the
    /// tier, for space in its group's window, or for a feature level. An operation that names no group, such as the end
    /// of a session, waits for any group.
    pub(super) fn must_pause(&self, step: &Step<'_>, op: &Op) -> bool {
        let transfer = self.replicator.leader_transfer();
        let holds = &self.lineage.holds;
        let waits = |slot| {
            transfer.transferee_of(slot).is_some() || holds.contains_key(&slot) || self.full_windows.contains(&slot)
        };
        let is_any_waiting = transfer.is_in_progress() || !holds.is_empty() || !self.full_windows.is_empty();
        (is_any_waiting && op.group().is_none_or(|group| step.groups.slot(group).is_some_and(waits)))
            || step.awaits_key_checks(op)
    }

    fn serve(&mut self, step: &mut Step<'_>, request: Request) {
        if Deadline::of(&request).is_some_and(|deadline| deadline.has_passed(step.now.mono_us)) {
            return refuse(step, request.reply_to, None);
        }
        // A probe checks leadership itself, and needs no ReadIndex round.
        if matches!(request.op, Op::Probe { .. }) || !self.reject_if_not_leader(step, &request) {
            self.dispatch_request(step, request);
        }
    }

    pub(super) fn dispatch_request(&mut self, step: &mut Step<'_>, request: Request) {
        let Request { reply_to: to, arrived_us, forwarded_by: _, op } = request;
        // An append is rejected later, which also ends its session. A rewind may wait for a snapshot that needs a mark.
        let is_hidden = |group| step.groups.slot(group).is_some_and(|it| step.groups[it].hides_streams(step.cx.halt));
        if !matches!(op, Op::Append(_) | Op::Probe { .. } | Op::MarkLost(_)) && op.group().is_some_and(is_hidden) {
            return step.effects.reply(to, Reply::Failed(Unavailable::Rewinding.into()));
        }
        match op {
            Op::Append(append) => self.append(step, to, arrived_us, append),
            Op::Produce(produce) => self.produce(step, to, arrived_us, &produce),
            Op::Producers(request) => self.serve_producers(step, to, &request),
            Op::OpenSession { target, create } => {
                self.open_stream(step, to, &target, create, |it| Reply::SessionOpened(it.id, it.stream_cipher()));
            }
            Op::Locate { target, create } => {
                self.open_stream(step, to, &target, create, |it| Reply::Located(it.id, it.tail));
            }
            Op::EndSession(session) => {
                self.poisoned.remove(&session);
                step.groups.forget_session(&step.cx.config, session);
            }
            Op::CheckTail { target, create } => self.check_tail(step, to, &target, create),
            Op::Read(read) => self.read(step, to, read),
            Op::Follow(follow) => self.follow(step, to, follow),
            Op::Watch(watch) => self.reader.watch(step, to, watch),
            Op::CancelFollow(token) => {
                self.replicator.forget_request(ReplyTo { worker: to.worker, token });
                step.groups.cancel_early_ack_waiter(ReplyTo { worker: to.worker, token });
                self.reader.cancel_read(step.cx, step.log, ReplyTo { worker: to.worker, token });
                self.subscriptions.cancel(step.now.mono_us, ReplyTo { worker: to.worker, token });
                self.replicator.cancel_repair(ReplyTo { worker: to.worker, token });
            }
            Op::CancelAppend(cancellation) => self.cancel_append(step, to.worker, cancellation),
            Op::CreateStream { target, spec, request_key } => self.create_stream(step, to, &target, spec, request_key),
            Op::EnsureStream { target, spec, omitted } => self.ensure_stream(step, to, &target, spec, omitted),
            Op::ReconfigureStream { target, change, defaults } => {
                self.reconfigure_stream(step, to, &target, *change, &defaults);
            }
            Op::GetStreamConfig { target } => step.get_stream_config(to, &target),
            Op::DescribeStream { target } => self.describe_stream(step, to, &target),
            Op::DeleteStream { target } => self.delete_stream(step, to, &target),
            Op::NoteClaim { target } => self.note_claim(step, to, target),
            Op::Compaction(request) => self.handle_compaction(step, to, *request),
            Op::Backup(request) => self.serve_backup(step, to, *request),
            Op::Restore(request) => self.restore_stream(step, to, *request),
            Op::Consumer(request) => self.serve_consumer(step, to, *request),
            Op::SyncPartition { target, action } => self.sync_partition(step, to, &target, *action),
            Op::TrimStream { target, topic_id, up_to } => self.trim_partition(step, to, &target, *topic_id, up_to),
            Op::MarkLost(request) => self.mark_lost(step, to, *request),
            Op::StartScrub => {
                self.scrubber.start_pass(step, &mut self.inspector);
                if step.cx.config.has_tier {
                    self.tier.verifier.start_scrub(step.groups);
                }
                step.effects.reply(to, Reply::Done);
            }
            Op::Lease { target, request } => self.handle_lease(step, to, &target, request),
            Op::ClearEpoch { target, epoch } => self.clear_epoch(step, to, &target, epoch),
            Op::ListStreams { basin_id, prefix, start_after, limit } => {
                let lists = step.groups.iter().map(|g| g.applied.streams.list(basin_id, &prefix, &start_after));
                let (page, has_more) = merge_lists(lists, limit);
                step.cx.work.add((1 + page.len() as u64) * LIST_COST);
                step.effects.reply(to, Reply::Streams(page, has_more));
            }
            Op::ListGroupStreams { group, basin_id, prefix, start_after, limit } => {
                let listed = step.groups.iter().filter(|g| g.id == group);
                let lists = listed.map(|g| g.applied.streams.list(basin_id, &prefix, &start_after));
                let (page, has_more) = merge_lists(lists, limit);
                step.cx.work.add((1 + page.len() as u64) * LIST_COST);
                let claims: Vec<_> = page.iter().map(|stream| stream.claimed_by).collect();
                step.effects.reply(to, Reply::GroupStreams(page.into_iter().zip(claims).collect(), has_more));
            }
            Op::MeterStorage(scope) => step.meter_storage(to, scope, None),
            Op::CreateBasin { basin, config, request_key, holder } => {
                self.create_basin(step, to, basin, config, request_key, holder)
            }
            Op::EnsureBasin { basin, config, holder } => self.ensure_basin(step, to, basin, config, holder),
            Op::ReconfigureBasin { basin, change } => self.reconfigure_basin(step, to, &basin, change),
            Op::DeleteBasin { basin } => self.delete_basin(step, to, &basin),
            Op::IssueToken { token, issuer } => self.issue_token(step, to, token, issuer.as_deref()),
            Op::RevokeToken { id, last_administrator } => {
                self.revoke_token(step, to, &id, last_administrator, Descendants::Revoke)
            }
            Op::RevokeTokenAlone { id, last_administrator } => {
                self.revoke_token(step, to, &id, last_administrator, Descendants::Keep)
            }
            Op::AppliedIndex { group } => step.groups.reply_applied_index(to, group, step.effects),
            Op::Probe { group, needs_all } => step.effects.reply(to, self.replicator.probe(step, group, needs_all)),
            Op::AwaitApplied { group, index } => step.groups.await_applied(step.now, to, group, index, step.effects),
            Op::Leadership(command) => self.replicator.handle_leadership_command(step, to, command),
            Op::ResolveForwarded(origin) => self.replicator.resolve_forwarded_append(step, to, origin),
            Op::QueryGroup { group, query } => self.query_group(step, to, group, query),
            Op::FollowerRead(read) => self.follower_read(step, to, arrived_us, *read),
            Op::Coordinator { group, request, holder } => self.call_coordinator(step, to, group, *request, holder),
            Op::Cluster(request) => self.call_controller(step, to, *request),
            Op::Replica(command) => self.on_replica_command(step, to, *command),
            Op::Class { request, .. } => step.handle_class_request(to, request),
        }
    }

    /// Retries work that was waiting for space in the open extent, and writes the extent.
    pub(super) fn retry_deferred(&mut self, step: &mut Step<'_>) {
        self.stage_deferred(step);
        self.flush(step);
    }

    /// Stages work that was waiting for space in the open extent, as far as space allows.
    pub(super) fn stage_deferred(&mut self, step: &mut Step<'_>) {
        self.write_persist_queue(step);
        self.step_towards_targets(step);
        self.write_snapshot_frames(step);
        self.run_background_tasks(step);
        while let Some(request) = self.deferred.pop_front() {
            if self.must_pause(step, &request.op) {
                self.paused.push_back(request);
                continue;
            }
            if !self.ensure_extent_space(step, log_bytes_max(step.groups, &request.op)) {
                self.deferred.push_front(request);
                break;
            }
            self.serve(step, request);
        }
    }

    fn prepare_segment(&mut self, step: &mut Step<'_>) {
        let is_cleaner_stuck = self.indexer.cleaner_lacks_space(&step.cx.config, step.log)
            && !self.indexer.cleaner_awaits_table(&step.cx.config, step.log, step.groups)
            && !self.is_reclaiming_space(step);
        // Votes must always be persisted: a replica that cannot write them blocks the other replicas.
        let is_stuck = is_cleaner_stuck || (step.log.segments().is_awaited() && step.cx.config.membership.has_peers);
        step.log.prepare_next_segment(&step.cx.config, step.now, is_stuck, step.effects);
    }

    /// Returns true if every accepted request is durable and has its reply.
    pub(super) fn has_no_pending_requests(&self, log: &Log, groups: &Groups) -> bool {
        log.writer().is_idle()
            && !self.reader.has_woken()
            && self.deferred.is_empty() && self.paused.is_empty() && self.waiting.is_empty()
            && groups.row_schedule.queued.is_empty() && !self.tier.holds_replies()
            // Entries received from another leader are that leader's responsibility.
            && groups.iter().all(|g| g.log.is_empty() || g.leader_state.is_none())
    }
}

/// Returns the maximum number of bytes that `op` adds to the open extent, or 0 if it does not write to the log.
pub(super) fn log_bytes_max(groups: &Groups, op: &Op) -> usize {
    match op {
        Op::Append(append) => {
            let has_further_ops = append.origin.is_some() || append.key().is_some() || append.epoch().is_some();
            append.batch.stored_bytes_max() + (1 + usize::from(has_further_ops)) * CONTROL_BYTES_MAX
        }
        Op::Compaction(request) => compaction_bytes_max(request),
        Op::Restore(request) => restore_bytes_max(&request.action),
        Op::Consumer(request) => usize::from(request.action.is_mutation()) * CONSUMER_CHANGE_BYTES_MAX,
        Op::Produce(produce) => produce.batch.stored_bytes() + CONTROL_BYTES_MAX,
        Op::Producers(request) => usize::from(request.action.is_mutation()) * CONTROL_BYTES_MAX,
        Op::OpenSession { create, .. } | Op::Locate { create, .. } | Op::CheckTail { create, .. } => match create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Read(read) => match read.create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Lease { request, .. } => match request {
            LeaseRequest::Inspect => 0,
            LeaseRequest::Acquire { .. }
            | LeaseRequest::Attempt { .. }
            | LeaseRequest::Renew { .. }
            | LeaseRequest::Release { .. }
            | LeaseRequest::Abandon { .. } => CONTROL_BYTES_MAX,
        },
        Op::CreateStream { .. }
        | Op::EnsureStream { .. }
        | Op::ReconfigureStream { .. }
        | Op::DeleteStream { .. }
        | Op::NoteClaim { .. }
        | Op::SyncPartition { .. }
        | Op::TrimStream { .. }
        | Op::ClearEpoch { .. }
        | Op::CreateBasin { .. }
        | Op::EnsureBasin { .. }
        | Op::ReconfigureBasin { .. }
        | Op::DeleteBasin { .. }
        | Op::RevokeTokenAlone { .. } => CONTROL_BYTES_MAX,
        Op::RevokeToken { .. } => revocation_bytes_max(groups),
        Op::Class { request: ClassRequest::SetAside { .. }, .. } => SET_ASIDE_BYTES_MAX,
        // An expired token may have to be removed first. That takes little, and leaves space for a SCRAM verifier
        // and the issuers.
        Op::IssueToken { .. } => 4 * CONTROL_BYTES_MAX,
        Op::EndSession(_)
        | Op::Backup(_)
        | Op::StartScrub
        | Op::Follow(_)
        | Op::Watch(_)
        | Op::CancelFollow(_)
        | Op::CancelAppend(_)
        | Op::GetStreamConfig { .. }
        | Op::DescribeStream { .. }
        | Op::AppliedIndex { .. }
        | Op::Probe { .. }
        | Op::AwaitApplied { .. }
        | Op::Leadership(_)
        | Op::Replica(_)
        | Op::ResolveForwarded(_)
        | Op::QueryGroup { .. }
        | Op::FollowerRead(_)
        | Op::MeterStorage(_)
        | Op::Class { .. }
        | Op::ListGroupStreams { .. }
        | Op::ListStreams { .. } => 0,
        // These writes have their own queues.
        Op::Coordinator { .. } | Op::Cluster(_) | Op::MarkLost(_) => 0,
    }
}
