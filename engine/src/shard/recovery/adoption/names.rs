//! The claims and basins that the tier has, and a rewound group may lack.
//!
//! A claim is in a catalog or a note before its stream accepts an append. A claim whose stream has since been deleted
//! is harmless, because the next request for its name releases it.

use std::collections::BTreeMap;

use model::lineage::restores_between;
use model::planted_bugs::planted;
use model::{BasinId, GroupId};
use tiering::TierError;
use tiering::catalogs::CatalogObject;
use tiering::inventory::InventoryStore;

use super::deletions::is_idle_since;
use super::unusable_objects;
use crate::log::tier_job::{AdoptedChange, AdoptedClaim, AdoptionJob, SurvivingStream};
use crate::metadata::skipped_ids::was_skipped_for;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::recovery::restore::{decode_catalog, keep_newest};
use crate::stream::state::Lifecycle;
use crate::stream::table::generation_of;

/// Returns the claims in a group's newest catalog, which was written in `catalog_term`, and in the notes after it.
pub(super) async fn find_claims(
    job: &AdoptionJob,
    store: &impl InventoryStore,
    catalog_term: u64,
    catalog: SnapshotPage,
) -> Result<Vec<AdoptedChange>, TierError> {
    let catalog_index = catalog.group.map_or(0, |row| row.applied_index);
    let mut rows = catalog.rows;
    let notes = read_notes(store, job.leader.group, |term| restores_between(term, catalog_term) == 0).await?;
    let is_needed = |note: &CatalogObject| note.index > catalog_index && Some(note.position()) > job.rewind.kept;
    let needed: Vec<_> = notes.corrupt.into_iter().filter(is_needed).map(|note| note.name).collect();
    if !needed.is_empty() {
        return Err(unusable_objects(job.leader.group, &needed, &needed));
    }
    for note in notes.intact {
        rows.extend(note.rows.into_iter().filter(|(as_of, _)| *as_of > catalog_index));
    }
    keep_newest(&mut rows);
    let own: BTreeMap<_, _> = job.streams.iter().map(|stream| ((stream.basin, &stream.name), stream)).collect();
    let mut claims = Vec::new();
    for (_, row) in rows.iter().filter(|(_, row)| row.lifecycle == Lifecycle::Active) {
        let Some(class_group) = row.config.claimed_by() else { continue };
        let rival = own.get(&(row.basin, &row.name));
        let yields_name = |rival: &SurvivingStream| match job.rewind.kept {
            // A Native stream that was written after the claim belongs to an old copy, and was never deleted there.
            Some(_) if rival.claimed_by.is_none() && !is_idle_since(rival, row.created_ms / 1000) => false,
            Some(_) => generation_of(row.id) >= generation_of(rival.id),
            // Generations order the streams of one history only. A Native stream keeps its name, and the other one is
            // set aside. The class shards have followed the history in the tier, so a local claim is the older one.
            None => planted!(rival.claimed_by.is_some(), AbandonmentKeepsOldClaim => false),
        };
        if rival.is_none_or(|rival| rival.claimed_by != Some(class_group) && yields_name(rival)) {
            claims.push(AdoptedChange::Claim(AdoptedClaim {
                basin: row.basin,
                name: row.name.clone(),
                class_group,
                created_ms: row.created_ms,
                create_token: row.request_key,
                holder: row.holder,
                replaces: rival.map(|rival| rival.id),
            }));
        }
    }
    Ok(claims)
}

/// Returns the basins in the newest catalog of group 0, and the later ones in the notes of all groups, in the order of
/// their creation. It omits those that group 0 has known.
pub(super) async fn find_basins(
    job: &AdoptionJob,
    store: &impl InventoryStore,
    catalog: SnapshotPage,
) -> Result<Vec<AdoptedChange>, TierError> {
    let known_id = catalog.known_basin_id.unwrap_or(0);
    let mut basins = BTreeMap::new();
    for group in store.list_groups().await?.into_iter().filter(|group| !group.is_class_group()) {
        let noted = read_notes(store, group, |_| true).await?.intact.into_iter().flat_map(|note| note.basins);
        basins.extend(noted.filter(|(info, _)| info.id.0 > known_id).map(|(info, _)| (info.id, info)));
    }
    // A note has only the name of a basin, and the catalog also its settings.
    basins.extend(catalog.basins.into_iter().map(|(info, _)| (info.id, info)));
    let own: BTreeMap<_, _> = job.basins.iter().map(|info| (info.id, info)).collect();
    // An old copy that has created a basin has skipped the IDs of the other history.
    let is_skipped = |id: BasinId| {
        let next = own.range(id..).next().filter(|(next_id, _)| !basins.contains_key(next_id));
        job.rewind.kept.is_none() && next.is_some_and(|(_, next)| was_skipped_for(next, id))
    };
    let unknown = basins.values().filter(|info| info.id.0 > job.last_basin_id || is_skipped(info.id));
    Ok(unknown.cloned().map(AdoptedChange::Basin).collect())
}

/// The notes of a group.
#[derive(Default)]
struct Notes {
    intact: Vec<SnapshotPage>,
    corrupt: Vec<CatalogObject>,
}

/// Reads the notes of a group whose terms are wanted.
async fn read_notes(
    store: &impl InventoryStore,
    group: GroupId,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<Notes, TierError> {
    let (_, listed) = store.list_catalogs(group).await?;
    let wanted = listed.into_iter().filter(|note| is_wanted(note.term));
    let mut objects: BTreeMap<_, _> = wanted.map(|note| (note.name.clone(), note)).collect();
    let mut notes = Notes::default();
    for (name, bytes) in store.read(objects.keys().cloned().collect()).await? {
        if let Ok(page) = decode_catalog(group, &bytes) {
            notes.intact.push(page);
        } else {
            store.report_corrupt(&name);
            notes.corrupt.extend(objects.remove(&name));
        }
    }
    Ok(notes)
}
