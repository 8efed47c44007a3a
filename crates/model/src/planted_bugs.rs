//! Planted bugs for mutation testing of the simulator.
//!
//! Each bug is one wrong expression beside the correct one, and the simulator must detect every one. A bug that needs
//! more than that belongs in a `tampering` module of the simulator. See docs/contributors/verification.md.
//!
//! Only the `mutations` feature compiles the wrong expressions, and no released binary is built with that feature.
//! Without it, the compiler reports any variable, import or function that only a bug uses.

/// Evaluates the correct expression, or the faulty one if the planted bug is enabled: `planted!(right, Bug => wrong)`.
#[cfg(feature = "mutations")]
#[macro_export]
macro_rules! planted {
    ($right:expr, $($bug:ident)|+ => $wrong:expr) => {
        if matches!($crate::planted_bugs::chosen(), Some($($crate::planted_bugs::Mutation::$bug)|+)) {
            $wrong
        } else {
            $right
        }
    };
}

/// Evaluates the correct expression of `planted!(right, Bug => wrong)`.
#[cfg(not(feature = "mutations"))]
#[macro_export]
macro_rules! planted {
    ($right:expr, $($bug:ident)|+ => $wrong:expr) => {
        $right
    };
}
pub use planted;

macro_rules! mutations {
    ($($variant:ident, $name:literal, $file:literal, $bug:literal;)*) => {
        /// A planted bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutation {
            $(#[doc = $bug] $variant,)*
        }

        #[cfg(feature = "mutations")]
        impl Mutation {
            /// All planted bugs.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns the name used on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the path of the file that contains the bug, relative to the repository root.
            #[must_use]
            pub const fn file(self) -> &'static str {
                match self { $(Self::$variant => $file,)* }
            }

            /// Returns true if only a multi-node cluster reveals the bug.
            #[must_use]
            pub const fn needs_cluster(self) -> bool {
                matches!(
                    self,
                    Self::FollowerAcksEarly
                        | Self::VoteNotPersisted
                        | Self::TableBeforeApplied
                        | Self::SnapshotNotCheckpointed
                        | Self::SnapshotRowReapplied
                        | Self::DeposedLeaderReads
                        | Self::CorruptReplicaVotes
                        | Self::OldHalfIgnored
                        | Self::RecoveryTwoConfigurationsBehind
                        | Self::SoleVoterCommitsPastChange
                        | Self::TermUsedBeforeDurable
                        | Self::SnapshotLowersVote
                        | Self::MemberIdReused
                        | Self::OldTargetFollowed
                        | Self::ConfigurationNotInCheckpoint
                        | Self::RemovalDeletesChunks
                        | Self::DroppedBasinsInherited
                        | Self::EarlierReplicaRowsLive
                        | Self::LateRelocationReachesSuccessor
                        | Self::DemotedLeaderStays
                        | Self::TransferBeforeDemotionSkipped
                        | Self::MapSkipsSnapshot
                        | Self::SessionOutlivesLeader
                        | Self::LeaseEndsWithLeader
                        | Self::TokenPublishedOnLeaderOnly
                        | Self::ReadBeforeQuorum
                        | Self::EarlyAckIgnoredByReads
                        | Self::ForwardedAppendFailedEarly
                        | Self::IncompleteCacheReportsAbsence
                        | Self::DownNodeRenewsLease
                        | Self::FollowerSkipsBarrier
                        | Self::OtherTermAccepted
                        | Self::FollowerFillsLog
                        | Self::AgentCreatesVoter
                        | Self::AgentActsOnTarget
                        | Self::AgentActsOnOldReport
                        | Self::AgentForgetsShard
                        | Self::OldReportAccepted
                        | Self::NodeRemovedEarly
                        | Self::OutageIgnored
                        | Self::NoDeadBand
                        | Self::FollowerSkipsRecords
                        | Self::EvictionSkipsVerification
                        | Self::OmittedRecordsEvicted
                        | Self::ZombieChunkCounted
                        | Self::StaleListTrusted
                        | Self::DuplicateAfterFailover
                        | Self::KeyedRowsNotInSnapshot
                )
            }

            /// Returns true if the bug requires a tier.
            #[must_use]
            pub const fn needs_tier(self) -> bool {
                matches!(
                    self,
                    Self::RecycledBeforeStored
                        | Self::EvictionWaitsForGroup
                        | Self::RemovalDeletesChunks
                        | Self::ChunkOmitsFrame
                        | Self::FlushSkipsRecords
                        | Self::FollowerSkipsRecords
                        | Self::EvictionSkipsVerification
                        | Self::OmittedRecordsEvicted
                        | Self::PendingRecordsNotInCheckpoint
                        | Self::ErasureEvictsPending
                        | Self::MergePostponesPurge
                        | Self::ZombieChunkCounted
                        | Self::StaleListTrusted
                        | Self::MergeDropsLast
                        | Self::ExpiredFromTier
                        | Self::LiveRowDropped
                        | Self::JoinedRowExpiresEarly
                        | Self::DeltaOmitsPositions
                )
            }

            /// Returns true if the bug requires storage-class shards.
            #[must_use]
            pub const fn needs_class_shards(self) -> bool {
                matches!(
                    self,
                    Self::FencedOwnerReplies | Self::SessionOutlivesOwner | Self::ClaimReleasedEarly | Self::CreateTokenReused | Self::HintOutlivesStream
                        | Self::ClaimNotUploaded | Self::RetryOvertakesNote | Self::OwnCreateNotRecognized
                        | Self::HiddenStreamReturns | Self::HiddenStreamKept
                        | Self::ClaimsReportedEarly | Self::AbandonmentKeepsOldClaim
                )
            }

            /// Returns true if only nodes with drives reveal the bug.
            #[must_use]
            pub const fn needs_drives(self) -> bool {
                matches!(
                    self,
                    Self::MissingDriveStartsEmpty
                        | Self::LowerReplicaIdWins
                        | Self::LostMemberCreated
                        | Self::DriveLossKeepsEpoch
                )
            }

            /// Returns whether only a lasting fault under load reveals it.
            #[must_use]
            pub const fn needs_lasting_fault(self) -> bool {
                matches!(
                    self,
                    Self::BucketHealthIgnored
                        | Self::LinkHealthIgnored
                        | Self::OneWayLinkTrusted
                        | Self::BalancingIgnoresHealth
                        | Self::SharedOutageMovesLeaders
                )
            }

            /// Returns true if only a group that stays without a quorum reveals the bug.
            #[must_use]
            pub const fn needs_stalled_group(self) -> bool {
                matches!(self, Self::EntriesNotRelocated | Self::ReplayTruncatesAtCopy | Self::EvictionWaitsForGroup)
            }

            /// Returns true if the restore scenario is the one that detects it.
            #[must_use]
            pub const fn needs_restore(self) -> bool {
                matches!(
                    self,
                    Self::UploadGapIgnored
                        | Self::FailedUploadSkipped
                        | Self::GroupListingTrusted
                        | Self::ChunkListingTrusted
                        | Self::MissingCatalogIgnored
                        | Self::DeltaOmitsDeletion
                        | Self::DeltaOmitsKeyedRows
                        | Self::DeltaKeepsRemovedChunks
                        | Self::NamedBaseDeleted
                        | Self::BaseCopyIgnored
                        | Self::MissingBaseIgnored
                        | Self::NewestCatalogNotExpected
                        | Self::RecoveryPointUnchecked
                        | Self::CatalogsNotScrubbed
                        | Self::IdleCatalogsKept
                        | Self::OutdatedBaseKept
                        | Self::AbandonedChunksRestored
                        | Self::UnadoptedChunksDeleted
                        | Self::RestoreAddsRecordsWithoutPosition
                        | Self::ProducersNotRebuilt
                        | Self::PartSwitchedEarly
                )
            }

            /// Returns true if only idempotent writers reveal the bug.
            #[must_use]
            pub const fn needs_writers(self) -> bool {
                matches!(self, Self::WritersOnLeaderOnly | Self::EvictionLeavesNoTrace | Self::ConditionsBeforeRetry)
            }

            /// Returns true if only consumers and subscriptions reveal the bug.
            #[must_use]
            pub const fn needs_consumers(self) -> bool {
                matches!(
                    self,
                    Self::TurnReadTwice
                        | Self::FailedTurnSkipped
                        | Self::UnnamedAttachesAgain
                        | Self::MarkerYieldsNoCursor
                        | Self::TrimNotReported
                        | Self::RemovalDecidedWhenStaging
                        | Self::FollowersDoNotMark
                        | Self::PositionsNotInCheckpoint
                        | Self::RestoreAddsRecordsWithoutPosition
                        | Self::DeltaOmitsPositions
                        | Self::ReplayMarksBeforeInstall
                        | Self::CommitIgnoresAsOf
                        | Self::TurnsOverlap
                        | Self::DeliveryPrecedesScan
                        | Self::CursorReachesRecreatedStream
                        | Self::StreamHasTwoMembers
                        | Self::HandoverLosesStream
                        | Self::FailedRecordSkipped
                        | Self::WindowExceeded
                        | Self::CommitUndoesSeek
                        | Self::OldSeekRuns
                        | Self::AppendDuringTurnMissed
                        | Self::BusyStreamKeepsTurn
                        | Self::ConsumerActivatedEarly
                        | Self::LateInstallationKept
                )
            }

            /// Returns true if only Kafka clients reveal the bug.
            #[must_use]
            pub const fn needs_kafka(self) -> bool {
                matches!(
                    self,
                    Self::DuplicateAfterFailover
                        | Self::ProducersNotInCheckpoint
                        | Self::PendingBatchesIgnored
                        | Self::ProducersNotRebuilt
                        | Self::CommittedOffsetRegresses
                        | Self::CoordinatorRespondsEarly
                        | Self::KeyedRowsNotInCheckpoint
                        | Self::DeltaOmitsKeyedRows
                        | Self::KeyedRowsNotInSnapshot
                        | Self::RowsOutliveBasin
                        | Self::CompactionDropsUnmappedKey
                        | Self::TombstoneRemovedEarly
                        | Self::PartSwitchedEarly
                        | Self::TombstoneOvertakesPart
                        | Self::ReaderMissesSwitch
                        | Self::AbortedRangeForgotten
                        | Self::OpenTransactionIsStable
                        | Self::RepeatedEndTxnRefused
                        | Self::PreparedTransactionForgotten
                        | Self::StaleMarkerApplied
                        | Self::StaleEndTxnAccepted
                        | Self::UnverifiedBatchAccepted
                        | Self::SequencesSurviveEpoch
                        | Self::UnstableOffsetReturned
                        | Self::TransactionTimeoutIgnored
                        | Self::CompactionMapsAbortedRecords
                        | Self::CompactionKeepsMarkers
                        | Self::PartitionAssignedBeforeRevocation
                )
            }

            /// Returns a one-sentence description of the bug.
            #[must_use]
            pub const fn bug(self) -> &'static str {
                match self { $(Self::$variant => $bug,)* }
            }
        }
    };
}

