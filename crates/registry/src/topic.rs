//! A topic, and its row in the metadata group.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::claim::CLASS_SHARDS_MAX;
use model::config::{MeteredClass, PartitionBinding};
use model::kafka::{TopicId, TopicName};
use model::{BasinId, GroupId, Holder, RetentionPolicy, StreamName};
use prost::Message;

use super::config::TopicConfig;
use super::default_retention::{from_ms, stored_ms};
use super::message::{RegistryRequest, TopicChange, TopicRequest};
use super::stream_change::{SettingRevisions, StreamChange};
use crate::store::holder_of;

/// The maximum number of partitions of one topic.
pub const PARTITIONS_MAX: u32 = 100_000;

/// A topic. One that is deleted and created again is another topic, with a new ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topic {
    /// The topic's basin.
    pub basin: BasinId,
    /// The topic's name.
    pub name: TopicName,
    /// The topic's ID.
    pub id: TopicId,
    /// The holder of the topic's row. New partitions count towards its share of the streams.
    pub holder: Holder,
    /// The topic's settings.
    pub config: TopicConfig,
    /// The number of partitions that the topic should have.
    pub partitions_count: u32,
    /// The number of partitions whose streams are bound to the topic. Clients see only these.
    pub ready_count: u32,
    /// The number of replicas that clients see, or `None` for all. It does not affect the real replication.
    pub replication_factor: Option<u32>,
    /// Increases with each change that the partitions must follow.
    pub revision: u64,
    /// The latest revision that all partitions have reached.
    pub synced_revision: u64,
    /// The term of the metadata group in which they reached it.
    pub synced_term: u64,
    /// True if the topic is deleted, and only its partitions remain to be removed.
    pub is_deleting: bool,
    /// The ID of the restore from a backup that created the topic, if one did.
    pub restore_id: Option<u64>,
    /// True until that restore has finished or the topic is deleted. The reconciler ignores the topic meanwhile.
    pub is_restoring: bool,
    /// The reason why a partition refuses the current revision, if one does.
    pub failure: Option<String>,
    /// The stream settings that a client has ever determined through this topic. An adopted stream keeps its own values
    /// for the others, so that a topic's defaults never delete its records.
    pub(super) managed_settings: u32,
    pub(super) setting_revisions: SettingRevisions,
    /// The partitions below this number may adopt an existing stream.
    pub(super) adoptable_count: u32,
    pub(super) new_producer_id_min: i64,
    /// The output of [`encode_location`] for each ready partition, or empty if all are placed by name.
    pub(super) locations: Vec<u8>,
}

#[derive(Message)]
struct TopicRow {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(btree_map = "string, string", tag = "2")]
    settings: BTreeMap<String, String>,
    #[prost(uint32, tag = "3")]
    partitions_count: u32,
    #[prost(uint32, tag = "4")]
    ready_count: u32,
    #[prost(uint64, tag = "5")]
    revision: u64,
    #[prost(uint64, tag = "6")]
    synced_revision: u64,
    #[prost(bool, tag = "7")]
    is_deleting: bool,
    #[prost(string, optional, tag = "8")]
    failure: Option<String>,
    #[prost(uint32, tag = "9")]
    managed_settings: u32,
    #[prost(int64, tag = "10")]
    new_producer_id_min: i64,
    #[prost(bytes = "vec", tag = "11")]
    locations: Vec<u8>,
    #[prost(uint64, tag = "12")]
    synced_term: u64,
    #[prost(message, required, tag = "13")]
    setting_revisions: SettingRevisions,
    #[prost(uint32, tag = "14")]
    adoptable_count: u32,
    #[prost(uint32, optional, tag = "15")]
    replication_factor: Option<u32>,
    #[prost(fixed64, optional, tag = "16")]
    restore_id: Option<u64>,
    #[prost(bool, tag = "17")]
    is_restoring: bool,
    /// Written from feature level 5.
    #[prost(sint64, optional, tag = "18")]
    default_retention_ms: Option<i64>,
}

impl Topic {
    /// Returns true if clients can use the topic.
    #[must_use]
    pub const fn is_visible(&self) -> bool {
        self.ready_count > 0 && !self.is_deleting
    }

    /// Returns true if all partitions reflect the latest change.
    #[must_use]
    pub const fn is_synced(&self) -> bool {
        self.synced_revision >= self.revision
    }

    /// Returns true if adopting an existing stream as a new partition would change that stream's settings.
    #[must_use]
    pub const fn changes_adopted_streams(&self) -> bool {
        self.managed_settings != 0
    }

    /// Returns true if clients can use this partition.
    #[must_use]
    pub fn has_partition(&self, partition: i32) -> bool {
        u32::try_from(partition).is_ok_and(|partition| partition < self.ready_count)
    }

