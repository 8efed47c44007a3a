//! A journal: the files of a log, kept in buckets. It is what makes the log of a storage class durable (ADR 0031).
//!
//! ```text
//! writes gather -> one numbered object, which also says what files there are -> in most buckets -> durable
//! ```
//! Promise: whoever opens it finds all that was committed, and whoever had it before commits nothing more.

mod contents;
mod fence;
#[cfg(test)]
mod tests;
pub mod tools;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use self::contents::{Blob, Contents, Kept, Slot, Write};
use self::fence::{Listed, Slots};
use crate::bucket::Bucket;
use crate::create::{Sink as _, create};
use crate::find::Failure;
use crate::progress;
use crate::zones::Zones;

/// Where a journal is.
#[derive(Debug)]
pub struct Place {
    slots: Slots,
    /// Has the files that are stored whole, for which no append waits.
    home: Bucket,
    folder: String,
}

/// A journal, as its owner has it.
#[derive(Debug)]
pub struct Journal {
    place: Arc<Place>,
    /// What the next object says.
    contents: Contents,
    /// Where that goes.
    next: Slot,
    blobs_count: u64,
    /// Blobs that only the objects before the next one name.
    replaced: Vec<(Blob, u64)>,
}

/// A file that is in the bucket, and that no object names yet.
#[derive(Debug)]
pub struct Uploaded {
    blob: Blob,
    bytes: u64,
}

impl Place {
    /// The journal of this name, with its objects in `zones`.
    #[must_use]
    pub fn new(name: &str, zones: Vec<Bucket>, home: Bucket) -> Self {
        let folder = format!("{JOURNALS}/{name}");
        Self { slots: Slots::new(Zones::new(zones), folder.clone()), home, folder }
    }

    /// Whether anybody has ever opened it.
    ///
    /// # Errors
    /// When the bucket does not answer.
    pub async fn is_begun(&self) -> Result<bool, Failure> {
        match self.home.whole(&self.begun()).await {
            Ok(_) => Ok(true),
            Err(Failure::Lost(_)) => Ok(false),
            Err(failure @ Failure::NotNow(_)) => Err(failure),
        }
    }

    fn begun(&self) -> String {
        format!("{}/begun", self.folder)
    }

    fn blobs(&self) -> String {
        format!("{}/files", self.folder)
    }

    /// The objects of a file that is stored whole, each with its place in the file.
    fn parts(&self, Blob { epoch, number }: Blob, bytes: u64) -> impl Iterator<Item = (String, u64)> + use<> {
        let folder = self.blobs();
        let name = move |part: u64| (format!("{folder}/{epoch:08x}-{number:016x}-{part:08x}"), part * PART_BYTES);
        (0..bytes.div_ceil(PART_BYTES)).map(name)
    }

    /// Deletes objects while the owner goes on: slots of each zone, by its position, and parts. What stays, the next one finds.
    fn delete(&self, slots: impl Fn(usize) -> Vec<Slot>, parts: Vec<String>) {
        let names = |at| slots(at).into_iter().map(|slot| self.slots.name(slot)).collect::<Vec<_>>();
        let zones = self.slots.buckets().iter().enumerate().map(|(at, bucket)| (bucket.clone(), names(at)));
        for (bucket, mut names) in zones.chain([(self.home.clone(), parts)]).filter(|(_, names)| !names.is_empty()) {
            tokio::spawn(async move {
                let mut under_way = JoinSet::new();
                loop {
                    while under_way.len() < DELETES_MAX
                        && let Some(name) = names.pop()
                    {
                        let bucket = bucket.clone();
                        under_way.spawn(async move { bucket.delete(&name).await });
                    }
                    if !matches!(under_way.join_next().await, Some(Ok(Ok(())))) {
                        return;
                    }
                }
            });
        }
    }
}

impl Journal {
    /// Takes a journal over, or begins it, and makes its files in `dir`, which is empty. `nonce` is a number that nobody else has. Blocks on the
    /// files: it is for a thread that may.
    ///
    /// # Errors
    /// When too few buckets answer, somebody else is taking it over as well, or a part of it is lost.
    pub async fn open(place: Arc<Place>, dir: &Path, nonce: u64) -> Result<Self, Failure> {
        let is_begun = place.is_begun().await?;
        let listed = place.slots.list().await?;
        // A majority of the journal's own buckets has an object of every epoch. With most buckets empty, the remaining
        // one may lack commits, and another node may be writing to a different majority.
        if is_begun && 2 * listed.empty_count() > place.slots.buckets().len() {
            return Err(not_there(&place));
        }
        let epoch = place.slots.claim(&listed, 0, nonce).await?;
        let (last, listed) = place.slots.seal(&listed, epoch).await?;
        if is_begun && last.is_none() {
            return Err(not_there(&place));
        }
        let mut journal = Self::at(place, last.unwrap_or_default(), Slot::first(epoch));
        journal.fetch(dir, &listed).await?;
        // The last object may be in one bucket only, and another owner might not find it: it counts as our first.
        journal.commit().await?;
        if !is_begun {
            create(&journal.place.home, &journal.place.begun(), Bytes::new()).await?;
        }
        journal.delete_strays(&listed).await;
        Ok(journal)
    }

