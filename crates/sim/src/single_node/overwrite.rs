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

use super::SingleNodeSim;
use super::crash::target_of;
use crate::coverage::CoveragePoint;
use crate::oracle::{GroupOracle, LoggedBatch, StreamOracle};
use crate::payload::{self, BODY_BYTES_MIN, RecordSpec};
use crate::recovered_shard::{RecoveredShard, read_from};
use crate::violation::{Rule, Violation, violated};

/// A batch that is overwritten with its entry, and that follows a surviving batch of its stream.
struct OverwrittenBatch<'a> {
    id: StreamId,
    stream: &'a StreamOracle,
    batch: &'a LoggedBatch,
}

impl SingleNodeSim {
    /// Overwrites the last entry of a group, if that entry reached the disk during the crash and the shard was never
    /// notified.
    pub(super) fn test_overwrite(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let Self { nodes, coverage, rng, .. } = self;
        let sim_shard = &mut nodes[node].shards[usize::from(shard.0)];
        let oracle = &sim_shard.oracle;
        let geometry = sim_shard.oracle.geometry();
        let end = sim_shard.oracle.log_end();
        let Some(unreported_lsn) = oracle.extents().find(|extent| extent.found_us == now_us).map(|extent| extent.lsn)
        else {
            return Ok(());
        };
        let found = oracle.groups().filter(|group| group.last_entry().lsn >= unreported_lsn);
        let Some((group, overwritten)) =
            found.into_iter().find_map(|group| Some((group, find_overwritable_batch(group)?)))
        else {
            return Ok(());
        };
        let is_committed = rng.one_in(2);
        let extent = build_new_leader_extent(group, &overwritten, end, is_committed);
        let segment = geometry.segment(end.end);
        let start = geometry.offset(end.end);
        let start = usize::try_from(start).expect("segments fit memory");
        let Some(target) = sim_shard.disk.bytes_mut(segment).and_then(|file| file.get_mut(start..start + extent.len()))
        else {
            return Ok(());
        };
        if start < BLOCK_BYTES {
            return Ok(());
        }
        let before = target.to_vec();
        target.copy_from_slice(&extent);
        let result = match RecoveredShard::recover(sim_shard.config.clone(), &sim_shard.disk, now) {
            Ok(mut recovered_shard) => {
                check_overwrite(group, &overwritten, |op| recovered_shard.execute(&sim_shard.disk, op))
            }
            Err(error) => violated(Rule::Recovery, format!("recovery rejected a new leader's entry: {error}")),
        };
        sim_shard.disk.bytes_mut(segment).expect("just written")[start..start + before.len()].copy_from_slice(&before);
        coverage.point(CoveragePoint::Overwritten);
        result
    }
}

/// Finds the first batch of some stream in the group's last entry.
fn find_overwritable_batch(group: &GroupOracle) -> Option<OverwrittenBatch<'_>> {
    let from = group.last_entry().lsn;
    group.streams().find_map(|(id, stream)| {
        let at = stream.batches.iter().position(|batch| batch.lsn >= from)?;
        let before = stream.batches.get(at.checked_sub(1)?)?;
        let batch = &stream.batches[at];
        (before.end() == batch.first).then_some(OverwrittenBatch { id: *id, stream, batch })
    })
}

/// Builds a new leader's extent, in which one record replaces the overwritten ones. Its hard state may already mark the
/// entry as committed.
fn build_new_leader_extent(
    group: &GroupOracle,
    overwritten: &OverwrittenBatch<'_>,
    end: LogEnd,
    is_committed: bool,
) -> bytes::Bytes {
    let mut open = OpenExtent::new(&BufferPool::new(EXTENT_BYTES_MIN, 1));
    let batch = payload::batch(NEW_LEADER_ATTEMPT, &[RecordSpec::Data(BODY_BYTES_MIN, None)], None);
    let timestamp = overwritten.batch.timestamps[0];
    let header = FrameHeader {
        payload_kind: stored::PayloadKind::Sequenced as u8,
        stream: overwritten.id,
        first_seq_num: overwritten.batch.first,
        first_timestamp: timestamp,
        last_timestamp: timestamp,
        numbers_count: 1,
        metered_bytes: batch.metered_bytes(),
        arrived_s: overwritten.batch.arrived_s,
        ..FrameHeader::new(FrameKind::Batch, group.id())
    };
    open.put(header, batch.stored_bytes_max(), |buffer| {
        stored::put_batch(buffer, &batch, overwritten.batch.first, &[timestamp; BATCH_RECORDS_MAX])
    });
    let last = group.last_entry();
    let term = last.term + 1;
    let index = last.index;
    let hard_state = HardState { term, vote: 2, commit: if is_committed { index } else { 0 } };
    open.put_bytes(FrameHeader::new(FrameKind::HardState, group.id()), &encode_hard_state(hard_state));
    let descriptor = Some(Descriptor { frames_count: 1, frames_bytes: 0, frames_crc: 0, is_configuration: false });
    let entry = EntryPayload { term, index, descriptor };
    open.put_bytes(FrameHeader::new(FrameKind::Entry, group.id()), &entry.encode());
    open.seal(ExtentHeader::at(end, Lsn(0), 0)).0
}

/// Checks that nothing of the overwritten entry is visible, and that the new leader's record is.
fn check_overwrite(
    group: &GroupOracle,
    overwritten: &OverwrittenBatch<'_>,
    mut request_fn: impl FnMut(Op) -> Option<Reply>,
) -> Result<(), Violation> {
    let from = group.last_entry().lsn;
    for (id, stream) in group.streams() {
        let Some(batch) = stream.batches.iter().find(|batch| batch.lsn >= from) else { continue };
        let end_max = batch.first + u64::from(*id == overwritten.id);
        match request_fn(Op::CheckTail { target: target_of(group.id(), *id, stream), create: None }) {
            Some(Reply::Tail(tail)) if tail.seq_num <= end_max => {}
            // The overwritten entry created the stream, or the stream was deleted earlier.
            Some(Reply::Failed(_)) if *id != overwritten.id => {}
            other => {
                let message = format!("stream `{}` has {end_max} committed records but ends at {other:?}", stream.name);
                return violated(Rule::ReadCommitted, message);
            }
        }
    }
    // The first read passes over the overwritten frames, and the second may start after them.
    for before in [1, 0] {
        let reply = request_fn(read_from(
            target_of(group.id(), overwritten.id, overwritten.stream),
            overwritten.batch.first - before,
        ));
        let mut is_expected = before > 0;
        if let Some(Reply::Read(read)) = &reply {
            let records = read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run));
            let mut records = records.flatten().skip_while(|record| record.position.seq_num < overwritten.batch.first);
            is_expected = match records.next() {
                Some(record) => record.body.starts_with(&NEW_LEADER_ATTEMPT.to_le_bytes()) && records.next().is_none(),
                None => is_expected,
            };
        }
        if !is_expected {
            let name = &overwritten.stream.name;
            let message = format!(
                "stream `{name}` from {} returned {reply:?} instead of the new leader's record",
                overwritten.batch.first
            );
            return violated(Rule::ReadCommitted, message);
        }
    }
    Ok(())
}

/// An attempt ID that no client reaches.
const NEW_LEADER_ATTEMPT: payload::Attempt = u64::MAX;
