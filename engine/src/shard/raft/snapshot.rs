//! Snapshot install, for a replica that needs entries that no leader retains any more.
//!
//! The replica fetches the group's applied state row by row, along with the records that it lacks. The group keeps
//! accepting writes, so the snapshot is fuzzy: its rows are current to different entries, as in a checkpoint. As in
//! recovery, a later entry changes only the rows that do not reflect it yet ([`Group::should_apply`]).
//!
//! ```text
//! snapshot needed -> the chunk list, page by page
//!   -> each page of rows: fetch records -> moved frames in the log -> durable -> indexed -> install the rows
//!   -> checkpoint committed -> Raft resumes after the entry that the source had applied when the snapshot started
//! ```
//!
//! From the first row until that checkpoint is committed, the group's local log is ignored and the replica cannot lead.
//! Every missing entry is on a quorum that excludes this replica, so every possible leader has it. A crash loses the
//! progress since the last checkpoint.
//!
//! If the disk fills up, the install processes the remaining rows without their records, which still applies the
//! source's trims and deletions. It then suspends the group in the state that a crash would leave, and continues with
//! the next group, whose dead records may be what fills the log. An install is also suspended if it has no
//! source, or if no source has some of its records.
//!
//! A new replica starts in that state too, with nothing. See docs/contributors/design/replication.md#snapshots and
//! docs/contributors/design/placement.md#membership.

mod diagnostics;
pub(crate) mod fetcher;
pub(crate) mod response;
mod schedule;
pub(super) mod source;
mod suspend;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{GroupId, NodeId, StreamId};
use replication::membership::Configuration;
use tiering::IndexedChunkList;

use crate::event::{Effect, Effects, Now, PeerMessage, TokenChange};
use crate::format::checkpoint::GroupRow;
use crate::format::frame::FrameHeader;
use crate::format::peer::{SnapshotCursor, SnapshotMessage};
use crate::log::{Lsn, SegmentNo};
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::checkpoint::rows::PAGE_SLOTS;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::{Group, GroupLog, UNPLACED};
use crate::shard::groups::pending_records::Run;
use crate::shard::groups::step::Step;
use crate::shard::groups::tiered::TieredState;
use crate::shard::groups::{ApplyEffects, Groups, IndexingParams};
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::log::decode::batch_op;
use crate::shard::raft::Replicator;
use crate::shard::raft::disk_pressure::has_space_to_replicate;
use crate::shard::raft::snapshot::fetcher::{Fetcher, MissingRecords};
use crate::shard::raft::snapshot::schedule::MovePace;
use crate::shard::raft::snapshot::source::SnapshotSource;
use crate::shard::raft::snapshot::suspend::Suspension;
use crate::shard::step_budget::APPLY_COST;
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::state::Stream;
use crate::stream::table::slot_of;

/// The snapshot that this shard is installing, and the snapshot requests of other replicas that it is serving.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    install: Option<SnapshotInstall>,
    source: SnapshotSource,
    /// Segments from which an install has released records since the last checkpoint started. No log entry records the
    /// release, so recovery would still expect these segments.
    pinned: BTreeSet<SegmentNo>,
    /// Like `pinned`, for earlier releases, until a checkpoint that reflects them is committed.
    pinned_before: Vec<SegmentNo>,
    /// True if an install was suspended and a checkpoint would free space.
    needs_checkpoint: bool,
    /// The last install that was suspended. Cleared once no incomplete group has a leader.
    suspended: Option<Suspension>,
    pace: MovePace,
    /// The time at which an install last received missing records, or finished a row at its first attempt.
    advanced_us: Option<u64>,
}

