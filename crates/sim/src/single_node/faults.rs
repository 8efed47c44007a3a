//! Fault injection: timed faults, and failures of disk and tier jobs.

use bytes::Bytes;
use engine::event::{Event, ReadFailure, TableJob, TierDone, TierJob};
use engine::log::SegmentNo;
use engine::shard::LogImage;
use model::ShardId;

use super::effects::can_affect;
use super::{NodeEvent, Repeat, SingleNodeSim};
use crate::bucket::slow_down_error;
use crate::coverage::Fault;
use crate::disk::{Disk, DiskJob, DiskJobId, merge_chunks};
use crate::node::{BitRot, TablesPhase};
use crate::violation::Violation;

impl SingleNodeSim {
    /// Injects a fault, and schedules the next one of its kind if it repeats.
    pub(super) fn inject_fault(&mut self, node: usize, fault: Fault, repeat: Repeat) -> Result<(), Violation> {
        if self.faults_stopped {
            return Ok(());
        }
        if repeat == Repeat::Yes {
            let mean_us = self.profile.faults.get(&fault).copied().unwrap_or(u64::MAX);
            let after_us = self.rng.delay_us(mean_us);
            self.schedule(self.now_us + after_us, node, None, NodeEvent::Fault(fault, repeat));
        }
        if !self.nodes[node].is_up {
            return Ok(());
        }
        let shards = self.nodes[node].shards.len();
        let at = self.rng.index(shards);
        match fault {
            Fault::Kill => return self.crash(node, Some(fault)),
            Fault::KillMidway => self.nodes[node].dies_after = Some(u32::try_from(self.rng.below(12)).expect("small")),
            // Never extend a pause, so that the delayed events keep their order when it ends.
            Fault::Pause if self.nodes[node].paused_until_us > self.now_us => {}
            Fault::Pause => {
                self.record_fault_coverage(node, fault);
                self.nodes[node].paused_until_us = self.now_us + self.rng.between(10_000, 5_000_000);
            }
            Fault::Slow => {
                self.record_fault_coverage(node, fault);
                self.nodes[node].slow_until_us = self.now_us + self.rng.between(100_000, 5_000_000);
            }
            Fault::WallBack | Fault::WallForward => {
                self.record_fault_coverage(node, fault);
                let ms = self.rng.pick(&[10_i64, 1_000, 30_000, 120_000]);
                let clock = &mut self.nodes[node].clock;
                // Limit the total backward offset, because a clock that keeps running backwards makes ordering
                // meaningless.
                let back = fault == Fault::WallBack && clock.wall_offset_ms() > -3_600_000;
                clock.jump(if back { -ms } else { ms });
                self.nodes[node].jumped_us = Some(self.now_us);
            }
            Fault::Drift => {
                self.record_fault_coverage(node, fault);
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
            | Fault::TierFails => self.fail_next_job(node, at, fault),
            Fault::Rot => self.inject_bit_rot(node, at),
            Fault::Torn
            | Fault::CorruptBitFlip
            | Fault::CorruptSector
            | Fault::CorruptMisdirectedWrite
            | Fault::CorruptLostFlush
            | Fault::CorruptMissingSegment
            | Fault::CorruptSegmentFile
            | Fault::CorruptCheckpoint
            | Fault::CorruptMissingCheckpoint
            | Fault::ShardCountChanged => unreachable!("these faults accompany a crash"),
        }
        self.trace_event(node, ShardId(u16::try_from(at).expect("few shards")), fault.name(), [0; 3]);
        Ok(())
    }

    fn record_fault_coverage(&mut self, node: usize, fault: Fault) {
        let phases: Vec<_> = self.nodes[node].shards.iter().flat_map(crate::node::SimShard::phases).collect();
        self.coverage.fault(fault, &phases);
    }

    /// Makes a suitable in-flight job fail, or else the next one submitted.
    fn fail_next_job(&mut self, node: usize, at: usize, fault: Fault) {
        let sim_shard = &mut self.nodes[node].shards[at];
        let in_flight = sim_shard.disk.find_work(|work| can_affect(fault, work));
        match in_flight {
            Some(id) => {
                sim_shard.failing_jobs.insert(id, fault);
                let shard = sim_shard.config.shard;
                let after_us = self.rng.below(150);
                self.schedule_after(after_us, node, NodeEvent::IoComplete(shard, id));
            }
            None if sim_shard.armed_faults.contains(&fault) => {}
            None => sim_shard.armed_faults.push(fault),
        }
    }

    /// Completes a job with an error or with wrong data.
    pub(super) fn fail_io(
        &mut self,
        node: usize,
        shard: ShardId,
        id: DiskJobId,
        fault: Fault,
    ) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        let phases = self.nodes[node].shards[at].phases();
        self.trace_event(node, shard, "disk fails", [id.0, 0, 0]);
        if matches!(fault, Fault::WriteError | Fault::SyncError) {
            // The process exits immediately, and the write is torn as in any crash.
            self.coverage.fault(fault, &phases);
            return self.crash(node, None);
        }
        self.coverage.fault(fault, &phases);
        let sim_shard = &mut self.nodes[node].shards[at];
        let work = match fault {
            Fault::ReadMisdirected | Fault::ReadFlipped => sim_shard.disk.finish(id),
            _ => sim_shard.disk.fail(id).map(|work| (work, Bytes::new())),
        };
        let Some((work, read)) = work else { return Ok(()) };
        let no_space = Disk::no_space_event(&work);
        let event = match work {
            DiskJob::Read { id, segment, offset, len } => {
                self.nodes[node].shards[at].read_fault_us = Some(self.now_us + SETTLE_US);
                let result = match fault {
                    Fault::ReadFlipped => Ok(self.flip_random_bit(&read)),
                    Fault::ReadMisdirected => Ok(self.read_misdirected(node, at, segment, offset, len)),
                    _ => Err(ReadFailure::Device("read: input/output error (simulated)".to_owned())),
                };
                Event::LogRead { id, result }
            }
            DiskJob::ReadTable { id, .. } => {
                self.nodes[node].shards[at].read_fault_us = Some(self.now_us + SETTLE_US);
                let result = match fault {
                    Fault::ReadFlipped | Fault::ReadMisdirected => Ok(self.flip_random_bit(&read)),
                    _ => Err(ReadFailure::Device("read: input/output error (simulated)".to_owned())),
                };
                Event::LogRead { id, result }
            }
            DiskJob::Table(job) => {
                let sim_shard = &mut self.nodes[node].shards[at];
                sim_shard.tables = TablesPhase::None;
                if matches!(job, TableJob::ReplaceList(_)) && self.rng.one_in(2) {
                    // The rename succeeded, and only its sync failed.
                    let _ = sim_shard.disk.run_table_job(job);
                }
                no_space.expect("the job needs space")
            }
            DiskJob::Tier(TierJob::Merge(merge)) => {
                if self.rng.one_in(2) {
                    // The object was stored, but the response was lost.
                    let _ = merge_chunks(&mut self.nodes[node].shards[at].disk.tier.chunks, &merge);
                }
                Event::Tier(TierDone::Merged(Err(slow_down_error())))
            }
            DiskJob::Tier(TierJob::Upload(upload)) => {
                if upload.repair.is_none() {
                    self.nodes[node].shards[at].disk.store_some(&upload, &mut self.rng);
                }
                Event::Tier(TierDone::Uploaded(upload.group, Err(slow_down_error())))
            }
            DiskJob::Tier(job) => Event::Tier(job.failure(slow_down_error()).expect("only a job with a result fails")),
            DiskJob::Prepare { .. } | DiskJob::Remove(_) | DiskJob::Checkpoint(_) => {
                no_space.expect("the job needs space")
            }
            DiskJob::Write { .. } => unreachable!("a failed write ends the process"),
        };
        self.enqueue_event(node, shard, event);
        Ok(())
    }

