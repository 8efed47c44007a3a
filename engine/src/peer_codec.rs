//! The peer protocol codec: messages between replicas, and client requests that one node forwards to another.
//!
//! ```text
//! head_bytes u32 | head: a tag, then the fields in order (see `Writer`) | payload: records, which are not copied
//! ```
//!
//! A tag is never reused for another meaning. The handshake of a peer connection determines which tags both nodes
//! support (docs/concepts/replication.md).

mod append;
mod config;
mod delta;
mod encryption;
mod lineage;
mod read;

use std::sync::Arc;

use bytes::Bytes;
use coordinators::producers::{AbortedList, AbortedPage, AbortedRange, Guard, ProducerStatus};
use coordinators::{CoordinatorRequest, CoordinatorResponse};
use model::claim::{Claim, CreateToken, Redirect};
use model::config::{Cipher, MeteredClass, PartitionBinding, Patch, ResolvedStreamConfig};
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TopicId, TransactionOutcome};
use model::lease::{LeaseDuration, LeaseHolder};
use model::lost_found::FormerName;
use model::network_policy::PolicyRef;
use model::{
    AccessToken, BasinId, BasinInfo, BasinName, Epoch, Failure, FeatureLevel, FencingToken, GroupId, Halt, Holder,
    LeaseInfo, NamePrefix, NodeId, Position, Rejected, RetentionPolicy, StreamConfig, StreamId, StreamInfo, StreamName,
    TimestampingMode, TokenId, Unavailable,
};
use registry::{PartitionAction, SettingRevisions, StreamChange};
use replication::control::{ClusterRequest, ClusterResponse, ReplicaCommand};
use tiering::recovery_point::SavedGroup;

pub use self::delta::DeltaCodec;
use crate::event::{
    Abandonment, BackupMessage, Cancellation, ClassRequest, CompactionRequest, Follow, FollowerRead, GroupEnvelope,
    GroupMessage, GroupQuery, LastAdministrator, LeaderId, LeadershipCommand, LeaseRequest, Losses, MarkLost, Op,
    Origin, PeerMessage, Produce, ProducersAction, ProducersRequest, Provision, Read, ReadBatch, ReadStart, ReplicaLag,
    ReplicaMessage, Reply, RestoreAction, RestoreProgress, RestoreRequest, ScanResult, SessionId, ShardHeartbeat,
    StoredRange, StreamLayout, StreamSpec, StreamStatus, Target, UsageScope, Watch, WatchMode, WatchedStream,
    WholeFrames,
};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::peer::SnapshotMessage;
use crate::stream::config_codec::{get_resolved_config, get_stream_config, put_resolved_config, put_stream_config};
use crate::stream::lease::Lease;
use crate::stream::op::{get_basin, get_cipher, put_basin, put_cipher};
use crate::stream::token_codec::{get_token, put_token};

/// One message on a peer connection.
#[derive(Debug, Clone)]
pub enum PeerFrame {
    /// Messages for groups, which may be lost.
    Envelope(GroupEnvelope),
    /// A forwarded client request with its ID. The receiver responds with the same ID, and never forwards the request
    /// again.
    Request(u64, Op),
    /// The response to the request with this ID.
    Response(u64, Reply),
    /// The sender no longer waits for the response to this request.
    Cancel(u64),
    /// The sender's feature level has risen since the handshake. The receiver must require it before it reads on.
    Level(FeatureLevel),
}

/// An encoded [`PeerFrame`], to be written as `head` followed by `payload`.
#[derive(Debug, Default)]
pub struct EncodedFrame {
    /// The length prefix and the encoded fields.
    pub head: Vec<u8>,
    /// Record data, shared with its source instead of copied.
    pub payload: Vec<Bytes>,
}

impl EncodedFrame {
    /// Returns the total size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.head.len() + self.payload.iter().map(Bytes::len).sum::<usize>()
    }
}