mutations! {
    AckBeforeDurable, "ack-before-durable", "crates/sim/src/single_node/tampering.rs", "An append is acknowledged when its extent is submitted to the device, before it is durable";
    AckNonContiguous, "ack-non-contiguous", "engine/src/log/writer.rs", "An extent in flight is acknowledged as soon as a later extent is durable";
    DurableLsnAhead, "durable-lsn-ahead", "engine/src/log/writer.rs", "An extent header marks earlier extents as durable while they are still in flight";
    DurableLsnBehind, "durable-lsn-behind", "engine/src/log/writer.rs", "Extent headers never mark earlier extents as durable";
    IdleExtentMissing, "idle-extent-missing", "engine/src/shard/dispatch/timer.rs", "No idle extent follows the last append, so corruption of that append looks like a torn write";
    EarlyAckIgnoredByReads, "early-ack-ignored-by-reads", "engine/src/shard/groups/early_ack.rs", "A leader replies from its applied state although it has already acknowledged later appends";
    RepliesOneExtentEarly, "replies-one-extent-early", "engine/src/shard/groups/group.rs", "Held replies are released one extent too early";
    SeqNumMismatchEarly, "seq-num-mismatch-early", "engine/src/shard/dispatch/writes/append.rs", "A `match_seq_num` mismatch is reported before the state that causes it is durable";
    TokenMismatchEarly, "token-mismatch-early", "engine/src/shard/dispatch/writes/append.rs", "A fencing token mismatch is reported before the fence that causes it is durable";
    ConfigReturnedEarly, "config-returned-early", "engine/src/shard/groups/lookup.rs", "A configuration is returned before it is durable";
    CreateRepeatedEarly, "create-repeated-early", "engine/src/shard/dispatch/resources/control.rs", "A retried create is acknowledged before the original is durable";
    DeleteRepeatedEarly, "delete-repeated-early", "engine/src/shard/dispatch/resources/control.rs", "A retried delete is acknowledged before the original is durable";
    ReplyTwice, "reply-twice", "crates/sim/src/single_node/tampering.rs", "A held reply is sent twice";
    ReadUncommitted, "read-uncommitted", "engine/src/shard/read/scan.rs", "A read returns records that are not yet durable";
    TailUncommitted, "tail-uncommitted", "engine/src/shard/dispatch/reads/read.rs", "Check-tail returns a tail that is not yet durable";
    TrimGraceSkipped, "trim-grace-skipped", "engine/src/shard/read/tailing.rs", "A trim removes records that active readers have not yet received";
    ReadCrcSkipped, "read-crc-skipped", "engine/src/read/frame_iter.rs", "Records read from the device are served without a CRC check";
    FrameHeaderCrcSkipped, "frame-header-crc-skipped", "engine/src/format/frame.rs", "A frame header is used without a CRC check";
    ReadHoleServed, "read-hole-served", "engine/src/read/collect.rs", "A read silently skips records that are missing from the fetched log range (found by seed 1)";
    TrimmedServed, "trimmed-served", "engine/src/shard/read.rs", "A read returns trimmed records that are still in the log";
    UntilIgnored, "until-ignored", "engine/src/read/collect.rs", "A read ignores its `until` bound when whole frames fit";
    CountIgnored, "count-ignored", "engine/src/read/collect.rs", "A read exceeds its record limit when whole frames fit";
    TimestampEntryLate, "timestamp-entry-late", "engine/src/stream/index.rs", "A read by timestamp starts one index entry too late";
    FollowerNotWoken, "follower-not-woken", "engine/src/shard/read/tailing.rs", "Only the first of the readers waiting on a stream is woken";
    FollowNotCancelled, "follow-not-cancelled", "engine/src/shard/read/tailing.rs", "A cancelled follow request stays registered";
    CancelledFetchReplied, "cancelled-fetch-replied", "engine/src/shard/read.rs", "A follow request that is cancelled during its fetch still gets a reply (found by seed 9)";
    ReadersNotClosed, "readers-not-closed", "engine/src/shard/read/tailing.rs", "Readers of a deleted stream are left waiting";
    SeqNumAgainstCommitted, "seq-num-against-committed", "engine/src/stream/admit.rs", "`match_seq_num` is checked against the durable tail instead of the pending tail";
    FenceOnceDurable, "fence-once-durable", "engine/src/stream/admit.rs", "A fence takes effect only after it is durable";
    SeqNumReused, "seq-num-reused", "engine/src/stream/admit.rs", "An append continues at the durable tail, so it reuses the sequence numbers of in-flight appends";
    TimestampsDecrease, "timestamps-decrease", "engine/src/stream/admit.rs", "Timestamps within a batch may decrease";
    TimestampsUncapped, "timestamps-uncapped", "engine/src/stream/admit.rs", "Future timestamps are accepted on streams that should cap them";
    WritersOnLeaderOnly, "writers-on-leader-only", "engine/src/shard/groups.rs", "Only the leader records idempotent writers, so a retry after a failover is stored again";
    KeyExpiresEarly, "key-expires-early", "engine/src/idempotency/expiry.rs", "An idempotency key expires after half of the window";
    EpochNotInCheckpoint, "epoch-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint or snapshot omits the epoch of a stream";
    PendingEpochIgnored, "pending-epoch-ignored", "engine/src/stream/pending.rs", "An append is checked against the applied epoch, although a higher one is staged";
    EvictionLeavesNoTrace, "eviction-leaves-no-trace", "engine/src/stream/writers.rs", "A stream forgets that it has evicted a writer, so a late retry is stored again";
    ConditionsBeforeRetry, "conditions-before-retry", "engine/src/shard/dispatch/writes/writers.rs", "`match_seq_num` is checked before a retry is recognized, so a stored batch is reported as rejected";
    SessionNotPoisoned, "session-not-poisoned", "crates/sim/src/single_node/tampering.rs", "A session continues after one of its inputs has failed";
    DeferredOvertaken, "deferred-overtaken", "engine/src/shard/dispatch/events.rs", "An append that fits overtakes appends that are waiting for space";
    SessionEndOvertakes, "session-end-overtakes", "engine/src/shard/dispatch/events.rs", "The end of a session overtakes its appends that are waiting for space";
    WindowReorders, "window-reorders", "engine/src/shard/congestion/queue.rs", "An append overtakes those of its session that are waiting for the window";
    FlowKeepsItsTurn, "flow-keeps-its-turn", "engine/src/shard/congestion/queue.rs", "A client that sends much starves one that sends little";
    GroupKeepsItsTurn, "group-keeps-its-turn", "engine/src/shard/congestion/queue.rs", "A busy Raft group starves the other appends of the same connection";
    BackgroundStarves, "background-starves", "engine/src/priority.rs", "A busy shard never delivers its background events";
    EntriesBatchedEarly, "entries-batched-early", "engine/src/event/envelope.rs", "A leader sends the entries of several groups in one message before the upgrade is finalized";
    PendingStreamExposedByDelete, "pending-stream-exposed-by-delete", "engine/src/stream/pending.rs", "A stream that is deleted while its creation is pending becomes visible (found by seed 45)";
    DeletedStreamReappears, "deleted-stream-reappears", "engine/src/stream/pending.rs", "Dropping a basin makes a deleted stream visible again (found by seed 45)";
    CreateInDroppingBasin, "create-in-dropping-basin", "engine/src/shard/groups.rs", "A stream is created in a basin whose drop is pending";
    DropLeavesAStream, "drop-leaves-a-stream", "engine/src/stream/table.rs", "Dropping a basin leaves one of its streams behind";
    DropInOneStep, "drop-in-one-step", "engine/src/shard/dispatch/resources/control.rs", "All streams of a dropped basin are removed in a single, unbounded step";
    EmptyAgeFromCreation, "empty-age-from-creation", "engine/src/stream/state.rs", "Delete-on-empty measures age from the creation of a stream instead of its last write";
    EmptyThoughInFlight, "empty-though-in-flight", "engine/src/stream/pending.rs", "Delete-on-empty ignores an in-flight append";
    StaleDeadlineDeletes, "stale-deadline-deletes", "engine/src/shard/dispatch/timer.rs", "A stale deadline is not rechecked and deletes the stream that now occupies the stream table slot";
    DeadlineNotCleared, "deadline-not-cleared", "engine/src/stream/table.rs", "The deadline of a deleted stream stays attached to its stream table slot";
    ExpiresEarly, "expires-early", "engine/src/stream/state.rs", "Records expire one second too early";
    ClockBackExpires, "clock-back-expires", "engine/src/stream/index.rs", "A backward jump of the wall clock makes records expire early (found by seed 8)";
    NeverExpires, "never-expires", "engine/src/shard/groups.rs", "Expiry is not rescheduled after a client trim changes the deadline";
    TrimTooFar, "trim-too-far", "engine/src/stream/state.rs", "A trim removes one record too many";
    RecycledIndexed, "recycled-indexed", "engine/src/log/segments.rs", "A segment is recycled while an index entry still points into it";
    ReplayFromTooSoon, "replay-from-too-soon", "crates/sim/src/single_node/tampering.rs", "Segments are freed although the checkpoint that replaces them was never committed";
    ReleasedTwice, "released-twice", "engine/src/shard/index/entries.rs", "A removed index entry is released twice";
    IndexEntryLost, "index-entry-lost", "engine/src/stream/index.rs", "The first frame of a stream in a new segment gets no index entry";
    TableOmitsLastRow, "table-omits-last-row", "crates/sim/src/single_node/tampering.rs", "The table of a segment omits the last row of each batch of rows";
    LivenessScanMissesRow, "liveness-scan-misses-row", "engine/src/shard/index/tables/liveness.rs", "The liveness scan misses a live row, so a segment with one live row is freed";
    TableTooSoon, "table-too-soon", "engine/src/shard/index/tables.rs", "A table is built for a segment that the log may still append to after a crash";
    RelocatedFramesNotSearched, "relocated-frames-not-searched", "engine/src/shard/index/tables/liveness.rs", "After a crash, a lookup skips a segment into which the cleaner had moved frames";
    ClaimNotUploaded, "claim-not-uploaded", "engine/src/shard/dispatch/storage/tier.rs", "A claim becomes ready before it reaches the tier";
    RetryOvertakesNote, "retry-overtakes-note", "engine/src/shard/tier/claim_notes.rs", "Only the first request for a claim waits for its note, so another one can create the stream earlier";
    ZombieChunkCounted, "zombie-chunk-counted", "engine/src/shard/tier.rs", "A leader that was deposed during a chunk upload still counts the chunk as stored";
    StaleListTrusted, "stale-list-trusted", "engine/src/shard/tier/gc.rs", "Orphans are identified from a chunk list that omits the newest chunk";
    MergeDropsLast, "merge-drops-last", "crates/sim/src/single_node/tampering.rs", "A merged chunk omits the last of the chunks that it replaces";
    ExpiredFromTier, "expired-from-tier", "engine/src/shard/index/retention.rs", "Expired records are served from the tier";
    LiveRowDropped, "live-row-dropped", "engine/src/log/index_job/dead_rows.rs", "A merge drops an index row whose last record is still readable";
    JoinedRowExpiresEarly, "joined-row-expires-early", "engine/src/log/index_job/coalesce.rs", "A coalesced index row has the arrival time of its oldest records";
    OwnCreateNotRecognized, "own-create-not-recognized", "tiering/src/conditional_put.rs", "A retried conditional PUT mistakes its own object for another writer's";
    RecycledBeforeStored, "recycled-before-stored", "engine/src/shard/groups/uploads.rs", "The log releases records that have not been uploaded to the tier";
    FlushSkipsRecords, "flush-skips-records", "engine/src/shard/groups/pending_records.rs", "A flush also counts the records that arrived during its upload as uploaded";
    FollowerSkipsRecords, "follower-skips-records", "engine/src/shard/groups/pending_records.rs", "A follower counts the records after the tiered index as uploaded, and omits them when it leads";
    PendingRecordsNotInCheckpoint, "pending-records-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint claims that the tier has all records of the open segment";
    LeftoversForgotten, "leftovers-forgotten", "engine/src/shard/log/deleted_bytes.rs", "Deleted bytes in a recycled file are not erased";
    ReplayedDeletionPostponed, "replayed-deletion-postponed", "engine/src/shard/recovery/replay.rs", "A restart postpones the erasure of the deletions after the checkpoint";
    CleanerCopiesTrimmedFrames, "cleaner-copies-trimmed-frames", "engine/src/shard/index/cleaner.rs", "The cleaner relocates the trimmed batches of a partly trimmed row";
    ErasureEvictsPending, "erasure-evicts-pending", "engine/src/shard/tier/eviction.rs", "Erasure evicts a segment before its upload";
    MergePostponesPurge, "merge-postpones-purge", "engine/src/read/chunk_writer.rs", "A merged chunk takes the latest purge time of its inputs, which postpones the erasure of the others";
    ChunkOmitsFrame, "chunk-omits-frame", "engine/src/read/chunk_writer.rs", "A chunk omits the first frame of a row";
    FailedSegmentUsed, "failed-segment-used", "crates/sim/src/single_node/tampering.rs", "A segment that could not be created is written to";
    FailedSegmentForgotten, "failed-segment-forgotten", "engine/src/log/segments.rs", "A recycled segment that could not be prepared is dropped from tracking although its file exists";
    SegmentsUnbounded, "segments-unbounded", "engine/src/log/segments.rs", "The number of segments exceeds its limit";
    GrantIgnoresHeld, "grant-ignores-held", "engine/src/allowances.rs", "A shard is granted log space that another shard still holds";
    InFlightUnbounded, "in-flight-unbounded", "engine/src/log/writer.rs", "The number of in-flight extents exceeds its limit";
    ReadersUnbounded, "readers-unbounded", "engine/src/shard/read/tailing.rs", "The number of waiting readers exceeds its limit";
    ReplayedNotSynced, "replayed-not-synced", "engine/src/shard/recovery/recover.rs", "Replayed entries are served as durable before they are synced";
    HardStateNotWritten, "hard-state-not-written", "engine/src/shard/groups/stage.rs", "A group's new term is not written to the log";
    HardStateForgotten, "hard-state-forgotten", "engine/src/shard/recovery/replay.rs", "Recovery resets the term to 0";
    HardStateNotInCheckpoint, "hard-state-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint omits the terms of its groups";
    ReplayTooLate, "replay-too-late", "engine/src/log/writer.rs", "A checkpoint sets its replay start after the in-flight extents";
    TrimNotInCheckpoint, "trim-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits trim points";
    FenceNotInCheckpoint, "fence-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits fencing tokens";
    AgeNotInCheckpoint, "age-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits the time of a stream's last write";
    StorageNotInCheckpoint, "storage-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits storage usage";
    DeletionNotInCheckpoint, "deletion-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits deletions";
    GenerationNotInCheckpoint, "generation-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint omits which stream IDs have been allocated";
    RowLostBetweenPieces, "row-lost-between-pieces", "engine/src/shard/checkpoint/rows.rs", "A checkpoint skips a row at the boundary between two pieces";
    StopWithoutCheckpoint, "stop-without-checkpoint", "engine/src/shard/checkpoint.rs", "A clean shutdown writes no checkpoint";
    CheckpointGenerationsMixed, "checkpoint-generations-mixed", "engine/src/shard/recovery/recover.rs", "Recovery combines the header of one checkpoint with the rows of another";
    CheckpointInOnePiece, "checkpoint-in-one-piece", "engine/src/shard/checkpoint/rows.rs", "All rows of a group are checkpointed in a single, unbounded step";
    CheckpointDurableAhead, "checkpoint-durable-ahead", "engine/src/shard/checkpoint.rs", "A checkpoint marks in-flight extents as durable";
    PayloadCrcSkipped, "payload-crc-skipped", "engine/src/format/extent.rs", "Recovery accepts frames without checking their payload CRC";
    ChainNotChecked, "chain-not-checked", "engine/src/log/recovery.rs", "Recovery accepts an extent that does not chain to its predecessor";
    EpochNotIncremented, "epoch-not-incremented", "engine/src/log/recovery.rs", "A restart does not increment the epoch, so stale extents look like new ones";
    CorruptionTruncated, "corruption-truncated", "engine/src/log/recovery.rs", "Recovery truncates the log at a corrupt extent instead of failing";
    CheckpointDurableIgnored, "checkpoint-durable-ignored", "engine/src/log/recovery.rs", "Recovery ignores the durable position recorded in the checkpoint";
    LookAheadShort, "look-ahead-short", "engine/src/log/recovery.rs", "Recovery looks for evidence of corruption only directly after the end of the log";
    ForeignGroupsAccepted, "foreign-groups-accepted", "engine/src/shard/recovery/replay.rs", "Recovery accepts a log written with a different shard count (found by seed 1)";
    DropBeforeDurable, "drop-before-durable", "crates/sim/src/single_node/tampering.rs", "The streams of a basin are removed before its deletion is durable";
    OldOperationsReplayed, "old-operations-replayed", "engine/src/shard/groups/reapply.rs", "An operation is replayed on a row that already includes it";
    DeletedStreamFailsReplay, "deleted-stream-fails-replay", "engine/src/shard/groups/reapply.rs", "Recovery fails on an operation for a stream that was deleted before its row was checkpointed";
    OpenedEarly, "opened-early", "engine/src/shard/groups/lookup.rs", "A session is opened on a stream before the stream's creation is durable";
    LeaseAckedEarly, "lease-acked-early", "crates/sim/src/single_node/tampering.rs", "A lease grant is acknowledged before it is durable";
    LeaseHeldEarly, "lease-held-early", "engine/src/shard/dispatch/resources/lease.rs", "A lease request is rejected because of another lease that is not yet durable";
    LeaseWithoutItsFence, "lease-without-its-fence", "engine/src/shard/dispatch/resources/lease.rs", "A lease is granted without a fence, so the previous holder's token stays valid";
    LeaseGrantedTwice, "lease-granted-twice", "engine/src/shard/dispatch/resources/lease.rs", "A lease is granted while another client holds it";
    LeaseIgnoredByAppend, "lease-ignored-by-append", "engine/src/shard/groups/leases.rs", "An append without a fencing token is accepted while a lease is held";
    SecondKeyAccepted, "second-key-accepted", "engine/src/stream/pending.rs", "A batch with another key is accepted while the first key of a stream is not yet durable";
    LeaseNeverExpires, "lease-never-expires", "engine/src/stream/lease.rs", "Lease expiry is not checked";
    LeaseNotExtended, "lease-not-extended", "engine/src/stream/lease.rs", "A renewal does not extend the expiry time of the lease";
    LeaseExpiresOnRestart, "lease-expires-on-restart", "engine/src/stream/lease.rs", "Leases are treated as expired after a restart";
    LeaseWithoutGrace, "lease-without-grace", "engine/src/stream/lease.rs", "A lease whose timer is restarted gets no grace period";
    LeaseTokenNotChecked, "lease-token-not-checked", "engine/src/shard/dispatch/resources/lease.rs", "A lease can be renewed or released with any token";
    LeaseRenewalUnwritten, "lease-renewal-unwritten", "engine/src/shard/dispatch/resources/lease.rs", "A renewal with a new duration is logged with the old duration";
    LeaseOutlivesFenceOnDisk, "lease-outlives-fence-on-disk", "engine/src/stream/state.rs", "A fence by another client ends a lease only until the next restart";
    LeaseEndedBySameFence, "lease-ended-by-same-fence", "engine/src/stream/pending.rs", "Setting the same fencing token again ends a lease";
    LeaseNotInCheckpoint, "lease-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits leases";
    LeaseGenerationReused, "lease-generation-reused", "engine/src/shard/dispatch/resources/lease.rs", "A new lease reuses the generation of the previous lease";
    TokenAckedEarly, "token-acked-early", "crates/sim/src/single_node/tampering.rs", "Issuing an access token is acknowledged before it is durable";
    TokenPublishedEarly, "token-published-early", "crates/sim/src/single_node/tampering.rs", "Workers see an access token before it is durable";
    TokenConflictEarly, "token-conflict-early", "engine/src/shard/dispatch/resources/tokens.rs", "An access token ID is reported as taken before the token is durable";
    TokenReplaced, "token-replaced", "engine/src/shard/dispatch/resources/tokens.rs", "Issuing a token with an existing ID replaces the existing token";
    TokenOutlivesExpiry, "token-outlives-expiry", "engine/src/shard/dispatch/resources/tokens.rs", "The ID of an expired access token cannot be reused";
    TokenNotInCheckpoint, "token-not-in-checkpoint", "engine/src/shard/checkpoint/rows.rs", "A checkpoint omits access tokens";
    SuffixCommittedByRecovery, "suffix-committed-by-recovery", "engine/src/shard/recovery/replay.rs", "Recovery applies entries that are not known to be committed";
    DeadFrameServed, "dead-frame-served", "engine/src/shard/groups.rs", "An index entry covers frames whose Raft entry was overwritten by a later leader";
    FollowerAcksEarly, "follower-acks-early", "replication/src/replica.rs", "A follower acknowledges entries before they are durable";
    VoteNotPersisted, "vote-not-persisted", "engine/src/shard/raft/replicate.rs", "A replica grants a vote without persisting it";
    TableBeforeApplied, "table-before-applied", "engine/src/shard/groups.rs", "The table of a segment is built while the segment has unapplied entries (found by seed 3)";
    SnapshotNotCheckpointed, "snapshot-not-checkpointed", "engine/src/shard/raft/snapshot.rs", "A replica resumes replication from a snapshot that is not yet in a checkpoint";
    SnapshotRowReapplied, "snapshot-row-reapplied", "engine/src/shard/groups.rs", "Entries are applied to a snapshot row that already includes them";
    CorruptReplicaVotes, "corrupt-replica-votes", "replication/src/replica.rs", "A replica that has lost state votes and counts toward quorums as if its log were complete";
    OldHalfIgnored, "old-half-ignored", "replication/src/replica/reconfigure.rs", "Only the new half of a joint configuration counts";
    RecoveryTwoConfigurationsBehind, "recovery-two-configurations-behind", "replication/src/membership/state.rs", "Recovery does not infer from a configuration entry that the previous one is committed";
    SoleVoterCommitsPastChange, "sole-voter-commits-past-change", "replication/src/membership/state.rs", "A sole voter commits its whole recovered log, even after an entry that adds voters";
    TermUsedBeforeDurable, "term-used-before-durable", "replication/src/replica.rs", "A sole voter sends entries to its learners before their term is durable";
    SnapshotLowersVote, "snapshot-lowers-vote", "replication/src/replica/snapshot.rs", "A replica votes as if it had never acknowledged the entries that a snapshot discarded";
    MemberIdReused, "member-id-reused", "replication/src/membership/step.rs", "A replica that has lost state returns with its old ID";
    OldTargetFollowed, "old-target-followed", "replication/src/membership/step.rs", "A leader follows a target that is older than its configuration";
    DemotedLeaderStays, "demoted-leader-stays", "replication/src/replica/reconfigure.rs", "A leader that is no longer a voter keeps leading";
    HeartbeatCommitClamped, "heartbeat-commit-clamped", "replication/src/replica/heartbeat.rs", "A follower clamps a heartbeat's commit index to its log";
    DeposedLeaderReads, "deposed-leader-reads", "engine/src/shard/raft/read_index.rs", "A leader serves reads without confirming its leadership (ReadIndex)";
    SessionOutlivesLeader, "session-outlives-leader", "engine/src/shard/dispatch/replication/raft.rs", "A session continues on a node that lost and then regained leadership";
    LeaseEndsWithLeader, "lease-ends-with-leader", "engine/src/shard/groups/group.rs", "Leases are treated as expired after a leader change";
    TokenPublishedOnLeaderOnly, "token-published-on-leader-only", "engine/src/shard/dispatch/writes/commit.rs", "Workers on follower nodes do not see changes to access tokens";
    ForwardedAppendFailedEarly, "forwarded-append-failed-early", "engine/src/shard/raft/forwarded_appends.rs", "An append forwarded to a lost leader is reported as failed before a new leader has decided its outcome";
    IncompleteCacheReportsAbsence, "incomplete-cache-reports-absence", "engine/src/forwarding/resolution.rs", "A forwarded append is repeated although the replica that lacks its outcome has restarted, installed a snapshot or evicted outcomes since it was sent";
    DownNodeRenewsLease, "down-node-renews-lease", "engine/src/metadata/token_lease.rs", "A node that is marked as down renews its token lease, although revocations no longer wait for it";
    FollowerSkipsBarrier, "follower-skips-barrier", "engine/src/shard/dispatch/reads/follower_read.rs", "A follower serves a read before it has applied the leader's read index";
    OtherTermAccepted, "other-term-accepted", "engine/src/shard/dispatch/replication/raft.rs", "A leader accepts a request that was addressed to the leader of another term";
    FollowerFillsLog, "follower-fills-log", "engine/src/shard/raft/disk_pressure.rs", "A follower accepts frames until its log has no space for any write";
    AgentCreatesVoter, "agent-creates-voter", "replication/src/control/agent/reconciler.rs", "An agent creates an empty replica for a voter that its node has forgotten";
    AgentActsOnTarget, "agent-acts-on-target", "replication/src/control/agent/reconciler.rs", "An agent removes a replica as soon as the target lacks it";
    AgentActsOnOldReport, "agent-acts-on-old-report", "replication/src/control/agent/reconciler.rs", "An agent removes a replica because of a report from before the replica was added";
    AgentForgetsShard, "agent-forgets-shard", "replication/src/control/agent/reconciler.rs", "An agent repeats the creation of a replica on another shard";
    OldReportAccepted, "old-report-accepted", "replication/src/control/controller/heartbeat.rs", "The controller replaces a report with an older one";
    NodeRemovedEarly, "node-removed-early", "replication/src/control/controller/nodes.rs", "A leaving node is removed as soon as no target has it";
    OutageIgnored, "outage-ignored", "replication/src/control/controller/survey.rs", "The controller rebuilds the replicas of a whole zone on the other nodes";
    NoDeadBand, "no-dead-band", "replication/src/control/controller/survey.rs", "Balancing follows every fluctuation of the load";
    BucketHealthIgnored, "bucket-health-ignored", "engine/src/shard/raft/health.rs", "A node that cannot reach its bucket keeps its groups";
    TransferBeforeDemotionSkipped, "transfer-before-demotion-skipped", "engine/src/shard/raft/leader_transfer.rs", "A leader that must be demoted never transfers its group, so its move never ends";
    MapSkipsSnapshot, "map-skips-snapshot", "engine/src/shard/groups/keyed_rows.rs", "The rows of the cluster map that arrive in a snapshot are never published";
    LinkHealthIgnored, "link-health-ignored", "engine/src/shard/raft/health.rs", "Both ends of a broken link keep their groups";
    EntriesNotRelocated, "entries-not-relocated", "engine/src/shard/raft/relocation.rs", "The undecided entries of a group without a quorum stay in place, so the log fills for all groups";
    ReplayTruncatesAtCopy, "replay-truncates-at-copy", "engine/src/shard/recovery/replay.rs", "Replay treats a relocated entry as an overwrite, so a crash during a relocation loses the later entries";
    EvictionWaitsForGroup, "eviction-waits-for-group", "engine/src/shard/groups/uploads.rs", "A group without a leader blocks the eviction of segments in which it has no records";
    OneWayLinkTrusted, "one-way-link-trusted", "engine/src/shard/raft/health/links.rs", "A link counts as healthy if messages arrive, although none leave";
    BalancingIgnoresHealth, "balancing-ignores-health", "engine/src/shard/raft/health.rs", "A group returns to its preferred node although that node is unhealthy";
    SharedOutageMovesLeaders, "shared-outage-moves-leaders", "engine/src/shard/raft/health.rs", "The first node to notice a shared bucket outage transfers its groups";
    SlownessIgnored, "slowness-ignored", "engine/src/shard/raft/health.rs", "A slow node keeps its groups";
    GoalIgnored, "goal-ignored", "engine/src/shard/raft/health/slowness.rs", "A node that meets the latency goal loses its groups, because the others are faster";
    SlownessIgnoresPeers, "slowness-ignores-peers", "engine/src/shard/raft/health/slowness.rs", "A node that misses the latency goal counts as slow although all others do too";
    SlowNodeStopsProbing, "slow-node-stops-probing", "engine/src/shard/raft/health/slowness.rs", "A slow node without traffic stops measuring, and gets its groups back";
    FlappingNodeForgiven, "flapping-node-forgiven", "engine/src/shard/raft/health/links.rs", "A node that keeps pausing gets its groups back after each pause";
    ReadBeforeQuorum, "read-before-quorum", "engine/src/shard/read/scan.rs", "A read returns records that no quorum has persisted";
    UploadGapIgnored, "upload-gap-ignored", "engine/src/shard/recovery/restore/adopt.rs", "Restore adopts the records beyond the gap of an unfinished upload";
    FailedUploadSkipped, "failed-upload-skipped", "engine/src/log/tier_job.rs", "Chunks after a failed upload are added to the chunk list";
    GroupListingTrusted, "group-listing-trusted", "tiering/src/inventory.rs", "Restore skips groups that a listing omits";
    ChunkListingTrusted, "chunk-listing-trusted", "tiering/src/inventory.rs", "Restore treats chunks that a listing omits as lost";
    MissingCatalogIgnored, "missing-catalog-ignored", "tiering/src/inventory.rs", "Restore does not report a group without a catalog";
    DeltaOmitsDeletion, "delta-omits-deletion", "engine/src/stream/table.rs", "A delta does not record that a stream was removed";
    DeltaOmitsPositions, "delta-omits-positions", "engine/src/stream/table/backlogs.rs", "A delta omits a stream in which only the position of a consumer has changed";
    DeltaOmitsKeyedRows, "delta-omits-keyed-rows", "engine/src/keyed_rows.rs", "A delta omits the keyed rows that have changed";
    DeltaKeepsRemovedChunks, "delta-keeps-removed-chunks", "engine/src/shard/checkpoint/delta/apply.rs", "A restore lists the chunks that a delta has removed";
    NamedBaseDeleted, "named-base-deleted", "tiering/src/catalogs.rs", "A base catalog is deleted although a retained delta names it";
    BaseCopyIgnored, "base-copy-ignored", "tiering/src/inventory.rs", "Restore reads only one copy of a base catalog";
    MissingBaseIgnored, "missing-base-ignored", "tiering/src/inventory.rs", "Restore skips a delta without a base catalog, and does not report that";
    IdleCatalogsKept, "idle-catalogs-kept", "engine/src/shard/tier/catalog.rs", "An idle group keeps the catalogs that name a deleted stream";
    OutdatedBaseKept, "outdated-base-kept", "engine/src/shard/tier/catalog/base.rs", "A group keeps a base catalog that names a deleted stream";
    DeltasIgnoreLevel, "deltas-ignore-level", "engine/src/shard/tier/catalog/base.rs", "A group writes base catalogs and deltas before the upgrade is finalized";
    AbandonedChunksRestored, "abandoned-chunks-restored", "tiering/src/inventory.rs", "A second restore uses chunks that the first one abandoned";
    UnadoptedChunksDeleted, "unadopted-chunks-deleted", "engine/src/shard/tier/gc.rs", "A restored server deletes chunks that it did not adopt";
    RecoveryKeepsStaleChunks, "recovery-keeps-stale-chunks", "engine/src/shard/recovery/adoption.rs", "A survivor keeps its chunk list, although the lost replicas have merged or deleted those chunks";
    RecoveryForgetsClaims, "recovery-forgets-claims", "engine/src/shard/recovery/adoption.rs", "A recovery hides a Standard stream that was created while the survivor was behind";
    RecoveryReusesSeqNums, "recovery-reuses-seq-nums", "engine/src/shard/dispatch/history/rewind.rs", "A recovery skips no sequence numbers";
    RecoveryKeepsLeaseToken, "recovery-keeps-lease-token", "engine/src/shard/dispatch/history/rewind.rs", "A recovery does not fence the holders of leases";
    ForeignHistoryIgnored, "foreign-history-ignored", "engine/src/shard/dispatch/history/lineage.rs", "A leader on an old copy writes to a tier that has a later history";
    ForeignChunkIgnored, "foreign-chunk-ignored", "engine/src/shard/recovery/history_check.rs", "A leader on an old copy looks for a later history only in catalogs and notes";
    CursorSurvivesRecovery, "cursor-survives-recovery", "engine/src/shard/dispatch/consumers.rs", "A group accepts a cursor that it issued before it was recovered";
    CipherIgnored, "cipher-ignored", "engine/src/shard/dispatch/writes/append.rs", "A batch is accepted although it is not encrypted with the stream's cipher";
    CipherNotInCheckpoint, "cipher-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits the ciphers of streams";
    FencedOwnerReplies, "fenced-owner-replies", "engine/src/storage_class/in_flight.rs", "The owner of a class shard replies without confirming its ownership with the journal";
    SessionOutlivesOwner, "session-outlives-owner", "engine/src/storage_class/in_flight.rs", "A session continues on a node that lost a class shard, with some of the session's inputs, and regained it";
    ClaimReleasedEarly, "claim-released-early", "engine/src/storage_class/routing.rs", "A claim is deleted while its stream can still be created";
    HintOutlivesStream, "hint-outlives-stream", "engine/src/storage_class/routing.rs", "A worker reports a stream that a class is deleting although a new stream has the same name (found by seed 1)";
    CreateTokenReused, "create-token-reused", "engine/src/shard/groups/claims.rs", "A create token can be used to create a second stream";
    DuplicateAfterFailover, "duplicate-after-failover", "engine/src/shard/groups.rs", "Followers keep no producer state, so a new leader does not recognize a retried batch";
    ProducersNotInCheckpoint, "producers-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A checkpoint omits the state of idempotent producers";
    PendingBatchesIgnored, "pending-batches-ignored", "engine/src/stream/pending.rs", "A retried batch is appended again while its first attempt is pending";
    ProducersNotRebuilt, "producers-not-rebuilt", "engine/src/shard/recovery/restore.rs", "A restore keeps the producer state of the catalog, whichever batches it restores";
    CommittedOffsetRegresses, "committed-offset-regresses", "crates/kafka-coordinators/src/consumer_groups/classic/session.rs", "A member of an earlier generation can commit, which moves the offsets of its successor back";
    CoordinatorRespondsEarly, "coordinator-responds-early", "engine/src/shard/groups/coordinator_host.rs", "A coordinator's response is sent before its writes are committed";
    KeyedRowsNotInCheckpoint, "keyed-rows-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint omits keyed rows";
    ConfigurationNotInCheckpoint, "configuration-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint omits the configurations of its groups, so they return to their initial members";
    RemovalDeletesChunks, "removal-deletes-chunks", "crates/sim/src/cluster/tampering.rs", "The removal of a replica deletes the chunks of its group";
    DroppedBasinsInherited, "dropped-basins-inherited", "engine/src/shard/raft/snapshot/source.rs", "A new replica inherits the basins that the other groups of its snapshot's source have dropped";
    EarlierReplicaRowsLive, "earlier-replica-rows-live", "engine/src/log/index_job/first_segments.rs", "The index rows of a removed replica count as live when its group returns";
    LateRelocationReachesSuccessor, "late-relocation-reaches-successor", "engine/src/shard/index/tables/liveness.rs", "Rows that the cleaner has relocated for a removed replica reach the next replica of its group";
    KeyedRowsNotInSnapshot, "keyed-rows-not-in-snapshot", "engine/src/shard/raft/snapshot.rs", "A snapshot install ignores the keyed rows that it receives";
    RowsOutliveBasin, "rows-outlive-basin", "engine/src/shard/groups/keyed_rows.rs", "A coordinator accepts a request for a deleted basin, whose rows then stay forever";
    CompactionDropsUnmappedKey, "compaction-drops-unmapped-key", "engine/src/compaction/rewrite.rs", "Compaction removes the last value of a key that has no newer record";
    TombstoneRemovedEarly, "tombstone-removed-early", "engine/src/shard/groups/compaction.rs", "Compaction removes a tombstone before its retention has ended";
    PartSwitchedEarly, "part-switched-early", "engine/src/shard/groups/bases.rs", "A stream switches to a part of its base before that part is durable in the tier";
    TombstoneOvertakesPart, "tombstone-overtakes-part", "engine/src/shard/groups/compaction.rs", "A continued pass covers newer records, so it drops a tombstone while an older part still has its key";
    ReaderMissesSwitch, "reader-misses-switch", "engine/src/shard/read/base.rs", "A read that waits for the disk during a switch skips the records that have moved to the base";
    AbortedRangeForgotten, "aborted-range-forgotten", "crates/kafka-coordinators/src/producers/transactions.rs", "An abort marker closes a transaction without recording its range, so its records are read as committed";
    OpenTransactionIsStable, "open-transaction-is-stable", "crates/kafka-coordinators/src/producers.rs", "The last stable offset ignores open transactions";
    RepeatedEndTxnRefused, "repeated-end-txn-refused", "crates/kafka-coordinators/src/transactions/transaction.rs", "The retry of a successful EndTxn gets a definite error";
    PreparedTransactionForgotten, "prepared-transaction-forgotten", "crates/kafka-coordinators/src/transactions/active.rs", "A new coordinator does not send the markers of a transaction that its predecessor has decided";
    StaleMarkerApplied, "stale-marker-applied", "crates/kafka-coordinators/src/producers/admission.rs", "A delayed copy of a marker ends the next transaction of its producer";
    StaleEndTxnAccepted, "stale-end-txn-accepted", "crates/kafka-coordinators/src/transactions/transaction.rs", "A delayed EndTxn of an earlier epoch ends the current transaction";
    UnverifiedBatchAccepted, "unverified-batch-accepted", "crates/kafka-coordinators/src/producers/admission.rs", "A batch that a marker has overtaken opens a transaction that nothing ends";
    SequencesSurviveEpoch, "sequences-survive-epoch", "crates/kafka-coordinators/src/producers/producer.rs", "A batch of a new epoch is taken for a duplicate of an aborted batch with the same sequence number";
    UnstableOffsetReturned, "unstable-offset-returned", "crates/kafka-coordinators/src/consumer_groups/pending.rs", "OffsetFetch returns the previous offset while a transaction has a pending one";
    TransactionTimeoutIgnored, "transaction-timeout-ignored", "crates/kafka-coordinators/src/transactions/scan.rs", "A new coordinator never aborts an abandoned transaction, so the last stable offset stops";
    CompactionMapsAbortedRecords, "compaction-maps-aborted-records", "engine/src/compaction/source.rs", "Compaction lets an aborted value replace a committed one";
    CompactionKeepsMarkers, "compaction-keeps-markers", "engine/src/compaction/rewrite.rs", "Compaction never removes the markers of transactions";
    PartitionAssignedBeforeRevocation, "partition-assigned-before-revocation", "crates/kafka-coordinators/src/consumer_groups/consumer/reconcile.rs", "A member receives a partition that its previous owner has not revoked";
    TurnReadTwice, "turn-read-twice", "engine/src/tasks/subscription/attachment.rs", "A session reads a turn that two polls have returned twice, so two reads of one stream overlap";
    FailedTurnSkipped, "failed-turn-skipped", "engine/src/tasks/subscription.rs", "A session reports a turn as read although its read has failed";
    UnnamedAttachesAgain, "unnamed-attaches-again", "engine/src/tasks/subscription/attachment.rs", "An unnamed subscription attaches to a new leader before it has committed what it has delivered";
    MarkerYieldsNoCursor, "marker-yields-no-cursor", "engine/src/tasks/subscription/events.rs", "Sequence numbers without records yield no event, so a consumer stays behind";
    TrimNotReported, "trim-not-reported", "engine/src/tasks/subscription/events.rs", "A session skips trimmed records without an event";
    RemovalDecidedWhenStaging, "removal-decided-when-staging", "engine/src/shard/groups/consumers.rs", "A commit removes a position that had reached the tail when the commit was staged";
    FollowersDoNotMark, "followers-do-not-mark", "engine/src/shard/groups.rs", "Only the leader gives a consumer a position when it applies an append";
    PositionsNotInCheckpoint, "positions-not-in-checkpoint", "engine/src/stream/checkpoint_row.rs", "A stream's row omits the positions of consumers";
    RestoreAddsRecordsWithoutPosition, "restore-adds-records-without-position", "engine/src/shard/recovery/restore.rs", "A restore adopts records beyond the catalog's tail without giving consumers a position";
    ReplayMarksBeforeInstall, "replay-marks-before-install", "engine/src/shard/groups/consumers.rs", "Replay keeps the positions of appends that precede the installation of their consumer";
    CommitIgnoresAsOf, "commit-ignores-as-of", "engine/src/shard/groups/consumers.rs", "Replay applies a commit to a row that already reflects it";
    TurnsOverlap, "turns-overlap", "engine/src/shard/read/subscriptions/delivery.rs", "An append gives a stream a second turn while its first is open";
    DeliveryPrecedesScan, "delivery-precedes-scan", "engine/src/shard/read/subscriptions/members.rs", "A consumer that starts at the earliest records gets turns before the scan has ended";
    CursorReachesRecreatedStream, "cursor-reaches-recreated-stream", "engine/src/shard/groups/consumers.rs", "A commit for a deleted stream moves the position in the stream that took its slot";
    StreamHasTwoMembers, "stream-has-two-members", "engine/src/shard/read/subscriptions/assignment.rs", "A stream moves to a new member before the old one has committed its records";
    FailedRecordSkipped, "failed-record-skipped", "engine/src/shard/read/subscriptions/failures.rs", "A group accepts the cursor of an event that follows a failed one";
    WindowExceeded, "window-exceeded", "engine/src/tasks/subscription/window.rs", "A session sends events to a member whose window is full";
    HandoverLosesStream, "handover-loses-stream", "engine/src/shard/read/subscriptions/members.rs", "The remaining members do not look for the streams of one that is gone";
    CommitUndoesSeek, "commit-undoes-seek", "engine/src/stream/positions.rs", "A commit from before a seek raises the position that the seek has set";
    OldSeekRuns, "old-seek-runs", "engine/src/shard/dispatch/consumers/seeks.rs", "A group accepts a seek after a later one has fenced it";
    AppendDuringTurnMissed, "append-during-turn-missed", "engine/src/shard/read/subscriptions/attachment.rs", "A stream gets no turn for the records that arrived during its last one";
    BusyStreamKeepsTurn, "busy-stream-keeps-turn", "engine/src/shard/read/subscriptions/attachment.rs", "A stream that is still behind after its turn goes to the front of the queue";
    ConsumerActivatedEarly, "consumer-activated-early", "engine/src/tasks/consumer_reconciler.rs", "A consumer becomes active as soon as one group has it";
    LateInstallationKept, "late-installation-kept", "engine/src/tasks/consumer_reconciler.rs", "A group keeps a consumer whose installation arrives after its deletion";
    MissingDriveStartsEmpty, "missing-drive-starts-empty", "engine/src/driver/datadir/layout.rs", "The shards of a lost drive start as on a new node, with empty replicas of their initial groups";
    FailedShardAcknowledges, "failed-shard-acknowledges", "engine/src/driver/event_loop.rs", "A shard sends the replies of the burst in which its drive has failed";
    LowerReplicaIdWins, "lower-replica-id-wins", "replication/src/control/shard.rs", "A replica on a drive that has returned takes precedence over its successor on another drive";
    LostMemberCreated, "lost-member-created", "replication/src/control/agent/reconciler.rs", "An agent creates a learner again whose ID a lost drive has used";
    DriveLossKeepsEpoch, "drive-loss-keeps-epoch", "replication/src/control/agent/epoch.rs", "A node that has lost a drive stays in its epoch";
    SkipTimesIgnoreLevel, "skip-times-ignore-level", "engine/src/stream/checkpoint_row.rs", "A stream's row has the times of its skips before the upgrade is finalized";
    LevelCommittedEarly, "level-committed-early", "engine/src/tasks/finalization.rs", "A finalization commits the feature level before the members require it";
    AdoptionSkipsFence, "adoption-skips-fence", "engine/src/shard/dispatch/history/rewind.rs", "A rewind commits the feature level of the tier before any node requires it";
    HiddenStreamReturns, "hidden-stream-returns", "engine/src/storage_class/routing.rs", "A new claim leads to the stream that a rewind has left without one";
    HiddenStreamKept, "hidden-stream-kept", "engine/src/storage_class/sweep.rs", "A stream that a rewind has left without a claim stays unreachable";
    ClaimsReportedEarly, "claims-reported-early", "engine/src/shard/groups/lost_found.rs", "A group reports its claims before it has adopted those in the tier";
    AbandonmentKeepsOldClaim, "abandonment-keeps-old-claim", "engine/src/shard/recovery/adoption/names.rs", "The claim of a deleted stream keeps its name from a stream of another class";
    RecoveryRevivesStream, "recovery-revives-stream", "engine/src/shard/recovery/adoption.rs", "A survivor keeps a stream whose deletion the tier records";
    RebuildIndexesOverwritten, "rebuild-indexes-overwritten", "engine/src/shard/index/tables/rebuild/frames.rs", "The rebuild of an index table takes the oldest frame with a record, which may be of an overwritten entry";
    RebuildOmitsRows, "rebuild-omits-rows", "engine/src/log/index_job.rs", "A corrupt index table is replaced without the rows of its lost blocks";
    CorruptTableKept, "corrupt-table-kept", "engine/src/shard/index/tables/rebuild.rs", "A corrupt index table is never rebuilt";
    CorruptTableFreesSegments, "corrupt-table-frees-segments", "engine/src/shard/index/tables/liveness.rs", "The segments of a corrupt index table count as empty";
    CleanerKeepsJoinedRecords, "cleaner-keeps-joined-records", "engine/src/shard/index/cleaner/erasure.rs", "The cleaner copies a frame with its trimmed records until all of them are trimmed";
    RewriteKeepsTrimmedRecords, "rewrite-keeps-trimmed-records", "engine/src/read/chunk_pieces.rs", "The rewrite of a chunk keeps a frame with its trimmed records until all of them are trimmed";
    FollowersSkipErasure, "followers-skip-erasure", "engine/src/shard/dispatch/storage/erasure.rs", "A shard erases its disk only while it leads all of its groups";
    CorruptionStopsErasure, "corruption-stops-erasure", "engine/src/shard/dispatch/storage/erasure.rs", "A record without an intact copy keeps the deleted data of its segment indefinitely";
    EvictionSkipsVerification, "eviction-skips-verification", "engine/src/shard/tier/eviction.rs", "A segment is evicted without a verification of its chunks";
    OmittedRecordsEvicted, "omitted-records-evicted", "engine/src/shard/dispatch/corruption/verification.rs", "A replica evicts the only copy of records that an upload has left out";
    NewestCatalogNotExpected, "newest-catalog-not-expected", "tiering/src/inventory.rs", "A restore relies on its listing to find the newest catalog and the chunks after it";
    RecoveryPointUnchecked, "recovery-point-unchecked", "tiering/src/recovery_point.rs", "A restore ignores the checksum of the recovery point";
    CatalogsNotScrubbed, "catalogs-not-scrubbed", "engine/src/shard/tier/catalog.rs", "A pass of the scrubber leaves a corrupt or missing catalog as it is";
    MergeReportsNoChunk, "merge-reports-no-chunk", "engine/src/shard/dispatch/corruption/chunk_repair.rs", "A merge that finds a chunk corrupt does not report it for repair";
    ReportedChunkEvicted, "reported-chunk-evicted", "engine/src/shard/repair/chunk_reports.rs", "A node evicts its copy of records although it has found their chunk corrupt";
    FollowerReleasesChunk, "follower-releases-chunk", "engine/src/shard/repair/chunk_pass.rs", "A follower stops keeping the records of a corrupt chunk before the leader has uploaded them";
    CorruptChunkDropped, "corrupt-chunk-dropped", "engine/src/shard/repair/chunk_pass.rs", "A repair deletes a corrupt chunk although some of its live records have no other copy";
    TruncatedChunkTakenAsWhole, "truncated-chunk-taken-as-whole", "engine/src/read/chunk_pieces.rs", "A repair replaces a truncated chunk with the frames that remain of it";
    ShortSegmentUnused, "short-segment-unused", "engine/src/log/recovery/segment_damage.rs", "Recovery takes the missing part of a truncated segment for unused";
    CutExtentTorn, "cut-extent-torn", "engine/src/log/recovery/segment_damage.rs", "Recovery takes an extent that a truncated segment has cut for a torn write";
    DamagedSegmentRefused, "damaged-segment-refused", "engine/src/shard/recovery/recover.rs", "An unused segment that is truncated or has a corrupt header prevents the start";
    SecondCheckpointUnverified, "second-checkpoint-unverified", "engine/src/shard/recovery/recover.rs", "Recovery rewrites a corrupt copy of the checkpoint without reporting it";
}

#[cfg(feature = "mutations")]
std::thread_local! {
    static ENABLED: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

/// Enables one bug for all shards on this thread, or disables all bugs. Call this between runs.
#[cfg(feature = "mutations")]
pub fn choose(mutation: Option<Mutation>) {
    ENABLED.set(mutation);
}

/// Returns the enabled bug. Product code must use [`planted!`] instead.
#[cfg(feature = "mutations")]
#[inline]
#[must_use]
pub fn chosen() -> Option<Mutation> {
    ENABLED.get()
}
