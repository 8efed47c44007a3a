//! Resolves the streams and basins that requests name, and sends replies once the state behind them is applied.

use std::sync::Arc;

use model::planted_bugs::planted;
use model::record::Command;
use model::{BasinName, Batch, Failure, Rejected, StreamId, Unavailable};

use crate::event::{LeaseInfo, Now, Reply, ReplyTo, StreamInfo, Target};
use crate::metadata::Basin;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::pending::{PendingStatus, StreamView};
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{generation_of, slot_of};

/// A failure, and the apply point at which the state that caused it is durable. The reply waits for that point.
pub(crate) type PendingFailure = (Failure, ApplyPoint);

/// A stream on this shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamRef {
    pub(crate) slot: GroupSlot,
    pub(crate) id: StreamId,
}

impl Step<'_> {
    /// Sends `reply` once the given apply point has been reached.
    pub(crate) fn reply_after(&mut self, apply_point: ApplyPoint, to: ReplyTo, reply: Reply) {
        match apply_point {
            ApplyPoint::Immediate => self.effects.reply(to, reply),
            ApplyPoint::Entry { slot, index } => self.groups[slot].reply_after(index, to, reply, self.effects),
        }
    }

    pub(crate) fn fail(&mut self, to: ReplyTo, (failure, apply_point): PendingFailure) {
        self.reply_after(apply_point, to, Reply::Failed(failure));
    }

    pub(crate) fn get_stream_config(&mut self, to: ReplyTo, target: &Target) {
        match self.groups.require_stream(self.cx, target) {
            Err(failure) => self.fail(to, failure),
            Ok(stream_ref) => {
                let stream = self.groups.stream(stream_ref);
                let config = Arc::clone(stream.config());
                let apply_point =
                    planted!(self.groups.apply_point(stream_ref), ConfigReturnedEarly => ApplyPoint::Immediate);
                self.reply_after(apply_point, to, Reply::StreamConfig(config));
            }
        }
    }
}

