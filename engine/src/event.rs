//! The interface of a shard: its inputs and outputs.
//!
//! Drivers deliver [`Event`]s and execute [`Effect`]s. Workers send [`Op`]s and receive [`Reply`]s. All of these are
//! plain data, so the simulator can replace any driver.

mod append;
mod backup;
mod compaction;
mod consumer;
mod effect;
mod envelope;
mod layout;
mod lease;
mod producers;
mod read;
mod reply;
mod request;
mod restore;
mod target;

pub use model::consumer::{InstallState, StreamPosition};
pub use model::{BasinChange, BasinInfo, LeaseInfo, StreamInfo, TokenChange};

pub use self::append::{Append, AppendIdentity, Caller, Cancellation, Origin, Produce, SessionId};
pub use self::backup::{BackupMessage, BackupRequest};
pub use self::compaction::{
    ActiveSegment, CompactionRequest, PassFilter, PassId, PassOutcome, PassPlan, PassSummary, ScanCursor, ScanResult,
};
pub use self::consumer::{
    AttachmentId, Availability, ConsumerAction, ConsumerReply, ConsumerRequest, Expiry, Extension, FailedEvent,
    InstalledConsumer, Lane, LongJob, MemberKey, MemberReport, MemberSession, ProbeKind, Retry, ReturnedEvent,
    SeekPage, SessionNotice, StreamRange, StreamSelection, Turn, TurnEnd, TurnPoll, TurnProgress,
};
pub use self::effect::{CheckpointPart, Effect, Effects, Event, GroupMessage, LogReadId, Now, ReadFailure};
pub use self::envelope::{GroupEnvelope, OutgoingEnvelope, PeerBatches, ReplicaMessage};
pub use self::layout::{ReplicaLag, StoredRange, StreamLayout};
pub use self::lease::LeaseRequest;
pub use self::producers::{ProducersAction, ProducersRequest};
pub use self::read::{Follow, Read, ReadLimits, ReadStart, Watch, WatchMode, WatchedStream};
pub use self::reply::{
    AppendTimes, Appended, LineageStatus, Losses, Provision, ReadBatch, ReadReply, Reply, StreamStatus, WholeFrames,
};
pub use self::request::{
    ClassRequest, FollowerRead, GroupQuery, HOME_NODE, LastAdministrator, LeadershipCommand, MarkLost, Op, ReplyTo,
    Request, UsageScope,
};
pub use self::restore::{RestoreAction, RestoreProgress, RestoreRequest};
pub use self::target::{CipherSpec, StreamSpec, Target};
pub use crate::format::health::{Condition, Conditions, HealthReport};
pub use crate::format::heartbeat::ShardHeartbeat;
pub use crate::format::keyed_rows::RowChange;
pub use crate::format::latency_probe::{LatencyProbe, ProbeReply};
pub use crate::format::lineage::Abandonment;
pub use crate::format::map_rows::apply_map_rows;
pub use crate::format::peer::PeerMessage;
pub use crate::log::examination::{Examination, ExaminationJob};
pub use crate::log::index_job::{MergeJob, TableDone, TableJob};
pub use crate::log::segments::PrepareFailure;
pub use crate::log::tier_job::{
    AdoptedChange, AdoptedClaim, AdoptionJob, BucketAccess, CatalogNote, CatalogPart, ChunkMergeJob, ChunkStreams,
    History, HistoryCheck, LeaderId, Listing, SegmentIndex, SegmentRange, SurveyJob, TierDone, TierJob, UploadJob,
    UploadedChunk, VerifiedFrames,
};
pub use crate::stream::epoch::AppendEpoch;
