//! The sender's side of a snapshot. It serves rows as they are now, and reads records like any other reader.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{BasinName, GroupId, Position, StreamId};
use replication::ReplicaId;
use tiering::{Chunk, ChunkList};

use super::PLACES;
use super::response::{RequestKind, Response};
use crate::event::{Effects, Now, Read, ReadLimits, ReadStart, ReplyTo, Target};
use crate::format::checkpoint::{GroupRow, PieceKind, Pieces};
use crate::format::chunk_list::PAGE_CHUNKS;
use crate::format::frame::{FrameHeader, FrameKind, TIERED};
use crate::format::peer::{Copy, Cursor, RecordRange};
use crate::shard::Shard;
use crate::shard::checkpoint::put_tiered;
use crate::shard::read::PendingRead;
use crate::shard::work::{BYTES, READ, StepKind};
use crate::stream::index::IndexEntry;
use crate::stream::row::put_row_to_copy;

/// The requests of other replicas that this shard is serving.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// By an ID: the recipient, the position of the group, and the response.
    responses: BTreeMap<u64, (ReplicaId, usize, Response)>,
    /// Outstanding reads by their token: the ID of the response, and the position of the part in it.
    reads: BTreeMap<u64, (u64, usize)>,
    last_id: u64,
    /// The head that a replica is paging through, by replica and position of the group. A node with more shards than
    /// this one can install several of this shard's groups at once.
    heads: BTreeMap<(ReplicaId, usize), Head>,
}

/// The part of a snapshot that must be exact at the snapshot's index, because replay does not skip changes to it.
#[derive(Debug)]
struct Head {
    row: GroupRow,
    tiered_up_to: u64,
    chunks: ChunkList,
}

impl Source {
    /// Returns a response that may start a read. Each may have one read outstanding, whatever the others have.
    fn next_to_read(&self, now_us: u64) -> Option<u64> {
        let has_slot = |response: &Response| response.is_idle() || self.reads.len() < READS_MAX;
        let mut responses = self.responses.iter();
        responses.find(|(_, (.., response))| has_slot(response) && response.wants_read(now_us)).map(|(id, _)| *id)
    }

    /// Ends the read with this token. Returns its response, and the position of its part.
    fn end_read(&mut self, token: u64) -> Option<(&mut Response, usize)> {
        let (id, part) = self.reads.remove(&token)?;
        Some((&mut self.responses.get_mut(&id)?.2, part))
    }
}

impl Shard {
    /// Handles a snapshot request or response from another replica.
    pub(crate) fn copy_said(
        &mut self,
        now: Now,
        from: ReplicaId,
        at: usize,
        (copy, frames): (Copy, &Bytes),
        effects: &mut Effects,
    ) {
        if let Copy::Records(stream, first) = copy {
            self.borrowed((at, stream, first), frames, effects);
        }
        let is_exact = self.state.groups[at].is_exact();
        let open_range = |stream, from| vec![RecordRange { stream, from, end: u64::MAX }];
        match copy {
            Copy::WantsRows(cursor) if is_exact => self.tell_rows(from, at, cursor, effects),
            Copy::FetchRanges(ranges) if is_exact => self.begin_response(now, (from, at), RequestKind::Ranges, ranges),
            Copy::WantsPlaces(stream, first) if is_exact => {
                self.begin_response(now, (from, at), RequestKind::Places, open_range(stream, first));
            }
            Copy::WantsRecords(stream, first) if is_exact => {
                self.begin_response(now, (from, at), RequestKind::Records, open_range(stream, first));
            }
            Copy::WantsRows(_) | Copy::FetchRanges(_) | Copy::WantsRecords(..) | Copy::WantsPlaces(..) => {}
            Copy::Rows { .. } | Copy::Records(..) | Copy::Ranges { .. } if self.peers.copies.is_of(at) => {
                // Late and duplicate responses are ignored.
                let _ = self.copy_came(now, from, (copy, frames), effects);
            }
            Copy::Rows { .. } | Copy::Records(..) | Copy::Ranges { .. } => {}
        }
    }

    fn tell_rows(&mut self, to: ReplicaId, at: usize, from: Cursor, effects: &mut Effects) {
        if matches!(from, Cursor::Start | Cursor::Chunks { .. }) {
            return self.send_head(to, at, from, effects);
        }
        self.peers.copies.source.heads.remove(&(to, at));
        let Some((rows, next)) = self.rows_from(at, &from) else { return };
        // The group's row carries the term in which the rows were read.
        let mut head = Pieces::default();
        head.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
        let pieces = [head.finish(), rows].concat().into();
        let applied_index = self.state.groups[at].applied_index;
        self.tell(to, at, Copy::Rows { from, next, applied_index, pieces }, Vec::new(), effects);
    }

