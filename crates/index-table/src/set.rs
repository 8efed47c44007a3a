//! The set of open tables of a log.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::build::TableBuilder;
use crate::footer::TableId;
use crate::lookup::Lookup;
use crate::manifest::{Manifest, MergePlan};
use crate::merge::Merge;
use crate::row::FileId;
use crate::seek::Seek;
use crate::table::Table;

/// The tables of the active manifest, and removed tables that are still being read.
///
/// Invariant: `open` contains exactly the tables of the manifest.
#[derive(Debug, Default)]
pub struct TableSet {
    manifest: Manifest,
    open: BTreeMap<TableId, Arc<Table>>,
    retired: Vec<Arc<Table>>,
}

/// A table in the manifest was not supplied, or the supplied table with that ID is a different one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingTable(pub TableId);

impl fmt::Display for MissingTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {} is missing or does not match the manifest", self.0.0)
    }
}

impl Error for MissingTable {}

impl TableSet {
    /// Activates a durable manifest. `opened` contains the new tables, which at startup are all tables.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if a table is missing or does not match.
    pub fn install(&mut self, manifest: Manifest, opened: impl IntoIterator<Item = Table>) -> Result<(), MissingTable> {
        let mut opened: BTreeMap<_, _> = opened.into_iter().map(|table| (table.info().id, Arc::new(table))).collect();
        let mut open = BTreeMap::new();
        for info in manifest.tables() {
            let table = opened.remove(&info.id).or_else(|| self.open.get(&info.id).cloned());
            open.insert(info.id, table.filter(|table| table.info() == info).ok_or(MissingTable(info.id))?);
        }
        let previous = std::mem::replace(&mut self.open, open);
        self.retired.extend(previous.into_iter().filter(|(id, _)| !self.open.contains_key(id)).map(|(_, table)| table));
        self.manifest = manifest;
        Ok(())
    }

    /// Returns the active manifest.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns a table that is active, or removed but still being read.
    #[must_use]
    pub fn table(&self, id: TableId) -> Option<&Arc<Table>> {
        self.open.get(&id).or_else(|| self.retired.iter().find(|table| table.info().id == id))
    }

    /// Starts a lookup. `files` bounds the files that may contain the stream's records; a narrower range searches fewer
    /// tables.
    #[must_use]
    pub fn lookup(&self, seek: Seek, files: RangeInclusive<FileId>) -> Lookup {
        let newest_first = self.manifest.tables().iter().rev().filter(|table| table.shares_files(&files));
        Lookup::new(seek, newest_first.map(|table| self.open[&table.id].clone()))
    }

    /// Starts a merge whose output has the ID `id`. Returns `None` if an input table has been removed.
    #[must_use]
    pub fn merge(&self, plan: &MergePlan, id: TableId) -> Option<Merge> {
        let tables: Option<Vec<_>> = plan.inputs.iter().map(|input| self.open.get(input).cloned()).collect();
        Some(Merge::new(tables?, TableBuilder::new(id, plan.level)))
    }

    /// Drops the removed tables that have no readers left, and returns their IDs so that their files can be deleted.
    pub fn take_unused(&mut self) -> Vec<TableId> {
        self.retired.extract_if(.., |table| Arc::strong_count(table) == 1).map(|table| table.info().id).collect()
    }

    /// Returns the memory used by all tables, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.open.values().chain(&self.retired).map(|table| table.memory_bytes()).sum()
    }
}
