//! Holders: the parties among which a pool is shared.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::placement::BasinId;
use crate::principal::{APPLICATION, Principal};

/// The party whose share of a pool something counts towards. The values are stored, so they must never change.
///
/// It is a hash, so that every request and stream can carry it. Two principals with the same hash have one share
/// together. Permissions never depend on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder(pub u32);

impl Holder {
    /// A client without a credential, the server itself, or the unknown creator of data of version 0.5.0.
    pub const ANONYMOUS: Self = Self(0);
    /// The root token, and every other token with full permissions.
    pub const ROOT: Self = Self(1);

    /// Returns the holder that stands for a principal. All tokens that one application signs have the same.
    #[must_use]
    pub fn of_principal(principal: &Principal) -> Self {
        let name = principal.as_str();
        let application = name.split_once('/').filter(|_| name.starts_with(APPLICATION));
        Self::named(application.map_or(name, |(application, _)| application))
    }

    /// Returns the holder that has exactly this name. No client has the one of a single user of an application.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::of_name(name.as_bytes(), PRINCIPAL_SEED)
    }

    /// Returns false for root and for anonymous clients, which only the size of a pool limits.
    #[must_use]
    pub const fn has_share(self) -> bool {
        self.0 > Self::ROOT.0
    }

    /// Returns this holder, or one that stands for `basin` if it is anonymous. That separates tenants without tokens.
    #[must_use]
    pub fn or_basin(self, basin: BasinId) -> Self {
        if self == Self::ANONYMOUS { Self::of_basin(basin) } else { self }
    }

    /// Like [`Self::or_basin`], but replaces root too.
    #[must_use]
    pub fn principal_or_basin(self, basin: BasinId) -> Self {
        if self.has_share() { self } else { Self::of_basin(basin) }
    }

    /// Returns the holder of something of this holder after `writer` has changed it.
    ///
    /// A principal takes it over, because its change was checked against its own share. Root and the server do not, so
    /// that their maintenance frees no principal's share.
    #[must_use]
    pub fn after_change_by(self, writer: Self) -> Self {
        if writer.has_share() || self == Self::ANONYMOUS { writer } else { self }
    }

    fn of_basin(basin: BasinId) -> Self {
        Self::of_name(&basin.0.to_le_bytes(), BASIN_SEED)
    }

    fn of_name(name: &[u8], seed: u64) -> Self {
        let hash = u32::try_from(xxh3_64_with_seed(name, seed) >> 32).expect("shifted to 32 bits");
        Self(hash.max(Self::ROOT.0 + 1))
    }
}

const PRINCIPAL_SEED: u64 = 0;
const BASIN_SEED: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(principal: &str) -> Holder {
        Holder::of_principal(&principal.parse().expect("valid"))
    }

    #[test]
    fn the_tokens_of_an_application_have_one_holder() {
        assert_eq!(holder("app:chat/alice"), holder("app:chat/bob"));
        assert_ne!(holder("app:chat/alice"), holder("app:game/alice"));
        assert_ne!(holder("team/alice"), holder("team/bob"));
    }

    #[test]
    fn only_a_principal_takes_over_what_another_holder_has() {
        let writers = [holder("b"), Holder::ROOT, Holder::ANONYMOUS];
        assert_eq!(writers.map(|writer| holder("a").after_change_by(writer)), ["b", "a", "a"].map(holder));
        assert_eq!(writers.map(|writer| Holder::ANONYMOUS.after_change_by(writer)), writers);
    }
}
