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
//! the next group, whose dead records may be what fills the log.
//!
//! See ADR 0016 and ADR 0040.

mod fetcher;
mod response;
mod source;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{GroupId, Position, StreamId};
use replication::{HardState, RecoveredRaftState, ReplicaId};
use tiering::{Chunk, IndexedChunkList};

use self::fetcher::Fetcher;
use self::source::SnapshotSource;
use crate::event::{BasinInfo, Effect, Effects, Now, PeerMessage, TokenChange};
use crate::format::checkpoint::{GroupRow, PieceKind, next_piece};
use crate::format::codec::{Malformed, Reader};
use crate::format::frame::FrameHeader;
use crate::format::peer::{SnapshotCursor, SnapshotMessage};
use crate::log::{Lsn, SegmentNo};
use crate::shard::Shard;
use crate::shard::recovery::checkpoint::{get_basin_rows, get_rows, get_tiered, get_tokens};
use crate::shard::recovery::replay::batch_op;
use crate::shard::state::IndexingParams;
use crate::shard::state::group::{Group, GroupLog, UNPLACED};
use crate::shard::step_budget::APPLY_COST;
use crate::shard::tier::TieredState;
use crate::stream::catalog::{generation_of, slot_of};
use crate::stream::checkpoint_row::RowLayout;
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::state::Stream;

/// The snapshot that this shard is installing, and the snapshot requests of other replicas that it is serving.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    install: Option<SnapshotInstall>,
    source: SnapshotSource,
    /// The first segment with records that were installed or purged since the last checkpoint started.
    unsaved: Option<SegmentNo>,
    /// Like `unsaved`, for earlier changes, until a checkpoint that includes them is committed.
    saving: Option<SegmentNo>,
    /// Segments from which an install has released records since the last checkpoint started. No log entry records the
    /// release, so recovery would still expect these segments.
    pinned: BTreeSet<SegmentNo>,
    /// Like `pinned`, for earlier releases, until a checkpoint that reflects them is committed.
    pinned_before: Vec<SegmentNo>,
    /// True if an install was suspended and a checkpoint would free space.
    needs_checkpoint: bool,
    /// The group whose install was last suspended for lack of space, and the time at which the next install may start.
    /// Cleared once all groups are complete.
    suspended: Option<(usize, u64)>,
}

/// A snapshot install in progress. A shard installs one group at a time.
#[derive(Debug)]
struct SnapshotInstall {
    group: usize,
    /// The replica that requests are sent to.
    source: ReplicaId,
    /// The rows that were requested, if any.
    requested: Option<SnapshotCursor>,
    /// When to repeat the outstanding requests, unless a response arrives first.
    retry_at_us: u64,
    /// The pages of the chunk list that have arrived, and the consecutive timeouts of the request for the next one.
    chunks: IndexedChunkList,
    page_timeouts: u32,
    /// The number of consecutive responses that made no progress.
    stalled_count: u32,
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
    /// Frames written to the log but not yet durable, each with the LSN of its extent.
    written: VecDeque<(Lsn, BatchOp)>,
    state: InstallPhase,
    /// The time since which records are skipped for lack of space.
    no_space_since_us: Option<u64>,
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

/// The local state of a stream, compared with a received row.
enum RowStatus {
    /// The local state is at least as new as the row.
    UpToDate,
    /// The records from this sequence number on are missing.
    MissingFrom(u64),
    /// All of the row's records are present.
    Complete,
    /// The local stream is further along than the source's row.
    SourceBehind,
}

impl Snapshots {
    /// Returns true if a snapshot of `group` is being installed, so that its local log is ignored.
    pub(crate) fn is_installing_group(&self, group: usize) -> bool {
        self.install.as_ref().is_some_and(|install| install.group == group)
    }

    /// Returns true if the snapshot of `group` is fully transferred but Raft has not resumed from it yet.
    pub(crate) fn is_complete(&self, group: usize) -> bool {
        self.install
            .as_ref()
            .is_some_and(|install| install.group == group && install.state != InstallPhase::Transferring)
    }

    /// Returns true if any snapshot is being installed.
    pub(crate) const fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Returns true if an install is waiting for a checkpoint.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.needs_checkpoint || self.install.as_ref().is_some_and(|install| install.state == InstallPhase::Complete)
    }

    /// Returns true if a group is incomplete for lack of space.
    pub(crate) const fn is_out_of_space(&self) -> bool {
        self.suspended.is_some()
    }

