//! The indexer: in-memory index entries, index tables, retention and the log cleaner.

pub(crate) mod cleaner;
pub(crate) mod compaction_reserve;
mod entries;
pub(crate) mod locate;
mod packing;
mod retention;
pub(crate) mod row_search;
mod size_retention;
pub(crate) mod tables;
mod unsaved;

use std::collections::BTreeMap;

use bytes::Bytes;
use table::{BlockId, Row};

use crate::event::{LogReadId, ReadFailure};
use crate::log::{Lsn, SegmentNo};
use crate::read::trim_grace::TrimGrace;
use crate::shard::groups::step::Step;
use crate::shard::index::cleaner::Cleaner;
use crate::shard::index::locate::LayoutSearch;
use crate::shard::index::retention::ExpirySearch;
use crate::shard::index::row_search::RowSearch;
use crate::shard::index::size_retention::SizeSearch;
use crate::shard::index::tables::Tables;
use crate::shard::index::unsaved::UnsavedSegments;
use crate::shard::log::Log;
use crate::stream::index::ENTRY_BYTES;

/// The index of a shard's records, and the work that reclaims the space of dead ones.
#[derive(Debug)]
pub(crate) struct Indexer {
    tables: Tables,
    cleaner: Cleaner,
    row_search: Option<RowSearch>,
    /// Bytes of memory used by the index entries of all streams.
    index_bytes: usize,
    trim_grace: TrimGrace,
    unsaved: UnsavedSegments,
    index_reads: BTreeMap<LogReadId, IndexRead>,
    /// True if entries were flushed to a table since [`Self::take_flushed`] was last called.
    has_flushed: bool,
    /// True if a stream had compaction enabled when the compaction reserve was last updated.
    has_compacted: bool,
}

/// The purpose of a read that the indexer has in flight.
#[derive(Debug)]
pub(crate) enum IndexRead {
    /// A table block for an expiry search.
    Expiry(Box<ExpirySearch>, BlockId),
    /// A table block for a search for the records that exceed a size limit.
    Size(Box<SizeSearch>, BlockId),
    /// A table block for a search for the parts of a stream that are on disk and in the tier.
    Layout(Box<LayoutSearch>, BlockId),
    /// Table blocks for the liveness scan, starting at this one.
    LivenessScan(BlockId),
    /// A range of the log for the cleaner, starting at this LSN.
    Cleaner(Lsn),
    /// Table blocks or a range of the log for the rebuild of a table.
    Rebuild,
}

impl Indexer {
    pub(crate) fn new(tables: Tables, cleaner: Cleaner, index_bytes: usize) -> Self {
        Self {
            tables,
            cleaner,
            row_search: None,
            index_bytes,
            trim_grace: TrimGrace::default(),
            unsaved: UnsavedSegments::default(),
            index_reads: BTreeMap::new(),
            has_flushed: false,
            has_compacted: false,
        }
    }

    pub(crate) const fn trim_grace(&self) -> &TrimGrace {
        &self.trim_grace
    }

    pub(crate) const fn tables(&self) -> &Tables {
        &self.tables
    }

    pub(crate) const fn index_bytes(&self) -> usize {
        self.index_bytes
    }

    pub(crate) const fn cleaner(&self) -> &Cleaner {
        &self.cleaner
    }

    /// Returns true if entries were flushed to a table since the last call.
    pub(crate) fn take_flushed(&mut self) -> bool {
        std::mem::take(&mut self.has_flushed)
    }

    /// Returns the purpose of a completed read, if the indexer made it.
    pub(crate) fn take_index_read(&mut self, id: LogReadId) -> Option<IndexRead> {
        self.index_reads.remove(&id)
    }

    /// Handles a completed read. Returns a row that the cleaner needs from another replica.
    pub(crate) fn on_index_read(
        &mut self,
        step: &mut Step<'_>,
        read: IndexRead,
        result: Result<Bytes, ReadFailure>,
    ) -> Option<Row> {
        if matches!(result, Err(ReadFailure::Transient(_))) {
            self.tables.on_scan_blocked();
        }
        match read {
            IndexRead::LivenessScan(first) => self.on_scan_blocks_read(step, first, result),
            IndexRead::Layout(search, at) => self.on_layout_block_read(step, search, at, result),
            IndexRead::Cleaner(base) => return self.on_cleaner_read(step.now, base, result),
            IndexRead::Rebuild => self.on_rebuild_read(step, result),
            IndexRead::Expiry(expiry, at) => match self.verify_and_cache(at, result).ok() {
                Some(block) => self.advance_expiry_search(step, *expiry, Some((at, block))),
                None => self.abandon_expiry_search(expiry.stream_key),
            },
            IndexRead::Size(search, at) => match self.verify_and_cache(at, result).ok() {
                Some(block) => self.advance_size_search(step, search, Some((at, block))),
                None => self.abandon_expiry_search(search.stream_key),
            },
        }
        None
    }

    /// Records that the checkpoint in progress was committed.
    pub(crate) fn on_checkpoint_saved(&mut self) {
        self.unsaved.on_checkpoint_saved();
        self.tables.on_checkpoint_saved();
    }

    /// Records that a checkpoint has started, which covers all snapshot records so far.
    pub(crate) fn on_checkpoint_started(&mut self) {
        self.unsaved.on_checkpoint_started();
        self.tables.on_checkpoint_started();
    }

    /// Schedules a segment for flushing even if it has no index entries, for example because rows were relocated to it.
    pub(crate) fn expect_rows(&mut self, segment: SegmentNo) {
        self.tables.expect_rows(segment);
    }

    /// Records that a snapshot, or the recovery of a corrupt log, has discarded records in `segment`.
    pub(crate) fn record_discard(&mut self, segment: SegmentNo) {
        self.unsaved.record_discard(segment);
    }

    /// Records that a snapshot's records were written to `segment`.
    pub(crate) fn record_snapshot_write(&mut self, segment: SegmentNo) {
        self.unsaved.record_snapshot_write(segment);
    }

    /// Returns the number of reads that this component has in flight.
    pub(crate) fn reads_count(&self) -> usize {
        self.index_reads.len() + self.tables.rebuilder.surveys_count()
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self, log: &Log) {
        self.cleaner.check_invariants(|segment| log.segments().contains(segment));
        assert!(self.index_bytes.is_multiple_of(ENTRY_BYTES), "index memory must consist of whole entries");
        assert!(!self.has_flushed, "a flush must be reported in the step that performs it");
        let mut expiries_count = 0;
        let mut scans_count = 0;
        let mut cleaner_count = 0;
        for read in self.index_reads.values() {
            match read {
                IndexRead::Expiry(..) | IndexRead::Size(..) => expiries_count += 1,
                IndexRead::LivenessScan(_) => scans_count += 1,
                IndexRead::Cleaner(_) => cleaner_count += 1,
                IndexRead::Layout(..) | IndexRead::Rebuild => {}
            }
        }
        assert_eq!(expiries_count, self.tables.expiries.len(), "every expiry search must wait for one read");
        assert_eq!(scans_count, usize::from(self.tables.is_scan_waiting()), "only a waiting scan may have a read");
        assert!(cleaner_count <= 1, "the cleaner must make one read at a time");
    }
}
