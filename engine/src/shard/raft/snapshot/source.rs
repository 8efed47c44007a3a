//! The sender's side of a snapshot. It serves rows as they are now, and reads records like any other reader.
//!
//! A backup requests records in the same way as a replica.

use std::collections::BTreeMap;
use std::ops::Range;

use model::planted_bugs::planted;
use model::{Feature, NodeId, Unavailable};
use tiering::{Chunk, ChunkList};

use crate::event::{BackupMessage, Effects, Now, Read, Reply, ReplyTo};
use crate::format::checkpoint::{GroupRow, PieceKind, PieceWriter};
use crate::format::chunk_list::PAGE_CHUNKS;
use crate::format::frame::FrameHeader;
use crate::format::peer::{RecordRange, SnapshotCursor, SnapshotMessage};
use crate::log::SegmentNo;
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::rows::{first_rows, put_tiered};
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::raft::Replicator;
use crate::shard::raft::snapshot::response::{RecordsResponse, RequestKind};
use crate::shard::raft::snapshot::send_snapshot_message;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::search::{Copies, Hole, ReadMode};
use crate::shard::read::{PendingRead, SNAPSHOT_WORKER, copying_read};
use crate::shard::step_budget::{ENCODED_BYTES_PER_UNIT, READ_COST};
use crate::stream::index::IndexEntry;

/// The requests of other replicas that this shard is serving.
#[derive(Debug, Default)]
pub(super) struct SnapshotSource {
    /// The responses that are being assembled, by an ID.
    responses: BTreeMap<u64, OpenResponse>,
    /// Outstanding reads by their token: the ID of the response, and the position of the part in it.
    reads: BTreeMap<u64, (u64, usize)>,
    last_id: u64,
}

/// The sender of a request for records.
#[derive(Debug, Clone, Copy)]
enum Recipient {
    Replica(NodeId),
    Backup(ReplyTo),
}

/// The part of a snapshot that must be exact at the snapshot's index, because replay does not skip changes to it.
#[derive(Debug)]
pub(in crate::shard::raft) struct SnapshotHead {
    row: GroupRow,
    tiered_up_to: u64,
    chunks: ChunkList,
    /// The cursor that follows the chunk list.
    next: SnapshotCursor,
}

/// A response that has not been sent yet.
#[derive(Debug)]
struct OpenResponse {
    to: Recipient,
    slot: GroupSlot,
    response: RecordsResponse,
}

impl SnapshotSource {
    fn add_response(&mut self, to: Recipient, slot: GroupSlot, response: RecordsResponse) {
        self.last_id += 1;
        self.responses.insert(self.last_id, OpenResponse { to, slot, response });
    }

    /// Drops the responses for a group. A replica repeats its request after a timeout.
    pub(super) fn remove_group(&mut self, slot: GroupSlot, effects: &mut Effects) {
        for (_, OpenResponse { to, .. }) in self.responses.extract_if(.., |_, open| open.slot == slot) {
            if let Recipient::Backup(to) = to {
                effects.reply(to, not_leader_reply());
            }
        }
    }

    /// Returns a response that may start a read. Each may have one read outstanding, whatever the others have.
    fn next_to_read(&self, now_us: u64) -> Option<u64> {
        let has_slot = |response: &RecordsResponse| response.is_idle() || self.reads.len() < READS_MAX;
        let mut responses = self.responses.iter();
        responses.find(|(_, open)| has_slot(&open.response) && open.response.wants_read(now_us)).map(|(id, _)| *id)
    }

    /// Ends the read with this token. Returns its response, and the position of its part.
    fn end_read(&mut self, token: u64) -> Option<(&mut RecordsResponse, usize)> {
        let (id, part) = self.reads.remove(&token)?;
        Some((&mut self.responses.get_mut(&id)?.response, part))
    }
}

impl Replicator {
    pub(crate) fn send_snapshot_rows(
        &mut self,
        step: &mut Step<'_>,
        checkpointer: &Checkpointer,
        to: NodeId,
        slot: GroupSlot,
        from: SnapshotCursor,
    ) {
        if matches!(from, SnapshotCursor::Start | SnapshotCursor::Chunks { .. }) {
            return self.send_snapshot_head(step, checkpointer, to, slot, from);
        }
        self.per_group[slot].snapshot_heads.remove(&to);
        let Some((rows, next)) = checkpointer.encode_rows_from(step.cx, step.groups, slot, &from) else { return };
        // The group's row carries the term in which the rows were read.
        let mut head = PieceWriter::default();
        head.push(PieceKind::Group, checkpointer.group_row(&step.groups[slot]).encode());
        let pieces = [head.finish(), rows].concat().into();
        let applied_index = step.groups[slot].applied_index;
        send_snapshot_message(
            step.groups,
            to,
            slot,
            SnapshotMessage::Rows { from, next, applied_index, pieces },
            Vec::new(),
            step.effects,
        );
    }