/// A snapshot install in progress. A shard installs one group at a time.
#[derive(Debug)]
struct SnapshotInstall {
    slot: GroupSlot,
    /// The replica that requests are sent to.
    source: NodeId,
    /// The rows that were requested, if any.
    requested: Option<SnapshotCursor>,
    /// When to repeat the outstanding requests, unless a response arrives first.
    retry_at_us: u64,
    /// The pages of the chunk list that have arrived, and the consecutive timeouts of the request for the next one.
    chunks: IndexedChunkList,
    page_timeouts: u32,
    /// The number of consecutive responses that made no progress.
    stalled_count: u32,
    /// The latest records that a source did not have, and the number of consecutive requests for them.
    unavailable: Option<((StreamId, u64), u32)>,
    /// The index and term of the last entry that the source had applied when the snapshot started.
    snapshot_point: (u64, u64),
    /// The LSN before which all of the group's earlier log entries lie, or [`UNPLACED`] if some are in the open extent.
    log_start: Lsn,
    /// Received rows, each with the entry index that it is current to.
    rows: VecDeque<(u64, Box<Stream>)>,
    /// The records that those rows lack.
    fetcher: Fetcher,
    /// True once the records of those rows have been requested.
    is_fetched: bool,
    /// The cursor of the next page of rows.
    next: Option<SnapshotCursor>,
    /// Received frames that wait for space in the open extent.
    frames: VecDeque<(FrameHeader, Bytes)>,
    /// Frames written to the log but not yet durable, each with the LSN of its extent. The flag is true if the
    /// frame and its predecessor are both indivisible.
    written: VecDeque<(Lsn, BatchOp, bool)>,
    /// True if the last frame that was written is indivisible.
    wrote_indivisible: bool,
    state: InstallPhase,
    /// The time since which records are skipped for lack of space.
    no_space_since_us: Option<u64>,
    /// The time since which the install waits without any response.
    silent_since_us: Option<u64>,
}

/// The phase of a snapshot install.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstallPhase {
    /// Rows or records are still being transferred.
    Transferring,
    /// The transfer is complete and a checkpoint must be started.
    Complete,
    /// The checkpoint is being written.
    Checkpointing,
    /// The checkpoint is committed.
    Durable,
}

impl Snapshots {
    /// Returns true if a snapshot of `group` is being installed, so that its local log is ignored.
    pub(crate) fn is_installing_group(&self, slot: GroupSlot) -> bool {
        self.install.as_ref().is_some_and(|install| install.slot == slot)
    }

    /// Returns the group whose snapshot is completely transferred, while its install is still in progress.
    pub(crate) fn completed_group(&self) -> Option<GroupSlot> {
        self.install.as_ref().filter(|install| install.state != InstallPhase::Transferring).map(|install| install.slot)
    }

    /// Returns the group whose snapshot is being installed.
    pub(crate) fn installing_group(&self) -> Option<GroupSlot> {
        self.install.as_ref().map(|install| install.slot)
    }

    /// Returns true if any snapshot is being installed.
    pub(crate) const fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Returns true if an install is waiting for a checkpoint.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.needs_checkpoint || self.install.as_ref().is_some_and(|install| install.state == InstallPhase::Complete)
    }

    /// Returns true if an install is waiting for its first page, which it rejects while a checkpoint is in progress.
    pub(crate) fn is_starting(&self) -> bool {
        self.install.as_ref().is_some_and(|install| matches!(install.requested, Some(SnapshotCursor::Chunks { .. })))
    }

    /// Returns true if a group is incomplete for lack of space.
    pub(crate) const fn is_out_of_space(&self) -> bool {
        matches!(self.suspended, Some(Suspension { lacks_space: true, .. }))
    }

    /// Abandons the install of a group, and the responses for it.
    pub(super) fn remove_group(&mut self, group: &Group, effects: &mut Effects) {
        self.install.take_if(|install| install.slot == group.slot);
        self.suspended.take_if(|suspension| suspension.group == group.id);
        self.source.remove_group(group.slot, effects);
    }

    /// Records the start of a checkpoint, which will include everything installed so far.
    pub(crate) fn begin_saving(&mut self) {
        self.pinned_before.extend(std::mem::take(&mut self.pinned));
        self.needs_checkpoint = false;
    }

    /// Records that the install has finished a row.
    pub(super) fn record_progress(&mut self, now_us: u64) {
        self.install.iter_mut().for_each(|install| install.stalled_count = 0);
        // An install that cannot get or store its records passes over the same rows after each suspension.
        if self.suspended.is_none() {
            self.advanced_us = Some(now_us);
        }
    }

    /// Returns true if repeated requests found no replica that is as far along as the local state.
    pub(crate) fn is_stuck(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.stalled_count >= STALLED_MAX)
    }

    /// Moves the install to phase `to` if it is in phase `from`. Called when a checkpoint starts, commits or fails.
    pub(crate) fn transition(&mut self, from: InstallPhase, to: InstallPhase) {
        if let Some(install) = self.install.as_mut().filter(|install| install.state == from) {
            install.state = to;
        }
    }

    /// Assigns `lsn` to the open extent, which holds the most recently written frames.
    pub(crate) fn on_extent_sealed(&mut self, lsn: Lsn) {
        let Some(install) = &mut self.install else { return };
        if install.log_start == UNPLACED {
            install.log_start = lsn.plus(1);
        }
        install.written.iter_mut().rev().take_while(|(at, ..)| *at == UNPLACED).for_each(|(at, ..)| *at = lsn);
    }
}

