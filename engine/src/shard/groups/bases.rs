//! Key compaction: the life cycle of a *part*, one of the hidden streams that hold the surviving records of a compacted
//! stream, its *owner*. Together, the parts are the owner's *base*.
//!
//! Once a pass has written a part, the leader *switches* the owner to it. The leader then trims the part whenever a
//! trim or a newer part takes its first records, and removes it when the owner no longer links to it.
//!
//! Each of these is an operation on a single stream, which the leader stages when the part's deadline is due. A part is
//! due until it is linked and trimmed as far as the link demands, and again whenever the owner's link changes.

use model::StreamId;
use model::planted_bugs::planted;

use crate::event::Now;
use crate::shard::context::Context;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::passes::StreamProgress;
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
    /// Stages the next operation for a part whose deadline is due. Returns false if it needs no further check.
    pub(crate) fn process_due_base(&mut self, StreamRef { slot, id }: StreamRef, tier: TierProgress) -> bool {
        let group = &self.groups[slot];
        let index = self.groups[slot].next_index();
        let Some((view, owner_id)) = group.view(id).and_then(|view| Some((view, owner_of(&view.applied.name)?))) else {
            return false;
        };
        if view.is_deadline_handled() {
            return true;
        }
        let base = view.applied;
        let owner = group.applied.streams.get(owner_id);
        if let Some(numbers) = owner.and_then(|owner| owner.base.as_deref()?.range_of(id)) {
            let up_to = numbers.start.min(base.tail.seq_num);
            let lags = up_to > base.trim_point;
            // A catalog with the owner's old row must not get a base that starts later than that row's link.
            if lags && !tier.is_writing_catalog {
                self.groups.mark_deadline_pending(StreamRef { slot, id }, index);
                self.stage_control(slot, ControlOp::TrimStream { id, up_to }, None);
            }
            return lags;
        }
        if owner.is_some() && self.groups[slot].may_link(self.cx, self.now, owner_id, id) {
            self.switch_if_ready(StreamRef { slot, id: owner_id }, tier);
        } else if !tier.is_writing_catalog {
            // Only this leader could still link the base, and it never will.
            let (pending, applied) = self.groups[slot].pending_and_applied();
            pending.streams.delete(&applied.streams, id, index);
            self.stage_control(slot, ControlOp::PurgeStream { id }, None);
        }
        true
    }

    /// Stages the switch of a stream to those of its complete parts that would survive a restore.
    pub(crate) fn switch_if_ready(&mut self, StreamRef { slot, id }: StreamRef, tier: TierProgress) {
        let group = &mut self.groups[slot];
        let index = group.next_index();
        let config = group.compaction_config(id).cloned();
        let progress = group.progress(id);
        progress.pass.take_if(|pass| config.as_ref() != Some(&pass.plan.config));
        let durable_index = planted!(tier.restorable_index, PartSwitchedEarly =>
            progress.pass.as_ref().and_then(|pass| pass.active_us).map_or(tier.restorable_index, |_| u64::MAX));
        let Some((link, removed_count)) = progress.link_parts(self.now, durable_index) else { return };
        progress.switch_index = index;
        self.cx.stats.compaction_passes_total += u64::from(link.unfinished.is_none());
        self.cx.stats.compaction_removed_records_total += removed_count;
        self.stage_control(slot, ControlOp::SwitchBase { id, link: Box::new(link) }, None);
    }
}

impl Group {
    /// Returns the compaction progress of a stream. This node must lead the group.
    pub(super) fn progress(&mut self, stream: StreamId) -> &mut StreamProgress {
        self.leader_state().passes.progress(stream)
    }

    /// Returns true if a switch may still link `part`. Fails its pass if the compactor has been silent for too long.
    fn may_link(&mut self, cx: &mut Context, now: Now, owner: StreamId, part: StreamId) -> bool {
        let applied_index = self.applied_index;
        let progress = self.progress(owner);
        if progress.switch_index > applied_index {
            return true;
        }
        let Some(pass) = progress.pass.as_ref().filter(|pass| pass.has_part(part)) else { return false };
        let is_abandoned = pass.active_us.is_some_and(|active_us| now.mono_us > active_us + IDLE_US_MAX);
        if is_abandoned {
            cx.stats.compaction_failures_total += 1;
            progress.fail(now.mono_us);
        }
        !is_abandoned
    }
}

/// The time after its last request at which a pass is abandoned. It exceeds the timeouts of a read from the tier.
const IDLE_US_MAX: u64 = 300_000_000;
