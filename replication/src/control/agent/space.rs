//! The placement of replicas on the drives and shards of one node (docs/contributors/design/drives.md#drive-failures).
//!
//! A new replica goes to the drive with the least *pressure*: its replicas and their bytes, divided by its capacity.
//! There it goes to the shard with the fewest replicas. A replica is *misplaced* if that rule would put it somewhere
//! much emptier than where it is. Bytes drift with the load, so that alone does not justify a move in place.

use std::collections::BTreeMap;

use model::{GroupId, ShardId};

use super::epoch::has_drives;
use crate::control::SHARD_REPLICAS_MAX;
use crate::control::shard::{ReplicaStatus, ShardReplicas};

/// The use of the drives that can hold replicas of data groups.
pub(super) struct Space<'a> {
    drives: Vec<Drive<'a>>,
    /// The bytes that weigh as much as one replica: those of the mean replica, unless the drives are almost empty.
    unit_bytes: f64,
}

/// A replica that should leave its drive or shard.
#[derive(Clone, Copy)]
pub(super) struct Misplaced<'a> {
    pub(super) replica: &'a ReplicaStatus,
    /// True if the move relieves a full drive or evens the numbers of replicas, and so may be worth a risk.
    pub(super) may_move_in_place: bool,
}

/// The reason for which a replica is misplaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// Its drive is almost full.
    Overfull,
    /// Its drive or shard has too many replicas, whatever their sizes.
    Count,
    /// Its drive has larger replicas, or less free space, than another.
    Bytes,
}

#[derive(Default)]
struct Drive<'a> {
    usage: Usage,
    shards: Vec<Shard<'a>>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    count: usize,
    bytes: u64,
    /// The lower of the limit of the logs, and what the file system can give them.
    capacity_bytes: u64,
}

struct Shard<'a> {
    id: ShardId,
    /// The number of its replicas, including those that are about to be created.
    count: usize,
    status: &'a ShardReplicas,
}

impl<'a> Space<'a> {
    /// Returns the use of the drives. `new_count` gives the number of replicas that a shard is about to create.
    pub(super) fn new(shards: &'a [ShardReplicas], new_count: impl Fn(ShardId) -> usize) -> Self {
        let mut by_index: BTreeMap<u16, Drive<'a>> = BTreeMap::new();
        for (status, id) in shards.iter().zip((0..).map(ShardId)).filter(|(status, _)| status.takes_data()) {
            let Drive { usage, shards } = by_index.entry(status.drive.index).or_default();
            let count = status.replicas.len() + new_count(id);
            usage.count += count;
            usage.bytes += status.used_bytes;
            let possible_bytes = status.drive.free_bytes.map_or(u64::MAX, |free| usage.bytes.saturating_add(free));
            usage.capacity_bytes = status.drive.capacity_bytes.min(possible_bytes);
            shards.push(Shard { id, count, status });
        }
        let drives: Vec<_> = by_index.into_values().collect();
        let sum = |part: fn(Usage) -> f64| drives.iter().map(|drive| part(drive.usage)).sum::<f64>();
        let bytes = sum(|it| it.bytes as f64).max(DISK_SHARE_MIN * sum(|it| it.capacity_bytes as f64));
        let unit_bytes = bytes.max(1.0) / sum(|it| it.count as f64).max(1.0);
        Self { drives, unit_bytes }
    }

    /// Returns the shard for a new replica, unless none can take one.
    pub(super) fn choose_shard(&self) -> Option<ShardId> {
        self.drives[self.choose_drive(None)?].emptiest_shard().map(|shard| shard.id)
    }