    /// Returns true if a crash would lose track of records installed into this segment. Such a segment must not get a
    /// table yet: the records would be fetched again with different boundaries, and the rows of a stream must not
    /// overlap.
    pub(crate) fn has_unsaved_records(&self, segment: SegmentNo) -> bool {
        self.saving.into_iter().chain(self.unsaved).any(|first| first <= segment)
    }

    /// Withholds the table of a segment from which a stream was purged until a checkpoint records the purge.
    ///
    /// The purge is not in the log. After a crash the stream would come back from the previous checkpoint, and the
    /// table would lack its rows. If the same stream is then copied again, those records would count as present.
    fn record_purge(&mut self, segment: SegmentNo) {
        self.unsaved = Some(self.unsaved.map_or(segment, |first| first.min(segment)));
    }

    /// Records the start of a checkpoint, which will include everything installed so far.
    pub(crate) fn begin_saving(&mut self) {
        self.saving = self.saving.into_iter().chain(self.unsaved.take()).min();
        self.pinned_before.extend(std::mem::take(&mut self.pinned));
        self.needs_checkpoint = false;
    }

    fn record_progress(&mut self) {
        self.install.iter_mut().for_each(|install| install.stalled_count = 0);
    }

    /// Returns true if repeated requests found no replica that is as far along as the local state.
    fn is_stuck(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.stalled_count >= STALLED_MAX)
    }

    /// Moves the install to phase `to` if it is in phase `from`. Called when a checkpoint starts, commits or fails.
    pub(crate) fn transition(&mut self, from: InstallPhase, to: InstallPhase) {
        if let Some(install) = self.install.as_mut().filter(|install| install.state == from) {
            install.state = to;
        }
    }

    /// Describes the install for the simulator's diagnostics.
    pub(crate) fn debug_state(&self) -> String {
        let Some(SnapshotInstall {
            group,
            source,
            requested,
            stalled_count,
            snapshot_point,
            log_start,
            rows,
            fetcher,
            frames,
            written,
            state,
            ..
        }) = &self.install
        else {
            return "no snapshot is being installed".to_owned();
        };
        format!(
            "installing a snapshot of group {group} at {snapshot_point:?}, {state:?}, from {log_start:?}; requested {requested:?} \
             from {source:?}, {stalled_count} responses without progress; remaining: {} rows, {} incomplete streams, {} \
             queued frames, {} frames not yet durable",
            rows.len(),
            fetcher.missing_count(),
            frames.len(),
            written.len()
        )
    }

    /// Assigns `lsn` to the open extent, which holds the most recently written frames.
    pub(crate) fn on_extent_sealed(&mut self, lsn: Lsn) {
        let Some(install) = &mut self.install else { return };
        if install.log_start == UNPLACED {
            install.log_start = lsn.plus(1);
        }
        install.written.iter_mut().rev().take_while(|(at, _)| *at == UNPLACED).for_each(|(at, _)| *at = lsn);
    }
}

