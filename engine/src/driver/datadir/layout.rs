//! The layout of a node: its drives, the drive of each shard, and the groups with which each shard starts.
//!
//! Shards are divided among drives, and groups among shards, in proportion to capacity by the Sainte-Laguë method,
//! after each has received one. See docs/contributors/design/drives.md. This module does no I/O, and the simulator runs
//! it too.

use std::fmt;
use std::path::PathBuf;

use model::placement::Placement;
use model::planted_bugs::planted;
use model::{Routes, ShardId};

use crate::shard::GROUPS_MAX;

/// The random ID in a drive's label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DriveId(pub u64);

impl DriveId {
    /// Stands for the data directory, which has no label.
    pub const DATA: Self = Self(0);

    /// Parses the displayed form.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text == "data" { Some(Self::DATA) } else { u64::from_str_radix(text, 16).ok().map(Self) }
    }
}

impl fmt::Display for DriveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::DATA { f.write_str("data") } else { write!(f, "{:016x}", self.0) }
    }
}

/// The drives and shards that the superblock records. There are no shards between `drive add` and the first start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// The drives, without the data directory.
    pub drives: Vec<DriveEntry>,
    /// Indexed by shard ID.
    pub shards: Vec<ShardEntry>,
}

/// The superblock's record of a drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriveEntry {
    /// The ID in the drive's label.
    pub id: DriveId,
    /// The absolute path at which the drive was last seen.
    pub(crate) path: PathBuf,
    /// The size of the drive's file system in bytes.
    pub capacity_bytes: u64,
    /// The last incarnation that is known to be in the label. A label with a lower one is an old copy.
    pub(crate) incarnation_min: u64,
    /// The last incarnation that may be in the label. A higher one shows that the superblock is an old copy.
    pub(crate) incarnation_max: u64,
    /// True if the drive went offline, and the cluster has since committed the removal of all its replicas.
    pub is_released: bool,
    /// True if the latest start that found the drive could not recover its logs.
    pub(crate) is_corrupt: bool,
}

/// The superblock's record of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardEntry {
    /// `None` from the removal of a lost drive until the next start.
    pub drive: Option<DriveId>,
    /// The number of data groups that the shard received when the data directory was created.
    pub(crate) initial_groups_count: u32,
    /// True once the shard's directory exists. The shard never runs before that.
    pub is_created: bool,
    /// True if a log of this shard was lost with its drive, so that the shard no longer has its initial groups.
    pub(crate) is_recreated: bool,
}

/// A drive or the data directory, as a candidate for a shard.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The drive, or [`DriveId::DATA`].
    pub id: DriveId,
    /// The size that determines its share of the shards, in bytes.
    pub capacity_bytes: u64,
}

impl DriveEntry {
    /// Returns the record of a drive that has just been labelled.
    #[must_use]
    pub const fn new(id: DriveId, path: PathBuf, capacity_bytes: u64) -> Self {
        Self { id, path, capacity_bytes, incarnation_min: 0, incarnation_max: 0, is_released: false, is_corrupt: false }
    }
}

impl ShardEntry {
    const ADDED: Self = Self { drive: None, initial_groups_count: 0, is_created: false, is_recreated: false };
    const IN_DATA: Self = Self { drive: Some(DriveId::DATA), is_created: true, ..Self::ADDED };
}

impl Layout {
    /// Returns the layout of a new node. With drives, they get the shards of `placement`, and the data directory gets
    /// one more for group 0.
    #[must_use]
    pub fn new(drives: Vec<DriveEntry>, placement: Placement) -> Self {
        let groups_count = placement.groups_count;
        let shards_count = u32::from(placement.shards_count);
        if drives.is_empty() {
            let count = |shard| groups_count / shards_count + u32::from(shard < groups_count % shards_count);
            let entry = |shard| ShardEntry { initial_groups_count: count(shard), ..ShardEntry::IN_DATA };
            return Self { drives, shards: (0..shards_count).map(entry).collect() };
        }
        let mut layout = Self { drives, shards: vec![ShardEntry::IN_DATA] };
        layout.grow(&layout.drive_targets(), shards_count as usize);
        layout.spread_groups(groups_count);
        layout
    }

