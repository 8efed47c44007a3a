//! What an operator does with a journal that no server has: proves it, or puts another in its place.

use std::sync::Arc;

use super::contents::{Contents, Slot, unsealed};
use super::{JOURNALS, Journal, Place};
use crate::bucket::Bucket;
use crate::create::Sink as _;
use crate::find::Failure;

impl Journal {
    /// A journal without files, that takes the place of whatever is there with its first commit. All that was there is lost then.
    ///
    /// # Errors
    /// When too few buckets answer, or somebody is taking it over.
    pub async fn anew(place: Arc<Place>, nonce: u64) -> Result<Self, Failure> {
        let listed = place.slots.list().await?;
        // The zones may be new ones, and know nothing of the epochs that whole files are named by.
        let parts = place.home.sizes(&place.blobs()).await?;
        let epochs = parts.iter().filter_map(|(name, _)| u32::from_str_radix(name.split('-').next()?, 16).ok());
        let epoch = place.slots.claim(&listed, epochs.max().unwrap_or(0).into(), nonce).await?;
        match place.slots.seal(&listed, epoch).await {
            // It is damaged: no owner goes on with that.
            Ok(_) | Err(Failure::Lost(_)) => Ok(Self::at(place, Contents::default(), Slot::first(epoch))),
            Err(failure @ Failure::NotNow(_)) => Err(failure),
        }
    }
}

/// What the journals are called of which a bucket has anything.
///
/// # Errors
/// When the bucket does not answer.
pub async fn names(bucket: &Bucket) -> Result<Vec<String>, Failure> {
    bucket.folders(JOURNALS).await
}

/// The objects of these journals in a bucket that have a checksum, with their sizes.
///
/// # Errors
/// When the bucket does not answer.
pub async fn objects(bucket: &Bucket, names: impl Iterator<Item = &str>) -> Result<Vec<(String, u64)>, Failure> {
    let mut objects = Vec::new();
    for folder in names.flat_map(|name| [format!("{JOURNALS}/{name}"), format!("{JOURNALS}/{name}/files")]) {
        let is_claim = |name: &str| name.ends_with("-0000000000000000") && !folder.ends_with("files");
        let sealed = bucket.sizes(&folder).await?.into_iter().filter(|(name, bytes)| *bytes > 0 && !is_claim(name));
        objects.extend(sealed.map(|(name, bytes)| (format!("{folder}/{name}"), bytes)));
    }
    Ok(objects)
}

/// Holds one of them against its checksum. One that is gone was needed no more.
///
/// # Errors
/// When it is damaged, or the bucket does not answer.
pub async fn prove(bucket: &Bucket, name: &str) -> Result<(), Failure> {
    match bucket.whole(name).await {
        Ok(object) if object.is_empty() || unsealed(&object).is_some() => Ok(()),
        Ok(_) => Err(Failure::Lost(format!("{name} is damaged"))),
        Err(Failure::Lost(_)) => Ok(()),
        Err(failure @ Failure::NotNow(_)) => Err(failure),
    }
}
