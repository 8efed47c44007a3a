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
use model::mutation::planted;
use model::{GroupId, Position, StreamId};
use replication::{HardState, ReplicaId, Restored};
use tiering::{Chunk, IndexedChunkList};

use self::fetcher::Fetcher;
use self::source::Source;
use crate::event::{BasinInfo, Effect, Effects, Now, PeerMessage, TokenChange};
use crate::format::checkpoint::{GroupRow, PieceKind, next_piece};
use crate::format::codec::{Malformed, Reader};
use crate::format::frame::FrameHeader;
use crate::format::peer::{Copy, Cursor};
use crate::log::{Lsn, SegmentNo};
use crate::shard::Shard;
use crate::shard::checkpoint::{get_basin_rows, get_rows, get_tiered, get_tokens};
use crate::shard::group::{Group, GroupLog, UNPLACED};
use crate::shard::replay::batch_op;
use crate::shard::state::Indexing;
use crate::shard::tier::Tiered;
use crate::shard::work::APPLIED;
use crate::stream::catalog::{generation_of, place_of};
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::row::Entries;
use crate::stream::state::Stream;

/// The snapshot that this shard is installing, and the snapshot requests of other replicas that it is serving.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    made: Option<Copying>,
    source: Source,
    /// The first segment with records that were installed or purged since the last checkpoint started.
    unsaved: Option<SegmentNo>,
    /// Like `unsaved`, for earlier changes, until a checkpoint that includes them is committed.
    saving: Option<SegmentNo>,
    /// Segments from which an install has released records since the last checkpoint started. No log entry records the
    /// release, so recovery would still expect these segments.
    held: BTreeSet<SegmentNo>,
    /// Like `pinned`, for earlier releases, until a checkpoint that reflects them is committed.
    held_before: Vec<SegmentNo>,
    /// True if an install was suspended and a checkpoint would free space.
    owes_checkpoint: bool,
    /// The group whose install was last suspended for lack of space, and the time at which the next install may start.
    /// Cleared once all groups are complete.
    put_aside: Option<(usize, u64)>,
}

/// A snapshot install in progress. A shard installs one group at a time.
#[derive(Debug)]
struct Copying {
    group: usize,
    /// The replica that requests are sent to.
    of: ReplicaId,
    /// The rows that were requested, if any.
    asked: Option<Cursor>,
    /// When to repeat the outstanding requests, unless a response arrives first.
    again_us: u64,
    /// The pages of the chunk list that have arrived, and the consecutive timeouts of the request for the next one.
    chunks: IndexedChunkList,
    page_timeouts: u32,
    /// The number of consecutive responses that made no progress.
    in_vain: u32,
    /// The index and term of the last entry that the source had applied when the snapshot started.
    to: (u64, u64),
    /// The LSN before which all of the group's earlier log entries lie, or [`UNPLACED`] if some are in the open extent.
    begins: Lsn,
    /// Received rows, each with the entry index that it is current to.
    rows: VecDeque<(u64, Box<Stream>)>,
    /// The records that those rows lack.
    fetcher: Fetcher,
    /// True once the records of those rows have been requested.
    is_fetched: bool,
    /// The cursor of the next page of rows.
    next: Option<Cursor>,
    /// Received frames that wait for space in the open extent.
    frames: VecDeque<(FrameHeader, Bytes)>,
    /// Frames written to the log but not yet durable, each with the LSN of its extent.
    written: VecDeque<(Lsn, BatchOp)>,
    state: CopyState,
    /// The time since which records are skipped for lack of space.
    short_since_us: Option<u64>,
}

/// The phase of a snapshot install.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyState {
    /// Rows or records are still being transferred.
    NotYet,
    /// The transfer is complete and a checkpoint must be started.
    Complete,
    /// The checkpoint is being written.
    Checkpoint,
    /// The checkpoint is committed.
    InForce,
}

/// The local state of a stream, compared with a received row.
enum Found {
    /// The local state is at least as new as the row.
    Here,
    /// The records from this sequence number on are missing.
    Lacks(u64),
    /// All of the row's records are present.
    Whole,
    /// The local stream is further along than the source's row.
    Behind,
}

impl Copies {
    /// Returns true if a snapshot of `group` is being installed, so that its local log is ignored.
    pub(crate) fn is_of(&self, group: usize) -> bool {
        self.made.as_ref().is_some_and(|made| made.group == group)
    }