    /// Returns the routing tables of the node.
    #[must_use]
    pub fn routes(&self, placement: Placement) -> Routes {
        let counts: Vec<_> = self.shards.iter().map(|shard| shard.initial_groups_count).collect();
        let routes = Routes::for_single_node(placement).with_initial_groups(&counts);
        let recreated = (0..).map(ShardId).zip(&self.shards).filter(|(_, shard)| shard.is_recreated);
        recreated.fold(routes, |routes, (shard, _)| routes.without_initial_groups(shard))
    }

    /// Returns true if the data directory holds only group 0.
    #[must_use]
    pub fn is_data_metadata_only(&self) -> bool {
        self.shards.first().is_none_or(|shard| shard.initial_groups_count == 0)
    }

    /// Returns the number of shards that can hold data groups, which is what `--shards` sets.
    pub(crate) fn data_shards_count(&self) -> u16 {
        let count = self.shards.len().saturating_sub(self.is_data_metadata_only().into());
        u16::try_from(count).unwrap_or(u16::MAX)
    }

    /// Returns the record of a drive. The data directory has none.
    #[must_use]
    pub fn drive(&self, id: DriveId) -> Option<&DriveEntry> {
        self.drives.iter().find(|drive| drive.id == id)
    }

    /// Returns all drives with their recorded capacities, whether or not they are present.
    pub(crate) fn drive_targets(&self) -> Vec<Target> {
        self.drives.iter().map(|it| Target { id: it.id, capacity_bytes: it.capacity_bytes }).collect()
    }

    pub(crate) fn shard(&mut self, shard: ShardId) -> &mut ShardEntry {
        &mut self.shards[usize::from(shard.0)]
    }

    /// Returns the shards on a drive or in the data directory, sorted.
    #[must_use]
    pub fn shards_on(&self, id: DriveId) -> Vec<ShardId> {
        let shards = (0..).map(ShardId).zip(&self.shards);
        shards.filter(|(_, entry)| entry.drive == Some(id)).map(|(shard, _)| shard).collect()
    }

    /// Returns the shards on a drive whose directories must exist.
    pub(crate) fn created_shards_on(&self, id: DriveId) -> Vec<ShardId> {
        self.shards_on(id).into_iter().filter(|shard| self.shards[usize::from(shard.0)].is_created).collect()
    }

    /// Forgets a drive. Its shards start empty on `successor`, or wherever [`Layout::grow`] puts them.
    pub fn forget(&mut self, id: DriveId, successor: Option<DriveId>) {
        self.drives.retain(|drive| drive.id != id);
        for shard in self.shards.iter_mut().filter(|shard| shard.drive == Some(id)) {
            shard.is_recreated |= planted!(shard.is_created, MissingDriveStartsEmpty => false);
            shard.drive = successor;
            shard.is_created = false;
        }
    }

    /// Puts each shard that has no drive on one of `targets`.
    pub fn assign(&mut self, targets: &[Target]) {
        while let Some(at) = self.shards.iter().position(|shard| shard.drive.is_none())
            && let Some(target) = self.next_target(targets)
        {
            self.shards[at].drive = Some(target);
        }
    }

    /// Adds empty shards until `data_shards_count` can hold data groups, and each of `targets` has one.
    pub fn grow(&mut self, targets: &[Target], data_shards_count: usize) {
        self.assign(targets);
        while let Some(target) = self.next_target(targets)
            && (self.shards_on(target).is_empty() || usize::from(self.data_shards_count()) < data_shards_count)
        {
            self.shards.push(ShardEntry { drive: Some(target), ..ShardEntry::ADDED });
        }
    }

    /// Returns the target that is due the next shard.
    pub(crate) fn next_target(&self, targets: &[Target]) -> Option<DriveId> {
        targets.iter().min_by_key(|it| rank(self.shards_on(it.id).len(), it.capacity_bytes)).map(|target| target.id)
    }