impl PeerFrame {
    /// Encodes the frame.
    #[must_use]
    pub fn encode(&self) -> EncodedFrame {
        let mut out = Encoder { head: Writer::with_capacity(USUAL_HEAD_BYTES), payload: Vec::new() };
        out.head.u32(0);
        self.put(&mut out);
        let mut head = out.head.finish();
        let fields = u32::try_from(head.len() - 4).expect("a head holds only names and numbers");
        head[..4].copy_from_slice(&fields.to_le_bytes());
        EncodedFrame { head, payload: out.payload }
    }

    /// Decodes a frame. Records remain slices of `bytes`.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid frame of this version.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut all = Reader::new(bytes);
        let fields = all.u32()? as usize;
        let head = Reader::new(all.take(fields)?);
        let payload = bytes.slice_ref(all.rest());
        let mut from = Decoder { head, pinned_bytes: bytes.len(), payload, is_in_follower_read: false };
        let frame = Self::get(&mut from)?;
        if from.head.is_empty() && from.payload.is_empty() { Ok(frame) } else { Err(Malformed) }
    }
}

/// Enough for the head of an AppendEntries message with a few entries.
const USUAL_HEAD_BYTES: usize = 192;

#[derive(Default)]
struct Encoder {
    head: Writer,
    payload: Vec<Bytes>,
}

struct Decoder<'a> {
    head: Reader<'a>,
    payload: Bytes,
    /// Bytes of memory that any slice of the payload pins.
    pinned_bytes: usize,
    /// Prevents nested follower reads, which could exhaust the stack.
    is_in_follower_read: bool,
}

/// A type with a wire encoding.
trait Wire: Sized {
    fn put(&self, out: &mut Encoder);
    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed>;
}

/// Implements [`Wire`] for a struct by encoding the listed fields in order.
macro_rules! fields {
    ($type:ident { $($field:ident),+ }) => {
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                let Self { $($field,)+ } = self;
                $($field.put(out);)+
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                $(let $field = Wire::get(from)?;)+
                Ok(Self { $($field,)+ })
            }
        }
    };
}

/// Implements [`Wire`] for an enum as a tag byte followed by the variant's fields.
macro_rules! choices {
    ($type:ty { $($tag:literal $variant:ident $(($($item:ident),+))? $({$($field:ident),+})?;)+ }) => {
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                match self {
                    $(Self::$variant $(($($item),+))? $({$($field),+})? => {
                        out.head.u8($tag);
                        $($($item.put(out);)+)?
                        $($($field.put(out);)+)?
                    })+
                }
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                Ok(match from.head.u8()? {
                    $($tag => {
                        $($(let $item = Wire::get(from)?;)+)?
                        $($(let $field = Wire::get(from)?;)+)?
                        Self::$variant $(($($item),+))? $({$($field),+})?
                    })+
                    _ => return Err(Malformed),
                })
            }
        }
    };
}

/// Implements [`Wire`] for integer newtypes.
macro_rules! numbers {
    ($($type:ident($number:ident)),+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                out.head.$number(self.0);
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                from.head.$number().map(Self)
            }
        }
    )+};
}

/// Implements [`Wire`] for validated string types.
macro_rules! names {
    ($($type:ident),+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                out.head.bytes(self.as_str().as_bytes());
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                Self::try_from(from.head.str()?).map_err(|_| Malformed)
            }
        }
    )+};
}

// It is declared here, because it uses the macros above.
mod consumer;

choices!(PeerFrame { 1 Envelope(envelope); 2 Request(id, op); 3 Response(id, reply); 4 Cancel(id); 5 Level(level); });
fields!(LeaderId { group, term });
fields!(Abandonment { term, skipped_count });
choices!(GroupMessage {
    1 DropBasin(basin);
    2 BasinDropped(basin, group);
    3 Diverged(leader, term);
    4 Abandon(order);
    5 Abandoned(order, group);
});

