//! Group commit for the storage-class journals.
//!
//! Each class shard sends its file changes here. They are batched and committed to object storage as one object, at a
//! limited rate because every object costs a request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use engine::driver::{self, Begin, Done, FileChange};
use model::GroupId;
use model::config::MeteredClass;
use tiering::Failure;
use tiering::bucket::Bucket;
use tiering::journal::{Journal, Place, Uploaded};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Room;
use crate::peers::identity::random;

/// Returns the journal location for each group, given `shards_count` shards per class.
pub(super) fn places(tier: &Bucket, express: &[Bucket], shards_count: u8) -> BTreeMap<GroupId, Arc<Place>> {
    let classes = [(GroupId::STANDARD, std::slice::from_ref(tier)), (GroupId::EXPRESS, express)];
    let mut places = BTreeMap::new();
    for (class, zones) in classes.into_iter().filter(|(_, zones)| !zones.is_empty()) {
        let place =
            |group: GroupId| Some((group, Arc::new(Place::new(group.class_name()?, zones.to_vec(), tier.clone()))));
        places.extend(class.shards(shards_count).filter_map(place));
    }
    places
}

impl Room {
    /// See [`driver::JournalDesk`].
    pub(super) fn open_journal(
        self: &Arc<Self>,
        runtime: &Runtime,
        (group, begin): (GroupId, Begin),
        dir: &dyn Fn() -> Result<PathBuf, String>,
    ) -> Result<Option<driver::Journal>, String> {
        let place = Arc::clone(&self.journals[&group]);
        if begin == Begin::Never && !runtime.block_on(place.is_begun()).map_err(|failure| failure.to_string())? {
            return Ok(None);
        }
        let nonce = u64::from_le_bytes(random().map_err(|error| error.to_string())?);
        let dir = dir()?;
        let opening = async {
            // Check ownership first: a server that has lost the tier to a restored server must not fence that server
            // out.
            self.claim.check(self.shelf.bucket()).await?;
            Journal::open(place, &dir, nonce).await
        };
        let journal = runtime.block_on(self.storing(opening)).map_err(|failure| failure.to_string())?;
        self.claim.use_it();
        // The channel is bounded in practice by the number of writes that the shard has in flight.
        let (give, given) = unbounded_channel();
        let pause = if group.class() == MeteredClass::Express { EXPRESS_PAUSE } else { STANDARD_PAUSE };
        let keeper =
            Keeper { room: Arc::clone(self), journal, uploads: JoinSet::new(), waiting: Vec::new(), has_news: false };
        drop(runtime.spawn(keeper.keep(given, pause)));
        // If the send fails, the committer has stopped and has already reported the reason to the shard.
        Ok(Some(driver::Journal::new(move |changes, done| drop(give.send((changes, done))))))
    }
}

/// Owns a journal and commits its changes, until the shard stops or an operation fails.
struct Keeper {
    room: Arc<Room>,
    journal: Journal,
    uploads: JoinSet<(String, Result<Uploaded, Failure>, Done)>,
    /// The completion callbacks for the next commit.
    waiting: Vec<Done>,
    /// True if there are changes to commit. Otherwise the next round only confirms that this node is still the writer.
    has_news: bool,
}

impl Keeper {
    async fn keep(mut self, mut given: UnboundedReceiver<(Vec<FileChange>, Done)>, pause: Duration) {
        let mut next = Instant::now();
        loop {
            tokio::select! {
                taken = given.recv() => match taken {
                    Some((changes, done)) => self.take(changes, done),
                    None => return,
                },
                Some(Ok((name, uploaded, done))) = self.uploads.join_next() => match uploaded {
                    Ok(uploaded) => {
                        self.journal.put(name, uploaded);
                        self.has_news = true;
                        self.waiting.push(done);
                    }
                    Err(failure) => return done(Err(failure.to_string())),
                },
                () = tokio::time::sleep_until(next), if self.has_news => {}
            }
            while let Ok((changes, done)) = given.try_recv() {
                self.take(changes, done);
            }
            if self.waiting.is_empty() || (self.has_news && Instant::now() < next) {
                continue;
            }
            let ended = if std::mem::take(&mut self.has_news) {
                next = Instant::now() + pause;
                self.room.storing(self.journal.commit()).await
            } else {
                self.journal.confirm().await
            };
            let ended = ended.map_err(|failure| failure.to_string());
            self.waiting.drain(..).for_each(|done| done(ended.clone()));
            if ended.is_err() {
                return;
            }
        }
    }

    fn take(&mut self, changes: Vec<FileChange>, done: Done) {
        for change in changes {
            if let Some(path) = apply(&mut self.journal, change) {
                let (name, upload) = (name_of(&path), self.journal.upload(path));
                self.uploads.spawn(async move { (name, upload.await, done) });
                return;
            }
            self.has_news = true;
        }
        self.waiting.push(done);
    }
}

/// Applies a file change to a journal. Returns the path instead if the file must be uploaded first.
pub(super) fn apply(journal: &mut Journal, change: FileChange) -> Option<PathBuf> {
    match change {
        FileChange::Make { path, bytes, head } => journal.make(name_of(&path), bytes, &head),
        FileChange::Write { path, offset, bytes } => journal.write(name_of(&path), offset, bytes),
        FileChange::Remove(path) => journal.remove(&name_of(&path)),
        FileChange::Put(path) => return Some(path),
    }
    None
}

pub(super) fn name_of(path: &Path) -> String {
    path.file_name().expect("a journal path has a file name").to_string_lossy().into_owned()
}

/// Minimum time between two commits: 20 objects per second. Express pays for more objects to get lower latency.
const STANDARD_PAUSE: Duration = Duration::from_millis(50);
const EXPRESS_PAUSE: Duration = Duration::from_millis(5);
