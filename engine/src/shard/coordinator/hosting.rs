//! Hosts the state machines of the `coordinators` crate: admits their requests, runs their timers, stages their writes
//! and sends their responses.

use coordinators::cluster::{ClusterRequest, shortens_retention};
use coordinators::groups::{self, GroupRequest};
use coordinators::store::RowStore;
use coordinators::transactions::{self, TransactionOp, TransactionRequest};
use coordinators::{CoordinatorRequest, CoordinatorResponse, Time};
use model::{GroupId, Rejected, Unavailable};

use crate::event::{Effects, Now, Reply, ReplyTo};
use crate::format::keyed_rows::encoded_bytes_max;
use crate::keyed_rows::KeyedRows;
use crate::keyed_rows::pending::PendingRows;
use crate::shard::Shard;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::coordinator_host::{CoordinatorHost, HeldResponse};
use crate::shard::groups::group::{ApplyPoint, Group};
use crate::shard::groups::keyed_rows::publish_rows;
use crate::shard::groups::lookup::PendingFailure;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, ROW_COST};
use crate::stream::op::ControlOp;

impl Shard {
    pub(super) fn call_coordinator(
        &mut self,
        now: Now,
        to: ReplyTo,
        (group, request): (GroupId, CoordinatorRequest),
        effects: &mut Effects,
    ) {
        if let CoordinatorRequest::Groups(GroupRequest::ReadReplica(read)) = request {
            let read = |rows: &dyn RowStore| CoordinatorResponse::Groups(groups::read_replica(rows, read));
            return effects.reply(to, self.read_replica(group, read));
        }
        if let CoordinatorRequest::Transactions(TransactionRequest::ReadReplica(list)) = &request {
            let read = |rows: &dyn RowStore| CoordinatorResponse::Transactions(transactions::read_replica(rows, list));
            return effects.reply(to, self.read_replica(group, read));
        }
        let at = match self.admit_coordinator_request(group, &request) {
            Ok(at) => at,
            Err(failure) => return self.groups.fail(to, failure, effects),
        };
        let limits = self.groups.group_limits(&self.cx.config, at, request.basin());
        let time = time_of(now, &self.groups[at]);
        let (host, applied) = host_of(&mut self.groups[at]);
        let work = match request {
            CoordinatorRequest::Cluster(request) => host.call_cluster(applied, time, limits.are_rows_full, to, request),
            CoordinatorRequest::Groups(request) => {
                host.call_groups(applied, time, limits, |groups, rows, out| groups.handle(rows, time, to, request, out))
            }
            CoordinatorRequest::Transactions(request) => {
                self.call_transactions(at, time, limits.are_rows_full, to, request)
            }
        };
        self.finish_coordinator_call(now, at, work, effects);
        let deadline_ms = self.groups[at].coordinator_deadline_ms();
        self.groups.row_schedule.tick_by(deadline_ms);
    }

    /// Passes a request to the transaction coordinator, which decides what it may write to a full log.
    fn call_transactions(
        &mut self,
        at: usize,
        time: Time,
        are_rows_full: bool,
        to: ReplyTo,
        request: TransactionRequest,
    ) -> u64 {
        let is_backlogged = self.groups[at].leader_state().coordinators.is_backlogged();
        let is_log_full = if request.may_start_work() {
            is_backlogged || self.check_space(WritePurpose::Control).is_err()
        } else {
            request.may_resume_work() && (is_backlogged || !self.find_space(WritePurpose::Control))
        };
        let creating_basin = request.basin().filter(|_| matches!(request.op(), Some(TransactionOp::Init { .. })));
        let are_rows_full = are_rows_full
            || creating_basin.is_some_and(|basin| self.groups.are_transactional_ids_full(&self.cx.config, basin));
        let (host, applied) = host_of(&mut self.groups[at]);
        host.call_transactions(applied, time, self.cx.config.transactions, are_rows_full, |coordinator, rows, out| {
            coordinator.set_log_full(is_log_full);
            coordinator.handle(rows, time, to, request, out);
        })
    }

    /// Reads from the applied rows, on a leader or a follower.
    fn read_replica(&mut self, group: GroupId, read: impl FnOnce(&dyn RowStore) -> CoordinatorResponse) -> Reply {
        // During a snapshot install, a missing row does not mean that there is no offset.
        let Some(at) = self.groups.group_index(group).filter(|at| self.groups[*at].is_exact()) else {
            return Reply::Failed(Unavailable::NotLeader.into());
        };
        let no_pending_rows = PendingRows::default();
        let rows = no_pending_rows.begin(&self.groups[at].applied.keyed_rows, false);
        let response = read(&rows);
        self.cx.work.add(rows.accessed_count() * ROW_COST);
        Reply::Coordinator(Box::new(response))
    }

