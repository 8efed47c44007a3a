//! What a front is answered.

use std::sync::Arc;

use bytes::Bytes;
use model::claim::Ticket;
use model::config::{Cipher, MeteredClass, ResolvedStreamConfig};
use model::{BasinId, BasinInfo, Failure, LeaseInfo, Position, StreamId, StreamInfo};

/// An answer to a front.
#[derive(Debug, Clone)]
pub enum Reply {
    /// The batch is durable.
    Appended(Appended),
    /// The session may send, records sealed with this cipher if there is one.
    Opened(StreamId, Option<Cipher>),
    /// The batch was not appended: this incarnation wants its records sealed so. Nothing but a creation happened.
    OtherCipher(StreamId, Option<Cipher>),
    /// The durable tail.
    Tail(Position),
    /// What was read.
    Read(ReadReply),
    /// The stream.
    Stream(StreamInfo, Provision),
    /// The stream's whole configuration.
    StreamConfig(Arc<ResolvedStreamConfig>),
    /// One shard's part of a page; true when this shard has more.
    Streams(Vec<StreamInfo>, bool),
    /// Metered bytes that are stored, by basin, in order. They are of records that can be read, and of those trimmed from a
    /// part of the log that others keep: 256 KiB of it or less, more when memory for the index gets short.
    Stored(Vec<(BasinId, u64)>),
    /// The basin.
    Basin(BasinInfo, Provision),
    /// Who holds the lease, if anybody does.
    Lease(Option<LeaseInfo>),
    /// Somebody else holds it.
    LeaseHeld(LeaseInfo),
    /// The token is of no lease that is in force: it ran out, was given back or taken, or somebody set another token.
    LeaseLost,
    /// It is durable.
    Done,
    /// The last entry of a group that is applied.
    Applied(u64),
    /// To claim a name with.
    Ticket(Ticket),
    /// It did not happen, or may have: the failure tells.
    Failed(Failure),
}

/// What a durable append got (s2-wire.md 1.6, AppendAck).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The first record.
    pub start: Position,
    /// The number behind the last record, with the last record's timestamp.
    pub end: Position,
    /// The durable tail; at least `end`.
    pub tail: Position,
    /// The incarnation it went to.
    pub stream: StreamId,
    /// As what it is metered.
    pub class: MeteredClass,
    /// For the latency histograms.
    pub times: AppendTimes,
}

/// Times of one append on its way, on the clock of `Now::mono_us`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendTimes {
    /// The front had it.
    pub arrived_us: u64,
    /// The shard took it up.
    pub admitted_us: u64,
    /// Its extent was handed to the device.
    pub submitted_us: u64,
    /// Its extent was durable.
    pub durable_us: u64,
}

/// An answer to `Op::Read` or `Op::Follow`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// The incarnation that was read.
    pub stream: StreamId,
    /// What its ordinary records are sealed with.
    pub cipher: Option<Cipher>,
    /// What was read.
    pub batches: Vec<ReadBatch>,
    /// Where to go on. At the tail when it equals `tail.seq_num`.
    pub next_seq_num: u64,
    /// The durable tail when this was answered.
    pub tail: Position,
    /// A limit was reached or `until` was met: nothing will ever follow.
    pub done: bool,
    /// Memory that the runs of all batches keep, which are slices of larger buffers: at most four times their bytes. With
    /// buffers that the shard keeps for itself as well, while they are recent.
    pub pinned_bytes: usize,
}

/// Records that fit one `ReadBatch`: at most 1000, at most 1 MiB metered, and with a tail within one s2s frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadBatch {
    /// Runs of stored records (`model::stored`), in order; together they are the batch. Never empty.
    pub runs: Vec<Bytes>,
    /// Records in them.
    pub records_count: u64,
    /// Their metered size.
    pub metered_bytes: u64,
    /// The last record.
    pub last: Position,
    /// When the youngest of them arrived, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

/// What a create or ensure did (`s2-provision-result`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provision {
    /// It is new.
    Created,
    /// It has another configuration now.
    Updated,
    /// It was so before.
    Noop,
}
