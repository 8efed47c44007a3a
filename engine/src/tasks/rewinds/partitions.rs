//! The partitions in which the task that follows a rewind looks for open transactions.

use std::collections::BTreeMap;

use model::kafka::{TopicId, TopicName};
use model::{BasinId, BasinName};

use crate::event::Target;

/// A basin that has topics.
#[derive(Debug, Clone)]
pub struct BasinPartitions {
    /// The ID of the basin.
    pub id: BasinId,
    /// The name of the basin.
    pub name: BasinName,
    /// All partitions, by the ID of their topic and their index.
    pub partitions: BTreeMap<(TopicId, u32), Partition>,
}

/// One partition of a topic.
#[derive(Debug, Clone)]
pub struct Partition {
    /// The name of its topic.
    pub topic: TopicName,
    /// Its stream, addressed to the data group that owns the stream's name.
    pub target: Target,
    /// True if a Standard or Express shard has its records, so that a rewind of that group loses none.
    pub is_in_class: bool,
}