    /// Sends the group's row with a page of its chunk list, or with the whole list for [`Cursor::Start`].
    fn send_head(&mut self, to: ReplicaId, at: usize, from: Cursor, effects: &mut Effects) {
        // A leader never moves a follower's match index back, so the snapshot must not end before it. Only the leader
        // is certain to have applied more than that, or no snapshot would be needed.
        let group = &self.state.groups[at];
        if !group.replica.is_leader() {
            return;
        }
        let (index, position, chunks_max) = if let Cursor::Chunks { index, position } = from {
            (index, usize::try_from(position).unwrap_or(usize::MAX), PAGE_CHUNKS)
        } else {
            (0, 0, UNPAGED_CHUNKS_MAX)
        };
        let (id, tiered) = (group.id, &group.agreed.tiered);
        if position == 0 {
            let head =
                Head { row: self.group_row(group), tiered_up_to: tiered.up_to, chunks: tiered.chunks.snapshot() };
            self.peers.copies.source.heads.insert((to, at), head);
            self.retain_log_for(at, to);
        }
        let is_meant = |head: &&Head| position == 0 || (head.row.id, head.row.applied_index) == (id, index);
        let Some(head) = self.peers.copies.source.heads.get(&(to, at)).filter(is_meant) else { return };
        let (applied_index, end) = (head.row.applied_index, position.saturating_add(chunks_max));
        let next = match (end < head.chunks.len(), &from) {
            (false, _) => first_rows(id),
            // The list does not fit into a message. The receiver can install this snapshot once it is upgraded.
            (true, Cursor::Start) => return,
            (true, _) => Cursor::Chunks { index: applied_index, position: end as u64 },
        };
        let page: Vec<Chunk> = head.chunks.iter_from(position).take(chunks_max).copied().collect();
        let mut pieces = Pieces::default();
        pieces.push(PieceKind::Group, head.row.encode());
        put_tiered(&mut pieces, id, head.tiered_up_to, &page);
        let pieces = pieces.finish();
        self.work.add((pieces.len() / BYTES) as u64);
        self.tell(to, at, Copy::Rows { from, next: Some(next), applied_index, pieces }, Vec::new(), effects);
    }

    /// Encodes a page of the group's applied state, excluding the chunk list, and returns it with the next cursor.
    /// Returns `None` if the cursor does not apply to this group.
    pub(crate) fn rows_from(&mut self, at: usize, from: &Cursor) -> Option<(Bytes, Option<Cursor>)> {
        let is_metadata = self.state.groups[at].id == GroupId::METADATA;
        let mut file = Pieces::default();
        let next = match from {
            Cursor::Start => {
                file.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
                Some(first_rows(self.state.groups[at].id))
            }
            Cursor::Basins(after) if is_metadata => {
                let age = self.state.groups[at].basins_age();
                let last = self.put_basins(&mut file, age, after.as_ref());
                Some(last.map_or(Cursor::Tokens(None), |last| Cursor::Basins(Some(last))))
            }
            Cursor::Tokens(after) if is_metadata => {
                let last = self.put_tokens(&mut file, after.as_ref());
                Some(last.map_or(Cursor::Streams(0), |last| Cursor::Tokens(Some(last))))
            }
            Cursor::Streams(place) => {
                let place = usize::try_from(*place).unwrap_or(usize::MAX);
                let places = place..place.saturating_add(PLACES);
                self.put_rows(&mut file, at, places, put_row_to_copy).map(|next| Cursor::Streams(next as u64))
            }
            Cursor::Basins(_) | Cursor::Tokens(_) | Cursor::Chunks { .. } => return None,
        };
        Some((file.finish(), next))
    }

    fn begin_response(&mut self, now: Now, (to, at): (ReplicaId, usize), kind: RequestKind, ranges: Vec<RecordRange>) {
        let source = &mut self.peers.copies.source;
        if source.responses.len() < RESPONSES_MAX {
            source.last_id += 1;
            let response = Response::new(kind, self.state.groups[at].id, ranges, now.mono_us);
            source.responses.insert(source.last_id, (to, at, response));
        }
    }

    /// Starts reads for other replicas as far as this step has work left, and sends the responses that are complete.
    pub(crate) fn poll_snapshot_responses(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.copies.source.responses.is_empty() {
            return;
        }
        self.collect_snapshot_reads(effects);
        // The budget of a checkpoint step has no room for a read.
        while self.work.last().0 != StepKind::Checkpoint
            && self.work.units() < READING_WORK_MAX
            && let Some(id) = self.peers.copies.source.next_to_read(now.mono_us)
        {
            self.start_snapshot_read(now, id, effects);
            self.collect_snapshot_reads(effects);
        }
        let is_complete = |response: &Response| response.is_idle() && !response.wants_read(now.mono_us);
        let responses = &mut self.peers.copies.source.responses;
        let complete: Vec<_> = responses.extract_if(.., |_, (.., response)| is_complete(response)).collect();
        for (_, (to, at, response)) in complete {
            if let Some((message, frames)) = response.finish() {
                self.tell(to, at, message, frames, effects);
            }
        }
    }

    /// Returns true if reads for other replicas wait only for a step with work left.
    pub(crate) fn has_snapshot_reads_to_start(&self) -> bool {
        self.peers.copies.source.next_to_read(self.peers.step_us).is_some()
    }

