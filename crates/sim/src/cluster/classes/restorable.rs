//! Checks that the acknowledged appends of storage classes would survive the loss of all disks, although uploads of
//! notes and catalogs fail.
//!
//! The journal of the class has the records. Requests find them only if a restore from the tier yields the stream's
//! claim and its basin. A restore is expensive, so it follows the first append to each stream, and a few later ones.

use std::collections::{BTreeMap, BTreeSet};

use engine::event::{Event, Op, Reply, Target, TierDone, TierJob};
use engine::shard::{Skip, noted_basins, restore};
use model::{GroupId, NamePrefix, StreamId};

use super::{ClassSim, NAME_SHARD};
use crate::bucket::{Bucket, slow_down_error};
use crate::disk::{Disk, DiskJob};
use crate::recovered_shard::RecoveredShard;
use crate::violation::{ScenarioViolation, violation};

/// The failures of uploads, and the deletions after which a restore may lack a claim.
#[derive(Default)]
pub(super) struct RestoreChecks {
    /// The time until which the bucket rejects the notes and catalogs of each group, in microseconds.
    outages: BTreeMap<GroupId, u64>,
    /// The name of each unfinished deletion, by its logical start time.
    open_deletions: BTreeMap<u64, usize>,
    /// The logical time at which the last deletion of each name ended.
    deletion_ends: BTreeMap<usize, u64>,
    pub(super) is_basin_deleted: bool,
    checked_streams: BTreeSet<(GroupId, StreamId)>,
}

impl RestoreChecks {
    pub(super) fn begin_deletion(&mut self, name: usize, start_id: u64) {
        self.open_deletions.insert(start_id, name);
    }

    pub(super) fn end_deletion(&mut self, name: usize, start_id: u64, end_id: u64) {
        self.open_deletions.remove(&start_id);
        self.deletion_ends.insert(name, end_id);
    }

    /// Returns true if the stream with this name may have been deleted after the logical time `since_id`.
    fn may_be_deleted(&self, name: usize, since_id: u64) -> bool {
        self.is_basin_deleted
            || self.open_deletions.values().any(|other| *other == name)
            || self.deletion_ends.get(&name).is_some_and(|end_id| *end_id > since_id)
    }
}

impl ClassSim {
    /// Lets the bucket reject the notes and catalogs of one Raft group, sometimes for longer than a request waits.
    pub(super) fn begin_catalog_outage(&mut self) {
        let groups: Vec<_> = self.raft_groups().collect();
        let group = self.rng.pick(&groups);
        let for_us_max = if self.rng.one_in(16) { LONG_OUTAGE_US_MAX } else { OUTAGE_US_MAX };
        let until_us = self.now_us + self.rng.below(for_us_max);
        self.trace(NAME_SHARD, "cannot upload catalogs", &(group, until_us));
        self.restore_checks.outages.insert(group, until_us);
    }

    /// Returns the result of a job that an outage prevents, or `None` if the job is not affected.
    pub(super) fn reject_upload(&self, job: &DiskJob) -> Option<Event> {
        let (group, done) = if let DiskJob::Tier(TierJob::Note(note)) = job {
            (note.group, TierDone::NoteWritten(note.group, note.id, Err(slow_down_error())))
        } else if let DiskJob::Tier(TierJob::Catalog(part)) = job {
            (part.group, TierDone::CatalogWritten(Err(slow_down_error())))
        } else {
            return None;
        };
        let until_us = *self.restore_checks.outages.get(&group)?;
        (self.has_faults && self.now_us < until_us).then_some(Event::Tier(done))
    }

    /// Handles the acknowledgement of an append to a stream of `class` that started at the logical time `start_id`.
    pub(super) fn check_restorable(
        &mut self,
        name: usize,
        start_id: u64,
        class: GroupId,
        stream: StreamId,
    ) -> Result<(), ScenarioViolation> {
        if self.restore_checks.may_be_deleted(name, start_id) {
            return Ok(());
        }
        let is_first = self.restore_checks.checked_streams.insert((class, stream));
        if !is_first && !self.rng.one_in(APPENDS_PER_CHECK) {
            return Ok(());
        }
        let config = self.shard_config(NAME_SHARD);
        let groups: Vec<_> = self.raft_groups().map(|id| self.tier.group(id)).collect();
        let (log, _) = noted_basins(&groups)
            .and_then(|basins| restore(&config, groups, &basins, Skip::NONE))
            .map_err(ScenarioViolation)?;
        // No record is read, so the restored shard needs no chunks.
        let disk = Disk::restored(config.segment_bytes, Bucket::default(), log);
        let mut restored = RecoveredShard::recover(config, &disk, self.now(0))?;
        verify_claim(&mut restored, &disk, &self.target(name), class)
    }

    fn raft_groups(&self) -> impl Iterator<Item = GroupId> {
        std::iter::once(GroupId::METADATA).chain(self.routes.data_groups().iter().copied())
    }
}

/// Verifies that a shard that was restored from the tier has the basin of a stream, and its claim for `class`.
pub(super) fn verify_claim(
    restored: &mut RecoveredShard,
    disk: &Disk,
    target: &Target,
    class: GroupId,
) -> Result<(), ScenarioViolation> {
    let name = &target.stream;
    if !restored.basins.contains(&target.basin_id) {
        return Err(violation!("{name} has acknowledged records, but a restore lacks its basin"));
    }
    let list = Op::ListStreams {
        basin_id: target.basin_id,
        prefix: NamePrefix::empty(),
        start_after: NamePrefix::empty(),
        limit: usize::MAX,
    };
    let Some(Reply::Streams(rows, _)) = restored.execute(disk, list) else {
        return Err(violation!("a restored shard does not list its streams"));
    };
    let row = rows.iter().find(|row| row.name == *name);
    if row.is_some_and(|row| row.claimed_by == Some(class) && row.deleted_at_ms.is_none()) {
        return Ok(());
    }
    Err(violation!("{name} has acknowledged records in {class:?}, but a restore has {row:?} instead of its claim"))
}

const APPENDS_PER_CHECK: u64 = 100;
const OUTAGE_US_MAX: u64 = 1_500_000;
const LONG_OUTAGE_US_MAX: u64 = 15_000_000;