    /// Returns the index of the group whose coordinator may handle the request.
    fn admit_coordinator_request(
        &mut self,
        group: GroupId,
        request: &CoordinatorRequest,
    ) -> Result<usize, PendingFailure> {
        let invalid = |reason: &str| (Rejected::Invalid(reason.to_owned()).into(), ApplyPoint::IMMEDIATE);
        if self.cx.is_draining {
            return Err((Unavailable::Draining.into(), ApplyPoint::IMMEDIATE));
        }
        let has_coordinator = match request {
            CoordinatorRequest::Cluster(_) => group == GroupId::METADATA,
            CoordinatorRequest::Groups(_) | CoordinatorRequest::Transactions(_) => {
                group != GroupId::METADATA && !group.is_class_group()
            }
        };
        let at = self.groups.group_index(group).filter(|_| has_coordinator);
        let at =
            at.ok_or_else(|| invalid("the request was sent to a Raft group that does not host its coordinator"))?;
        request.basin().map_or(Ok(()), |basin| self.groups.check_basin_accepts_rows(at, basin))?;
        if let CoordinatorRequest::Cluster(ClusterRequest::DeletePolicy { id }) = request {
            self.check_policy_unused(id)?;
        }
        if !request.needs_log_space() {
            return Ok(at);
        }
        if self.groups[at].leader_state().coordinators.is_backlogged() {
            return Err((Unavailable::Busy { retry_after_ms: BACKLOG_RETRY_MS }.into(), ApplyPoint::IMMEDIATE));
        }
        if request.needs_memory() && self.groups.are_rows_full(&self.cx.config, at, request.basin()) {
            self.cx.stats.rejected_full_total += 1;
            return Err(invalid(ROWS_FULL));
        }
        let purpose = self.write_purpose(at, request);
        self.check_space(purpose).map(|()| at)
    }

    /// Returns the part of a full log that a request may use.
    fn write_purpose(&self, at: usize, request: &CoordinatorRequest) -> WritePurpose {
        let no_pending_rows = PendingRows::default();
        if request.changes_membership() {
            WritePurpose::Membership
        } else if let CoordinatorRequest::Cluster(ClusterRequest::Topic(request)) = request
            && shortens_retention(&no_pending_rows.begin(&self.groups[at].applied.keyed_rows, false), request)
        {
            WritePurpose::Retention
        } else {
            WritePurpose::Control
        }
    }

    /// Runs the timers of the coordinators that are due, within the step's budget.
    pub(super) fn tick_coordinators(&mut self, now: Now, effects: &mut Effects) {
        self.groups.free_dropped_rows(&mut self.cx, effects);
        if self.groups.row_schedule.tick_at_us.take_if(|at_us| *at_us <= now.mono_us).is_none() || self.cx.is_draining {
            return;
        }
        let work_max = self.cx.work.units() + TICK_WORK_MAX;
        for at in 0..self.groups.len() {
            let Some(deadline_ms) = self.groups[at].coordinator_deadline_ms() else { continue };
            let time = time_of(now, &self.groups[at]);
            let is_backlogged = self.groups[at].leader_state().coordinators.is_backlogged();
            if deadline_ms <= time.mono_ms && self.cx.work.units() < work_max && !is_backlogged {
                let work = self.tick_host(at, time);
                self.finish_coordinator_call(now, at, work, effects);
            }
            let deadline_ms = self.groups[at].coordinator_deadline_ms();
            self.groups.row_schedule.tick_by(deadline_ms.map(|ms| ms.max(time.mono_ms + TICK_PAUSE_MS)));
        }
    }

    /// Ticks the coordinators of one group that are due. Returns the number of rows that they accessed.
    fn tick_host(&mut self, at: usize, time: Time) -> u64 {
        let (limits, config) = (self.groups.group_limits(&self.cx.config, at, None), self.cx.config.transactions);
        let (host, applied) = host_of(&mut self.groups[at]);
        let is_due = |deadline_ms: Option<u64>| deadline_ms.is_some_and(|ms| ms <= time.mono_ms);
        let mut work = 0;
        if is_due(host.groups_deadline_ms(applied)) {
            work += host.call_groups(applied, time, limits, |groups, rows, out| groups.tick(rows, time, out));
        }
        if is_due(host.transactions_deadline_ms(applied)) {
            work += host.call_transactions(applied, time, config, limits.are_rows_full, |coordinator, rows, out| {
                coordinator.tick(rows, time, out);
            });
        }
        work
    }