choices!(Op {
    1 Append(append);
    2 OpenSession { target, create };
    3 EndSession(session);
    4 CheckTail { target, create };
    140 Locate { target, create };
    5 Read(read);
    6 Follow(follow);
    32 Watch(watch);
    7 CancelFollow(token);
    200 CancelAppend(cancellation);
    8 CreateStream { target, spec, request_key };
    9 EnsureStream { target, spec, omitted };
    10 ReconfigureStream { target, change, defaults };
    11 GetStreamConfig { target };
    70 DescribeStream { target };
    12 DeleteStream { target };
    71 NoteClaim { target };
    50 SyncPartition { target, action };
    51 TrimStream { target, topic_id, up_to };
    150 MarkLost(request);
    151 StartScrub;
    13 Lease { target, request };
    210 ClearEpoch { target, epoch };
    14 ListStreams { basin_id, prefix, start_after, limit };
    96 ListGroupStreams { group, basin_id, prefix, start_after, limit };
    15 MeterStorage(of);
    16 CreateBasin { basin, config, request_key, holder };
    17 EnsureBasin { basin, config, holder };
    18 ReconfigureBasin { basin, change };
    19 DeleteBasin { basin };
    20 IssueToken { token, issuer };
    21 RevokeToken { id, last_administrator };
    190 RevokeTokenAlone { id, last_administrator };
    22 AppliedIndex { group };
    23 AwaitApplied { group, index };
    24 Leadership(order);
    110 ResolveForwarded(origin);
    111 QueryGroup { group, query };
    112 FollowerRead(read);
    26 Class { group, request };
    27 Probe { group, needs_all };
    40 Coordinator { group, request, holder };
    30 Produce(produce);
    75 Producers(request);
    60 Compaction(request);
    77 Backup(request);
    120 Restore(request);
    130 Consumer(request);
    100 Cluster(request);
    101 Replica(command);
});
choices!(GroupQuery {
    1 Statuses { streams, aborted_from };
    2 Storage(scope);
    3 Lineage;
    10 Claims { class, basin_id, names };
    11 Basin(id);
});
choices!(ClassRequest {
    1 CreateToken;
    2 Streams { basin_id, names };
    3 Storage(of);
    10 SetAside { former, created_ms };
});
fields!(FormerName { basin_id, basin, stream });
choices!(LeadershipCommand { 1 Drain(is_drained); 2 Transfer(group, to); 3 LackKafkaListener(is_lacking); });

/// Implements [`Wire`] for types that are never forwarded. A node refuses to decode them.
macro_rules! local_only {
    ($($type:ident),+) => {$(
        impl Wire for $type {
            fn put(&self, _: &mut Encoder) {}

            fn get(_: &mut Decoder<'_>) -> Result<Self, Malformed> {
                Err(Malformed)
            }
        }
    )+};
}

type SeqNums = std::ops::Range<u64>;

// Kafka clients connect to the leader, and the compactor runs on it. Only a node's own agent commands its shards.
local_only!(Produce, Cancellation, CompactionRequest, ScanResult, ReplicaCommand);

