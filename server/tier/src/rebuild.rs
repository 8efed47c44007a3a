//! `millrace tier rebuild`: replaces the lost or corrupt journal of a storage class with one built from the tier's
//! chunks, and from what remains of that journal.

use std::fs::DirBuilder;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use engine::driver::{FileChange, restore_class, salvage_class};
use engine::shard::{
    CATALOG_FORMAT, JournalHoles, RestoredStream, SalvagedRecords, find_journal_holes, load_recent_batches,
};
use model::GroupId;
use model::claim::CLASS_SHARDS_MAX;
use peers::identity::random;
use tiering::bucket::Bucket;
use tiering::inventory::{InventoryStore as _, TieredGroup, load_group};
use tiering::journal::admin::salvage;
use tiering::journal::{Journal, JournalLocation};
use tiering::{Chunk, TierError, chunk_name, create};

use super::journal::{apply, file_name_of, journal_locations};
use super::listing::BucketStore;

/// The result of [`rebuild`].
#[derive(Debug)]
pub struct Rebuilt {
    /// The restored streams.
    pub streams: Vec<RestoredStream>,
    /// A description of each missing or corrupt catalog and chunk.
    pub losses: Vec<String>,
    /// A description of each object of the old journal that is known to have had no intact copy.
    pub journal_losses: Vec<String>,
    /// The stream name and the sequence numbers of each corrupt append in those objects that is still recognisable.
    pub corrupt_records: Vec<(String, Range<u64>)>,
    /// The stream name and the sequence numbers of the records before a tail that were lost with those objects.
    pub holes: Vec<(String, Range<u64>)>,
}

/// Rebuilds the journal. Each stream skips `skipped` sequence numbers. Missing or corrupt objects do not prevent it.
pub async fn rebuild(tier: &Arc<Bucket>, express: &[Bucket], group: GroupId, skipped: u32) -> anyhow::Result<Rebuilt> {
    let place = journal_locations(tier, express, CLASS_SHARDS_MAX)
        .remove(&group)
        .context("rebuilding the Express class requires its buckets. Pass them with --express")?;
    if !place.is_initialized().await? {
        bail!("this class shard has no journal to rebuild: no stream was ever created in it");
    }
    let nonce = u64::from_le_bytes(random()?);
    let dir = std::env::temp_dir().join(format!("millrace-rebuild-{nonce:016x}"));
    let rebuilt = rebuild_in(&dir, tier, place, group, skipped, nonce).await;
    // The directory holds only copies of data that is in the buckets.
    let _ = std::fs::remove_dir_all(&dir);
    rebuilt
}

async fn rebuild_in(
    dir: &Path,
    tier: &Arc<Bucket>,
    place: Arc<JournalLocation>,
    group: GroupId,
    skipped: u32,
    nonce: u64,
) -> anyhow::Result<Rebuilt> {
    let old = dir.join("old");
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&old);
    created.with_context(|| format!("cannot create {}", old.display()))?;
    let journal_losses = salvage(&place, &old).await?;
    let inventory = BucketStore(tier);
    let mut objects = load_group(&inventory, group, CATALOG_FORMAT).await?;
    let SalvagedRecords { chunks, corrupt: corrupt_records } = salvage_class(&mut objects, &old)?;
    for (chunk, object) in chunks {
        add_chunk(tier, &mut objects, chunk, object).await?;
    }
    load_recent_batches(&inventory, &mut objects).await?;
    let losses = objects.losses();
    // A gap in a stream is then a loss, and the records after it stay.
    objects.corrupt.extend_from_slice(&journal_losses);
    let JournalHoles { ranges: holes, chunk } = if journal_losses.is_empty() {
        JournalHoles::default()
    } else {
        find_journal_holes(&objects).map_err(anyhow::Error::msg)?
    };
    // A missing chunk stays listed for the holes, so that a verification finds them and the object can be put back.
    let report = match chunk.filter(|_| losses.is_empty()) {
        Some((chunk, object)) => {
            // A restore does not count the records of `LOST` frames, so the report must precede them.
            let (_, streams) = restore_class(objects.clone(), &dir.join("unmarked"), skipped)?;
            add_chunk(tier, &mut objects, chunk, object).await?;
            Some(streams)
        }
        None => None,
    };
    let (changes, streams) = restore_class(objects, &dir.join("new"), skipped)?;
    store(&mut Journal::reset(place, nonce).await?, changes).await?;
    Ok(Rebuilt { streams: report.unwrap_or(streams), losses, journal_losses, corrupt_records, holes })
}

/// Uploads a chunk, and adds it to `group`.
async fn add_chunk(tier: &Arc<Bucket>, group: &mut TieredGroup, chunk: Chunk, object: Vec<u8>) -> anyhow::Result<()> {
    let name = chunk_name(group.id, chunk.id);
    create(&**tier, &name, object.into()).await?;
    let stored = BucketStore(tier).read_indexes(group.id, vec![(chunk.id, chunk.bytes)]).await?;
    ensure!(!stored.is_empty(), "{name} is missing or corrupt after its upload; check the bucket, and try again");
    group.chunks.extend(stored);
    Ok(())
}

async fn store(journal: &mut Journal, changes: Vec<FileChange>) -> Result<(), TierError> {
    for change in changes {
        if let Some(path) = apply(journal, change) {
            let name = file_name_of(&path);
            let uploaded = journal.upload(path).await?;
            journal.put_file(name, uploaded);
        }
    }
    journal.commit().await?;
    journal.copy().await;
    Ok(())
}