    /// Returns true if the snapshot of `group` is fully transferred but Raft has not resumed from it yet.
    pub(crate) fn is_complete(&self, group: usize) -> bool {
        self.made.as_ref().is_some_and(|made| made.group == group && made.state != CopyState::NotYet)
    }

    /// Returns true if any snapshot is being installed.
    pub(crate) const fn is_under_way(&self) -> bool {
        self.made.is_some()
    }

    /// Returns true if an install is waiting for a checkpoint.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.owes_checkpoint || self.made.as_ref().is_some_and(|made| made.state == CopyState::Complete)
    }

    /// Returns true if a group is incomplete for lack of space.
    pub(crate) const fn lack_room(&self) -> bool {
        self.put_aside.is_some()
    }

    /// Returns true if a crash would lose track of records installed into this segment. Such a segment must not get a
    /// table yet: the records would be fetched again with different boundaries, and the rows of a stream must not
    /// overlap.
    pub(crate) fn may_forget(&self, segment: SegmentNo) -> bool {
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
        self.held_before.extend(std::mem::take(&mut self.held));
        self.owes_checkpoint = false;
    }

    fn moves_on(&mut self) {
        self.made.iter_mut().for_each(|made| made.in_vain = 0);
    }

    /// Returns true if repeated requests found no replica that is as far along as the local state.
    fn is_stuck(&self) -> bool {
        self.made.as_ref().is_some_and(|made| made.in_vain >= IN_VAIN_MAX)
    }

    /// Moves the install to phase `to` if it is in phase `from`. Called when a checkpoint starts, commits or fails.
    pub(crate) fn turn(&mut self, from: CopyState, to: CopyState) {
        if let Some(made) = self.made.as_mut().filter(|made| made.state == from) {
            made.state = to;
        }
    }

    /// Describes the install for the simulator's diagnostics.
    pub(crate) fn doing(&self) -> String {
        let Some(Copying { group, of, asked, in_vain, to, begins, rows, fetcher, frames, written, state, .. }) =
            &self.made
        else {
            return "no snapshot is being installed".to_owned();
        };
        format!(
            "installing a snapshot of group {group} at {to:?}, {state:?}, from {begins:?}; requested {asked:?} \
             from {of:?}, {in_vain} responses without progress; remaining: {} rows, {} incomplete streams, {} \
             queued frames, {} frames not yet durable",
            rows.len(),
            fetcher.missing_count(),
            frames.len(),
            written.len()
        )
    }

    /// Assigns `lsn` to the open extent, which holds the most recently written frames.
    pub(crate) fn placed(&mut self, lsn: Lsn) {
        let Some(made) = &mut self.made else { return };
        if made.begins == UNPLACED {
            made.begins = lsn.plus(1);
        }
        made.written.iter_mut().rev().take_while(|(at, _)| *at == UNPLACED).for_each(|(at, _)| *at = lsn);
    }
}

impl Copying {
    fn new(group: usize, of: ReplicaId) -> Self {
        Self {
            group,
            of,
            asked: Some(Cursor::FIRST_PAGE),
            again_us: 0,
            chunks: IndexedChunkList::default(),
            page_timeouts: 0,
            in_vain: 0,
            to: (0, 0),
            begins: Lsn(0),
            rows: VecDeque::new(),
            fetcher: Fetcher::new(),
            is_fetched: false,
            next: None,
            frames: VecDeque::new(),
            written: VecDeque::new(),
            state: CopyState::NotYet,
            short_since_us: None,
        }
    }

    /// Discards the current page because `row` does not match the local stream, and requests rows again from its slot
    /// after a pause.
    fn look_again(&mut self, now: Now, row: StreamId) {
        self.rows.clear();
        self.asked = Some(Cursor::Streams(place_of(row).into()));
        self.again_us = now.mono_us + PAUSE_US;
        self.in_vain += 1;
    }

    /// Requests the group's row and chunk list again. Streams that were copied stay where they are newer.
    fn restart(&mut self) {
        (self.asked, self.chunks, self.page_timeouts) = (Some(Cursor::FIRST_PAGE), IndexedChunkList::default(), 0);
    }

