//! The sender's side of a snapshot. It serves rows as they are now, and reads records like any other reader.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{BasinName, GroupId, Position, StreamId};
use replication::ReplicaId;
use tiering::{Chunk, ChunkList};

use super::PAGE_SLOTS;
use super::response::{RecordsResponse, RequestKind};
use crate::event::{Effects, Now, Read, ReadLimits, ReadStart, ReplyTo, Target};
use crate::format::checkpoint::{GroupRow, PieceKind, PieceWriter};
use crate::format::chunk_list::PAGE_CHUNKS;
use crate::format::frame::{FrameHeader, FrameKind, TIERED};
use crate::format::peer::{RecordRange, SnapshotCursor, SnapshotMessage};
use crate::shard::Shard;
use crate::shard::read::PendingRead;
use crate::shard::recovery::checkpoint::put_tiered;
use crate::shard::step_budget::{ENCODED_BYTES_PER_UNIT, READ_COST, StepKind};
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::index::IndexEntry;

/// The requests of other replicas that this shard is serving.
#[derive(Debug, Default)]
pub(super) struct SnapshotSource {
    /// By an ID: the recipient, the position of the group, and the response.
    responses: BTreeMap<u64, (ReplicaId, usize, RecordsResponse)>,
    /// Outstanding reads by their token: the ID of the response, and the position of the part in it.
    reads: BTreeMap<u64, (u64, usize)>,
    last_id: u64,
    /// The head that a replica is paging through, by replica and position of the group. A node with more shards than
    /// this one can install several of this shard's groups at once.
    heads: BTreeMap<(ReplicaId, usize), SnapshotHead>,
}

/// The part of a snapshot that must be exact at the snapshot's index, because replay does not skip changes to it.
#[derive(Debug)]
struct SnapshotHead {
    row: GroupRow,
    tiered_up_to: u64,
    chunks: ChunkList,
}

impl SnapshotSource {
    /// Returns a response that may start a read. Each may have one read outstanding, whatever the others have.
    fn next_to_read(&self, now_us: u64) -> Option<u64> {
        let has_slot = |response: &RecordsResponse| response.is_idle() || self.reads.len() < READS_MAX;
        let mut responses = self.responses.iter();
        responses.find(|(_, (.., response))| has_slot(response) && response.wants_read(now_us)).map(|(id, _)| *id)
    }

    /// Ends the read with this token. Returns its response, and the position of its part.
    fn end_read(&mut self, token: u64) -> Option<(&mut RecordsResponse, usize)> {
        let (id, part) = self.reads.remove(&token)?;
        Some((&mut self.responses.get_mut(&id)?.2, part))
    }
}

impl Shard {
    /// Handles a snapshot request or response from another replica.
    pub(crate) fn on_snapshot_message(
        &mut self,
        now: Now,
        from: ReplicaId,
        at: usize,
        (message, frames): (SnapshotMessage, &Bytes),
        effects: &mut Effects,
    ) {
        if let SnapshotMessage::Records(stream, first) = message {
            self.on_repair_response((at, stream, first), frames, effects);
        }
        let is_exact = self.state.groups[at].is_exact();
        let open_range = |stream, from| vec![RecordRange { stream, from, end: u64::MAX }];
        match message {
            SnapshotMessage::FetchRows(cursor) if is_exact => self.send_snapshot_rows(from, at, cursor, effects),
            SnapshotMessage::FetchRanges(ranges) if is_exact => {
                self.begin_response(now, (from, at), RequestKind::Ranges, ranges)
            }
            SnapshotMessage::FetchRecordsOrPlaceholders(stream, first) if is_exact => {
                self.begin_response(now, (from, at), RequestKind::Placeholders, open_range(stream, first));
            }
            SnapshotMessage::FetchRecords(stream, first) if is_exact => {
                self.begin_response(now, (from, at), RequestKind::Records, open_range(stream, first));
            }
            SnapshotMessage::FetchRows(_)
            | SnapshotMessage::FetchRanges(_)
            | SnapshotMessage::FetchRecords(..)
            | SnapshotMessage::FetchRecordsOrPlaceholders(..) => {}
            SnapshotMessage::Rows { .. } | SnapshotMessage::Records(..) | SnapshotMessage::Ranges { .. }
                if self.peers.snapshots.is_installing_group(at) =>
            {
                // Late and duplicate responses are ignored.
                let _ = self.on_snapshot_response(now, from, (message, frames), effects);
            }
            SnapshotMessage::Rows { .. } | SnapshotMessage::Records(..) | SnapshotMessage::Ranges { .. } => {}
        }
    }

