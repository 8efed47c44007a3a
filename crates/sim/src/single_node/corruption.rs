//! Corruption tests: the disk of a stopped node is corrupted, recovery is checked on it, and the corruption is
//! reverted.
//!
//! A single node has a second copy only of its checkpoint, so it must never survive other corruption by luck. Either
//! recovery fails, or the recovered state matches the oracle exactly and reads of corrupt data fail.
//!
//! One case is undetectable: the loss of the very last extents, when nothing on the disk was written after them
//! (docs/concepts/durability.md).

use engine::event::{Now, Op, Reply};
use engine::log::{Lsn, SegmentNo};
use engine::shard::{CheckpointCopy, LogImage, Skip, noted_basins, restore};
use model::placement::Placement;
use model::stored::StoredRecords;
use model::{Failure, Routes, ShardId};

use super::SingleNodeSim;
use super::crash::{audit_lease, checkpoint_durable, replay_end, target_of};
use super::segment_damage::SegmentDamage;
use crate::coverage::{CoveragePoint, Fault, Phase};
use crate::disk::{Disk, HiddenSegment, SECTOR_BYTES};
use crate::node::SimShard;
use crate::oracle::{ShardOracle, StreamOracle};
use crate::payload;
use crate::recovered_shard::{RecoveredShard, is_at_end};
use crate::violation::{Rule, Violation, violated};

/// The information needed to revert a corruption.
enum CorruptionUndo {
    Bytes(SegmentNo, Vec<(usize, Vec<u8>)>),
    Segment(HiddenSegment),
    File(SegmentDamage),
    /// The original checkpoint copies, and the number that are still intact.
    Checkpoints([Option<Vec<u8>>; 2], usize),
    Nothing,
}

impl SingleNodeSim {
    /// Tests each kind of corruption that is enabled in this run.
    pub(super) fn test_corruption(&mut self, node: usize, shard: ShardId, phases: &[Phase]) -> Result<(), Violation> {
        if self.faults_stopped {
            return Ok(());
        }
        if self.nodes[node].shards[usize::from(shard.0)].config.has_tier && self.rng.one_in(3) {
            // Simulate losing the disk together with the process.
            let now = self.nodes[node].now(self.now_us);
            check_restore(&self.nodes[node].shards[usize::from(shard.0)], now)?;
        }
        let corruptions: Vec<Fault> = self.profile.faults.keys().copied().filter(|f| is_corruption(*f)).collect();
        // Each test costs a recovery, so a crash in a common phase gets two kinds, and one in a rare phase gets all.
        let is_common = phases.iter().all(|phase| matches!(phase, Phase::Idle | Phase::OneExtent));
        let chosen = if is_common { [self.rng.below(8), self.rng.below(8)].into() } else { Vec::new() };
        for fault in corruptions {
            if is_common && !chosen.contains(&(fault as u64 % 8)) {
                continue;
            }
            // See `profile::faults`.
            let kept_rng = (fault == Fault::CorruptSegmentFile).then(|| self.rng.clone());
            self.test_fault(node, shard, fault, phases)?;
            if let Some(rng) = kept_rng {
                self.rng = rng;
            }
        }
        Ok(())
    }

    fn test_fault(&mut self, node: usize, shard: ShardId, fault: Fault, phases: &[Phase]) -> Result<(), Violation> {
        let Some(undo) = self.inject_corruption(node, shard, fault) else { return Ok(()) };
        self.coverage.fault(fault, phases);
        let result = self.check_corruption(node, shard, fault, &undo);
        revert_corruption(&mut self.nodes[node].shards[usize::from(shard.0)].disk, undo);
        result.map_err(|v| Violation { message: format!("{} ({})", v.message, fault.name()), ..v })
    }

