//! Fault injection: timed faults, and failures of disk and tier jobs.

use bytes::Bytes;
use engine::event::{Event, ReadFailure, TableJob, TierDone, TierJob};
use engine::log::SegmentNo;
use engine::shard::LogImage;
use model::ShardId;

use super::carry::fits;
use super::{Repeat, What, World};
use crate::bucket::SLOW_DOWN;
use crate::coverage::Fault;
use crate::disk::{Disk, Work, WorkId, merge_in};
use crate::node::{Rot, TablesPhase};
use crate::violation::Violation;
use crate::zones::Weather;

impl World {
    /// Injects a fault, and schedules the next one of its kind if it repeats.
    pub(super) fn mishap(&mut self, node: usize, fault: Fault, repeat: Repeat) -> Result<(), Violation> {
        if self.faults_stopped {
            return Ok(());
        }
        if repeat == Repeat::Yes {
            let mean_us = self.swarm.faults.get(&fault).copied().unwrap_or(u64::MAX);
            let after_us = self.rng.after(mean_us);
            self.schedule(self.now_us + after_us, node, None, What::Mishap(fault, repeat));
        }
        if !self.nodes[node].is_up {
            return Ok(());
        }
        let shards = self.nodes[node].seats.len();
        let at = self.rng.at(shards);
        match fault {
            Fault::Kill => return self.die(node, Some(fault)),
            Fault::KillMidway => self.nodes[node].dies_after = Some(u32::try_from(self.rng.below(12)).expect("small")),
            // Never extend a pause, so that the delayed events keep their order when it ends.
            Fault::Pause if self.nodes[node].paused_until_us > self.now_us => {}
            Fault::Pause => {
                self.cover(node, fault);
                self.nodes[node].paused_until_us = self.now_us + self.rng.between(10_000, 5_000_000);
            }
            Fault::Slow => {
                self.cover(node, fault);
                self.nodes[node].slow_until_us = self.now_us + self.rng.between(100_000, 5_000_000);
            }
            Fault::WallBack | Fault::WallAhead => {
                self.cover(node, fault);
                let ms = self.rng.pick(&[10_i64, 1_000, 30_000, 120_000]);
                let clock = &mut self.nodes[node].clock;
                // Limit the total backward offset, because a clock that keeps running backwards makes ordering
                // meaningless.
                let back = fault == Fault::WallBack && clock.wall_offset_ms() > -3_600_000;
                clock.jump(if back { -ms } else { ms });
                self.nodes[node].jumped_us = Some(self.now_us);
            }
            Fault::Drift => {
                self.cover(node, fault);
                let ppm = i64::try_from(self.rng.below(1001)).expect("small") - 500;
                let now_us = self.now_us;
                self.nodes[node].clock.set_drift(now_us, ppm);
            }
            Fault::WriteError
            | Fault::SyncError
            | Fault::ReadError
            | Fault::ReadMisdirected
            | Fault::ReadFlipped
            | Fault::NoSpaceSegment
            | Fault::NoSpaceTable
            | Fault::NoSpaceCheckpoint
            | Fault::TierFails => self.doom(node, at, fault),
            Fault::Rot => self.rot(node, at),
            Fault::Torn
            | Fault::DamageFlip
            | Fault::DamageSector
            | Fault::DamageMisdirected
            | Fault::DamageLyingFlush
            | Fault::DamageSegment
            | Fault::DamageCheckpoint
            | Fault::DamageNoCheckpoint
            | Fault::OtherShards => unreachable!("these faults accompany a crash"),
        }
        self.note(node, ShardId(u16::try_from(at).expect("few shards")), fault.name(), [0; 3]);
        Ok(())
    }

    fn cover(&mut self, node: usize, fault: Fault) {
        let phases: Vec<_> = self.nodes[node].seats.iter().flat_map(crate::node::Seat::phases).collect();
        self.coverage.fault(fault, &phases);
    }

    /// Makes a suitable in-flight job fail, or else the next one submitted.
    fn doom(&mut self, node: usize, at: usize, fault: Fault) {
        let seat = &mut self.nodes[node].seats[at];
        let under_way = seat.disk.find_work(|work| fits(fault, work));
        match under_way {
            Some(id) => {
                seat.doomed.insert(id, fault);
                let shard = seat.config.shard;
                let after_us = self.rng.below(150);
                self.soon(after_us, node, What::DiskEnd(shard, id));
            }
            None if seat.armed.contains(&fault) => {}
            None => seat.armed.push(fault),
        }
    }

