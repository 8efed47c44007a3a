//! The identity of a transactional producer, and the keys of its rows. See docs/contributors/formats.md.

use std::sync::Arc;

use bytes::Bytes;
use model::BasinId;
use model::kafka::ErrorCode;
use registry::store::RowKind;
use serde::{Deserialize, Serialize};

use super::limits::TRANSACTIONAL_ID_BYTES_MAX;
use crate::serde_remote::BasinIdDef;

/// A transactional ID and its basin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "ForwardedKey", try_from = "ForwardedKey")]
pub struct TransactionKey {
    basin: BasinId,
    id: Arc<str>,
}

impl TransactionKey {
    /// Returns the key of a transactional ID.
    ///
    /// # Errors
    ///
    /// `INVALID_REQUEST` if the ID is empty or too long.
    pub fn new(basin: BasinId, id: &str) -> Result<Self, ErrorCode> {
        if id.is_empty() || id.len() > TRANSACTIONAL_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        Ok(Self { basin, id: id.into() })
    }

    /// Returns the basin of the producer.
    #[must_use]
    pub const fn basin(&self) -> BasinId {
        self.basin
    }

    /// Returns the transactional ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the key of this ID's row of one kind.
    pub(super) fn row(&self, kind: RowKind) -> Bytes {
        [&kind.prefix(self.basin)[..], self.id.as_bytes()].concat().into()
    }

    /// Parses the key of a row of either kind.
    pub(super) fn of_row(key: &[u8]) -> Option<Self> {
        let (basin, id) = key.get(1..)?.split_first_chunk()?;
        Self::new(BasinId(u64::from_be_bytes(*basin)), str::from_utf8(id).ok()?).ok()
    }
}

#[derive(Serialize, Deserialize)]
struct ForwardedKey(#[serde(with = "BasinIdDef")] BasinId, String);

impl From<TransactionKey> for ForwardedKey {
    fn from(key: TransactionKey) -> Self {
        Self(key.basin, key.id().to_owned())
    }
}

impl TryFrom<ForwardedKey> for TransactionKey {
    type Error = ErrorCode;

    fn try_from(ForwardedKey(basin, id): ForwardedKey) -> Result<Self, ErrorCode> {
        Self::new(basin, &id)
    }
}
