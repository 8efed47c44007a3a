//! Direct I/O for large reads and writes when the bucket is a local directory.
//!
//! Buffered I/O copies every byte into a freshly zeroed page of the kernel's page cache. That accounted for more than
//! half of the tier's cost, and the cached pages were not read again (ADR 0033).
//!
//! If direct I/O fails or does not apply, the caller falls back to `object_store`, which also reports the error. Both
//! paths produce identical files.

use std::fmt::{self, Debug, Formatter};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::task::spawn_blocking;

use crate::create::Name;
use crate::pages::PAGE_LEN;

/// A bucket directory, accessed with direct I/O.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Pool of unused page buffers. Reuse avoids zeroing new memory.
    spare: Mutex<Vec<Vec<u8>>>,
}

/// A callback that paces a large write. It receives the total length and a write function, and chooses the size and
/// timing of each part. All parts but the last must be whole blocks.
#[derive(Clone)]
pub struct InParts(pub Arc<WriteAll>);

type WriteAll = dyn Fn(usize, &mut WritePart<'_>) -> io::Result<()> + Send + Sync;
type WritePart<'a> = dyn FnMut(Range<usize>) -> io::Result<()> + 'a;

impl Debug for InParts {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("WritePacer")
    }
}

/// A pooled buffer that fits one page at any offset within a block.
struct Buffer {
    bytes: Vec<u8>,
    home: Arc<Directory>,
}

impl Directory {
    pub(crate) fn at(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, spare: Mutex::default() })
    }

    /// Reads [`PAGE_LEN`] bytes of an object, starting at `start`. Returns `None` on any failure.
    pub(crate) async fn page(self: &Arc<Self>, name: &str, start: u64) -> Option<Bytes> {
        let (path, home) = (self.path.join(name), Arc::clone(self));
        let read = move || {
            let file = File::options().read(true).custom_flags(DIRECT).open(path).ok()?;
            let bytes = home.spare().pop().unwrap_or_else(|| vec![0; PAGE_LEN + 2 * BLOCK_BYTES]);
            let mut buffer = Buffer { bytes, home };
            let at = buffer.bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
            let before = usize::try_from(start % BLOCK_BYTES as u64).ok()?;
            let blocks = &mut buffer.bytes[at..at + (before + PAGE_LEN).next_multiple_of(BLOCK_BYTES)];
            let is_whole = file.read_at(blocks, start - before as u64).ok()? >= before + PAGE_LEN;
            is_whole.then(|| Bytes::from_owner(buffer).slice(at + before..at + before + PAGE_LEN))
        };
        spawn_blocking(read).await.ok()?
    }

    /// Creates an object durably unless the name is taken. Returns `None` if nothing was created, in which case the
    /// caller falls back to `object_store`.
    pub(crate) async fn create(&self, name: &str, object: &Bytes, parts: Option<InParts>) -> Option<io::Result<Name>> {
        // Allocators normally page-align buffers of this size.
        if object.len() < PAGE_LEN || !object.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            return None;
        }
        // `object_store` omits names with such a suffix from listings, and numbers its own staging files from 1.
        let (path, staged, object) = (self.path.join(name), self.path.join(format!("{name}#0")), object.clone());
        let create = move || {
            let file = match File::options().write(true).create_new(true).custom_flags(DIRECT).open(&staged) {
                Ok(file) => file,
                Err(error) => {
                    // A file system without direct I/O reports the error only after it has created the file.
                    let _ = (error.kind() == ErrorKind::InvalidInput).then(|| fs::remove_file(&staged));
                    return None;
                }
            };
            let linked = write_all(file, &object, parts).and_then(|()| fs::hard_link(&staged, &path));
            // A leftover staging file is harmless.
            let _ = fs::remove_file(&staged);
            linked.ok().map(|()| sync_folder_of(&path).map(|()| Name::Free))
        };
        spawn_blocking(create).await.unwrap_or_else(|error| Some(Err(io::Error::other(error))))
    }

    fn spare(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write_all(mut file: File, object: &[u8], parts: Option<InParts>) -> io::Result<()> {
    let (blocks, rest) = object.split_at(object.len() - object.len() % BLOCK_BYTES);
    match parts {
        Some(InParts(in_parts)) => in_parts(blocks.len(), &mut |part| file.write_all(&blocks[part]))?,
        None => blocks.chunks(WRITE_BYTES).try_for_each(|part| file.write_all(part))?,
    }
    fcntl_setfl(&file, OFlags::empty())?;
    file.write_all(rest)?;
    file.sync_all()
}

fn sync_folder_of(path: &Path) -> io::Result<()> {
    File::open(path.parent().expect("an object path has a parent directory"))?.sync_all()
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut spare = self.home.spare();
        if spare.len() < SPARE_MAX {
            spare.push(std::mem::take(&mut self.bytes));
        }
    }
}

const DIRECT: i32 = OFlags::DIRECT.bits().cast_signed();
const BLOCK_BYTES: usize = 4096;
/// Size of one write. A log append on the same device may have to wait for this much data, while a network file system
/// splits it into parallel requests.
const WRITE_BYTES: usize = 4 << 20;
/// Maximum number of pooled buffers. Further buffers are freed.
const SPARE_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a block-aligned object that is slightly longer than two pages.
    fn object(first: u8) -> Bytes {
        let bytes = Bytes::from_iter((first..251).cycle().take(2 * PAGE_LEN + 2 * BLOCK_BYTES));
        let at = bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        bytes.slice(at..at + 2 * PAGE_LEN + 77)
    }

    #[tokio::test]
    async fn an_object_is_created_once_and_each_page_of_it_is_read() {
        let folder = tempfile::tempdir().expect("temporary directory is created");
        if File::options().write(true).create_new(true).custom_flags(DIRECT).open(folder.path().join("probe")).is_err()
        {
            return eprintln!("skipped: the file system does not support direct I/O");
        }
        let (directory, first) = (Directory::at(folder.path().to_owned()), object(0));
        let by_blocks = InParts(Arc::new(|bytes, write| {
            (0..bytes).step_by(BLOCK_BYTES).try_for_each(|at| write(at..at + BLOCK_BYTES))
        }));
        assert!(matches!(directory.create("a", &first, Some(by_blocks)).await, Some(Ok(Name::Free))));
        assert!(directory.create("a", &object(1), None).await.is_none(), "the name is taken");
        assert!(directory.create("no/folder", &first, None).await.is_none());
        assert!(directory.create("unaligned", &first.slice(1..), None).await.is_none());
        assert_eq!(fs::read_dir(folder.path()).expect("directory exists").count(), 2, "no staging files remain");
        assert!(fs::read(folder.path().join("a")).expect("the file exists") == first);
        for start in [0, 64, BLOCK_BYTES, PAGE_LEN + 77] {
            assert!(directory.page("a", start as u64).await == Some(first.slice(start..start + PAGE_LEN)), "{start}");
        }
        assert!(directory.page("a", PAGE_LEN as u64 + 78).await.is_none(), "the range extends past the object");
        assert!(directory.page("b", 0).await.is_none());
    }
}