    /// Corrupts the disk. Returns `None` if it has nothing that this fault can corrupt.
    fn inject_corruption(&mut self, node: usize, shard: ShardId, fault: Fault) -> Option<CorruptionUndo> {
        let Self { nodes, rng, .. } = self;
        let sim_shard = &mut nodes[node].shards[usize::from(shard.0)];
        let replay_from =
            CheckpointCopy::ALL.map(|copy| replay_end(&sim_shard.disk, copy)).into_iter().max().unwrap_or(Lsn(0));
        let extents: Vec<_> = sim_shard.oracle.extents().filter(|e| e.lsn >= replay_from).copied().collect();
        let geometry = sim_shard.oracle.geometry();
        let offset_of = |lsn: Lsn| usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
        match fault {
            Fault::CorruptBitFlip | Fault::CorruptSector | Fault::CorruptMisdirectedWrite => {
                if extents.is_empty() {
                    return None;
                }
                let extent = extents[rng.skewed(extents.len(), 1)];
                let len = usize::try_from(extent.end.0 - extent.lsn.0).expect("an extent is a few MiB");
                let segment = geometry.segment(extent.lsn);
                let start = offset_of(extent.lsn);
                let bytes = sim_shard.disk.bytes_mut(segment)?;
                let undo = CorruptionUndo::Bytes(segment, vec![(start, bytes.get(start..start + len)?.to_vec())]);
                match fault {
                    Fault::CorruptBitFlip => bytes[start + rng.index(len)] ^= 1 << rng.below(8),
                    Fault::CorruptSector => {
                        let sector = start + rng.index(len / SECTOR_BYTES) * SECTOR_BYTES;
                        bytes[sector..sector + SECTOR_BYTES].fill(0);
                    }
                    _ => {
                        // A misdirected write: valid data of another extent lands at this position.
                        let other = extents[rng.index(extents.len())];
                        let from = offset_of(other.lsn);
                        let from_segment = geometry.segment(other.lsn);
                        let source = sim_shard.disk.bytes(from_segment).get(from..from + 4096)?.to_vec();
                        sim_shard.disk.bytes_mut(segment)?[start..start + 4096].copy_from_slice(&source);
                    }
                }
                Some(undo)
            }
            Fault::CorruptLostFlush => {
                // The device acknowledged the last few writes, but lost some of them wholly or partly.
                let back = rng.between(1, 6);
                let last: Vec<_> = extents.iter().rev().take(usize::try_from(back).expect("small")).collect();
                let segment = geometry.segment(last.first()?.lsn);
                let bytes = sim_shard.disk.bytes_mut(segment)?;
                let mut before = Vec::new();
                for extent in last.into_iter().filter(|e| geometry.segment(e.lsn) == segment) {
                    if rng.one_in(3) {
                        continue;
                    }
                    let start = offset_of(extent.lsn);
                    let end = offset_of(Lsn(extent.end.0 - 1)) + 1;
                    before.push((start, bytes[start..end].to_vec()));
                    let whole = rng.one_in(2);
                    for sector in bytes[start..end].chunks_mut(SECTOR_BYTES) {
                        if whole || rng.one_in(2) {
                            sector.fill(0);
                        }
                    }
                }
                Some(CorruptionUndo::Bytes(segment, before))
            }
            Fault::CorruptMissingSegment => {
                let segments = sim_shard.disk.segments();
                let segment = *segments.get(rng.index(segments.len().max(1)))?;
                sim_shard.disk.hide(segment).map(CorruptionUndo::Segment)
            }
            Fault::CorruptSegmentFile => {
                SegmentDamage::inject(&mut sim_shard.disk, &sim_shard.oracle, replay_from, rng)
                    .map(CorruptionUndo::File)
            }
            Fault::CorruptCheckpoint | Fault::CorruptMissingCheckpoint => {
                let before = sim_shard.disk.checkpoints_mut().clone();
                let targets = rng.pick(&[&[0][..], &[1], &[0, 1]]);
                for copy in targets {
                    let slot = &mut sim_shard.disk.checkpoints_mut()[*copy];
                    let Some(checkpoint) = slot.as_mut() else { continue };
                    let at = rng.index(checkpoint.len());
                    if fault == Fault::CorruptMissingCheckpoint {
                        *slot = None;
                    } else if rng.one_in(3) {
                        checkpoint.truncate(at);
                    } else {
                        checkpoint[at] ^= 1 << rng.below(8);
                    }
                }
                let intact_count = (0..2).filter(|copy| before[*copy].is_some() && !targets.contains(copy)).count();
                before.iter().any(Option::is_some).then_some(CorruptionUndo::Checkpoints(before, intact_count))
            }
            Fault::ShardCountChanged => Some(CorruptionUndo::Nothing),
            _ => None,
        }
    }

