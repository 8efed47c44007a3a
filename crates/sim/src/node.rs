//! A node of the single-node simulation: its clocks, and its shards with their disks, inboxes and oracles.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use engine::allowances::{Ledger, Resources};
use engine::event::{BasinInfo, CheckpointPart, Effects, Event, Now, TableJob, TierJob, UploadJob, UploadedChunk};
use engine::log::{Lsn, SegmentNo};
use engine::shard::{Shard, ShardConfig, segments_min};
use model::{AccessToken, BasinName, GroupId, ShardId, StreamId, TokenId};
use tiering::TierError;

use crate::coverage::{Fault, Phase};
use crate::disk::{Disk, DiskJob, DiskJobId, TearMode};
use crate::oracle::ShardOracle;
use crate::profile::Profile;
use crate::rng::Rng;

/// The clocks of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    /// True time and monotonic time at the last rate change.
    anchor: (u64, u64),
    /// Drift in parts per million. Positive is fast and negative is slow.
    drift_ppm: i64,
    /// Offset of the wall clock in milliseconds. Positive is ahead and negative is behind.
    wall_offset_ms: i64,
}

impl Clock {
    const fn new() -> Self {
        Self { anchor: (0, 1_000_000), drift_ppm: 0, wall_offset_ms: 0 }
    }

    fn mono_us(&self, true_us: u64) -> u64 {
        let elapsed = i128::from(true_us - self.anchor.0);
        let reading = elapsed + elapsed * i128::from(self.drift_ppm) / 1_000_000;
        self.anchor.1 + u64::try_from(reading).expect("a clock goes forward")
    }

    /// Returns the clock readings at the given true time.
    #[must_use]
    pub(crate) fn now(&self, true_us: u64) -> Now {
        let mono_us = self.mono_us(true_us);
        let wall_ms = (EPOCH_MS + mono_us / 1000).saturating_add_signed(self.wall_offset_ms);
        Now { mono_us, wall_ms }
    }

    /// Returns the true time at which the monotonic clock reaches `mono_us`.
    #[must_use]
    pub(crate) fn true_us(&self, true_now_us: u64, mono_us: u64) -> u64 {
        let left = i128::from(mono_us.saturating_sub(self.mono_us(true_now_us)));
        let left = left * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm)) + 1;
        true_now_us + u64::try_from(left).expect("a wait is positive")
    }

    /// Changes the drift from now on.
    pub(crate) fn set_drift(&mut self, true_us: u64, drift_ppm: i64) {
        self.anchor = (true_us, self.mono_us(true_us));
        self.drift_ppm = drift_ppm;
    }

    /// Steps the wall clock by `ms` milliseconds.
    pub(crate) const fn jump(&mut self, ms: i64) {
        self.wall_offset_ms += ms;
    }

    /// Returns the offset of the wall clock in milliseconds.
    #[must_use]
    pub(crate) const fn wall_offset_ms(&self) -> i64 {
        self.wall_offset_ms
    }
}

/// The checkpoint step that a shard is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointPhase {
    /// No checkpoint is in progress.
    None,
    /// The file is being created.
    Begun,
    /// Rows are being written.
    Rows,
    /// The checkpoint is being committed.
    Commit,
}

/// The table job that a shard is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TablesPhase {
    /// No table job is in progress.
    None,
    /// A segment's rows are being submitted, or its table is being built.
    Building,
    /// Tables are being merged.
    Merging,
    /// A table list is being committed, or unlisted tables are being removed.
    Listing,
}

impl TablesPhase {
    /// Returns the phase that `job` starts.
    pub(crate) const fn of(job: &TableJob) -> Self {
        match job {
            TableJob::AddRows(_) | TableJob::Build(_) | TableJob::DiscardRows => Self::Building,
            TableJob::Merge(_) => Self::Merging,
            TableJob::ReplaceList(_) | TableJob::Remove(_) => Self::Listing,
        }
    }
}

/// A flipped bit that will be restored later.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BitRot {
    /// Affected segment.
    pub segment: SegmentNo,
    /// Byte offset in the segment.
    pub offset: usize,
    /// Corrupted value of the byte.
    pub value: u8,
    /// Original value of the byte.
    pub before: u8,
}

