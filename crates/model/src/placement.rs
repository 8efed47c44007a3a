//! Stream placement: names hash to slots, and slots map to Raft groups.

use std::collections::BTreeSet;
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
/// Invariant: the counts are recorded in the data directory. Only the number of shards can change, and it only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// Number of data groups in the cluster.
    pub groups_count: u32,
    /// Number of shards on this node.
    pub shards_count: u16,
}

/// The routing tables that never change: from slots to groups, and from storage-class groups to this node's shards.
///
/// No other code computes these mappings. They do not include where a regular group is, because its replicas move.
/// Clones share the tables.
#[derive(Clone, PartialEq, Eq)]
pub struct Routes {
    /// Group of each slot. Identical on every node.
    groups: Arc<[GroupId]>,
    /// Groups that own slots, sorted.
    data_groups: Arc<[GroupId]>,
    /// The shard on which an initial member starts with each of `data_groups`, unless that shard has lost its log.
    initial_shards: Arc<[Option<ShardId>]>,
    /// Number of regular shards on this node.
    shards_count: u16,
    /// Storage-class groups, sorted. Each has its own shard, numbered after the regular shards.
    classes: Arc<[(GroupId, ShardId)]>,
}

impl Routes {
    /// Returns the routes of one node. Slots are assigned to data groups round-robin.
    #[must_use]
    pub fn for_single_node(placement: Placement) -> Self {
        let Placement { groups_count, shards_count } = placement;
        let groups = (0..SLOTS_COUNT).map(|slot| GroupId(1 + slot % groups_count)).collect();
        let data_groups = (1..=groups_count).map(GroupId).collect();
        let initial_shards = (0..shards_count).map(ShardId).map(Some).cycle().take(groups_count as usize).collect();
        Self { groups, data_groups, initial_shards, shards_count, classes: [].into() }
    }

    /// Gives each shard as many initial data groups as `counts` lists for it. They are assigned round-robin, skipping
    /// the shards that have enough. The counts must add up to the number of data groups.
    #[must_use]
    pub fn with_initial_groups(self, counts: &[u32]) -> Self {
        let round = |round: u32| (0..=u16::MAX).zip(counts).filter(move |(_, count)| **count > round);
        let rounds = (0..counts.iter().copied().max().unwrap_or(0)).flat_map(round);
        Self { initial_shards: rounds.map(|(shard, _)| Some(ShardId(shard))).collect(), ..self }
    }

    /// Takes the initial data groups away from a shard that was recreated empty. No other shard gets them.
    #[must_use]
    pub fn without_initial_groups(self, shard: ShardId) -> Self {
        let initial_shards = self.initial_shards.iter().map(|initial| initial.filter(|it| *it != shard)).collect();
        Self { initial_shards, ..self }
    }

    /// Adds the given storage-class groups.
    #[must_use]
    pub fn with_classes(self, groups: &[GroupId]) -> Self {
        let groups: BTreeSet<_> = groups.iter().copied().collect();
        Self { classes: groups.into_iter().zip((self.shards_count..).map(ShardId)).collect(), ..self }
    }

    /// Returns the routes used inside a class shard, whose single group owns all slots.
    #[must_use]
    pub fn for_class(group: GroupId) -> Self {
        let groups = (0..SLOTS_COUNT).map(|_| group).collect();
        let initial_shards = [Some(ShardId(0))].into();
        Self { groups, data_groups: [group].into(), initial_shards, shards_count: 1, classes: [].into() }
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
                let ninth = number % 3 * 3 + number / 3;
                let count = self.data_groups.len();
                self.data_groups[(ninth * count).div_ceil(9).min(count - 1)]
            }
        }
    }

    /// Returns the data group that owns `slot`.
    #[must_use]
    pub fn group(&self, slot: Slot) -> GroupId {
        self.groups[usize::from(slot.0)]
    }

    /// Returns the shard of a storage-class group, or `None` for any other group.
    #[must_use]
    pub fn class_shard(&self, group: GroupId) -> Option<ShardId> {
        self.classes.iter().find(|(class, _)| *class == group).map(|(_, shard)| *shard)
    }

    /// Returns the shard on which an initial member starts with its replica of `group`, or `None` if there is no such
    /// group, or its shard was recreated.
    ///
    /// Data groups are assigned to shards round-robin. The metadata group is on the first shard, unless that belongs to
    /// a storage class.
    #[must_use]
    pub fn initial_shard(&self, group: GroupId) -> Option<ShardId> {
        if group == GroupId::METADATA {
            return self.data_groups.first().is_some_and(|first| !first.is_class_group()).then_some(ShardId(0));
        }
        let position = self.data_groups.binary_search(&group).ok()?;
        *self.initial_shards.get(position)?
    }

    /// Returns the groups with which `shard` starts on an initial member, sorted.
    pub fn initial_groups_of(&self, shard: ShardId) -> impl Iterator<Item = GroupId> + '_ {
        let groups = std::iter::once(GroupId::METADATA).chain(self.data_groups.iter().copied());
        groups.filter(move |group| self.initial_shard(*group) == Some(shard))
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
        (0..self.shards_count).map(ShardId).collect()
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes")
            .field("groups_count", &self.data_groups.len())
            .field("shards_count", &self.shards_count)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_group_and_every_group_a_shard() {
        for (groups_count, shards_count) in [(1, 1), (8, 1), (8, 2), (9, 4), (2, 4)] {
            let routes = Routes::for_single_node(Placement { groups_count, shards_count });
            let data: Vec<GroupId> = (1..=groups_count).map(GroupId).collect();
            assert_eq!(routes.data_groups(), data);
            assert!(routes.shards().into_iter().eq((0..shards_count).map(ShardId)));
            assert_eq!(routes.initial_shard(GroupId::METADATA), Some(ShardId(0)));
            assert_eq!(routes.initial_shard(GroupId(groups_count + 1)), None);
            let by_shard: BTreeSet<GroupId> =
                routes.shards().into_iter().flat_map(|shard| routes.initial_groups_of(shard)).collect();
            assert!(by_shard.into_iter().eq(std::iter::once(GroupId::METADATA).chain(data)));
        }
    }

    #[test]
    fn placement_is_stable_across_versions() {
        let slot = Slot::of(&BasinName::try_from("some-basin").unwrap(), &StreamName::try_from("a/stream").unwrap());
        let routes = Routes::for_single_node(Placement { groups_count: 16, shards_count: 2 });
        let group = routes.group(slot);
        assert_eq!((slot, group, routes.initial_shard(group)), SOME_STREAM);
    }

    #[test]
    fn class_shards_follow_all_regular_shards_and_have_no_metadata_group() {
        let class = GroupId::EXPRESS;
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 4 }).with_classes(&[class]);
        assert_eq!((routes.class_shard(class), routes.initial_shard(class)), (Some(ShardId(4)), None));
        assert!(Routes::for_class(class).initial_groups_of(ShardId(0)).eq([class]));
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
