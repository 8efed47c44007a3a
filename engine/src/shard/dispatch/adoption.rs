//! Drives the adoption of the bucket's chunks by the survivor of a lost quorum (ADR 0088).
//!
//! ```text
//! apply the committed entries -> describe the streams -> the tier's job -> trim -> replace the chunk list -> force
//! ```
//!
//! The replica is paused throughout, so no tail moves. Its unapplied entries wait, because the lost replicas may have
//! overwritten them, and the bucket may have other records with the same sequence numbers. After a failure or a crash,
//! the agent repeats its command, and the adoption starts again.

use std::sync::Arc;

use model::{GroupId, StreamId};
use replication::control::Recovery;

use crate::event::{Adoption, AdoptionJob, Effect, TierJob};
use crate::log::tier_job::SurvivingStream;
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::replica_changes::{AdoptionStep, Change};
use crate::stream::op::ControlOp;

impl Dispatcher {
    /// Performs the next step of a group's adoption.
    pub(super) fn advance_adoption(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let group = &step.groups[slot];
        let id = group.id;
        let exact_index = group.exact_index();
        if group.applied_index < exact_index {
            return self.apply_through(step, slot, exact_index);
        }
        let Some(Change::Adopt(recovery, progress)) = self.changes.pending.remove(&id) else {
            unreachable!("the group has no adoption in progress")
        };
        let next = match progress {
            AdoptionStep::Describing(next, streams) => {
                Change::Adopt(recovery, describe_streams(step, slot, &recovery, next, streams))
            }
            AdoptionStep::Waiting => unreachable!("only the tier's result continues the adoption"),
            AdoptionStep::Applying(mut adoption) if !adoption.trims.is_empty() => {
                let trims = adoption.trims.split_off(adoption.trims.len().saturating_sub(TRIMS_MAX));
                trims.into_iter().for_each(|(stream, up_to)| self.repeat_trim(step, slot, stream, up_to));
                Change::Adopt(recovery, AdoptionStep::Applying(adoption))
            }
            AdoptionStep::Applying(adoption) => {
                self.finish_adoption(step, slot, adoption);
                Change::Force(recovery)
            }
        };
        self.changes.pending.insert(id, next);
    }

    /// Receives the result of the tier's job, which is `None` if it has failed.
    pub(super) fn on_adopted(&mut self, group: GroupId, adoption: Option<Adoption>) {
        let Some(Change::Adopt(recovery, AdoptionStep::Waiting)) = self.changes.pending.remove(&group) else {
            unreachable!("an adoption completed, but none was in progress")
        };
        if let Some(adoption) = adoption {
            self.changes.pending.insert(group, Change::Adopt(recovery, AdoptionStep::Applying(adoption)));
        }
    }

    fn repeat_trim(&mut self, step: &mut Step<'_>, slot: GroupSlot, id: StreamId, up_to: u64) {
        let group = step.groups[slot].id;
        let index = step.groups[slot].applied_index;
        let change = step.groups.apply_control(slot, index, &ControlOp::TrimStream { id, up_to });
        self.propagate_change(step, group, change);
    }

    /// Replaces the chunk list, and lets the survivor apply the rest of its log.
    fn finish_adoption(&mut self, step: &mut Step<'_>, slot: GroupSlot, adoption: Adoption) {
        if let Some(chunks) = adoption.chunks {
            step.groups[slot].applied.tiered.chunks = chunks.into_iter().collect();
            step.groups.publish_chunks(&step.cx.config, slot, step.effects);
        }
        step.groups[slot].drop_unapplied_chunk_changes();
        let (last_index, _) = step.groups[slot].last();
        self.pause_replica(step, slot, last_index);
    }
}

/// Describes some streams from the table slot `next` on. Starts the tier's job after the last one.
fn describe_streams(
    step: &mut Step<'_>,
    slot: GroupSlot,
    recovery: &Recovery,
    next: usize,
    mut streams: Vec<SurvivingStream>,
) -> AdoptionStep {
    let group = &step.groups[slot];
    let mut remaining = group.applied.streams.streams_from_slot(next);
    streams.extend(remaining.by_ref().take(DESCRIBED_STREAMS_MAX).map(|(_, stream)| SurvivingStream::of(stream)));
    if let Some((next, _)) = remaining.next() {
        return AdoptionStep::Describing(next, streams);
    }
    step.effects.push(Effect::Tier(TierJob::Adopt(AdoptionJob {
        group: group.id,
        applied_index: group.applied_index,
        applied_term: group.applied_term,
        recovery_term: recovery.term,
        chunks: group.applied.tiered.chunks.snapshot(),
        streams: Arc::new(streams),
    })));
    AdoptionStep::Waiting
}

/// The maximum number of streams that one step describes.
const DESCRIBED_STREAMS_MAX: usize = 1024;
/// The maximum number of streams that one step trims.
const TRIMS_MAX: usize = 64;
