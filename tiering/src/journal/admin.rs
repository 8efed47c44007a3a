//! Administration of journals: verification, salvage and reset. Only the first is possible while a server has
//! the journal open.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::copies::bundle_of;
use super::format::{FileWrite, JournalObject, Slot, StoredFile, strip_checksum};
use super::{JOURNALS, Journal, JournalLocation, LostObject};
use crate::bucket::Bucket;
use crate::conditional_put::Sink as _;
use crate::lookup::TierError;

impl Journal {
    /// Creates an empty journal that replaces the existing one at its first commit. All previous contents are then
    /// lost.
    ///
    /// # Errors
    ///
    /// Fails if too few buckets respond or another node is taking over the journal.
    pub async fn reset(place: Arc<JournalLocation>, nonce: u64) -> Result<Self, TierError> {
        let listed = place.slots.list().await?;
        // The zone buckets may be new, in which case only the blob names reveal which epochs were used.
        let parts = place.home.list_sizes(&place.blobs_folder()).await?;
        let epochs = parts.iter().filter_map(|(name, _)| u32::from_str_radix(name.split('-').next()?, 16).ok());
        let epoch = place.slots.claim_epoch(&listed, epochs.max().unwrap_or(0).into(), nonce).await?;
        match place.seal(&listed, &[], epoch).await {
            // A corrupt journal need not be sealed, because no owner can continue from it.
            Ok(_) | Err(TierError::Lost(_)) => Ok(Self::new(place, JournalObject::default(), Slot::first(epoch))),
            Err(failure @ TierError::Unavailable(_)) => Err(failure),
        }
    }
}

/// Restores what remains of a journal's files into the empty directory `dir`, and changes nothing in the buckets.
/// Returns a message for each object that is known to have no intact copy.
///
/// The ranges of a missing commit stay zero. Those of a corrupt one get its bytes, so the caller must verify them.
///
/// # Errors
///
/// Fails if a bucket is unavailable, or the directory cannot be written.
pub async fn salvage(place: &Arc<JournalLocation>, dir: &Path) -> Result<Vec<String>, TierError> {
    let listed = place.slots.list().await?.merge();
    let bundles = place.list_bundles().await?;
    let committed: BTreeSet<_> = listed.filled().chain(bundles.iter().flat_map(|bundle| bundle.slots())).collect();
    let mut lost = Vec::new();
    for slot in committed.into_iter().rev() {
        match place.read_commit(slot, &[], bundle_of(&bundles, slot)).await {
            Ok(last) => {
                let journal = Journal::new(Arc::clone(place), last, slot);
                lost.extend(journal.restore_files(dir, &listed, &bundles).await?);
                break;
            }
            Err(TierError::Lost(reason)) => lost.push(LostObject { slot: Some(slot), reason }),
            Err(error @ TierError::Unavailable(_)) => return Err(error),
        }
    }
    lost.sort_by_key(|object| object.slot);
    for slot in lost.iter().filter_map(|object| object.slot) {
        for bucket in place.slots.buckets() {
            let object = TierError::unless_lost(bucket.get_object(&place.slots.name(slot)).await)?;
            for write in object.as_ref().and_then(JournalObject::decode_unverified).iter().flat_map(|it| &it.writes) {
                // The name and the offset may be corrupt too.
                let _ = write_if_unwritten(dir, write);
            }
        }
    }
    Ok(lost.into_iter().map(|object| object.reason).collect())
}

/// Applies a write if its range exists and has only zeros.
fn write_if_unwritten(dir: &Path, FileWrite { name, offset, bytes }: &FileWrite) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(dir.join(name))?;
    let mut current = vec![0; bytes.len()];
    file.read_exact_at(&mut current, *offset)?;
    if current.iter().all(|byte| *byte == 0) { file.write_all_at(bytes, *offset) } else { Ok(()) }
}

