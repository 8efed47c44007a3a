//! Operations that no client requested: expiry of records, and the steps of a basin's deletion.

use model::{BasinId, BasinName, GroupId, StreamId};

use crate::event::{Effect, Effects, GroupMessage, Now};
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;

use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::{Groups, now_s};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;

/// An operation to stage once the open extent has space.
#[derive(Debug, Clone)]
pub(crate) enum BackgroundTask {
    DropBasin(GroupSlot, BasinId),
    PurgeBasin(BasinName),
    /// Trims a stream's expired records below this sequence number.
    Expire(GroupSlot, StreamId, u64),
}

impl BackgroundTask {
    /// Returns the group that stages the task, unless that is the metadata group.
    pub(super) const fn data_group(&self) -> Option<GroupSlot> {
        match self {
            Self::DropBasin(slot, _) | Self::Expire(slot, ..) => Some(*slot),
            Self::PurgeBasin(_) => None,
        }
    }
}

impl Groups {
    /// On the metadata leader, requests all data groups to drop the streams of basins whose deletion is durable and
    /// visible. Repeats the request to groups that have not confirmed it for a while.
    pub(crate) fn drop_basins(&mut self, cx: &mut Context, now: Now, effects: &mut Effects) {
        let Some(metadata) = self.slot(GroupId::METADATA) else { return };
        let Some(leader_state) = &mut self.groups[metadata].leader_state else { return };
        let now_s = now_s(now);
        if leader_state.basin_deletions.next_s().is_none_or(|at_s| at_s > now_s) {
            return;
        }
        let routes = &cx.config.routes;
        let all: Vec<_> =
            routes.data_groups().iter().chain(routes.classes().iter().map(|(it, _)| it)).copied().collect();
        while let Some((basin, groups)) = leader_state.basin_deletions.next_due(now_s, &all, DROP_MESSAGES_MAX) {
            cx.work.add(groups.len() as u64);
            for to in groups {
                effects.push(Effect::SendGroup { to: *to, message: GroupMessage::DropBasin(basin) });
            }
        }
    }

    /// Notifies the metadata group once a group has dropped a basin and removed all of its streams.
    pub(crate) fn notify_basin_dropped(&self, slot: GroupSlot, basin: BasinId, effects: &mut Effects) {
        if self.has_dropped(slot, basin) {
            let message = GroupMessage::BasinDropped(basin, self.groups[slot].id);
            effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        }
    }

    pub(crate) fn queue_task(&mut self, task: BackgroundTask) {
        self.background_tasks.push_back(task);
    }

    /// Moves the oldest task of a group that `may_write` to the front of the queue. Returns false if there is none.
    pub(crate) fn select_task(&mut self, may_write: impl Fn(GroupSlot) -> bool) -> bool {
        let position = self.background_tasks.iter().position(|task| may_write(self.slot_of_task(task)));
        let Some(task) = position.and_then(|at| self.background_tasks.remove(at)) else { return false };
        self.background_tasks.push_front(task);
        true
    }

    fn slot_of_task(&self, task: &BackgroundTask) -> GroupSlot {
        task.data_group().unwrap_or_else(|| self.metadata_slot())
    }

    /// Returns true if streams of a dropped basin still have to be removed.
    pub(crate) fn has_pending_removals(&self) -> bool {
        !self.pending_removals.is_empty()
    }

    /// Returns the group and the basin if the first queued task removes a basin from a group that this node leads.
    pub(crate) fn next_removed_basin(&self) -> Option<(GroupSlot, BasinId)> {
        let removed = match self.background_tasks.front()? {
            BackgroundTask::DropBasin(slot, basin) => Some((*slot, *basin)),
            BackgroundTask::PurgeBasin(name) => {
                let slot = self.metadata_slot();
                Some((slot, self.groups[slot].basin(name)?.0.info.id))
            }
            BackgroundTask::Expire(..) => None,
        };
        removed.filter(|(slot, _)| self.groups[*slot].leader_state.is_some())
    }

    /// Records that the operation for a stream's deadline is pending.
    pub(crate) fn mark_deadline_pending(&mut self, StreamRef { slot, id }: StreamRef, index: u64) {
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.mark_deadline_handled(&applied.streams, id, index);
    }

    fn next_drop_s(&self) -> Option<u32> {
        let metadata = self.slot(GroupId::METADATA)?;
        self.groups[metadata].leader_state.as_ref()?.basin_deletions.next_s()
    }

    /// Returns the earliest deadline of a stream or of a basin drop.
    pub(crate) fn next_deadline_s(&mut self) -> Option<u32> {
        self.summary().deadline_s.into_iter().chain(self.next_drop_s()).min()
    }
}

impl Step<'_> {
    /// Stages the first queued task, or drops it if this node no longer leads its group.
    pub(crate) fn stage_next_task(&mut self) {
        let task = self.groups.background_tasks.pop_front().expect("not empty");
        let slot = self.groups.slot_of_task(&task);
        // The current leader will find this work itself.
        if self.groups[slot].leader_state.is_none() {
            return;
        }
        match task {
            // A duplicate request. The drop in progress sends the confirmation when it ends.
            BackgroundTask::DropBasin(_, basin) if self.groups.is_dropping(slot, basin) => {}
            BackgroundTask::DropBasin(_, basin) => {
                let index = self.groups[slot].next_index();
                self.groups[slot].leader_state().pending.streams.drop_basin(basin, index);
                self.stage_control(slot, ControlOp::DropBasin { basin }, None);
            }
            // A rewind has replaced the basin with a later one of that name.
            BackgroundTask::PurgeBasin(name)
                if self.groups[slot].basin(&name).is_some_and(|(basin, _)| basin.info.deleted_at_ms.is_none()) => {}
            BackgroundTask::PurgeBasin(name) => {
                let index = self.groups[slot].next_index();
                let (pending, applied) = self.groups[slot].pending_and_applied();
                pending.basins.purge(&applied.metadata, &name, index);
                self.stage_control(slot, ControlOp::PurgeBasin { name }, None);
            }
            BackgroundTask::Expire(_, id, up_to) => self.stage_expiry(slot, id, up_to),
        }
    }

    /// Stages a trim of expired records, if the stream still exists and still has them.
    fn stage_expiry(&mut self, slot: GroupSlot, id: StreamId, up_to: u64) {
        let index = self.groups[slot].next_index();
        let Some(stream) = self.groups[slot].view(id) else { return };
        if stream.status() != PendingStatus::Active || stream.is_deadline_handled() {
            return;
        }
        if up_to > stream.applied.trim_point {
            self.groups.mark_deadline_pending(StreamRef { slot, id }, index);
            self.stage_control(slot, ControlOp::TrimStream { id, up_to }, None);
        } else {
            self.groups[slot].applied.streams.refresh_deadline(id);
        }
    }
}

/// The maximum number of unconfirmed `DropBasin` messages, exceeded by at most one basin.
const DROP_MESSAGES_MAX: usize = 384;