    fn send_snapshot_rows(&mut self, to: ReplicaId, at: usize, from: SnapshotCursor, effects: &mut Effects) {
        if matches!(from, SnapshotCursor::Start | SnapshotCursor::Chunks { .. }) {
            return self.send_snapshot_head(to, at, from, effects);
        }
        self.peers.snapshots.source.heads.remove(&(to, at));
        let Some((rows, next)) = self.encode_rows_from(at, &from) else { return };
        // The group's row carries the term in which the rows were read.
        let mut head = PieceWriter::default();
        head.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
        let pieces = [head.finish(), rows].concat().into();
        let applied_index = self.state.groups[at].applied_index;
        self.send_snapshot_message(
            to,
            at,
            SnapshotMessage::Rows { from, next, applied_index, pieces },
            Vec::new(),
            effects,
        );
    }

    /// Sends the group's row with a page of its chunk list, or with the whole list for [`Cursor::Start`].
    fn send_snapshot_head(&mut self, to: ReplicaId, at: usize, from: SnapshotCursor, effects: &mut Effects) {
        // A leader never moves a follower's match index back, so the snapshot must not end before it. Only the leader
        // is certain to have applied more than that, or no snapshot would be needed.
        let group = &self.state.groups[at];
        if !group.replica.is_leader() {
            return;
        }
        let (index, position, chunks_max) = if let SnapshotCursor::Chunks { index, position } = from {
            (index, usize::try_from(position).unwrap_or(usize::MAX), PAGE_CHUNKS)
        } else {
            (0, 0, UNPAGED_CHUNKS_MAX)
        };
        let (id, tiered) = (group.id, &group.applied.tiered);
        if position == 0 {
            let head = SnapshotHead {
                row: self.group_row(group),
                tiered_up_to: tiered.up_to,
                chunks: tiered.chunks.snapshot(),
            };
            self.peers.snapshots.source.heads.insert((to, at), head);
            self.retain_log_for(at, to);
        }
        let is_requested = |head: &&SnapshotHead| position == 0 || (head.row.id, head.row.applied_index) == (id, index);
        let Some(head) = self.peers.snapshots.source.heads.get(&(to, at)).filter(is_requested) else { return };
        let (applied_index, end) = (head.row.applied_index, position.saturating_add(chunks_max));
        let next = match (end < head.chunks.len(), &from) {
            (false, _) => first_rows(id),
            // The list does not fit into a message. The receiver can install this snapshot once it is upgraded.
            (true, SnapshotCursor::Start) => return,
            (true, _) => SnapshotCursor::Chunks { index: applied_index, position: end as u64 },
        };
        let page: Vec<Chunk> = head.chunks.iter_from(position).take(chunks_max).copied().collect();
        let mut pieces = PieceWriter::default();
        pieces.push(PieceKind::Group, head.row.encode());
        put_tiered(&mut pieces, id, head.tiered_up_to, &page);
        let pieces = pieces.finish();
        self.work.add((pieces.len() / ENCODED_BYTES_PER_UNIT) as u64);
        self.send_snapshot_message(
            to,
            at,
            SnapshotMessage::Rows { from, next: Some(next), applied_index, pieces },
            Vec::new(),
            effects,
        );
    }