    /// Sends the group's row with a page of its chunk list.
    fn send_snapshot_head(
        &mut self,
        step: &mut Step<'_>,
        checkpointer: &Checkpointer,
        to: NodeId,
        slot: GroupSlot,
        from: SnapshotCursor,
    ) {
        // A leader never moves a follower's match index back, so the snapshot must not end before it. Only the leader
        // is certain to have applied more than that, or no snapshot would be needed.
        let group = &step.groups[slot];
        if !group.replica.is_leader() {
            return;
        }
        let SnapshotCursor::Chunks { index, position } = from else { return };
        let position = usize::try_from(position).unwrap_or(usize::MAX);
        let id = group.id;
        let tiered = &group.applied.tiered;
        if position == 0 {
            let row = planted!(checkpointer.full_group_row(group), DroppedBasinsInherited => GroupRow {
                dropped_ranges: step.groups.iter().flat_map(|it| it.applied.streams.dropped_ranges()).collect(),
                ..checkpointer.group_row(group)
            });
            let keys = group.applied.keys.numbers();
            let has_keyed_rows = !group.applied.keyed_rows.is_empty();
            let head = SnapshotHead {
                row: GroupRow { member: group.member_row(&step.cx.config.membership), ..row },
                tiered_up_to: tiered.up_to,
                chunks: tiered.chunks.snapshot(),
                next: if keys.end > 0 { SnapshotCursor::Keys(keys) } else { first_rows(id, has_keyed_rows) },
            };
            self.per_group[slot].snapshot_heads.insert(to, head);
            self.retain_log_for(step, slot, to);
        }
        let is_requested = |head: &&SnapshotHead| position == 0 || (head.row.id, head.row.applied_index) == (id, index);
        let Some(head) = self.per_group[slot].snapshot_heads.get(&to).filter(is_requested) else { return };
        let applied_index = head.row.applied_index;
        let end = position.saturating_add(PAGE_CHUNKS);
        let next = if end < head.chunks.len() {
            SnapshotCursor::Chunks { index: applied_index, position: end as u64 }
        } else {
            head.next.clone()
        };
        let page: Vec<Chunk> = head.chunks.iter_from(position).take(PAGE_CHUNKS).copied().collect();
        let mut pieces = PieceWriter::default();
        pieces.push(PieceKind::Group, head.row.encode());
        put_tiered(&mut pieces, id, head.tiered_up_to, &page);
        let pieces = pieces.finish();
        step.cx.work.add((pieces.len() / ENCODED_BYTES_PER_UNIT) as u64);
        send_snapshot_message(
            step.groups,
            to,
            slot,
            SnapshotMessage::Rows { from, next: Some(next), applied_index, pieces },
            Vec::new(),
            step.effects,
        );
    }

    pub(crate) fn begin_response(
        &mut self,
        groups: &Groups,
        now: Now,
        to: NodeId,
        slot: GroupSlot,
        kind: RequestKind,
        ranges: Vec<RecordRange>,
    ) {
        let source = &mut self.snapshots.source;
        if source.responses.len() < RESPONSES_MAX {
            let response = RecordsResponse::new(kind, groups[slot].id, ranges, now.mono_us);
            source.add_response(Recipient::Replica(to), slot, response);
        }
    }

    /// Starts the response to a backup. Returns false if too many responses are being assembled.
    pub(crate) fn begin_backup_response(
        &mut self,
        groups: &Groups,
        now: Now,
        to: ReplyTo,
        slot: GroupSlot,
        kind: RequestKind,
        ranges: Vec<RecordRange>,
    ) -> bool {
        let source = &mut self.snapshots.source;
        // The other half is reserved for replicas.
        let has_room = source.responses.len() < RESPONSES_MAX / 2;
        if has_room {
            let response = RecordsResponse::new(kind, groups[slot].id, ranges, now.mono_us);
            source.add_response(Recipient::Backup(to), slot, response);
        }
        has_room
    }

