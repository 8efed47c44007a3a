//! The interface between a storage-class shard and its journal, which stores the shard's files in object storage. The
//! server implements it on its own threads.

use std::fmt::{Debug, Formatter, Result as Formatted};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use model::GroupId;
use tiering::TierError;

use super::start_error::StartError;
use crate::shard::RecoveryError;

/// A handle that opens the journals of storage classes.
#[derive(Clone)]
pub struct JournalHandle {
    groups: Vec<GroupId>,
    open: Arc<OpenJournal>,
}

/// Takes over the journal of a class, and restores its files into the empty directory that the callback creates.
/// Returns `None` if there is no journal. Blocks. The error is logged.
type OpenJournal =
    dyn Fn(GroupId, CreateJournal, CreateDir<'_>) -> Result<Option<Journal>, ClassShardError> + Send + Sync;

/// Creates the empty directory into which a journal restores its files, and returns its path.
pub type CreateDir<'a> = &'a dyn Fn() -> Result<PathBuf, ClassShardError>;

/// The reason why a storage-class shard cannot open or must close. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum ClassShardError {
    /// The journal cannot be opened, or a commit failed.
    #[error(transparent)]
    Journal(#[from] TierError),
    /// The journal dropped a [`CommitCallback`] without calling it.
    #[error("the journal dropped the operation before it completed")]
    Dropped,
    /// An operation in the directory of the restored files failed.
    #[error("I/O error in {dir}: {1}", dir = .0.display())]
    Io(PathBuf, io::Error),
    /// A log read or an index job failed, for the reason that its event reports.
    #[error("{0}")]
    Job(String),
    /// The restored files cannot be read.
    #[error(transparent)]
    Unreadable(#[from] StartError),
    /// The restored files are corrupt.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
}

/// Controls whether opening a journal creates it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateJournal {
    /// Create the journal if it does not exist.
    IfMissing,
    /// Open only an existing journal.
    Never,
}

/// An open journal. Dropping it closes the journal.
pub struct Journal(Box<dyn Fn(Vec<FileChange>, CommitCallback) + Send>);

/// Completion callback for a set of changes.
///
/// `Ok` means that the changes are durable, and that no other node owned the journal when they were submitted. An error
/// means that the outcome is unknown, and that no later change becomes durable.
pub type CommitCallback = Box<dyn FnOnce(Result<(), TierError>) + Send>;

/// A change to a file. Changes become durable in submission order, except for [`FileChange::Put`].
#[derive(Debug)]
pub enum FileChange {
    /// Creates a file.
    Create {
        /// The path of the file.
        path: PathBuf,
        /// The length of the file in bytes.
        bytes: u64,
        /// The initial bytes of the file. The remainder is zero.
        head: Bytes,
    },
    /// Writes a range of a created file. Each range is written only once.
    Write {
        /// The path of the file.
        path: PathBuf,
        /// The offset of the range in bytes.
        offset: u64,
        /// The data to write.
        bytes: Bytes,
    },
    /// Stores a whole file, which must not change until the operation is durable. Must be submitted on its own.
    Put(PathBuf),
    /// Removes a file.
    Remove(PathBuf),
    /// Changes no file, but starts to verify and repair the stored objects in the background.
    Scrub,
    /// Changes no file, but deletes the objects that the journal no longer references. Must be submitted on its own.
    /// Its callback is dropped if some may remain, which does not affect later changes.
    Prune,
    /// Changes no file. Must be submitted on its own, and last. It completes after the journal has been dropped, once
    /// the latest commits have their second copies.
    Close,
}

impl JournalHandle {
    /// Returns a handle that opens the journals of these class groups by calling `open`.
    #[must_use]
    pub fn new(
        groups: Vec<GroupId>,
        open: impl Fn(GroupId, CreateJournal, CreateDir<'_>) -> Result<Option<Journal>, ClassShardError>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { groups, open: Arc::new(open) }
    }

    pub(super) fn groups(&self) -> &[GroupId] {
        &self.groups
    }

    pub(super) fn open(
        &self,
        group: GroupId,
        create: CreateJournal,
        dir: CreateDir<'_>,
    ) -> Result<Option<Journal>, ClassShardError> {
        (self.open)(group, create, dir)
    }
}

impl Debug for JournalHandle {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        f.write_str("JournalHandle")
    }
}

impl Journal {
    /// Returns a journal that passes changes to `submit`. That function runs on the shard's thread and must not block.
    #[must_use]
    pub fn new(submit: impl Fn(Vec<FileChange>, CommitCallback) + Send + 'static) -> Self {
        Self(Box::new(submit))
    }

    pub(super) fn commit(&self, changes: Vec<FileChange>, done: CommitCallback) {
        (self.0)(changes, done);
    }
}
