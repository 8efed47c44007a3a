//! Planted bugs, each one condition in the code it breaks: what the simulator must catch (docs/verification.md).
//!
//! Only the feature `mutations` can switch one on, and no binary that serves has it. Without it [`Mutation::is_on`] is a
//! constant, and nothing of them is left in the code.

/// What is right, unless this planted bug is on: `planted!(right, Bug => wrong)`.
#[macro_export]
macro_rules! planted {
    ($right:expr, $bug:ident => $wrong:expr) => {
        if $crate::mutation::Mutation::$bug.is_on() { $wrong } else { $right }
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
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// How it is called.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The file that it breaks, from the root of the repository.
            #[must_use]
            pub const fn file(self) -> &'static str {
                match self { $(Self::$variant => $file,)* }
            }

            /// Whether it takes several nodes to see it.
            #[must_use]
            pub const fn is_of_clusters(self) -> bool {
                matches!(
                    self,
                    Self::FollowerToldEarly
                        | Self::PromiseUnwritten
                        | Self::TableBeforeApplied
                        | Self::CopyNotInForce
                        | Self::CopyAppliedAgain
                        | Self::DeposedLeaderReads
                        | Self::NewcomerVotes
                        | Self::DamageForgotten
                        | Self::SessionOutlivesLeader
                        | Self::LeaseEndsWithLeader
                        | Self::TokenShownByLeaderAlone
                        | Self::ReadBeforeQuorum
                        | Self::ToldAheadForgotten
                        | Self::FateToldEarly
                        | Self::OtherTermTaken
                        | Self::LogFollowedToItsEnd
                        | Self::ZombieChunkCounted
                        | Self::StaleListTrusted
                )
            }

            /// Whether it takes a tier to see it.
            #[must_use]
            pub const fn is_of_tier(self) -> bool {
                matches!(
                    self,
                    Self::RecycledBeforeStored
                        | Self::ChunkLacksFrame
                        | Self::AnsweredBeforeThrough
                        | Self::ZombieChunkCounted
                        | Self::StaleListTrusted
                        | Self::MergeDropsLast
                        | Self::ExpiredFromTier
                        | Self::OwnCreateDisowned
                        | Self::ZoneCountedTwice
                )
            }

            /// Whether it takes shards of storage classes to see it.
            #[must_use]
            pub const fn is_of_classes(self) -> bool {
                matches!(
                    self,
                    Self::FencedOwnerAnswers | Self::SessionOutlivesOwner | Self::ClaimReleasedEarly | Self::TicketUsedAgain | Self::HintOutlivesStream
                )
            }

            /// Returns whether only a lasting fault under load reveals it.
            #[must_use]
            pub const fn needs_lasting_fault(self) -> bool {
                matches!(
                    self,
                    Self::BucketHealthIgnored
                        | Self::LinkHealthIgnored
                        | Self::RivalLeadersStay
                        | Self::OneWayLinkTrusted
                        | Self::BalancingIgnoresHealth
                        | Self::SharedOutageMovesLeaders
                )
            }

            /// Returns true if the restore scenario is the one that detects it.
            #[must_use]
            pub const fn is_of_restore(self) -> bool {
                matches!(
                    self,
                    Self::UploadGapTakenForTrim
                        | Self::FailedUploadSkipped
                        | Self::GroupListingTrusted
                        | Self::ChunkListingTrusted
                        | Self::MissingCatalogIgnored
                        | Self::AbandonedChunksRestored
                        | Self::UnadoptedChunksDeleted
                )
            }

            /// What is wrong with it, in a sentence.
            #[must_use]
            pub const fn bug(self) -> &'static str {
                match self { $(Self::$variant => $bug,)* }
            }
        }
    };
}