impl SnapshotInstall {
    fn new(slot: GroupSlot, source: NodeId) -> Self {
        Self {
            slot,
            source,
            requested: Some(SnapshotCursor::FIRST_PAGE),
            retry_at_us: 0,
            chunks: IndexedChunkList::default(),
            page_timeouts: 0,
            stalled_count: 0,
            unavailable: None,
            snapshot_point: (0, 0),
            log_start: Lsn(0),
            rows: VecDeque::new(),
            fetcher: Fetcher::new(),
            is_fetched: false,
            next: None,
            frames: VecDeque::new(),
            written: VecDeque::new(),
            wrote_indivisible: false,
            state: InstallPhase::Transferring,
            no_space_since_us: None,
            silent_since_us: None,
        }
    }

    /// Discards the current page because `row` does not match the local stream, and requests rows again from its slot
    /// after a pause.
    fn refetch_rows(&mut self, now: Now, row: StreamId) {
        self.rows.clear();
        self.requested = Some(SnapshotCursor::Streams(slot_of(row).into()));
        self.retry_at_us = now.mono_us + PAUSE_US;
        self.stalled_count += 1;
    }

    /// Requests the group's row and chunk list again. Streams that were copied stay where they are newer.
    fn restart(&mut self) {
        self.requested = Some(SnapshotCursor::FIRST_PAGE);
        self.chunks = IndexedChunkList::default();
        self.page_timeouts = 0;
    }

    /// Returns true if rows from this cursor are the response to the outstanding request.
    fn awaits(&self, from: &SnapshotCursor) -> bool {
        self.requested.as_ref() == Some(from)
    }

    /// Prepares to repeat the outstanding requests, at the replica `next` where possible.
    fn time_out(&mut self, next: NodeId) {
        if matches!(self.requested, Some(SnapshotCursor::Chunks { position: 1.., .. })) {
            // Only the sender of the first page has this version of the chunk list.
            self.page_timeouts += 1;
            if self.page_timeouts >= STALLED_MAX {
                self.restart();
            }
        } else if self.retry_at_us > 0 {
            self.source = next;
        }
        if self.fetcher.is_waiting() {
            self.fetcher.time_out();
        }
    }
}

/// The next thing to do in a snapshot install.
pub(crate) enum InstallStep {
    /// Nothing can be done now.
    Wait,
    /// The install was suspended for lack of log space.
    Suspended,
    /// The snapshot is durable, and Raft resumes from it.
    Finished,
    /// A row that is current to entry `as_of` is next. `is_fetched` is true if the page's records were requested.
    Row { slot: GroupSlot, as_of: u64, row: Box<Stream>, is_fetched: bool },
}

/// A response of the snapshot's source that lets the install advance.
#[allow(clippy::large_enum_variant)]
pub(crate) enum SnapshotResponse {
    /// Records, which are now queued for the log.
    Records,
    /// The page of rows that starts at `from` and is current to entry `as_of`.
    Page { slot: GroupSlot, from: SnapshotCursor, as_of: u64, page: SnapshotPage },
}

impl Replicator {
    /// Handles the commit of a checkpoint, which includes everything installed before it started.
    pub(crate) fn on_snapshot_checkpointed(&mut self, log: &mut Log, groups: &mut Groups, indexer: &mut Indexer) {
        indexer.on_checkpoint_saved();
        for segment in std::mem::take(&mut self.snapshots.pinned_before) {
            log.release_segment(log.geometry().start(segment));
        }
        // From now on, recovery also ignores the old log entries of incomplete groups.
        groups.iter_mut().filter(|group| group.is_partial).for_each(|group| group.revivable = None);
    }

