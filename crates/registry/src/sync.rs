//! The plan that brings a topic's streams up to date with its row.
//!
//! Every action is idempotent, and conditional on the stream's binding. A reconciler can therefore stop at any point,
//! and its successor repeats the whole plan. A late action of a deposed reconciler cannot undo a newer one.

use std::sync::Arc;

use model::config::PartitionBinding;
use model::kafka::TopicId;
use model::{GroupId, ResolvedStreamConfig, StreamConfig};

use super::message::{RegistryRequest, TopicChange};
use super::stream_change::StreamChange;
use super::topic::{Topic, encode_location};

/// The work for one revision of a topic.
#[derive(Debug)]
pub struct SyncPlan {
    topic: Arc<Topic>,
    locations: Vec<u8>,
}

/// The operation that one of a topic's streams needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionAction {
    /// Binds the stream to the topic, unless its binding already has this or a later revision.
    Bind {
        /// The new binding.
        binding: PartitionBinding,
        /// The change to the settings of an existing stream.
        change: StreamChange,
        /// The configuration with which a missing stream is created. If `None`, the stream must exist.
        create: Option<Arc<ResolvedStreamConfig>>,
        /// If false, a stream that exists and has no binding refuses the action.
        may_adopt: bool,
    },
    /// Removes the binding if it names this topic. The stream and its records stay.
    Unbind(TopicId),
    /// Deletes the stream if it is bound to this topic.
    Delete(TopicId),
}

impl SyncPlan {
    /// Returns the plan for the topic's current revision.
    #[must_use]
    pub fn new(topic: Arc<Topic>) -> Self {
        Self { locations: vec![0; topic.partitions_count as usize], topic }
    }

    /// Returns the operation to send to the stream of a partition.
    #[must_use]
    pub fn action(&self, partition: u32) -> PartitionAction {
        let topic = &*self.topic;
        let is_exposed = topic.config.exposed_stream.is_some();
        if topic.is_deleting {
            return if is_exposed { PartitionAction::Unbind(topic.id) } else { PartitionAction::Delete(topic.id) };
        }
        let storage_class = topic.config.storage_class().map(Into::into);
        let mut settings = StreamConfig { storage_class, ..StreamConfig::default() };
        topic.config.stream_change(u32::MAX).apply(&mut settings);
        let create = (!is_exposed).then(|| Arc::new(settings.resolve(&StreamConfig::default())));
        PartitionAction::Bind {
            binding: topic.binding(),
            change: topic.stream_change(),
            create,
            may_adopt: partition < topic.adoptable_count,
        }
    }

    /// Records the group in which a partition's stream was found or created.
    pub fn record_partition_group(&mut self, partition: u32, group: GroupId) {
        self.locations[partition as usize] = encode_location(group);
    }

    /// Returns the request that reports success in this term of the metadata group.
    ///
    /// Every partition must have acknowledged the action.
    #[must_use]
    pub fn finish(mut self, term: u64) -> RegistryRequest {
        let mut locations = std::mem::take(&mut self.locations);
        if locations.iter().all(|location| *location == 0) {
            locations.clear();
        }
        let Topic { revision, partitions_count, .. } = *self.topic;
        self.topic.request(TopicChange::MarkSynced { revision, term, partitions_count, locations }, false)
    }

    /// Returns the request that reports a partition's refusal.
    #[must_use]
    pub fn fail(self, reason: String) -> RegistryRequest {
        self.topic.request(TopicChange::MarkFailed { revision: self.topic.revision, reason }, false)
    }
}
