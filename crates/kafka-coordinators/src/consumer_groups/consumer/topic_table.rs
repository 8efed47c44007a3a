//! The subscriptions of members, and the metadata of the topics that they name or match.
//!
//! The table is volatile. A heartbeat of any member refreshes the named topics for the whole group. A regular
//! expression is refreshed by the members that have it, because its result depends on their permissions. Results can
//! arrive out of order, so each entry has the version of the metadata from which it was resolved.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::{ErrorCode, TopicName};

use crate::consumer_groups::limits::MEMBER_SETTINGS_BYTES_MAX;
use crate::consumer_groups::topics::{PartitionId, ResolvedTopics, TopicInfo};

/// The memory of a name in a set, without its characters, in bytes.
const NAME_OVERHEAD_BYTES: usize = 64;
/// The memory of a topic or a pattern in the table, without its strings, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 192;

/// The topics that a member wants to consume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) names: BTreeSet<TopicName>,
    pub(super) pattern: Option<Pattern>,
}

/// A regular expression, with the permissions under which it is resolved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pattern {
    pub(super) regex: String,
    pub(super) token_hash: u64,
}

/// The topics of all subscriptions of a group.
#[derive(Debug, Default)]
pub(super) struct TopicTable {
    /// The named and the matched topics. The value is `None` for a topic that does not exist.
    topics: BTreeMap<TopicName, Versioned<Option<TopicInfo>>>,
    matches: BTreeMap<Pattern, Versioned<BTreeSet<TopicName>>>,
    /// The lowest version in `topics`.
    oldest_version: Option<u64>,
}

/// Metadata that a heartbeat has supplied.
#[derive(Clone, Copy)]
pub(super) struct Update<'a> {
    pub(super) resolved: &'a ResolvedTopics,
    pub(super) version: u64,
    /// The pattern that `resolved` has the matches of.
    pub(super) pattern: Option<&'a Pattern>,
}

#[derive(Debug, Clone, Default)]
struct Versioned<T> {
    /// `None` until the value is resolved.
    version: Option<u64>,
    value: T,
}

impl Subscription {
    pub(super) fn regex(&self) -> Option<&String> {
        self.pattern.as_ref().map(|pattern| &pattern.regex)
    }

    pub(super) fn bytes(&self) -> usize {
        names_bytes(&self.names) + self.regex().map_or(0, String::len)
    }
}