    /// Returns true if a reply belongs to a read for another replica, and false for that of a client or a backup.
    pub(crate) fn is_read_for_replica(&self, to: ReplyTo) -> bool {
        let source = &self.snapshots.source;
        let response = source.reads.get(&to.token).and_then(|(id, _)| source.responses.get(id));
        to.worker == SNAPSHOT_WORKER && !matches!(response, Some(OpenResponse { to: Recipient::Backup(_), .. }))
    }

    pub(crate) fn has_snapshot_responses(&self) -> bool {
        !self.snapshots.source.responses.is_empty()
    }

    /// Returns the ID of a response that should start another read.
    pub(crate) fn next_snapshot_read(&self, now: Now) -> Option<u64> {
        self.snapshots.source.next_to_read(now.mono_us)
    }

    /// Sends the responses that need no further reads.
    pub(crate) fn send_complete_responses(&mut self, step: &mut Step<'_>) {
        let is_complete = |response: &RecordsResponse| response.is_idle() && !response.wants_read(step.now.mono_us);
        let responses = &mut self.snapshots.source.responses;
        let complete: Vec<_> = responses.extract_if(.., |_, open| is_complete(&open.response)).collect();
        for (_, OpenResponse { to, slot, response }) in complete {
            match to {
                Recipient::Replica(to) => {
                    if let Some((message, frames)) = response.finish(&step.groups[slot]) {
                        send_snapshot_message(step.groups, to, slot, message, frames, step.effects);
                    }
                }
                Recipient::Backup(to) => step.effects.reply(to, backup_reply(&step.groups[slot], response)),
            }
        }
    }

    /// Returns true if reads for other replicas wait only for a step with work left.
    pub(crate) fn has_snapshot_reads_to_start(&self) -> bool {
        self.snapshots.source.next_to_read(self.step_us).is_some()
    }

    /// Moves the replies to reads for other replicas from `effects` into their responses.
    pub(crate) fn collect_snapshot_reads(&mut self, effects: &mut Effects) {
        let source = &mut self.snapshots.source;
        if source.reads.is_empty() {
            return;
        }
        for (to, reply) in effects.extract_replies(|to, _| to.worker == SNAPSHOT_WORKER) {
            if let Some((response, part)) = source.end_read(to.token) {
                response.add_reply(part, reply);
            }
        }
    }

    /// Returns the read, which the caller must start.
    pub(crate) fn start_snapshot_read(
        &mut self,
        cx: &mut Context,
        groups: &Groups,
        id: u64,
    ) -> Option<(ReplyTo, Read, ReadMode)> {
        cx.work.add(READ_COST);
        let source = &mut self.snapshots.source;
        let OpenResponse { to, slot, response } = source.responses.get_mut(&id)?;
        let (part, range, mut limits) = response.start_read()?;
        let group = &groups[*slot];
        // Records that were trimmed after the receiver got the row become a gap, and the receiver replays the trim
        // later. Otherwise it might never get the first record of a stream that is trimmed continuously.
        let sends_gaps = response.kind == RequestKind::Ranges;
        let stream = group.applied.streams.get(range.stream).filter(|stream| {
            group.is_exact() && range.from < stream.tail.seq_num && (sends_gaps || range.from >= stream.trim_point)
        });
        let Some(stream) = stream else {
            response.add_unavailable(part);
            return None;
        };
        if range.end <= stream.trim_point {
            // The whole range is a gap, which ends at the first frame that is left.
            limits.end_seq_num = None;
            limits.count = Some(1);
        }
        let mode = match (response.kind, to) {
            (RequestKind::Records, Recipient::Backup(_)) => ReadMode::Holes(Copies::All),
            (RequestKind::Records, Recipient::Replica(_)) if cx.feature_level.enables(Feature::LostRecords) => {
                ReadMode::Holes(Copies::Local)
            }
            (RequestKind::Records | RequestKind::Ranges, _) => ReadMode::Records,
        };
        source.last_id += 1;
        let token = source.last_id;
        source.reads.insert(token, (id, part));
        Some((ReplyTo { worker: SNAPSHOT_WORKER, token }, copying_read(group.id, stream, range.from, limits), mode))
    }

    /// Ends a read for another replica or a backup that has found no intact copy of its first record.
    pub(crate) fn respond_with_hole(&mut self, to: ReplyTo, hole: &Hole) {
        if let Some((response, part)) = self.snapshots.source.end_read(to.token) {
            response.add_hole(part, hole);
        }
    }