    fn request_snapshot_rows(&mut self, step: &mut Step<'_>, requested: SnapshotCursor) {
        let Some(install) = &mut self.snapshots.install else { return };
        let source = install.source;
        let slot = install.slot;
        install.requested = Some(requested.clone());
        install.retry_at_us = step.now.mono_us + REQUEST_TIMEOUT_US;
        send_snapshot_message(
            step.groups,
            source,
            slot,
            SnapshotMessage::FetchRows(requested),
            Vec::new(),
            step.effects,
        );
    }

    /// Fills the window of requests for records. Frames that wait for the disk hold it back (backpressure).
    pub(crate) fn request_records(&mut self, step: &mut Step<'_>) {
        while let Some(install) = self.snapshots.install.as_mut().filter(|install| install.frames.is_empty())
            && self.snapshots.pace.allows(&step.groups[install.slot], step.now)
            && let Some(ranges) = install.fetcher.next_request(step.now.mono_us)
        {
            install.retry_at_us = step.now.mono_us + REQUEST_TIMEOUT_US;
            let source = install.source;
            let slot = install.slot;
            send_snapshot_message(
                step.groups,
                source,
                slot,
                SnapshotMessage::FetchRanges(ranges),
                Vec::new(),
                step.effects,
            );
        }
    }

    /// Takes the next row to install. When a page has no rows left, requests the next one or ends the transfer.
    pub(crate) fn next_install_step(&mut self, step: &mut Step<'_>) -> InstallStep {
        let Some(install) = &mut self.snapshots.install else { return InstallStep::Wait };
        let slot = install.slot;
        let is_fetched = install.is_fetched;
        let is_receiving = install.requested.is_some() || install.fetcher.missing_count() > 0;
        match install.state {
            InstallPhase::Transferring if is_receiving || !install.frames.is_empty() || !install.written.is_empty() => {
                return InstallStep::Wait;
            }
            InstallPhase::Transferring => {}
            InstallPhase::Complete | InstallPhase::Checkpointing => return InstallStep::Wait,
            InstallPhase::Durable => {
                self.resume_from_snapshot(step, slot);
                return InstallStep::Finished;
            }
        }
        if let Some((as_of, row)) = install.rows.pop_front() {
            return InstallStep::Row { slot, as_of, row, is_fetched };
        }
        match (install.next.take(), install.no_space_since_us) {
            (Some(next), _) => self.request_snapshot_rows(step, next),
            (None, Some(since_us)) => {
                self.suspend_for_space(step, slot, since_us);
                return InstallStep::Suspended;
            }
            (None, None) => self.finish_snapshot_transfer(step, slot),
        }
        InstallStep::Wait
    }

    /// Drops the rest of the page and requests it again, starting at `row`.
    pub(crate) fn refetch_rows(&mut self, now: Now, row: StreamId) {
        self.snapshots.install.as_mut().expect("an install is in progress").refetch_rows(now, row);
    }

    /// Takes the remaining rows of the current page.
    pub(crate) fn take_snapshot_rows(&mut self) -> Option<VecDeque<(u64, Box<Stream>)>> {
        self.snapshots.install.as_mut().map(|install| std::mem::take(&mut install.rows))
    }

    /// Puts the rows of the current page back, and queues the `missing` records of their streams for fetching.
    pub(crate) fn fetch_missing_records(
        &mut self,
        log: &Log,
        now: Now,
        rows: VecDeque<(u64, Box<Stream>)>,
        missing: Vec<(StreamId, MissingRecords)>,
    ) {
        let has_space = self.has_space_for_snapshot(log, now);
        let Some(install) = &mut self.snapshots.install else { return };
        missing.into_iter().filter(|_| has_space).for_each(|(id, records)| install.fetcher.add(id, records));
        install.rows = rows;
        install.is_fetched = true;
    }

    /// Returns true if the install may store records. Once it has skipped any, it skips all the rest.
    pub(crate) fn has_space_for_snapshot(&mut self, log: &Log, now: Now) -> bool {
        let has_log = has_space_to_replicate(log, self.persist_queue_bytes);
        let Some(install) = &mut self.snapshots.install else { return false };
        if !has_log {
            install.no_space_since_us.get_or_insert(now.mono_us);
            install.frames.clear();
            install.fetcher.clear();
        }
        install.no_space_since_us.is_none()
    }

