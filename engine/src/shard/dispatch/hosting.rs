//! Runs Kafka's coordinators and the cluster's controller on the leader of a Raft group. It admits their requests, runs
//! their timers, stages their writes and sends their responses.

use coordinators::consumer_groups::{self, GroupRequest};
use coordinators::transactions::{self, TransactionOp, TransactionRequest};
use coordinators::{CoordinatorRequest, CoordinatorResponse};
use model::{GroupId, Holder, Rejected, Unavailable};
use registry::store::RowStore;
use registry::{RegistryRequest, Time, retention_of_new_topics, shortens_retention};
use replication::control::{ClusterRequest, ClusterResponse, Refusal};

use crate::event::{Effect, Now, Reply, ReplyTo};
use crate::format::keyed_rows::encoded_bytes_max;
use crate::keyed_rows::KeyedRows;
use crate::keyed_rows::pending::{PendingRows, RowWriter};
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::coordinator_host::{CoordinatorHost, HeldResponse};
use crate::shard::groups::group::{ApplyPoint, Group};
use crate::shard::groups::keyed_rows::publish_rows;
use crate::shard::groups::lookup::PendingFailure;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, ROW_COST};
use crate::stream::op::ControlOp;

impl Dispatcher {
    pub(super) fn call_coordinator(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        group: GroupId,
        request: CoordinatorRequest,
        holder: Holder,
    ) {
        if let CoordinatorRequest::Groups(GroupRequest::ReadReplica(read)) = request {
            let read = |rows: &dyn RowStore| CoordinatorResponse::Groups(consumer_groups::read_replica(rows, read));
            return self.read_replica(step, to, group, read);
        }
        if let CoordinatorRequest::Transactions(TransactionRequest::ReadReplica(list)) = &request {
            let read = |rows: &dyn RowStore| CoordinatorResponse::Transactions(transactions::read_replica(rows, list));
            return self.read_replica(step, to, group, read);
        }
        let slot = match self.admit_coordinator_request(step, group, &request, holder) {
            Ok(slot) => slot,
            Err(failure) => return step.fail(to, failure),
        };
        let limits = step.groups.consumer_group_limits(step.cx, slot, holder, request.basin());
        let time = time_of(step.now, &step.groups[slot]);
        let level = step.groups[slot].feature_level(step.cx);
        let (host, applied) = host_of(&mut step.groups[slot]);
        let work = match request {
            CoordinatorRequest::Registry(mut request) => {
                let of_basins = step.cx.config.default_retention_at(level);
                request.set_default_retention(retention_of_new_topics(level, of_basins));
                host.call_registry(applied, time, limits.writer, to, request)
            }
            CoordinatorRequest::Groups(request) => {
                host.call_consumer_groups(applied, time, limits, |groups, rows, out| {
                    groups.handle(rows, time, to, request, out)
                })
            }
            CoordinatorRequest::Transactions(request) => {
                self.call_transactions(step, slot, time, limits.writer, to, request)
            }
        };
        self.finish_coordinator_call(step, slot, work);
        let deadline_ms = step.groups[slot].coordinator_deadline_ms();
        step.groups.row_schedule.tick_by(deadline_ms);
        step.groups.row_schedule.tick_by(limits.config.can_evict.then_some(time.mono_ms + EVICTION_CHECK_MS));
    }

    /// Passes a request to the controller.
    ///
    /// Moving replicas is how a full node gets space, so the controller's rows may use all of the log, and ignore the
    /// limits on keyed rows. It writes only on changes, and a checkpoint frees the log that they took.
    pub(super) fn call_controller(&mut self, step: &mut Step<'_>, to: ReplyTo, request: ClusterRequest) {
        if step.cx.is_draining {
            return step.effects.reply(to, Reply::Failed(Unavailable::Draining.into()));
        }
        // A halted cluster still needs its map, for example to restart.
        if let Err(failure) = self.check_log_space(step, GroupId::METADATA, WritePurpose::Reclaim) {
            return step.fail(to, failure);
        }
        let Some(map) = step.cx.map.as_ref().filter(|map| !map.initial_members().is_empty()) else {
            return step.effects.reply(to, Reply::Cluster(Box::new(ClusterResponse::Refused(Refusal::NotReady))));
        };
        if matches!(request, ClusterRequest::Heartbeat(_)) {
            // A deposed leader's response misleads no agent, and an idle cluster saves a round per node and second.
            self.replicator.skip_confirmation(to);
        }
        let slot = step.groups.metadata_slot();
        let time = time_of(step.now, &step.groups[slot]);
        let (host, applied) = host_of(&mut step.groups[slot]);
        let work = host.call_controller(applied, time, map, to, request);
        self.finish_coordinator_call(step, slot, work);
    }

