//! Selects the backup whose chunks a new one may reuse, and protects them from a concurrent deletion
//! (docs/contributors/design/backups.md).

use std::collections::{BTreeMap, BTreeSet};

use commands::output::warn;
use engine::shard::backup::ParentBackup;

use super::deployments::Deployments;
use super::location::{BackupLocation, object_name};
use super::manifest::Manifest;

/// Returns the latest complete backup of the same deployment as the new one in `folder`, or else the latest of those
/// from which it was restored. The choice affects only the amount to copy: the engine verifies what it reuses.
pub(super) async fn select(
    location: &BackupLocation,
    deployments: &Deployments,
    folder: &str,
) -> anyhow::Result<Option<(String, Manifest)>> {
    let mut latest = None;
    for name in location.names().await?.into_iter().rev() {
        match location.manifest(&name).await {
            // The records may have been repaired since, and its gaps would stand for them.
            Ok(Some(manifest)) if !manifest.holes.is_empty() => {}
            Ok(Some(manifest)) if deployments.is_same(folder, &name) => {
                return Ok(Some((name, manifest)));
            }
            Ok(Some(manifest)) if latest.is_none() => latest = Some((name, manifest)),
            Ok(_) => {}
            Err(error) => warn(&format!("{error:#}")),
        }
    }
    Ok(latest)
}

/// Marks the backup in `folder` as started, and returns the groups of `selected` whose chunks all exist.
///
/// A deletion removes the manifest first, and then reads the marks. So either it keeps the chunks, or this function
/// finds no manifest.
pub(super) async fn reserve(
    location: &BackupLocation,
    folder: &str,
    selected: Option<(String, Manifest)>,
) -> anyhow::Result<Option<ParentBackup>> {
    let Some((name, manifest)) = selected else {
        return location.mark_started(folder, &BTreeSet::new()).await.map(|()| None);
    };
    let mut folders = manifest.earlier_backups();
    folders.insert(name.clone());
    location.mark_started(folder, &folders).await?;
    if location.manifest(&name).await?.is_none() {
        return Ok(None);
    }
    let mut sizes = BTreeMap::new();
    for folder in &folders {
        sizes.extend(location.group_objects(folder).await?);
    }
    let mut groups = manifest.groups();
    groups.retain(|group| {
        let mut chunks = group.chunks.iter().map(|chunk| (object_name(&name, &chunk.name(group.id)), chunk.bytes));
        let Some((lost, _)) = chunks.find(|(object, bytes)| sizes.get(object) != Some(bytes)) else { return true };
        warn(&format!("backup {name} lacks {}; copying Raft group {} in full", location.describe(&lost), group.id.0));
        false
    });
    Ok(Some(ParentBackup { name, groups }))
}
