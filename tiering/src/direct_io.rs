//! Direct I/O for large reads and writes when the bucket is a local directory.
//!
//! Buffered I/O copies every byte into a freshly zeroed page of the kernel's page cache. That accounted for more than
//! half of the tier's cost, and the cached pages were not read again (docs/contributors/design/tier.md#uploads).
//!
//! If direct I/O fails or does not apply, the caller falls back to `object_store`, which also reports the error. Both
//! paths produce identical files.

use std::fmt::{self, Debug, Formatter};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::task::spawn_blocking;

use crate::conditional_put::CreateOutcome;
use crate::pages::PAGE_LEN;

/// A bucket directory, accessed with direct I/O.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Pool of unused page buffers. Reuse avoids zeroing new memory.
    free_buffers: Mutex<Vec<Vec<u8>>>,
}

/// A callback that paces a large write. It receives the total length and a write function, and chooses the size and
/// timing of each part. All parts but the last must be whole blocks.
#[derive(Clone)]
pub struct WritePacer {
    /// The device number (`st_dev`) of the file system on which writes are paced. Elsewhere they delay no append.
    pub device: Option<u64>,
    /// The callback.
    pub pace: Arc<WriteAll>,
}

type WriteAll = dyn Fn(usize, &mut WritePart<'_>) -> io::Result<()> + Send + Sync;
type WritePart<'a> = dyn FnMut(Range<usize>) -> io::Result<()> + 'a;

impl Debug for WritePacer {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("WritePacer")
    }
}

/// A pooled buffer that fits one page at any offset within a block.
struct PooledBuffer {
    bytes: Vec<u8>,
    directory: Arc<Directory>,
}

impl Directory {
    pub(crate) fn new(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, free_buffers: Mutex::default() })
    }

    /// Reads [`PAGE_LEN`] bytes of an object, starting at `start`. Returns `None` on any failure.
    pub(crate) async fn read_page(self: &Arc<Self>, name: &str, start: u64) -> Option<Bytes> {
        let path = self.path.join(name);
        let directory = Arc::clone(self);
        let read = move || {
            let file = File::options().read(true).custom_flags(DIRECT).open(path).ok()?;
            let bytes = directory.free_buffers().pop().unwrap_or_else(|| vec![0; PAGE_LEN + 2 * BLOCK_BYTES]);
            let mut buffer = PooledBuffer { bytes, directory };
            let at = buffer.bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
            let offset_in_block = usize::try_from(start % BLOCK_BYTES as u64).ok()?;
            let blocks = &mut buffer.bytes[at..at + (offset_in_block + PAGE_LEN).next_multiple_of(BLOCK_BYTES)];
            let is_complete = file.read_at(blocks, start - offset_in_block as u64).ok()? >= offset_in_block + PAGE_LEN;
            is_complete.then(|| Bytes::from_owner(buffer).slice(at + offset_in_block..at + offset_in_block + PAGE_LEN))
        };
        spawn_blocking(read).await.ok()?
    }

    /// Creates an object durably unless the name is taken. Returns `None` if nothing was created, in which case the
    /// caller falls back to `object_store`.
    pub(crate) async fn create(
        &self,
        name: &str,
        object: &Bytes,
        pacer: Option<WritePacer>,
    ) -> Option<io::Result<CreateOutcome>> {
        // Allocators normally page-align buffers of this size.
        if object.len() < PAGE_LEN || !object.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            return None;
        }
        // `object_store` omits names with such a suffix from listings, and numbers its own staging files from 1.
        let path = self.path.join(name);
        let staged = self.path.join(format!("{name}#0"));
        let object = object.clone();
        let create = move || {
            let file = match File::options().write(true).create_new(true).custom_flags(DIRECT).open(&staged) {
                Ok(file) => file,
                Err(error) => {
                    // A file system without direct I/O reports the error only after it has created the file.
                    let _ = (error.kind() == ErrorKind::InvalidInput).then(|| fs::remove_file(&staged));
                    return None;
                }
            };
            let linked = write_all(file, &object, pacer).and_then(|()| fs::hard_link(&staged, &path));
            // A leftover staging file is harmless.
            let _ = fs::remove_file(&staged);
            linked.ok().map(|()| sync_parent_directory(&path).map(|()| CreateOutcome::Created))
        };
        spawn_blocking(create).await.unwrap_or_else(|error| Some(Err(io::Error::other(error))))
    }

    fn free_buffers(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.free_buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write_all(mut file: File, object: &[u8], pacer: Option<WritePacer>) -> io::Result<()> {
    let (blocks, rest) = object.split_at(object.len() - object.len() % BLOCK_BYTES);
    let device = file.metadata()?.dev();
    match pacer.filter(|pacer| pacer.device == Some(device)) {
        Some(WritePacer { pace, .. }) => pace(blocks.len(), &mut |part| file.write_all(&blocks[part]))?,
        None => blocks.chunks(WRITE_BYTES).try_for_each(|part| file.write_all(part))?,
    }
    fcntl_setfl(&file, OFlags::empty())?;
    file.write_all(rest)?;
    file.sync_all()
}

fn sync_parent_directory(path: &Path) -> io::Result<()> {
    File::open(path.parent().expect("an object path has a parent directory"))?.sync_all()
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut free_buffers = self.directory.free_buffers();
        if free_buffers.len() < FREE_BUFFERS_MAX {
            free_buffers.push(std::mem::take(&mut self.bytes));
        }
    }
}

const DIRECT: i32 = OFlags::DIRECT.bits().cast_signed();
const BLOCK_BYTES: usize = 4096;
/// Size of one write. A log append on the same device may have to wait for this much data, while a network file system
/// splits it into parallel requests.
const WRITE_BYTES: usize = 4 << 20;
/// Maximum number of pooled buffers. Further buffers are freed.
const FREE_BUFFERS_MAX: usize = 16;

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
        let directory = Directory::new(folder.path().to_owned());
        let first = object(0);
        let by_blocks = WritePacer {
            device: Some(folder.path().metadata().unwrap().dev()),
            pace: Arc::new(|bytes, write| {
                (0..bytes).step_by(BLOCK_BYTES).try_for_each(|at| write(at..at + BLOCK_BYTES))
            }),
        };
        assert!(matches!(directory.create("a", &first, Some(by_blocks)).await, Some(Ok(CreateOutcome::Created))));
        assert!(directory.create("a", &object(1), None).await.is_none(), "the name is taken");
        assert!(directory.create("no/folder", &first, None).await.is_none());
        assert!(directory.create("unaligned", &first.slice(1..), None).await.is_none());
        assert_eq!(fs::read_dir(folder.path()).expect("directory exists").count(), 2, "no staging files remain");
        assert!(fs::read(folder.path().join("a")).expect("the file exists") == first);
        for start in [0, 64, BLOCK_BYTES, PAGE_LEN + 77] {
            assert!(
                directory.read_page("a", start as u64).await == Some(first.slice(start..start + PAGE_LEN)),
                "{start}"
            );
        }
        assert!(directory.read_page("a", PAGE_LEN as u64 + 78).await.is_none(), "the range extends past the object");
        assert!(directory.read_page("b", 0).await.is_none());
    }
}
