//! A replica that lacks entries which no leader has any more copies what its group agrees on, row by row, each with the records that are
//! not here. Others write on meanwhile, so rows are of different ages, as in a checkpoint; and as behind a checkpoint, an entry does
//! only what a row has not seen ([`Group::wants`]).
//!
//! ```text
//! Lacks -> the chunk list, page by page
//!       -> each page of rows: their records -> moved frames in the log -> durable -> in the index -> the rows
//!       -> a checkpoint in force -> the consensus goes on behind the last entry that was applied when the first row was asked for
//! ```
//! From the first row until that checkpoint is in force nothing else of the group's log counts here, and it is no leader. Every entry that
//! is missing is on a quorum without this replica, so whoever may lead lacks none of them. A crash costs what was copied since the last
//! checkpoint.
//!
//! A copy that finds no room goes through the rest of the rows without their records: what is trimmed or deleted there goes here, too. Then the
//! group stays as a crash would leave it, and the next has its turn, since it may be that one whose dead records fill the log.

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

/// The copy of one group that is being made here, and the questions of others that are being answered.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    made: Option<Copying>,
    source: Source,
    /// The first segment with records that were copied or purged since the last checkpoint was begun.
    unsaved: Option<SegmentNo>,
    /// The same of those before, until a checkpoint with them is in force.
    saving: Option<SegmentNo>,
    /// Segments that a copy has taken records from since the last checkpoint was begun. No entry says that these are gone, so a start looks for them.
    held: BTreeSet<SegmentNo>,
    /// The same of those before, until a checkpoint without them is in force.
    held_before: Vec<SegmentNo>,
    /// A copy was put aside, and a checkpoint would make room.
    owes_checkpoint: bool,
    /// The group whose copy was last put aside for want of room, and when the next is begun; until all groups are whole.
    put_aside: Option<(usize, u64)>,
}

/// A group that is being copied. One at a time: the others wait.
#[derive(Debug)]
struct Copying {
    group: usize,
    /// Whom it asks.
    of: ReplicaId,
    /// The rows that were requested, if any.
    asked: Option<Cursor>,
    /// When to repeat the outstanding requests, unless a response arrives first.
    again_us: u64,
    /// The pages of the chunk list that have arrived, and the consecutive timeouts of the request for the next one.
    chunks: IndexedChunkList,
    page_timeouts: u32,
    /// Answers in a row that were of no use.
    in_vain: u32,
    /// The last entry that was applied there when the copy was begun, and its term.
    to: (u64, u64),
    /// All that the log has of the group lies before this place, or in the open extent: [`UNPLACED`].
    begins: Lsn,
    /// Rows that have come, each with its age.
    rows: VecDeque<(u64, Box<Stream>)>,
    /// The records that those rows lack.
    fetcher: Fetcher,
    /// True once the records of those rows have been requested.
    is_fetched: bool,
    /// Where they go on.
    next: Option<Cursor>,
    /// Frames that have come, until there is room for them.
    frames: VecDeque<(FrameHeader, Bytes)>,
    /// Those in the log that are not known to be durable, each with its extent.
    written: VecDeque<(Lsn, BatchOp)>,
    state: CopyState,
    /// Since when it goes without records, for want of room.
    short_since_us: Option<u64>,
}

/// How far a copy is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyState {
    /// Something is still to be copied.
    NotYet,
    /// A checkpoint is to be begun.
    Complete,
    /// It is being made.
    Checkpoint,
    /// It is in force.
    InForce,
}

/// What becomes of a row that has come.
enum Found {
    /// What is here is as new.
    Here,
    /// Records from this number on are not here.
    Lacks(u64),
    /// All of them are here.
    Whole,
    /// More is here than whoever was asked has by now.
    Behind,
}

impl Copies {
    /// Whether the log of a group counts for nothing.
    pub(crate) fn is_of(&self, group: usize) -> bool {
        self.made.as_ref().is_some_and(|made| made.group == group)
    }

    /// Whether a group is as far as its copy, and its consensus does not go on from there yet.
    pub(crate) fn is_complete(&self, group: usize) -> bool {
        self.made.as_ref().is_some_and(|made| made.group == group && made.state != CopyState::NotYet)
    }

    /// Whether a group is being copied.
    pub(crate) const fn is_under_way(&self) -> bool {
        self.made.is_some()
    }