    /// Passes a request to the transaction coordinator, which decides what it may write to a full log.
    fn call_transactions(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        time: Time,
        mut writer: RowWriter,
        to: ReplyTo,
        request: TransactionRequest,
    ) -> u64 {
        let is_backlogged = step.groups[slot].leader_state().coordinators.is_backlogged();
        let group = step.groups[slot].id;
        let is_log_full = if request.may_start_work() {
            is_backlogged || self.check_space(step, group, WritePurpose::Control).is_err()
        } else {
            request.may_resume_work() && (is_backlogged || !self.find_space(step, group, WritePurpose::Control))
        };
        if let Some(basin) = request.basin().filter(|_| matches!(request.op(), Some(TransactionOp::Init { .. }))) {
            let ids_room_bytes = step.groups.ids_room_bytes(step.cx, writer.holder.or_basin(basin));
            writer.room_bytes = writer.room_bytes.min(ids_room_bytes);
        }
        let (host, applied) = host_of(&mut step.groups[slot]);
        host.call_transactions(applied, time, step.cx.config.transactions, writer, |coordinator, rows, out| {
            coordinator.set_log_full(is_log_full);
            coordinator.handle(rows, time, to, request, out);
        })
    }

    /// Replies with a read of the applied rows, on a leader or a follower.
    fn read_replica(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        group: GroupId,
        read: impl FnOnce(&dyn RowStore) -> CoordinatorResponse,
    ) {
        // During a snapshot install, a missing row does not mean that there is no offset.
        let Some(slot) = step.groups.slot(group).filter(|slot| step.groups[*slot].is_exact()) else {
            return step.effects.reply(to, Reply::Failed(Unavailable::NotLeader.into()));
        };
        let no_pending_rows = PendingRows::default();
        let rows = no_pending_rows.begin(&step.groups[slot].applied.keyed_rows, RowWriter::UNLIMITED);
        let response = read(&rows);
        step.cx.work.add(rows.accessed_count() * ROW_COST);
        step.effects.reply(to, Reply::Coordinator(Box::new(response)));
    }