    fn check_corruption(
        &mut self,
        node: usize,
        shard: ShardId,
        fault: Fault,
        undo: &CorruptionUndo,
    ) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let Self { nodes, rng, coverage, .. } = self;
        let sim_shard = &nodes[node].shards[usize::from(shard.0)];
        let mut config = sim_shard.config.clone();
        if fault == Fault::ShardCountChanged {
            let before = self.profile.placement;
            let shards_count = if before.shards_count == 1 { 2 } else { before.shards_count - 1 };
            let after = Placement { groups_count: before.groups_count.max(2), shards_count };
            config.routes = Routes::for_single_node(after);
            let is_same = sim_shard.config.routes.initial_groups_of(shard).eq(config.routes.initial_groups_of(shard));
            if is_same || sim_shard.oracle.end() == sim_shard.oracle.geometry().start(SegmentNo(1)) {
                return Ok(());
            }
            return match RecoveredShard::recover(config, &sim_shard.disk, now) {
                Err(_) => Ok(()),
                Ok(_) => violated(Rule::LogOwnership, "a log written with a different shard count was accepted"),
            };
        }
        let mut recovered_shard = match RecoveredShard::recover(config, &sim_shard.disk, now) {
            Ok(recovered_shard) => recovered_shard,
            Err(error) if error.to_string().is_empty() => {
                return violated(Rule::CorruptionReported, "recovery failed with an empty error message");
            }
            Err(error) => {
                if matches!(undo, CorruptionUndo::Checkpoints(_, 1..)) {
                    return violated(
                        Rule::Recovery,
                        format!("recovery failed although one checkpoint copy is intact: {error}"),
                    );
                }
                if matches!(undo, CorruptionUndo::File(damage) if damage.is_harmless) {
                    return violated(Rule::Recovery, format!("recovery failed although it lacks no extent: {error}"));
                }
                coverage.point(CoveragePoint::CorruptionFailsRecovery);
                return Ok(());
            }
        };
        if recovered_shard.recovered.checkpoint_corruption.is_some() {
            coverage.point(CoveragePoint::CopyUsed);
        } else if let CorruptionUndo::Checkpoints(before, _) = undo {
            let is_changed =
                |copy| sim_shard.disk.checkpoint(copy).is_some_and(|now| Some(now) != before[copy as usize].as_deref());
            if CheckpointCopy::ALL.into_iter().any(is_changed) {
                return violated(Rule::CorruptionReported, "a corrupt copy of the checkpoint was not reported");
            }
        }
        let used = recovered_shard.recovered.checkpoint_repair_source.unwrap_or(CheckpointCopy::First);
        let end = recovered_shard.recovered.end;
        let oracle = &sim_shard.oracle;
        if end > oracle.end() && !oracle.may_continue_at(end) {
            return violated(
                Rule::CorruptionReported,
                format!("recovery continued to {}, beyond the durable end {}", end.0, oracle.end().0),
            );
        }
        if end < oracle.end() {
            if has_durability_evidence(oracle, &sim_shard.disk, used, end, undo) {
                let message = format!("the durable extents from {} to {} were silently dropped", end.0, oracle.end().0);
                return violated(Rule::CorruptionReported, message);
            }
            coverage.point(CoveragePoint::TailLossUndetectable);
            return Ok(());
        }
        // Reads dominate the cost of a run, and replay has already verified everything after the checkpoint. So usually
        // read only the streams that the corruption touches.
        let everything = rng.one_in(8);
        let reported_corruption = check_reads(oracle, &mut recovered_shard, &sim_shard.disk, |stream| {
            everything || touches(oracle, stream, undo)
        })?;
        coverage.point(if reported_corruption {
            CoveragePoint::CorruptionReported
        } else {
            CoveragePoint::CorruptionTolerated
        });
        Ok(())
    }
}

const fn is_corruption(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::CorruptBitFlip
            | Fault::CorruptSector
            | Fault::CorruptMisdirectedWrite
            | Fault::CorruptLostFlush
            | Fault::CorruptMissingSegment
            | Fault::CorruptSegmentFile
            | Fault::CorruptCheckpoint
            | Fault::CorruptMissingCheckpoint
            | Fault::ShardCountChanged
    )
}

fn revert_corruption(disk: &mut Disk, undo: CorruptionUndo) {
    match undo {
        CorruptionUndo::Bytes(segment, before) => {
            if let Some(bytes) = disk.bytes_mut(segment) {
                for (start, old) in before {
                    bytes[start..start + old.len()].copy_from_slice(&old);
                }
            }
        }
        CorruptionUndo::Segment(hidden) => disk.unhide(hidden),
        CorruptionUndo::File(damage) => damage.revert(disk),
        CorruptionUndo::Checkpoints(before, _) => *disk.checkpoints_mut() = before,
        CorruptionUndo::Nothing => {}
    }
}