    /// Whether a copy waits for a checkpoint.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.owes_checkpoint || self.made.as_ref().is_some_and(|made| made.state == CopyState::Complete)
    }

    /// Whether a group is not whole for want of room.
    pub(crate) const fn lack_room(&self) -> bool {
        self.put_aside.is_some()
    }

    /// Whether a crash would forget records that were copied into this segment. It gets no table then: they would be copied again, in other
    /// pieces, and rows of a stream must not overlap.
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

    /// A checkpoint is begun, which has all that was copied by now.
    pub(crate) fn begin_saving(&mut self) {
        self.saving = self.saving.into_iter().chain(self.unsaved.take()).min();
        self.held_before.extend(std::mem::take(&mut self.held));
        self.owes_checkpoint = false;
    }

    fn moves_on(&mut self) {
        self.made.iter_mut().for_each(|made| made.in_vain = 0);
    }

    /// Whether nobody who was asked is as far as what is here.
    fn is_stuck(&self) -> bool {
        self.made.as_ref().is_some_and(|made| made.in_vain >= IN_VAIN_MAX)
    }

    /// A checkpoint is begun, in force, or given up: for a copy that was at `from`.
    pub(crate) fn turn(&mut self, from: CopyState, to: CopyState) {
        if let Some(made) = self.made.as_mut().filter(|made| made.state == from) {
            made.state = to;
        }
    }

    /// What is being copied, in words for the simulator.
    pub(crate) fn doing(&self) -> String {
        let Some(Copying { group, of, asked, in_vain, to, begins, rows, fetcher, frames, written, state, .. }) =
            &self.made
        else {
            return "nothing is copied".to_owned();
        };
        format!(
            "group {group} is copied to {to:?}, {state:?}, from {begins:?}; {asked:?} is asked of {of:?}, {in_vain} times in vain; {} rows, {} \
             incomplete streams, {} frames and {} written are left",
            rows.len(),
            fetcher.missing_count(),
            frames.len(),
            written.len()
        )
    }

    /// The open extent, with the last frames in it, goes to `lsn`.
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

    /// What is here of the row's place is not what was meant: its rows are asked for again, in a while.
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
    /// A group lacks what its leader does not have any more.
    pub(crate) fn lacks(&mut self, at: usize, leader: ReplicaId) {
        if self.peers.copies.made.is_none() {
            self.peers.copies.made = Some(Copying::new(at, leader));
        }
    }

    /// Time has passed: what was not answered is asked again, of another; and what a crash interrupted is begun.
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

    /// Begins with the next group that is here in part, if its time has come.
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

    /// All rows were seen, and there was no room for the records of some.
    fn put_copy_aside(&mut self, now: Now, at: usize, short_since_us: u64) {
        let (copies, group) = (&mut self.peers.copies, &self.state.groups[at]);
        let pause_us = (ASIDE_PAUSES * (now.mono_us - short_since_us)).clamp(PAUSE_US, ASIDE_US_MAX);
        (copies.made, copies.put_aside) = (None, Some((at, now.mono_us + pause_us)));
        copies.owes_checkpoint = group.undead.is_some() || !copies.held.is_empty() || !copies.held_before.is_empty();
        if let Some(current) = self.space.current() {
            // No stream has more here than its row said.
            self.state.ends.bound(current, at, group.rows_to.max(group.applied_index));
        }
        self.tier.look();
    }

    /// A checkpoint is in force, with all that copies had done when it was begun.
    pub(crate) fn copies_saved(&mut self) {
        self.peers.copies.saving = None;
        for segment in std::mem::take(&mut self.peers.copies.held_before) {
            self.space.release(self.geometry.start(segment));
        }
        // What the log has of a group that is being copied counts no more after a crash, either.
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

    /// Goes on with what has come, until something is missing.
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
                    // Whoever was further is gone, and whoever leads may need this replica to get there.
                    return self.fetch_records(now, group, (age, row), true, effects);
                }
                // The row is outdated: the sender no longer has its stream, or is behind this replica.
                Found::Lacks(_) | Found::Behind => {
                    let made = self.peers.copies.made.as_mut().expect("just seen");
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

    /// Whether the copy takes records. Once it has left some out it takes no more.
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
                // Whoever was asked is behind the one before; or a checkpoint is being made that takes the group for whole.
                let is_late = match from {
                    Cursor::Start | Cursor::Chunks { .. } => self.checkpoint.is_being_made(),
                    Cursor::Basins(Some(_)) | Cursor::Tokens(_) => applied_index < self.state.groups[group].basins_to,
                    Cursor::Basins(None) | Cursor::Streams(_) => applied_index < made.to.0,
                };
                // A start takes entries for committed up to the age of any row: so none may come later from a leader who was deposed by then.
                let term = self.state.groups[group].replica.term();
                if is_late || came.group.as_ref().is_some_and(|row| row.hard_state.term > term) {
                    made.again_us = now.mono_us + PAUSE_US;
                    made.in_vain += 1;
                    if made.in_vain >= IN_VAIN_MAX && from != Cursor::Start {
                        // The replica that was further is gone.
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

    /// Takes over what has no records, and keeps the rows of streams that have.
    fn take_rows(&mut self, now: Now, at: usize, from: &Cursor, (age, came): (u64, Came), effects: &mut Effects) {
        let mut ops = Vec::new();
        let applied_index = self.state.groups[at].applied_index;
        if *from == Cursor::Start && came.group.as_ref().is_some_and(|group| group.applied_index > applied_index) {
            // Whoever may lead has all that is committed, and this replica has no vote for one that lacks it. Not sooner: a checkpoint
            // that takes the group for whole needs its entries. Some of them may be committed: nobody here will know.
            self.forget_from(at, applied_index + 1);
        }
        let made = self.peers.copies.made.as_mut().expect("it was asked for");
        let Group { agreed, applied_index, rows_to, basins_to, is_partial, .. } = &mut self.state.groups[at];
        if *from != Cursor::Start {
            // Whoever is asked next may be less far.
            *rows_to = (*rows_to).max(age);
        }
        match from {
            Cursor::Start | Cursor::Chunks { .. } => {
                // What is here in part is made whole with any leader's: it may need this replica to get further, and has in its log what
                // is newer here.
                let helps = |group: &GroupRow| group.applied_index > *applied_index || *is_partial;
                let Some(group) = came.group.filter(helps) else {
                    // Whoever leads by now is no further, and may need this replica. It is told again if it lacks something.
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

    /// Does what the operation does that would lead to what was copied.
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

    /// Makes what is here of a stream a beginning of what its row says.
    fn begin_row(&mut self, now: Now, at: usize, age: u64, row: &Stream, effects: &mut Effects) -> Found {
        let catalog = &self.state.groups[at].agreed.catalog;
        let namesake = catalog.find(row.basin, &row.name).filter(|id| *id != row.id);
        // After a restart, a stream that was copied in part has the age of its group, so that age proves nothing.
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
        let stream = self.state.groups[at].agreed.catalog.get_mut(row.id).expect("it is here now");
        // It is of no age before it is whole: after a crash another replica may be asked, which is less far.
        stream.as_of = 0;
        if stream.tail.seq_num < row.trim_point {
            // Nothing is left of what was here, and nothing is there of what lies between.
            stream.tail = Position { seq_num: row.trim_point, timestamp: stream.tail.timestamp };
            stream.trim_point = row.trim_point;
        }
        if stream.trim_point > row.trim_point {
            // A row of another replica, which is further, has been begun.
            return Found::Behind;
        }
        match stream.tail.seq_num.cmp(&row.tail.seq_num) {
            std::cmp::Ordering::Less => Found::Lacks(stream.tail.seq_num),
            std::cmp::Ordering::Equal => Found::Whole,
            std::cmp::Ordering::Greater => Found::Behind,
        }
    }

    /// All records of a row are here: all else is taken from it.
    fn end_row(&mut self, at: usize, age: u64, row: Stream) {
        let group = &mut self.state.groups[at];
        let config = group.agreed.catalog.intern(row.config.clone());
        let stream = group.agreed.catalog.get_mut(row.id).expect("its records are here");
        let index = std::mem::take(&mut stream.index);
        let as_of = planted!(age, CopyAppliedAgain => 0);
        let (deadline_s, attended_s) = (stream.deadline_s, stream.attended_s);
        *stream = Stream { index, config, deadline_s, attended_s, as_of, ..row };
        let id = stream.id;
        group.agreed.catalog.refresh_deadline(id);
        group.rows_to = group.rows_to.max(age);
    }

    /// Puts records that have come into the open extent, as far as there is room.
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
            let op = batch_op(&put.header, &payload, put.offset as usize).expect("looked at when it came");
            made.written.push_back((UNPLACED, op));
            self.stage.ops_count += 1;
        }
    }

    /// Everything up to the end of the extent at `lsn` is durable: records in it are there.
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

    /// All is here.
    fn copied(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Some(made) = &mut self.peers.copies.made else { return };
        let group = &mut self.state.groups[at];
        // A term is promised before it is applied: the leader is heard of soon.
        if group.replica.term() < made.to.1 || made.begins == UNPLACED {
            return;
        }
        made.state = planted!(CopyState::Complete, CopyNotInForce => CopyState::InForce);
        (group.applied_index, group.applied_term, group.begins) = (made.to.0, made.to.1, made.begins);
        group.is_partial = false;
        group.log = GroupLog::default();
        // What the log has of the group up to here is dead.
        self.stage.dead.insert(at);
        self.pass_over(now, at, effects);
    }

    /// The copy is in force, and nothing of the log before it will be asked for.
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

/// Rows that have come.
#[derive(Default)]
pub(crate) struct Came {
    pub(crate) group: Option<GroupRow>,
    pub(crate) last_basin_id: u64,
    /// The same when the first basins were put: of those up to here none is missing that was not deleted.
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

/// What is here up to `last` and has not come: it is gone.
fn missing<'a, K: Ord + Clone + 'a>(
    here: impl Iterator<Item = &'a K>,
    last: Option<&K>,
    came: impl Iterator<Item = &'a K>,
) -> Vec<K> {
    let came: BTreeSet<&K> = came.collect();
    here.take_while(|key| last.is_none_or(|last| *key <= last)).filter(|key| !came.contains(key)).cloned().collect()
}

/// Places for streams in one answer.
const PLACES: usize = 1024;
/// What is not answered by then is asked again, of another replica.
const AGAIN_US: u64 = 500_000;
/// After so many answers that were of no use it is not waited any longer for a replica that is further.
const IN_VAIN_MAX: u32 = 4;
/// What is about to change is looked at again after this.
const PAUSE_US: u64 = 100_000;
/// Behind a copy that found no room, so many times what its rows took; and no longer than this.
const ASIDE_PAUSES: u64 = 4;
const ASIDE_US_MAX: u64 = 2_000_000;
