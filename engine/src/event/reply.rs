//! Replies from a shard to a worker.

use std::sync::Arc;

use bytes::Bytes;
use coordinators::CoordinatorResponse;
use coordinators::producers::{AbortedList, ProducerStatus};
use model::claim::CreateToken;
use model::config::{BasinConfig, Cipher, MeteredClass, ResolvedStreamConfig, StreamCipher};
use model::{BasinId, BasinInfo, Failure, FencingToken, GroupId, LeaseInfo, NodeId, Position, StreamId, StreamInfo};
use replication::control::ClusterResponse;
use tiering::recovery_point::{RecoveryPoint, SavedGroup};

use crate::event::backup::BackupMessage;
use crate::event::compaction::ScanResult;
use crate::event::consumer::ConsumerReply;
use crate::event::layout::StreamLayout;
use crate::event::restore::RestoreProgress;
use crate::format::frame::FrameHeader;

/// A shard's reply to a request.
#[derive(Debug, Clone)]
pub enum Reply {
    /// The batch is durable.
    Appended(Appended),
    /// The replica has applied every entry that could hold a forwarded append, and has no record of the append.
    NotAppended {
        /// The period up to now for which the replica would have such a record, in microseconds. An append that was
        /// sent earlier may have taken effect.
        complete_for_us: u64,
    },
    /// The append session is open. Its records must be encrypted with this cipher, if there is one.
    SessionOpened(StreamId, Option<StreamCipher>),
    /// The batch was not appended, because the stream with this ID requires the given cipher. The only possible
    /// side effect is the creation of the stream.
    CipherMismatch(StreamId, Option<StreamCipher>),
    /// The ID and the durable tail of a stream.
    Located(StreamId, Position),
    /// The durable tail.
    Tail(Position),
    /// The first sequence number that a trim has kept.
    Trimmed(u64),
    /// The producers of a partition.
    Producers(Vec<ProducerStatus>),
    /// The records that were read.
    Read(ReadReply),
    /// The status of each watched stream, in the order of the request.
    Watched(Vec<Result<StreamStatus, Failure>>),
    /// The stream, and whether it was created or updated.
    Stream(StreamInfo, Provision),
    /// The stream's complete configuration.
    StreamConfig(Arc<ResolvedStreamConfig>),
    /// The stream's state, replicas and stored ranges.
    Layout(Box<StreamLayout>),
    /// This shard's part of a page of streams. The flag is true if the shard has more.
    Streams(Vec<StreamInfo>, bool),
    /// One group's part of a page of streams, each with its `claimed_by`, which the peer encoding of a stream omits.
    /// The flag is true if the group has more.
    GroupStreams(Vec<(StreamInfo, Option<GroupId>)>, bool),
    /// Stored metered bytes per basin, in basin order. They include the readable records, and trimmed records that
    /// share an index entry with readable ones. An index entry covers up to 256 KiB of log, or more when index memory
    /// is short.
    StorageUsage(Vec<(BasinId, u64)>),
    /// A group's relation to the tier.
    Lineage(Box<LineageStatus>),
    /// The basin, and whether it was created or updated.
    Basin(BasinInfo, Provision),
    /// The current lease, if there is one.
    Lease(Option<LeaseInfo>),
    /// The attempt holds this lease, with this token.
    LeaseAcquired(LeaseInfo, FencingToken),
    /// Another client holds the lease.
    LeaseHeld(LeaseInfo),
    /// The token does not belong to an active lease. The lease expired, was released or was taken over, or another
    /// fencing token was set.
    LeaseLost,
    /// The result of a scan for a stream to compact.
    Compaction(Box<ScanResult>),
    /// Rows or records for a backup.
    Backup(Box<BackupMessage>),
    /// The progress of a stream's restore.
    Restoring(RestoreProgress),
    /// The result of an operation on consumers or subscriptions.
    Consumer(ConsumerReply),
    /// The operation succeeded, and any change is durable.
    Done,
    /// An access token is durably revoked, together with these tokens that descend from it.
    TokensRevoked(Vec<model::TokenId>),
    /// The applied index of a group.
    Applied(u64),
    /// A create token, with which a stream name can be claimed.
    CreateToken(CreateToken),
    /// The response of a coordinator. All state that it depends on is durable.
    Coordinator(Box<CoordinatorResponse>),
    /// The response of the controller. All rows that it depends on are durable.
    Cluster(Box<ClusterResponse>),
    /// The operation failed. The failure indicates whether it may have taken effect.
    Failed(Failure),
}