    /// Completes a job with an error or with wrong data.
    pub(super) fn disk_fails(
        &mut self,
        node: usize,
        shard: ShardId,
        id: WorkId,
        fault: Fault,
    ) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        let phases = self.nodes[node].seats[at].phases();
        self.note(node, shard, "disk fails", [id.0, 0, 0]);
        if matches!(fault, Fault::WriteError | Fault::SyncError) {
            // The process exits immediately, and the write is torn as in any crash.
            self.coverage.fault(fault, &phases);
            return self.die(node, None);
        }
        self.coverage.fault(fault, &phases);
        let seat = &mut self.nodes[node].seats[at];
        let work = match fault {
            Fault::ReadMisdirected | Fault::ReadFlipped => seat.disk.finish(id),
            _ => seat.disk.fail(id).map(|work| (work, Bytes::new())),
        };
        let Some((work, read)) = work else { return Ok(()) };
        let no_space = Disk::no_space(&work);
        let event = match work {
            Work::Read { id, segment, offset, len } => {
                self.nodes[node].seats[at].disturbed_us = Some(self.now_us + SETTLE_US);
                let result = match fault {
                    Fault::ReadFlipped => Ok(self.flipped(&read)),
                    Fault::ReadMisdirected => Ok(self.misdirected(node, at, (segment, offset, len))),
                    _ => Err(ReadFailure::Device("read: input/output error (simulated)".to_owned())),
                };
                Event::LogRead { id, result }
            }
            Work::ReadTable { id, .. } => {
                self.nodes[node].seats[at].disturbed_us = Some(self.now_us + SETTLE_US);
                let result = match fault {
                    Fault::ReadFlipped | Fault::ReadMisdirected => Ok(self.flipped(&read)),
                    _ => Err(ReadFailure::Device("read: input/output error (simulated)".to_owned())),
                };
                Event::LogRead { id, result }
            }
            Work::Table(job) => {
                let seat = &mut self.nodes[node].seats[at];
                seat.tables = TablesPhase::None;
                if matches!(job, TableJob::List(_)) && self.rng.one_in(2) {
                    // The rename succeeded, and only its sync failed.
                    let _ = seat.disk.make(job);
                }
                no_space.expect("the job needs space")
            }
            Work::Tier(TierJob::Merge(merge)) => {
                if self.rng.one_in(2) {
                    // The object was stored, but the response was lost.
                    let _ = merge_in(&mut self.nodes[node].seats[at].disk.tier.chunks, &merge);
                }
                Event::Tier(TierDone::Merged(Err(SLOW_DOWN.into())))
            }
            Work::Tier(TierJob::Store(cut)) => {
                if cut.lent.is_none() {
                    self.nodes[node].seats[at].disk.store_some(&cut, &mut self.rng);
                }
                Event::Tier(TierDone::Stored(cut.group, Err(SLOW_DOWN.into())))
            }
            Work::Tier(TierJob::Read(id, _)) => {
                Event::Tier(TierDone::Read(id, Err(tiering::Failure::NotNow(SLOW_DOWN.into()))))
            }
            Work::Tier(TierJob::Look(..)) => Event::Tier(TierDone::Looked(Err(SLOW_DOWN.into()))),
            Work::Tier(TierJob::List(_)) => Event::Tier(TierDone::Listed(Err(SLOW_DOWN.into()))),
            Work::Tier(TierJob::Catalog(_)) => Event::Tier(TierDone::Written(Err(SLOW_DOWN.into()))),
            Work::Tier(TierJob::WriteThrough(job)) => {
                let written = self.nodes[node].seats[at].disk.tier.write_through(&job, Weather::Rough);
                Event::Tier(TierDone::WrittenThrough(job.group, job.id, written))
            }
            Work::Tier(TierJob::Probe) => unreachable!("a node without peers does not probe"),
            Work::Tier(TierJob::Know(..) | TierJob::Delete(..)) => {
                unreachable!("chunk list updates and deletions are not submitted as jobs")
            }
            Work::Prepare { .. } | Work::Checkpoint(_) => no_space.expect("the job needs space"),
            Work::Write { .. } => unreachable!("a failed write ends the process"),
        };
        self.give(node, shard, event);
        Ok(())
    }

    fn flipped(&mut self, read: &[u8]) -> Bytes {
        let mut bytes = read.to_vec();
        if !bytes.is_empty() {
            let at = self.rng.at(bytes.len());
            bytes[at] ^= 1 << self.rng.below(8);
        }
        bytes.into()
    }

    /// Returns data from another location on the same disk.
    fn misdirected(&mut self, node: usize, at: usize, (segment, offset, len): (SegmentNo, usize, usize)) -> Bytes {
        let disk = &self.nodes[node].seats[at].disk;
        let segments = disk.segments();
        let other = if segments.is_empty() { segment } else { segments[self.rng.at(segments.len())] };
        let bytes = disk.bytes(other);
        let blocks = (bytes.len().saturating_sub(len)) / 4096;
        let elsewhere = if blocks == 0 { offset } else { self.rng.at(blocks) * 4096 };
        Bytes::copy_from_slice(bytes.get(elsewhere..elsewhere + len).unwrap_or(&[]))
    }

    /// Flips a bit in a segment temporarily. The flip is reverted before the data could be lost permanently.
    fn rot(&mut self, node: usize, at: usize) {
        let seat = &mut self.nodes[node].seats[at];
        let segments = seat.disk.segments();
        // Choose only among frames. Segment headers are read only by recovery, which the corruption tests cover.
        let places: Vec<_> =
            seat.truth.streams().flat_map(|(_, _, s)| s.batches.iter().map(|b| (b.lsn, b.frame_bytes))).collect();
        if segments.is_empty() || places.is_empty() {
            return;
        }
        let (lsn, bytes) = places[self.rng.at(places.len())];
        let seat = &mut self.nodes[node].seats[at];
        let geometry = seat.truth.geometry();
        let segment = geometry.segment(lsn);
        let offset = usize::try_from(geometry.offset(lsn)).expect("segments fit memory") + self.rng.at(bytes as usize);
        let Some(byte) = seat.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset)) else { return };
        let before = *byte;
        *byte ^= 1 << self.rng.below(8);
        let rot = Rot { segment, offset, value: *byte, before };
        seat.rots.push(rot);
        let after_us = self.rng.between(100_000, 20_000_000);
        seat.disturbed_us = Some(self.now_us + after_us + SETTLE_US);
        let phases = seat.phases();
        self.coverage.fault(Fault::Rot, &phases);
        self.soon(after_us, node, What::Heal(ShardId(u16::try_from(at).expect("few shards"))));
    }
}

/// Upper bound on the time from a read fault until its error reaches the client.
const SETTLE_US: u64 = 30_000_000;
