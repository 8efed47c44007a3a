//! Stream placement: names hash to slots, slots map to Raft groups, and groups map to shards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use crate::name::{BasinName, StreamName};

/// Number of hash slots. It must never change, because a stream's slot is permanent.
pub const SLOTS_COUNT: u32 = 65_536;

/// Maximum number of data groups. Each then has 16 slots.
pub const GROUPS_COUNT_MAX: u32 = 4096;

/// One of the [`SLOTS_COUNT`] hash slots of the name space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u16);

/// ID of a Raft group. Group 0 is the metadata group, and data groups start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl GroupId {
    /// The group that holds basins and access tokens.
    pub const METADATA: Self = Self(0);
}

/// Zero-based ID of a shard, which consists of one log and the groups that share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// ID of a basin. IDs are never reused, so a basin that is deleted and created again gets a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BasinId(pub u64);

/// ID of a stream within its group. IDs are never reused, so a stream that is deleted and created again gets a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

impl Slot {
    /// Returns the slot of a stream: the top 16 bits of XXH3-64 over basin name, NUL and stream name.
    #[must_use]
    pub fn of(basin: &BasinName, stream: &StreamName) -> Self {
        Self::of_name(basin, stream.as_str())
    }

    /// Returns the slot of a Kafka consumer group or transactional ID, which is hashed like a stream name.
    #[must_use]
    pub fn of_consumer_group(basin: &BasinName, group_id: &str) -> Self {
        Self::of_name(basin, group_id)
    }

    fn of_name(basin: &BasinName, name: &str) -> Self {
        let mut hash = Xxh3::new();
        hash.update(basin.as_str().as_bytes());
        hash.update(&[0]);
        hash.update(name.as_bytes());
        Self((hash.digest() >> 48) as u16)
    }
}

/// Group and shard counts of a node, from which [`Routes`] is derived.
///
/// Invariant: the counts are fixed when the data directory is created, and are recorded in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// Number of data groups, at least 1 per shard.
    pub groups_count: u32,
    /// Number of shards.
    pub shards_count: u16,
}

/// Routing tables from slots to groups, and from groups to the shards of this node.
///
/// No other code computes these mappings. Clones share the tables.
#[derive(Clone, PartialEq, Eq)]
pub struct Routes {
    /// Group of each slot. Identical on every node.
    groups: Arc<[GroupId]>,
    /// Groups that own slots, sorted.
    data_groups: Arc<[GroupId]>,
    /// Shard of each group on this node.
    shards: Arc<BTreeMap<GroupId, ShardId>>,
    /// Number of regular shards on this node.
    shards_count: u16,
    /// Storage-class groups, sorted. Each has its own shard, numbered after the regular shards.
    classes: Arc<[(GroupId, ShardId)]>,
}

impl Routes {
    /// Returns the routes of a node that hosts all groups. Slots are assigned to data groups, and data groups to
    /// shards, round-robin. The metadata group is on the first shard.
    #[must_use]
    pub fn for_single_node(placement: Placement) -> Self {
        let Placement { groups_count, shards_count } = placement;
        let data_group = |slot: u32| GroupId(1 + slot % groups_count);
        let shard = |group: u32| {
            let shard = group % u32::from(shards_count);
            ShardId(u16::try_from(shard).expect("less than shards_count, a u16"))
        };
        let mut shards: BTreeMap<_, _> = (0..groups_count).map(|group| (GroupId(1 + group), shard(group))).collect();
        shards.insert(GroupId::METADATA, ShardId(0));
        let data_groups = (1..=groups_count).map(GroupId).collect();
        let groups = (0..SLOTS_COUNT).map(data_group).collect();
        Self { groups, data_groups, shards: Arc::new(shards), shards_count, classes: [].into() }
    }

    /// Adds the given storage-class groups.
    #[must_use]
    pub fn with_classes(self, groups: &[GroupId]) -> Self {
        let first = self.shards.values().max().map_or(0, |last| last.0 + 1);
        let groups: BTreeSet<_> = groups.iter().copied().collect();
        Self { classes: groups.into_iter().zip((first..).map(ShardId)).collect(), ..self }
    }

    /// Returns the routes used inside a class shard, whose single group owns all slots.
    #[must_use]
    pub fn for_class(group: GroupId) -> Self {
        let (groups, shards) = ((0..SLOTS_COUNT).map(|_| group).collect(), [(group, ShardId(0))].into());
        Self { groups, data_groups: [group].into(), shards: Arc::new(shards), shards_count: 1, classes: [].into() }
    }

