//! Corruption tests: the disk of a stopped node is corrupted, recovery is checked on it, and the corruption is
//! reverted.
//!
//! A single node has a second copy only of its checkpoint, so it must never survive other corruption by luck. Either
//! recovery fails, or the recovered state matches the oracle exactly and reads of corrupt data fail.
//!
//! One case is undetectable: the loss of the very last extents, when nothing on the disk was written after them
//! (docs/concepts/durability.md).

use std::collections::BTreeMap;

use engine::event::{Now, Op, Reply};
use engine::log::{Lsn, SegmentNo};
use engine::shard::{CheckpointCopy, LogImage, noted_basins, restore};
use model::placement::Placement;
use model::stored::StoredRecords;
use model::{Failure, GroupId, Routes, ShardId, StreamId};

use super::World;
use super::crash::{audit_lease, checkpoint_durable, replay_end, target_of};
use crate::coverage::{Fault, Phase, Point};
use crate::disk::{Disk, Hidden, SECTOR_BYTES};
use crate::payload;
use crate::scratch::{Scratch, is_at_end};
use crate::truth::{StreamTruth, Truth};
use crate::violation::{Rule, Violation, broken};

/// The information needed to revert a corruption.
enum Undo {
    Bytes(SegmentNo, Vec<(usize, Vec<u8>)>),
    Segment(Hidden),
    /// The original checkpoint copies, and the number that are still intact.
    Checkpoints([Option<Vec<u8>>; 2], usize),
    Nothing,
}

impl World {
    /// Tests each kind of corruption that is enabled in this run.
    pub(super) fn damage(&mut self, node: usize, shard: ShardId, phases: &[Phase]) -> Result<(), Violation> {
        if self.faults_stopped {
            return Ok(());
        }
        if self.nodes[node].seats[usize::from(shard.0)].config.has_tier && self.rng.one_in(3) {
            // Simulate losing the disk together with the process.
            let now = self.nodes[node].now(self.now_us);
            check_restore(&self.nodes[node].seats[usize::from(shard.0)], now)?;
        }
        let damages: Vec<Fault> = self.swarm.faults.keys().copied().filter(|f| is_damage(*f)).collect();
        // Each test costs a recovery, so a crash in a common phase gets two kinds, and one in a rare phase gets all.
        let is_common = phases.iter().all(|phase| matches!(phase, Phase::Idle | Phase::OneExtent));
        let chosen = if is_common { [self.rng.below(8), self.rng.below(8)].into() } else { Vec::new() };
        for fault in damages {
            if is_common && !chosen.contains(&(fault as u64 % 8)) {
                continue;
            }
            let done = self.damage_once(node, shard, fault);
            let Some(undo) = done else { continue };
            self.coverage.fault(fault, phases);
            let judged = self.judge_damage(node, shard, fault, &undo);
            put_right(&mut self.nodes[node].seats[usize::from(shard.0)].disk, undo);
            judged.map_err(|v| Violation { what: format!("{} ({})", v.what, fault.name()), ..v })?;
        }
        Ok(())
    }