    const fn at(place: Arc<Place>, contents: Contents, next: Slot) -> Self {
        Self { place, contents, next, blobs_count: 0, replaced: Vec::new() }
    }

    /// There is a new file of so many bytes, which begins with `head`. The rest are zeros.
    pub fn make(&mut self, name: String, bytes: u64, head: &Bytes) {
        let head = head.slice(..head.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        self.keep(name, Kept::Written { bytes, head, since: None });
    }

    /// A part of a file that was made is written, which was never written before.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn write(&mut self, name: String, offset: u64, bytes: Bytes) {
        let Some(Kept::Written { since, .. }) = self.contents.files.get_mut(&name) else { panic!("{name} is made") };
        since.get_or_insert(self.contents.number);
        self.contents.writes.push(Write { name, offset, bytes });
    }

    /// Stores a whole file, while commits go on. It must not change meanwhile.
    pub fn upload(&mut self, path: PathBuf) -> impl Future<Output = Result<Uploaded, Failure>> + use<> {
        self.blobs_count += 1;
        let (place, blob) = (Arc::clone(&self.place), Blob { epoch: self.next.epoch, number: self.blobs_count });
        async move {
            let failed = |error: &dyn std::fmt::Display| Failure::NotNow(format!("{}: {error}", path.display()));
            let file = Arc::new(File::open(&path).map_err(|error| failed(&error))?);
            let bytes = file.metadata().map_err(|error| failed(&error))?.len();
            for (name, offset) in place.parts(blob, bytes) {
                let file = Arc::clone(&file);
                let read = move || {
                    let mut part = vec![0; usize::try_from(PART_BYTES.min(bytes - offset)).expect("a part is small")];
                    file.read_exact_at(&mut part, offset).map(|()| contents::sealed(part))
                };
                let part = spawn_blocking(read).await.map_err(|error| failed(&error))?;
                let part = part.map_err(|error| failed(&error))?;
                patiently(|| create(&place.home, &name, part.clone())).await?;
            }
            Ok(Uploaded { blob, bytes })
        }
    }

    /// What was uploaded is the file of this name from now on.
    pub fn put(&mut self, name: String, Uploaded { blob, bytes }: Uploaded) {
        self.keep(name, Kept::Whole { bytes, blob });
    }

    /// A file is needed no more.
    pub fn remove(&mut self, name: &str) {
        if let Some(Kept::Whole { bytes, blob }) = self.contents.files.remove(name) {
            self.replaced.push((blob, bytes));
        }
    }

    fn keep(&mut self, name: String, kept: Kept) {
        self.remove(&name);
        self.contents.files.insert(name, kept);
    }

    /// Makes all durable that it was told.
    ///
    /// # Errors
    /// When that is not known to be so. The journal is of no more use then: it has to be opened again.
    pub async fn commit(&mut self) -> Result<(), Failure> {
        let unneeded = self.contents.trim();
        let object = self.contents.encode();
        patiently(|| self.place.slots.fill(self.next, object.clone())).await?;
        self.contents.stored_at(self.next);
        self.next = self.next.behind(1);
        let Self { place, replaced, .. } = self;
        let parts = replaced.drain(..).flat_map(|(blob, bytes)| place.parts(blob, bytes)).map(|(name, _)| name);
        place.delete(|_| unneeded.clone(), parts.collect());
        Ok(())
    }

    /// Makes sure that nobody had taken it over when this was called. A commit does that as well.
    ///
    /// # Errors
    /// When somebody has, or that cannot be found out.
    pub async fn confirm(&self) -> Result<(), Failure> {
        patiently(|| self.place.slots.find_free(self.next)).await
    }

