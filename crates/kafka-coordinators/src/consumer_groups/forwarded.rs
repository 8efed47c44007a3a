//! The encoding of the group requests that nodes forward, other than reads of rows, and of all their responses.

use bytes::{Buf as _, BufMut as _};
use model::BasinId;
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};
use serde::{Deserialize, Serialize};

use super::key::{GroupKey, TopicPartition};
use super::request::{CommitRequest, CommittedOffset, GroupOp, GroupRequest};
use super::response::{
    ConsumerGroupDescription, GroupDescription, GroupListing, GroupResponse, GroupTransaction, Page,
};
use crate::serde_remote::error_code;

impl GroupRequest {
    /// Encodes `WriteMarker`. The result is empty for other requests.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Self::WriteMarker(key, Marker { producer, outcome, transaction_number }) = self {
            out.put_u64_le(producer.id);
            out.put_u16_le(producer.epoch);
            out.put_u8((*outcome == TransactionOutcome::Commit).into());
            out.put_u64_le(*transaction_number);
            out.put_u64_le(key.basin().0);
            out.put_slice(key.id().as_bytes());
        }
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let producer = ProducerEpoch { id: bytes.try_get_u64_le().ok()?, epoch: bytes.try_get_u16_le().ok()? };
        let outcomes = [TransactionOutcome::Abort, TransactionOutcome::Commit];
        let outcome = *outcomes.get(usize::from(bytes.try_get_u8().ok()?))?;
        let marker = Marker { producer, outcome, transaction_number: bytes.try_get_u64_le().ok()? };
        let basin = BasinId(bytes.try_get_u64_le().ok()?);
        Some(Self::WriteMarker(GroupKey::new(basin, str::from_utf8(bytes).ok()?).ok()?, marker))
    }
}

/// An operation of the admin API in postcard encoding, which numbers variants and fields by position.
#[derive(Serialize, Deserialize)]
enum ForwardedOp {
    Commit(CommitRequest),
    FetchAllOffsets(Option<TopicPartition>),
    DeleteOffsets(Vec<TopicPartition>),
    Describe,
    Delete,
}

impl GroupOp {
    /// Returns true for the operations that the admin API sends from any node to the coordinator.
    pub(crate) const fn may_be_forwarded(&self) -> bool {
        matches!(
            self,
            Self::Commit(_) | Self::FetchAllOffsets { .. } | Self::DeleteOffsets(_) | Self::Describe | Self::Delete
        )
    }

    /// Appends the operation and its group to `out`. Appends nothing if the operation must not be forwarded.
    pub(crate) fn encode(&self, key: &GroupKey, mut out: Vec<u8>) -> Vec<u8> {
        let op = match self {
            Self::Commit(request) => ForwardedOp::Commit(request.clone()),
            Self::FetchAllOffsets { after } => ForwardedOp::FetchAllOffsets(after.clone()),
            Self::DeleteOffsets(partitions) => ForwardedOp::DeleteOffsets(partitions.clone()),
            Self::Describe => ForwardedOp::Describe,
            Self::Delete => ForwardedOp::Delete,
            Self::Join(_)
            | Self::Sync(_)
            | Self::Heartbeat(_)
            | Self::Leave(_)
            | Self::ConsumerHeartbeat(_)
            | Self::CheckMember(_)
            | Self::CommitInTransaction(_)
            | Self::FetchOffsets(_) => return out,
        };
        postcard::to_extend(&(key, op), &mut out).map(|()| out).unwrap_or_default()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<GroupRequest> {
        let (key, op) = postcard::from_bytes(bytes).ok()?;
        let op = match op {
            ForwardedOp::Commit(request) => Self::Commit(request),
            ForwardedOp::FetchAllOffsets(after) => Self::FetchAllOffsets { after },
            ForwardedOp::DeleteOffsets(partitions) => Self::DeleteOffsets(partitions),
            ForwardedOp::Describe => Self::Describe,
            ForwardedOp::Delete => Self::Delete,
        };
        Some(GroupRequest::Group(key, op))
    }
}

/// A response in postcard encoding, which numbers variants and fields by position.
#[derive(Serialize, Deserialize)]
enum ForwardedResponse {
    /// UNKNOWN_SERVER_ERROR, which is the only way in which a marker fails.
    Failed,
    Done,
    Refused(ForwardedCode),
    Offsets(Page<CommittedOffset>, Vec<TopicPartition>),
    Described(GroupDescription),
    DescribedConsumerGroup(ConsumerGroupDescription),
    Groups(Page<GroupListing>),
    PerItem(Vec<ForwardedCode>),
    Transactions(Page<GroupTransaction>),
}

#[derive(Serialize, Deserialize)]
struct ForwardedCode(#[serde(with = "error_code")] ErrorCode);

impl GroupResponse {
    /// Encodes the response to a forwarded request.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let response = match self.clone() {
            Self::Done => ForwardedResponse::Done,
            Self::Failed(code) if code != ErrorCode::UnknownServerError => {
                ForwardedResponse::Refused(ForwardedCode(code))
            }
            Self::PerItem(codes) => ForwardedResponse::PerItem(codes.into_iter().map(ForwardedCode).collect()),
            Self::Offsets { page, unstable } => ForwardedResponse::Offsets(page, unstable),
            Self::Described(group) => ForwardedResponse::Described(group),
            Self::DescribedConsumerGroup(group) => ForwardedResponse::DescribedConsumerGroup(group),
            Self::Groups(page) => ForwardedResponse::Groups(page),
            Self::Transactions(page) => ForwardedResponse::Transactions(page),
            Self::Failed(_)
            | Self::MemberIdRequired(_)
            | Self::Joined(_)
            | Self::Synced(_)
            | Self::Reconciled(_)
            | Self::TopicsRequired(_)
            | Self::Unverified(_)
            | Self::MemberTokens(_) => ForwardedResponse::Failed,
        };
        postcard::to_vec(&response).expect("postcard supports all field types")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(match postcard::from_bytes(bytes).ok()? {
            ForwardedResponse::Failed => Self::Failed(ErrorCode::UnknownServerError),
            ForwardedResponse::Done => Self::Done,
            ForwardedResponse::Refused(code) => Self::Failed(code.0),
            ForwardedResponse::PerItem(codes) => Self::PerItem(codes.into_iter().map(|code| code.0).collect()),
            ForwardedResponse::Offsets(page, unstable) => Self::Offsets { page, unstable },
            ForwardedResponse::Described(group) => Self::Described(group),
            ForwardedResponse::DescribedConsumerGroup(group) => Self::DescribedConsumerGroup(group),
            ForwardedResponse::Groups(page) => Self::Groups(page),
            ForwardedResponse::Transactions(page) => Self::Transactions(page),
        })
    }
}
