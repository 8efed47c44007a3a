//! Whose a tier is. Two that store in the same place would delete each other's objects, so it belongs to one server or cluster; whoever was
//! made from what is there takes it over, and then the one before stores and deletes nothing more.

use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tiering::Failure;
use tiering::bucket::Bucket;
use tiering::failures::Operation;

use crate::peers::membership::Mark;
use crate::peers::whole_file;

/// What a server says of itself to a tier.
#[derive(Debug)]
pub(crate) struct Claim {
    id: String,
    /// Whom it may take the tier over from.
    before: Vec<String>,
    /// When it was last known to be the owner.
    checked: Mutex<Option<Instant>>,
    used: Mark,
    /// Whether it is there, without a look at the disk.
    is_used: AtomicBool,
}

impl Claim {
    /// Of a server or cluster that was part of these before, with the directory that it has here.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub(crate) fn new(id: String, mut before: Vec<String>, data: &Path) -> Result<Self, String> {
        let path = data.join(TAKEN_FROM);
        match fs::read_to_string(&path) {
            Ok(from) => before.push(from),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        }
        let used = Mark::tiered(data);
        Ok(Self { id, before, checked: Mutex::default(), is_used: used.is_there().into(), used })
    }

    /// Notes in a directory that it was made from a tier that had this owner.
    pub(crate) fn note(data: &Path, owner: &str) -> std::io::Result<()> {
        whole_file::put(data, TAKEN_FROM, owner)
    }

    /// Returns whether this server or cluster continues an earlier one, whose tier it may take over.
    pub(crate) const fn has_predecessor(&self) -> bool {
        !self.before.is_empty()
    }

    /// Whether records of this server are in the tier.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    /// Some are from now on.
    pub(crate) fn use_it(&self) {
        if !self.is_used.swap(true, Relaxed)
            && let Err(error) = self.used.begin()
        {
            tracing::warn!("cannot note in the data directory that the tier has records: {error}");
        }
    }

    /// Whether they cannot be here, since nobody has ever stored anything.
    ///
    /// # Errors
    /// When the tier does not answer.
    pub(crate) async fn is_elsewhere(&self, bucket: &Bucket) -> Result<bool, Failure> {
        Ok(self.is_used() && bucket.owner().await?.is_none())
    }

    /// Whether it was ours before it was somebody else's.
    ///
    /// # Errors
    /// When the tier does not answer.
    pub(crate) async fn was_ours(&self, bucket: &Bucket) -> Result<bool, Failure> {
        Ok(bucket.owners().await?.contains(&self.id))
    }

    /// Makes sure that the tier is ours; what was so a moment ago is taken to be so.
    pub(crate) async fn hold(&self, bucket: &Bucket) -> Result<(), Failure> {
        let checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner).filter(|_| !bucket.is_directory());
        if checked.is_some_and(|at| at.elapsed() < CHECK_PAUSE) { Ok(()) } else { self.check(bucket).await }
    }

    /// Stores something, and makes sure that the tier is ours before and after: a directory may lose its disk meanwhile.
    ///
    /// # Errors
    /// When it is not, or nothing was stored.
    pub(crate) async fn storing<T>(
        &self,
        bucket: &Bucket,
        store: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.hold(bucket).await.inspect_err(|failure| bucket.monitor().failed(Operation::Put, failure))?;
        let stored = store.await?;
        self.hold(bucket).await.map(|()| stored)
    }

    /// Makes sure that the tier is ours now.
    pub(crate) async fn check(&self, bucket: &Bucket) -> Result<(), Failure> {
        loop {
            let number = match bucket.owner().await? {
                Some((_, owner)) if owner == self.id => {
                    *self.checked.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
                    return Ok(());
                }
                Some((number, owner)) if self.before.contains(&owner) => number + 1,
                Some((_, owner)) => {
                    return Err(Failure::Lost(format!(
                        "it belongs to another server or cluster, {owner}. If that was restored from this tier, this one must not run any more; \
                         otherwise give it a place of its own"
                    )));
                }
                None if self.is_used() => return Err(Failure::NotNow(ELSEWHERE.to_owned())),
                None => 1,
            };
            // Whoever was sooner is seen in the next round.
            bucket.own(number, &self.id).await?;
        }
    }
}

const TAKEN_FROM: &str = "tier-taken-from";
/// Of a place where nothing is, though there should be something.
const ELSEWHERE: &str = "nothing is there, and this server has records in its tier. Is the directory mounted, is it the right bucket? To move \
                         a tier, copy all objects before the server starts with the new place";
const CHECK_PAUSE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(id: &str, before: &[&str], data: &Path) -> Claim {
        Claim::new(id.to_owned(), before.iter().map(ToString::to_string).collect(), data)
            .expect("the directory is there")
    }

    #[tokio::test]
    async fn a_tier_has_one_owner_and_goes_to_whoever_was_made_from_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let bucket = Bucket::open(&format!("file:{}", dir.path().join("bucket").display())).expect("made");
        let [a, b, c] = [("a", &[][..]), ("b", &[]), ("c", &["a"])].map(|(id, before)| claim(id, before, dir.path()));
        a.hold(&bucket).await.expect("it is nobody's");
        assert!(b.hold(&bucket).await.expect_err("it is a's").to_string().contains("another server"));
        c.hold(&bucket).await.expect("c was a");
        a.hold(&bucket).await.expect_err("it is no more, and a directory is looked into each time");
        assert!(a.was_ours(&bucket).await.expect("it answers") && !b.was_ours(&bucket).await.expect("it answers"));
        Claim::note(dir.path(), "c").expect("written");
        claim("d", &[], dir.path()).check(&bucket).await.expect("its directory was made from c's tier");
        c.check(&bucket).await.expect_err("it is d's");
    }

    #[tokio::test]
    async fn whoever_has_records_in_a_tier_takes_no_other_place_for_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = |name: &str| Bucket::open(&format!("file:{}", dir.path().join(name).display())).expect("made");
        let (right, wrong) = (place("right"), place("wrong"));
        let used = claim("a", &[], dir.path());
        used.check(&wrong).await.expect("nothing is stored yet");
        used.check(&right).await.expect("nor here");
        used.use_it();
        for claim in [used, claim("a", &[], dir.path())] {
            assert!(!claim.is_elsewhere(&right).await.expect("it answers"));
            assert!(claim.is_elsewhere(&place("empty")).await.expect("it answers"));
            claim.hold(&right).await.expect("it is there");
            assert!(matches!(claim.hold(&place("empty")).await, Err(Failure::NotNow(_))));
        }
    }
}