    /// Moves the replies to reads for other replicas from `effects` into their responses.
    pub(crate) fn collect_snapshot_reads(&mut self, effects: &mut Effects) {
        let source = &mut self.peers.copies.source;
        if source.reads.is_empty() {
            return;
        }
        for (to, reply) in effects.hold(|to, _| Self::is_for_copy(to)) {
            if let Some((response, part)) = source.end_read(to.token) {
                response.add_reply(part, reply);
            }
        }
    }

    fn start_snapshot_read(&mut self, now: Now, id: u64, effects: &mut Effects) {
        self.work.add(READ);
        let source = &mut self.peers.copies.source;
        let Some((_, at, response)) = source.responses.get_mut(&id) else { return };
        let Some((part, range, limits)) = response.start_read() else { return };
        let group = &self.state.groups[*at];
        // Records that were trimmed after the receiver got the row become a gap, and the receiver replays the trim
        // later. Otherwise it might never get the first record of a stream that is trimmed continuously.
        let sends_gaps = response.kind == RequestKind::Ranges;
        let stream = group.agreed.catalog.get(range.stream).filter(|stream| {
            group.is_exact() && range.from < stream.tail.seq_num && (sends_gaps || range.from >= stream.trim_point)
        });
        let Some(stream) = stream else { return response.add_unavailable(part) };
        let target = Target {
            group: group.id,
            basin_id: stream.basin,
            // The name appears only in error messages, which are discarded.
            basin: BasinName::try_from("of-another-replica").expect("a valid name"),
            stream: stream.name.clone(),
            incarnation: Some(range.stream),
            ticket: model::claim::Ticket::default(),
        };
        source.last_id += 1;
        let token = source.last_id;
        source.reads.insert(token, (id, part));
        self.read(now, ReplyTo { front: COPIES, token }, read_of(target, range.from, limits), effects);
    }

    /// Completes a snapshot's read of tiered records with placeholders, so that the receiver needs no more disk space
    /// than the sender. Returns false if the read must continue: it is not for a snapshot, or needs only part of a row.
    pub(crate) fn send_placeholders(&mut self, read: &mut PendingRead) -> bool {
        let source = &mut self.peers.copies.source;
        let Some((id, part)) = source.reads.get(&read.to().token).filter(|_| Self::is_for_copy(read.to())) else {
            return false;
        };
        let Some((.., response)) = source.responses.get(id) else { return false };
        let Some((row, end)) = read.rows().next().filter(|_| response.kind != RequestKind::Records) else {
            return false;
        };
        let range = response.rest(*part);
        if row.first_seq_num < read.next() || end.seq_num > range.end {
            if end.seq_num > read.next() {
                read.limit(end.seq_num - read.next());
            }
            return false;
        }
        let is_tiered = |row: &IndexEntry| self.geometry.segment(row.lsn) <= self.tier.through();
        let rows = read.rows().take_while(|(row, end)| is_tiered(row) && end.seq_num <= range.end);
        let whose = (read.target().group, range.stream);
        let placeholders: Vec<_> = rows.map(|(row, end)| place_in_tier(whose, row, end)).collect();
        if let Some((response, part)) = source.end_read(read.to().token) {
            response.add_placeholders(part, &placeholders);
        }
        true
    }

    /// Returns true if a reply belongs to a read on behalf of another replica.
    pub(crate) const fn is_for_copy(to: ReplyTo) -> bool {
        to.front == COPIES
    }
}

/// Returns the cursor that follows the row and the chunk list of a group.
fn first_rows(group: GroupId) -> Cursor {
    if group == GroupId::METADATA { Cursor::Basins(None) } else { Cursor::Streams(0) }
}

const fn read_of(target: Target, from: u64, limits: ReadLimits) -> Read {
    Read {
        target,
        create: None,
        start: ReadStart::SeqNum(from),
        clamp: true,
        may_follow: false,
        goes_on: false,
        limits,
    }
}

/// Returns a placeholder frame for a row whose records are in the tier.
fn place_in_tier((group, stream): (GroupId, StreamId), row: &IndexEntry, end: Position) -> FrameHeader {
    let first = Position { seq_num: row.first_seq_num, timestamp: row.first_timestamp };
    let header = FrameHeader::new(FrameKind::Moved, group).without_records(TIERED, stream, (first, end));
    FrameHeader { metered_bytes: row.metered_bytes, arrived_s: row.last_arrived_s, ..header }
}

/// The pseudo worker ID that marks reads on behalf of other replicas.
const COPIES: u16 = u16::MAX;
/// Responses that are assembled at a time. Further requests are dropped, and their senders retry.
const RESPONSES_MAX: usize = 16;
/// Outstanding reads of all responses, beyond the first read of each.
const READS_MAX: usize = 32;
/// A step that has done this much work starts no more reads for other replicas.
const READING_WORK_MAX: u64 = 2048;
/// The most chunks that fit into one message, for a receiver that does not page.
const UNPAGED_CHUNKS_MAX: usize = 520_000;