    /// Corrupts the disk. Returns `None` if it has nothing that this fault can corrupt.
    fn damage_once(&mut self, node: usize, shard: ShardId, fault: Fault) -> Option<Undo> {
        let Self { nodes, rng, .. } = self;
        let seat = &mut nodes[node].seats[usize::from(shard.0)];
        let replay_from =
            CheckpointCopy::ALL.map(|copy| replay_end(&seat.disk, copy)).into_iter().max().unwrap_or(Lsn(0));
        let extents: Vec<_> = seat.truth.extents().filter(|e| e.lsn >= replay_from).copied().collect();
        let geometry = seat.truth.geometry();
        let offset_of = |lsn: Lsn| usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
        match fault {
            Fault::DamageFlip | Fault::DamageSector | Fault::DamageMisdirected => {
                if extents.is_empty() {
                    return None;
                }
                let extent = extents[rng.skewed(extents.len(), 1)];
                let len = usize::try_from(extent.end.0 - extent.lsn.0).expect("an extent is a few MiB");
                let (segment, start) = (geometry.segment(extent.lsn), offset_of(extent.lsn));
                let bytes = seat.disk.bytes_mut(segment)?;
                let undo = Undo::Bytes(segment, vec![(start, bytes.get(start..start + len)?.to_vec())]);
                match fault {
                    Fault::DamageFlip => bytes[start + rng.at(len)] ^= 1 << rng.below(8),
                    Fault::DamageSector => {
                        let sector = start + rng.at(len / SECTOR_BYTES) * SECTOR_BYTES;
                        bytes[sector..sector + SECTOR_BYTES].fill(0);
                    }
                    _ => {
                        // A misdirected write: valid data of another extent lands at this position.
                        let other = extents[rng.at(extents.len())];
                        let (from, from_segment) = (offset_of(other.lsn), geometry.segment(other.lsn));
                        let source = seat.disk.bytes(from_segment).get(from..from + 4096)?.to_vec();
                        seat.disk.bytes_mut(segment)?[start..start + 4096].copy_from_slice(&source);
                    }
                }
                Some(undo)
            }
            Fault::DamageLyingFlush => {
                // The device acknowledged the last few writes, but lost some of them wholly or partly.
                let back = rng.between(1, 6);
                let last: Vec<_> = extents.iter().rev().take(usize::try_from(back).expect("small")).collect();
                let segment = geometry.segment(last.first()?.lsn);
                let bytes = seat.disk.bytes_mut(segment)?;
                let mut before = Vec::new();
                for extent in last.into_iter().filter(|e| geometry.segment(e.lsn) == segment) {
                    if rng.one_in(3) {
                        continue;
                    }
                    let (start, end) = (offset_of(extent.lsn), offset_of(Lsn(extent.end.0 - 1)) + 1);
                    before.push((start, bytes[start..end].to_vec()));
                    let whole = rng.one_in(2);
                    for sector in bytes[start..end].chunks_mut(SECTOR_BYTES) {
                        if whole || rng.one_in(2) {
                            sector.fill(0);
                        }
                    }
                }
                Some(Undo::Bytes(segment, before))
            }
            Fault::DamageSegment => {
                let segments = seat.disk.segments();
                let segment = *segments.get(rng.at(segments.len().max(1)))?;
                seat.disk.hide(segment).map(Undo::Segment)
            }
            Fault::DamageCheckpoint | Fault::DamageNoCheckpoint => {
                let before = seat.disk.checkpoints_mut().clone();
                let struck = rng.pick(&[&[0][..], &[1], &[0, 1]]);
                for copy in struck {
                    let place = &mut seat.disk.checkpoints_mut()[*copy];
                    let Some(checkpoint) = place.as_mut() else { continue };
                    let at = rng.at(checkpoint.len());
                    if fault == Fault::DamageNoCheckpoint {
                        *place = None;
                    } else if rng.one_in(3) {
                        checkpoint.truncate(at);
                    } else {
                        checkpoint[at] ^= 1 << rng.below(8);
                    }
                }
                let whole_count = (0..2).filter(|copy| before[*copy].is_some() && !struck.contains(copy)).count();
                before.iter().any(Option::is_some).then_some(Undo::Checkpoints(before, whole_count))
            }
            Fault::OtherShards => Some(Undo::Nothing),
            _ => None,
        }
    }

    fn judge_damage(&mut self, node: usize, shard: ShardId, fault: Fault, undo: &Undo) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let Self { nodes, rng, coverage, .. } = self;
        let seat = &nodes[node].seats[usize::from(shard.0)];
        let mut config = seat.config.clone();
        if fault == Fault::OtherShards {
            let before = self.swarm.placement;
            let shards_count = if before.shards_count == 1 { 2 } else { before.shards_count - 1 };
            let after = Placement { groups_count: before.groups_count.max(2), shards_count };
            config.routes = Routes::of_one_node(after);
            let is_same = seat.config.routes.groups_of(shard).eq(config.routes.groups_of(shard));
            if is_same || seat.truth.end() == seat.truth.geometry().start(SegmentNo(1)) {
                return Ok(());
            }
            return match Scratch::recover(config, &seat.disk, now) {
                Err(_) => Ok(()),
                Ok(_) => broken(Rule::Foreign, "a log written with a different shard count was accepted"),
            };
        }
        let mut scratch = match Scratch::recover(config, &seat.disk, now) {
            Ok(scratch) => scratch,
            Err(error) if error.to_string().is_empty() => return broken(Rule::DamageTold, "recovery failed with an empty error message"),
            Err(error) => {
                if matches!(undo, Undo::Checkpoints(_, 1..)) {
                    return broken(Rule::ComesBack, format!("recovery failed although one checkpoint copy is intact: {error}"));
                }
                coverage.point(Point::DamageRefused);
                return Ok(());
            }
        };
        if scratch.recovered.damaged_copy.is_some() {
            coverage.point(Point::CopyUsed);
        }
        let used = scratch.recovered.mend.unwrap_or(CheckpointCopy::First);
        let (end, truth) = (scratch.recovered.end, &seat.truth);
        if end > truth.end() && !truth.goes_on_at(end) {
            return broken(Rule::DamageTold, format!("recovery continued to {}, beyond the durable end {}", end.0, truth.end().0));
        }
        if end < truth.end() {
            if says_more(truth, (&seat.disk, used), end, undo) {
                let what = format!("the durable extents from {} to {} were silently dropped", end.0, truth.end().0);
                return broken(Rule::DamageTold, what);
            }
            coverage.point(Point::DamageTailUnseen);
            return Ok(());
        }
        // Reads dominate the cost of a run, and replay has already verified everything after the checkpoint. So usually
        // read only the streams that the corruption touches.
        let everything = rng.one_in(8);
        let told = check_reads(truth, &mut scratch, &seat.disk, |stream| everything || touches(truth, stream, undo))?;
        coverage.point(if told { Point::DamageRead } else { Point::DamageHarmless });
        Ok(())
    }
}

