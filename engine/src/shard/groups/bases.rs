//! Key compaction: the life cycle of a *base*, the hidden stream that holds the surviving records of a compacted
//! stream, its *owner*.
//!
//! Once a pass has written a base, the leader *switches* the owner to it. The leader then trims the base whenever the
//! owner is trimmed, and removes it when the owner no longer links to it.
//!
//! Each of these is an operation on a single stream, which the leader stages when the base's deadline is due. A base is
//! due until it is linked and trimmed as far as its owner, and again whenever the owner's link changes.

use model::StreamId;

use crate::event::Now;
use crate::shard::context::Context;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::passes::{CompleteBase, PassStage, StreamProgress};
use crate::shard::groups::step::Step;
use crate::stream::base::owner_of;
use crate::stream::op::ControlOp;

/// The progress of the tier for one group, as far as it restricts bases.
///
/// A restore uses a catalog whose rows have different ages, and replays no log. The base that a row links to must
/// therefore be in the same catalog, and its records must be in chunks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TierProgress {
    /// Chunks and a complete catalog reflect the entries up to this index. Without a tier, it is `u64::MAX`.
    pub(crate) restorable_index: u64,
    /// True while a catalog is being written, which may already have the old row of an owner.
    pub(crate) is_writing_catalog: bool,
}

impl Step<'_> {
    /// Stages the next operation for a base whose deadline is due. Returns false if it needs no further check.
    pub(crate) fn process_due_base(&mut self, StreamRef { slot, id }: StreamRef, tier: TierProgress) -> bool {
        let (group, index) = (&self.groups[slot], self.groups[slot].next_index());
        let Some((view, owner_id)) = group.view(id).and_then(|view| Some((view, owner_of(&view.applied.name)?))) else {
            return false;
        };
        if view.is_deadline_handled() {
            return true;
        }
        let (base, owner) = (view.applied, group.applied.streams.get(owner_id));
        if let Some(link) = owner.and_then(|owner| owner.base.as_deref()).filter(|link| link.id == id) {
            let up_to = link.first_seq_num.min(base.tail.seq_num);
            let lags = up_to > base.trim_point;
            // A catalog with the owner's old row must not get a base that starts later than that row's link.
            if lags && !tier.is_writing_catalog {
                self.groups.mark_deadline_pending(StreamRef { slot, id }, index);
                self.stage_control(slot, ControlOp::TrimStream { id, up_to }, None);
            }
            return lags;
        }
        if owner.is_some() && self.groups[slot].is_base_of_pass(self.cx, self.now, owner_id, id) {
            self.switch_if_ready(StreamRef { slot, id: owner_id }, tier);
        } else if !tier.is_writing_catalog {
            // Only this leader could still link the base, and it never will.
            let (pending, applied) = self.groups[slot].pending_and_applied();
            pending.streams.delete(&applied.streams, id, index);
            self.stage_control(slot, ControlOp::PurgeStream { id }, None);
        }
        true
    }

    /// Stages the switch of a stream to its complete base, if the base would survive a restore.
    pub(crate) fn switch_if_ready(&mut self, StreamRef { slot, id }: StreamRef, tier: TierProgress) {
        let group = &mut self.groups[slot];
        let (index, config) = (group.next_index(), group.compaction_config(id).cloned());
        let progress = group.progress(id);
        progress
            .pass
            .take_if(|pass| matches!(pass.stage, PassStage::Complete(_)) && config.as_ref() != Some(&pass.plan.config));
        let Some(pass) = progress.pass.as_mut().filter(|pass| pass.last_index <= tier.restorable_index) else { return };
        let CompleteBase { mut link, has_new_tombstones, dirty_since_s, removed_count } =
            match std::mem::replace(&mut pass.stage, PassStage::Switching(index)) {
                PassStage::Complete(complete) => complete,
                stage @ (PassStage::Writing(_) | PassStage::Switching(_)) => return pass.stage = stage,
            };
        if has_new_tombstones {
            link.tombstones.push(link.clean_seq_num, self.now.wall_ms);
        }
        progress.dirty_since_s = Some(dirty_since_s);
        self.cx.stats.compaction_passes_total += 1;
        self.cx.stats.compaction_removed_records_total += removed_count;
        self.stage_control(slot, ControlOp::SwitchBase { id, link: Box::new(link) }, None);
    }
}

impl Group {
    /// Returns the compaction progress of a stream. This node must lead the group.
    pub(super) fn progress(&mut self, stream: StreamId) -> &mut StreamProgress {
        let applied_index = self.applied_index;
        self.leader_state().passes.progress(stream, applied_index)
    }

    /// Returns true if a pass may still link `base`. Fails the pass if its compactor has been silent for too long.
    fn is_base_of_pass(&mut self, cx: &mut Context, now: Now, owner: StreamId, base: StreamId) -> bool {
        let progress = self.progress(owner);
        let Some(pass) = progress.pass.as_ref().filter(|pass| pass.base == Some(base)) else { return false };
        let is_abandoned = matches!(pass.stage, PassStage::Writing(active_us) if now.mono_us > active_us + IDLE_US_MAX);
        if is_abandoned {
            cx.stats.compaction_failures_total += 1;
            progress.fail(now.mono_us);
        }
        !is_abandoned
    }
}

/// The time after its last request at which a pass is abandoned. It exceeds the timeouts of a read from the tier.
const IDLE_US_MAX: u64 = 300_000_000;