/// One simulated shard of a node.
#[derive(Debug)]
pub(crate) struct SimShard {
    /// Shard configuration.
    pub config: ShardConfig,
    /// The state machine, or `None` while the node is down.
    pub shard: Option<Shard>,
    /// Simulated disk.
    pub disk: Disk,
    /// Oracle for the shard's log.
    pub oracle: ShardOracle,
    /// Events that have not been delivered yet.
    pub inbox: VecDeque<Event>,
    /// True if the delivery of the queued events is scheduled.
    pub is_burst_scheduled: bool,
    /// Effects emitted by the current step.
    pub effects: Effects,
    /// Deadline of the pending timer, in microseconds on the node's clock.
    pub timer_us: Option<u64>,
    /// Progress of the current checkpoint.
    pub checkpoint: CheckpointPhase,
    /// Progress of the current table job.
    pub tables: TablesPhase,
    /// Set while a segment is being prepared. The value is true if it recycles an old file.
    pub preparing: Option<bool>,
    /// True until the first extent of this incarnation is durable.
    pub is_fresh: bool,
    /// Expectations for the shard's next extent and for its progress.
    pub(crate) expectations: ShardExpectations,
    /// Number of durable extents whose completion has not been delivered to the shard.
    pub undelivered_completions: u32,
    /// Faults that will be injected into the next suitable job.
    pub armed_faults: Vec<Fault>,
    /// Jobs that will fail, each with its fault.
    pub failing_jobs: BTreeMap<DiskJobId, Fault>,
    /// Bits that are currently flipped.
    pub bit_rot: Vec<BitRot>,
    /// The scrubber's state and the corrupt ranges, as the shard has last saved them.
    pub scrub_state: Vec<u8>,
    /// The streams of which an upload may have left out corrupt records. The tier gets them once they are readable.
    pub incomplete_in_tier: BTreeSet<(GroupId, StreamId)>,
    /// Simulated time of the last read fault or bit rot.
    pub read_fault_us: Option<u64>,
    /// True if a checkpoint failed and none has succeeded since.
    pub checkpoint_failed: bool,
    /// Accumulated budget of streams to check since the last full check.
    pub check_budget: u64,
}

/// Expectations that the simulator holds a shard to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShardExpectations {
    /// The shard has been notified that the log is durable up to this position.
    pub(crate) notified_end: Lsn,
    /// Minimum epoch of the next extent. Earlier incarnations used lower epochs.
    pub(crate) epoch_min: u32,
    /// Time since which the index has been full, on the node's clock.
    pub(crate) index_full_us: Option<u64>,
    /// Simulated time since which the shard has reported a full log despite having free space.
    pub(crate) falsely_full_since_us: Option<u64>,
}

impl SimShard {
    fn new(profile: &Profile, shard: ShardId) -> Self {
        Self {
            config: profile.shard(shard),
            shard: None,
            disk: Disk::new(profile.segment_bytes),
            oracle: ShardOracle::new(shard, &profile.routes, profile.segment_bytes),
            inbox: VecDeque::new(),
            is_burst_scheduled: false,
            effects: Effects::default(),
            timer_us: None,
            checkpoint: CheckpointPhase::None,
            tables: TablesPhase::None,
            preparing: None,
            is_fresh: true,
            expectations: ShardExpectations::default(),
            undelivered_completions: 0,
            armed_faults: Vec::new(),
            failing_jobs: BTreeMap::new(),
            bit_rot: Vec::new(),
            scrub_state: Vec::new(),
            incomplete_in_tier: BTreeSet::new(),
            read_fault_us: None,
            checkpoint_failed: false,
            check_budget: 0,
        }
    }

    /// Discards all state held in process memory.
    pub(crate) fn reset_volatile_state(&mut self) {
        if let Some(shard) = self.shard.take() {
            self.scrub_state = shard.scrub_state();
        }
        self.inbox.clear();
        self.is_burst_scheduled = false;
        self.effects = Effects::default();
        self.timer_us = None;
        self.checkpoint = CheckpointPhase::None;
        self.tables = TablesPhase::None;
        self.preparing = None;
        self.is_fresh = true;
        self.undelivered_completions = 0;
        self.armed_faults.clear();
        self.failing_jobs.clear();
    }

    /// Returns the phases that the shard is in.
    #[must_use]
    pub(crate) fn phases(&self) -> Vec<Phase> {
        let mut phases = Vec::with_capacity(4);
        match self.disk.writes_count() {
            0 => {}
            1 => phases.push(Phase::OneExtent),
            _ => phases.push(Phase::ManyExtents),
        }
        if self.is_fresh && !phases.is_empty() {
            phases.push(Phase::FirstExtent);
        }
        if self.undelivered_completions > 0 {
            phases.push(Phase::CompletionPending);
        }
        match self.checkpoint {
            CheckpointPhase::None => {}
            CheckpointPhase::Begun => phases.push(Phase::CheckpointBegun),
            CheckpointPhase::Rows => phases.push(Phase::CheckpointRows),
            CheckpointPhase::Commit => phases.push(Phase::CheckpointCommit),
        }
        match self.tables {
            TablesPhase::None => {}
            TablesPhase::Building => phases.push(Phase::TableBuilding),
            TablesPhase::Merging => phases.push(Phase::TablesMerging),
            TablesPhase::Listing => phases.push(Phase::TablesListing),
        }
        match self.preparing {
            None => {}
            Some(false) => phases.push(Phase::MakingSegment),
            Some(true) => phases.push(Phase::RecyclingSegment),
        }
        if phases.is_empty() {
            phases.push(Phase::Idle);
        }
        phases
    }