    /// Returns the misplaced replica on the fullest drive, among those that `may_move` accepts. One that may move
    /// in place comes first.
    pub(super) fn misplaced(&self, may_move: impl Fn(&ReplicaStatus) -> bool) -> Option<Misplaced<'a>> {
        let mut candidates = Vec::new();
        for (position, Drive { usage, shards }) in self.drives.iter().enumerate() {
            for shard in shards {
                let of_data = shard.status.replicas.iter().filter(|replica| replica.state.group != GroupId::METADATA);
                for replica in of_data {
                    let Some(cause) = self.cause(position, shard, replica.bytes).filter(|_| may_move(replica)) else {
                        continue;
                    };
                    let may_move_in_place = cause != Cause::Bytes;
                    let is_overfull = usage.exceeds(OVERFULL_PERCENT);
                    let rank = (may_move_in_place, is_overfull, self.pressure(*usage), shard.count, replica.bytes);
                    candidates.push((rank, Misplaced { replica, may_move_in_place }));
                }
            }
        }
        candidates.into_iter().reduce(|best, next| if next.0 > best.0 { next } else { best }).map(|(_, it)| it)
    }

    /// Returns why a replica of this size should leave `shard`, which is on the drive at position `from`, if it should.
    fn cause(&self, from: usize, shard: &Shard<'_>, bytes: u64) -> Option<Cause> {
        let to = self.choose_drive(Some((from, bytes)))?;
        let source = &self.drives[from];
        let after = self.drives[to].usage.with(bytes);
        let is_much_less = |after: f64, before: f64| after <= (1.0 - DEAD_BAND) * before;
        let is_crowded =
            source.emptiest_shard().is_some_and(|it| is_much_less((it.count + 1) as f64, shard.count as f64));
        if to == from {
            return is_crowded.then_some(Cause::Count);
        }
        let is_relief = bytes > 0 && source.usage.exceeds(OVERFULL_PERCENT);
        let evens_drives = is_much_less(self.pressure(after), self.pressure(source.usage));
        let evens_counts = is_much_less(self.drives[to].density(after.count), source.density(source.usage.count));
        let cause = if is_relief {
            Cause::Overfull
        } else if is_crowded || evens_counts {
            Cause::Count
        } else {
            Cause::Bytes
        };
        (!after.exceeds(FULL_PERCENT) && (is_crowded || is_relief || evens_drives)).then_some(cause)
    }

    /// Returns the position of the drive for a new replica. `removed` is the drive and the size of its predecessor.
    fn choose_drive(&self, removed: Option<(usize, u64)>) -> Option<usize> {
        let open = self.drives.iter().enumerate().filter(|(_, drive)| drive.emptiest_shard().is_some());
        let ranked = open.map(|(position, Drive { usage, .. })| {
            let usage = removed.filter(|(from, _)| *from == position).map_or(*usage, |(_, bytes)| usage.without(bytes));
            (usage.exceeds(FULL_PERCENT), self.pressure(usage.with(0)), position)
        });
        ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(.., position)| position)
    }

    fn pressure(&self, usage: Usage) -> f64 {
        (usage.count as f64 + usage.bytes as f64 / self.unit_bytes) / usage.capacity_bytes.max(1) as f64
    }
}

impl<'a> Drive<'a> {
    /// Returns `count` divided by the limit of the logs, which is constant while the node runs.
    fn density(&self, count: usize) -> f64 {
        count as f64 / self.shards[0].status.drive.capacity_bytes.max(1) as f64
    }

    /// Returns the shard with the fewest replicas, and among those with the fewest bytes, if it can take another.
    fn emptiest_shard(&self) -> Option<&Shard<'a>> {
        let emptiest = self.shards.iter().min_by_key(|shard| (shard.count, shard.status.used_bytes));
        emptiest.filter(|shard| shard.count < SHARD_REPLICAS_MAX)
    }
}

impl Usage {
    const fn with(self, bytes: u64) -> Self {
        Self { count: self.count + 1, bytes: self.bytes + bytes, ..self }
    }

    const fn without(self, bytes: u64) -> Self {
        Self { count: self.count - 1, bytes: self.bytes.saturating_sub(bytes), ..self }
    }

    const fn exceeds(self, percent: u64) -> bool {
        self.bytes >= self.capacity_bytes / 100 * percent
    }
}

/// Returns the limit of the logs on all drives that can hold replicas of data groups, in bytes.
pub(super) fn capacity_bytes(shards: &[ShardReplicas]) -> u64 {
    let drives = shards.iter().filter(|shard| shard.takes_data()).map(|it| (it.drive.index, it.drive.capacity_bytes));
    drives.collect::<BTreeMap<_, _>>().into_values().sum()
}

/// Returns the part of the node's `capacity_bytes` for which the file systems have no room.
pub(super) fn lacking_bytes(shards: &[ShardReplicas], capacity_bytes: u64) -> u64 {
    if has_drives(shards) {
        let room_bytes = Space::new(shards, |_| 0).drives.iter().map(|drive| drive.usage.capacity_bytes).sum();
        return capacity_bytes.saturating_sub(room_bytes);
    }
    let used_bytes = shards.iter().map(|shard| shard.used_bytes).sum();
    let free_bytes = shards.first().and_then(|shard| shard.drive.free_bytes);
    free_bytes.map_or(0, |free_bytes| capacity_bytes.saturating_sub(free_bytes.saturating_add(used_bytes)))
}

/// The use from which a drive receives a replica only if all drives are that full.
const FULL_PERCENT: u64 = 85;
/// The use from which a drive gives up replicas to any drive with room.
const OVERFULL_PERCENT: u64 = 90;
/// The relative difference that is not worth a move. It is wider than between nodes, because a move within a node
/// lowers the group's redundancy.
const DEAD_BAND: f64 = 0.2;
/// The use of the drives below which bytes lose weight.
const DISK_SHARE_MIN: f64 = 0.1;