    /// Returns true if rows from this cursor are the response to the outstanding request.
    fn awaits(&self, from: &Cursor) -> bool {
        // A peer with protocol version 6 sends the whole chunk list instead of its first page.
        self.asked.as_ref() == Some(if *from == Cursor::Start { &Cursor::FIRST_PAGE } else { from })
    }

    /// Prepares to repeat the outstanding requests, at the replica `next` where possible.
    fn time_out(&mut self, next: ReplicaId) {
        if matches!(self.asked, Some(Cursor::Chunks { position: 1.., .. })) {
            // Only the sender of the first page has this version of the chunk list.
            self.page_timeouts += 1;
            if self.page_timeouts >= IN_VAIN_MAX {
                self.restart();
            }
        } else if self.again_us > 0 {
            self.of = next;
        }
        if self.fetcher.is_waiting() {
            self.fetcher.time_out();
        }
    }
}

impl Shard {
    /// Starts installing a snapshot of a group whose leader no longer has the entries that this replica needs.
    pub(crate) fn lacks(&mut self, at: usize, leader: ReplicaId) {
        if self.peers.copies.made.is_none() {
            self.peers.copies.made = Some(Copying::new(at, leader));
        }
    }

    /// Repeats timed-out requests at another replica, and restarts installs that a crash interrupted.
    pub(crate) fn mind_copies(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.copies.made.is_none() {
            self.take_up_copy(now);
        }
        let Some(made) = &mut self.peers.copies.made else { return };
        if now.mono_us >= made.again_us && (made.asked.is_some() || made.fetcher.is_waiting()) {
            made.time_out(self.config.voters.next_voting(made.of));
            if let Some(asked) = made.asked.clone() {
                self.ask(now, asked, effects);
            }
        }
        self.copy_on(now, effects);
    }

    /// Starts the install of the next incomplete group, once any pause has elapsed.
    fn take_up_copy(&mut self, now: Now) {
        let (groups, voters) = (&self.state.groups, &self.config.voters);
        let (first, from_us) = self.peers.copies.put_aside.map_or((0, 0), |(last, from_us)| (last + 1, from_us));
        match (first..groups.len()).chain(0..first).find(|at| groups[*at].is_partial) {
            Some(at) if now.mono_us >= from_us => {
                let leader = groups[at].replica.leader().filter(|leader| *leader != voters.me);
                self.lacks(at, leader.unwrap_or_else(|| voters.next_voting(voters.me)));
            }
            Some(_) => {}
            None => self.peers.copies.put_aside = None,
        }
    }

    /// Suspends an install that has processed all rows but had no space for some of their records.
    fn put_copy_aside(&mut self, now: Now, at: usize, short_since_us: u64) {
        let (copies, group) = (&mut self.peers.copies, &self.state.groups[at]);
        let pause_us = (ASIDE_PAUSES * (now.mono_us - short_since_us)).clamp(PAUSE_US, ASIDE_US_MAX);
        (copies.made, copies.put_aside) = (None, Some((at, now.mono_us + pause_us)));
        copies.owes_checkpoint = group.undead.is_some() || !copies.held.is_empty() || !copies.held_before.is_empty();
        if let Some(current) = self.space.current() {
            // No local stream is further along than its row.
            self.state.ends.bound(current, at, group.rows_to.max(group.applied_index));
        }
        self.tier.look();
    }

    /// Handles the commit of a checkpoint, which includes everything installed before it started.
    pub(crate) fn copies_saved(&mut self) {
        self.peers.copies.saving = None;
        for segment in std::mem::take(&mut self.peers.copies.held_before) {
            self.space.release(self.geometry.start(segment));
        }
        // From now on, recovery also ignores the old log entries of incomplete groups.
        self.state.groups.iter_mut().filter(|group| group.is_partial).for_each(|group| group.undead = None);
    }

    fn ask(&mut self, now: Now, asked: Cursor, effects: &mut Effects) {
        let Some(made) = &mut self.peers.copies.made else { return };
        let (of, group) = (made.of, made.group);
        made.asked = Some(asked.clone());
        made.again_us = now.mono_us + AGAIN_US;
        self.tell(of, group, Copy::WantsRows(asked), Vec::new(), effects);
    }

