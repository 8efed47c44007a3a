//! The values of the rows of groups, members and offsets. They are protobuf messages, whose tags must never change.
//!
//! See docs/contributors/formats.md.

use bytes::Bytes;
use model::SecretHash;
use model::grant::GrantId;
use model::kafka::ErrorCode;
use prost::Message;

use super::request::{MemberAuthority, Protocol};

/// The stored state of a group. Both phases of a rebalance are stored alike, because a failover restarts a rebalance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum StoredState {
    Empty = 0,
    Rebalancing = 1,
    Stable = 2,
    Dead = 3,
}

/// A group. Clients can list and describe a group only if it has this row.
#[derive(Clone, PartialEq, Message)]
pub(super) struct GroupRow {
    /// A [`StoredState`].
    #[prost(int32, tag = "1")]
    pub(super) state: i32,
    /// The highest generation that any client may have seen, or the group epoch.
    #[prost(int32, tag = "2")]
    pub(super) generation: i32,
    #[prost(string, tag = "3")]
    pub(super) protocol_type: String,
    #[prost(string, optional, tag = "4")]
    pub(super) protocol_name: Option<String>,
    #[prost(string, tag = "5")]
    pub(super) leader: String,
    /// The Unix time in milliseconds at which the group was created or last became empty.
    #[prost(uint64, tag = "6")]
    pub(super) emptied_at_ms: u64,
    /// False for a classic group.
    #[prost(bool, tag = "7")]
    pub(super) uses_consumer_protocol: bool,
    /// The Raft term in which the row was written. Versions before 0.5.0 omit it.
    #[prost(uint64, optional, tag = "8")]
    pub(super) term: Option<u64>,
}

/// A member of a classic group that has received an assignment, or any member of a group of the `consumer` protocol.
#[derive(Clone, PartialEq, Message)]
pub(super) struct MemberRow {
    #[prost(string, optional, tag = "1")]
    pub(super) instance_id: Option<String>,
    #[prost(string, tag = "2")]
    pub(super) client_id: String,
    #[prost(string, tag = "3")]
    pub(super) client_host: String,
    #[prost(uint32, tag = "4")]
    pub(super) session_timeout_ms: u32,
    #[prost(uint32, tag = "5")]
    pub(super) rebalance_timeout_ms: u32,
    /// The protocol of the assignment. The member's other protocols are not stored.
    #[prost(string, tag = "6")]
    pub(super) protocol_name: String,
    #[prost(bytes = "bytes", tag = "7")]
    pub(super) metadata: Bytes,
    #[prost(bytes = "bytes", tag = "8")]
    pub(super) assignment: Bytes,
    /// All protocols of a classic member, if a group of the `consumer` protocol wrote the row. They replace tags 6 and
    /// 7.
    #[prost(message, repeated, tag = "9")]
    pub(super) protocols: Vec<ProtocolRow>,
    /// Present if a group of the `consumer` protocol wrote the row.
    #[prost(message, optional, tag = "10")]
    pub(super) consumer: Option<ConsumerRow>,
    /// The hash of the secret of the member's access token.
    #[prost(bytes = "vec", optional, tag = "11")]
    pub(super) token_secret_hash: Option<Vec<u8>>,
    /// The ID of the stored grant that admits a member without an access token.
    #[prost(fixed64, optional, tag = "12")]
    pub(super) grant_id: Option<u64>,
}

impl MemberRow {
    /// Returns a row that has only an authority.
    pub(super) fn of_authority(authority: Option<MemberAuthority>) -> Self {
        match authority {
            None => Self::default(),
            Some(MemberAuthority::Token(hash)) => Self { token_secret_hash: Some(hash.0.to_vec()), ..Self::default() },
            Some(MemberAuthority::Grant(id)) => Self { grant_id: Some(id.0), ..Self::default() },
        }
    }

    /// Returns the member's authority, if it has one that can be revoked.
    pub(super) fn authority(&self) -> Option<MemberAuthority> {
        let token = || Some(MemberAuthority::Token(SecretHash(self.token_secret_hash.as_deref()?.try_into().ok()?)));
        self.grant_id.map(|id| MemberAuthority::Grant(GrantId(id))).or_else(token)
    }
}