fields!(MarkLost { target, seq_nums, gone });
fields!(SeqNums { start, end });
fields!(ProducersRequest { target, topic_id, action });
choices!(ProducersAction {
    1 WriteMarker(marker);
    2 Check { producer, guard };
    3 Abort { producer, opened_before };
    4 Describe;
    5 CommitInDoubt { producer_id, first_offset };
});
fields!(Marker { producer, outcome, transaction_number });
fields!(ProducerEpoch { id, epoch });
choices!(TransactionOutcome { 1 Abort; 2 Commit; });
fields!(Guard { tail, is_version_2 });
fields!(ProducerStatus {
    producer,
    last_sequence,
    last_timestamp,
    has_marker,
    open_offset,
    is_in_doubt,
    last_transaction_number,
    started_s
});
fields!(BackupMessage { group, message, frames });
fields!(RestoreRequest { target, id, action });
choices!(RestoreAction {
    1 Begin(spec);
    2 Append { stream, is_encrypted, frames };
    3 Finish { stream, first_seq_num, end_seq_num, config };
    4 Protect { stream, key_rule, lease, epoch };
});
fields!(RestoreProgress { stream, tail, is_complete });
fields!(Origin { node, number, group, term });
fields!(StreamSpec { config, cipher });
fields!(SessionId { worker, number });
fields!(Read { target, create, start, clamp, may_follow, is_continuation, limits });
choices!(ReadStart { 1 SeqNum(seq_num); 2 Timestamp(timestamp); 3 TailOffset(offset); });
fields!(Follow { target, from_seq_num, limits });
fields!(Watch { streams, mode });
fields!(WatchedStream { target, tail_seq_num });
choices!(WatchMode { 1 Poll; 2 Wait; 3 Measure; 4 Replica; 5 Aborted { from_seq_num }; 6 WaitStable; });
fields!(StreamStatus {
    stream,
    config,
    cipher,
    trim_point,
    tail,
    stable_seq_num,
    aborted_end_seq_num,
    aborted,
    first_local,
    stored_bytes
});
fields!(AbortedList { ranges, pages });
fields!(AbortedRange { producer_id, first_offset, last_offset });
fields!(AbortedPage { offset, first_offset, last_offset, entry_index });
fields!(WholeFrames { from_seq_num, list, key_header });
choices!(LeaseRequest {
    1 Acquire { holder, duration, token };
    2 Renew { token, duration };
    3 Release { token };
    4 Inspect;
    5 Attempt { holder, duration, token };
    6 Abandon { token };
});
choices!(UsageScope { 1 BasinsAfter(basin); 2 Basin(basin); 3 Stream(target); });
choices!(LastAdministrator { 1 Protected; 2 Revocable; });

choices!(Reply {
    1 Appended(appended);
    110 NotAppended { complete_for_us };
    2 SessionOpened(stream, cipher);
    3 CipherMismatch(stream, cipher);
    4 Tail(tail);
    140 Located(stream, tail);
    50 Trimmed(trim_point);
    75 Producers(producers);
    5 Read(read);
    32 Watched(statuses);
    6 Stream(info, provision);
    7 StreamConfig(config);
    70 Layout(layout);
    8 Streams(streams, has_more);
    96 GroupStreams(streams, has_more);
    9 StorageUsage(stored);
    18 Lineage(status);
    10 Basin(info, provision);
    11 Lease(lease);
    12 LeaseHeld(lease);
    13 LeaseLost;
    213 LeaseAcquired(lease, token);
    14 Done;
    190 TokensRevoked(ids);
    15 Applied(index);
    16 Failed(failure);
    17 CreateToken(create_token);
    60 Compaction(result);
    77 Backup(response);
    40 Coordinator(response);
    120 Restoring(progress);
    130 Consumer(reply);
    100 Cluster(response);
});
fields!(ReadBatch { runs, records_count, metered_bytes, last, arrived_s });
fields!(StreamLayout { info, config, class, group, tail, stored_bytes, replicas, base, own });
fields!(SavedGroup { group, term, index, base_index, chunks });
fields!(ReplicaLag { id, is_leader, lag_entries });
fields!(StoredRange { start, end, disk_start, tier_end });
fields!(LeaseInfo { holder, duration, generation, expires_in_ms });
choices!(Provision { 1 Created; 2 Updated(losses); 3 Noop; });
fields!(Losses { shortens_retention, removes_cipher });
choices!(MeteredClass { 1 Native; 2 Express; 3 Standard; });
choices!(Failure { 1 Rejected(rejected); 2 Unavailable(unavailable); 3 Corrupt(what); 4 Redirect(elsewhere); });
choices!(Redirect { 1 Claimed(claim); 2 Unclaimed(group); 3 Vacant; 4 Pending; });
fields!(Claim { group, row, create_token });
choices!(Rejected {
    1 BasinNotFound(basin);
    2 StreamNotFound(basin, stream);
    3 BasinExists(basin);
    4 StreamExists(basin, stream);
    5 BasinDeleting(basin);
    6 StreamDeleting(basin, stream);
    7 TokenNotFound(id);
    8 TokenExists(id);
    9 TooManyTokens;
    10 TooManyBasins { basins_max };
    11 TokenNoLongerValid;
    12 LastAdministrator(id);
    13 FencingTokenMismatch(token);
    14 SeqNumMismatch(seq_num);
    15 Unwritten(tail);
    16 Invalid(reason);
    17 TooManyStreams;
    18 Kafka(code);
    19 PolicyNotFound(policy);
    20 PolicyInUse(policy);
    21 GrantRemoved;
    30 OutcomeUnknown;
    31 WriterConflict(reason);
    60 LeaseHeld(lease);
    61 WrongKey;
    70 IdempotencyKeyConflict;
    71 EpochMismatch(epoch);
    72 EpochRaiseDenied;
});
choices!(Unavailable {
    1 Busy { retry_after_ms };
    2 LogFull;
    3 Draining;
    4 Storage;
    5 SessionPoisoned;
    6 Conflict;
    7 NotLeader;
    8 LeaderUnreachable;
    9 TierBehind;
    10 TierUnreachable;
    11 TokensStale;
    12 TierTimeout;
    13 TooManyChanges { retry_after_ms };
    14 Halted(halt);
    15 Rewinding;
    16 EarlyBatch;
    17 TooManyKeys;
});
choices!(Halt {
    1 Superseded;
    2 Diverged;
});
numbers!(Holder(u32), FeatureLevel(u32));