    /// Fills the window of requests for records. Frames that wait for the disk hold it back (backpressure).
    fn request_records(&mut self, now: Now, effects: &mut Effects) {
        while let Some(made) = self.peers.copies.made.as_mut().filter(|made| made.frames.is_empty())
            && let Some(ranges) = made.fetcher.next_request(now.mono_us)
        {
            made.again_us = now.mono_us + AGAIN_US;
            let (of, group) = (made.of, made.group);
            self.tell(of, group, Copy::FetchRanges(ranges), Vec::new(), effects);
        }
    }

    fn tell(&self, to: ReplicaId, group: usize, message: Copy, frames: Vec<Bytes>, effects: &mut Effects) {
        let group = self.state.groups[group].id;
        effects.push(Effect::SendPeer { to, group, message: PeerMessage::Copy(message), frames });
    }

    /// Processes received rows and records until the install has to wait.
    pub(crate) fn copy_on(&mut self, now: Now, effects: &mut Effects) {
        self.write_copied(now, effects);
        self.request_records(now, effects);
        loop {
            let Some(made) = &mut self.peers.copies.made else { return };
            let (group, is_fetched) = (made.group, made.is_fetched);
            let is_receiving = made.asked.is_some() || made.fetcher.missing_count() > 0;
            match made.state {
                CopyState::NotYet if is_receiving || !made.frames.is_empty() || !made.written.is_empty() => return,
                CopyState::NotYet => {}
                CopyState::Complete | CopyState::Checkpoint => return,
                CopyState::InForce => return self.go_on_behind_copy(group),
            }
            let Some((age, row)) = made.rows.pop_front() else {
                return match (made.next.take(), made.short_since_us) {
                    (Some(next), _) => self.ask(now, next, effects),
                    (None, Some(since_us)) => self.put_copy_aside(now, group, since_us),
                    (None, None) => self.copied(now, group, effects),
                };
            };
            match self.begin_row(now, group, age, &row, effects) {
                Found::Here => self.peers.copies.moves_on(),
                Found::Whole => {
                    self.end_row(group, age, *row);
                    self.peers.copies.moves_on();
                }
                Found::Lacks(_) if !self.has_room_to_copy(now) => self.peers.copies.moves_on(),
                Found::Lacks(_) if !is_fetched => return self.fetch_records(now, group, (age, row), false, effects),
                Found::Behind if self.peers.copies.is_stuck() => {
                    // The replica that was further along is gone, and the leader may need this replica to make
                    // progress.
                    return self.fetch_records(now, group, (age, row), true, effects);
                }
                // The row is outdated: the sender no longer has its stream, or is behind this replica.
                Found::Lacks(_) | Found::Behind => {
                    let made = self.peers.copies.made.as_mut().expect("an install is in progress");
                    return made.look_again(now, row.id);
                }
            }
        }
    }

    /// Requests the missing records of `first` and of all remaining rows of its page. With `purges`, streams that are
    /// newer here than their rows are copied again from the start.
    fn fetch_records(&mut self, now: Now, at: usize, first: (u64, Box<Stream>), purges: bool, effects: &mut Effects) {
        let Some(made) = &mut self.peers.copies.made else { return };
        let mut rows = std::mem::take(&mut made.rows);
        rows.push_front(first);
        let mut missing = Vec::new();
        for (age, row) in &rows {
            let mut found = self.begin_row(now, at, *age, row, effects);
            if purges && matches!(found, Found::Behind) {
                self.do_copied(now, at, &ControlOp::PurgeStream { id: row.id }, effects);
                self.forget_gathered((self.state.groups[at].id, row.id));
                found = self.begin_row(now, at, *age, row, effects);
            }
            if let Found::Lacks(from) = found {
                missing.push((row.id, from, row.tail));
            }
        }
        let has_room = self.has_room_to_copy(now);
        let Some(made) = &mut self.peers.copies.made else { return };
        missing.into_iter().filter(|_| has_room).for_each(|(id, from, tail)| made.fetcher.add(id, from, tail));
        (made.rows, made.is_fetched) = (rows, true);
        self.copy_on(now, effects);
    }

    /// Returns true if the install may store records. Once it has skipped any, it skips all the rest.
    fn has_room_to_copy(&mut self, now: Now) -> bool {
        let has_log = self.has_log_to_follow(self.peers.followed_bytes);
        let Some(made) = &mut self.peers.copies.made else { return false };
        if !has_log {
            made.short_since_us.get_or_insert(now.mono_us);
            made.frames.clear();
            made.fetcher.clear();
        }
        made.short_since_us.is_none()
    }

