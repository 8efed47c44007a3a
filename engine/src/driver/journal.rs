//! What the shard of a storage class asks of its journal, which keeps its files in buckets. Whoever has the buckets does it on threads of his own.

use std::fmt::{Debug, Formatter, Result as Formatted};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use model::GroupId;

/// Opens journals.
#[derive(Clone)]
pub struct JournalDesk {
    groups: Vec<GroupId>,
    open: Arc<Open>,
}

/// Takes the journal of a class over, and makes its files in the empty directory that it is given when it asks. `None` when there is no journal.
/// It blocks. An error is for the log.
type Open =
    dyn Fn(GroupId, Begin, &dyn Fn() -> Result<PathBuf, String>) -> Result<Option<Journal>, String> + Send + Sync;

/// Whether a class that has no journal gets one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// It does.
    IfMissing,
    /// It does not.
    Never,
}

/// A journal that is open, until this is dropped.
pub struct Journal(Box<dyn Fn(Vec<FileChange>, Done) + Send>);

/// Is told when changes are durable, and the journal was nobody else's when they were given; or why that is not known. Then nothing later is durable.
pub type Done = Box<dyn FnOnce(Result<(), String>) + Send>;

/// What has become of a file. Changes are durable in the order in which they are given, but for a [`FileChange::Put`].
#[derive(Debug)]
pub enum FileChange {
    /// It is new.
    Make {
        /// Which.
        path: PathBuf,
        /// How long it is.
        bytes: u64,
        /// How it begins. The rest are zeros.
        head: Bytes,
    },
    /// A part of one that was made is written, for the first time.
    Write {
        /// Which.
        path: PathBuf,
        /// Where.
        offset: u64,
        /// What.
        bytes: Bytes,
    },
    /// All of it is written, and stays as it is until that is durable. It is given alone.
    Put(PathBuf),
    /// It is gone.
    Remove(PathBuf),
}

impl JournalDesk {
    /// For the classes of these groups.
    #[must_use]
    pub fn new(
        groups: Vec<GroupId>,
        open: impl Fn(GroupId, Begin, &dyn Fn() -> Result<PathBuf, String>) -> Result<Option<Journal>, String>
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
        begin: Begin,
        dir: &dyn Fn() -> Result<PathBuf, String>,
    ) -> Result<Option<Journal>, String> {
        (self.open)(group, begin, dir)
    }
}

impl Debug for JournalDesk {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        f.write_str("JournalDesk")
    }
}

impl Journal {
    /// Who takes its changes. Called on the shard's thread, so it never waits.
    #[must_use]
    pub fn new(take: impl Fn(Vec<FileChange>, Done) + Send + 'static) -> Self {
        Self(Box::new(take))
    }

    pub(super) fn change(&self, changes: Vec<FileChange>, done: Done) {
        (self.0)(changes, done);
    }
}