    /// Encodes a page of the group's applied state, excluding the chunk list, and returns it with the next cursor.
    /// Returns `None` if the cursor does not apply to this group.
    pub(crate) fn encode_rows_from(
        &mut self,
        at: usize,
        from: &SnapshotCursor,
    ) -> Option<(Bytes, Option<SnapshotCursor>)> {
        let is_metadata = self.state.groups[at].id == GroupId::METADATA;
        let mut file = PieceWriter::default();
        let next = match from {
            SnapshotCursor::Start => {
                file.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
                Some(first_rows(self.state.groups[at].id))
            }
            SnapshotCursor::Basins(after) if is_metadata => {
                let as_of = self.state.groups[at].metadata_as_of();
                let last = self.put_basins(&mut file, as_of, after.as_ref());
                Some(last.map_or(SnapshotCursor::Tokens(None), |last| SnapshotCursor::Basins(Some(last))))
            }
            SnapshotCursor::Tokens(after) if is_metadata => {
                let last = self.put_tokens(&mut file, after.as_ref());
                Some(last.map_or(SnapshotCursor::Streams(0), |last| SnapshotCursor::Tokens(Some(last))))
            }
            SnapshotCursor::Streams(slot) => {
                let slot = usize::try_from(*slot).unwrap_or(usize::MAX);
                let slots = slot..slot.saturating_add(PAGE_SLOTS);
                self.put_rows(&mut file, at, slots, put_row_without_index)
                    .map(|next| SnapshotCursor::Streams(next as u64))
            }
            SnapshotCursor::Basins(_) | SnapshotCursor::Tokens(_) | SnapshotCursor::Chunks { .. } => return None,
        };
        Some((file.finish(), next))
    }

    fn begin_response(&mut self, now: Now, (to, at): (ReplicaId, usize), kind: RequestKind, ranges: Vec<RecordRange>) {
        let source = &mut self.peers.snapshots.source;
        if source.responses.len() < RESPONSES_MAX {
            source.last_id += 1;
            let response = RecordsResponse::new(kind, self.state.groups[at].id, ranges, now.mono_us);
            source.responses.insert(source.last_id, (to, at, response));
        }
    }

    /// Starts reads for other replicas as far as this step has work left, and sends the responses that are complete.
    pub(crate) fn poll_snapshot_responses(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.snapshots.source.responses.is_empty() {
            return;
        }
        self.collect_snapshot_reads(effects);
        // The budget of a checkpoint step has no room for a read.
        while self.work.last().0 != StepKind::Checkpoint
            && self.work.units() < READING_WORK_MAX
            && let Some(id) = self.peers.snapshots.source.next_to_read(now.mono_us)
        {
            self.start_snapshot_read(now, id, effects);
            self.collect_snapshot_reads(effects);
        }
        let is_complete = |response: &RecordsResponse| response.is_idle() && !response.wants_read(now.mono_us);
        let responses = &mut self.peers.snapshots.source.responses;
        let complete: Vec<_> = responses.extract_if(.., |_, (.., response)| is_complete(response)).collect();
        for (_, (to, at, response)) in complete {
            if let Some((message, frames)) = response.finish() {
                self.send_snapshot_message(to, at, message, frames, effects);
            }
        }
    }

    /// Returns true if reads for other replicas wait only for a step with work left.
    pub(crate) fn has_snapshot_reads_to_start(&self) -> bool {
        self.peers.snapshots.source.next_to_read(self.peers.step_us).is_some()
    }

    /// Moves the replies to reads for other replicas from `effects` into their responses.
    pub(crate) fn collect_snapshot_reads(&mut self, effects: &mut Effects) {
        let source = &mut self.peers.snapshots.source;
        if source.reads.is_empty() {
            return;
        }
        for (to, reply) in effects.extract_replies(|to, _| Self::is_peer_read(to)) {
            if let Some((response, part)) = source.end_read(to.token) {
                response.add_reply(part, reply);
            }
        }
    }