    /// Returns a move that brings `targets` closer to their proportions. `loads` has a number for each shard, such as
    /// that of its replicas. The loads are evened first, and then the numbers of shards, with those that have no load.
    pub(crate) fn next_move(&self, targets: &[Target], loads: &[usize]) -> Option<(ShardId, DriveId)> {
        let load = |shard: ShardId| loads[usize::from(shard.0)];
        self.best_move(targets, load, |shard| load(shard) > 0)
            .or_else(|| self.best_move(targets, |_| 1, |shard| load(shard) == 0))
    }

    /// Returns a move from the most loaded target that evens the sums of the shards' weights. Shard 0 never moves.
    fn best_move(
        &self,
        targets: &[Target],
        weight: impl Fn(ShardId) -> usize,
        may_move: impl Fn(ShardId) -> bool,
    ) -> Option<(ShardId, DriveId)> {
        let sum = |target: &Target| self.shards_on(target.id).into_iter().map(&weight).sum::<usize>();
        let sums: Vec<_> = targets.iter().map(|target| (target, sum(target))).collect();
        let mut moves = Vec::new();
        for (from, from_sum) in &sums {
            for shard in self.shards_on(from.id).into_iter().filter(|shard| shard.0 > 0 && may_move(*shard)) {
                let weight = weight(shard);
                let held = weighted_rank(from_sum - weight, weight, from.capacity_bytes);
                let ranks = sums.iter().map(|(to, sum)| (weighted_rank(*sum, weight, to.capacity_bytes), to.id));
                let (due, to) = ranks.min_by_key(|(rank, _)| *rank)?;
                moves.extend((due < held).then_some((held, shard, to)));
            }
        }
        moves.into_iter().max().map(|(_, shard, to)| (shard, to))
    }

    /// Divides the data groups among the shards on drives, in proportion to each shard's part of its drive.
    fn spread_groups(&mut self, groups_count: u32) {
        let part_bytes = |shard: &ShardEntry| {
            let drive = self.drive(shard.drive?)?;
            Some(drive.capacity_bytes / self.shards_on(drive.id).len() as u64)
        };
        let parts: Vec<_> = self.shards.iter().map(part_bytes).collect();
        for _ in 0..groups_count {
            let shards = self.shards.iter_mut().zip(&parts).filter_map(|(shard, part)| Some((shard, (*part)?)));
            let next = shards.min_by_key(|(shard, part_bytes)| {
                let count = shard.initial_groups_count;
                (count >= GROUPS_MAX.into(), rank(count as usize, *part_bytes))
            });
            if let Some((shard, _)) = next {
                shard.initial_groups_count += 1;
            }
        }
    }
}

/// Orders the holders of `count` items each: the lowest receives the next item.
fn rank(count: usize, capacity_bytes: u64) -> (bool, u128) {
    weighted_rank(count, 1, capacity_bytes)
}

/// Like [`rank`], for items whose weights add up to `sum`, and a next item of `weight`.
fn weighted_rank(sum: usize, weight: usize, capacity_bytes: u64) -> (bool, u128) {
    (sum > 0, ((2 * sum as u128 + weight as u128) << 64) / u128::from(capacity_bytes.max(1)))
}

#[cfg(test)]
mod tests {
    use model::GroupId;

    use super::*;

    fn layout(capacities: &[u64], shards_count: u16, groups_count: u32) -> Layout {
        let drives = (1..).zip(capacities).map(|(id, size)| DriveEntry::new(DriveId(id), PathBuf::new(), size << 40));
        Layout::new(drives.collect(), Placement { groups_count, shards_count })
    }

    fn targets(capacities: &[u64]) -> Vec<Target> {
        (1..).zip(capacities).map(|(id, size)| Target { id: DriveId(id), capacity_bytes: size << 40 }).collect()
    }

    /// Returns the numbers of shards and of initial data groups on a drive.
    fn load(layout: &Layout, id: u64) -> (usize, u32) {
        let shards = layout.shards.iter().filter(|shard| shard.drive == Some(DriveId(id)));
        (shards.clone().count(), shards.map(|shard| shard.initial_groups_count).sum())
    }