impl TopicTable {
    /// Returns the table for `subscriptions`, with the newest metadata from this table and from `update`.
    pub(super) fn rebuilt<'a>(
        &self,
        subscriptions: impl Iterator<Item = &'a Subscription>,
        update: Option<Update<'_>>,
    ) -> Self {
        let mut subscriptions: Vec<_> = subscriptions.collect();
        subscriptions.dedup();
        let patterns: BTreeSet<_> = subscriptions.iter().filter_map(|it| it.pattern.as_ref()).collect();
        let matches_of = |pattern: &Pattern| {
            let update = update.filter(|update| update.pattern == Some(pattern));
            (pattern.clone(), newest(self.matches.get(pattern), update, |resolved| resolved.matches.clone()))
        };
        let matches: BTreeMap<_, _> = patterns.into_iter().map(matches_of).collect();
        let named = subscriptions.iter().flat_map(|it| &it.names);
        let names: BTreeSet<_> = named.chain(matches.values().flat_map(|it| &it.value)).collect();
        let topic_of = |name: &TopicName| {
            let update =
                update.filter(|it| it.resolved.query.names.contains(name) || it.resolved.matches.contains(name));
            (name.clone(), newest(self.topics.get(name), update, |resolved| resolved.topics.get(name).copied()))
        };
        let topics: BTreeMap<_, _> = names.into_iter().map(topic_of).collect();
        let oldest_version = topics.values().map(|topic| topic.version).min().unwrap_or(Some(u64::MAX));
        Self { topics, matches, oldest_version }
    }

    /// Returns true if all topics, and the matches of `pattern`, reflect at least this version of the metadata.
    pub(super) fn is_current(&self, version: u64, pattern: Option<&Pattern>) -> bool {
        let matches_version = |pattern| self.matches.get(pattern).and_then(|matches| matches.version);
        self.oldest_version >= Some(version) && pattern.is_none_or(|it| matches_version(it) >= Some(version))
    }

    /// Returns true if every topic and every pattern has been resolved.
    pub(super) fn is_resolved(&self) -> bool {
        self.oldest_version.is_some() && self.has_all_matches()
    }

    /// Returns true if every pattern has been resolved.
    pub(super) fn has_all_matches(&self) -> bool {
        self.matches.values().all(|matches| matches.version.is_some())
    }

    /// Returns true if the named topics of a subscription have been resolved.
    pub(super) fn has_resolved(&self, subscription: &Subscription) -> bool {
        subscription.names.iter().all(|name| self.topics.get(name).is_some_and(|topic| topic.version.is_some()))
    }

    /// Returns true if both tables lead to the same assignment.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        values(&self.topics).eq(values(&other.topics)) && values(&self.matches).eq(values(&other.matches))
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.topics.contains_key(name)
    }

    /// Identifies a partition by the ID of its topic, if that topic exists. The index is not checked, because a client
    /// may know of partitions that this table does not have yet.
    pub(super) fn partition(&self, name: &str, index: u32) -> Option<PartitionId> {
        Some(PartitionId { topic_id: self.topics.get(name)?.value?.id, index })
    }

    /// Returns the names of all topics, including those that do not exist.
    pub(super) fn names(&self) -> impl Iterator<Item = &TopicName> {
        self.topics.keys()
    }

    /// Returns the topics that exist.
    pub(super) fn existing(&self) -> impl Iterator<Item = (&TopicName, TopicInfo)> {
        self.topics.iter().filter_map(|(name, topic)| Some((name, topic.value?)))
    }

    /// Returns the existing topics of a subscription. One that is both named and matched occurs twice.
    pub(super) fn subscribed<'a>(&'a self, subscription: &'a Subscription) -> impl Iterator<Item = TopicInfo> {
        let names = subscription.names.iter().chain(self.matches_of(subscription).into_iter().flatten());
        names.filter_map(|name| self.topics.get(name)?.value)
    }

    /// Returns the number of topics that a subscription names or matches.
    pub(super) fn count_names(&self, subscription: &Subscription) -> usize {
        subscription.names.len() + self.matches_of(subscription).map_or(0, BTreeSet::len)
    }

    pub(super) fn topics_count(&self) -> usize {
        self.topics.len()
    }

    pub(super) fn partitions_count(&self) -> usize {
        self.existing().map(|(_, topic)| topic.partitions_count as usize).sum()
    }

    /// Returns an estimate of the table's memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let topics = self.topics.keys().map(|name| name.as_str().len());
        let matches = self.matches.iter().map(|(pattern, matches)| pattern.regex.len() + names_bytes(&matches.value));
        topics.chain(matches).map(|bytes| ENTRY_OVERHEAD_BYTES + bytes).sum()
    }

    fn matches_of(&self, subscription: &Subscription) -> Option<&BTreeSet<TopicName>> {
        Some(&self.matches.get(subscription.pattern.as_ref()?)?.value)
    }
}

/// Checks the size of a subscription before its names are copied. It reads a bounded number of them.
///
/// # Errors
///
/// `GROUP_MAX_SIZE_REACHED` if the names alone exceed [`MEMBER_SETTINGS_BYTES_MAX`].
pub fn check_subscription_size<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<(), ErrorCode> {
    let take = |left: usize, name: &str| left.checked_sub(NAME_OVERHEAD_BYTES + name.len());
    names.into_iter().try_fold(MEMBER_SETTINGS_BYTES_MAX, take).map(drop).ok_or(ErrorCode::GroupMaxSizeReached)
}

/// Returns the value that `update` has, unless the old one is newer.
fn newest<T: Clone + Default>(
    old: Option<&Versioned<T>>,
    update: Option<Update<'_>>,
    value: impl FnOnce(&ResolvedTopics) -> T,
) -> Versioned<T> {
    match update.filter(|update| Some(update.version) >= old.and_then(|old| old.version)) {
        Some(update) => Versioned { version: Some(update.version), value: value(update.resolved) },
        None => old.cloned().unwrap_or_default(),
    }
}

fn values<K, T>(entries: &BTreeMap<K, Versioned<T>>) -> impl Iterator<Item = (&K, &T)> {
    entries.iter().map(|(key, entry)| (key, &entry.value))
}

fn names_bytes(names: &BTreeSet<TopicName>) -> usize {
    names.iter().map(|name| NAME_OVERHEAD_BYTES + name.as_str().len()).sum()
}
