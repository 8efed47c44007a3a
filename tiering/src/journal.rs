//! The journal: a write-ahead log in object storage.
//!
//! A journal stores the files of a log in buckets, which makes the log of a storage class durable (ADR 0031). It uses
//! group commit:
//!
//! ```text
//! batch of writes -> one numbered object, which also lists all files -> stored in a majority of buckets -> durable
//! ```
//!
//! A new owner finds every committed write, and previous owners are fenced so that they cannot commit again.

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

/// The buckets and the folder that hold a journal.
#[derive(Debug)]
pub struct Place {
    slots: Slots,
    /// The bucket for whole-file uploads. Appends never wait for these.
    home: Bucket,
    folder: String,
}

/// An open journal, held by its current owner.
#[derive(Debug)]
pub struct Journal {
    place: Arc<Place>,
    /// The contents of the next object.
    contents: Contents,
    /// The slot of the next object.
    next: Slot,
    blobs_count: u64,
    /// Blobs, with their sizes in bytes, that the next object no longer references. They are deleted after the commit.
    replaced: Vec<(Blob, u64)>,
}

/// A file that has been uploaded but is not yet referenced by a journal object.
#[derive(Debug)]
pub struct Uploaded {
    blob: Blob,
    bytes: u64,
}

impl Place {
    /// Creates the location of the journal `name`, with journal objects in `zones` and whole files in `home`.
    #[must_use]
    pub fn new(name: &str, zones: Vec<Bucket>, home: Bucket) -> Self {
        let folder = format!("{JOURNALS}/{name}");
        Self { slots: Slots::new(Zones::new(zones), folder.clone()), home, folder }
    }

    /// Returns true if the journal has ever been opened.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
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

    /// Returns the object name and the file offset of each part of a blob.
    fn parts(&self, Blob { epoch, number }: Blob, bytes: u64) -> impl Iterator<Item = (String, u64)> + use<> {
        let folder = self.blobs();
        let name = move |part: u64| (format!("{folder}/{epoch:08x}-{number:016x}-{part:08x}"), part * PART_BYTES);
        (0..bytes.div_ceil(PART_BYTES)).map(name)
    }

    /// Deletes objects in the background: the slots that `slots` returns for each zone index, and the blob parts in
    /// `parts`. The next owner cleans up after any failure.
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
    /// Takes over a journal, or creates it, and restores its files into the empty directory `dir`.
    ///
    /// `nonce` must be unique to this caller. The function performs blocking file I/O, so it must run on a thread that
    /// may block.
    ///
    /// # Errors
    ///
    /// Fails if too few buckets respond, another node is taking over concurrently, or part of the journal is lost.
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
        // The last object may exist in only one bucket, where a later owner could miss it. Commit it again as the first
        // object of this epoch.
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

    /// Adds a file of `bytes` bytes that starts with `head` and is otherwise zero.
    pub fn make(&mut self, name: String, bytes: u64, head: &Bytes) {
        let head = head.slice(..head.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        self.keep(name, Kept::Written { bytes, head, since: None });
    }

    /// Adds a write to the next commit. The range must never have been written before.
    ///
    /// # Panics
    ///
    /// Panics if the file was not added with [`Journal::create_file`].
    pub fn write(&mut self, name: String, offset: u64, bytes: Bytes) {
        let Some(Kept::Written { since, .. }) = self.contents.files.get_mut(&name) else { panic!("{name} was not created in the journal") };
        since.get_or_insert(self.contents.number);
        self.contents.writes.push(Write { name, offset, bytes });
    }

    /// Uploads a whole file, concurrently with commits. The file must not change during the upload.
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
                    let mut part = vec![0; usize::try_from(PART_BYTES.min(bytes - offset)).expect("a part fits in memory")];
                    file.read_exact_at(&mut part, offset).map(|()| contents::sealed(part))
                };
                let part = spawn_blocking(read).await.map_err(|error| failed(&error))?;
                let part = part.map_err(|error| failed(&error))?;
                patiently(|| create(&place.home, &name, part.clone())).await?;
            }
            Ok(Uploaded { blob, bytes })
        }
    }

    /// Makes an uploaded file the contents of `name`.
    pub fn put(&mut self, name: String, Uploaded { blob, bytes }: Uploaded) {
        self.keep(name, Kept::Whole { bytes, blob });
    }

    /// Removes a file from the journal.
    pub fn remove(&mut self, name: &str) {
        if let Some(Kept::Whole { bytes, blob }) = self.contents.files.remove(name) {
            self.replaced.push((blob, bytes));
        }
    }

    fn keep(&mut self, name: String, kept: Kept) {
        self.remove(&name);
        self.contents.files.insert(name, kept);
    }

    /// Makes all changes since the last commit durable.
    ///
    /// # Errors
    ///
    /// Fails if the changes are not known to be durable. The journal must then be opened again before further use.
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

    /// Confirms that no other node had taken over the journal when this call started. A commit gives the same
    /// guarantee.
    ///
    /// # Errors
    ///
    /// Fails if the journal was taken over or ownership cannot be determined.
    pub async fn confirm(&self) -> Result<(), Failure> {
        patiently(|| self.place.slots.find_free(self.next)).await
    }

    /// Restores the journal's files into `dir`.
    async fn fetch(&self, dir: &Path, listed: &Listed) -> Result<(), Failure> {
        let failed = |error: std::io::Error| Failure::NotNow(format!("{}: {error}", dir.display()));
        let write = |writes: &[Write]| {
            // An object may also contain writes to files that have since been removed.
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

    /// Deletes the unreferenced objects that earlier owners left behind.
    async fn delete_strays(&self, listed: &Listed) {
        let Self { place, contents, next, .. } = self;
        let needed: BTreeSet<_> = contents.earlier().collect();
        // Delete a slot only in the zones where it was listed as filled: another zone may have a fence with the same
        // name.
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

/// An object that a new owner must download.
enum Wanted {
    Object(Slot),
    /// A part of a blob, to be written to the file `name` at `offset`.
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
                    let bytes = bytes.ok_or_else(|| Failure::Lost(format!("{object} is corrupt")))?;
                    Ok(vec![Write { name, offset, bytes }])
                }
            }
        }
    }
}

/// Retries `attempt` until it succeeds, fails permanently, or [`RETRY_TIMEOUT`] has passed. An attempt that makes
/// progress is not interrupted.
async fn patiently<F: Future<Output = Result<(), Failure>>>(attempt: impl Fn() -> F) -> Result<(), Failure> {
    let (deadline, mut last) = (Instant::now() + PATIENCE, "timed out waiting for a majority of the buckets".to_owned());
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
    Failure::Lost(format!("{} was created in other buckets, or its objects are lost; check the bucket URLs of the storage class", place.folder))
}

/// The folder that contains all journals.
pub const JOURNALS: &str = "journal";
/// Limit on the bytes being downloaded while a journal opens. One object may exceed the limit.
pub const FETCH_BYTES_MAX: u64 = 32 << 20;
/// Maximum concurrent downloads while a journal opens. Most objects are small, and the storage class is unavailable
/// meanwhile.
const FETCHES_MAX: usize = 64;
const DELETES_MAX: usize = 8;
/// Size of the objects into which a whole file is split.
const PART_BYTES: u64 = 8 << 20;
/// Time for which an append waits for unavailable buckets.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
