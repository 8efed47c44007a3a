//! How a stream of the classes Standard and Express is found (ADR 0031).
//!
//! It lives in the shard of its class, with its configuration and its records. The group of its slot has a *claim* of its name: a row that
//! keeps any other stream from having that name, and says where to ask. A claim has a ticket, which the class has given out, and for which it
//! creates one stream at most. So there is no stream without a claim, and a claim whose ticket is spent and whose stream is not there may go.

use crate::config::{MeteredClass, ResolvedStreamConfig, StreamConfig};
use crate::limits::STORAGE_CLASS_BYTES_MAX;
use crate::placement::{GroupId, StreamId};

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
    /// Nobody has the name, and the stream that was to be created is of the class of this group.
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
    /// The group that has the streams of the class Express.
    pub const EXPRESS: Self = Self(0x8000_0001);
    /// The group that has the streams of the class Standard.
    pub const STANDARD: Self = Self(0x8000_0002);

    /// The group that has the streams of a class, unless their slots say which.
    #[must_use]
    pub const fn of_class(class: MeteredClass) -> Option<Self> {
        match class {
            MeteredClass::Native => None,
            MeteredClass::Express => Some(Self::EXPRESS),
            MeteredClass::Standard => Some(Self::STANDARD),
        }
    }

    /// The name of its class, if it is the group of one.
    #[must_use]
    pub const fn class_name(self) -> Option<&'static str> {
        match self {
            Self::EXPRESS => Some("express"),
            Self::STANDARD => Some("standard"),
            Self(_) => None,
        }
    }

    /// Whether it is.
    #[must_use]
    pub const fn is_of_class(self) -> bool {
        self.class_name().is_some()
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
        GroupId::of_class(MeteredClass::named(self.storage_class.as_deref()?.strip_prefix(CLAIM)?))
    }
}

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
        for group in [GroupId::EXPRESS, GroupId::STANDARD] {
            assert_eq!(ResolvedStreamConfig::of_claim(group).claimed_by(), Some(group));
            let stream = StreamConfig { storage_class: group.class_name().map(Into::into), ..StreamConfig::default() };
            assert_eq!(stream.resolve(&StreamConfig::default()).claimed_by(), None);
        }
    }
}