    fn finish_coordinator_call(&mut self, now: Now, at: usize, accessed_count: u64, effects: &mut Effects) {
        self.cx.work.add(accessed_count * ROW_COST);
        self.groups.row_schedule.queued.insert(at);
        self.stage_row_writes(now, effects);
        self.send_ready_responses(at, effects);
    }

    /// Stages the queued writes of all groups, as far as space allows. Returns false if space ran out. The writes
    /// of a group whose leadership is being transferred stay queued.
    pub(super) fn stage_row_writes(&mut self, now: Now, effects: &mut Effects) -> bool {
        while let Some(at) = self.next_group_with_row_writes() {
            let queued = self.groups[at].leader_state.as_ref().and_then(|it| it.coordinators.rows.next_queued());
            let Some(bytes) = queued.map(encoded_bytes_max) else {
                self.groups.row_schedule.queued.remove(&at);
                continue;
            };
            if !self.ensure_extent_space(now, CONTROL_BYTES_MAX + bytes, effects) {
                return false;
            }
            let changes = self.groups[at].leader_state().coordinators.rows.pop_queued().expect("a write is queued");
            self.cx.work.add((bytes / COPIED_BYTES_PER_UNIT) as u64);
            self.log.count_ops(changes.len() / ROWS_PER_OP);
            self.groups.stage_control(&mut self.cx, &mut self.log, at, ControlOp::ChangeRows(changes), None);
        }
        true
    }

    fn next_group_with_row_writes(&self) -> Option<usize> {
        let transfer = self.replicator.leader_transfer();
        self.groups.row_schedule.queued.iter().copied().find(|at| transfer.transferee_of(*at).is_none())
    }

    /// Stages the removal of a basin's rows if the next background task removes that basin. Both operations are then in
    /// one entry. A basin without rows gets no operation, so that the log stays readable for older versions.
    pub(super) fn stage_rows_drop(&mut self, effects: &mut Effects) {
        let Some((at, basin)) = self.groups.next_removed_basin() else { return };
        let (host, applied) = host_of(&mut self.groups[at]);
        if host.drop_basin(applied, basin) {
            self.groups.stage_control(&mut self.cx, &mut self.log, at, ControlOp::DropRows { basin }, None);
        }
        self.send_ready_responses(at, effects);
    }

    /// Publishes an applied operation if it changed rows, and sends the responses that were waiting for it.
    pub(super) fn on_rows_changed(&mut self, at: usize, op: &ControlOp, effects: &mut Effects) {
        let ControlOp::ChangeRows(changes) = op else { return };
        self.cx.work.add(changes.len() as u64 * ROW_COST);
        publish_rows(self.groups[at].id, changes.iter().cloned(), effects);
        self.send_ready_responses(at, effects);
    }

    fn send_ready_responses(&mut self, at: usize, effects: &mut Effects) {
        let Some(leader_state) = &mut self.groups[at].leader_state else { return };
        while let Some(HeldResponse { to, response, own_write, .. }) = leader_state.coordinators.pop_ready() {
            let reply = Reply::Coordinator(Box::new(response));
            // A write that was made after the request arrived, and has committed, confirms the leadership.
            if own_write.is_some() {
                self.replicator.reply_committed(&self.cx.config, to, reply, effects);
            } else {
                effects.reply(to, reply);
            }
        }
    }

    /// Fails the requests that wait in a coordinator, because the shard is shutting down.
    pub(super) fn stop_coordinators(&mut self, effects: &mut Effects) {
        for leader_state in self.groups.iter_mut().filter_map(|group| group.leader_state.as_mut()) {
            for to in leader_state.coordinators.take_waiters() {
                effects.reply(to, Reply::Failed(Unavailable::Draining.into()));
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

const ROWS_FULL: &str = "the memory for Kafka topics is used up; delete unused topics, or raise the \
                         `kafka-state-bytes-max` setting";

/// The retry delay while too many writes are pending.
const BACKLOG_RETRY_MS: u32 = 100;

/// A step starts no further tick once its ticks have done this much work.
const TICK_WORK_MAX: u64 = 2_048;

/// The minimum pause between two ticks of a coordinator that still has work.
const TICK_PAUSE_MS: u64 = 2;

/// This many changed rows count as one operation against the limit of an extent.
const ROWS_PER_OP: usize = 2;
