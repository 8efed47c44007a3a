//! Topic metadata for the `consumer` group protocol.
//!
//! The coordinator's Raft group has no topic rows. When a group's metadata may be out of date, the coordinator responds
//! to a heartbeat with a [`TopicQuery`], and the caller repeats the heartbeat with the result. Regular expressions thus
//! run outside the shard's step, and with the permissions of the member.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::{ErrorCode, TopicId, TopicName};
use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::limits::REGEX_PROGRAM_BYTES_MAX;
use crate::serde_remote::TopicIdDef;

/// A partition of the topic with a given ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartitionId {
    /// The ID of the topic.
    #[serde(with = "TopicIdDef")]
    pub topic_id: TopicId,
    /// The zero-based index of the partition.
    pub index: u32,
}

/// The properties of a topic that an assignment depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicInfo {
    /// The ID of the topic.
    pub id: TopicId,
    /// The number of partitions that clients can use.
    pub partitions_count: u32,
}

/// The metadata that the coordinator needs in order to handle a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicQuery {
    /// The topics of all members. They must be looked up regardless of the sender's permissions.
    pub names: BTreeSet<TopicName>,
    /// The sender's regular expression. It must match only topics that the sender may read.
    pub regex: Option<String>,
    /// True if the heartbeat adds a member or changes its settings, which a full log does not admit.
    pub changes_member: bool,
}

/// The result of a [`TopicQuery`], from metadata that is at least as new as the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedTopics {
    /// The query.
    pub query: TopicQuery,
    /// The named and the matched topics that exist.
    pub topics: BTreeMap<TopicName, TopicInfo>,
    /// The topics that the regular expression matches.
    pub matches: BTreeSet<TopicName>,
}

/// A compiled subscription pattern. As in Kafka, it must match the whole name.
#[derive(Debug)]
pub struct TopicMatcher(Regex);

impl TopicMatcher {
    /// Compiles a regular expression.
    ///
    /// # Errors
    ///
    /// `INVALID_REGULAR_EXPRESSION` if it is malformed or too complex.
    pub fn new(regex: &str) -> Result<Self, ErrorCode> {
        crate::pattern::compile(regex, REGEX_PROGRAM_BYTES_MAX).map(Self)
    }

    /// Returns true if the expression matches a topic.
    #[must_use]
    pub fn matches(&self, name: &TopicName) -> bool {
        self.0.is_match(name.as_str())
    }
}

/// Returns the indexes of partitions by topic.
pub fn indexes_by_topic<'a>(partitions: impl IntoIterator<Item = &'a PartitionId>) -> BTreeMap<TopicId, Vec<u32>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for partition in partitions {
        topics.entry(partition.topic_id).or_default().push(partition.index);
    }
    topics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_expression_matches_whole_names() {
        let matcher = TopicMatcher::new("a|ab+").unwrap();
        let matches = ["a", "abb", "abc", "cab"].map(|name| matcher.matches(&name.try_into().unwrap()));
        assert_eq!(matches, [true, true, false, false]);
    }

    #[test]
    fn malformed_and_huge_expressions_are_rejected() {
        for regex in ["[", "a)(b", "(a{1000}){1000}"] {
            assert_eq!(TopicMatcher::new(regex).err(), Some(ErrorCode::InvalidRegularExpression), "{regex}");
        }
    }
}
