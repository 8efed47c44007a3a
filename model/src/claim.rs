//! How a stream of the classes Standard and Express is found (ADR 0031).
//!
//! It lives in a shard of its class, with its configuration and its records. The group of its slot has a *claim* of its name: a row that
//! keeps any other stream from having that name, and says where to ask. A claim has a ticket, which the class has given out, and for which it
//! creates one stream at most. So there is no stream without a claim, and a claim whose ticket is spent and whose stream is not there may go.

use crate::config::{MeteredClass, ResolvedStreamConfig, StreamConfig};
use crate::limits::STORAGE_CLASS_BYTES_MAX;
use crate::placement::{GroupId, Slot, StreamId};

/// Shards that a class can have.
pub const CLASS_SHARDS_MAX: u8 = 9;

/// A claim, as the group of its name tells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// Of the class.
    pub group: GroupId,
    /// What the claim is deleted by, as a stream would be.
    pub row: StreamId,
    /// What the class is shown.
    pub ticket: Ticket,
}

/// Lets a class create one stream. None is given twice: it has the term of the owner above a count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ticket(pub u64);

/// A request for a stream has come to a group that does not have it. Nothing has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Elsewhere {
    /// A class has the name.
    Claimed(Claim),
    /// Nobody has the name, and the stream that was to be created is of the class of which this is the first group.
    Unclaimed(GroupId),
    /// Said by a class: it has no such stream, and will create none for this ticket.
    Vacant,
}

impl Ticket {
    /// The first of an owner.
    #[must_use]
    pub const fn first(term: u64) -> Self {
        Self(term << COUNT_BITS)
    }

    /// Of the owner who gave it out.
    #[must_use]
    pub const fn term(self) -> u64 {
        self.0 >> COUNT_BITS
    }
}

impl GroupId {
    /// The first group of the class Express. Each shard of a class has one, with its number in the second byte.
    pub const EXPRESS: Self = Self(0x8000_0001);
    /// The same of the class Standard.
    pub const STANDARD: Self = Self(0x8000_0002);

    /// The first group of a class, unless the slots of its streams say which has them.
    #[must_use]
    pub const fn of_class(class: MeteredClass) -> Option<Self> {
        match class {
            MeteredClass::Native => None,
            MeteredClass::Express => Some(Self::EXPRESS),
            MeteredClass::Standard => Some(Self::STANDARD),
        }
    }

    /// The group of which this is the [name](GroupId::class_name).
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let mut all = [Self::EXPRESS, Self::STANDARD].into_iter().flat_map(|first| first.shards(CLASS_SHARDS_MAX));
        all.find(|group| group.class_name() == Some(name))
    }

    /// The groups of the first so many shards of its class.
    pub fn shards(self, count: u8) -> impl Iterator<Item = Self> {
        (0..count).map(move |number| self.with_number(number))
    }

    /// Shards that a class has to have for all of these groups to be among them.
    #[must_use]
    pub fn shards_count(groups: impl IntoIterator<Item = Self>) -> u8 {
        groups.into_iter().filter_map(Self::class_shard).max().map_or(0, |last| last + 1)
    }

    /// The one of so many that gets a new stream. From then on its claim says so.
    #[must_use]
    pub fn for_slot(self, slot: Slot, count: u8) -> Self {
        self.with_number((slot.0 % u16::from(count)).to_le_bytes()[0])
    }

    const fn with_number(self, number: u8) -> Self {
        Self(self.0 & !0xff00 | (number as u32) << 8)
    }

    /// Which shard of its class it is of, from 0 on.
    #[must_use]
    pub const fn class_shard(self) -> Option<u8> {
        let number = self.0.to_le_bytes()[1];
        if matches!(self.with_number(0), Self::EXPRESS | Self::STANDARD) && number < CLASS_SHARDS_MAX {
            Some(number)
        } else {
            None
        }
    }

    /// Its class.
    #[must_use]
    pub const fn class(self) -> MeteredClass {
        match self.with_number(0) {
            Self::EXPRESS => MeteredClass::Express,
            Self::STANDARD => MeteredClass::Standard,
            Self(_) => MeteredClass::Native,
        }
    }

    /// What its shard is called, if it is the group of a class: as that, and from the second one on with its number. It is stored.
    #[must_use]
    pub fn class_name(self) -> Option<&'static str> {
        let [express, standard] = NAMES[usize::from(self.class_shard()?)];
        Some(if self.class() == MeteredClass::Express { express } else { standard })
    }

    /// Whether it is the group of a class.
    #[must_use]
    pub const fn is_of_class(self) -> bool {
        self.class_shard().is_some()
    }
}

impl ResolvedStreamConfig {
    /// What the row of a claim has for a configuration.
    ///
    /// # Panics
    /// When the group is of no class.
    #[must_use]
    pub fn of_claim(group: GroupId) -> Self {
        let class = group.class_name().expect("only classes claim names");
        let config = StreamConfig { storage_class: Some(format!("{CLAIM}{class}").into()), ..StreamConfig::default() };
        config.resolve(&StreamConfig::default())
    }

    /// The group of the class, if this is of the row of a claim.
    #[must_use]
    pub fn claimed_by(&self) -> Option<GroupId> {
        GroupId::named(self.storage_class.as_deref()?.strip_prefix(CLAIM)?)
    }
}

const NAMES: [[&str; 2]; CLASS_SHARDS_MAX as usize] = [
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
/// How the storage class of such a row begins. It is stored, and longer than any that a client may give.
const CLAIM: &str = "none: this row has only the name of a stream that is kept by the class ";
const _: () = assert!(CLAIM.len() > STORAGE_CLASS_BYTES_MAX);
/// An owner gives out so many tickets in two years at 1,000 a second. What is left is for 256 rebuilds, each of which skips a million terms.
const COUNT_BITS: u32 = 36;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_of_a_claim_is_no_stream_of_its_class() {
        for group in GroupId::EXPRESS.shards(CLASS_SHARDS_MAX).chain(GroupId::STANDARD.shards(CLASS_SHARDS_MAX)) {
            assert_eq!(ResolvedStreamConfig::of_claim(group).claimed_by(), Some(group));
            let stream = StreamConfig { storage_class: group.class_name().map(Into::into), ..StreamConfig::default() };
            assert_eq!(stream.resolve(&StreamConfig::default()).claimed_by(), None);
        }
    }
}