    /// Completes a snapshot's read of tiered records with placeholders, so that the receiver needs no more disk space
    /// than the sender. Returns false if the read must continue: it is not for a snapshot, or needs only part of a row.
    pub(crate) fn send_placeholders(&mut self, log: &Log, read: &mut PendingRead, uploaded_through: SegmentNo) -> bool {
        let Some((row, end)) = read.rows().next() else { return false };
        let Some(range) = self.range_for_placeholder(read, row.first_seq_num..end.seq_num) else { return false };
        let is_tiered = |row: &IndexEntry| log.geometry().segment(row.lsn) <= uploaded_through;
        let rows = read.rows().take_while(|(row, end)| is_tiered(row) && end.seq_num <= range.end);
        let rows: Vec<_> =
            rows.map(|(row, end)| row.to_row(read.target().group, range.stream, end, log.geometry())).collect();
        if let Some((response, part)) = self.snapshots.source.end_read(read.to().token) {
            response.add_placeholders(part, &rows);
        }
        true
    }

    /// Like [`Self::send_placeholders`], for a placeholder that an earlier snapshot has written to this log. Its
    /// segment does not count as uploaded while it is open, which can be for days.
    pub(crate) fn forward_placeholder(&mut self, read: &mut PendingRead, frame: &FrameHeader) -> bool {
        let range = self.range_for_placeholder(read, frame.first_seq_num..frame.end_seq_num());
        if range.is_none_or(|range| range.stream != frame.stream) {
            return false;
        }
        if let Some((response, part)) = self.snapshots.source.end_read(read.to().token) {
            response.forward_placeholder(part, frame);
        }
        true
    }

    /// Completes a snapshot's read of uploaded records that are unreadable with a placeholder, so that a hole does not
    /// keep its group from getting a replica. Returns false if the read is not for a snapshot.
    pub(crate) fn send_placeholder_for_hole(&mut self, read: &PendingRead, hole: &Hole) -> bool {
        let Some(range) = self.snapshot_range(read).filter(|range| hole.seq_nums.start < range.end) else {
            return false;
        };
        let hole = Hole::new(hole.seq_nums.start..hole.seq_nums.end.min(range.end), hole.timestamp, hole.arrived_s);
        if let Some((response, part)) = self.snapshots.source.end_read(read.to().token) {
            response.forward_placeholder(part, &hole.frame(read.target().group, range.stream));
        }
        true
    }

    /// Returns the rest of the range that `read` is for, if that is part of a snapshot.
    fn snapshot_range(&self, read: &PendingRead) -> Option<RecordRange> {
        let source = &self.snapshots.source;
        let (id, part) = source.reads.get(&read.to().token).filter(|_| read.to().worker == SNAPSHOT_WORKER)?;
        // A backup must not depend on the tier.
        let OpenResponse { to: Recipient::Replica(_), response, .. } = source.responses.get(id)? else { return None };
        (response.kind == RequestKind::Ranges).then(|| response.remaining_range(*part))
    }

    /// Returns the rest of a snapshot's range, if `read` is for one and a placeholder may stand for all of `seq_nums`.
    /// A read that needs only some of them is limited to those, so that the next one can start at a placeholder.
    fn range_for_placeholder(&self, read: &mut PendingRead, seq_nums: Range<u64>) -> Option<RecordRange> {
        let range = self.snapshot_range(read)?;
        if seq_nums.start < read.next_seq_num() || seq_nums.end > range.end {
            if seq_nums.end > read.next_seq_num() {
                read.stop_at(seq_nums.end);
            }
            return None;
        }
        Some(range)
    }
}

/// Completes the response to a backup, which replays no trims and so must not get a gap in place of trimmed records.
fn backup_reply(group: &Group, mut response: RecordsResponse) -> Reply {
    // A trim point only advances. If it has not passed the start of a range by now, no read has skipped anything.
    let streams = &group.applied.streams;
    response.discard_unless(|range| streams.get(range.stream).is_some_and(|stream| stream.trim_point <= range.from));
    let reply = |(message, frames)| Reply::Backup(Box::new(BackupMessage { group: group.id, message, frames }));
    // A backup waits for each cause of failures separately.
    let failure =
        if response.has_tier_outage { Reply::Failed(Unavailable::TierUnreachable.into()) } else { busy_reply() };
    response.finish(group).map_or(failure, reply)
}

/// Responses that are assembled at a time. Further requests are dropped, and their senders retry.
const RESPONSES_MAX: usize = 16;
/// Outstanding reads of all responses, beyond the first read of each.
const READS_MAX: usize = 32;