    /// Validates a response of the snapshot's source. Returns `None` if it does not let the install advance.
    pub(crate) fn accept_snapshot_response(
        &mut self,
        step: &mut Step<'_>,
        checkpointer: &Checkpointer,
        sender: NodeId,
        message: SnapshotMessage,
        frames: &Bytes,
    ) -> Option<SnapshotResponse> {
        let install = self.snapshots.install.as_mut()?;
        let slot = install.slot;
        install.silent_since_us = None;
        self.per_group[slot].copied_bytes += frames.len() as u64;
        self.snapshots.pace.charge(&step.groups[slot], step.now, frames.len());
        match message {
            SnapshotMessage::Rows { from, next, applied_index, pieces } if install.awaits(&from) => {
                let page = SnapshotPage::decode(&pieces, step.groups[slot].id).ok()?;
                install.page_timeouts = 0;
                self.per_group[slot].copied_bytes += pieces.len() as u64;
                if let Some(next @ SnapshotCursor::Chunks { .. }) = next {
                    install.chunks.extend(page.chunks);
                    install.source = sender;
                    self.request_snapshot_rows(step, next);
                    return None;
                }
                // The snapshot starts when the last page of the chunk list arrives.
                let from = if matches!(from, SnapshotCursor::Chunks { .. }) { SnapshotCursor::Start } else { from };
                // Reject the page if its sender is behind the previous source or the entry that added this replica, or
                // if a running checkpoint treats the group as complete.
                let added_at = step.groups[slot].replica.member_state().id.added_at();
                let is_stale = match from {
                    SnapshotCursor::Start | SnapshotCursor::Chunks { .. } => {
                        checkpointer.is_in_progress() || applied_index < added_at
                    }
                    SnapshotCursor::Basins(Some(_)) | SnapshotCursor::Tokens(_) => {
                        applied_index < step.groups[slot].basins_as_of
                    }
                    SnapshotCursor::Keys(_)
                    | SnapshotCursor::KeyedRows(_)
                    | SnapshotCursor::Basins(None)
                    | SnapshotCursor::Streams(_) => applied_index < install.snapshot_point.0,
                };
                // Recovery treats entries up to any row's index as committed. Reject rows from a newer term, so that a
                // deposed leader cannot supply such entries later.
                let term = step.groups[slot].replica.term();
                if is_stale || page.group.as_ref().is_some_and(|row| row.hard_state.term > term) {
                    install.retry_at_us = step.now.mono_us + PAUSE_US;
                    install.stalled_count += 1;
                    if install.stalled_count >= STALLED_MAX && from != SnapshotCursor::Start {
                        // The replica that was further along is gone.
                        install.restart();
                    }
                    return None;
                }
                install.requested = None;
                install.next = next;
                return Some(SnapshotResponse::Page { slot, from, as_of: applied_index, page });
            }
            SnapshotMessage::Ranges { first, unavailable, applied_index, term } => {
                // As for rows, recovery may treat the entries up to this index as committed.
                if term > step.groups[slot].replica.term() {
                    return None;
                }
                self.receive_snapshot_records(step, first, &unavailable, applied_index, frames)?
            }
            SnapshotMessage::FetchRows(_)
            | SnapshotMessage::Rows { .. }
            | SnapshotMessage::FetchRecords(..)
            | SnapshotMessage::Records(..)
            | SnapshotMessage::FetchRanges(_) => return None,
        }
        Some(SnapshotResponse::Records)
    }

    /// Queues the frames of a response for the log. Returns `None` if they are unexpected or corrupt.
    fn receive_snapshot_records(
        &mut self,
        step: &mut Step<'_>,
        first: (StreamId, u64),
        unavailable: &[(StreamId, u64)],
        as_of: u64,
        frames: &Bytes,
    ) -> Option<()> {
        let install = self.snapshots.install.as_mut().filter(|install| install.fetcher.missing_count() > 0)?;
        let now = step.now;
        let group = &mut step.groups[install.slot];
        let frames = install.fetcher.take_frames(group.id, frames)?;
        if frames.iter().any(|(header, _)| header.is_gap()) {
            // Until this replica has applied the trim behind a gap, its readers would skip the records unnoticed.
            group.rows_as_of = group.rows_as_of.max(as_of);
        }
        install.fetcher.complete(now.mono_us, first, unavailable);
        if !frames.is_empty() {
            self.snapshots.advanced_us = Some(now.mono_us);
            install.stalled_count = 0;
            install.retry_at_us = now.mono_us + REQUEST_TIMEOUT_US;
        }
        install.frames.extend(frames);
        Some(())
    }