impl Groups {
    /// Returns the stream if it exists. Fails if it is being deleted or restored. Appends take this path, so one lookup
    /// serves both checks.
    pub(crate) fn find_live_stream(&self, cx: &Context, target: &Target) -> Result<Option<StreamRef>, PendingFailure> {
        let Some(stream_ref) = self.find_any_stream(cx, target)? else { return Ok(None) };
        let stream = self.stream(stream_ref);
        let failure = match stream.status() {
            _ if target.stream_id.is_none() && is_restoring(stream.applied) => being_restored(target),
            PendingStatus::Creating | PendingStatus::Active => return Ok(Some(stream_ref)),
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                stream_deleting(target)
            }
        };
        Err((failure, self.apply_point(stream_ref)))
    }

    /// Fails if the stream is being deleted.
    pub(crate) fn check_live(&self, stream_ref: StreamRef, target: &Target) -> Result<(), PendingFailure> {
        match self.stream(stream_ref).status() {
            PendingStatus::Creating | PendingStatus::Active => Ok(()),
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                Err((stream_deleting(target), self.apply_point(stream_ref)))
            }
        }
    }

    pub(crate) fn require_stream(&self, cx: &Context, target: &Target) -> Result<StreamRef, PendingFailure> {
        self.find_live_stream(cx, target)?.ok_or_else(|| (not_found(target), ApplyPoint::Immediate))
    }

    /// Returns the basin if it exists. Fails if it is being deleted.
    pub(crate) fn find_live_basin(
        &self,
        cx: &Context,
        name: &BasinName,
    ) -> Result<Option<(&Basin, ApplyPoint)>, PendingFailure> {
        if cx.is_draining {
            return Err((Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        match self.metadata().basin(name) {
            Some((basin, last_change_index)) if basin.info.deleted_at_ms.is_some() => {
                Err((Rejected::BasinDeleting(name.clone()).into(), self.metadata_apply_point(last_change_index)))
            }
            other => Ok(other.map(|(basin, last_change_index)| (basin, self.metadata_apply_point(last_change_index)))),
        }
    }

    pub(crate) fn lease_of(&self, now: Now, stream_ref: StreamRef) -> Option<LeaseInfo> {
        let lease = self.stream(stream_ref).lease()?;
        self.groups[stream_ref.slot].leader_state.as_ref()?.leases.active_lease(stream_ref.id, lease, now.mono_us)
    }

    /// Marks a stream as actively read, so that trims give its readers a grace period.
    pub(crate) fn mark_active_reader(&mut self, now: Now, StreamRef { slot, id }: StreamRef) {
        // A stream whose creation is pending has no records. It is marked when the creation is applied.
        if let Some(stream) = self.groups[slot].applied.streams.get_local_mut(id) {
            stream.last_tailed_s = u32::try_from(now.mono_us / 1_000_000).unwrap_or(u32::MAX).max(1);
        }
    }

    /// Classifies a batch by its effect on log space.
    pub(crate) fn write_purpose(&self, cx: &Context, target: &Target, batch: &Batch) -> WritePurpose {
        if batch.has_data() {
            return WritePurpose::Data;
        }
        let trims = batch.records().iter().filter_map(|r| match r.command(batch.bytes()) {
            Some(Command::Trim(up_to)) => Some(up_to),
            Some(Command::Fence(_)) | None => None,
        });
        let up_to = trims.max().unwrap_or(0);
        let reclaims_space = |stream_ref| {
            let stream = self.stream(stream_ref);
            stream.applied.first_seq_num() < up_to.min(stream.next().seq_num)
        };
        match self.find_stream(cx, target) {
            Ok(Some(stream_ref)) if reclaims_space(stream_ref) => WritePurpose::Reclaim,
            Ok(Some(_)) => WritePurpose::Control,
            Ok(None) | Err(_) => WritePurpose::Data,
        }
    }

    /// Finds the stream with the target's name, and its ID if specified, in any lifecycle state.
    ///
    /// A lookup by name fails while the stream is being restored. No session can have its ID then, so only snapshots
    /// and backups read it.
    pub(crate) fn find_stream(&self, cx: &Context, target: &Target) -> Result<Option<StreamRef>, PendingFailure> {
        let found = self.find_any_stream(cx, target)?;
        match found.filter(|found| target.stream_id.is_none() && is_restoring(self.stream(*found).applied)) {
            Some(stream_ref) => Err((being_restored(target), self.apply_point(stream_ref))),
            None => Ok(found),
        }
    }

    /// Like [`Self::find_stream`], but also finds a stream that is being restored.
    pub(crate) fn find_any_stream(&self, cx: &Context, target: &Target) -> Result<Option<StreamRef>, PendingFailure> {
        if cx.is_draining {
            return Err((Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        let Some(slot) = self.slot(target.group) else {
            return Err((Unavailable::NotLeader.into(), ApplyPoint::Immediate));
        };
        if let Some(id) = target.stream_id {
            let id = self.complete_id(slot, target, id).unwrap_or(id);
            // The ID alone is not enough: if a leader's uncommitted creation is lost, its ID is assigned again.
            let matches_target = |stream: &Stream| stream.basin == target.basin_id && stream.name == target.stream;
            return match self.groups[slot].view(id) {
                Some(view) if matches_target(view.applied) => Ok(Some(StreamRef { slot, id })),
                Some(_) | None => Err((not_found(target), ApplyPoint::Immediate)),
            };
        }
        let found = self.groups[slot].find(target.basin_id, &target.stream);
        self.redirect_if_claimed(slot, target, found.map(|id| StreamRef { slot, id }))
    }

    /// Returns the ID of the stream that a target from [`Target::with_generation`] addresses, if it exists.
    fn complete_id(&self, slot: GroupSlot, target: &Target, id: StreamId) -> Option<StreamId> {
        if slot_of(id) != Target::ANY_SLOT {
            return None;
        }
        let group = &self.groups[slot];
        let applied = group.applied.streams.find_at_generation(target.basin_id, &target.stream, generation_of(id));
        let stream = group.view(applied.or_else(|| group.find(target.basin_id, &target.stream))?)?.applied;
        // The client has chosen the generation, so it must not reach a row that a lookup by name refuses.
        let is_usable = stream.config.claimed_by().is_none() && !is_restoring(stream);
        (is_usable && generation_of(stream.id) == generation_of(id)).then_some(stream.id)
    }

    /// Returns the leader's view of a stream, which includes pending changes.
    pub(crate) fn stream(&self, StreamRef { slot, id }: StreamRef) -> StreamView<'_> {
        self.groups[slot].view(id).expect("the stream was just resolved")
    }

    /// Returns the apply point of all currently pending changes to a stream.
    pub(crate) fn apply_point(&self, stream_ref: StreamRef) -> ApplyPoint {
        ApplyPoint::Entry { slot: stream_ref.slot, index: self.stream(stream_ref).last_index() }
    }

    /// Returns the apply point after which the stream's ID may be sent to a client. Only a pending creation has to
    /// wait: until it is durable, its ID may still be assigned to another stream.
    pub(crate) fn creation_apply_point(&self, stream_ref: StreamRef) -> ApplyPoint {
        match self.stream(stream_ref).status() {
            PendingStatus::Creating => planted!(self.apply_point(stream_ref), OpenedEarly => ApplyPoint::Immediate),
            PendingStatus::Active
            | PendingStatus::DeletePending
            | PendingStatus::CreateAndDeletePending
            | PendingStatus::Deleting => ApplyPoint::Immediate,
        }
    }

    /// Returns the apply point of an entry of the metadata group.
    pub(crate) fn metadata_apply_point(&self, index: u64) -> ApplyPoint {
        ApplyPoint::Entry { slot: self.metadata_slot(), index }
    }
}

/// Merges the name-ordered stream lists of several groups into one page. Also returns whether more streams follow.
pub(crate) fn merge_lists<'a>(
    lists: impl Iterator<Item = impl Iterator<Item = &'a Stream>>,
    limit: usize,
) -> (Vec<StreamInfo>, bool) {
    let mut lists: Vec<_> = lists.map(Iterator::peekable).collect();
    let mut page = Vec::new();
    while page.len() < limit {
        let heads = lists.iter_mut().enumerate().filter_map(|(at, list)| Some((list.peek()?.name.as_str(), at)));
        let Some((_, first)) = heads.min() else { return (page, false) };
        page.extend(lists[first].next().map(Stream::info));
    }
    let has_more = lists.iter_mut().any(|list| list.peek().is_some());
    (page, has_more)
}

pub(crate) fn not_found(target: &Target) -> Failure {
    Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into()
}

pub(crate) fn stream_deleting(target: &Target) -> Failure {
    Rejected::StreamDeleting(target.basin.clone(), target.stream.clone()).into()
}

fn is_restoring(stream: &Stream) -> bool {
    stream.config.is_restoring && stream.lifecycle == Lifecycle::Active
}

fn being_restored(Target { basin, stream, .. }: &Target) -> Failure {
    let advice = "wait until the restore has finished, or run its command again if it was interrupted";
    Rejected::Invalid(format!("stream `{stream}` in basin `{basin}` is being restored from a backup; {advice}")).into()
}