mutations! {
    AckBeforeDurable, "ack-before-durable", "engine/src/shard/stage.rs", "An append is acknowledged when its extent is handed to the device, not when it is durable";
    AckNonContiguous, "ack-non-contiguous", "engine/src/log/writer.rs", "An extent is acknowledged while one before it is still in flight";
    DurableLsnAhead, "durable-lsn-ahead", "engine/src/log/writer.rs", "An extent says that those in flight before it are durable";
    DurableLsnBehind, "durable-lsn-behind", "engine/src/log/writer.rs", "Extents never say that anything before them is durable";
    IdleExtentMissing, "idle-extent-missing", "engine/src/shard/timer.rs", "No idle extent follows the last append: its loss looks like a torn end";
    ToldAheadForgotten, "told-ahead-forgotten", "engine/src/shard/told.rs", "A leader answers from what it has applied, though clients know of more that others have durable";
    AnswersOneExtentEarly, "answers-one-extent-early", "engine/src/shard/group.rs", "Held answers go out one extent too early";
    SeqNumMismatchEarly, "seq-num-mismatch-early", "engine/src/shard/append.rs", "A failed `match_seq_num` is answered before the state that fails it is durable";
    TokenMismatchEarly, "token-mismatch-early", "engine/src/shard/append.rs", "A failed fencing token is answered before the fence that fails it is durable";
    ConfigToldEarly, "config-told-early", "engine/src/shard/control.rs", "A configuration is told before it is durable";
    CreateRepeatedEarly, "create-repeated-early", "engine/src/shard/control.rs", "A creation that is asked again is confirmed before the first is durable";
    DeleteRepeatedEarly, "delete-repeated-early", "engine/src/shard/control.rs", "A deletion that is asked again is confirmed before the first is durable";
    ReplyTwice, "reply-twice", "engine/src/shard/group.rs", "A held answer is sent twice";
    ReadUncommitted, "read-uncommitted", "engine/src/shard/read.rs", "A read goes on into records that are not durable yet";
    TailUncommitted, "tail-uncommitted", "engine/src/shard/read.rs", "A check of the tail tells the tail that is not durable yet";
    TrimTakesFromReaders, "trim-takes-from-readers", "engine/src/shard/durable.rs", "A trim takes records from readers that had not got them yet";
    ReadCrcSkipped, "read-crc-skipped", "engine/src/read/walk.rs", "Records from the device are served without a look at their CRC";
    FrameHeaderCrcSkipped, "frame-header-crc-skipped", "engine/src/format/frame.rs", "A frame's header is believed without a look at its CRC";
    ReadHoleServed, "read-hole-served", "engine/src/read/collect.rs", "A read skips records that the piece of the log lacks (found by seed 1)";
    TrimmedServed, "trimmed-served", "engine/src/shard/read.rs", "A read serves trimmed records that still lie in the log";
    UntilIgnored, "until-ignored", "engine/src/read/collect.rs", "A read passes its `until` when whole frames fit";
    CountIgnored, "count-ignored", "engine/src/read/collect.rs", "A read passes its limit of records when whole frames fit";
    TimestampEntryLate, "timestamp-entry-late", "engine/src/stream/index.rs", "A read by timestamp begins one index entry too late";
    FollowerNotWoken, "follower-not-woken", "engine/src/shard/read/waiting.rs", "Of the readers that wait on a stream only the first is woken";
    FollowNotCancelled, "follow-not-cancelled", "engine/src/shard/read/waiting.rs", "A follow that was cancelled stays";
    CancelledFetchAnswered, "cancelled-fetch-answered", "engine/src/shard/read.rs", "A follow that is cancelled while its records are fetched is answered (found by seed 9)";
    ReadersNotClosed, "readers-not-closed", "engine/src/shard/durable.rs", "Readers of a stream that is deleted are left waiting";
    SeqNumAgainstCommitted, "seq-num-against-committed", "engine/src/stream/admit.rs", "`match_seq_num` is judged by the durable tail, not by what is on its way";
    FenceOnceDurable, "fence-once-durable", "engine/src/stream/admit.rs", "A fence is in force only once it is durable";
    SeqNumReused, "seq-num-reused", "engine/src/shard/append.rs", "A refused append takes the numbers of those on their way back";
    TimestampsFall, "timestamps-fall", "engine/src/stream/admit.rs", "Timestamps of a batch may fall";
    TimestampsUncapped, "timestamps-uncapped", "engine/src/stream/admit.rs", "Timestamps of the future are taken from everybody";
    SessionNotPoisoned, "session-not-poisoned", "engine/src/shard/append.rs", "A session goes on after an input of it has failed";
    DeferredOvertaken, "deferred-overtaken", "engine/src/shard.rs", "An append that fits overtakes those that wait for room";
    SessionEndOvertakes, "session-end-overtakes", "engine/src/shard.rs", "The end of a session overtakes its appends that wait for room";
    UnseenDeletionShown, "unseen-deletion-shown", "engine/src/stream/ahead.rs", "A stream that is deleted while it is created becomes visible (found by seed 45)";
    DeletedSeenAgain, "deleted-seen-again", "engine/src/stream/ahead.rs", "The drop of a basin shows a deleted stream again (found by seed 45)";
    CreateInDroppingBasin, "create-in-dropping-basin", "engine/src/shard/state.rs", "A stream is created in a basin whose drop is on its way";
    DropLeavesAStream, "drop-leaves-a-stream", "engine/src/stream/catalog.rs", "The drop of a basin leaves one of its streams";
    DropInOneStep, "drop-in-one-step", "engine/src/shard/control.rs", "The streams of a dropped basin are taken out in one step, however many they are";
    EmptyAgeFromCreation, "empty-age-from-creation", "engine/src/stream/state.rs", "Delete-on-empty counts from the creation of a stream, not from its last write";
    EmptyThoughInFlight, "empty-though-in-flight", "engine/src/stream/ahead.rs", "Delete-on-empty overlooks an append that is on its way";
    OldDeadlineKills, "old-deadline-kills", "engine/src/shard/timer.rs", "A deadline is taken at its word: the stream that has the place now is deleted";
    DeadlineNotCleared, "deadline-not-cleared", "engine/src/stream/catalog.rs", "The deadline of a stream that is gone stays with its place";
    ExpiresEarly, "expires-early", "engine/src/stream/state.rs", "Records expire a second too early";
    ClockBackExpires, "clock-back-expires", "engine/src/stream/index.rs", "A wall clock that jumps back lets records expire early (found by seed 8)";
    NeverExpires, "never-expires", "engine/src/shard/state.rs", "Expiry is forgotten once a trim by a client has changed the deadline";
    TrimTooFar, "trim-too-far", "engine/src/stream/state.rs", "A trim takes one record too many";
    RecycledIndexed, "recycled-indexed", "engine/src/log/space.rs", "A segment is recycled that an index still points into";
    ReplayFromTooSoon, "replay-from-too-soon", "engine/src/shard/checkpoint.rs", "Segments are free when a checkpoint is begun, not when it is in force";
    ReleasedTwice, "released-twice", "engine/src/shard/durable.rs", "An index entry that goes is released twice";
    IndexEntryLost, "index-entry-lost", "engine/src/stream/index.rs", "A frame that would begin an index entry in a new segment gets none";
    TableLacksLastRow, "table-lacks-last-row", "engine/src/shard/tables.rs", "The table of a segment lacks its last row";
    SweepFreesOneTooMany, "sweep-frees-one-too-many", "engine/src/shard/tables/sweep.rs", "A sweep overlooks a live row, and a segment with one live row comes free";
    TableTooSoon, "table-too-soon", "engine/src/shard/tables.rs", "A table is made of a segment in which the log may go on after a crash";
    MovedForgotten, "moved-forgotten", "engine/src/shard/tables/sweep.rs", "After a crash a search does not look into a segment that frames were moved to before";
    AnsweredBeforeThrough, "answered-before-through", "engine/src/shard/tier/through.rs", "Appends to Standard streams are acknowledged before the tier has them";
    ZombieChunkCounted, "zombie-chunk-counted", "engine/src/shard/tier.rs", "A leader that was deposed while it stored a chunk counts it all the same";
    StaleListTrusted, "stale-list-trusted", "engine/src/shard/tier/collect.rs", "Strays are found by a list of chunks that lacks the newest one";
    MergeDropsLast, "merge-drops-last", "engine/src/shard/tier/merge.rs", "A merged chunk lacks the last of those whose place it takes";
    ExpiredFromTier, "expired-from-tier", "engine/src/shard/expired.rs", "Records that the tier has are served though they have expired";
    OwnCreateDisowned, "own-create-disowned", "tiering/src/create.rs", "What a create finds that is tried again is taken for somebody else's";
    ZoneCountedTwice, "zone-counted-twice", "tiering/src/create.rs", "A bucket that has both objects of an append counts as two of three";
    RecycledBeforeStored, "recycled-before-stored", "engine/src/shard/tier.rs", "The log lets go of records that the tier does not have yet";
    ChunkLacksFrame, "chunk-lacks-frame", "engine/src/read/cut.rs", "A chunk lacks the first frame of a row";
    FailedSegmentUsed, "failed-segment-used", "engine/src/log/space.rs", "A segment that could not be made is written to";
    FailedSegmentForgotten, "failed-segment-forgotten", "engine/src/log/space.rs", "A recycled segment that could not be prepared is forgotten, though its file is there";
    SegmentsUnbounded, "segments-unbounded", "engine/src/log/space.rs", "More segments are made than may exist";
    InFlightUnbounded, "in-flight-unbounded", "engine/src/log/writer.rs", "More extents are in flight than may be";
    ReadersUnbounded, "readers-unbounded", "engine/src/shard/read/waiting.rs", "More readers wait than may";
    ReplayedNotSynced, "replayed-not-synced", "engine/src/shard/recover.rs", "What was replayed is served as durable before it is synced";
    HardStateNotWritten, "hard-state-not-written", "engine/src/shard/stage.rs", "A group's new term is not written to the log";
    HardStateForgotten, "hard-state-forgotten", "engine/src/shard/replay.rs", "Recovery starts again at term 0";
    HardStateNotInCheckpoint, "hard-state-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint forgets the terms of its groups";
    ReplayTooLate, "replay-too-late", "engine/src/log/writer.rs", "A checkpoint begins its replay behind the extents in flight";
    TrimNotInCheckpoint, "trim-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses trims";
    FenceNotInCheckpoint, "fence-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses fences";
    AgeNotInCheckpoint, "age-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses when a stream was last written";
    StorageNotInCheckpoint, "storage-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses how much is stored";
    DeletionNotInCheckpoint, "deletion-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses deletions";
    GenerationNotInCheckpoint, "generation-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint loses which incarnations were given";
    RowLostBetweenPieces, "row-lost-between-pieces", "engine/src/shard/checkpoint.rs", "A checkpoint skips a row between two pieces";
    StopWithoutCheckpoint, "stop-without-checkpoint", "engine/src/shard/checkpoint.rs", "A clean stop leaves no checkpoint";
    CheckpointGenerationsMixed, "checkpoint-generations-mixed", "engine/src/shard/recover.rs", "Of two copies of different checkpoints the head of one is taken with the rows of the other";
    CheckpointInOnePiece, "checkpoint-in-one-piece", "engine/src/shard/checkpoint.rs", "The rows of a group go into a checkpoint in one step, however many they are";
    CheckpointDurableAhead, "checkpoint-durable-ahead", "engine/src/shard/checkpoint.rs", "A checkpoint says that what is in flight is durable";
    PayloadCrcSkipped, "payload-crc-skipped", "engine/src/format/extent.rs", "Recovery takes frames without a look at the CRC of their payload";
    ChainNotChecked, "chain-not-checked", "engine/src/log/recovery.rs", "Recovery takes an extent that does not follow the one before";
    EpochStays, "epoch-stays", "engine/src/log/recovery.rs", "The epoch does not grow with a restart: stale extents are as good as new ones";
    CorruptionCut, "corruption-cut", "engine/src/log/recovery.rs", "Recovery cuts the log at damage instead of refusing";
    CheckpointDurableIgnored, "checkpoint-durable-ignored", "engine/src/log/recovery.rs", "Recovery does not believe the checkpoint's word on what was durable";
    LookAheadShort, "look-ahead-short", "engine/src/log/recovery.rs", "Recovery looks for a sign of damage only right behind the end";
    ForeignGroupsTaken, "foreign-groups-taken", "engine/src/shard/replay.rs", "A log of another number of shards is taken up (found by seed 1)";
    DropBeforeDurable, "drop-before-durable", "engine/src/shard/control.rs", "The streams of a basin go before its deletion is durable (found by reading)";
    OldOperationsReplayed, "old-operations-replayed", "engine/src/shard/replay.rs", "An operation is applied to a row that has it already";
    GoneStreamRefused, "gone-stream-refused", "engine/src/shard/replay.rs", "An operation on a stream that was gone before its row was written stops recovery";
    OpenedEarly, "opened-early", "engine/src/shard/append.rs", "A stream is told to a session before its creation is durable";
    LeaseToldEarly, "lease-told-early", "engine/src/shard/lease.rs", "A lease is given or renewed before that is durable";
    LeaseHeldEarly, "lease-held-early", "engine/src/shard/lease.rs", "A lease is refused for another that is not durable";
    LeaseWithoutItsFence, "lease-without-its-fence", "engine/src/shard/lease.rs", "A lease is given without a fence: an old holder's token stays in force";
    LeaseGivenTwice, "lease-given-twice", "engine/src/shard/lease.rs", "A lease is given while somebody holds it";
    LeaseNeverRunsOut, "lease-never-runs-out", "engine/src/stream/lease.rs", "Whether a lease has run out is not looked at";
    LeaseTimeStands, "lease-time-stands", "engine/src/stream/lease.rs", "A renewal leaves the time at which a lease runs out";
    LeaseNotAnew, "lease-not-anew", "engine/src/stream/lease.rs", "After a restart a lease has run out";
    LeaseWithoutGrace, "lease-without-grace", "engine/src/stream/lease.rs", "A lease that runs anew gets nothing on top";
    LeaseRenewedByAnybody, "lease-renewed-by-anybody", "engine/src/shard/lease.rs", "A lease is renewed and given back with any token";
    LeaseRenewalUnwritten, "lease-renewal-unwritten", "engine/src/shard/lease.rs", "A renewal with another duration is written with the one before";
    LeaseOutlivesFenceOnDisk, "lease-outlives-fence-on-disk", "engine/src/stream/state.rs", "A foreign fence ends a lease until the next restart";
    LeaseEndedBySameFence, "lease-ended-by-same-fence", "engine/src/stream/ahead.rs", "Setting the same token again ends a lease";
    LeaseNotInCheckpoint, "lease-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses leases";
    LeaseGenerationReused, "lease-generation-reused", "engine/src/shard/lease.rs", "A lease is given under the number of the one before";
    TokenToldEarly, "token-told-early", "engine/src/shard/tokens.rs", "An access token is issued or revoked, for its client, before that is durable";
    TokenShownEarly, "token-shown-early", "engine/src/shard/tokens.rs", "Fronts see an access token before it is durable";
    TokenTakenEarly, "token-taken-early", "engine/src/shard/tokens.rs", "An id of an access token is told to be taken before that is durable";
    TokenReplaced, "token-replaced", "engine/src/shard/tokens.rs", "Issuing a token under an id that is taken replaces it";
    TokenOutlivesExpiry, "token-outlives-expiry", "engine/src/shard/tokens.rs", "An access token that has expired keeps its id";
    TokenNotInCheckpoint, "token-not-in-checkpoint", "engine/src/shard/checkpoint.rs", "A checkpoint loses access tokens";
    SuffixCommittedByRecovery, "suffix-committed-by-recovery", "engine/src/shard/replay.rs", "Recovery applies entries that nobody has said to be committed";
    DeadFrameServed, "dead-frame-served", "engine/src/shard/state.rs", "An index entry reaches over frames whose entry another leader's took the place of";
    FollowerToldEarly, "follower-told-early", "engine/src/shard/follow.rs", "A follower says that it has entries before they are durable";
    PromiseUnwritten, "promise-unwritten", "engine/src/shard/follow.rs", "A replica votes and does not write that down";
    TableBeforeApplied, "table-before-applied", "engine/src/shard/follow.rs", "The table of a segment is made while entries in it are not applied (found by seed 3)";
    CopyNotInForce, "copy-not-in-force", "engine/src/shard/copy.rs", "A replica goes on behind a copy that no checkpoint has";
    CopyAppliedAgain, "copy-applied-again", "engine/src/shard/copy.rs", "Entries are applied to a copied row that has seen them";
    NewcomerVotes, "newcomer-votes", "engine/src/shard/recover.rs", "A node that takes the place of a lost one votes before it has what that had";
    DamageForgotten, "damage-forgotten", "engine/src/shard/replay.rs", "A node whose log was damaged votes, and is counted, as if it had all";
    RemovedNodeNotFenced, "removed-node-not-fenced", "replication/src/configuration.rs", "A node accepts every member of its active configuration, as in version 0.2.0";
    ConfigurationsNotCompared, "configurations-not-compared", "replication/src/configuration.rs", "A removed node is fenced, but votes are counted across conflicting configurations";
    HeartbeatCommitClamped, "heartbeat-commit-clamped", "replication/src/replica/heartbeat.rs", "A follower clamps a heartbeat's commit index to its log, as in version 0.2.0";
    DeposedLeaderReads, "deposed-leader-reads", "engine/src/shard/barrier.rs", "A leader answers reads without asking whether it still is one";
    SessionOutlivesLeader, "session-outlives-leader", "engine/src/shard/follow.rs", "A session goes on at a node that led, then did not, and leads again";
    LeaseEndsWithLeader, "lease-ends-with-leader", "engine/src/shard/group.rs", "A lease has run out when another node comes to lead";
    TokenShownByLeaderAlone, "token-shown-by-leader-alone", "engine/src/shard/durable.rs", "Fronts of other nodes than the leader see no change of access tokens";
    FateToldEarly, "fate-told-early", "engine/src/shard/fate.rs", "An append on its way to a leader that is gone is given up before another one has decided";
    OtherTermTaken, "other-term-taken", "engine/src/shard/follow.rs", "A leader takes what was sent to the leader of another term";
    LogFollowedToItsEnd, "log-followed-to-its-end", "engine/src/shard/shortage.rs", "A replica takes frames until it cannot write anything";
    BucketHealthIgnored, "bucket-health-ignored", "engine/src/shard/health.rs", "A node that cannot reach its bucket keeps its groups";
    LinkHealthIgnored, "link-health-ignored", "engine/src/shard/health.rs", "Both ends of a broken link keep their groups";
    RivalLeadersStay, "rival-leaders-stay", "engine/src/shard/health.rs", "The two best-connected of five nodes keep their groups although they cannot reach each other";
    OneWayLinkTrusted, "one-way-link-trusted", "engine/src/shard/health/links.rs", "A link counts as healthy if messages arrive, although none leave";
    BalancingIgnoresHealth, "balancing-ignores-health", "engine/src/shard/health.rs", "A group returns to its preferred node although that node is unhealthy";
    SharedOutageMovesLeaders, "shared-outage-moves-leaders", "engine/src/shard/health.rs", "The first node to notice a shared bucket outage transfers its groups";
    ReadBeforeQuorum, "read-before-quorum", "engine/src/shard/read.rs", "A read goes on into records that no quorum has yet";
    UploadGapTakenForTrim, "upload-gap-taken-for-trim", "engine/src/shard/restore/adopt.rs", "Restore treats the gap of an unfinished upload as a trim (version 0.2.0)";
    FailedUploadSkipped, "failed-upload-skipped", "engine/src/log/tier.rs", "Chunks after a failed upload are added to the chunk list";
    GroupListingTrusted, "group-listing-trusted", "tiering/src/inventory.rs", "Restore skips groups that a listing omits (version 0.2.0)";
    ChunkListingTrusted, "chunk-listing-trusted", "tiering/src/inventory.rs", "Restore treats chunks that a listing omits as lost (version 0.2.0)";
    MissingCatalogIgnored, "missing-catalog-ignored", "tiering/src/inventory.rs", "Restore does not report a group without a catalog (version 0.2.0)";
    AbandonedChunksRestored, "abandoned-chunks-restored", "tiering/src/inventory.rs", "A second restore uses chunks that the first one abandoned";
    UnadoptedChunksDeleted, "unadopted-chunks-deleted", "engine/src/shard/tier/collect.rs", "A restored server deletes chunks that it did not adopt (version 0.2.0)";
    CipherIgnored, "cipher-ignored", "engine/src/shard/append.rs", "A batch is taken however it is sealed";
    CipherNotInCheckpoint, "cipher-not-in-checkpoint", "engine/src/stream/row.rs", "A checkpoint loses the ciphers of streams";
    FencedOwnerAnswers, "fenced-owner-answers", "engine/src/class/asked.rs", "The owner of a class answers without asking its journal whether it still is one";
    SessionOutlivesOwner, "session-outlives-owner", "engine/src/class/asked.rs", "A session goes on at a node that has lost a class with some of its inputs, and has it again";
    ClaimReleasedEarly, "claim-released-early", "engine/src/class/search.rs", "A claim is deleted while its stream may still come";
    HintOutlivesStream, "hint-outlives-stream", "engine/src/class/search.rs", "A front tells of a stream that a class is deleting, though another has its name (found by seed 1)";
    TicketUsedAgain, "ticket-used-again", "engine/src/shard/class.rs", "A ticket is good for a second stream";
}

#[cfg(feature = "mutations")]
std::thread_local! {
    static CHOSEN: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

/// Switches one bug on for all shards of this thread, or all bugs off. Call between runs.
#[cfg(feature = "mutations")]
pub fn choose(mutation: Option<Mutation>) {
    CHOSEN.set(mutation);
}

impl Mutation {
    /// Whether it is switched on.
    #[cfg(feature = "mutations")]
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        CHOSEN.get() == Some(self)
    }

    /// Whether it is switched on: never.
    #[cfg(not(feature = "mutations"))]
    #[inline(always)]
    #[must_use]
    pub const fn is_on(self) -> bool {
        let _ = self;
        false
    }
}
