//! A node's decoded copy of the metadata group's rows, from which workers serve lookups without a shard request.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use model::BasinId;
use model::consumer::{ConsumerId, ConsumerKey};
use model::kafka::{TopicId, TopicName};
use model::network_policy::{NetworkPolicy, PolicySlug};
use prost::Message as _;

use super::consumers::{self, Consumer};
use super::limits::{LimitSubject, StoredLimits};
use super::network_policies;
use super::rewinds::{RewindReport, rewind_report_key};
use super::rows::{Broker, decode_feature_level, feature_level_key, last_backup_key, removed_broker_id_key, split_key};
use super::token_activity::TokenUse;
use super::topic::Topic;
use crate::store::RowKind;

/// The topics, brokers, network policies, named consumers and feature level that this node has applied.
///
/// The lookups also return topics that are not ready yet or are being deleted; see [`Topic::is_visible`].
#[derive(Debug, Clone, Default)]
pub struct RegistryView {
    feature_level: u32,
    rewind_report: Arc<RewindReport>,
    last_backup_started_ms: u64,
    /// The number of changes to any topic.
    topic_changes_count: u64,
    /// That number at the latest change in each basin that has topics.
    topics_versions: BTreeMap<BasinId, u64>,
    /// That number when a basin last lost its only topic.
    emptied_version: u64,
    has_removed_brokers: bool,
    brokers: BTreeMap<u64, Arc<Broker>>,
    policies: BTreeMap<PolicySlug, Arc<NetworkPolicy>>,
    limits: BTreeMap<LimitSubject, StoredLimits>,
    /// The number of changes to `limits`.
    limits_version: u64,
    token_uses: BTreeMap<String, TokenUse>,
    consumers: BTreeMap<ConsumerKey, Arc<Consumer>>,
    /// The number of changes to `consumers`.
    consumers_version: u64,
    has_had_consumers: bool,
    by_name: BTreeMap<BasinId, BTreeMap<TopicName, Arc<Topic>>>,
    by_id: BTreeMap<TopicId, Arc<Topic>>,
    /// The topics that the reconciler has to work on, by revision, so that the oldest change comes first.
    unsynced: BTreeMap<(u64, TopicId), Arc<Topic>>,
}