    /// Applies the parts of a page that have no records, and queues the stream rows.
    ///
    /// Returns the operations that the caller must apply, or `None` if the snapshot is not needed.
    pub(crate) fn apply_snapshot_page(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        from: &SnapshotCursor,
        as_of: u64,
        page: SnapshotPage,
    ) -> Option<Vec<ControlOp>> {
        let mut ops = Vec::new();
        let applied_index = step.groups[slot].applied_index;
        if *from == SnapshotCursor::Start
            && page.group.as_ref().is_some_and(|group| group.applied_index > applied_index)
        {
            // Discard the unapplied log. Every possible leader has all committed entries, and this replica does not
            // vote for a candidate that lacks them. This cannot happen earlier, because a checkpoint that treats the
            // group as complete needs the entries. Some of them may be committed, but this replica will never learn
            // that.
            self.discard_unapplied(step, slot);
        }
        let install = self.snapshots.install.as_mut().expect("the rows were requested by the current install");
        let Group { replica, applied, applied_index, rows_as_of, basins_as_of, is_partial, .. } =
            &mut step.groups[slot];
        if *from != SnapshotCursor::Start {
            // The next source may be less far along.
            *rows_as_of = (*rows_as_of).max(as_of);
        }
        match from {
            SnapshotCursor::Start | SnapshotCursor::Chunks { .. } => {
                // An incomplete group accepts any leader's snapshot. That leader may need this replica to make
                // progress, and its log has whatever is newer here.
                let is_useful = |group: &GroupRow| group.applied_index > *applied_index || *is_partial;
                let Some(group) = page.group.filter(is_useful) else {
                    // The current leader is not ahead and may need this replica. It will signal again if a snapshot is
                    // needed.
                    self.snapshots.install = None;
                    return None;
                };
                let initial_members = || Configuration::of_initial_members(&step.cx.config.membership.initial_members);
                replica.begin_snapshot(group.member.map_or_else(initial_members, |source| source.state.configuration));
                *is_partial = true;
                step.cx.has_replica_news = true;
                install.log_start = if step.log.writer().has_frames() { UNPLACED } else { step.log.writer().end() };
                install.snapshot_point = (group.applied_index, group.applied_term);
                install.chunks.extend(page.chunks);
                applied.tiered = TieredState { up_to: page.tiered_up_to, chunks: std::mem::take(&mut install.chunks) };
                applied.lineage = group.lineage;
                applied.streams.skip_generations(group.generation);
                let dropped = applied.streams.merge_dropped(&group.dropped, &group.dropped_ranges);
                ops.extend(dropped.into_iter().map(|basin| ControlOp::DropBasin { basin }));
                applied.keys.restart_at(0);
                if !applied.keyed_rows.is_empty() && !matches!(install.next, Some(SnapshotCursor::Keys(_))) {
                    // The local rows must be replaced even if the source has none.
                    install.next = Some(SnapshotCursor::KeyedRows(None));
                }
            }
            SnapshotCursor::Keys(_) => page.keys.into_iter().for_each(|keys| applied.keys.install(keys)),
            SnapshotCursor::KeyedRows(after) => {
                let last =
                    if let Some(SnapshotCursor::KeyedRows(last)) = &install.next { last.as_deref() } else { None };
                let (changes, cut) = applied.keyed_rows.changes_to_match(after.as_deref(), last, page.keyed_rows);
                if cut.is_some() {
                    install.next = Some(SnapshotCursor::KeyedRows(cut));
                }
                ops.push(ControlOp::ChangeRows(planted!(changes, KeyedRowsNotInSnapshot => Vec::new())));
            }
            SnapshotCursor::Basins(after) => {
                if after.is_none() {
                    *basins_as_of = as_of;
                }
                applied.metadata.skip_ids(page.last_basin_id);
                let last = if let Some(SnapshotCursor::Basins(last)) = &install.next { last.as_ref() } else { None };
                let local = applied.metadata.after(after.as_ref()).map(|basin| &basin.info.name);
                let deleted = deleted_keys(local, last, page.basins.iter().map(|(info, _)| &info.name));
                ops.extend(deleted.into_iter().map(|name| ControlOp::PurgeBasin { name }));
                let put = |(info, request_key)| ControlOp::PutBasin { info: Arc::new(info), request_key };
                ops.extend(page.basins.into_iter().map(put));
            }
            SnapshotCursor::Tokens(after) => {
                let last = if let Some(SnapshotCursor::Tokens(last)) = &install.next { last.as_ref() } else { None };
                let local = applied.tokens.after(after.as_ref()).map(|token| &token.id);
                let deleted = deleted_keys(local, last, page.tokens.iter().flat_map(TokenChange::ids));
                ops.extend(deleted.into_iter().map(|id| ControlOp::ChangeToken(TokenChange::Removed(id))));
                ops.extend(page.tokens.into_iter().map(ControlOp::ChangeToken));
            }
            SnapshotCursor::Streams(start) => {
                let start = usize::try_from(*start).unwrap_or(usize::MAX);
                let end = match install.next {
                    Some(SnapshotCursor::Streams(next)) => usize::try_from(next).unwrap_or(usize::MAX),
                    _ => start.saturating_add(PAGE_SLOTS),
                };
                let ids: BTreeSet<StreamId> = page.rows.iter().map(|(_, row)| row.id).collect();
                let deleted: Vec<_> =
                    applied.streams.streams_in_slots(start..end).map(|(_, stream)| stream.id).collect();
                if install.next.is_none() && end < applied.streams.slots_count() {
                    install.next = Some(SnapshotCursor::Streams(end as u64));
                }
                install.rows = page.rows.into();
                install.is_fetched = false;
                for id in deleted.into_iter().filter(|id| !ids.contains(id)) {
                    ops.push(ControlOp::PurgeStream { id });
                }
            }
        }
        Some(ops)
    }

