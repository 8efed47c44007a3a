//! Name claims, which route requests to streams of the Standard and Express storage classes
//! (docs/contributors/design/tier.md#storage-classes).
//!
//! Such a stream lives in a shard of its class, together with its configuration and records. The group that owns the
//! stream's slot holds a *claim* on the name: a row that reserves the name and points to the class shard.
//!
//! Each claim carries a create token issued by the class, and the class creates at most one stream per token. Every
//! stream therefore has a claim, and a claim can be deleted once its token is spent and its stream does not exist.
//!
//! A new claim is *pending*: its group keeps the token until the claim is in the tier, and then makes it *ready*.
//! A restore from the tier therefore finds the claim of every stream.

use crate::config::{MeteredClass, ResolvedStreamConfig, StreamConfig};
use crate::limits::STORAGE_CLASS_BYTES_MAX;
use crate::placement::{GroupId, Slot, StreamId};

/// Maximum number of shards per storage class.
pub const CLASS_SHARDS_MAX: u8 = 9;

/// A claim, as returned by the group that owns the stream name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// Group of the class shard that holds the stream.
    pub group: GroupId,
    /// ID of the claim's row. A claim is deleted by ID, like a stream.
    pub row: StreamId,
    /// Token to present to the class shard.
    pub create_token: CreateToken,
}

/// Authorizes a class shard to create one stream. Tokens are unique: the high bits hold the owner's term and the low
/// bits a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct CreateToken(pub u64);

/// The reply of a group that does not hold the requested stream. The request had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirect {
    /// A storage class has claimed the name.
    Claimed(Claim),
    /// A storage class has claimed the name, but the claim may not be in the tier yet.
    Pending,
    /// The name is free, and the stream to create belongs to the class with this first group.
    Unclaimed(GroupId),
    /// Returned by a class shard: the stream does not exist, and the shard will never create it for this token.
    Vacant,
}

impl CreateToken {
    /// Returns the first token that the owner of `term` issues.
    #[must_use]
    pub const fn first(term: u64) -> Self {
        Self(term << COUNT_BITS)
    }

    /// Returns the term of the owner that issued this token.
    #[must_use]
    pub const fn term(self) -> u64 {
        self.0 >> COUNT_BITS
    }
}

impl GroupId {
    /// First group of the Express class. Each shard of a class has one group, with the shard number in the second byte
    /// of the ID.
    pub const EXPRESS: Self = Self(0x8000_0001);
    /// First group of the Standard class.
    pub const STANDARD: Self = Self(0x8000_0002);

    /// Returns the first group of `class`, or `None` for the native class, whose streams are placed by slot.
    #[must_use]
    pub const fn for_class(class: MeteredClass) -> Option<Self> {
        match class {
            MeteredClass::Native => None,
            MeteredClass::Express => Some(Self::EXPRESS),
            MeteredClass::Standard => Some(Self::STANDARD),
        }
    }

    /// Returns the group with this [name](GroupId::class_name).
    #[must_use]
    pub fn from_class_name(name: &str) -> Option<Self> {
        let mut all = [Self::EXPRESS, Self::STANDARD].into_iter().flat_map(|first| first.shards(CLASS_SHARDS_MAX));
        all.find(|group| group.class_name() == Some(name))
    }

    /// Returns the groups of the first `count` shards of this group's class.
    pub fn shards(self, count: u8) -> impl Iterator<Item = Self> {
        (0..count).map(move |number| self.with_number(number))
    }

    /// Returns the number of shards that a class needs in order to include all of `groups`.
    #[must_use]
    pub fn shards_count(groups: impl IntoIterator<Item = Self>) -> u8 {
        groups.into_iter().filter_map(Self::class_shard).max().map_or(0, |last| last + 1)
    }

    /// Returns the group, out of `count` shards, on which to create a new stream. The stream's claim then records the
    /// choice.
    #[must_use]
    pub fn for_slot(self, slot: Slot, count: u8) -> Self {
        self.with_number((slot.0 % u16::from(count)).to_le_bytes()[0])
    }

    const fn with_number(self, number: u8) -> Self {
        Self(self.0 & !0xff00 | (number as u32) << 8)
    }

    /// Returns the zero-based shard number within the class, or `None` if this is not a class group.
    #[must_use]
    pub const fn class_shard(self) -> Option<u8> {
        let number = self.0.to_le_bytes()[1];
        if matches!(self.with_number(0), Self::EXPRESS | Self::STANDARD) && number < CLASS_SHARDS_MAX {
            Some(number)
        } else {
            None
        }
    }

