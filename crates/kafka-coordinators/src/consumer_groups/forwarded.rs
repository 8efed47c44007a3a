//! The encoding of the only group request that nodes forward, the marker of a transaction, and of its response.

use bytes::{Buf as _, BufMut as _};
use model::BasinId;
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};

use super::key::GroupKey;
use super::request::GroupRequest;
use super::response::GroupResponse;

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

impl GroupResponse {
    /// Encodes the response to `WriteMarker`. The sender retries after any failure, so it needs no error code.
    pub(crate) fn encode(&self) -> Vec<u8> {
        vec![(*self == Self::Done).into()]
    }

    pub(crate) const fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0] => Some(Self::Failed(ErrorCode::UnknownServerError)),
            [1] => Some(Self::Done),
            _ => None,
        }
    }
}