fields!(Position { seq_num, timestamp });
choices!(PartitionAction { 1 Bind { binding, change, create, may_adopt }; 2 Unbind(topic_id); 3 Delete(topic_id); });
fields!(PartitionBinding { topic_id, revision, new_producer_id_min, is_adopted });
fields!(StreamChange { settings, revisions, is_default_age });
fields!(SettingRevisions { age, size, compaction, timestamps });
choices!(RetentionPolicy { 1 AgeSecs(secs); 2 Infinite; });
choices!(TimestampingMode { 1 ClientPrefer; 2 ClientRequire; 3 Arrival; });
numbers!(GroupId(u32), BasinId(u64), StreamId(u64), NodeId(u64), CreateToken(u64), TopicId(u128));
names!(BasinName, StreamName, FencingToken, TokenId, LeaseHolder);

impl Wire for Target {
    fn put(&self, out: &mut Encoder) {
        let Self { group, basin_id, basin, stream, stream_id, create_token, holder } = self;
        group.put(out);
        basin_id.put(out);
        basin.put(out);
        stream.put(out);
        stream_id.put(out);
        holder.put(out);
        if group.is_class_group() {
            create_token.put(out);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let group = GroupId::get(from)?;
        let basin_id = Wire::get(from)?;
        let basin = Wire::get(from)?;
        let stream = Wire::get(from)?;
        let stream_id = Wire::get(from)?;
        let holder = Wire::get(from)?;
        let create_token = if group.is_class_group() { Wire::get(from)? } else { CreateToken::default() };
        Ok(Self { group, basin_id, basin, stream, stream_id, create_token, holder })
    }
}

impl Wire for FollowerRead {
    fn put(&self, out: &mut Encoder) {
        self.min_index.put(out);
        self.op.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        if std::mem::replace(&mut from.is_in_follower_read, true) {
            return Err(Malformed);
        }
        Ok(Self { min_index: Wire::get(from)?, op: Wire::get(from)? })
    }
}

/// `claimed_by` is not encoded. Only listings use it, and `Reply::GroupStreams` carries it separately.
impl Wire for StreamInfo {
    fn put(&self, out: &mut Encoder) {
        let Self { name, created_at_ms, deleted_at_ms, cipher, claimed_by: _ } = self;
        name.put(out);
        created_at_ms.put(out);
        deleted_at_ms.put(out);
        cipher.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let name = Wire::get(from)?;
        let created_at_ms = Wire::get(from)?;
        let deleted_at_ms = Wire::get(from)?;
        let cipher = Wire::get(from)?;
        Ok(Self { name, created_at_ms, deleted_at_ms, cipher, claimed_by: None })
    }
}

impl<T: Wire> Wire for Patch<T> {
    fn put(&self, out: &mut Encoder) {
        match self {
            Self::Keep => drop(out.head.u8(0)),
            Self::Clear => drop(out.head.u8(1)),
            Self::Set(value) => {
                out.head.u8(2);
                value.put(out);
            }
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok(match from.head.u8()? {
            0 => Self::Keep,
            1 => Self::Clear,
            2 => Self::Set(T::get(from)?),
            _ => return Err(Malformed),
        })
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Encoder) {
        out.head.u8(u8::from(self.is_some()));
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        if bool::get(from)? { T::get(from).map(Some) } else { Ok(None) }
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut Encoder) {
        T::put(self, out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        T::get(from).map(Self::new)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Encoder) {
        out.head.u32(u32::try_from(self.len()).expect("a list holds at most one page"));
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        // Allocate as values are decoded, because the declared count is untrusted.
        (0..from.head.u32()?).map(|_| T::get(from)).collect()
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Encoder) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok((A::get(from)?, B::get(from)?))
    }
}

/// Implements [`Wire`] for types that the log's codec can already encode.
macro_rules! plain {
    ($($type:ty: |$value:ident, $out:ident| $put:expr, |$from:ident| $get:expr;)+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                let $value = self;
                let $out = &mut out.head;
                $put;
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                let $from = &mut from.head;
                $get
            }
        }
    )+};
}

