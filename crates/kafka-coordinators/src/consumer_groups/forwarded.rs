//! The encoding of the marker of a transaction, and of the responses to the group requests that nodes forward.

use bytes::{Buf as _, BufMut as _};
use model::BasinId;
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};
use serde::{Deserialize, Serialize};

use super::key::{GroupKey, TopicPartition};
use super::request::{CommittedOffset, GroupRequest};
use super::response::{ConsumerGroupDescription, GroupDescription, GroupListing, GroupResponse, Page};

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

/// A response in postcard encoding, which numbers variants and fields by position. Version 0.4.0 knows the first two.
#[derive(Serialize, Deserialize)]
enum ForwardedResponse {
    /// The sender retries after any other failure, so it needs no error code.
    Failed,
    Done,
    NotFound,
    Offsets(Page<CommittedOffset>, Vec<TopicPartition>),
    Described(GroupDescription),
    DescribedConsumerGroup(ConsumerGroupDescription),
    Groups(Page<GroupListing>),
}

impl GroupResponse {
    /// Encodes the response to `WriteMarker` or `ReadReplica`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let response = match self.clone() {
            Self::Done => ForwardedResponse::Done,
            Self::Failed(ErrorCode::GroupIdNotFound) => ForwardedResponse::NotFound,
            Self::Offsets { page, unstable } => ForwardedResponse::Offsets(page, unstable),
            Self::Described(group) => ForwardedResponse::Described(group),
            Self::DescribedConsumerGroup(group) => ForwardedResponse::DescribedConsumerGroup(group),
            Self::Groups(page) => ForwardedResponse::Groups(page),
            Self::Failed(_)
            | Self::PerItem(_)
            | Self::MemberIdRequired(_)
            | Self::Joined(_)
            | Self::Synced(_)
            | Self::Reconciled(_)
            | Self::TopicsRequired(_)
            | Self::Unverified(_)
            | Self::MemberTokens(_) => ForwardedResponse::Failed,
        };
        postcard::to_allocvec(&response).expect("postcard supports all field types")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(match postcard::from_bytes(bytes).ok()? {
            ForwardedResponse::Failed => Self::Failed(ErrorCode::UnknownServerError),
            ForwardedResponse::Done => Self::Done,
            ForwardedResponse::NotFound => Self::Failed(ErrorCode::GroupIdNotFound),
            ForwardedResponse::Offsets(page, unstable) => Self::Offsets { page, unstable },
            ForwardedResponse::Described(group) => Self::Described(group),
            ForwardedResponse::DescribedConsumerGroup(group) => Self::DescribedConsumerGroup(group),
            ForwardedResponse::Groups(page) => Self::Groups(page),
        })
    }
}