    /// Keeps the segments of the entries that a snapshot removed until a checkpoint no longer refers to them.
    pub(crate) fn pin_released(&mut self, log: &mut Log, indexer: &mut Indexer, op: &ControlOp, change: &ApplyEffects) {
        for entry in &change.released {
            if matches!(op, ControlOp::PurgeStream { .. }) {
                indexer.record_discard(log.geometry().segment(entry.lsn));
            }
            if self.snapshots.pinned.insert(log.geometry().segment(entry.lsn)) {
                log.retain_segment(entry.lsn);
            }
        }
    }

    /// Copies the next received frame into the open extent, which must have space for it.
    pub(crate) fn write_snapshot_frame(&mut self, log: &mut Log) {
        let Some(install) = &mut self.snapshots.install else { return };
        let Some((header, payload)) = install.frames.pop_front() else { return };
        let put = log.put_frame(header, &payload);
        let op = batch_op(&put.header, &payload, put.offset as usize).expect("the frame was validated on receipt");
        let follows_indivisible = std::mem::replace(&mut install.wrote_indivisible, header.is_indivisible());
        install.written.push_back((UNPLACED, op, follows_indivisible && header.is_indivisible()));
        log.count_ops(1);
    }

    /// Returns the payload size of the next received frame that waits for the log.
    pub(crate) fn next_snapshot_frame_bytes(&self) -> Option<usize> {
        let frames = self.snapshots.install.as_ref().and_then(|install| install.frames.front());
        frames.map(|(_, payload)| payload.len())
    }