const fn is_damage(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::DamageFlip
            | Fault::DamageSector
            | Fault::DamageMisdirected
            | Fault::DamageLyingFlush
            | Fault::DamageSegment
            | Fault::DamageCheckpoint
            | Fault::DamageNoCheckpoint
            | Fault::OtherShards
    )
}

fn put_right(disk: &mut Disk, undo: Undo) {
    match undo {
        Undo::Bytes(segment, before) => {
            if let Some(bytes) = disk.bytes_mut(segment) {
                for (start, old) in before {
                    bytes[start..start + old.len()].copy_from_slice(&old);
                }
            }
        }
        Undo::Segment(hidden) => disk.give_back(hidden),
        Undo::Checkpoints(before, _) => *disk.checkpoints_mut() = before,
        Undo::Nothing => {}
    }
}

/// Returns true if the corrupt disk holds evidence that the log was durable beyond `end`: an intact later extent, or
/// the checkpoint.
fn says_more(truth: &Truth, (disk, used): (&Disk, CheckpointCopy), end: Lsn, undo: &Undo) -> bool {
    let geometry = truth.geometry();
    let is_damaged = |lsn: Lsn, to: Lsn| match undo {
        Undo::Bytes(segment, before) => before.iter().any(|(start, old)| {
            let offset = usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
            let len = usize::try_from(to.0 - lsn.0).expect("an extent is a few MiB");
            geometry.segment(lsn) == *segment && *start < offset + len && offset < start + old.len()
        }),
        Undo::Segment(_) => !disk.has(geometry.segment(lsn)),
        Undo::Checkpoints(..) | Undo::Nothing => false,
    };
    let by_extent = truth.extents().any(|e| e.durable_lsn > end && !is_damaged(e.lsn, e.end));
    by_extent || replay_end(disk, used).max(checkpoint_durable(disk, used)) > end
}

/// Returns true if the stream has records in the corrupted range.
fn touches(truth: &Truth, stream: &StreamTruth, undo: &Undo) -> bool {
    let geometry = truth.geometry();
    match undo {
        Undo::Bytes(segment, before) => places_of(stream).any(|(lsn, frame_bytes)| {
            let offset = usize::try_from(geometry.offset(lsn)).expect("segments fit memory");
            let end = offset + frame_bytes as usize;
            geometry.segment(lsn) == *segment
                && before.iter().any(|(start, old)| *start < end && offset < start + old.len())
        }),
        Undo::Segment(_) | Undo::Checkpoints(..) | Undo::Nothing => false,
    }
}

/// Returns the position and size of every frame of the stream, including copies.
fn places_of(stream: &StreamTruth) -> impl Iterator<Item = (Lsn, u32)> {
    stream.batches.iter().flat_map(|batch| batch.places().map(|lsn| (lsn, batch.frame_bytes)))
}

/// Reads all records of the selected streams. Each read must return the appended records or report corruption. Returns
/// true if any read reported corruption.
///
/// Leases do not depend on readable records, so all of them must be present.
pub(super) fn check_reads(
    truth: &Truth,
    scratch: &mut Scratch,
    disk: &Disk,
    of: impl Fn(&StreamTruth) -> bool,
) -> Result<bool, Violation> {
    let mut told = false;
    let life = truth.life().next(scratch.started_us());
    for (group, id, stream) in truth.streams() {
        audit_lease(group, id, stream, life, &mut |op| scratch.ask(disk, op))?;
    }
    for (group, id, stream) in truth.streams().filter(|(_, _, s)| s.deleted_ms.is_none() && of(s)) {
        let mut next = stream.trim_point;
        while next < stream.tail.seq_num {
            let read = match scratch.read(disk, target_of(group, id, stream), next) {
                Some(Reply::Read(read)) => read,
                Some(Reply::Failed(Failure::Corrupt(_))) => {
                    told = true;
                    break;
                }
                other => {
                    let what = format!("unexpected reply to a read of stream `{}` from {next}: {other:?}", stream.name);
                    return broken(Rule::ReadContents, what);
                }
            };
            let before = next;
            for record in read.batches.iter().flat_map(|b| &b.runs).flat_map(|run| StoredRecords::new(run)) {
                let Ok(record) = record else {
                    return broken(Rule::DamageTold, format!("stream `{}`: corrupt records were served", stream.name));
                };
                let batch = stream.batch_of(next);
                let is_same = record.position.seq_num == next
                    && batch.is_some_and(|batch| match record.command() {
                        Some(_) => true,
                        None => payload::whose(&record, stream.cipher).map(|(attempt, _)| attempt) == batch.attempt,
                    });
                if !is_same {
                    let what = format!("stream `{}`: record {next} differs from the appended record", stream.name);
                    return broken(Rule::DamageTold, what);
                }
                next += 1;
            }
            if next == before && is_at_end(&read) {
                return broken(Rule::ComesBack, format!("stream `{}` ends early at {next}", stream.name));
            }
            if next == before {
                return broken(
                    Rule::ReadContents,
                    format!("stream `{}`: a read from {next} returned nothing", stream.name),
                );
            }
        }
    }
    Ok(told)
}