    /// Returns the storage-class groups and their shards, sorted. [`Routes::data_groups`] and [`Routes::shards`]
    /// exclude them.
    #[must_use]
    pub fn classes(&self) -> &[(GroupId, ShardId)] {
        &self.classes
    }

    /// Returns the group whose leader serves requests for `group`.
    ///
    /// A regular group is its own host. The first shard of a storage class is hosted by group 0. Further shards rotate
    /// over the thirds of the data groups, because each third prefers a different one of three nodes. The result does
    /// not depend on any state on which nodes may temporarily disagree.
    #[must_use]
    pub fn host_of(&self, group: GroupId) -> GroupId {
        match group.class_shard().map(usize::from) {
            None => group,
            Some(0) => GroupId::METADATA,
            Some(number) => {
                let (ninth, count) = (number % 3 * 3 + number / 3, self.data_groups.len());
                self.data_groups[(ninth * count).div_ceil(9).min(count - 1)]
            }
        }
    }

    /// Returns the data group that owns `slot`.
    #[must_use]
    pub fn group(&self, slot: Slot) -> GroupId {
        self.groups[usize::from(slot.0)]
    }

    /// Returns the local shard that hosts `group`, or `None` if the group is not on this node.
    #[must_use]
    pub fn shard(&self, group: GroupId) -> Option<ShardId> {
        let class_shard = || self.classes.iter().find(|(class, _)| *class == group).map(|(_, shard)| *shard);
        self.shards.get(&group).copied().or_else(class_shard)
    }

    /// Returns the groups on `shard`, sorted.
    pub fn groups_of(&self, shard: ShardId) -> impl Iterator<Item = GroupId> + '_ {
        self.shards.iter().filter(move |(_, on)| **on == shard).map(|(group, _)| *group)
    }

    /// Returns all groups that own slots, on any node, sorted.
    #[must_use]
    pub fn data_groups(&self) -> &[GroupId] {
        &self.data_groups
    }

    /// Returns the number of regular shards on this node.
    #[must_use]
    pub const fn shards_count(&self) -> u16 {
        self.shards_count
    }

    /// Returns the shards of this node.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<ShardId> {
        self.shards.values().copied().collect()
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes").field("shards", &self.shards).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_group_and_every_group_a_shard() {
        for (groups_count, shards_count) in [(1, 1), (8, 1), (8, 2), (9, 4)] {
            let routes = Routes::for_single_node(Placement { groups_count, shards_count });
            let data: Vec<GroupId> = (1..=groups_count).map(GroupId).collect();
            assert_eq!(routes.data_groups(), data);
            assert!(routes.shards().into_iter().eq((0..shards_count).map(ShardId)));
            assert_eq!(routes.shard(GroupId::METADATA), Some(ShardId(0)));
            assert_eq!(routes.shard(GroupId(groups_count + 1)), None);
            let by_shard: BTreeSet<GroupId> =
                routes.shards().into_iter().flat_map(|shard| routes.groups_of(shard).collect::<Vec<_>>()).collect();
            assert!(by_shard.into_iter().eq(std::iter::once(GroupId::METADATA).chain(data)));
        }
    }

    #[test]
    fn placement_is_stable_across_versions() {
        let slot = Slot::of(&BasinName::try_from("some-basin").unwrap(), &StreamName::try_from("a/stream").unwrap());
        let routes = Routes::for_single_node(Placement { groups_count: 16, shards_count: 2 });
        let group = routes.group(slot);
        assert_eq!((slot, group, routes.shard(group)), SOME_STREAM);
    }

    #[test]
    fn class_shards_rotate_over_thirds_of_the_groups() {
        let hosts = |groups_count| {
            let routes = Routes::for_single_node(Placement { groups_count, shards_count: 1 });
            GroupId::EXPRESS.shards(crate::claim::CLASS_SHARDS_MAX).map(|it| routes.host_of(it).0).collect::<Vec<_>>()
        };
        assert_eq!(hosts(48), [0, 17, 33, 7, 23, 39, 12, 28, 44]);
        assert_eq!(hosts(1), [0, 1, 1, 1, 1, 1, 1, 1, 1]);
    }

    const SOME_STREAM: (Slot, GroupId, Option<ShardId>) = (Slot(16_005), GroupId(6), Some(ShardId(1)));
}