impl RegistryView {
    /// Applies the new value of a row, or its removal. Rows that workers do not need are ignored.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some((kind, basin, suffix)) = split_key(key) else { return };
        if kind == RowKind::Topic as u8 {
            let Some(name) = str::from_utf8(suffix).ok().and_then(|name| TopicName::try_from(name).ok()) else {
                return;
            };
            self.remove_topic(basin, &name);
            if let Some(topic) = value.and_then(|value| Topic::decode(basin, name, value)) {
                self.insert_topic(Arc::new(topic));
            }
            self.advance_topics_version(basin);
        } else if kind == RowKind::Broker as u8 {
            let Ok(node) = suffix.try_into().map(u64::from_be_bytes) else { return };
            match value.and_then(Broker::decode) {
                Some(broker) => self.brokers.insert(node, Arc::new(broker)),
                None => self.brokers.remove(&node),
            };
        } else if kind == RowKind::NetworkPolicy as u8 {
            let Some(slug) = str::from_utf8(suffix).ok().and_then(|slug| slug.parse::<PolicySlug>().ok()) else {
                return;
            };
            match value.and_then(|value| network_policies::decode(slug.clone(), value)) {
                Some(policy) => self.policies.insert(slug, Arc::new(policy)),
                None => self.policies.remove(&slug),
            };
        } else if kind == RowKind::RateLimit as u8 {
            self.limits_version += 1;
            apply_message(&mut self.limits, LimitSubject::of_key_suffix(suffix), value);
        } else if kind == RowKind::TokenActivity as u8 {
            apply_message(&mut self.token_uses, String::from_utf8(suffix.to_vec()).ok(), value);
        } else if let Some(id) = consumers::consumer_of(key) {
            self.consumers_version += 1;
            match value.and_then(|value| Consumer::decode(id, value)) {
                Some(consumer) => self.consumers.insert(id, Arc::new(consumer)),
                None => self.consumers.remove(&id),
            };
        } else if *key == *consumers::last_id_key() {
            self.has_had_consumers = value.is_some();
        } else if *key == *feature_level_key() {
            self.feature_level = decode_feature_level(value);
        } else if *key == *removed_broker_id_key() {
            self.has_removed_brokers = value.is_some();
        } else if *key == *last_backup_key() {
            self.last_backup_started_ms = value.and_then(|value| u64::decode(value).ok()).unwrap_or(0);
        } else if *key == *rewind_report_key() {
            self.rewind_report = Arc::new(value.and_then(|value| RewindReport::decode(value).ok()).unwrap_or_default());
        }
    }

    /// Returns the stored feature level, which is 0 until it is first raised.
    #[must_use]
    pub const fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns the latest restores and recoveries whose open transactions have been ended.
    #[must_use]
    pub const fn rewind_report(&self) -> &Arc<RewindReport> {
        &self.rewind_report
    }

    /// Returns the start of the latest complete backup in Unix milliseconds, or 0 if none was recorded.
    #[must_use]
    pub const fn last_backup_started_ms(&self) -> u64 {
        self.last_backup_started_ms
    }

    /// Returns a number that increases whenever a topic of `basin` changes. It has no meaning on another node.
    #[must_use]
    pub fn topics_version(&self, basin: BasinId) -> u64 {
        self.topics_versions.get(&basin).copied().unwrap_or(self.emptied_version)
    }

    /// Returns the broker of a node, if the node has registered.
    #[must_use]
    pub fn broker(&self, node: u64) -> Option<&Arc<Broker>> {
        self.brokers.get(&node)
    }

    /// Returns true if any node has ever registered as a broker.
    #[must_use]
    pub fn has_brokers(&self) -> bool {
        !self.brokers.is_empty() || self.has_removed_brokers
    }

    /// Returns the network policy with this slug, if it has `nonce` or none is given.
    #[must_use]
    pub fn policy(&self, slug: &PolicySlug, nonce: Option<u64>) -> Option<&Arc<NetworkPolicy>> {
        self.policies.get(slug).filter(|policy| nonce.is_none_or(|nonce| policy.id.nonce == nonce))
    }

    /// Returns all network policies in the order of their slugs.
    pub fn policies(&self) -> impl Iterator<Item = &Arc<NetworkPolicy>> {
        self.policies.values()
    }

    /// Returns the rate limits that were set at run time.
    #[must_use]
    pub const fn limits(&self) -> &BTreeMap<LimitSubject, StoredLimits> {
        &self.limits
    }

    /// Returns a number that increases whenever [`Self::limits`] changes. It has no meaning on another node.
    #[must_use]
    pub const fn limits_version(&self) -> u64 {
        self.limits_version
    }

    /// Returns the latest stored use of a token with this ID.
    #[must_use]
    pub fn token_use(&self, id: &str) -> Option<&TokenUse> {
        self.token_uses.get(id)
    }

    /// Returns the stored uses of the token IDs that sort after `id`, in order.
    pub fn token_uses_after<'a>(&'a self, id: &str) -> impl Iterator<Item = (&'a String, &'a TokenUse)> + use<'a> {
        self.token_uses.range::<str, _>((Bound::Excluded(id), Bound::Unbounded))
    }

    /// Returns a named consumer, even one that is being deleted.
    #[must_use]
    pub fn consumer(&self, key: ConsumerKey) -> Option<&Arc<Consumer>> {
        self.consumers.get(&key)
    }

    /// Returns the named consumers of a basin that are not being deleted, oldest first.
    pub fn consumers(&self, basin: BasinId) -> impl Iterator<Item = &Arc<Consumer>> {
        let key = |id| ConsumerKey { basin, id: ConsumerId(id) };
        self.consumers.range(key(0)..=key(u64::MAX)).map(|(_, consumer)| consumer).filter(|it| !it.is_deleting())
    }

    /// Returns the named consumers of all basins in the order of their keys, including those that are being deleted.
    pub fn all_consumers(&self) -> impl Iterator<Item = &Arc<Consumer>> {
        self.consumers.values()
    }

    /// Returns a number that increases whenever a named consumer changes. It has no meaning on another node.
    #[must_use]
    pub const fn consumers_version(&self) -> u64 {
        self.consumers_version
    }

    /// Returns true if a named consumer has ever been created.
    #[must_use]
    pub const fn has_had_consumers(&self) -> bool {
        self.has_had_consumers
    }

    /// Returns the topic with this name.
    #[must_use]
    pub fn topic(&self, basin: BasinId, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(&basin)?.get(name)
    }

    /// Returns the topic with this ID, if it belongs to `basin`.
    #[must_use]
    pub fn topic_by_id(&self, basin: BasinId, id: TopicId) -> Option<&Arc<Topic>> {
        self.by_id.get(&id).filter(|topic| topic.basin == basin)
    }

    /// Returns a basin's topics in the order of their names.
    pub fn topics(&self, basin: BasinId) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_name.get(&basin).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the topics of all basins.
    pub fn all_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_id.values()
    }

    /// Returns the topics of all basins whose partitions are not up to date, the oldest change first.
    pub fn unsynced_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.unsynced.values()
    }

    fn advance_topics_version(&mut self, basin: BasinId) {
        self.topic_changes_count += 1;
        if self.by_name.contains_key(&basin) {
            self.topics_versions.insert(basin, self.topic_changes_count);
        } else {
            self.topics_versions.remove(&basin);
            self.emptied_version = self.topic_changes_count;
        }
    }

    fn insert_topic(&mut self, topic: Arc<Topic>) {
        if !topic.is_synced() && !topic.is_restoring {
            self.unsynced.insert((topic.revision, topic.id), Arc::clone(&topic));
        }
        self.by_id.insert(topic.id, Arc::clone(&topic));
        self.by_name.entry(topic.basin).or_default().insert(topic.name.clone(), topic);
    }

    fn remove_topic(&mut self, basin: BasinId, name: &TopicName) {
        let Some(topics) = self.by_name.get_mut(&basin) else { return };
        let Some(topic) = topics.remove(name) else { return };
        if topics.is_empty() {
            self.by_name.remove(&basin);
        }
        self.by_id.remove(&topic.id);
        self.unsynced.remove(&(topic.revision, topic.id));
    }
}

/// Applies the new value of a row, or its removal, to the map of its kind.
fn apply_message<K: Ord, M: prost::Message + Default>(map: &mut BTreeMap<K, M>, key: Option<K>, value: Option<&[u8]>) {
    let Some(key) = key else { return };
    match value.and_then(|value| M::decode(value).ok()) {
        Some(message) => map.insert(key, message),
        None => map.remove(&key),
    };
}