/// Restores the log from the tier alone, and checks that it holds a prefix of every stream. For Standard streams, the
/// prefix must include every acknowledged record.
///
/// Returns true if every group had a catalog.
pub(super) fn check_restore(seat: &crate::node::Seat, now: Now) -> Result<bool, Violation> {
    let ids: Vec<_> = seat.truth.groups().map(|group| group.id()).collect();
    let is_known = ids.iter().all(|id| seat.disk.tier.has_catalog(*id));
    let tier = seat.disk.tier.without_zone(now.mono_us);
    let groups: Vec<_> = ids.iter().map(|id| tier.group(*id)).collect();
    let restored = noted_basins(&groups).and_then(|basins| restore(&seat.config, groups, &basins, 0));
    let (log, _) = match restored {
        Ok(restored) => restored,
        Err(why) => return broken(Rule::ComesBack, format!("the tier cannot be restored: {why}")),
    };
    let disk = Disk::restored(seat.config.segment_bytes, tier, log);
    let mut scratch = match Scratch::recover(seat.config.clone(), &disk, now) {
        Ok(scratch) => scratch,
        Err(error) => return broken(Rule::ComesBack, format!("recovery of the restored log failed: {error}")),
    };
    check_beginnings(&seat.truth, &mut scratch, &disk, &seat.promised)?;
    Ok(is_known)
}

/// Checks that each stream of a restored log is a prefix of the original stream.
fn check_beginnings(
    truth: &Truth,
    scratch: &mut Scratch,
    disk: &Disk,
    promised: &BTreeMap<(GroupId, StreamId), u64>,
) -> Result<(), Violation> {
    for (group, id, stream) in truth.streams().filter(|(_, _, s)| s.deleted_ms.is_none()) {
        // The stream may have been created after the last upload.
        let tail = match scratch.ask(disk, Op::CheckTail { target: target_of(group, id, stream), create: None }) {
            Some(Reply::Tail(tail)) => Some(tail.seq_num),
            Some(_) | None => None,
        };
        let promised = promised.get(&(group, id)).copied().filter(|promised| *promised > stream.trim_point);
        if promised.is_some_and(|promised| tail.is_none_or(|tail| tail < promised)) {
            let what =
                format!("stream `{}` was restored up to {tail:?} but acknowledged up to {promised:?}", stream.name);
            return broken(Rule::AckedIsDurable, what);
        }
        let Some(tail) = tail else { continue };
        if tail > stream.tail.seq_num {
            return broken(Rule::ComesBack, format!("stream `{}` was restored up to {tail}, beyond its tail", stream.name));
        }
        let mut next = stream.trim_point;
        while next < tail {
            let Some(Reply::Read(read)) = scratch.read(disk, target_of(group, id, stream), next) else {
                let what = format!("stream `{}`: cannot read the restored records from {next}", stream.name);
                return broken(Rule::ComesBack, what);
            };
            let before = next;
            for record in read.batches.iter().flat_map(|b| &b.runs).flat_map(|run| StoredRecords::new(run)) {
                let attempt = record.ok().filter(|record| record.position.seq_num == next).map(|record| {
                    (record.command().is_some(), payload::whose(&record, stream.cipher).map(|(attempt, _)| attempt))
                });
                let is_same = attempt.is_some_and(|(is_command, attempt)| {
                    is_command || stream.batch_of(next).is_some_and(|batch| attempt == batch.attempt)
                });
                if !is_same {
                    return broken(Rule::ComesBack, format!("stream `{}`: restored record {next} differs from the original", stream.name));
                }
                next += 1;
            }
            if next == stream.trim_point && is_at_end(&read) {
                // None of its records were in the tier, and its sequence numbers are not reused.
                break;
            }
            if next == before {
                return broken(Rule::ComesBack, format!("stream `{}`: no record was restored at {next}", stream.name));
            }
        }
    }
    Ok(())
}
