//! The changes to basins that the other groups have recorded in the tier, and that group 0's catalog may lack.

use std::collections::{BTreeMap, BTreeSet};

use model::{BasinId, BasinInfo, GroupId};

use super::{BASIN_IDS_SKIPPED, TieredGroup, decode_catalog};
use crate::format::catalog;
use crate::format::checkpoint::{GroupRow, PieceKind, next_piece};
use crate::format::codec::Reader;

/// Returns the basins of the streams in the groups' notes, and the basins that a data group has dropped. The latter are
/// marked as deleted. If several basins had the same name, returns the latest.
///
/// Notes from before an earlier restore count too, because the metadata group may not have written a catalog since. If
/// it has, that catalog covers the IDs of their basins, and [`super::restore`] ignores them.
///
/// # Errors
/// Fails if a note or the catalog of group 0 is corrupt.
pub fn noted_basins(groups: &[TieredGroup]) -> Result<Vec<BasinInfo>, String> {
    let mut basins = BTreeMap::new();
    for group in groups {
        for note in group.earlier_notes.iter().chain(&group.notes) {
            let page = decode_catalog(group.id, note)?;
            basins.extend(page.basins.into_iter().map(|(info, _)| (info.id, info)));
        }
    }
    let metadata = groups.iter().find(|group| group.id == GroupId::METADATA).and_then(|group| group.catalog.as_ref());
    let page = metadata.map(|catalog| decode_catalog(GroupId::METADATA, catalog)).transpose()?.unwrap_or_default();
    // A class shard can have dropped a basin in a history that the operator has abandoned.
    let data_groups = groups.iter().filter(|group| !group.id.is_class_group());
    let dropped: BTreeSet<_> =
        data_groups.filter_map(|group| dropped_basins(group.catalog.as_ref()?)).flatten().collect();
    let listed = page.basins.iter().map(|(info, _)| info).filter(|info| dropped.contains(&info.id));
    basins.extend(listed.map(|info| (info.id, info.clone())));
    // A basin that has outlived a rewind of group 0 may have been revived by it, and have acknowledged new records.
    let is_after_rewinds = |id: BasinId| page.last_basin_id.saturating_sub(id.0) < BASIN_IDS_SKIPPED;
    for info in basins.values_mut().filter(|info| dropped.contains(&info.id) && is_after_rewinds(info.id)) {
        info.deleted_at_ms.get_or_insert(info.created_at_ms);
    }
    let by_name: BTreeMap<_, _> = basins.into_values().map(|info| (info.name.clone(), info)).collect();
    Ok(by_name.into_values().collect())
}

/// Returns true if a result of [`noted_basins`] is newer than the catalog of group 0, which has the basins `listed`,
/// and covers the IDs up to `known_id`.
pub(super) fn is_newer_than(listed: &[(BasinInfo, Option<u64>)], known_id: Option<u64>, noted: &BasinInfo) -> bool {
    match listed.iter().map(|(info, _)| info).find(|info| info.name == noted.name) {
        Some(listed) if listed.id == noted.id => listed.deleted_at_ms.is_none() && noted.deleted_at_ms.is_some(),
        Some(listed) if listed.id > noted.id => false,
        Some(_) | None => noted.id.0 > known_id.unwrap_or(0),
    }
}

/// Returns the basins that a catalog lists as dropped, without decoding its streams.
fn dropped_basins(catalog: &[u8]) -> Option<Vec<BasinId>> {
    let mut pieces = Reader::new(catalog::open(catalog).ok()?.1);
    let mut pieces = std::iter::from_fn(|| next_piece(&mut pieces).ok());
    let (_, row) = pieces.find(|(kind, _)| *kind == PieceKind::Group as u8)?;
    Some(GroupRow::decode(row).ok()?.dropped)
}
