//! Adoption: after a rewind, a group takes from the tier what the lost history has moved or added there.
//!
//! The group may list chunks that the lost replicas have since merged, rewritten or deleted. A leader deletes an object
//! only after it has written a catalog without it, so the newest catalog shows where those records are now. The group
//! has first uploaded all records on its disks, so it takes only records that precede the point where the histories
//! part. Each of them is found in the first of these places:
//!
//! - **In another chunk.** That can also hold later records of the lost history, and is then copied without them. The
//!   original stays in the bucket until an operator confirms the rewind.
//! - **In the dropped chunk itself**, if it has not been deleted yet.
//! - **In a newer base**, after key compaction. Its records are copied into the group's streams, where they also
//!   replace all earlier records. Reads then prefer the tier to the local copies of those.
//! - **Nowhere**, because it was trimmed, or its stream was deleted. The group repeats that much of the trim.
//!
//! A survivor also repeats the deletions of streams, basins and topics that the catalog records.
//!
//! Standard and Express streams lose nothing in a rewind, so the group also takes their claims and basins. The adopted
//! objects may have the formats of a higher feature level, so the first change is always that level.
//! See docs/contributors/design/recovery.md#rewinds.

mod chunks;
mod copy;
mod deletions;
mod names;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::planted_bugs::planted;
use model::{FeatureLevel, GroupId};
use tiering::inventory::{InventoryStore, read_newest_catalog};
use tiering::{ChunkId, Compression, TierError};

use self::chunks::ChunkAdoption;
use crate::log::tier_job::{AdoptedChange, AdoptionJob, SurvivingStream};
use crate::shard::checkpoint::delta::apply::CATALOG_FORMAT;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::recovery::restore::{check_catalog_level, decode_catalog};
use crate::stream::state::{Stream, seconds};

impl AdoptionJob {
    /// Performs the job. It holds one catalog and two chunks in memory, and passes each new object to `upload`.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable, or a needed object is corrupt: the newest catalog, a later note, or a chunk that
    /// must lose a transactional stream's records. The job can be repeated.
    pub async fn perform<F: Future<Output = Result<(), TierError>>>(
        &self,
        store: &impl InventoryStore,
        compression: Compression,
        upload: impl FnMut(ChunkId, Vec<u8>) -> F,
    ) -> Result<Vec<AdoptedChange>, TierError> {
        let NewestCatalog { position, level, age, page: catalog } = self.newest_catalog(store).await?;
        let mut changes = Vec::from_iter((level > FeatureLevel::BASE).then_some(AdoptedChange::FeatureLevel(level)));
        let records_deletions = planted!(deletions::continues_history(self, position), RecoveryRevivesStream => false);
        if self.leader.group == GroupId::METADATA {
            let deleted = if records_deletions { deletions::deleted_metadata(self, &catalog) } else { Vec::new() };
            changes.extend(names::find_basins(self, store, catalog).await?);
            changes.extend(deleted);
            return Ok(changes);
        }
        let deleted = if records_deletions { deletions::deleted_streams(self, &catalog, age) } else { Vec::new() };
        changes.extend(deleted.iter().map(|stream| AdoptedChange::DeleteStream(stream.id, stream.name.clone())));
        let is_newer = Some(position) > self.rewind.kept && catalog.group.is_some();
        if planted!(is_newer, RecoveryKeepsStaleChunks => false) {
            let deleted: BTreeSet<_> = deleted.iter().map(|stream| stream.id).collect();
            let remaining = self.streams.iter().filter(|stream| !deleted.contains(&stream.id));
            let job = Self { streams: Arc::new(remaining.cloned().collect()), ..self.clone() };
            changes.extend(ChunkAdoption::new(&job, store, compression, upload).run(&catalog).await?);
        }
        let claims = names::find_claims(self, store, position.0, catalog).await?;
        changes.extend(planted!(claims, RecoveryForgetsClaims => Vec::new()));
        Ok(changes)
    }

    /// Returns the newest catalog, or an empty one if the group has none.
    ///
    /// An earlier catalog cannot replace a corrupt one of the lost history. The group would trim the records of chunks
    /// that have since been merged, and would lose the newer claims.
    async fn newest_catalog(&self, store: &impl InventoryStore) -> Result<NewestCatalog, TierError> {
        let group = self.leader.group;
        let (catalogs, _) = store.list_catalogs(group).await?;
        let newest = read_newest_catalog(store, group, catalogs.clone(), CATALOG_FORMAT).await?;
        let known = newest.intact.as_ref().map(|(object, ..)| object.position()).max(self.rewind.kept);
        let needed = catalogs.into_iter().filter(|object| Some(object.position()) > known);
        let needed: Vec<_> = needed.map(|object| object.name).collect();
        if !needed.is_empty() {
            return Err(unusable_objects(group, &newest.lost, &needed));
        }
        let Some((object, bytes, _)) = newest.intact else { return Ok(NewestCatalog::default()) };
        let level = check_catalog_level(group, &bytes).map_err(TierError::Unavailable)?;
        let page = decode_catalog(group, &bytes).map_err(TierError::Lost)?;
        Ok(NewestCatalog { position: object.position(), level, age: object.age, page })
    }
}

/// Returns the error for `corrupt` objects, which make the `needed` catalogs or notes unusable.
fn unusable_objects(group: GroupId, corrupt: &[String], needed: &[String]) -> TierError {
    TierError::Lost(format!(
        "cannot read the newest state of Raft group {}; missing or corrupt: {}. Restore these objects from a copy of \
         the bucket. To continue without the records and the streams that only they list, delete {} instead",
        group.0,
        corrupt.join(", "),
        needed.join(", ")
    ))
}

#[derive(Default)]
struct NewestCatalog {
    /// The term and the index at which it was started.
    position: (u64, u64),
    level: FeatureLevel,
    age: Duration,
    page: SnapshotPage,
}

impl SurvivingStream {
    pub(crate) fn of(stream: &Stream) -> Self {
        let stored = stream.trim_point..stream.tail.seq_num;
        Self {
            id: stream.id,
            basin: stream.basin,
            name: stream.name.clone(),
            claimed_by: stream.config.claimed_by(),
            // The rewind itself appends a fence record to a stream with a lease.
            written_s: if stream.lease.is_some() { seconds(stream.created_ms) } else { stream.written_s },
            parts: stream.base.iter().flat_map(|link| link.ranges()).collect(),
            has_aborted_pages: !stream.aborted_in(stored.clone()).pages.is_empty(),
            stored,
        }
    }
}