    /// Handles a response from any replica. Returns `None` if the response is of no use.
    fn copy_came(
        &mut self,
        now: Now,
        sender: ReplicaId,
        (copy, frames): (Copy, &Bytes),
        effects: &mut Effects,
    ) -> Option<()> {
        let made = self.peers.copies.made.as_mut()?;
        let group = made.group;
        match copy {
            Copy::Rows { from, next, applied_index, pieces } if made.awaits(&from) => {
                let came = Came::of(&pieces, self.state.groups[group].id).ok()?;
                made.page_timeouts = 0;
                if let Some(next @ Cursor::Chunks { .. }) = next {
                    made.chunks.extend(came.chunks);
                    made.of = sender;
                    self.ask(now, next, effects);
                    return Some(());
                }
                // The snapshot starts when the last page of the chunk list arrives.
                let from = if matches!(from, Cursor::Chunks { .. }) { Cursor::Start } else { from };
                // Reject the page if its sender is behind the previous source, or if a running checkpoint treats the
                // group as complete.
                let is_late = match from {
                    Cursor::Start | Cursor::Chunks { .. } => self.checkpoint.is_being_made(),
                    Cursor::Basins(Some(_)) | Cursor::Tokens(_) => applied_index < self.state.groups[group].basins_to,
                    Cursor::Basins(None) | Cursor::Streams(_) => applied_index < made.to.0,
                };
                // Recovery treats entries up to any row's index as committed. Reject rows from a newer term, so that a
                // deposed leader cannot supply such entries later.
                let term = self.state.groups[group].replica.term();
                if is_late || came.group.as_ref().is_some_and(|row| row.hard_state.term > term) {
                    made.again_us = now.mono_us + PAUSE_US;
                    made.in_vain += 1;
                    if made.in_vain >= IN_VAIN_MAX && from != Cursor::Start {
                        // The replica that was further along is gone.
                        made.restart();
                    }
                    return None;
                }
                made.asked = None;
                made.next = next;
                self.take_rows(now, group, &from, (applied_index, came), effects);
            }
            Copy::Ranges { first, unavailable } => self.take_records(now, first, &unavailable, frames)?,
            // A peer with protocol version 6 responds to the first range of a request only.
            Copy::Records(stream, from) => {
                let unavailable = frames.is_empty().then_some((stream, from));
                self.take_records(now, (stream, from), unavailable.as_slice(), frames)?;
            }
            Copy::WantsRows(_)
            | Copy::Rows { .. }
            | Copy::WantsRecords(..)
            | Copy::WantsPlaces(..)
            | Copy::FetchRanges(_) => return None,
        }
        self.copy_on(now, effects);
        Some(())
    }

    /// Queues the frames of a response for the log. Returns `None` if they are unexpected or corrupt.
    fn take_records(
        &mut self,
        now: Now,
        first: (StreamId, u64),
        unavailable: &[(StreamId, u64)],
        frames: &Bytes,
    ) -> Option<()> {
        let made = self.peers.copies.made.as_mut().filter(|made| made.fetcher.missing_count() > 0)?;
        let frames = made.fetcher.take_frames(self.state.groups[made.group].id, frames)?;
        made.fetcher.complete(now.mono_us, first, unavailable);
        if !frames.is_empty() {
            (made.in_vain, made.again_us) = (0, now.mono_us + AGAIN_US);
        }
        made.frames.extend(frames);
        Some(())
    }

