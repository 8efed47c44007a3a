//! The rows of rate limits that are set at run time, one for each principal or basin (docs/contributors/formats.md).
//!
//! A basin's row has its name instead of its ID, so that a tenant cannot escape a limit by recreating the basin.

use bytes::Bytes;
use model::Pool;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::refusal::{RefusalReason, RegistryRefusal};
use super::rows::key;
use crate::store::{NO_BASIN, RowKind, RowStore, has_room};

/// The maximum number of principals and basins with limits of their own. Further ones are refused.
pub const LIMITS_MAX: usize = 4096;

/// A principal or basin that can have limits of its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LimitSubject {
    /// The principal with this name.
    Principal(String),
    /// The basin with this name.
    Basin(String),
}

/// The limits of one subject on each node. 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct StoredLimits {
    /// Batches per second.
    #[prost(uint64, tag = "1")]
    pub appends_per_second: u64,
    /// Metered bytes of batches per second.
    #[prost(uint64, tag = "2")]
    pub bytes_per_second: u64,
    /// The burst size of both rates, in milliseconds of refill.
    #[prost(uint64, tag = "3")]
    pub burst_ms: u64,
    /// Open sessions.
    #[prost(uint64, tag = "4")]
    pub sessions: u64,
}

impl LimitSubject {
    /// Decodes the suffix of a row's key.
    pub(super) fn of_key_suffix(suffix: &[u8]) -> Option<Self> {
        let (tag, name) = suffix.split_first()?;
        let name = str::from_utf8(name).ok()?.to_owned();
        match *tag {
            PRINCIPAL_TAG => Some(Self::Principal(name)),
            BASIN_TAG => Some(Self::Basin(name)),
            _ => None,
        }
    }

    fn key(&self) -> Bytes {
        let (tag, name) = match self {
            Self::Principal(name) => (PRINCIPAL_TAG, name),
            Self::Basin(name) => (BASIN_TAG, name),
        };
        key(RowKind::RateLimit, NO_BASIN, &[&[tag][..], name.as_bytes()].concat())
    }
}

/// Replaces the limits of a subject, or removes them.
pub(super) fn set(
    store: &mut dyn RowStore,
    subject: &LimitSubject,
    limits: Option<StoredLimits>,
) -> Result<(), RegistryRefusal> {
    let key = subject.key();
    let Some(limits) = limits else {
        store.remove(key);
        return Ok(());
    };
    let is_new = store.get(&key).is_none();
    if is_new && !has_room(store, Pool::RateLimits, RowKind::RateLimit, LIMITS_MAX) {
        let message = format!(
            "limit of {LIMITS_MAX} principals and basins with rate limits reached, or this principal's share of it; \
             remove unused limits"
        );
        return Err(RegistryRefusal::new(RefusalReason::NotAllowed, message));
    }
    store.put(key, limits.encode_to_vec().into());
    Ok(())
}

const PRINCIPAL_TAG: u8 = 1;
const BASIN_TAG: u8 = 2;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn at_the_bound_limits_can_still_be_changed_and_removed() {
        let subject = |n: usize| LimitSubject::Principal(format!("p{n}"));
        let mut rows: BTreeMap<Bytes, Bytes> = (0..LIMITS_MAX).map(|n| (subject(n).key(), Bytes::new())).collect();
        let limits = Some(StoredLimits { sessions: 1, ..StoredLimits::default() });
        assert!(set(&mut rows, &subject(LIMITS_MAX), limits).is_err());
        assert!(set(&mut rows, &subject(0), limits).is_ok());
        assert!(set(&mut rows, &subject(0), None).is_ok());
        assert!(set(&mut rows, &subject(LIMITS_MAX), limits).is_ok());
    }
}
