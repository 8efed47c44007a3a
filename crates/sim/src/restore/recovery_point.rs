//! The rules of the restore scenario for the recovery point: a restore reports the loss of any object on which it
//! depends, also of the newest one.

use engine::event::{GroupQuery, LineageStatus, Op, Reply};
use engine::shard::{CATALOG_FORMAT, TieredGroup};
use model::GroupId;
use tiering::recovery_point::{RecoveryPoint, StoredPoint};
use tiering::{ChunkId, expect_ready, inventory};

use super::{GROUPS, RestoreScenario};
use crate::bucket::{Bucket, RestoreView};
use crate::violation::{ScenarioViolation, violation};

/// A recovery point, and what the bucket had before the node was queried for it.
pub(super) struct Promise {
    pub(super) point: RecoveryPoint,
    /// The position of the newest catalog of each of [`GROUPS`].
    catalogs: [Option<(u64, u64)>; GROUPS.len()],
}

impl RestoreScenario {
    /// Determines a recovery point, as the leader of group 0 does.
    pub(super) fn store_recovery_point(&mut self) -> Result<(), ScenarioViolation> {
        let catalogs = GROUPS.map(|group| newest_position(&self.node.bucket, group));
        let queried_ms = self.node.now_us / 1000;
        let mut statuses = Vec::new();
        for group in GROUPS {
            let reply = self.node.request(Op::QueryGroup { group, query: GroupQuery::Lineage })?;
            let Reply::Lineage(status) = reply else { return Ok(()) };
            statuses.push(*status);
        }
        if let Some(point) = LineageStatus::recovery_point(&statuses, queried_ms) {
            self.promise = Some(Promise { point, catalogs });
        }
        Ok(())
    }

    /// Loads copies of the bucket without the newest catalogs or chunks of a group, and a corrupt recovery point.
    pub(super) fn check_recovery_point(&mut self) -> Result<(), ScenarioViolation> {
        let Some(Promise { point, catalogs }) = &self.promise else { return Ok(()) };
        let mut object = point.encode().to_vec();
        let at = self.rng.index(object.len());
        object[at] ^= 1 << self.rng.index(8);
        if StoredPoint::decode(Some(&object)).intact().is_some_and(|decoded| decoded != point) {
            return Err(violation!("a restore accepts a recovery point with a bad bit in byte {at}"));
        }

        let at = self.rng.index(GROUPS.len());
        let group = GROUPS[at];
        let mut bucket = self.node.bucket.clone();
        for object in bucket.catalogs_of(group).0.into_iter().take(1 + self.rng.index(3)) {
            bucket.catalogs.remove(&(group, object.name));
        }
        if newest_position(&bucket, group) < catalogs[at] {
            self.counts.broken_promises += 1;
            if load(&bucket, group, point)?.losses().is_empty() {
                return Err(violation!(
                    "a restore promises a point, but lacks the newest catalog of group {}",
                    group.0
                ));
            }
        }

        let saved = point.group(group).expect("the scenario has the latest level");
        let is_newest = newest_position(&self.node.bucket, group) == Some((saved.term, saved.index));
        let Some(number) = saved.chunks.last().filter(|_| is_newest) else { return Ok(()) };
        let mut bucket = self.node.bucket.clone();
        bucket.delete(group, &[ChunkId { term: saved.term, number: *number }]);
        self.counts.broken_promises += 1;
        if load(&bucket, group, point)?.losses().is_empty() {
            return Err(violation!("a restore promises a point, but lacks the newest chunk of group {}", group.0));
        }
        Ok(())
    }
}

fn newest_position(bucket: &Bucket, group: GroupId) -> Option<(u64, u64)> {
    bucket.catalogs_of(group).0.first().map(|newest| newest.position())
}

fn load(bucket: &Bucket, group: GroupId, point: &RecoveryPoint) -> Result<TieredGroup, ScenarioViolation> {
    let view = RestoreView { bucket, omissions: None };
    Ok(expect_ready(inventory::load_group_up_to(&view, group, CATALOG_FORMAT, Some(point)))?)
}
