//! The interface of the group coordinator: dispatches requests and timeouts to groups.

use model::BasinId;
use model::kafka::ErrorCode;
use model::pool::Usage;
use registry::Time;
use registry::store::{RowKind, RowStore};

use super::active::ActiveGroups;
use super::context::{Context, GroupConfig};
use super::eviction::{Candidates, Eviction, Unused};
use super::group::AnyGroup;
use super::key::GroupKey;
use super::request::{GroupOp, GroupRequest};
use super::response::{GroupListing, GroupResponse, GroupState, Page};
use super::restore_sweep::RestoreSweep;
use super::scan::Scan;
use super::verification::RecentMarkers;
use super::{offsets, replica, transaction};

/// The number of groups and members after which a tick handles no further group. It bounds the row writes of a tick:
/// those for this many members, plus those of the last group, which may be of the maximum size.
const TICK_MEMBERS_MAX: usize = 64;

/// The volatile state of the leader that coordinates the consumer groups of one Raft group.
///
/// `W` is a waiter: the handle with which the host (the shard) routes a response to its request. Every request gets
/// exactly one response, in the same call or a later one, unless [`Self::into_waiters`] returns it. The host creates a
/// new coordinator for each term in which it leads.
#[derive(Debug)]
pub struct GroupCoordinator<W> {
    config: GroupConfig,
    active: ActiveGroups<W>,
    scan: Scan,
    candidates: Candidates,
    recent_markers: RecentMarkers,
    restore_sweep: RestoreSweep,
    /// The sum of `Context::work` since the last call of [`Self::take_work`].
    work: usize,
}

impl<W: Copy> GroupCoordinator<W> {
    /// Returns a coordinator with the default settings. It loads groups when it needs them.
    #[must_use]
    pub const fn new(now: Time) -> Self {
        Self {
            config: GroupConfig::DEFAULT,
            active: ActiveGroups::new(),
            scan: Scan::new(now.mono_ms),
            candidates: Candidates::new(),
            recent_markers: RecentMarkers::new(),
            restore_sweep: RestoreSweep::new(),
            work: 0,
        }
    }

    /// Replaces the settings for later calls. Groups that exceed a lower memory limit continue, but cannot grow.
    pub const fn configure(&mut self, config: GroupConfig) {
        self.config = config;
    }

    /// Returns an estimate of the memory of the groups with members, in bytes.
    #[must_use]
    pub const fn members_usage(&self) -> &Usage {
        self.active.bytes()
    }

    /// Handles a request, and appends all responses that are ready to `out`.
    pub fn handle(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        waiter: W,
        request: GroupRequest,
        out: &mut Vec<(W, GroupResponse)>,
    ) {
        let cx = &mut Context { store, now, config: self.config, has_headroom: self.has_headroom(), out, work: 0 };
        let result = match request {
            GroupRequest::Group(key, op) => self.handle_op(cx, waiter, &key, op),
            GroupRequest::WriteMarker(key, marker) => {
                self.recent_markers.record(marker.producer.id);
                transaction::apply_marker(cx.store, now.term, &key, marker).map(|()| Some(GroupResponse::Done))
            }
            GroupRequest::ReadReplica(read) => Ok(Some(replica::read_replica(cx.store, read))),
            GroupRequest::ListTokens { after } => {
                Ok(Some(GroupResponse::MemberTokens(self.active.member_tokens(cx, after.as_ref()))))
            }
            GroupRequest::List { basin, after } => {
                self.list(cx.store, basin, after.as_ref()).map(|page| Some(GroupResponse::Groups(page)))
            }
        };
        match result {
            Ok(None) => {}
            Ok(Some(response)) => cx.respond(waiter, response),
            Err(error) => cx.respond(waiter, GroupResponse::Failed(error)),
        }
        self.work += cx.work;
    }

