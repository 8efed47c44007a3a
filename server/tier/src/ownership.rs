//! Tier ownership, which fences out all writers but one.
//!
//! Two deployments that shared a tier would delete each other's objects, so a tier belongs to one server or cluster. A
//! deployment that was restored from a tier takes it over, after which the previous owner can no longer upload or
//! delete.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use peers::atomic_file;
use tiering::TierError;
use tiering::bucket::Bucket;
use tiering::failures::Operation;

/// A server's or cluster's claim to the ownership of its tier.
#[derive(Debug)]
pub struct TierClaim {
    id: String,
    /// The IDs of the owners from which this claim may take the tier over.
    predecessors: Vec<String>,
    /// Time at which ownership was last confirmed.
    checked_at: Mutex<Option<Instant>>,
    /// The data directory.
    data: PathBuf,
    /// True if [`USED_FILE`] exists. Cached to avoid disk access.
    is_used: AtomicBool,
}

impl TierClaim {
    /// Creates the claim for the server or cluster `id`, which succeeds `predecessors`. `data` is the data directory.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be read.
    pub fn new(id: String, mut predecessors: Vec<String>, data: &Path) -> anyhow::Result<Self> {
        let path = data.join(PREDECESSOR_FILE);
        match fs::read_to_string(&path) {
            Ok(from) => predecessors.push(from),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => bail!("cannot read {}: {error}", path.display()),
        }
        let is_used = data.join(USED_FILE).exists().into();
        Ok(Self { id, predecessors, checked_at: Mutex::default(), data: data.to_owned(), is_used })
    }

    /// Deletes what a data directory has recorded about its tier.
    ///
    /// # Errors
    ///
    /// If a file cannot be deleted.
    pub fn delete(data: &Path) -> std::io::Result<()> {
        [USED_FILE, PREDECESSOR_FILE].into_iter().try_for_each(|name| atomic_file::remove_durably(data, name))
    }

    /// Records in a restored data directory that its tier belonged to `owner`.
    pub fn record_predecessor(data: &Path, owner: &str) -> std::io::Result<()> {
        atomic_file::write_atomically(data, PREDECESSOR_FILE, owner)
    }

    /// Returns whether this server or cluster continues an earlier one, whose tier it may take over.
    pub(crate) const fn has_predecessor(&self) -> bool {
        !self.predecessors.is_empty()
    }

    /// Returns whether this server has records in the tier.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    /// Records that this server has records in the tier.
    pub(crate) fn mark_used(&self) {
        if !self.is_used.swap(true, Relaxed)
            && let Err(error) = atomic_file::write_atomically(&self.data, USED_FILE, "")
        {
            tracing::warn!(%error, "failed to record in the data directory that the tier is in use");
        }
    }

    /// Returns whether `bucket` cannot be this server's tier: the server has uploaded records, but the bucket has never
    /// had an owner.
    ///
    /// # Errors
    ///
    /// If the bucket is unreachable.
    pub(crate) async fn is_wrong_bucket(&self, bucket: &Bucket) -> Result<bool, TierError> {
        Ok(self.is_used() && bucket.owner().await?.is_none())
    }

    /// Returns whether this claim has ever owned the tier.
    ///
    /// # Errors
    ///
    /// If the bucket is unreachable.
    pub(crate) async fn was_owner(&self, bucket: &Bucket) -> Result<bool, TierError> {
        Ok(bucket.owners().await?.contains(&self.id))
    }