    fn initial_shards(layout: &Layout, groups_count: u32) -> Vec<Option<ShardId>> {
        let routes = layout.routes(Placement { groups_count, shards_count: layout.shards.len().try_into().unwrap() });
        (0..=groups_count).map(|group| routes.initial_shard(GroupId(group))).collect()
    }

    #[test]
    fn shards_and_groups_follow_capacity_and_the_data_directory_keeps_only_group_0() {
        let many = layout(&[1, 2, 1], 8, 120);
        assert_eq!([0, 1, 2, 3].map(|id| load(&many, id)), [(1, 0), (2, 30), (4, 60), (2, 30)]);
        let few = layout(&[1, 4], 1, 120);
        assert_eq!([1, 2].map(|id| load(&few, id)), [(1, 24), (1, 96)]);
        assert_eq!(load(&layout(&[1, 100], 2, 600), 2), (1, GROUPS_MAX.into()));
    }

    #[test]
    fn a_layout_without_drives_has_the_routes_of_earlier_versions() {
        for (groups_count, shards_count) in [(1, 1), (9, 4), (2, 4), (120, 7)] {
            let placement = Placement { groups_count, shards_count };
            assert_eq!(layout(&[], shards_count, groups_count).routes(placement), Routes::for_single_node(placement));
        }
    }

    #[test]
    fn added_shards_start_empty_and_do_not_change_the_groups_of_others() {
        let mut layout = layout(&[1, 1], 4, 10);
        let before = initial_shards(&layout, 10);
        layout.grow(&targets(&[1, 1, 1]), 0);
        assert_eq!(load(&layout, 3), (1, 0));
        layout.grow(&targets(&[1, 1, 1]), 6);
        assert_eq!((load(&layout, 3), initial_shards(&layout, 10)), ((2, 0), before));
    }

    #[test]
    fn the_shards_of_a_forgotten_drive_lose_their_initial_groups() {
        let mut layout = layout(&[1, 1], 2, 4);
        layout.shards.iter_mut().for_each(|shard| shard.is_created = true);
        layout.forget(DriveId(2), None);
        layout.assign(&[targets(&[1])[0], Target { id: DriveId(9), capacity_bytes: 1 << 40 }]);
        assert_eq!((layout.shards_on(DriveId(9)), layout.created_shards_on(DriveId(9))), (vec![ShardId(2)], vec![]));
        assert_eq!(initial_shards(&layout, 4), [Some(0), Some(1), None, Some(1), None].map(|it| it.map(ShardId)));
    }

    #[test]
    fn shards_with_replicas_are_exchanged_for_the_empty_ones_of_an_added_drive() {
        let mut layout = layout(&[1], 4, 12);
        let all = targets(&[1, 1]);
        layout.grow(&all, 8);
        let loads = [0, 5, 1, 3, 3, 0, 0, 0, 0];
        while let Some((shard, to)) = layout.next_move(&all, &loads) {
            layout.shard(shard).drive = Some(to);
        }
        for shards in all.iter().map(|target| layout.shards_on(target.id)) {
            assert_eq!(shards.len(), 4);
            assert_eq!(shards.iter().map(|shard| loads[usize::from(shard.0)]).sum::<usize>(), 6);
        }
    }

    #[test]
    fn moves_end_at_the_proportions_and_never_take_shard_0() {
        let mut layout = layout(&[], 7, 56);
        let mut all = targets(&[1, 2]);
        all.push(Target { id: DriveId::DATA, capacity_bytes: 1 });
        let mut moves_count = 0;
        while let Some((shard, to)) = layout.next_move(&all, &[1; 7]) {
            layout.shard(shard).drive = Some(to);
            moves_count += 1;
        }
        assert_eq!((moves_count, load(&layout, 1).0, load(&layout, 2).0), (6, 2, 4));
        assert_eq!(layout.shards_on(DriveId::DATA), [ShardId(0)]);
    }
}