    /// Records that the shard submitted a checkpoint part.
    pub(crate) const fn record_checkpoint_part(&mut self, part: &CheckpointPart) {
        self.checkpoint = match part {
            CheckpointPart::Begin => CheckpointPhase::Begun,
            CheckpointPart::Bytes(_) => CheckpointPhase::Rows,
            CheckpointPart::Commit => CheckpointPhase::Commit,
        };
    }

    /// Builds and stores chunks. If the upload has found corrupt records, bit rot ends, so that a repair can follow.
    pub(crate) fn store(&mut self, job: &UploadJob) -> Result<Vec<UploadedChunk>, TierError> {
        if let Some((key, _)) = &job.repair {
            self.incomplete_in_tier.insert((key.group, key.stream));
            self.revert_bit_rot();
        }
        self.disk.store(job)
    }

    /// Ends the I/O in flight, as [`Disk::crash`] does. An upload that leaves out corrupt records may still arrive.
    pub(crate) fn crash(&mut self, tear: TearMode, rng: &mut Rng) -> (u64, u64) {
        for job in self.disk.in_flight() {
            if let DiskJob::Tier(TierJob::Upload(UploadJob { repair: Some((key, _)), .. })) = job {
                self.incomplete_in_tier.insert((key.group, key.stream));
            }
        }
        self.revert_bit_rot();
        self.disk.crash(tear, rng)
    }

    /// Reverts all bit rot in reverse order, because the same bit may have flipped twice.
    pub(crate) fn revert_bit_rot(&mut self) {
        for rot in std::mem::take(&mut self.bit_rot).into_iter().rev() {
            if let Some(byte) = self.disk.bytes_mut(rot.segment).and_then(|bytes| bytes.get_mut(rot.offset))
                && *byte == rot.value
            {
                *byte = rot.before;
            }
        }
    }
}

/// A simulated process and its machine.
#[derive(Debug)]
pub(crate) struct SimNode {
    /// Shards of the node.
    pub shards: Vec<SimShard>,
    /// The allowances of the shards, if there are several.
    pub ledger: Option<Ledger>,
    /// Number of segments that shards have created beyond their limits.
    pub spare_segments_total: u64,
    /// Clocks of the node.
    pub clock: Clock,
    /// Incarnation number. Events of earlier incarnations are ignored.
    pub incarnation: u32,
    /// True while the process runs.
    pub is_up: bool,
    /// The process is paused until this time.
    pub paused_until_us: u64,
    /// The disk is a hundred times slower until this time.
    pub slow_until_us: u64,
    /// Basins as published to the workers.
    pub basins: BTreeMap<BasinName, Arc<BasinInfo>>,
    /// Access tokens as published to the workers.
    pub tokens: BTreeMap<TokenId, Arc<AccessToken>>,
    /// Highest wall clock reading so far, in Unix milliseconds.
    pub wall_ms_max: u64,
    /// Simulated time of the last wall clock jump.
    pub jumped_us: Option<u64>,
    /// Number of further effects after which the process is killed.
    pub dies_after: Option<u32>,
}

impl SimNode {
    /// Creates a node with empty disks.
    #[must_use]
    pub(crate) fn new(profile: &Profile) -> Self {
        Self {
            shards: (0..profile.placement.shards_count).map(|shard| SimShard::new(profile, ShardId(shard))).collect(),
            ledger: None,
            spare_segments_total: 0,
            clock: Clock::new(),
            incarnation: 0,
            is_up: false,
            paused_until_us: 0,
            slow_until_us: 0,
            basins: BTreeMap::new(),
            tokens: BTreeMap::new(),
            wall_ms_max: 0,
            jumped_us: None,
            dies_after: None,
        }
    }

    /// Reads the node's clocks.
    pub(crate) fn now(&mut self, true_us: u64) -> Now {
        let now = self.clock.now(true_us);
        self.wall_ms_max = self.wall_ms_max.max(now.wall_ms);
        now
    }
}

/// Returns the ledger of a process that starts with these shards. A lone shard needs none.
pub(crate) fn new_ledger(shards: &[(&ShardConfig, &Disk)]) -> Option<Ledger> {
    let [(first, _), _, ..] = shards else { return None };
    let segments = shards.iter().map(|(config, _)| config.segments_max).sum();
    let limits =
        Resources { segments, streams: u64::MAX, keyed_rows_bytes: u64::MAX, idempotency_keys_bytes: u64::MAX };
    let files_counts: Vec<_> = shards.iter().map(|(_, disk)| disk.segments_count()).collect();
    Some(Ledger::new(limits, segments_min(first.segment_bytes), &files_counts))
}

const EPOCH_MS: u64 = 1_700_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drifting_clock_is_monotonic_and_converts_deadlines() {
        let mut clock = Clock::new();
        clock.set_drift(5_000_000, 200);
        let reading = clock.now(10_000_000).mono_us;
        assert_eq!(reading, 1_000_000 + 5_000_000 + 5_001_000);
        let at = clock.true_us(10_000_000, reading + 1_000_000);
        assert!(clock.now(at).mono_us >= reading + 1_000_000);
        clock.jump(-60_000);
        assert_eq!(clock.now(10_000_000).mono_us, reading);
    }
}