    /// Checks ownership, unless a recent check succeeded. A directory bucket is checked every time.
    pub(crate) async fn check_cached(&self, bucket: &Bucket) -> Result<(), TierError> {
        let checked_at =
            self.checked_at.lock().unwrap_or_else(PoisonError::into_inner).filter(|_| !bucket.is_directory());
        if checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) { Ok(()) } else { self.check(bucket).await }
    }

    /// Runs an upload, and checks ownership before and after it, because a directory can be unmounted in between.
    ///
    /// # Errors
    ///
    /// If this claim does not own the tier, or the upload fails.
    pub(crate) async fn guard_upload<T>(
        &self,
        bucket: &Bucket,
        upload: impl Future<Output = Result<T, TierError>>,
    ) -> Result<T, TierError> {
        self.check_cached(bucket).await.inspect_err(|failure| bucket.monitor().failed(Operation::Put, failure))?;
        let stored = upload.await?;
        self.check_cached(bucket).await.map(|()| stored)
    }

    /// Checks ownership against the bucket, and claims the tier if it is unowned or owned by a predecessor.
    pub(crate) async fn check(&self, bucket: &Bucket) -> Result<(), TierError> {
        loop {
            let number = match bucket.owner().await? {
                Some((_, owner)) if owner == self.id => {
                    *self.checked_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
                    return Ok(());
                }
                Some((number, owner)) if self.predecessors.contains(&owner) => number + 1,
                Some((_, owner)) => {
                    return Err(TierError::Lost(format!(
                        "the tier belongs to another server or cluster, {owner}. If that one was restored from \
                         this tier, this server must not run any more. Otherwise, give this server its own \
                         bucket or prefix"
                    )));
                }
                None if self.is_used() => return Err(TierError::Unavailable(WRONG_BUCKET_MESSAGE.to_owned())),
                None => 1,
            };
            // If another claimant wins the race, the next iteration sees its claim.
            bucket.claim_ownership(number, &self.id).await?;
        }
    }
}

/// An empty file that exists if the server has records in a tier. An unowned bucket therefore cannot be its tier.
const USED_FILE: &str = "tier-used";
const PREDECESSOR_FILE: &str = "tier-taken-from";
/// The error for an empty bucket that should hold this server's records.
const WRONG_BUCKET_MESSAGE: &str = "the bucket is empty, but this server has records in its tier. Check that the directory is mounted and that \
 this is the right bucket. To move a tier, copy all objects before starting the server with the new location";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(id: &str, predecessors: &[&str], data: &Path) -> TierClaim {
        TierClaim::new(id.to_owned(), predecessors.iter().map(ToString::to_string).collect(), data)
            .expect("the directory is there")
    }

    #[tokio::test]
    async fn tier_has_one_owner_and_passes_to_its_successor() {
        let dir = tempfile::tempdir().expect("a directory");
        let bucket = Bucket::open(&format!("file:{}", dir.path().join("bucket").display())).expect("made");
        let [a, b, c] =
            [("a", &[][..]), ("b", &[]), ("c", &["a"])].map(|(id, predecessors)| claim(id, predecessors, dir.path()));
        a.check_cached(&bucket).await.expect("the tier is unowned");
        assert!(b.check_cached(&bucket).await.expect_err("a owns the tier").to_string().contains("another server"));
        c.check_cached(&bucket).await.expect("c succeeds a");
        a.check_cached(&bucket).await.expect_err("a was fenced, and a directory is checked every time");
        assert!(a.was_owner(&bucket).await.expect("reachable") && !b.was_owner(&bucket).await.expect("reachable"));
        TierClaim::record_predecessor(dir.path(), "c").expect("written");
        claim("d", &[], dir.path()).check(&bucket).await.expect("its directory was made from c's tier");
        c.check(&bucket).await.expect_err("d owns the tier");
    }

    #[tokio::test]
    async fn server_with_uploaded_records_does_not_claim_an_empty_bucket() {
        let dir = tempfile::tempdir().expect("a directory");
        let open_bucket =
            |name: &str| Bucket::open(&format!("file:{}", dir.path().join(name).display())).expect("made");
        let right = open_bucket("right");
        let wrong = open_bucket("wrong");
        let used = claim("a", &[], dir.path());
        used.check(&wrong).await.expect("nothing is stored yet");
        used.check(&right).await.expect("nor here");
        used.mark_used();
        for claim in [used, claim("a", &[], dir.path())] {
            assert!(!claim.is_wrong_bucket(&right).await.expect("reachable"));
            assert!(claim.is_wrong_bucket(&open_bucket("empty")).await.expect("reachable"));
            claim.check_cached(&right).await.expect("it is there");
            assert!(matches!(claim.check_cached(&open_bucket("empty")).await, Err(TierError::Unavailable(_))));
        }
    }
}