/// Returns true if the corrupt disk holds evidence that the log may have been durable beyond `end`: a damaged file, an
/// intact later extent, or the checkpoint.
fn has_durability_evidence(
    oracle: &ShardOracle,
    disk: &Disk,
    used: CheckpointCopy,
    end: Lsn,
    undo: &CorruptionUndo,
) -> bool {
    let geometry = oracle.geometry();
    let is_corrupt = |lsn: Lsn, to: Lsn| match undo {
        CorruptionUndo::Bytes(segment, before) => before.iter().any(|(start, old)| {
            let offset = usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
            let len = usize::try_from(to.0 - lsn.0).expect("an extent is a few MiB");
            geometry.segment(lsn) == *segment && *start < offset + len && offset < start + old.len()
        }),
        CorruptionUndo::Segment(_) => !disk.has(geometry.segment(lsn)),
        CorruptionUndo::File(_) | CorruptionUndo::Checkpoints(..) | CorruptionUndo::Nothing => false,
    };
    let by_extent = oracle.extents().any(|e| e.durable_lsn > end && !is_corrupt(e.lsn, e.end));
    matches!(undo, CorruptionUndo::File(_))
        || by_extent
        || replay_end(disk, used).max(checkpoint_durable(disk, used)) > end
}

/// Returns true if the stream has records in the corrupted range.
fn touches(oracle: &ShardOracle, stream: &StreamOracle, undo: &CorruptionUndo) -> bool {
    let geometry = oracle.geometry();
    match undo {
        CorruptionUndo::Bytes(segment, before) => frames_of(stream).any(|(lsn, frame_bytes)| {
            let offset = usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
            let end = offset + frame_bytes as usize;
            geometry.segment(lsn) == *segment
                && before.iter().any(|(start, old)| *start < end && offset < start + old.len())
        }),
        CorruptionUndo::File(damage) => frames_of(stream).any(|(lsn, frame_bytes)| damage.has_cut(lsn, frame_bytes)),
        CorruptionUndo::Segment(_) | CorruptionUndo::Checkpoints(..) | CorruptionUndo::Nothing => false,
    }
}

/// Returns the position and size of every frame of the stream, including copies.
fn frames_of(stream: &StreamOracle) -> impl Iterator<Item = (Lsn, u32)> {
    stream.batches.iter().flat_map(|batch| batch.positions().map(|lsn| (lsn, batch.frame_bytes)))
}

/// Reads all records of the selected streams. Each read must return the appended records or report corruption. Returns
/// true if any read reported corruption.
///
/// Leases do not depend on readable records, so all of them must be present.
pub(super) fn check_reads(
    oracle: &ShardOracle,
    recovered_shard: &mut RecoveredShard,
    disk: &Disk,
    is_selected: impl Fn(&StreamOracle) -> bool,
) -> Result<bool, Violation> {
    let mut reported_corruption = false;
    let incarnation = oracle.incarnation().next(recovered_shard.started_us());
    for (group, id, stream) in oracle.streams() {
        audit_lease(group, id, stream, incarnation, &mut |op| recovered_shard.execute(disk, op))?;
    }
    for (group, id, stream) in oracle.streams().filter(|(_, _, s)| s.deleted_ms.is_none() && is_selected(s)) {
        let mut next = stream.trim_point;
        while next < stream.tail.seq_num {
            let read = match recovered_shard.read(disk, target_of(group, id, stream), next) {
                Some(Reply::Read(read)) => read,
                Some(Reply::Failed(Failure::Corrupt(_))) => {
                    reported_corruption = true;
                    break;
                }
                other => {
                    let message =
                        format!("unexpected reply to a read of stream `{}` from {next}: {other:?}", stream.name);
                    return violated(Rule::ReadContents, message);
                }
            };
            let before = next;
            for record in read.batches.iter().flat_map(|b| &b.runs).flat_map(|run| StoredRecords::new(run)) {
                let Ok(record) = record else {
                    return violated(
                        Rule::CorruptionReported,
                        format!("stream `{}`: corrupt records were served", stream.name),
                    );
                };
                let batch = stream.batch_of(next);
                let is_same = record.position.seq_num == next
                    && batch.is_some_and(|batch| match record.command() {
                        Some(_) => true,
                        None => payload::identify(&record, stream.cipher).map(|(attempt, _)| attempt) == batch.attempt,
                    });
                if !is_same {
                    let message = format!("stream `{}`: record {next} differs from the appended record", stream.name);
                    return violated(Rule::CorruptionReported, message);
                }
                next += 1;
            }
            if next == before && is_at_end(&read) {
                return violated(Rule::Recovery, format!("stream `{}` ends early at {next}", stream.name));
            }
            if next == before {
                return violated(
                    Rule::ReadContents,
                    format!("stream `{}`: a read from {next} returned nothing", stream.name),
                );
            }
        }
    }
    Ok(reported_corruption)
}