    /// Applies the next received frame, if its extent starts at or before `lsn`.
    pub(crate) fn apply_snapshot_frame(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        lsn: Lsn,
    ) -> Option<(GroupId, ApplyEffects)> {
        let install = self.snapshots.install.as_mut()?;
        let slot = install.slot;
        if install.written.front().is_none_or(|(extent, ..)| *extent > lsn) {
            return None;
        }
        let (extent, op, may_share_entry) = install.written.pop_front()?;
        let frame_lsn = extent.plus(op.offset.into());
        let stream =
            step.groups[slot].applied.streams.get_mut(op.stream).expect("a stream with received records exists");
        // The stream is empty if an indivisible frame starts before its tail, which is then the trim point.
        stream.tail.seq_num = stream.tail.seq_num.min(op.first.seq_num);
        // The source merges small plain frames. Others share an index entry, but only if no stale frame lies between.
        let shares_entry = may_share_entry && stream.index.entries().last().is_some_and(|last| last.end() == frame_lsn);
        let indexing = IndexingParams {
            geometry: step.log.geometry(),
            window_bytes: if shares_entry { indexer.window_bytes(&step.cx.config) } else { 0 },
            indexed_through: indexer.tables().indexed_through(),
        };
        let group = step.groups[slot].id;
        let index = step.groups[slot].applied_index;
        let change = step.groups.apply_batch(slot, index, &op, frame_lsn, indexing);
        step.cx.work.add(APPLY_COST);
        let segment = step.log.geometry().segment(extent);
        indexer.record_snapshot_write(segment);
        step.groups
            .record_installed(slot, Run { start: frame_lsn, segment, last_entry: None, since_us: step.now.mono_us });
        Some((group, change))
    }

    /// Completes the transfer once all rows and records are installed.
    fn finish_snapshot_transfer(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let Some(install) = &mut self.snapshots.install else { return };
        let group = &mut step.groups[slot];
        // After a crash, the log must not continue before `log_start`, where replay would ignore the new entries.
        let awaits_log = install.log_start > step.log.applied_end() && !step.log.writer().is_idle();
        // A term must be in the hard state before its entries are applied. The leader's next message will advance it.
        if group.replica.term() < install.snapshot_point.1 || awaits_log {
            return;
        }
        assert!(group.log.is_empty(), "a group accepts no entries while it installs a snapshot");
        assert!(group.is_partial, "only a snapshot whose first page has arrived can complete");
        install.state = planted!(InstallPhase::Complete, SnapshotNotCheckpointed => InstallPhase::Durable);
        group.applied_index = install.snapshot_point.0;
        group.applied_term = install.snapshot_point.1;
        group.log_start = install.log_start;
        group.is_partial = false;
        group.publish_map(step.effects);
        group.log = GroupLog::default();
        // The group's existing log entries are obsolete.
        step.log.mark_orphaned(slot);
        self.abandon_outcome_queries(step.now, slot, step.effects);
    }

    /// Resumes Raft from a checkpointed snapshot. Earlier log entries are no longer needed.
    fn resume_from_snapshot(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let has_pending_persist = self.has_queued_persist(slot) || step.log.has_pending_persist(slot);
        if has_pending_persist {
            return;
        }
        let group = &mut step.groups[slot];
        let applied_index = group.applied_index;
        let applied_term = group.applied_term;
        let snapshot_point = self.snapshots.install.as_ref().map(|install| install.snapshot_point);
        assert_eq!(snapshot_point, Some((applied_index, applied_term)), "Raft resumes exactly where the snapshot ends");
        group.set_replica(group.replica.after_snapshot(applied_index, applied_term));
        group.committed = applied_index;
        step.cx.stats.snapshots_installed_total += 1;
        step.cx.has_replica_news = true;
        self.snapshots.install = None;
    }
}

fn send_snapshot_message(
    groups: &Groups,
    to: NodeId,
    slot: GroupSlot,
    message: SnapshotMessage,
    frames: Vec<Bytes>,
    effects: &mut Effects,
) {
    let message = PeerMessage::Snapshot(message);
    effects.push(Effect::SendPeer { to, group: groups[slot].id, message, frames, is_bulk: false });
}

/// Returns the local keys up to `last` that are not in the received page, and so have been deleted.
fn deleted_keys<'a, K: Ord + Clone + 'a>(
    local: impl Iterator<Item = &'a K>,
    last: Option<&K>,
    received: impl Iterator<Item = &'a K>,
) -> Vec<K> {
    let received: BTreeSet<&K> = received.collect();
    local
        .take_while(|key| last.is_none_or(|last| *key <= last))
        .filter(|key| !received.contains(key))
        .cloned()
        .collect()
}

/// The timeout after which a request is repeated at another replica.
const REQUEST_TIMEOUT_US: u64 = 500_000;
/// The number of responses without progress after which the install stops waiting for a replica that is further along.
const STALLED_MAX: u32 = 4;
/// The delay before retrying when the state is expected to change soon.
const PAUSE_US: u64 = 100_000;