plain! {
    u16: |value, w| w.u16(*value), |r| r.u16();
    u32: |value, w| w.u32(*value), |r| r.u32();
    u64: |value, w| w.u64(*value), |r| r.u64();
    i64: |value, w| w.u64(value.cast_unsigned()), |r| r.u64().map(u64::cast_signed);
    usize: |value, w| w.u64(*value as u64), |r| usize::try_from(r.u64()?).map_err(|_| Malformed);
    bool: |value, w| w.u8(u8::from(*value)), |r| match r.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed),
    };
    String: |value, w| w.bytes(value.as_bytes()), |r| r.str().map(ToOwned::to_owned);
    Arc<str>: |value, w| w.bytes(value.as_bytes()), |r| r.str().map(Into::into);
    // The node that received the request has already validated the prefix.
    NamePrefix: |value, w| w.bytes(AsRef::<str>::as_ref(value).as_bytes()), |r| {
        NamePrefix::of_stream(r.str()?).map_err(|_| Malformed)
    };
    PolicyRef: |value, w| w.bytes(value.to_string().as_bytes()), |r| r.str()?.parse().map_err(|_| Malformed);
    LeaseDuration: |value, w| w.u32(value.as_ms()), |r| {
        LeaseDuration::try_from(u64::from(r.u32()?)).map_err(|_| Malformed)
    };
    Epoch: |value, w| w.u64(value.get()), |r| Epoch::new(r.u64()?).ok_or(Malformed);
    Lease: |value, w| value.encode(w), |r| Lease::decode(r);
    Cipher: |value, w| put_cipher(w, Some(*value)), |r| get_cipher(r)?.ok_or(Malformed);
    StreamConfig: |value, w| put_stream_config(w, value), |r| get_stream_config(r);
    Arc<ResolvedStreamConfig>: |value, w| put_resolved_config(w, value), |r| get_resolved_config(r).map(Arc::new);
    ErrorCode: |value, w| w.u16(value.code().cast_unsigned()), |r| {
        ErrorCode::from_code(r.u16()?.cast_signed()).ok_or(Malformed)
    };
    BasinInfo: |value, w| put_basin(w, value), |r| get_basin(r);
    Arc<AccessToken>: |value, w| put_token(w, value), |r| get_token(r).map(Arc::new);
    CoordinatorRequest: |value, w| w.bytes(&value.encode()), |r| {
        CoordinatorRequest::decode(r.bytes()?).ok_or(Malformed)
    };
    CoordinatorResponse: |value, w| w.bytes(&value.encode()), |r| {
        CoordinatorResponse::decode(r.bytes()?).ok_or(Malformed)
    };
    ClusterRequest: |value, w| w.bytes(&value.encode()), |r| ClusterRequest::decode(r.bytes()?).map_err(|_| Malformed);
    ClusterResponse: |value, w| w.bytes(&value.encode()), |r| {
        ClusterResponse::decode(r.bytes()?).map_err(|_| Malformed)
    };
    PeerMessage: |value, w| w.bytes(&value.encode()), |r| PeerMessage::decode(r.bytes()?);
}