    /// Returns the slot of the group whose coordinator may handle the request.
    fn admit_coordinator_request(
        &mut self,
        step: &mut Step<'_>,
        group: GroupId,
        request: &CoordinatorRequest,
        holder: Holder,
    ) -> Result<GroupSlot, PendingFailure> {
        let invalid = |reason: &str| (Rejected::Invalid(reason.to_owned()).into(), ApplyPoint::Immediate);
        if step.cx.is_draining {
            return Err((Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        if let Some(halt) = step.cx.halt.filter(|_| request.is_client_write()) {
            return Err((Unavailable::Halted(halt).into(), ApplyPoint::Immediate));
        }
        let has_coordinator = match request {
            CoordinatorRequest::Registry(_) => group == GroupId::METADATA,
            CoordinatorRequest::Groups(_) | CoordinatorRequest::Transactions(_) => {
                group != GroupId::METADATA && !group.is_class_group()
            }
        };
        let slot = step.groups.slot(group).filter(|_| has_coordinator);
        let slot =
            slot.ok_or_else(|| invalid("the request was sent to a Raft group that does not host its coordinator"))?;
        request.basin().map_or(Ok(()), |basin| step.groups.check_basin_accepts_rows(slot, basin))?;
        if let CoordinatorRequest::Registry(RegistryRequest::DeletePolicy { id }) = request {
            self.check_policy_unused(step, id)?;
        }
        if !request.needs_log_space() {
            return Ok(slot);
        }
        if step.groups[slot].leader_state().coordinators.is_backlogged() {
            return Err((Unavailable::Busy { retry_after_ms: BACKLOG_RETRY_MS }.into(), ApplyPoint::Immediate));
        }
        if request.needs_memory()
            && step.groups.consumer_group_limits(step.cx, slot, holder, request.basin()).writer.room_bytes == 0
        {
            step.cx.stats.rejected_full_total += 1;
            return Err(invalid(ROWS_FULL));
        }
        let purpose = self.write_purpose(step, slot, request);
        self.check_space(step, group, purpose).map(|()| slot)
    }

    /// Returns the part of a full log that a request may use.
    fn write_purpose(&self, step: &Step<'_>, slot: GroupSlot, request: &CoordinatorRequest) -> WritePurpose {
        let no_pending_rows = PendingRows::default();
        if request.changes_membership() {
            WritePurpose::Membership
        } else if let CoordinatorRequest::Registry(RegistryRequest::Topic(request)) = request
            && shortens_retention(
                &no_pending_rows.begin(&step.groups[slot].applied.keyed_rows, RowWriter::UNLIMITED),
                request,
            )
        {
            WritePurpose::Retention
        } else {
            WritePurpose::Control
        }
    }

    /// Runs the timers of the coordinators that are due, within the step's budget.
    pub(super) fn tick_coordinators(&mut self, step: &mut Step<'_>) {
        step.groups.free_dropped_rows(step.cx, step.effects);
        if step.groups.row_schedule.tick_at_us.take_if(|at_us| *at_us <= step.now.mono_us).is_none()
            || step.cx.is_draining
        {
            return;
        }
        let work_max = step.cx.work.units() + TICK_WORK_MAX;
        for slot in step.groups.slots() {
            let Some(deadline_ms) = step.groups[slot].coordinator_deadline_ms() else { continue };
            let time = time_of(step.now, &step.groups[slot]);
            let is_backlogged = step.groups[slot].leader_state().coordinators.is_backlogged();
            if deadline_ms <= time.mono_ms && step.cx.work.units() < work_max && !is_backlogged {
                let work = self.tick_host(step, slot, time);
                self.finish_coordinator_call(step, slot, work);
            }
            let deadline_ms = step.groups[slot].coordinator_deadline_ms();
            step.groups.row_schedule.tick_by(deadline_ms.map(|ms| ms.max(time.mono_ms + TICK_PAUSE_MS)));
        }
        if step.groups.is_evicting_offsets(step.cx) {
            self.evict_offsets(step);
            step.groups.row_schedule.tick_by(Some(step.now.mono_us / 1000 + TICK_PAUSE_MS));
        }
    }

    /// Evicts the offsets of one consumer group: those that have been unused longest in the groups that this shard
    /// leads.
    fn evict_offsets(&mut self, step: &mut Step<'_>) {
        let Some(slot) = step.groups.group_to_evict_from() else { return };
        let limits = step.groups.consumer_group_limits(step.cx, slot, Holder::ANONYMOUS, None);
        let time = time_of(step.now, &step.groups[slot]);
        let (host, applied) = host_of(&mut step.groups[slot]);
        let (eviction, work) = host.evict_offsets(applied, time, limits);
        if let Some(eviction) = eviction {
            step.effects.push(Effect::LogEviction(eviction));
        }
        self.finish_coordinator_call(step, slot, work);
    }

    /// Ticks the coordinators of one group that are due. Returns the number of rows that they accessed.
    fn tick_host(&mut self, step: &mut Step<'_>, slot: GroupSlot, time: Time) -> u64 {
        let limits = step.groups.consumer_group_limits(step.cx, slot, Holder::ANONYMOUS, None);
        let config = step.cx.config.transactions;
        let (host, applied) = host_of(&mut step.groups[slot]);
        let is_due = |deadline_ms: Option<u64>| deadline_ms.is_some_and(|ms| ms <= time.mono_ms);
        let mut work = 0;
        if is_due(host.consumer_groups_deadline_ms(applied)) {
            work += host.call_consumer_groups(applied, time, limits, |groups, rows, out| groups.tick(rows, time, out));
        }
        if is_due(host.transactions_deadline_ms(applied)) {
            work += host.call_transactions(applied, time, config, limits.writer, |coordinator, rows, out| {
                coordinator.tick(rows, time, out);
            });
        }
        work
    }

    fn finish_coordinator_call(&mut self, step: &mut Step<'_>, slot: GroupSlot, accessed_count: u64) {
        step.cx.work.add(accessed_count * ROW_COST);
        step.groups.row_schedule.queued.insert(slot);
        self.stage_row_writes(step);
        self.send_ready_responses(step, slot);
    }

    /// Stages the queued writes of all groups, as far as space allows. Returns false if space ran out. The writes
    /// of a group whose leadership is being transferred stay queued.
    pub(super) fn stage_row_writes(&mut self, step: &mut Step<'_>) -> bool {
        while let Some(slot) = self.next_group_with_row_writes(step) {
            let queued = step.groups[slot].leader_state.as_ref().and_then(|it| it.coordinators.rows.next_queued());
            let Some(bytes) = queued.map(encoded_bytes_max) else {
                step.groups.row_schedule.queued.remove(&slot);
                continue;
            };
            if !self.ensure_extent_space(step, CONTROL_BYTES_MAX + bytes) {
                return false;
            }
            let changes = step.groups[slot].leader_state().coordinators.rows.pop_queued().expect("a write is queued");
            step.cx.work.add((bytes / COPIED_BYTES_PER_UNIT) as u64);
            step.log.count_ops(changes.len() / ROWS_PER_OP);
            step.stage_control(slot, ControlOp::ChangeRows(changes), None);
        }
        true
    }

    fn next_group_with_row_writes(&self, step: &Step<'_>) -> Option<GroupSlot> {
        let transfer = self.replicator.leader_transfer();
        step.groups.row_schedule.queued.iter().copied().find(|slot| transfer.transferee_of(*slot).is_none())
    }

    /// Stages the removal of a basin's rows if the next background task removes that basin. Both operations are then in
    /// one entry. A basin without rows gets no operation.
    pub(super) fn stage_rows_drop(&mut self, step: &mut Step<'_>) {
        let Some((slot, basin)) = step.groups.next_removed_basin() else { return };
        let (host, applied) = host_of(&mut step.groups[slot]);
        if host.drop_basin(applied, basin) {
            step.stage_control(slot, ControlOp::DropRows { basin }, None);
        }
        self.send_ready_responses(step, slot);
    }

    /// Publishes an applied operation if it changed rows, and sends the responses that were waiting for it.
    pub(super) fn on_rows_changed(&mut self, step: &mut Step<'_>, slot: GroupSlot, op: &ControlOp) {
        let ControlOp::ChangeRows(changes) = op else { return };
        step.cx.work.add(changes.len() as u64 * ROW_COST);
        publish_rows(&step.groups[slot], changes.iter().cloned(), step.effects);
        self.send_ready_responses(step, slot);
    }

    fn send_ready_responses(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let Some(leader_state) = &mut step.groups[slot].leader_state else { return };
        while let Some(HeldResponse { to, reply, own_write, .. }) = leader_state.coordinators.pop_ready() {
            // A write that was made after the request arrived, and has committed, confirms the leadership.
            if own_write.is_some() {
                self.replicator.reply_committed(&step.cx.config, to, reply, step.effects);
            } else {
                step.effects.reply(to, reply);
            }
        }
    }

    /// Fails the requests that wait in a coordinator, because the shard is shutting down.
    pub(super) fn stop_coordinators(&mut self, step: &mut Step<'_>) {
        for leader_state in step.groups.iter_mut().filter_map(|group| group.leader_state.as_mut()) {
            for to in leader_state.coordinators.take_waiters() {
                step.effects.reply(to, Reply::Failed(Unavailable::Draining.into()));
            }
        }
    }
}

fn host_of(group: &mut Group) -> (&mut CoordinatorHost, &KeyedRows) {
    let leader_state = group.leader_state.as_mut().expect("only a leader hosts coordinators");
    (&mut leader_state.coordinators, &group.applied.keyed_rows)
}

fn time_of(now: Now, group: &Group) -> Time {
    Time { mono_ms: now.mono_us / 1000, wall_ms: now.wall_ms, term: group.replica.term() }
}

const ROWS_FULL: &str = "the memory for Kafka topics is used up, or this principal's share of it; delete unused \
                         topics, or raise the `kafka-state-bytes-max` setting";

/// The retry delay while too many writes are pending.
const BACKLOG_RETRY_MS: u32 = 100;

/// A step starts no further tick once its ticks have done this much work.
const TICK_WORK_MAX: u64 = 2_048;

/// The minimum pause between two ticks of a coordinator that still has work.
const TICK_PAUSE_MS: u64 = 2;

/// The time after a request at which a shard with unused offsets checks whether the request has filled their memory.
const EVICTION_CHECK_MS: u64 = 20;

/// This many changed rows count as one operation against the limit of an extent.
const ROWS_PER_OP: usize = 2;
