//! The rule that a limit which a client omits never removes records.
//!
//! A PUT replaces the whole configuration of a stream, and an omitted field gets the basin's default. S2's SDKs send
//! such a PUT merely to make sure that a stream exists. A stream therefore keeps its current value of an omitted limit
//! if the default is stricter.

use crate::config::{ResolvedStreamConfig, StreamConfig};

/// The fields that can remove records or streams, and that a request has left unset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OmittedLimits(pub u8);

impl OmittedLimits {
    /// A request that names every limit.
    pub const NONE: Self = Self(0);

    /// Returns the limits that `config` leaves unset.
    #[must_use]
    pub fn of(config: &StreamConfig) -> Self {
        let bit_if = |is_omitted: bool, bit: u8| if is_omitted { bit } else { 0 };
        Self(
            bit_if(config.retention.is_none(), AGE)
                | bit_if(config.retention_bytes.is_none(), SIZE)
                | bit_if(config.delete_on_empty_min_age_secs.is_none(), DELETE_ON_EMPTY)
                | bit_if(config.compaction.is_none(), COMPACTION),
        )
    }

    /// Relaxes the omitted limits of `new`, so that they remove nothing that `current` keeps.
    pub fn keep_records(self, current: &ResolvedStreamConfig, new: &mut ResolvedStreamConfig) {
        let larger = |a: Option<u64>, b: Option<u64>| a.zip(b).map(|(a, b)| a.max(b));
        if self.has(AGE) {
            new.retention_age_secs = larger(current.retention_age_secs, new.retention_age_secs);
        }
        if self.has(SIZE) {
            new.retention_bytes = larger(current.retention_bytes, new.retention_bytes);
        }
        if self.has(DELETE_ON_EMPTY) {
            let age = |config: &ResolvedStreamConfig| Some(config.delete_on_empty_min_age_secs).filter(|age| *age > 0);
            new.delete_on_empty_min_age_secs = larger(age(current), age(new)).unwrap_or(0);
        }
        // Other settings of compaction, such as another key, could remove other records.
        if self.has(COMPACTION) && new.compaction.is_some() {
            new.compaction.clone_from(&current.compaction);
        }
    }

    /// Returns the names that the fields have in the HTTP API.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [
            (AGE, "retention_policy"),
            (SIZE, "retention_bytes"),
            (DELETE_ON_EMPTY, "delete_on_empty"),
            (COMPACTION, "compaction"),
        ];
        all.into_iter().filter(move |(bit, _)| self.has(*bit)).map(|(_, name)| name)
    }

    const fn has(self, bit: u8) -> bool {
        self.0 & bit != 0
    }
}

// Peers exchange these bits.
const AGE: u8 = 1;
const SIZE: u8 = 2;
const DELETE_ON_EMPTY: u8 = 4;
const COMPACTION: u8 = 8;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::RetentionPolicy;

    fn limited_to(limit: u64) -> StreamConfig {
        StreamConfig {
            retention: Some(RetentionPolicy::AgeSecs(limit)),
            retention_bytes: Some(limit),
            delete_on_empty_min_age_secs: Some(limit),
            compaction: Some(Arc::default()),
            ..StreamConfig::default()
        }
    }

    fn unlimited() -> StreamConfig {
        StreamConfig { retention: Some(RetentionPolicy::Infinite), ..StreamConfig::default() }
    }

    fn resolved(config: &StreamConfig) -> ResolvedStreamConfig {
        config.resolve(&StreamConfig::default())
    }

    fn put(current: &StreamConfig, request: &StreamConfig, defaults: &StreamConfig) -> ResolvedStreamConfig {
        let mut new = request.resolve(defaults);
        OmittedLimits::of(request).keep_records(&resolved(current), &mut new);
        new
    }

    #[test]
    fn an_omitted_limit_gets_the_more_generous_of_its_value_and_the_default() {
        let nothing = StreamConfig::default();
        for (strict, generous) in [(limited_to(5), limited_to(9)), (limited_to(5), unlimited())] {
            assert_eq!(put(&generous, &nothing, &strict), resolved(&generous));
            assert_eq!(put(&strict, &nothing, &generous), resolved(&generous));
        }
    }

    #[test]
    fn a_named_limit_applies() {
        assert_eq!(put(&unlimited(), &limited_to(5), &limited_to(9)), resolved(&limited_to(5)));
    }
}