    /// Returns the storage class that this group serves.
    #[must_use]
    pub const fn class(self) -> MeteredClass {
        match self.with_number(0) {
            Self::EXPRESS => MeteredClass::Express,
            Self::STANDARD => MeteredClass::Standard,
            Self(_) => MeteredClass::Native,
        }
    }

    /// Returns the name of the class shard: the class name, with a numeric suffix from the second shard on. The name is
    /// persisted. Returns `None` if this is not a class group.
    #[must_use]
    pub fn class_name(self) -> Option<&'static str> {
        let [express, standard] = CLASS_SHARD_NAMES[usize::from(self.class_shard()?)];
        Some(if self.class() == MeteredClass::Express { express } else { standard })
    }

    /// Returns true if this is the group of a class shard.
    #[must_use]
    pub const fn is_class_group(self) -> bool {
        self.class_shard().is_some()
    }
}

impl ResolvedStreamConfig {
    /// Returns the configuration that marks a row as a ready claim for `group`.
    ///
    /// # Panics
    ///
    /// Panics if `group` is not a class group.
    #[must_use]
    pub fn for_claim(group: GroupId) -> Self {
        Self::claim_marker(CLAIM_PREFIX, group)
    }

    /// Returns the configuration that marks a row as a pending claim for `group`.
    ///
    /// # Panics
    ///
    /// Panics if `group` is not a class group.
    #[must_use]
    pub fn for_pending_claim(group: GroupId) -> Self {
        Self::claim_marker(PENDING_CLAIM_PREFIX, group)
    }

    /// Returns the claiming class group if this is the configuration of a claim row, whether it is pending or ready.
    #[must_use]
    pub fn claimed_by(&self) -> Option<GroupId> {
        let marker = self.storage_class.as_deref()?;
        let class = marker.strip_prefix(CLAIM_PREFIX).or_else(|| marker.strip_prefix(PENDING_CLAIM_PREFIX))?;
        GroupId::from_class_name(class)
    }

    /// Returns true if this is the configuration of a pending claim.
    #[must_use]
    pub fn is_pending_claim(&self) -> bool {
        self.storage_class.as_deref().is_some_and(|marker| marker.starts_with(PENDING_CLAIM_PREFIX))
    }

    fn claim_marker(prefix: &str, group: GroupId) -> Self {
        let class = group.class_name().expect("only class groups claim names");
        let config = StreamConfig { storage_class: Some(format!("{prefix}{class}").into()), ..StreamConfig::default() };
        config.resolve(&StreamConfig::default())
    }
}

const CLASS_SHARD_NAMES: [[&str; 2]; CLASS_SHARDS_MAX as usize] = [
    ["express", "standard"],
    ["express-1", "standard-1"],
    ["express-2", "standard-2"],
    ["express-3", "standard-3"],
    ["express-4", "standard-4"],
    ["express-5", "standard-5"],
    ["express-6", "standard-6"],
    ["express-7", "standard-7"],
    ["express-8", "standard-8"],
];
/// Prefix of the storage class of a claim row. It is persisted, and is longer than any storage class that a client may
/// set.
const CLAIM_PREFIX: &str = "none: this row has only the name of a stream that is kept by the class ";
/// The same for a pending claim.
const PENDING_CLAIM_PREFIX: &str = "none: this row has only the pending name of a stream of the class ";
const _: () = assert!(CLAIM_PREFIX.len() > STORAGE_CLASS_BYTES_MAX);
const _: () = assert!(PENDING_CLAIM_PREFIX.len() > STORAGE_CLASS_BYTES_MAX);
/// Width of the counter in a create token. It lasts an owner two years at 1,000 tokens per second. The remaining bits
/// allow for 256 rebuilds, each of which skips a million terms.
const COUNT_BITS: u32 = 36;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_row_is_distinct_from_a_stream_of_the_class() {
        for group in GroupId::EXPRESS.shards(CLASS_SHARDS_MAX).chain(GroupId::STANDARD.shards(CLASS_SHARDS_MAX)) {
            let ready = ResolvedStreamConfig::for_claim(group);
            assert_eq!((ready.claimed_by(), ready.is_pending_claim()), (Some(group), false));
            let pending = ResolvedStreamConfig::for_pending_claim(group);
            assert_eq!((pending.claimed_by(), pending.is_pending_claim()), (Some(group), true));
            let stream = StreamConfig { storage_class: group.class_name().map(Into::into), ..StreamConfig::default() };
            assert_eq!(stream.resolve(&StreamConfig::default()).claimed_by(), None);
        }
    }
}
