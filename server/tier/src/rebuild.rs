//! `millrace tier rebuild`: replaces the lost or corrupt journal of a storage class with one built from the tier's
//! chunks.

use std::sync::Arc;

use anyhow::{Context as _, bail};
use engine::driver::{FileChange, restore_class};
use engine::shard::{CATALOG_FORMAT, RestoredStream, load_recent_batches};
use model::GroupId;
use model::claim::CLASS_SHARDS_MAX;
use peers::identity::random;
use tiering::TierError;
use tiering::bucket::Bucket;
use tiering::inventory::load_group;
use tiering::journal::Journal;

use super::journal::{apply, file_name_of, journal_locations};
use super::listing::BucketStore;

/// Rebuilds the journal from the tier. Each stream skips `skipped` sequence numbers.
///
/// Returns the restored streams, and a description of each missing or corrupt object. Such objects do not prevent it.
pub async fn rebuild(
    tier: &Arc<Bucket>,
    express: &[Bucket],
    group: GroupId,
    skipped: u32,
) -> anyhow::Result<(Vec<RestoredStream>, Vec<String>)> {
    let place = journal_locations(tier, express, CLASS_SHARDS_MAX)
        .remove(&group)
        .context("rebuilding the Express class requires its buckets. Pass them with --express")?;
    if !place.is_initialized().await? {
        bail!("this class shard has no journal to rebuild: no stream was ever created in it");
    }
    let nonce = u64::from_le_bytes(random()?);
    let dir = std::env::temp_dir().join(format!("millrace-rebuild-{nonce:016x}"));
    let mut objects = load_group(&BucketStore(tier), group, CATALOG_FORMAT).await?;
    load_recent_batches(&BucketStore(tier), &mut objects).await?;
    let losses = objects.losses();
    let stored = async {
        let (changes, streams) = restore_class(objects, &dir, skipped)?;
        let mut journal = Journal::reset(place, nonce).await?;
        store(&mut journal, changes).await?;
        anyhow::Ok(streams)
    };
    let streams = stored.await;
    // The directory holds only copies of data that is in the buckets.
    let _ = std::fs::remove_dir_all(&dir);
    Ok((streams?, losses.iter().map(ToString::to_string).collect()))
}

async fn store(journal: &mut Journal, changes: Vec<FileChange>) -> Result<(), TierError> {
    for change in changes {
        if let Some(path) = apply(journal, change) {
            let name = file_name_of(&path);
            let uploaded = journal.upload(path).await?;
            journal.put_file(name, uploaded);
        }
    }
    journal.commit().await
}