    /// Performs a bounded part of the work that is due: timeouts, then deletions, then the background scans.
    pub fn tick(&mut self, store: &mut dyn RowStore, now: Time, out: &mut Vec<(W, GroupResponse)>) {
        let cx = &mut Context { store, now, config: self.config, has_headroom: self.has_headroom(), out, work: 0 };
        if self.due_group(now).is_some() {
            self.expire_groups(cx);
        } else if let Some(key) = self.active.pop_dead() {
            self.continue_deletion(cx, &key);
        } else if !self.restore_sweep.is_finished() {
            self.restore_sweep.step(cx.store, now.term);
        } else if self.scan.due_ms().is_some_and(|due_ms| due_ms <= now.mono_ms) {
            self.scan.step(cx, &mut self.active, &mut self.candidates);
        }
        self.work += cx.work;
    }

    /// Returns the offsets that [`Self::evict`] would remove.
    #[must_use]
    pub fn next_eviction(&self) -> Option<Unused> {
        self.candidates.first()
    }

    /// Returns true if the host must not evict anything yet. Either this coordinator may still find a group that has
    /// been idle longer, or it is deleting a large group, which may free enough memory.
    #[must_use]
    pub fn delays_eviction(&self) -> bool {
        !self.scan.has_finished_pass() || self.active.has_dead()
    }

    /// Removes the offsets that have been unused longest. Returns `None` if they have come into use again.
    pub fn evict(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        out: &mut Vec<(W, GroupResponse)>,
    ) -> Option<Eviction> {
        let cx = &mut Context { store, now, config: self.config, has_headroom: self.has_headroom(), out, work: 0 };
        let eviction = self.candidates.evict(cx, &mut self.active);
        self.work += cx.work;
        eviction
    }

    /// Returns the number of members, topics and partitions that were processed in memory since the last call. The host
    /// adds it to the rows that were accessed, to limit the duration of its step.
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.work) as u64
    }

    /// Returns the monotonic time at which [`Self::tick`] has work. It may be in the past.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let timer = self.active.first_timer().map(|(deadline_ms, _)| *deadline_ms);
        let has_work = self.active.has_dead() || !self.restore_sweep.is_finished();
        [timer, has_work.then_some(0), self.scan.due_ms()].into_iter().flatten().min()
    }

    /// Forgets the groups of a deleted basin, and fails their waiting requests. The host removes their rows.
    pub fn drop_basin(&mut self, basin: BasinId, out: &mut Vec<(W, GroupResponse)>) {
        self.candidates.drop_basin(basin);
        let waiters = self.active.drop_basin(basin).into_iter();
        out.extend(waiters.map(|waiter| (waiter, GroupResponse::Failed(ErrorCode::NotCoordinator))));
    }

    /// Ends the coordinator, and returns the requests that have no response yet.
    #[must_use]
    pub fn into_waiters(self) -> Vec<W> {
        self.active.into_waiters()
    }

    /// Returns the number of groups in memory, and their memory in bytes.
    #[cfg(test)]
    pub(super) fn usage(&self) -> (usize, usize) {
        self.active.usage()
    }

    /// Returns the response, or `None` if the group has taken over the waiter.
    fn handle_op(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        key: &GroupKey,
        op: GroupOp,
    ) -> Result<Option<GroupResponse>, ErrorCode> {
        let changes_members = matches!(op, GroupOp::Join(_) | GroupOp::Sync(_) | GroupOp::Leave(_));
        let needs_id = changes_members
            || matches!(op, GroupOp::Heartbeat(_) | GroupOp::DeleteOffsets(_) | GroupOp::CommitInTransaction(_));
        if needs_id && key.id().is_empty() {
            return Err(ErrorCode::InvalidGroupId);
        }
        let may_change = changes_members || matches!(op, GroupOp::Delete);
        let is_read = matches!(op, GroupOp::FetchOffsets(_) | GroupOp::FetchAllOffsets { .. } | GroupOp::Describe);
        let mut entry = self.active.take(cx, key)?;
        if matches!(op, GroupOp::Join(_) | GroupOp::Sync(_) | GroupOp::ConsumerHeartbeat(_)) {
            entry.holder = entry.holder.after_change_by(cx.store.holder());
        }
        let bytes_max = self.active.bytes_max_of(&entry, self.config.members_bytes_max);
        let result = execute(cx, &mut entry.group, waiter, op, bytes_max, &self.recent_markers);
        if entry.group.exists() {
            self.scan.schedule(cx);
        }
        let has_changed = entry.group.settle(cx);
        if !is_read {
            self.candidates.record_use(&entry.group);
        }
        self.active.put_back(entry, may_change || has_changed);
        result
    }

    fn list(
        &self,
        store: &dyn RowStore,
        basin: Option<BasinId>,
        after: Option<&GroupKey>,
    ) -> Result<Page<GroupListing>, ErrorCode> {
        let kind = RowKind::ConsumerGroup;
        let prefix = basin.map_or_else(|| vec![kind as u8], |basin| kind.prefix(basin));
        let mut page = replica::list(store, &prefix, after)?;
        for listing in &mut page.items {
            if let Some(group) = self.active.get(&listing.key) {
                *listing = group.listing();
            }
        }
        Ok(page)
    }

    const fn has_headroom(&self) -> bool {
        self.active.bytes().total() / 2 < self.config.members_bytes_max
    }

    fn due_group(&self, now: Time) -> Option<GroupKey> {
        self.active.first_timer().filter(|(deadline_ms, _)| *deadline_ms <= now.mono_ms).map(|(_, key)| key.clone())
    }

    fn expire_groups(&mut self, cx: &mut Context<'_, W>) {
        let mut cost = 0;
        while cost < TICK_MEMBERS_MAX
            && let Some(key) = self.due_group(cx.now)
        {
            let mut entry = self.active.take(cx, &key).expect("a group with a timer is in memory");
            cost += 1 + entry.group.size();
            entry.group.expire(cx);
            entry.group.settle(cx);
            self.active.put_back(entry, true);
        }
    }

    fn continue_deletion(&mut self, cx: &mut Context<'_, W>, key: &GroupKey) {
        let Ok(mut entry) = self.active.take(cx, key) else { return };
        if entry.group.state() == GroupState::Dead {
            offsets::delete_group(cx.store, &mut entry.group);
        }
        self.active.put_back(entry, true);
    }
}