/// Lists the names of the journals that have objects in a bucket.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn list_journals(bucket: &Bucket) -> Result<Vec<String>, TierError> {
    bucket.list_subfolders(JOURNALS).await
}

/// Lists the name and size in bytes of each checksummed object of the given journals.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn list_objects(bucket: &Bucket, names: impl Iterator<Item = &str>) -> Result<Vec<(String, u64)>, TierError> {
    let mut objects = Vec::new();
    for folder in names.flat_map(|name| [format!("{JOURNALS}/{name}"), format!("{JOURNALS}/{name}/files")]) {
        let is_claim = |name: &str| name.ends_with("-0000000000000000") && !folder.ends_with("files");
        let checksummed =
            bucket.list_sizes(&folder).await?.into_iter().filter(|(name, bytes)| *bytes > 0 && !is_claim(name));
        objects.extend(checksummed.map(|(name, bytes)| (format!("{folder}/{name}"), bytes)));
    }
    Ok(objects)
}

/// Returns the names of the objects that a new owner needs, and of which no copy is intact. Changes nothing.
///
/// # Errors
///
/// Fails if a bucket is unavailable.
pub async fn find_lost_objects(place: &JournalLocation) -> Result<Vec<String>, TierError> {
    if !place.is_initialized().await? {
        return Ok(Vec::new());
    }
    let suspects: BTreeSet<_> = find_unreadable(place, |_| true).await?.into_iter().collect();
    if suspects.is_empty() {
        return Ok(Vec::new());
    }
    // An owner deletes an object once its last commit no longer references it.
    find_unreadable(place, |name| suspects.contains(name)).await
}

/// Reads the last commit and the objects that it references. Returns the wanted ones that have no intact copy.
async fn find_unreadable(place: &JournalLocation, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>, TierError> {
    let listed = place.slots.list().await?;
    let bundles = &place.list_bundles().await?;
    let read = async |slot| TierError::unless_lost(place.read_commit(slot, &[], bundle_of(bundles, slot)).await);
    let Some(last_slot) = listed.filled().chain(bundles.iter().map(|bundle| bundle.last())).max() else {
        return Ok(vec![place.folder.clone()]);
    };
    let Some(last) = read(last_slot).await? else {
        return Ok(Some(place.slots.name(last_slot)).filter(|name| is_wanted(name)).into_iter().collect());
    };
    let slots = last.referenced_slots().filter(|slot| is_wanted(&place.slots.name(*slot)));
    let name_if_lost = async |slot| Ok::<_, TierError>(read(slot).await?.is_none().then(|| place.slots.name(slot)));
    let names: Vec<_> = stream::iter(slots).map(&name_if_lost).buffered(READS_MAX).try_collect().await?;
    let mut lost: Vec<_> = names.into_iter().flatten().collect();
    let blobs = last.files.values().filter_map(StoredFile::blob);
    for (part, _) in blobs.flat_map(|(blob, bytes)| place.blob_parts(blob, bytes)) {
        if is_wanted(&part) && TierError::unless_lost(place.read_part(&part).await)?.is_none() {
            lost.push(part);
        }
    }
    Ok(lost)
}

/// Verifies the checksum of a journal object. A missing object passes, because objects are deleted once they are no
/// longer needed.
///
/// # Errors
///
/// Fails if the object is corrupt or the bucket is unavailable.
pub async fn verify_object(bucket: &Bucket, name: &str) -> Result<(), TierError> {
    match bucket.get_object(name).await {
        Ok(object) if object.is_empty() || strip_checksum(&object).is_some() => Ok(()),
        Ok(_) => Err(TierError::Lost(format!("{name} is corrupt"))),
        Err(TierError::Lost(_)) => Ok(()),
        Err(failure @ TierError::Unavailable(_)) => Err(failure),
    }
}

/// The number of commits that a verification reads at a time. Each has at most a few MiB.
const READS_MAX: usize = 32;