    /// Makes the files.
    async fn fetch(&self, dir: &Path, listed: &Listed) -> Result<(), Failure> {
        let failed = |error: std::io::Error| Failure::NotNow(format!("{}: {error}", dir.display()));
        let write = |writes: &[Write]| {
            // Those of files that are gone share objects with others.
            let mut kept = writes.iter().filter(|write| self.contents.files.contains_key(&write.name));
            let each = |Write { name, offset, bytes }: &Write| {
                File::options().write(true).open(dir.join(name))?.write_all_at(bytes, *offset)
            };
            kept.try_for_each(each).map_err(failed)
        };
        let mut wanted = Vec::new();
        for (name, kept) in &self.contents.files {
            let file = File::create_new(dir.join(name)).map_err(failed)?;
            match kept {
                Kept::Written { bytes, head, .. } => {
                    file.set_len(*bytes).and_then(|()| file.write_all_at(head, 0)).map_err(failed)?;
                }
                Kept::Whole { bytes, blob } => {
                    let parts = self.place.parts(*blob, *bytes);
                    wanted.extend(parts.map(|(object, offset)| Wanted::Part { object, name: name.clone(), offset }));
                }
            }
        }
        wanted.extend(self.contents.earlier().map(Wanted::Object));
        let (mut under_way, mut bytes) = (JoinSet::new(), 0);
        loop {
            while under_way.len() < FETCHES_MAX
                && bytes < FETCH_BYTES_MAX
                && let Some(next) = wanted.pop()
            {
                let next_bytes = if let Wanted::Object(slot) = &next { listed.bytes(*slot) } else { PART_BYTES };
                let fetched = next.fetch(Arc::clone(&self.place), listed);
                bytes += next_bytes;
                under_way.spawn(async move { (fetched.await, next_bytes) });
            }
            let Some(ended) = under_way.join_next().await else { return write(&self.contents.writes) };
            let (writes, fetched_bytes) = ended.map_err(|error| Failure::NotNow(error.to_string()))?;
            write(&writes?)?;
            bytes -= fetched_bytes;
        }
    }

    /// Deletes what earlier owners have left and nobody needs.
    async fn delete_strays(&self, listed: &Listed) {
        let Self { place, contents, next, .. } = self;
        let needed: BTreeSet<_> = contents.earlier().collect();
        // Each only where it was seen: another zone may have a fence of that name.
        let strays =
            |zone| listed.filled_in(zone).filter(|slot| slot.epoch < next.epoch && !needed.contains(slot)).collect();
        let whole = contents.files.values().filter_map(|kept| match kept {
            Kept::Whole { bytes, blob } => Some(place.parts(*blob, *bytes)),
            Kept::Written { .. } => None,
        });
        let named: BTreeSet<_> = whole.flatten().map(|(name, _)| name).collect();
        let (folder, ours) = (place.blobs(), format!("{:08x}", next.epoch));
        let parts = place.home.sizes(&folder).await.unwrap_or_default().into_iter().filter(|(name, _)| *name < ours);
        let parts = parts.map(|(name, _)| format!("{folder}/{name}")).filter(|name| !named.contains(name));
        place.delete(strays, parts.collect());
    }
}

/// Something that a new owner reads.
enum Wanted {
    Object(Slot),
    /// Of the file with this name.
    Part {
        object: String,
        name: String,
        offset: u64,
    },
}

impl Wanted {
    fn fetch(self, place: Arc<Place>, listed: &Listed) -> impl Future<Output = Result<Vec<Write>, Failure>> + use<> {
        let lacking = if let Self::Object(slot) = &self { listed.lacking(*slot) } else { Vec::new() };
        async move {
            match self {
                Self::Object(slot) => Ok(place.slots.read(slot, &lacking).await?.writes),
                Self::Part { object, name, offset } => {
                    let bytes = contents::unsealed(&place.home.whole(&object).await?);
                    let bytes = bytes.ok_or_else(|| Failure::Lost(format!("{object} is damaged")))?;
                    Ok(vec![Write { name, offset, bytes }])
                }
            }
        }
    }
}

/// Retries `attempt` until it is decided or [`PATIENCE`] has passed. An attempt that makes progress is not interrupted.
async fn patiently<F: Future<Output = Result<(), Failure>>>(attempt: impl Fn() -> F) -> Result<(), Failure> {
    let (deadline, mut last) = (Instant::now() + PATIENCE, "too few buckets answer in time".to_owned());
    while Instant::now() < deadline {
        match progress::timeout(PATIENCE, attempt()).await {
            Some(Err(Failure::NotNow(why))) => last = why,
            Some(decided @ (Ok(()) | Err(Failure::Lost(_)))) => return decided,
            None => break,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Err(Failure::NotNow(last))
}

fn not_there(place: &Place) -> Failure {
    Failure::Lost(format!("{} was begun in other buckets than these, or its objects are lost", place.folder))
}

/// The folder that has all journals.
pub const JOURNALS: &str = "journal";
/// What opening has in memory at a time, but for the object that goes beyond it.
pub const FETCH_BYTES_MAX: u64 = 32 << 20;
/// Objects that are read at a time: most are small, and the class serves nobody meanwhile.
const FETCHES_MAX: usize = 64;
const DELETES_MAX: usize = 8;
/// A whole file is stored in objects of this size.
const PART_BYTES: u64 = 8 << 20;
/// For so long whoever appends waits for buckets.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