/// The age of a group's changes that the tier lacks, and the state of its latest rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LineageStatus {
    /// The index of the last entry that the leader has applied.
    pub applied_index: u64,
    /// The age of the oldest acknowledged change that a restore would lack, or 0 if there is none. `None` if the leader
    /// has only an estimate.
    pub unsaved_age_ms: Option<u64>,
    /// True until the group accepts writes after a rewind.
    pub is_rewinding: bool,
    /// Some of the streams that the latest rewind has trimmed, because their chunks were gone.
    pub trimmed: Vec<(BasinId, model::StreamName)>,
    /// The number of all such streams.
    pub trimmed_count: u64,
    /// The newest objects of this leader. `None` before its first catalog, and below feature level 5.
    pub saved: Option<SavedGroup>,
}

impl LineageStatus {
    /// Returns the recovery point that the statuses of all groups prove, if they were requested at `queried_ms`.
    ///
    /// Returns `None` if a leader has only an estimate, or if only some name their objects, as during a finalization.
    #[must_use]
    pub fn recovery_point(statuses: &[Self], queried_ms: u64) -> Option<RecoveryPoint> {
        let age_ms = statuses.iter().try_fold(0, |oldest, status| Some(status.unsaved_age_ms?.max(oldest)))?;
        let mut groups: Vec<_> = statuses.iter().filter_map(|status| status.saved.clone()).collect();
        groups.sort_unstable_by_key(|saved| saved.group);
        let is_uniform = groups.is_empty() || groups.len() == statuses.len();
        is_uniform.then_some(RecoveryPoint { time_ms: queried_ms.saturating_sub(age_ms), groups })
    }
}

/// The acknowledgement of a durable append (S2's `AppendAck`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The position of the first record.
    pub start: Position,
    /// The sequence number after the last record, with the last record's timestamp.
    pub end: Position,
    /// The durable tail, which is at least `end`.
    pub tail: Position,
    /// The stream's applied trim point, or 0 if the reply comes from another node.
    pub trim_point: u64,
    /// The ID of the stream that received the records.
    pub stream: StreamId,
    /// The storage class under which the append is metered.
    pub class: MeteredClass,
    /// True if an earlier append with the same idempotency key has stored the batch, and this one has stored nothing.
    pub is_repeat: bool,
    /// Timings for the latency histograms.
    pub times: AppendTimes,
}

/// The times at which an append passed each stage, in microseconds on the clock of `Now::mono_us`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendTimes {
    /// The worker received the request.
    pub arrived_us: u64,
    /// The shard admitted the append.
    pub admitted_us: u64,
    /// The extent was submitted to the device.
    pub submitted_us: u64,
    /// The extent became durable on the leader's disk, or else `durable_us`, if that came first.
    pub synced_us: u64,
    /// The append was committed, so it was durable on a quorum.
    pub durable_us: u64,
    /// The leader, if that is another node. The times then count from the moment at which the append was forwarded.
    pub forwarded_to: Option<NodeId>,
}

impl AppendTimes {
    /// Returns the times of an append that needed no write of its own, and was acknowledged at `now_us`.
    #[must_use]
    pub const fn without_write(arrived_us: u64, now_us: u64) -> Self {
        Self {
            arrived_us,
            admitted_us: now_us,
            submitted_us: now_us,
            synced_us: now_us,
            durable_us: now_us,
            forwarded_to: None,
        }
    }
}

/// The reply to `Op::Read` or `Op::Follow`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// The ID of the stream that was read.
    pub stream: StreamId,
    /// The cipher of the stream's data records, if they are encrypted.
    pub cipher: Option<StreamCipher>,
    /// The records that were read.
    pub batches: Vec<ReadBatch>,
    /// The frames that follow the batches. [`RecordView`](crate::read::view::RecordView) turns them into batches.
    pub frames: WholeFrames,
    /// The sequence number at which to continue. It equals `tail.seq_num` if the read reached the tail.
    pub next_seq_num: u64,
    /// The durable tail at the time of the reply.
    pub tail: Position,
    /// If the read's limits have `reports_trim_point`: records below this sequence number were trimmed at the time of
    /// the reply. Otherwise it is the end of the trimmed or lost records that the read has passed over, or 0 if it has
    /// missed none. A shard of version 0.8.0 then always sends 0.
    pub trim_point: u64,
    /// True if a limit or `until` was reached, so that the read is complete.
    pub done: bool,
    /// Total size in bytes of the buffers that the runs keep alive, at most four times the size of the runs. It
    /// includes buffers that the shard also holds in its cache.
    pub pinned_bytes: usize,
}