    /// Applies the parts of a page that have no records, and queues the stream rows.
    fn take_rows(&mut self, now: Now, at: usize, from: &Cursor, (age, came): (u64, Came), effects: &mut Effects) {
        let mut ops = Vec::new();
        let applied_index = self.state.groups[at].applied_index;
        if *from == Cursor::Start && came.group.as_ref().is_some_and(|group| group.applied_index > applied_index) {
            // Discard the unapplied log. Every possible leader has all committed entries, and this replica does not
            // vote for a candidate that lacks them. This cannot happen earlier, because a checkpoint that treats the
            // group as complete needs the entries. Some of them may be committed, but this replica will never learn
            // that.
            self.forget_from(at, applied_index + 1);
        }
        let made = self.peers.copies.made.as_mut().expect("the rows were requested by the current install");
        let Group { agreed, applied_index, rows_to, basins_to, is_partial, .. } = &mut self.state.groups[at];
        if *from != Cursor::Start {
            // The next source may be less far along.
            *rows_to = (*rows_to).max(age);
        }
        match from {
            Cursor::Start | Cursor::Chunks { .. } => {
                // An incomplete group accepts any leader's snapshot. That leader may need this replica to make
                // progress, and its log has whatever is newer here.
                let helps = |group: &GroupRow| group.applied_index > *applied_index || *is_partial;
                let Some(group) = came.group.filter(helps) else {
                    // The current leader is not ahead and may need this replica. It will signal again if a snapshot is
                    // needed.
                    self.peers.copies.made = None;
                    return;
                };
                *is_partial = true;
                made.begins = if self.writer.has_frames() { UNPLACED } else { self.writer.end() };
                made.to = (group.applied_index, group.applied_term);
                made.chunks.extend(came.chunks);
                agreed.tiered = Tiered { up_to: came.tiered_up_to, chunks: std::mem::take(&mut made.chunks) };
                agreed.catalog.skip_generations(group.generation);
                ops.extend(group.dropped.into_iter().map(|basin| ControlOp::DropBasin { basin }));
            }
            Cursor::Basins(after) => {
                if after.is_none() {
                    *basins_to = age;
                }
                agreed.metadata.skip_ids(came.last_basin_id);
                let last = if let Some(Cursor::Basins(last)) = &made.next { last.as_ref() } else { None };
                let here = agreed.metadata.after(after.as_ref()).map(|basin| &basin.info.name);
                let gone = missing(here, last, came.basins.iter().map(|(info, _)| &info.name));
                ops.extend(gone.into_iter().map(|name| ControlOp::PurgeBasin { name }));
                let put = |(info, request_key)| ControlOp::PutBasin { info: Arc::new(info), request_key };
                ops.extend(came.basins.into_iter().map(put));
            }
            Cursor::Tokens(after) => {
                let last = if let Some(Cursor::Tokens(last)) = &made.next { last.as_ref() } else { None };
                let here = agreed.tokens.after(after.as_ref()).map(|token| &token.id);
                let gone = missing(here, last, came.tokens.iter().map(TokenChange::id));
                ops.extend(gone.into_iter().map(|id| ControlOp::ChangeToken(TokenChange::Removed(id))));
                ops.extend(came.tokens.into_iter().map(ControlOp::ChangeToken));
            }
            Cursor::Streams(place) => {
                let place = usize::try_from(*place).unwrap_or(usize::MAX);
                let end = match made.next {
                    Some(Cursor::Streams(next)) => usize::try_from(next).unwrap_or(usize::MAX),
                    _ => place.saturating_add(PLACES),
                };
                let ids: BTreeSet<StreamId> = came.rows.iter().map(|(_, row)| row.id).collect();
                let gone: Vec<_> = agreed.catalog.at_places(place..end).map(|(_, stream)| stream.id).collect();
                if made.next.is_none() && end < agreed.catalog.places() {
                    made.next = Some(Cursor::Streams(end as u64));
                }
                (made.rows, made.is_fetched) = (came.rows.into(), false);
                for id in gone.into_iter().filter(|id| !ids.contains(id)) {
                    ops.push(ControlOp::PurgeStream { id });
                }
            }
        }
        if *from == Cursor::Start {
            self.show_chunks(at, effects);
        }
        for op in ops {
            self.do_copied(now, at, &op, effects);
        }
    }

    /// Applies a synthetic operation that brings the local state in line with the snapshot.
    fn do_copied(&mut self, now: Now, at: usize, op: &ControlOp, effects: &mut Effects) {
        let (group, index) = (self.state.groups[at].id, self.state.groups[at].applied_index);
        let change = self.state.apply_control(at, index, op);
        for entry in &change.released {
            if matches!(op, ControlOp::PurgeStream { .. }) {
                self.peers.copies.record_purge(self.geometry.segment(entry.lsn));
            }
            if self.peers.copies.held.insert(self.geometry.segment(entry.lsn)) {
                self.space.retain(entry.lsn);
            }
        }
        self.carry(group, change, now.mono_us, effects);
    }

