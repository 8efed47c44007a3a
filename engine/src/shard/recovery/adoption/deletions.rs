//! The streams, basins and topics that a survivor has, and that the lost replicas have deleted.
//!
//! A catalog is a complete and checksummed state of its group, and states how far IDs had been allocated. It therefore
//! records the deletion of everything below that mark which it lacks. That holds only if the catalog continues the
//! survivor's own history. After an abandonment, both histories have allocated the same IDs, and the operator has given
//! up the changes of the other one, including its deletions. A survivor of group 0 that may be an old copy is treated
//! in the same way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::lineage::restores_between;
use registry::RegistryView;

use crate::log::tier_job::{AdoptedChange, AdoptionJob, SurvivingStream};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::stream::state::Lifecycle;
use crate::stream::table::generation_of;

/// Returns true if the catalog at `position`, a term and an index, is a later state of the survivor's history. What a
/// catalog lacks after another rewind may have been lost instead of deleted.
pub(super) fn continues_history(job: &AdoptionJob, position: (u64, u64)) -> bool {
    job.rewind.kept.is_some_and(|kept| position > kept && restores_between(kept.0, position.0) == 0)
}

/// Returns the survivor's streams that `catalog` has deleted, which was written `age` ago. A claim stays, because its
/// name may have a later stream in the same class shard.
pub(super) fn deleted_streams<'a>(
    job: &'a AdoptionJob,
    catalog: &SnapshotPage,
    age: Duration,
) -> Vec<&'a SurvivingStream> {
    let Some(group) = &catalog.group else { return Vec::new() };
    let dropped: BTreeSet<_> = group.dropped.iter().collect();
    let rows = catalog.rows.iter().map(|(_, row)| row);
    let live = rows.filter(|row| row.lifecycle == Lifecycle::Active && !dropped.contains(&row.basin));
    let live: BTreeSet<_> = live.map(|row| row.id).collect();
    // A later write shows that the survivor is an old copy which has continued without its bucket.
    let catalog_s = u64::from(job.now_s).saturating_sub(age.as_secs());
    let known =
        job.streams.iter().filter(|it| generation_of(it.id) <= group.generation && is_idle_since(it, catalog_s));
    known.filter(|stream| stream.claimed_by.is_none() && !live.contains(&stream.id)).collect()
}

/// Returns true if the survivor has not written to a stream after `time_s` (Unix seconds) of the lost history.
pub(super) fn is_idle_since(stream: &SurvivingStream, time_s: u64) -> bool {
    u64::from(stream.written_s) <= time_s + CLOCK_SKEW_S_MAX
}

/// Returns the deletions of the survivor's basins and topics that `catalog` has deleted.
pub(super) fn deleted_metadata(job: &AdoptionJob, catalog: &SnapshotPage) -> Vec<AdoptedChange> {
    let basins = catalog.basins.iter().map(|(info, _)| info);
    let live: BTreeSet<_> = basins.filter(|info| info.deleted_at_ms.is_none()).map(|info| info.id).collect();
    let known_id = catalog.known_basin_id.unwrap_or(0);
    let deleted = job.basins.iter().filter(|info| info.id.0 <= known_id && !live.contains(&info.id));
    let mut changes: Vec<_> = deleted.cloned().map(AdoptedChange::DeleteBasin).collect();
    // The IDs of topics are random, so only the index shows that the catalog has known all of them.
    let catalog_index = catalog.group.as_ref().map(|row| row.applied_index);
    if job.rewind.kept.is_some_and(|(_, kept_index)| catalog_index >= Some(kept_index)) {
        let mut own = RegistryView::default();
        job.topic_rows.iter().for_each(|(key, value)| own.apply(key, Some(value)));
        let mut newer = RegistryView::default();
        catalog.keyed_rows.iter().for_each(|(key, value)| newer.apply(key, value.as_deref()));
        let topics = own.all_topics().filter(|topic| live.contains(&topic.basin) && !topic.is_deleting);
        let deleted = topics.filter(|it| newer.topic_by_id(it.basin, it.id).is_none_or(|newer| newer.is_deleting));
        changes.extend(deleted.map(|topic| AdoptedChange::DeleteTopic(Arc::clone(topic))));
    }
    changes
}

/// The time by which the clock of a lost node may have been ahead of that of the bucket or of another node, in seconds.
const CLOCK_SKEW_S_MAX: u64 = 10;