fn execute<W: Copy>(
    cx: &mut Context<'_, W>,
    group: &mut AnyGroup<W>,
    waiter: W,
    op: GroupOp,
    bytes_max: usize,
    recent_markers: &RecentMarkers,
) -> Result<Option<GroupResponse>, ErrorCode> {
    let response = match op {
        GroupOp::Join(request) => return group.join(cx, waiter, request, bytes_max),
        GroupOp::Sync(request) => return group.sync(cx, waiter, request, bytes_max),
        GroupOp::Heartbeat(claim) => group.heartbeat(cx, &claim).map(|()| GroupResponse::Done),
        GroupOp::Leave(members) => group.leave(cx, &members).map(GroupResponse::PerItem),
        GroupOp::ConsumerHeartbeat(request) => group.consumer_heartbeat(cx, &request, bytes_max),
        GroupOp::CheckMember(claim) => group.check_member(&claim).map(|()| GroupResponse::Done),
        GroupOp::Commit(request) => offsets::commit(cx, group, request).map(GroupResponse::PerItem),
        GroupOp::CommitInTransaction(request) => transaction::commit(cx, group, recent_markers, request),
        GroupOp::FetchOffsets(partitions) => offsets::fetch(cx.store, group, partitions),
        GroupOp::FetchAllOffsets { after } => offsets::fetch_all(cx.store, group, after.as_ref()),
        GroupOp::DeleteOffsets(partitions) => offsets::delete(cx.store, group, &partitions).map(GroupResponse::PerItem),
        GroupOp::Describe => group.describe(),
        GroupOp::Delete if !group.exists() => Err(ErrorCode::GroupIdNotFound),
        GroupOp::Delete if group.state() != GroupState::Empty => Err(ErrorCode::NonEmptyGroup),
        GroupOp::Delete => {
            offsets::delete_group(cx.store, group);
            Ok(GroupResponse::Done)
        }
    };
    response.map(Some)
}