    fn flip_random_bit(&mut self, read: &[u8]) -> Bytes {
        let mut bytes = read.to_vec();
        if !bytes.is_empty() {
            let at = self.rng.index(bytes.len());
            bytes[at] ^= 1 << self.rng.below(8);
        }
        bytes.into()
    }

    /// Returns data from another location on the same disk.
    fn read_misdirected(&mut self, node: usize, at: usize, segment: SegmentNo, offset: usize, len: usize) -> Bytes {
        let disk = &self.nodes[node].shards[at].disk;
        let segments = disk.segments();
        let other = if segments.is_empty() { segment } else { segments[self.rng.index(segments.len())] };
        let bytes = disk.bytes(other);
        let blocks = (bytes.len().saturating_sub(len)) / 4096;
        let other_offset = if blocks == 0 { offset } else { self.rng.index(blocks) * 4096 };
        Bytes::copy_from_slice(bytes.get(other_offset..other_offset + len).unwrap_or(&[]))
    }

    /// Flips a bit in a segment temporarily. The flip is reverted before the data could be lost permanently.
    fn inject_bit_rot(&mut self, node: usize, at: usize) {
        let sim_shard = &mut self.nodes[node].shards[at];
        let segments = sim_shard.disk.segments();
        // Choose only among frames. Segment headers are read only by recovery, which the corruption tests cover.
        let frames: Vec<_> =
            sim_shard.oracle.streams().flat_map(|(_, _, s)| s.batches.iter().map(|b| (b.lsn, b.frame_bytes))).collect();
        if segments.is_empty() || frames.is_empty() {
            return;
        }
        let (lsn, bytes) = frames[self.rng.index(frames.len())];
        let sim_shard = &mut self.nodes[node].shards[at];
        let geometry = sim_shard.oracle.geometry();
        let segment = geometry.segment(lsn);
        let offset =
            usize::try_from(geometry.offset(lsn)).expect("segments fit memory") + self.rng.index(bytes as usize);
        let Some(byte) = sim_shard.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset)) else { return };
        let before = *byte;
        *byte ^= 1 << self.rng.below(8);
        let rot = BitRot { segment, offset, value: *byte, before };
        sim_shard.bit_rot.push(rot);
        let rot_us_max = if sim_shard.config.erasure_deadline.is_some() { ERASED_ROT_US_MAX } else { u64::MAX };
        let after_us = self.rng.between(100_000, 20_000_000).min(rot_us_max);
        sim_shard.read_fault_us = Some(self.now_us + after_us + SETTLE_US);
        let phases = sim_shard.phases();
        self.coverage.fault(Fault::Rot, &phases);
        self.schedule_after(after_us, node, NodeEvent::RevertBitRot(ShardId(u16::try_from(at).expect("few shards"))));
    }
}

/// Upper bound on the time from a read fault until its error reaches the client.
const SETTLE_US: u64 = 30_000_000;
/// With a deadline of seconds, erasure gives up a corrupt record after 5 s. The damage scenario covers that loss.
const ERASED_ROT_US_MAX: u64 = 4_000_000;
