//! Recovery test for Raft log overwrites: a new leader's entry replaces one that was never known to be committed, as a
//! follower would find it at startup.
//!
//! A single-voter group never writes such a log. The test therefore writes the entry to the disk of a stopped node,
//! checks recovery, and removes it again.

use engine::event::{Op, Reply};
use engine::format::entry::{EntryPayload, encode_hard_state};
use engine::format::extent::ExtentHeader;
use engine::format::frame::{FrameHeader, FrameKind};
use engine::log::buffer::BufferPool;
use engine::log::extent::OpenExtent;
use engine::log::writer::LogEnd;
use engine::log::{BLOCK_BYTES, Lsn};
use engine::shard::EXTENT_BYTES_MIN;
use model::limits::BATCH_RECORDS_MAX;
use model::stored::{self, StoredRecords};
use model::{ShardId, StreamId};
use replication::{Descriptor, HardState};

use super::World;
use super::crash::target_of;
use crate::coverage::Point;
use crate::payload::{self, BODY_BYTES_MIN, Part};
use crate::scratch::{Scratch, read_from};
use crate::truth::{BatchTruth, GroupTruth, StreamTruth};
use crate::violation::{Rule, Violation, broken};

/// A batch that is overwritten with its entry, and that follows a surviving batch of its stream.
struct Dead<'a> {
    id: StreamId,
    stream: &'a StreamTruth,
    batch: &'a BatchTruth,
}

impl World {
    /// Overwrites the last entry of a group, if that entry reached the disk during the crash and the shard was never
    /// notified.
    pub(super) fn overwrite(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let Self { nodes, coverage, rng, .. } = self;
        let seat = &mut nodes[node].seats[usize::from(shard.0)];
        let (truth, geometry, end) = (&seat.truth, seat.truth.geometry(), seat.truth.log_end());
        let Some(unheard) = truth.extents().find(|extent| extent.found_us == now_us).map(|extent| extent.lsn) else {
            return Ok(());
        };
        let found = truth.groups().filter(|group| group.last_entry().lsn >= unheard);
        let Some((group, dead)) = found.into_iter().find_map(|group| Some((group, dead_of(group)?))) else {
            return Ok(());
        };
        let is_committed = rng.one_in(2);
        let extent = other_leaders(group, &dead, end, is_committed);
        let (segment, start) = (geometry.segment(end.end), geometry.offset(end.end));
        let start = usize::try_from(start).expect("segments fit memory");
        let Some(place) = seat.disk.bytes_mut(segment).and_then(|file| file.get_mut(start..start + extent.len()))
        else {
            return Ok(());
        };
        if start < BLOCK_BYTES {
            return Ok(());
        }
        let before = place.to_vec();
        place.copy_from_slice(&extent);
        let judged = match Scratch::recover(seat.config.clone(), &seat.disk, now) {
            Ok(mut scratch) => judge(group, &dead, |op| scratch.ask(&seat.disk, op)),
            Err(error) => broken(Rule::ComesBack, format!("recovery rejected a new leader's entry: {error}")),
        };
        seat.disk.bytes_mut(segment).expect("just written")[start..start + before.len()].copy_from_slice(&before);
        coverage.point(Point::Overwritten);
        judged
    }
}

/// Finds the first batch of some stream in the group's last entry.
fn dead_of(group: &GroupTruth) -> Option<Dead<'_>> {
    let from = group.last_entry().lsn;
    group.streams().find_map(|(id, stream)| {
        let at = stream.batches.iter().position(|batch| batch.lsn >= from)?;
        let (before, batch) = (stream.batches.get(at.checked_sub(1)?)?, &stream.batches[at]);
        (before.end() == batch.first).then_some(Dead { id: *id, stream, batch })
    })
}

/// Builds a new leader's extent, in which one record replaces the overwritten ones. Its hard state may already mark the
/// entry as committed.
fn other_leaders(group: &GroupTruth, dead: &Dead<'_>, end: LogEnd, is_committed: bool) -> bytes::Bytes {
    let mut open = OpenExtent::new(&BufferPool::new(EXTENT_BYTES_MIN, 1));
    let batch = payload::batch(OTHER, &[Part::Data(BODY_BYTES_MIN, None)], None);
    let timestamp = dead.batch.timestamps[0];
    let header = FrameHeader {
        payload_kind: stored::PayloadKind::Sequenced as u8,
        stream: dead.id,
        first_seq_num: dead.batch.first,
        first_timestamp: timestamp,
        last_timestamp: timestamp,
        numbers_count: 1,
        metered_bytes: batch.metered_bytes(),
        arrived_s: dead.batch.arrived_s,
        ..FrameHeader::new(FrameKind::Batch, group.id())
    };
    open.put(header, batch.stored_bytes_max(), |room| {
        stored::put_batch(room, &batch, dead.batch.first, &[timestamp; BATCH_RECORDS_MAX])
    });
    let last = group.last_entry();
    let (term, index) = (last.term + 1, last.index);
    let promises = HardState { term, vote: 2, commit: if is_committed { index } else { 0 } };
    open.put_bytes(FrameHeader::new(FrameKind::HardState, group.id()), &encode_hard_state(promises));
    let descriptor = Some(Descriptor { frames_count: 1, frames_bytes: 0, frames_crc: 0 });
    let entry = EntryPayload { term, index, descriptor };
    open.put_bytes(FrameHeader::new(FrameKind::Entry, group.id()), &entry.encode());
    open.seal(ExtentHeader::at(end, Lsn(0), 0)).0
}

/// Checks that nothing of the overwritten entry is visible, and that the new leader's record is.
fn judge(group: &GroupTruth, dead: &Dead<'_>, mut ask: impl FnMut(Op) -> Option<Reply>) -> Result<(), Violation> {
    let from = group.last_entry().lsn;
    for (id, stream) in group.streams() {
        let Some(batch) = stream.batches.iter().find(|batch| batch.lsn >= from) else { continue };
        let end_max = batch.first + u64::from(*id == dead.id);
        match ask(Op::CheckTail { target: target_of(group.id(), *id, stream), create: None }) {
            Some(Reply::Tail(tail)) if tail.seq_num <= end_max => {}
            // The overwritten entry created the stream, or the stream was deleted earlier.
            Some(Reply::Failed(_)) if *id != dead.id => {}
            other => {
                let what =
                    format!("stream `{}` has {end_max} committed records but ends at {other:?}", stream.name);
                return broken(Rule::ReadCommitted, what);
            }
        }
    }
    // The first read passes over the overwritten frames, and the second may start after them.
    for before in [1, 0] {
        let reply = ask(read_from(target_of(group.id(), dead.id, dead.stream), dead.batch.first - before));
        let mut is_there = before > 0;
        if let Some(Reply::Read(read)) = &reply {
            let records = read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run));
            let mut records = records.flatten().skip_while(|record| record.position.seq_num < dead.batch.first);
            is_there = match records.next() {
                Some(record) => record.body.starts_with(&OTHER.to_le_bytes()) && records.next().is_none(),
                None => is_there,
            };
        }
        if !is_there {
            let name = &dead.stream.name;
            let what = format!("stream `{name}` from {} returned {reply:?} instead of the new leader's record", dead.batch.first);
            return broken(Rule::ReadCommitted, what);
        }
    }
    Ok(())
}

/// An attempt ID that no client reaches.
const OTHER: payload::Attempt = u64::MAX;