    /// Makes the local stream a prefix of `row`, and reports which records are still missing.
    fn begin_row(&mut self, now: Now, at: usize, age: u64, row: &Stream, effects: &mut Effects) -> Found {
        let catalog = &self.state.groups[at].agreed.catalog;
        let namesake = catalog.find(row.basin, &row.name).filter(|id| *id != row.id);
        // After a restart, a partly installed stream inherits its group's index, so that index does not show that the
        // stream is current.
        let is_current = |stream: &Stream| stream.as_of >= age && stream.as_of > self.state.groups[at].applied_index;
        if catalog.is_dropped(row.basin)
            || self.state.is_gone(row.basin)
            || namesake.is_some_and(|id| generation_of(id) > generation_of(row.id))
            || catalog.get(row.id).is_some_and(is_current)
        {
            return Found::Here;
        }
        let in_place = catalog.at_place_of(row.id).map(|stream| stream.id).filter(|id| *id != row.id);
        for id in namesake.into_iter().chain(in_place) {
            self.do_copied(now, at, &ControlOp::PurgeStream { id }, effects);
        }
        if self.state.groups[at].agreed.catalog.get(row.id).is_some() {
            self.do_copied(now, at, &ControlOp::TrimStream { id: row.id, up_to: row.trim_point }, effects);
        } else {
            let new = Stream::new(row.id, row.basin, row.name.clone(), row.config.clone(), row.created_ms);
            self.state.groups[at].agreed.catalog.insert(new);
        }
        let stream = self.state.groups[at].agreed.catalog.get_mut(row.id).expect("the stream exists or was just inserted");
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
            return Found::Behind;
        }
        match stream.tail.seq_num.cmp(&row.tail.seq_num) {
            std::cmp::Ordering::Less => Found::Lacks(stream.tail.seq_num),
            std::cmp::Ordering::Equal => Found::Whole,
            std::cmp::Ordering::Greater => Found::Behind,
        }
    }

    /// Installs the remaining fields of a row whose records are all present.
    fn end_row(&mut self, at: usize, age: u64, row: Stream) {
        let group = &mut self.state.groups[at];
        let config = group.agreed.catalog.intern(row.config.clone());
        let stream = group.agreed.catalog.get_mut(row.id).expect("a stream with installed records exists");
        let index = std::mem::take(&mut stream.index);
        let as_of = planted!(age, CopyAppliedAgain => 0);
        let (deadline_s, attended_s) = (stream.deadline_s, stream.attended_s);
        *stream = Stream { index, config, deadline_s, attended_s, as_of, ..row };
        let id = stream.id;
        group.agreed.catalog.refresh_deadline(id);
        group.rows_to = group.rows_to.max(age);
    }

    /// Writes received frames to the open extent, as far as space allows.
    pub(crate) fn write_copied(&mut self, now: Now, effects: &mut Effects) {
        loop {
            let frames = self.peers.copies.made.as_ref().and_then(|made| made.frames.front());
            let Some(bytes) = frames.map(|(_, payload)| payload.len()) else { return };
            if !self.has_room_to_copy(now) || !self.make_room(now, bytes, effects) {
                return;
            }
            let Some(made) = &mut self.peers.copies.made else { return };
            let Some((header, payload)) = made.frames.pop_front() else { return };
            let put = self.writer.open().put_bytes(header, &payload);
            let op = batch_op(&put.header, &payload, put.offset as usize).expect("the frame was validated on receipt");
            made.written.push_back((UNPLACED, op));
            self.stage.ops_count += 1;
        }
    }

    /// Indexes the installed records in all extents up to the one at `lsn`, which are now durable.
    pub(crate) fn copies_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        loop {
            let Some(made) = &mut self.peers.copies.made else { return };
            let at = made.group;
            if made.written.front().is_none_or(|(extent, _)| *extent > lsn) {
                break;
            }
            let Some((extent, op)) = made.written.pop_front() else { break };
            let indexing = Indexing { geometry: self.geometry, window_bytes: 0, left: self.tables.left() };
            let (group, index) = (self.state.groups[at].id, self.state.groups[at].applied_index);
            let change = self.state.apply_batch(at, index, &op, extent.plus(op.offset.into()), indexing);
            self.work.add(APPLIED);
            self.peers.copies.unsaved.get_or_insert(self.geometry.segment(extent));
            self.state.ends.note(self.geometry.segment(extent), at, None);
            self.carry(group, change, now.mono_us, effects);
        }
        self.copy_on(now, effects);
    }

    /// Completes the transfer once all rows and records are installed.
    fn copied(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Some(made) = &mut self.peers.copies.made else { return };
        let group = &mut self.state.groups[at];
        // A term must be in the hard state before its entries are applied. The leader's next message will advance it.
        if group.replica.term() < made.to.1 || made.begins == UNPLACED {
            return;
        }
        made.state = planted!(CopyState::Complete, CopyNotInForce => CopyState::InForce);
        (group.applied_index, group.applied_term, group.begins) = (made.to.0, made.to.1, made.begins);
        group.is_partial = false;
        group.log = GroupLog::default();
        // The group's existing log entries are obsolete.
        self.stage.dead.insert(at);
        self.pass_over(now, at, effects);
    }

    /// Resumes Raft from a checkpointed snapshot. Earlier log entries are no longer needed.
    fn go_on_behind_copy(&mut self, at: usize) {
        let of_group = |(group, _): &(usize, u64)| *group == at;
        let is_promising = self.peers.promises(at)
            || self.stage.followed.iter().any(of_group)
            || self.sealed.iter().any(|extent| extent.persists.iter().any(of_group));
        if is_promising {
            return;
        }
        let group = &mut self.state.groups[at];
        let (applied_index, applied_term) = (group.applied_index, group.applied_term);
        let hard_state = HardState { commit: applied_index, ..group.replica.hard_state() };
        let restored = Restored { hard_state, applied_index, applied_term, entries: Vec::new() };
        group.go_on_with(group.replica.behind_copy(&self.config.voters, restored));
        group.committed = applied_index;
        self.stats.groups_copied_total += 1;
        self.peers.copies.made = None;
    }
}

