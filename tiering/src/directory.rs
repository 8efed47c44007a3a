//! Large reads and writes of a bucket that is a directory go past the kernel's cache. Through it each byte is copied into a page that is cleared for it,
//! which was more than half of all that the tier cost; and nobody finds it there again.
//!
//! Whatever cannot be done so is left to `object_store`, which also says why it fails. Its files and ours are the same.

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

/// One of them.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Memory of pages that nobody has any more: new memory would have to be cleared.
    spare: Mutex<Vec<Vec<u8>>>,
}

/// Has so many bytes written, part after part, as large and as soon as it sees fit. All but the last are whole blocks.
#[derive(Clone)]
pub struct InParts(pub Arc<WriteAll>);

type WriteAll = dyn Fn(usize, &mut WritePart<'_>) -> io::Result<()> + Send + Sync;
type WritePart<'a> = dyn FnMut(Range<usize>) -> io::Result<()> + 'a;

impl Debug for InParts {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("InParts")
    }
}

/// Memory for a page, wherever that begins in a block.
struct Buffer {
    bytes: Vec<u8>,
    home: Arc<Directory>,
}

impl Directory {
    pub(crate) fn at(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, spare: Mutex::default() })
    }

    /// A part of an object that is as long as a page.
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

    /// Creates an object durably, unless there is one of that name. `None` when nothing has happened.
    pub(crate) async fn create(&self, name: &str, object: &Bytes, parts: Option<InParts>) -> Option<io::Result<Name>> {
        // Allocators give so much memory in whole pages.
        if object.len() < PAGE_LEN || !object.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            return None;
        }
        // `object_store` lists no file whose name ends so, and counts its own from 1.
        let (path, staged, object) = (self.path.join(name), self.path.join(format!("{name}#0")), object.clone());
        let create = move || {
            let file = match File::options().write(true).create_new(true).custom_flags(DIRECT).open(&staged) {
                Ok(file) => file,
                Err(error) => {
                    // A file system without direct IO says so when it has made the file.
                    let _ = (error.kind() == ErrorKind::InvalidInput).then(|| fs::remove_file(&staged));
                    return None;
                }
            };
            let linked = write_all(file, &object, parts).and_then(|()| fs::hard_link(&staged, &path));
            // What stays is in nobody's way.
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
    File::open(path.parent().expect("it is in the directory"))?.sync_all()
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
/// At once. An append to a log on the same device may have to wait for so much; a file system that is far away takes it in parts that are on their way together.
const WRITE_BYTES: usize = 4 << 20;
/// More are given back.
const SPARE_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Two pages and some bytes, at the beginning of a block.
    fn object(first: u8) -> Bytes {
        let bytes = Bytes::from_iter((first..251).cycle().take(2 * PAGE_LEN + 2 * BLOCK_BYTES));
        let at = bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        bytes.slice(at..at + 2 * PAGE_LEN + 77)
    }

    #[tokio::test]
    async fn an_object_is_created_once_and_each_page_of_it_is_read() {
        let folder = tempfile::tempdir().expect("there is room");
        if File::options().write(true).create_new(true).custom_flags(DIRECT).open(folder.path().join("probe")).is_err()
        {
            return eprintln!("this file system has no direct IO");
        }
        let (directory, first) = (Directory::at(folder.path().to_owned()), object(0));
        let by_blocks = InParts(Arc::new(|bytes, write| {
            (0..bytes).step_by(BLOCK_BYTES).try_for_each(|at| write(at..at + BLOCK_BYTES))
        }));
        assert!(matches!(directory.create("a", &first, Some(by_blocks)).await, Some(Ok(Name::Free))));
        assert!(directory.create("a", &object(1), None).await.is_none(), "the name is taken");
        assert!(directory.create("no/folder", &first, None).await.is_none());
        assert!(directory.create("unaligned", &first.slice(1..), None).await.is_none());
        assert_eq!(fs::read_dir(folder.path()).expect("it is there").count(), 2, "nothing else is left");
        assert!(fs::read(folder.path().join("a")).expect("it is there") == first);
        for start in [0, 64, BLOCK_BYTES, PAGE_LEN + 77] {
            assert!(directory.page("a", start as u64).await == Some(first.slice(start..start + PAGE_LEN)), "{start}");
        }
        assert!(directory.page("a", PAGE_LEN as u64 + 78).await.is_none(), "it ends before");
        assert!(directory.page("b", 0).await.is_none());
    }
}