    /// Returns the name of the stream that holds a partition.
    #[must_use]
    pub fn stream(&self, partition: u32) -> StreamName {
        self.config.exposed_stream.clone().unwrap_or_else(|| self.name.partition_stream(partition))
    }

    /// Returns the binding of a stream that reflects the topic's current revision.
    #[must_use]
    pub const fn binding(&self) -> PartitionBinding {
        let Self { id: topic_id, revision, new_producer_id_min, .. } = *self;
        PartitionBinding { topic_id, revision, new_producer_id_min, is_adopted: false }
    }

    /// Returns the approximate memory in bytes of the parts of the topic whose size varies.
    #[must_use]
    pub fn variable_bytes(&self) -> usize {
        let settings =
            self.config.explicit.iter().map(|(key, value)| 2 * size_of::<String>() + key.len() + value.len());
        settings.sum::<usize>() + self.locations.len() + self.failure.as_ref().map_or(0, String::len)
    }

    /// Returns the group of the storage-class shard that holds a partition, or `None` if it is placed by its name.
    #[must_use]
    pub fn class_group(&self, partition: u32) -> Option<GroupId> {
        let location = *self.locations.get(partition as usize)?;
        let first = match location >> 4 {
            1 => GroupId::EXPRESS,
            2 => GroupId::STANDARD,
            _ => return None,
        };
        first.shards(CLASS_SHARDS_MAX).nth(usize::from(location & 0xf))
    }

    /// Returns the request that makes a change to this topic, and never to a later one of the same name.
    #[must_use]
    pub fn request(&self, change: TopicChange, validate_only: bool) -> RegistryRequest {
        let Self { basin, id, .. } = *self;
        RegistryRequest::Topic(TopicRequest { basin, name: self.name.clone(), id, validate_only, change })
    }

    /// Returns the settings that the topic has for its existing streams.
    pub(super) fn stream_change(&self) -> StreamChange {
        StreamChange {
            settings: self.config.stream_change(self.managed_settings),
            revisions: self.setting_revisions,
            is_default_age: self.config.deletes && self.config.explicit_value("retention.ms").is_none(),
        }
    }

    pub(super) fn encode(self) -> Bytes {
        let row = TopicRow {
            id: self.id.0.to_be_bytes().to_vec(),
            settings: self.config.explicit,
            partitions_count: self.partitions_count,
            ready_count: self.ready_count,
            replication_factor: self.replication_factor,
            revision: self.revision,
            synced_revision: self.synced_revision,
            synced_term: self.synced_term,
            is_deleting: self.is_deleting,
            restore_id: self.restore_id,
            is_restoring: self.is_restoring,
            failure: self.failure,
            managed_settings: self.managed_settings,
            setting_revisions: self.setting_revisions,
            adoptable_count: self.adoptable_count,
            new_producer_id_min: self.new_producer_id_min,
            locations: self.locations,
            default_retention_ms: stored_ms(self.config.default_retention),
        };
        row.encode_to_vec().into()
    }

    pub(super) fn decode(basin: BasinId, name: TopicName, value: &[u8]) -> Option<Self> {
        let row = TopicRow::decode(value).ok()?;
        let default_retention = row.default_retention_ms.map_or(RetentionPolicy::DEFAULT, from_ms);
        Some(Self {
            basin,
            name,
            id: TopicId(u128::from_be_bytes(row.id.try_into().ok()?)),
            holder: holder_of(value),
            config: TopicConfig::from_explicit(row.settings, default_retention),
            partitions_count: row.partitions_count,
            ready_count: row.ready_count,
            replication_factor: row.replication_factor,
            revision: row.revision,
            synced_revision: row.synced_revision,
            synced_term: row.synced_term,
            is_deleting: row.is_deleting,
            restore_id: row.restore_id,
            is_restoring: row.is_restoring,
            failure: row.failure,
            managed_settings: row.managed_settings,
            setting_revisions: row.setting_revisions,
            adoptable_count: row.adoptable_count,
            new_producer_id_min: row.new_producer_id_min,
            locations: row.locations,
        })
    }
}

/// Returns the topic of which a stream with this name would be a partition.
pub(super) fn topic_of_partition(stream: &StreamName) -> Option<TopicName> {
    let (topic, partition) = stream.as_str().split_once('/')?;
    partition.parse::<u32>().ok().filter(|partition| *partition < PARTITIONS_MAX)?;
    TopicName::try_from(topic).ok()
}

/// Encodes the group that holds a partition: the storage class in the high four bits, and its shard in the low four.
/// A stream that is placed by its name has location 0.
pub(super) fn encode_location(group: GroupId) -> u8 {
    let class = match group.class() {
        MeteredClass::Native => 0,
        MeteredClass::Express => 1,
        MeteredClass::Standard => 2,
    };
    class << 4 | group.class_shard().unwrap_or(0)
}

const _: () = assert!(CLASS_SHARDS_MAX <= 16);