/// A decoded page of a snapshot.
#[derive(Default)]
pub(crate) struct Came {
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

impl Came {
    pub(crate) fn of(pieces: &[u8], group: GroupId) -> Result<Self, Malformed> {
        let (mut came, mut r) = (Self::default(), Reader::new(pieces));
        while !r.is_empty() {
            let (kind, payload) = next_piece(&mut r)?;
            let mut p = Reader::new(payload);
            if kind == PieceKind::Group as u8 {
                came.group = Some(GroupRow::decode(payload)?).filter(|row| row.id == group);
            } else if kind == PieceKind::Tiered as u8 {
                (_, came.tiered_up_to, came.chunks) = get_tiered(&mut p)?;
            } else if kind == PieceKind::Basins as u8 {
                (_, came.last_basin_id) = (p.u64()?, p.u64()?);
                came.known_basin_id.get_or_insert(came.last_basin_id);
                came.basins.extend(get_basin_rows(&mut p)?);
            } else if kind == PieceKind::Tokens as u8 {
                get_tokens(&mut p, &mut came.tokens)?;
            } else if kind == PieceKind::Rows as u8 {
                let mut rows = Vec::new();
                get_rows(&mut p, &mut rows, Entries::Counted)?;
                let is_ours = rows.iter().all(|(of, _, row)| *of == group && row.index.entries().is_empty());
                if !is_ours {
                    return Err(Malformed);
                }
                came.rows.extend(rows.into_iter().map(|(_, age, row)| (age, row)));
            } else {
                return Err(Malformed);
            }
        }
        Ok(came)
    }
}

/// Returns the local keys up to `last` that are not in the received page, and so have been deleted.
fn missing<'a, K: Ord + Clone + 'a>(
    here: impl Iterator<Item = &'a K>,
    last: Option<&K>,
    came: impl Iterator<Item = &'a K>,
) -> Vec<K> {
    let came: BTreeSet<&K> = came.collect();
    here.take_while(|key| last.is_none_or(|last| *key <= last)).filter(|key| !came.contains(key)).cloned().collect()
}

/// The number of catalog slots covered by one page.
const PLACES: usize = 1024;
/// The timeout after which a request is repeated at another replica.
const AGAIN_US: u64 = 500_000;
/// The number of responses without progress after which the install stops waiting for a replica that is further along.
const IN_VAIN_MAX: u32 = 4;
/// The delay before retrying when the state is expected to change soon.
const PAUSE_US: u64 = 100_000;
/// After an install is suspended, the pause is this multiple of the time that its remaining rows took, up to
/// `SUSPEND_US_MAX`.
const ASIDE_PAUSES: u64 = 4;
const ASIDE_US_MAX: u64 = 2_000_000;