impl Wire for SnapshotMessage {
    fn put(&self, out: &mut Encoder) {
        PeerMessage::Snapshot(self.clone()).put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        if let PeerMessage::Snapshot(message) = PeerMessage::get(from)? { Ok(message) } else { Err(Malformed) }
    }
}

impl Wire for Bytes {
    fn put(&self, out: &mut Encoder) {
        out.head.u32(u32::try_from(self.len()).expect("records are a few MiB"));
        out.payload.push(self.clone());
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let len = from.head.u32()? as usize;
        if len > from.payload.len() {
            return Err(Malformed);
        }
        Ok(from.payload.split_to(len))
    }
}

impl Wire for GroupEnvelope {
    fn put(&self, out: &mut Encoder) {
        match self {
            Self::Replicas(messages) => {
                if messages.iter().all(|message| message.frames.is_empty()) {
                    out.head.u8(3).u32(u32::try_from(messages.len()).expect("a burst has few messages"));
                    for ReplicaMessage { group, message, frames: _ } in messages {
                        group.put(out);
                        message.put(out);
                    }
                } else if let [message] = &messages[..] {
                    out.head.u8(1);
                    message.put(out);
                } else {
                    out.head.u8(7);
                    messages.put(out);
                }
            }
            Self::Groups(messages) => {
                if let [message] = &messages[..] {
                    out.head.u8(2);
                    message.put(out);
                } else {
                    out.head.u8(5);
                    messages.put(out);
                }
            }
            Self::Heartbeats(heartbeats) => {
                out.head.u8(6);
                heartbeats.put(out);
            }
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok(match from.head.u8()? {
            1 => Self::Replicas(vec![Wire::get(from)?]),
            2 => Self::Groups(vec![Wire::get(from)?]),
            3 => {
                let without_frames = |(group, message)| ReplicaMessage { group, message, frames: Vec::new() };
                Self::Replicas(Vec::get(from)?.into_iter().map(without_frames).collect())
            }
            5 => Self::Groups(Wire::get(from)?),
            6 => Self::Heartbeats(Wire::get(from)?),
            7 => Self::Replicas(Wire::get(from)?),
            _ => return Err(Malformed),
        })
    }
}

impl Wire for ReplicaMessage {
    fn put(&self, out: &mut Encoder) {
        self.group.put(out);
        self.message.put(out);
        out.head.u32(u32::try_from(self.frames_bytes()).expect("frames are a few MiB"));
        out.payload.extend_from_slice(&self.frames);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let (group, message) = Wire::get(from)?;
        Ok(Self { group, message, frames: vec![Wire::get(from)?] })
    }
}

impl Wire for ShardHeartbeat {
    fn put(&self, out: &mut Encoder) {
        self.encode(&mut out.head);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Self::decode(&mut from.head)
    }
}

#[cfg(test)]
#[path = "peer_codec_tests.rs"]
mod tests;
