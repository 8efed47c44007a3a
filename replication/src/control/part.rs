//! The division of the groups among the directories of a restore in parts (docs/contributors/design/backups.md).

use std::fmt;
use std::str::FromStr;

use model::GroupId;
use serde::{Deserialize, Serialize};

/// One of the equal ranges of the data groups. The first also has group 0. In text, it is `NUMBER/COUNT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The part's number, from 1.
    pub number: u32,
    /// The number of parts.
    pub count: u32,
}

/// A text that names no [`Part`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected I/N, such as 2/6, with N from 2 to {} and I from 1 to N", Part::COUNT_MAX)]
pub struct InvalidPart;

impl Part {
    /// The only part of a restore into one directory.
    pub const WHOLE: Self = Self { number: 1, count: 1 };
    /// The maximum number of parts. Each needs a node.
    pub const COUNT_MAX: u32 = 512;

    /// Returns true if this part has `group`, in a cluster with `groups_count` data groups.
    #[must_use]
    pub fn contains(self, group: GroupId, groups_count: u32) -> bool {
        group.0.saturating_sub(1) * self.count / groups_count.max(1) + 1 == self.number
    }
}

impl FromStr for Part {
    type Err = InvalidPart;

    fn from_str(text: &str) -> Result<Self, InvalidPart> {
        let (number, count) = text.split_once('/').ok_or(InvalidPart)?;
        let (number, count): (u32, u32) = number.parse().ok().zip(count.parse().ok()).ok_or(InvalidPart)?;
        let is_valid = (2..=Self::COUNT_MAX).contains(&count) && (1..=count).contains(&number);
        is_valid.then_some(Self { number, count }).ok_or(InvalidPart)
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.count)
    }
}