    fn start_snapshot_read(&mut self, now: Now, id: u64, effects: &mut Effects) {
        self.work.add(READ_COST);
        let source = &mut self.peers.snapshots.source;
        let Some((_, at, response)) = source.responses.get_mut(&id) else { return };
        let Some((part, range, limits)) = response.start_read() else { return };
        let group = &self.state.groups[*at];
        // Records that were trimmed after the receiver got the row become a gap, and the receiver replays the trim
        // later. Otherwise it might never get the first record of a stream that is trimmed continuously.
        let sends_gaps = response.kind == RequestKind::Ranges;
        let stream = group.applied.catalog.get(range.stream).filter(|stream| {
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
            create_token: model::claim::CreateToken::default(),
        };
        source.last_id += 1;
        let token = source.last_id;
        source.reads.insert(token, (id, part));
        self.read(now, ReplyTo { worker: SNAPSHOT_WORKER, token }, snapshot_read(target, range.from, limits), effects);
    }

    /// Completes a snapshot's read of tiered records with placeholders, so that the receiver needs no more disk space
    /// than the sender. Returns false if the read must continue: it is not for a snapshot, or needs only part of a row.
    pub(crate) fn send_placeholders(&mut self, read: &mut PendingRead) -> bool {
        let source = &mut self.peers.snapshots.source;
        let Some((id, part)) = source.reads.get(&read.to().token).filter(|_| Self::is_peer_read(read.to())) else {
            return false;
        };
        let Some((.., response)) = source.responses.get(id) else { return false };
        let Some((row, end)) = read.rows().next().filter(|_| response.kind != RequestKind::Records) else {
            return false;
        };
        let range = response.remaining_range(*part);
        if row.first_seq_num < read.next_seq_num() || end.seq_num > range.end {
            if end.seq_num > read.next_seq_num() {
                read.limit(end.seq_num - read.next_seq_num());
            }
            return false;
        }
        let is_tiered = |row: &IndexEntry| self.geometry.segment(row.lsn) <= self.tier.uploaded_through();
        let rows = read.rows().take_while(|(row, end)| is_tiered(row) && end.seq_num <= range.end);
        let stream_key = (read.target().group, range.stream);
        let placeholders: Vec<_> = rows.map(|(row, end)| tier_placeholder(stream_key, row, end)).collect();
        if let Some((response, part)) = source.end_read(read.to().token) {
            response.add_placeholders(part, &placeholders);
        }
        true
    }

    /// Returns true if a reply belongs to a read on behalf of another replica.
    pub(crate) const fn is_peer_read(to: ReplyTo) -> bool {
        to.worker == SNAPSHOT_WORKER
    }
}

/// Returns the cursor that follows the row and the chunk list of a group.
fn first_rows(group: GroupId) -> SnapshotCursor {
    if group == GroupId::METADATA { SnapshotCursor::Basins(None) } else { SnapshotCursor::Streams(0) }
}

const fn snapshot_read(target: Target, from: u64, limits: ReadLimits) -> Read {
    Read {
        target,
        create: None,
        start: ReadStart::SeqNum(from),
        clamp: true,
        may_follow: false,
        is_continuation: false,
        limits,
    }
}

/// Returns a placeholder frame for a row whose records are in the tier.
fn tier_placeholder((group, stream): (GroupId, StreamId), row: &IndexEntry, end: Position) -> FrameHeader {
    let first = Position { seq_num: row.first_seq_num, timestamp: row.first_timestamp };
    let header = FrameHeader::new(FrameKind::Moved, group).without_records(TIERED, stream, (first, end));
    FrameHeader { metered_bytes: row.metered_bytes, arrived_s: row.last_arrived_s, ..header }
}

/// The pseudo worker ID that marks reads on behalf of other replicas.
const SNAPSHOT_WORKER: u16 = u16::MAX;
/// Responses that are assembled at a time. Further requests are dropped, and their senders retry.
const RESPONSES_MAX: usize = 16;
/// Outstanding reads of all responses, beyond the first read of each.
const READS_MAX: usize = 32;
/// A step that has done this much work starts no more reads for other replicas.
const READING_WORK_MAX: u64 = 2048;
/// The most chunks that fit into one message, for a receiver that does not page.
const UNPAGED_CHUNKS_MAX: usize = 520_000;