impl ReadReply {
    /// Returns whether the reply has neither batches nor frames.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.frames.list.is_empty()
    }
}

/// Stored frames that a read returns byte for byte.
///
/// A shard does not look inside an indivisible frame ([`FrameHeader::is_indivisible`]). From the first such frame on, a
/// reply therefore holds whole frames, and the reader applies its start position and limits to their records.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WholeFrames {
    /// The first sequence number that the reader may see. The first frame can start before it.
    pub from_seq_num: u64,
    /// Consecutive frames with their payloads. The last one ends at [`ReadReply::next_seq_num`].
    pub list: Vec<(FrameHeader, Bytes)>,
    /// The S2 header that holds the key of a record, if the stream's configuration names one.
    pub key_header: Option<Arc<str>>,
}

impl WholeFrames {
    /// No frames.
    pub const NONE: Self = Self { from_seq_num: 0, list: Vec::new(), key_header: None };

    /// Returns the name of the S2 header that holds the key of a record.
    #[must_use]
    pub fn key_header(&self) -> &[u8] {
        self.key_header.as_deref().map_or(records::DEFAULT_KEY_HEADER, str::as_bytes)
    }

    /// Returns the total size of the payloads in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.list.iter().map(|(_, payload)| payload.len()).sum()
    }
}

/// Records that fit in one S2 `ReadBatch`: at most 1000 records and 1 MiB of metered bytes, and together with a tail at
/// most one s2s frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadBatch {
    /// Runs of stored records (`model::stored`), which form the batch when concatenated. Never empty.
    pub runs: Vec<Bytes>,
    /// Number of records.
    pub records_count: u64,
    /// Metered size of the records in bytes.
    pub metered_bytes: u64,
    /// The position of the last record.
    pub last: Position,
    /// Arrival time of the newest record, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

/// The applied state of a stream on the leader of its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamStatus {
    /// The stream's ID.
    pub stream: StreamId,
    /// The stream's configuration.
    pub config: Arc<ResolvedStreamConfig>,
    /// The cipher of the stream's records, if they are encrypted.
    pub cipher: Option<Cipher>,
    /// Records below this sequence number are trimmed.
    pub trim_point: u64,
    /// The durable tail.
    pub tail: Position,
    /// The last stable offset: the first record of the oldest open transaction, or the tail. At least `trim_point`.
    pub stable_seq_num: u64,
    /// No aborted transaction has a record at or after this sequence number.
    pub aborted_end_seq_num: u64,
    /// The aborted ranges up to `stable_seq_num`, if the mode is `WatchMode::Aborted`.
    pub aborted: Option<Box<AbortedList>>,
    /// Records below this sequence number may have to be read from the tier, which is slow.
    pub first_local: u64,
    /// Metered bytes of the stored records, or 0 unless the mode is `WatchMode::Measure`.
    pub stored_bytes: u64,
}

/// The outcome of a create or ensure operation (the `s2-provision-result` header).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provision {
    /// The resource was created.
    Created,
    /// The resource existed, and its configuration was changed.
    Updated(Losses),
    /// The resource already existed with this configuration.
    Noop,
}

/// The protection of records that a new configuration has given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Losses {
    /// True if the stream, or a new stream of the basin, keeps fewer records.
    pub shortens_retention: bool,
    /// True if new streams of the basin are no longer encrypted.
    pub removes_cipher: bool,
}

impl Losses {
    /// Compares two configurations of a stream, whose cipher never changes.
    pub(crate) fn of_stream(old: &ResolvedStreamConfig, new: &ResolvedStreamConfig) -> Self {
        Self { shortens_retention: new.retains_less_than(old), removes_cipher: false }
    }

    /// Compares two configurations of a basin.
    pub(crate) fn of_basin(old: &BasinConfig, new: &BasinConfig) -> Self {
        Self {
            shortens_retention: new.new_stream_config().retains_less_than(&old.new_stream_config()),
            removes_cipher: old.stream_cipher.is_some() && new.stream_cipher.is_none(),
        }
    }
}