/// An assignment protocol of a classic member.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ProtocolRow {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) metadata: Bytes,
}

/// The state of a member in a group of the `consumer` protocol.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ConsumerRow {
    #[prost(sint32, tag = "1")]
    pub(super) epoch: i32,
    #[prost(sint32, tag = "2")]
    pub(super) previous_epoch: i32,
    #[prost(string, optional, tag = "3")]
    pub(super) rack_id: Option<String>,
    /// Empty if the member has no preference.
    #[prost(string, tag = "4")]
    pub(super) assignor: String,
    #[prost(string, repeated, tag = "5")]
    pub(super) topic_names: Vec<String>,
    #[prost(string, optional, tag = "6")]
    pub(super) regex: Option<String>,
    #[prost(fixed64, tag = "7")]
    pub(super) token_hash: u64,
    #[prost(message, repeated, tag = "8")]
    pub(super) assigned: Vec<HeldPartitionsRow>,
    #[prost(message, repeated, tag = "9")]
    pub(super) revoking: Vec<HeldPartitionsRow>,
}

/// The partitions that a member holds in one topic.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HeldPartitionsRow {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) topic_id: Vec<u8>,
    #[prost(uint32, repeated, tag = "2")]
    pub(super) indexes: Vec<u32>,
    /// For each index, the member epoch in which the member received the partition.
    #[prost(sint32, repeated, tag = "3")]
    pub(super) epochs: Vec<i32>,
}

/// A committed offset.
#[derive(Clone, PartialEq, Message)]
pub(super) struct OffsetRow {
    #[prost(fixed64, tag = "1")]
    pub(super) topic_id_high: u64,
    #[prost(fixed64, tag = "2")]
    pub(super) topic_id_low: u64,
    #[prost(sint64, tag = "3")]
    pub(super) offset: i64,
    #[prost(sint32, tag = "4")]
    pub(super) leader_epoch: i32,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) metadata: Bytes,
    /// The Unix time of the commit in milliseconds.
    #[prost(uint64, tag = "6")]
    pub(super) committed_at_ms: u64,
    /// The retention that the client requested, in milliseconds.
    #[prost(uint64, optional, tag = "7")]
    pub(super) retention_ms: Option<u64>,
    /// A pending offset replaces this one only if its rank is higher. It is 0, and so not stored, without transactions.
    #[prost(uint64, tag = "8")]
    pub(super) rank: u64,
}

/// An offset that was committed in an open transaction.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PendingOffsetRow {
    #[prost(message, required, tag = "1")]
    pub(super) offset: OffsetRow,
    /// The Raft term in which the row was written.
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
}

/// A producer's open transaction in a group.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TransactionRow {
    /// The producer's epoch.
    #[prost(uint32, tag = "1")]
    pub(super) epoch: u32,
    /// Markers up to this number belong to earlier transactions.
    #[prost(uint64, tag = "2")]
    pub(super) last_transaction_number: u64,
    /// The Raft term in which the row was created.
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
    /// The partitions that have received a pending offset, each as in a row's key.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(super) partitions: Vec<Bytes>,
    /// An upper bound on the bytes that the marker writes for the pending offsets.
    #[prost(uint64, tag = "5")]
    pub(super) write_bytes: u64,
}

/// The error for a row that this version cannot read. Such a row is never changed or removed on its own.
pub(super) const UNREADABLE: ErrorCode = ErrorCode::UnknownServerError;

impl GroupRow {
    pub(super) fn stored_state(&self) -> Result<StoredState, ErrorCode> {
        StoredState::try_from(self.state).map_err(|_| UNREADABLE)
    }
}

impl From<&Protocol> for ProtocolRow {
    fn from(protocol: &Protocol) -> Self {
        Self { name: protocol.name.clone(), metadata: protocol.metadata.clone() }
    }
}

impl From<ProtocolRow> for Protocol {
    fn from(row: ProtocolRow) -> Self {
        Self { name: row.name, metadata: row.metadata }
    }
}

pub(super) fn decode<T: Message + Default>(value: Bytes) -> Result<T, ErrorCode> {
    T::decode(value).map_err(|_| UNREADABLE)
}

pub(super) fn encode(row: &impl Message) -> Bytes {
    row.encode_to_vec().into()
}