/// Restores the log from the tier alone, and checks that it holds a prefix of every stream.
///
/// Returns true if every group had a catalog.
pub(super) fn check_restore(sim_shard: &SimShard, now: Now) -> Result<bool, Violation> {
    let ids: Vec<_> = sim_shard.oracle.groups().map(|group| group.id()).collect();
    let has_all_catalogs = ids.iter().all(|id| sim_shard.disk.tier.has_catalog(*id));
    let tier = sim_shard.disk.tier.clone();
    let groups: Vec<_> = ids.iter().map(|id| tier.group(*id)).collect();
    let restored = noted_basins(&groups).and_then(|basins| restore(&sim_shard.config, groups, &basins, Skip::NONE));
    let (log, _) = match restored {
        Ok(restored) => restored,
        Err(reason) => return violated(Rule::Recovery, format!("the tier cannot be restored: {reason}")),
    };
    let disk = Disk::restored(sim_shard.config.segment_bytes, tier, log);
    let mut recovered_shard = match RecoveredShard::recover(sim_shard.config.clone(), &disk, now) {
        Ok(recovered_shard) => recovered_shard,
        Err(error) => return violated(Rule::Recovery, format!("recovery of the restored log failed: {error}")),
    };
    check_prefixes(sim_shard, &mut recovered_shard, &disk)?;
    Ok(has_all_catalogs)
}

/// Checks that each stream of a restored log is a prefix of the original stream.
fn check_prefixes(sim_shard: &SimShard, recovered_shard: &mut RecoveredShard, disk: &Disk) -> Result<(), Violation> {
    for (group, id, stream) in sim_shard.oracle.streams().filter(|(_, _, s)| s.deleted_ms.is_none()) {
        // The stream may have been created after the last upload.
        let tail =
            match recovered_shard.execute(disk, Op::CheckTail { target: target_of(group, id, stream), create: None }) {
                Some(Reply::Tail(tail)) => Some(tail.seq_num),
                Some(_) | None => None,
            };
        let Some(tail) = tail else { continue };
        if tail > stream.tail.seq_num {
            return violated(
                Rule::Recovery,
                format!("stream `{}` was restored up to {tail}, beyond its tail", stream.name),
            );
        }
        let mut next = stream.trim_point;
        while next < tail {
            let reply = recovered_shard.read(disk, target_of(group, id, stream), next);
            let is_corrupt = matches!(reply, Some(Reply::Failed(Failure::Corrupt(_))));
            if is_corrupt && sim_shard.incomplete_in_tier.contains(&(group, id)) {
                break;
            }
            let Some(Reply::Read(read)) = reply else {
                let name = &stream.name;
                let message = format!("stream `{name}`: cannot read the restored records from {next}: {reply:?}");
                return violated(Rule::Recovery, message);
            };
            let before = next;
            for record in read.batches.iter().flat_map(|b| &b.runs).flat_map(|run| StoredRecords::new(run)) {
                let attempt = record.ok().filter(|record| record.position.seq_num == next).map(|record| {
                    (record.command().is_some(), payload::identify(&record, stream.cipher).map(|(attempt, _)| attempt))
                });
                let is_same = attempt.is_some_and(|(is_command, attempt)| {
                    is_command || stream.batch_of(next).is_some_and(|batch| attempt == batch.attempt)
                });
                if !is_same {
                    return violated(
                        Rule::Recovery,
                        format!("stream `{}`: restored record {next} differs from the original", stream.name),
                    );
                }
                next += 1;
            }
            if next == stream.trim_point && is_at_end(&read) {
                // None of its records were in the tier, and its sequence numbers are not reused.
                break;
            }
            if next == before {
                return violated(Rule::Recovery, format!("stream `{}`: no record was restored at {next}", stream.name));
            }
        }
    }
    Ok(())
}
