//! Coverage tracking: fault kinds, the shard phases in which they can occur, and named points that a campaign must
//! reach.

use std::collections::BTreeMap;

macro_rules! named {
    ($(#[$doc:meta])* $type:ident { $($variant:ident, $name:literal;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $type {
            $(#[doc = $name] $variant,)*
        }

        impl $type {
            /// All variants.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns the human-readable name.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

named! {
    /// A kind of injected fault.
    Fault {
        Kill, "kill";
        KillMidway, "kill-midway";
        Torn, "torn-write";
        Pause, "pause";
        Slow, "slow-disk";
        WallBack, "wall-clock-back";
        WallForward, "wall-clock-ahead";
        Drift, "clock-drift";
        WriteError, "write-eio";
        SyncError, "sync-eio";
        ReadError, "read-eio";
        ReadMisdirected, "misdirected-read";
        ReadFlipped, "read-bit-flip";
        Rot, "bit-rot";
        NoSpaceSegment, "enospc-segment";
        NoSpaceCheckpoint, "enospc-checkpoint";
        NoSpaceTable, "enospc-table";
        CorruptBitFlip, "corrupt-bit-flip";
        CorruptSector, "corrupt-latent-sector";
        CorruptMisdirectedWrite, "corrupt-misdirected-write";
        CorruptLostFlush, "corrupt-lying-flush";
        CorruptMissingSegment, "corrupt-missing-segment";
        CorruptCheckpoint, "corrupt-checkpoint";
        CorruptMissingCheckpoint, "corrupt-missing-checkpoint";
        ShardCountChanged, "other-shards-count";
        TierFails, "tier-fails";
        CorruptSegmentFile, "corrupt-segment-file";
    }
}

named! {
    /// An activity of a shard. A shard can be in several phases at once.
    Phase {
        Idle, "idle";
        OneExtent, "one extent in flight";
        ManyExtents, "several extents in flight";
        CompletionPending, "durable but completion not yet delivered";
        CheckpointBegun, "checkpoint started";
        CheckpointRows, "checkpoint rows";
        CheckpointCommit, "checkpoint commit";
        TableBuilding, "building a table";
        TablesMerging, "merging tables";
        TablesListing, "listing tables";
        MakingSegment, "creating a segment";
        RecyclingSegment, "recycling a segment";
        FirstExtent, "first extent after a start in flight";
    }
}

named! {
    /// An event that the workload must trigger at least sometimes in order to test it.
    CoveragePoint {
        LogFull, "an append is rejected because the log is full";
        TierMerged, "chunks in the tier are merged";
        TierBehind, "an append is rejected because tier uploads are behind";
        Busy, "a reader is rejected as busy";
        Poisoned, "a poisoned session drops an input";
        SeqMismatch, "a seq_num condition fails";
        TokenMismatch, "a fencing condition fails";
        FencedAck, "a fenced append is acknowledged";
        ConditionAck, "a conditional append is acknowledged";
        DeviceRead, "a read goes to the device";
        TableRead, "a block of a table is read";
        TablesMerged, "tables are merged";
        FramesMoved, "the cleaner moves frames";
        TierStored, "a chunk is stored in the tier";
        TierRead, "a read goes to the tier";
        TierDeleted, "an object of the tier is deleted";
        Restored, "a log is restored from the tier";
        MemoryRead, "a read is served from memory";
        TrimmedRead, "a read begins at the trim point";
        Followed, "a follower is woken";
        FollowClosed, "a follower is notified of a deletion";
        Expired, "records expire";
        EmptyDeleted, "an empty stream is deleted";
        Recreated, "a name is reused";
        BasinGone, "a basin is dropped and purged";
        Recycled, "a segment is recycled";
        CheckpointDone, "a checkpoint completes";
        CheckpointFailed, "a checkpoint fails and a later one succeeds";
        CheckpointCopyRepaired, "recovery finds two copies of different checkpoints";
        CopyUsed, "a checkpoint is corrupt and its other copy is used";
        TornEnd, "recovery truncates a torn write";
        Overwritten, "a new leader overwrites an uncommitted entry";
        RecoveredPlain, "recovery without a checkpoint";
        RecoveredCheckpoint, "recovery from a checkpoint";
        IndefiniteFound, "an unacknowledged append survives a crash";
        IndefiniteGone, "an unacknowledged append is lost in a crash";
        Deferred, "requests wait for space in the extent";
        SegmentRemoved, "a segment beyond the allowance is deleted";
        LargeBatch, "a batch of more than half an extent";
        CorruptionFailsRecovery, "corruption makes recovery fail";
        CorruptionReported, "corruption is reported to a reader";
        CorruptionTolerated, "corruption of unneeded data is tolerated";
        TailLossUndetectable, "the last extent is lost undetectably";
        Drained, "a node drains and stops";
        LeaseGranted, "a lease is granted";
        LeaseHeld, "a lease is rejected because it is held";
        LeaseLost, "a renewal or release is rejected because the lease is lost";
        LeaseRenewed, "a lease is renewed";
        LeaseChanged, "a lease is renewed with another duration";
        LeaseReleased, "a lease is released";
        LeaseOvertaken, "an expired lease is acquired by another client";
        LeaseFenced, "a fence by another client ends a lease";
        LeaseFencedOut, "an append of a former holder is rejected";
        LeaseRefusedAppend, "an append without a token is rejected because a lease is held";
        LeaseAppended, "an append of a holder is acknowledged";
        LeaseRenewedAfterRestart, "a lease is renewed after a restart reset its timer";
        LeaseOvertakenAfterRestart, "a lease expires after a restart reset its timer and is acquired by another client";
        LeaseRecovered, "a lease survives a crash";
        TokenExpired, "the ID of an expired access token is reused";
        BasinsFull, "a basin is rejected because of the basin limit";
        TokenTaken, "an access token is rejected because its ID is taken";
        OtherCipher, "a batch encrypted with another cipher is returned";
        OtherKey, "an append is rejected because the stream has another key";
        EncryptedAck, "an encrypted batch is acknowledged";
        EncryptedRead, "encrypted records are read";
    }
}

impl Fault {
    /// Returns the mean interval in microseconds, before the profile scales it.
    #[must_use]
    pub const fn mean_us(self) -> u64 {
        match self {
            Self::Kill | Self::KillMidway => 60_000_000,
            Self::WriteError | Self::SyncError => 120_000_000,
            Self::Pause | Self::Slow => 40_000_000,
            Self::WallBack | Self::WallForward | Self::Drift => 50_000_000,
            Self::ReadError | Self::ReadMisdirected | Self::ReadFlipped | Self::Rot => 15_000_000,
            Self::NoSpaceSegment | Self::NoSpaceCheckpoint | Self::NoSpaceTable => 30_000_000,
            Self::TierFails => 5_000_000,
            // These faults accompany crashes, so they have no interval.
            Self::Torn
            | Self::CorruptBitFlip
            | Self::CorruptSector
            | Self::CorruptMisdirectedWrite
            | Self::CorruptLostFlush
            | Self::CorruptMissingSegment
            | Self::CorruptSegmentFile
            | Self::CorruptCheckpoint
            | Self::CorruptMissingCheckpoint
            | Self::ShardCountChanged => 0,
        }
    }

    /// Returns true if the fault accompanies a crash instead of occurring on a timer.
    #[must_use]
    pub const fn accompanies_crash(self) -> bool {
        self.mean_us() == 0
    }

    /// Returns true if the fault can occur in `phase`.
    #[must_use]
    pub const fn can_occur_in(self, phase: Phase) -> bool {
        let is_writing = !matches!(phase, Phase::Idle | Phase::CompletionPending);
        match self {
            Self::WriteError | Self::SyncError => is_writing,
            // A torn write needs an in-flight write, so the shard cannot be idle.
            Self::Torn => !matches!(phase, Phase::Idle),
            Self::NoSpaceSegment => !matches!(phase, Phase::Idle),
            Self::NoSpaceCheckpoint | Self::NoSpaceTable => !matches!(phase, Phase::Idle),
            // Only some runs have a tier.
            Self::TierFails => false,
            Self::Kill
            | Self::KillMidway
            | Self::ReadError
            | Self::ReadMisdirected
            | Self::ReadFlipped
            | Self::Pause
            | Self::Slow
            | Self::WallBack
            | Self::WallForward
            | Self::Drift
            | Self::Rot
            | Self::CorruptBitFlip
            | Self::CorruptSector
            | Self::CorruptMisdirectedWrite
            | Self::CorruptLostFlush
            | Self::CorruptMissingSegment
            | Self::CorruptSegmentFile
            | Self::CorruptCheckpoint
            | Self::CorruptMissingCheckpoint
            | Self::ShardCountChanged => true,
        }
    }
}

/// Counts of the faults, fault-phase pairs and points that were reached.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    faults: BTreeMap<Fault, u64>,
    fault_phases: BTreeMap<(Fault, Phase), u64>,
    points: BTreeMap<CoveragePoint, u64>,
}

impl Coverage {
    /// Records a fault that occurred in the given phases.
    pub fn fault(&mut self, fault: Fault, phases: &[Phase]) {
        *self.faults.entry(fault).or_default() += 1;
        for phase in phases {
            *self.fault_phases.entry((fault, *phase)).or_default() += 1;
        }
    }

    /// Records that a point was reached.
    pub fn point(&mut self, point: CoveragePoint) {
        *self.points.entry(point).or_default() += 1;
    }

    /// Merges the coverage of another run.
    pub fn add(&mut self, other: &Self) {
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        for (pair, count) in &other.fault_phases {
            *self.fault_phases.entry(*pair).or_default() += count;
        }
        for (point, count) in &other.points {
            *self.points.entry(*point).or_default() += count;
        }
    }

    /// Returns the number of faults of each kind.
    pub fn faults(&self) -> impl Iterator<Item = (Fault, u64)> + '_ {
        self.faults.iter().map(|(fault, count)| (*fault, *count))
    }

    /// Returns the total number of faults.
    #[must_use]
    pub fn faults_count(&self) -> u64 {
        self.faults.values().sum()
    }

    /// Returns the number of times that a point was reached.
    #[must_use]
    pub fn reached(&self, point: CoveragePoint) -> u64 {
        self.points.get(&point).copied().unwrap_or(0)
    }

    /// Returns the number of points reached, the total number of points, and the names of the missed points.
    #[must_use]
    pub fn summary(&self) -> (usize, usize, Vec<String>) {
        let mut missed = Vec::new();
        let mut all = 0;
        for fault in Fault::ALL {
            for phase in Phase::ALL.iter().filter(|phase| fault.can_occur_in(**phase)) {
                all += 1;
                if !self.fault_phases.contains_key(&(*fault, *phase)) {
                    missed.push(format!("{} x {}", fault.name(), phase.name()));
                }
            }
        }
        // Only some runs have a tier.
        for point in CoveragePoint::ALL.iter().filter(|point| {
            !matches!(
                point,
                CoveragePoint::TierStored
                    | CoveragePoint::TierRead
                    | CoveragePoint::TierDeleted
                    | CoveragePoint::Restored
            )
        }) {
            all += 1;
            if !self.points.contains_key(point) {
                missed.push(point.name().to_owned());
            }
        }
        (all - missed.len(), all, missed)
    }
}