impl SnapshotInstall {
    fn new(group: usize, source: ReplicaId) -> Self {
        Self {
            group,
            source,
            requested: Some(SnapshotCursor::FIRST_PAGE),
            retry_at_us: 0,
            chunks: IndexedChunkList::default(),
            page_timeouts: 0,
            stalled_count: 0,
            snapshot_point: (0, 0),
            log_start: Lsn(0),
            rows: VecDeque::new(),
            fetcher: Fetcher::new(),
            is_fetched: false,
            next: None,
            frames: VecDeque::new(),
            written: VecDeque::new(),
            state: InstallPhase::Transferring,
            no_space_since_us: None,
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
        (self.requested, self.chunks, self.page_timeouts) =
            (Some(SnapshotCursor::FIRST_PAGE), IndexedChunkList::default(), 0);
    }

    /// Returns true if rows from this cursor are the response to the outstanding request.
    fn awaits(&self, from: &SnapshotCursor) -> bool {
        // A peer with protocol version 6 sends the whole chunk list instead of its first page.
        self.requested.as_ref() == Some(if *from == SnapshotCursor::Start { &SnapshotCursor::FIRST_PAGE } else { from })
    }

    /// Prepares to repeat the outstanding requests, at the replica `next` where possible.
    fn time_out(&mut self, next: ReplicaId) {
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

impl Shard {
    /// Starts installing a snapshot of a group whose leader no longer has the entries that this replica needs.
    pub(crate) fn start_snapshot_install(&mut self, at: usize, leader: ReplicaId) {
        if self.peers.snapshots.install.is_none() {
            self.peers.snapshots.install = Some(SnapshotInstall::new(at, leader));
        }
    }

    /// Repeats timed-out requests at another replica, and restarts installs that a crash interrupted.
    pub(crate) fn poll_snapshot_install(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.snapshots.install.is_none() {
            self.resume_partial_install(now);
        }
        let Some(install) = &mut self.peers.snapshots.install else { return };
        if now.mono_us >= install.retry_at_us && (install.requested.is_some() || install.fetcher.is_waiting()) {
            install.time_out(self.config.voters.next_voter(install.source));
            if let Some(requested) = install.requested.clone() {
                self.request_snapshot_rows(now, requested, effects);
            }
        }
        self.advance_install(now, effects);
    }

    /// Starts the install of the next incomplete group, once any pause has elapsed.
    fn resume_partial_install(&mut self, now: Now) {
        let (groups, voters) = (&self.state.groups, &self.config.voters);
        let (first, from_us) = self.peers.snapshots.suspended.map_or((0, 0), |(last, from_us)| (last + 1, from_us));
        match (first..groups.len()).chain(0..first).find(|at| groups[*at].is_partial) {
            Some(at) if now.mono_us >= from_us => {
                let leader = groups[at].replica.leader().filter(|leader| *leader != voters.local_id);
                self.start_snapshot_install(at, leader.unwrap_or_else(|| voters.next_voter(voters.local_id)));
            }
            Some(_) => {}
            None => self.peers.snapshots.suspended = None,
        }
    }

    /// Suspends an install that has processed all rows but had no space for some of their records.
    fn suspend_install(&mut self, now: Now, at: usize, no_space_since_us: u64) {
        let (snapshots, group) = (&mut self.peers.snapshots, &self.state.groups[at]);
        let pause_us = (SUSPEND_FACTOR * (now.mono_us - no_space_since_us)).clamp(PAUSE_US, SUSPEND_US_MAX);
        (snapshots.install, snapshots.suspended) = (None, Some((at, now.mono_us + pause_us)));
        snapshots.needs_checkpoint =
            group.revivable.is_some() || !snapshots.pinned.is_empty() || !snapshots.pinned_before.is_empty();
        if let Some(current) = self.space.current() {
            // No local stream is further along than its row.
            self.state.segment_ends.set_bound(current, at, group.rows_as_of.max(group.applied_index));
        }
        self.tier.request_check();
    }

    /// Handles the commit of a checkpoint, which includes everything installed before it started.
    pub(crate) fn on_snapshot_checkpointed(&mut self) {
        self.peers.snapshots.saving = None;
        for segment in std::mem::take(&mut self.peers.snapshots.pinned_before) {
            self.space.release(self.geometry.start(segment));
        }
        // From now on, recovery also ignores the old log entries of incomplete groups.
        self.state.groups.iter_mut().filter(|group| group.is_partial).for_each(|group| group.revivable = None);
    }

    fn request_snapshot_rows(&mut self, now: Now, requested: SnapshotCursor, effects: &mut Effects) {
        let Some(install) = &mut self.peers.snapshots.install else { return };
        let (source, group) = (install.source, install.group);
        install.requested = Some(requested.clone());
        install.retry_at_us = now.mono_us + REQUEST_TIMEOUT_US;
        self.send_snapshot_message(source, group, SnapshotMessage::FetchRows(requested), Vec::new(), effects);
    }

    /// Fills the window of requests for records. Frames that wait for the disk hold it back (backpressure).
    fn request_records(&mut self, now: Now, effects: &mut Effects) {
        while let Some(install) = self.peers.snapshots.install.as_mut().filter(|install| install.frames.is_empty())
            && let Some(ranges) = install.fetcher.next_request(now.mono_us)
        {
            install.retry_at_us = now.mono_us + REQUEST_TIMEOUT_US;
            let (source, group) = (install.source, install.group);
            self.send_snapshot_message(source, group, SnapshotMessage::FetchRanges(ranges), Vec::new(), effects);
        }
    }

    fn send_snapshot_message(
        &self,
        to: ReplicaId,
        group: usize,
        message: SnapshotMessage,
        frames: Vec<Bytes>,
        effects: &mut Effects,
    ) {
        let group = self.state.groups[group].id;
        effects.push(Effect::SendPeer { to, group, message: PeerMessage::Snapshot(message), frames });
    }

    /// Processes received rows and records until the install has to wait.
    pub(crate) fn advance_install(&mut self, now: Now, effects: &mut Effects) {
        self.write_snapshot_frames(now, effects);
        self.request_records(now, effects);
        loop {
            let Some(install) = &mut self.peers.snapshots.install else { return };
            let (group, is_fetched) = (install.group, install.is_fetched);
            let is_receiving = install.requested.is_some() || install.fetcher.missing_count() > 0;
            match install.state {
                InstallPhase::Transferring
                    if is_receiving || !install.frames.is_empty() || !install.written.is_empty() =>
                {
                    return;
                }
                InstallPhase::Transferring => {}
                InstallPhase::Complete | InstallPhase::Checkpointing => return,
                InstallPhase::Durable => return self.resume_from_snapshot(group),
            }
            let Some((as_of, row)) = install.rows.pop_front() else {
                return match (install.next.take(), install.no_space_since_us) {
                    (Some(next), _) => self.request_snapshot_rows(now, next, effects),
                    (None, Some(since_us)) => self.suspend_install(now, group, since_us),
                    (None, None) => self.finish_snapshot_transfer(now, group, effects),
                };
            };
            match self.prepare_snapshot_row(now, group, as_of, &row, effects) {
                RowStatus::UpToDate => self.peers.snapshots.record_progress(),
                RowStatus::Complete => {
                    self.install_snapshot_row(group, as_of, *row);
                    self.peers.snapshots.record_progress();
                }
                RowStatus::MissingFrom(_) if !self.has_space_for_snapshot(now) => {
                    self.peers.snapshots.record_progress()
                }
                RowStatus::MissingFrom(_) if !is_fetched => {
                    return self.fetch_records(now, group, (as_of, row), false, effects);
                }
                RowStatus::SourceBehind if self.peers.snapshots.is_stuck() => {
                    // The replica that was further along is gone, and the leader may need this replica to make
                    // progress.
                    return self.fetch_records(now, group, (as_of, row), true, effects);
                }
                // The row is outdated: the sender no longer has its stream, or is behind this replica.
                RowStatus::MissingFrom(_) | RowStatus::SourceBehind => {
                    let install = self.peers.snapshots.install.as_mut().expect("an install is in progress");
                    return install.refetch_rows(now, row.id);
                }
            }
        }
    }

    /// Requests the missing records of `first` and of all remaining rows of its page. With `purges`, streams that are
    /// newer here than their rows are copied again from the start.
    fn fetch_records(&mut self, now: Now, at: usize, first: (u64, Box<Stream>), purges: bool, effects: &mut Effects) {
        let Some(install) = &mut self.peers.snapshots.install else { return };
        let mut rows = std::mem::take(&mut install.rows);
        rows.push_front(first);
        let mut missing = Vec::new();
        for (as_of, row) in &rows {
            let mut status = self.prepare_snapshot_row(now, at, *as_of, row, effects);
            if purges && matches!(status, RowStatus::SourceBehind) {
                self.apply_snapshot_op(now, at, &ControlOp::PurgeStream { id: row.id }, effects);
                self.discard_collected_rows((self.state.groups[at].id, row.id));
                status = self.prepare_snapshot_row(now, at, *as_of, row, effects);
            }
            if let RowStatus::MissingFrom(from) = status {
                missing.push((row.id, from, row.tail));
            }
        }
        let has_space = self.has_space_for_snapshot(now);
        let Some(install) = &mut self.peers.snapshots.install else { return };
        missing.into_iter().filter(|_| has_space).for_each(|(id, from, tail)| install.fetcher.add(id, from, tail));
        (install.rows, install.is_fetched) = (rows, true);
        self.advance_install(now, effects);
    }

    /// Returns true if the install may store records. Once it has skipped any, it skips all the rest.
    fn has_space_for_snapshot(&mut self, now: Now) -> bool {
        let has_log = self.has_space_to_replicate(self.peers.persist_queue_bytes);
        let Some(install) = &mut self.peers.snapshots.install else { return false };
        if !has_log {
            install.no_space_since_us.get_or_insert(now.mono_us);
            install.frames.clear();
            install.fetcher.clear();
        }
        install.no_space_since_us.is_none()
    }

    /// Handles a response from any replica. Returns `None` if the response is of no use.
    fn on_snapshot_response(
        &mut self,
        now: Now,
        sender: ReplicaId,
        (message, frames): (SnapshotMessage, &Bytes),
        effects: &mut Effects,
    ) -> Option<()> {
        let install = self.peers.snapshots.install.as_mut()?;
        let group = install.group;
        match message {
            SnapshotMessage::Rows { from, next, applied_index, pieces } if install.awaits(&from) => {
                let page = SnapshotPage::decode(&pieces, self.state.groups[group].id).ok()?;
                install.page_timeouts = 0;
                if let Some(next @ SnapshotCursor::Chunks { .. }) = next {
                    install.chunks.extend(page.chunks);
                    install.source = sender;
                    self.request_snapshot_rows(now, next, effects);
                    return Some(());
                }
                // The snapshot starts when the last page of the chunk list arrives.
                let from = if matches!(from, SnapshotCursor::Chunks { .. }) { SnapshotCursor::Start } else { from };
                // Reject the page if its sender is behind the previous source, or if a running checkpoint treats the
                // group as complete.
                let is_stale = match from {
                    SnapshotCursor::Start | SnapshotCursor::Chunks { .. } => self.checkpoint.is_in_progress(),
                    SnapshotCursor::Basins(Some(_)) | SnapshotCursor::Tokens(_) => {
                        applied_index < self.state.groups[group].basins_as_of
                    }
                    SnapshotCursor::Basins(None) | SnapshotCursor::Streams(_) => {
                        applied_index < install.snapshot_point.0
                    }
                };
                // Recovery treats entries up to any row's index as committed. Reject rows from a newer term, so that a
                // deposed leader cannot supply such entries later.
                let term = self.state.groups[group].replica.term();
                if is_stale || page.group.as_ref().is_some_and(|row| row.hard_state.term > term) {
                    install.retry_at_us = now.mono_us + PAUSE_US;
                    install.stalled_count += 1;
                    if install.stalled_count >= STALLED_MAX && from != SnapshotCursor::Start {
                        // The replica that was further along is gone.
                        install.restart();
                    }
                    return None;
                }
                install.requested = None;
                install.next = next;
                self.apply_snapshot_page(now, group, &from, (applied_index, page), effects);
            }
            SnapshotMessage::Ranges { first, unavailable } => {
                self.receive_snapshot_records(now, first, &unavailable, frames)?
            }
            // A peer with protocol version 6 responds to the first range of a request only.
            SnapshotMessage::Records(stream, from) => {
                let unavailable = frames.is_empty().then_some((stream, from));
                self.receive_snapshot_records(now, (stream, from), unavailable.as_slice(), frames)?;
            }
            SnapshotMessage::FetchRows(_)
            | SnapshotMessage::Rows { .. }
            | SnapshotMessage::FetchRecords(..)
            | SnapshotMessage::FetchRecordsOrPlaceholders(..)
            | SnapshotMessage::FetchRanges(_) => return None,
        }
        self.advance_install(now, effects);
        Some(())
    }

    /// Queues the frames of a response for the log. Returns `None` if they are unexpected or corrupt.
    fn receive_snapshot_records(
        &mut self,
        now: Now,
        first: (StreamId, u64),
        unavailable: &[(StreamId, u64)],
        frames: &Bytes,
    ) -> Option<()> {
        let install = self.peers.snapshots.install.as_mut().filter(|install| install.fetcher.missing_count() > 0)?;
        let frames = install.fetcher.take_frames(self.state.groups[install.group].id, frames)?;
        install.fetcher.complete(now.mono_us, first, unavailable);
        if !frames.is_empty() {
            (install.stalled_count, install.retry_at_us) = (0, now.mono_us + REQUEST_TIMEOUT_US);
        }
        install.frames.extend(frames);
        Some(())
    }

    /// Applies the parts of a page that have no records, and queues the stream rows.
    fn apply_snapshot_page(
        &mut self,
        now: Now,
        at: usize,
        from: &SnapshotCursor,
        (as_of, page): (u64, SnapshotPage),
        effects: &mut Effects,
    ) {
        let mut ops = Vec::new();
        let applied_index = self.state.groups[at].applied_index;
        if *from == SnapshotCursor::Start
            && page.group.as_ref().is_some_and(|group| group.applied_index > applied_index)
        {
            // Discard the unapplied log. Every possible leader has all committed entries, and this replica does not
            // vote for a candidate that lacks them. This cannot happen earlier, because a checkpoint that treats the
            // group as complete needs the entries. Some of them may be committed, but this replica will never learn
            // that.
            self.truncate_group_log(at, applied_index + 1);
        }
        let install = self.peers.snapshots.install.as_mut().expect("the rows were requested by the current install");
        let Group { applied, applied_index, rows_as_of: rows_to, basins_as_of: basins_to, is_partial, .. } =
            &mut self.state.groups[at];
        if *from != SnapshotCursor::Start {
            // The next source may be less far along.
            *rows_to = (*rows_to).max(as_of);
        }
        match from {
            SnapshotCursor::Start | SnapshotCursor::Chunks { .. } => {
                // An incomplete group accepts any leader's snapshot. That leader may need this replica to make
                // progress, and its log has whatever is newer here.
                let is_useful = |group: &GroupRow| group.applied_index > *applied_index || *is_partial;
                let Some(group) = page.group.filter(is_useful) else {
                    // The current leader is not ahead and may need this replica. It will signal again if a snapshot is
                    // needed.
                    self.peers.snapshots.install = None;
                    return;
                };
                *is_partial = true;
                install.log_start = if self.writer.has_frames() { UNPLACED } else { self.writer.end() };
                install.snapshot_point = (group.applied_index, group.applied_term);
                install.chunks.extend(page.chunks);
                applied.tiered = TieredState { up_to: page.tiered_up_to, chunks: std::mem::take(&mut install.chunks) };
                applied.catalog.skip_generations(group.generation);
                ops.extend(group.dropped.into_iter().map(|basin| ControlOp::DropBasin { basin }));
            }
            SnapshotCursor::Basins(after) => {
                if after.is_none() {
                    *basins_to = as_of;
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
                let deleted = deleted_keys(local, last, page.tokens.iter().map(TokenChange::id));
                ops.extend(deleted.into_iter().map(|id| ControlOp::ChangeToken(TokenChange::Removed(id))));
                ops.extend(page.tokens.into_iter().map(ControlOp::ChangeToken));
            }
            SnapshotCursor::Streams(slot) => {
                let slot = usize::try_from(*slot).unwrap_or(usize::MAX);
                let end = match install.next {
                    Some(SnapshotCursor::Streams(next)) => usize::try_from(next).unwrap_or(usize::MAX),
                    _ => slot.saturating_add(PAGE_SLOTS),
                };
                let ids: BTreeSet<StreamId> = page.rows.iter().map(|(_, row)| row.id).collect();
                let deleted: Vec<_> =
                    applied.catalog.streams_in_slots(slot..end).map(|(_, stream)| stream.id).collect();
                if install.next.is_none() && end < applied.catalog.slots_count() {
                    install.next = Some(SnapshotCursor::Streams(end as u64));
                }
                (install.rows, install.is_fetched) = (page.rows.into(), false);
                for id in deleted.into_iter().filter(|id| !ids.contains(id)) {
                    ops.push(ControlOp::PurgeStream { id });
                }
            }
        }
        if *from == SnapshotCursor::Start {
            self.publish_chunks(at, effects);
        }
        for op in ops {
            self.apply_snapshot_op(now, at, &op, effects);
        }
    }

    /// Applies a synthetic operation that brings the local state in line with the snapshot.
    fn apply_snapshot_op(&mut self, now: Now, at: usize, op: &ControlOp, effects: &mut Effects) {
        let (group, index) = (self.state.groups[at].id, self.state.groups[at].applied_index);
        let change = self.state.apply_control(at, index, op);
        for entry in &change.released {
            if matches!(op, ControlOp::PurgeStream { .. }) {
                self.peers.snapshots.record_purge(self.geometry.segment(entry.lsn));
            }
            if self.peers.snapshots.pinned.insert(self.geometry.segment(entry.lsn)) {
                self.space.retain(entry.lsn);
            }
        }
        self.propagate_change(group, change, now.mono_us, effects);
    }

    /// Makes the local stream a prefix of `row`, and reports which records are still missing.
    fn prepare_snapshot_row(
        &mut self,
        now: Now,
        at: usize,
        as_of: u64,
        row: &Stream,
        effects: &mut Effects,
    ) -> RowStatus {
        let catalog = &self.state.groups[at].applied.catalog;
        let same_name = catalog.find(row.basin, &row.name).filter(|id| *id != row.id);
        // After a restart, a partly installed stream inherits its group's index, so that index does not show that the
        // stream is current.
        let is_current = |stream: &Stream| stream.as_of >= as_of && stream.as_of > self.state.groups[at].applied_index;
        if catalog.is_dropped(row.basin)
            || self.state.is_basin_deleted(row.basin)
            || same_name.is_some_and(|id| generation_of(id) > generation_of(row.id))
            || catalog.get(row.id).is_some_and(is_current)
        {
            return RowStatus::UpToDate;
        }
        let same_slot = catalog.in_slot_of(row.id).map(|stream| stream.id).filter(|id| *id != row.id);
        for id in same_name.into_iter().chain(same_slot) {
            self.apply_snapshot_op(now, at, &ControlOp::PurgeStream { id }, effects);
        }
        if self.state.groups[at].applied.catalog.get(row.id).is_some() {
            self.apply_snapshot_op(now, at, &ControlOp::TrimStream { id: row.id, up_to: row.trim_point }, effects);
        } else {
            let new = Stream::new(row.id, row.basin, row.name.clone(), row.config.clone(), row.created_ms);
            self.state.groups[at].applied.catalog.insert(new);
        }
        let stream =
            self.state.groups[at].applied.catalog.get_mut(row.id).expect("the stream exists or was just inserted");
        // The stream is not current to any entry until it is complete. After a crash, the source may be a replica that
        // is less far along.
        stream.as_of = 0;
        if stream.tail.seq_num < row.trim_point {
            // All local records are trimmed, and so are those between the local tail and the trim point.
            stream.tail = Position { seq_num: row.trim_point, timestamp: stream.tail.timestamp };
            stream.trim_point = row.trim_point;
        }
        if stream.trim_point > row.trim_point {
            // A row from a replica that is further along was partly installed earlier.
            return RowStatus::SourceBehind;
        }
        match stream.tail.seq_num.cmp(&row.tail.seq_num) {
            std::cmp::Ordering::Less => RowStatus::MissingFrom(stream.tail.seq_num),
            std::cmp::Ordering::Equal => RowStatus::Complete,
            std::cmp::Ordering::Greater => RowStatus::SourceBehind,
        }
    }

    /// Installs the remaining fields of a row whose records are all present.
    fn install_snapshot_row(&mut self, at: usize, row_index: u64, row: Stream) {
        let group = &mut self.state.groups[at];
        let config = group.applied.catalog.intern(row.config.clone());
        let stream = group.applied.catalog.get_mut(row.id).expect("a stream with installed records exists");
        let index = std::mem::take(&mut stream.index);
        let as_of = planted!(row_index, SnapshotRowReapplied => 0);
        let (deadline_s, attended_s) = (stream.deadline_s, stream.last_tailed_s);
        *stream = Stream { index, config, deadline_s, last_tailed_s: attended_s, as_of, ..row };
        let id = stream.id;
        group.applied.catalog.refresh_deadline(id);
        group.rows_as_of = group.rows_as_of.max(row_index);
    }

    /// Writes received frames to the open extent, as far as space allows.
    pub(crate) fn write_snapshot_frames(&mut self, now: Now, effects: &mut Effects) {
        loop {
            let frames = self.peers.snapshots.install.as_ref().and_then(|install| install.frames.front());
            let Some(bytes) = frames.map(|(_, payload)| payload.len()) else { return };
            if !self.has_space_for_snapshot(now) || !self.ensure_extent_space(now, bytes, effects) {
                return;
            }
            let Some(install) = &mut self.peers.snapshots.install else { return };
            let Some((header, payload)) = install.frames.pop_front() else { return };
            let put = self.writer.open().put_bytes(header, &payload);
            let op = batch_op(&put.header, &payload, put.offset as usize).expect("the frame was validated on receipt");
            install.written.push_back((UNPLACED, op));
            self.stage.ops_count += 1;
        }
    }

    /// Indexes the installed records in all extents up to the one at `lsn`, which are now durable.
    pub(crate) fn on_snapshot_frames_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        loop {
            let Some(install) = &mut self.peers.snapshots.install else { return };
            let at = install.group;
            if install.written.front().is_none_or(|(extent, _)| *extent > lsn) {
                break;
            }
            let Some((extent, op)) = install.written.pop_front() else { break };
            let indexing = IndexingParams {
                geometry: self.geometry,
                window_bytes: 0,
                indexed_through: self.tables.indexed_through(),
            };
            let (group, index) = (self.state.groups[at].id, self.state.groups[at].applied_index);
            let change = self.state.apply_batch(at, index, &op, extent.plus(op.offset.into()), indexing);
            self.work.add(APPLY_COST);
            self.peers.snapshots.unsaved.get_or_insert(self.geometry.segment(extent));
            self.state.segment_ends.record(self.geometry.segment(extent), at, None);
            self.propagate_change(group, change, now.mono_us, effects);
        }
        self.advance_install(now, effects);
    }

    /// Completes the transfer once all rows and records are installed.
    fn finish_snapshot_transfer(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Some(install) = &mut self.peers.snapshots.install else { return };
        let group = &mut self.state.groups[at];
        // A term must be in the hard state before its entries are applied. The leader's next message will advance it.
        if group.replica.term() < install.snapshot_point.1 || install.log_start == UNPLACED {
            return;
        }
        install.state = planted!(InstallPhase::Complete, SnapshotNotCheckpointed => InstallPhase::Durable);
        (group.applied_index, group.applied_term, group.log_start) =
            (install.snapshot_point.0, install.snapshot_point.1, install.log_start);
        group.is_partial = false;
        group.log = GroupLog::default();
        // The group's existing log entries are obsolete.
        self.stage.orphaned_groups.insert(at);
        self.abandon_outcome_queries(now, at, effects);
    }

    /// Resumes Raft from a checkpointed snapshot. Earlier log entries are no longer needed.
    fn resume_from_snapshot(&mut self, at: usize) {
        let of_group = |(group, _): &(usize, u64)| *group == at;
        let has_pending_persist = self.peers.has_queued_persist(at)
            || self.stage.replicated_persists.iter().any(of_group)
            || self.sealed.iter().any(|extent| extent.persists.iter().any(of_group));
        if has_pending_persist {
            return;
        }
        let group = &mut self.state.groups[at];
        let (applied_index, applied_term) = (group.applied_index, group.applied_term);
        let hard_state = HardState { commit: applied_index, ..group.replica.hard_state() };
        let restored = RecoveredRaftState { hard_state, applied_index, applied_term, entries: Vec::new() };
        group.set_replica(group.replica.after_snapshot(&self.config.voters, restored));
        group.committed = applied_index;
        self.stats.snapshots_installed_total += 1;
        self.peers.snapshots.install = None;
    }
}

/// A decoded page of a snapshot.
#[derive(Default)]
pub(crate) struct SnapshotPage {
    pub(crate) group: Option<GroupRow>,
    pub(crate) last_basin_id: u64,
    /// The last basin ID when the first basins were encoded. Every basin up to this ID is included unless it was
    /// deleted.
    pub(crate) known_basin_id: Option<u64>,
    pub(crate) basins: Vec<(BasinInfo, Option<u64>)>,
    tokens: Vec<TokenChange>,
    pub(crate) rows: Vec<(u64, Box<Stream>)>,
    tiered_up_to: u64,
    chunks: Vec<Chunk>,
}

impl SnapshotPage {
    pub(crate) fn decode(pieces: &[u8], group: GroupId) -> Result<Self, Malformed> {
        let (mut page, mut r) = (Self::default(), Reader::new(pieces));
        while !r.is_empty() {
            let (kind, payload) = next_piece(&mut r)?;
            let mut p = Reader::new(payload);
            if kind == PieceKind::Group as u8 {
                page.group = Some(GroupRow::decode(payload)?).filter(|row| row.id == group);
            } else if kind == PieceKind::Tiered as u8 {
                (_, page.tiered_up_to, page.chunks) = get_tiered(&mut p)?;
            } else if kind == PieceKind::Basins as u8 {
                (_, page.last_basin_id) = (p.u64()?, p.u64()?);
                page.known_basin_id.get_or_insert(page.last_basin_id);
                page.basins.extend(get_basin_rows(&mut p)?);
            } else if kind == PieceKind::Tokens as u8 {
                get_tokens(&mut p, &mut page.tokens)?;
            } else if kind == PieceKind::Rows as u8 {
                let mut rows = Vec::new();
                get_rows(&mut p, &mut rows, RowLayout::WithFrameCounts)?;
                let is_ours =
                    rows.iter().all(|(row_group, _, row)| *row_group == group && row.index.entries().is_empty());
                if !is_ours {
                    return Err(Malformed);
                }
                page.rows.extend(rows.into_iter().map(|(_, as_of, row)| (as_of, row)));
            } else {
                return Err(Malformed);
            }
        }
        Ok(page)
    }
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

/// The number of catalog slots covered by one page.
const PAGE_SLOTS: usize = 1024;
/// The timeout after which a request is repeated at another replica.
const REQUEST_TIMEOUT_US: u64 = 500_000;
/// The number of responses without progress after which the install stops waiting for a replica that is further along.
const STALLED_MAX: u32 = 4;
/// The delay before retrying when the state is expected to change soon.
const PAUSE_US: u64 = 100_000;
/// After an install is suspended, the pause is this multiple of the time that its remaining rows took, up to
/// `SUSPEND_US_MAX`.
const SUSPEND_FACTOR: u64 = 4;
const SUSPEND_US_MAX: u64 = 2_000_000;
