//! The shard's log: the open extent, the extents in flight, the segments and the tail cache.
//!
//! This component combines the building blocks in `crate::log`. It knows groups only by their slots, and depends on no
//! other component.

pub(crate) mod decode;
pub(crate) mod deleted_bytes;
pub(crate) mod space;
pub(crate) mod stage;

use std::collections::VecDeque;

use model::limits::BATCH_RECORDS_MAX;
use table::TableId;

use crate::event::{Effect, Effects, LogReadId, Now};
use crate::format::segment::SegmentHeader;
use crate::log::segments::{PrepareFailure, SegmentManager};
use crate::log::writer::{LogEnd, LogWriter};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::read::cache::TailCache;
use crate::shard::config::{ShardConfig, segment_header};
use crate::shard::context::Context;
use crate::shard::log::deleted_bytes::DeletedBytes;
use crate::shard::log::stage::{InFlightExtent, StagingArea};
use crate::stream::index::IndexEntry;

/// The log that all groups of a shard share.
#[derive(Debug)]
pub(crate) struct Log {
    geometry: Geometry,
    writer: LogWriter,
    space: SegmentManager,
    /// `None` while the erasure deadline does not cover this log.
    deleted_bytes: Option<DeletedBytes>,
    /// The free space that appends must leave for key compaction, in bytes.
    compaction_reserve_bytes: u64,
    stage: StagingArea,
    /// Sealed extents that are being written.
    sealed: VecDeque<InFlightExtent>,
    /// The end of the last extent that is durable and applied.
    applied_end: Lsn,
    cache: TailCache,
    last_read_id: u64,
    /// The number of reads in flight from the log, the tables and the tier.
    reads_count: u64,
    /// Scratch space for the timestamps of one batch.
    timestamps: Box<[u64; BATCH_RECORDS_MAX]>,
}

impl Log {
    /// Creates a log whose recovered part ends at `end`.
    pub(crate) fn new(
        config: &ShardConfig,
        writer: LogWriter,
        space: SegmentManager,
        deleted_bytes: Option<DeletedBytes>,
        end: Lsn,
    ) -> Self {
        Self {
            geometry: Geometry { segment_bytes: config.segment_bytes },
            writer,
            space,
            deleted_bytes,
            compaction_reserve_bytes: 0,
            stage: StagingArea::new(),
            sealed: VecDeque::new(),
            applied_end: end,
            cache: TailCache::new(config.cache_bytes_max, config.extent_bytes_max),
            last_read_id: 0,
            reads_count: 0,
            timestamps: Box::new([0; BATCH_RECORDS_MAX]),
        }
    }

    pub(crate) const fn writer(&self) -> &LogWriter {
        &self.writer
    }

    pub(crate) const fn stage(&self) -> &StagingArea {
        &self.stage
    }

    pub(crate) const fn segments(&self) -> &SegmentManager {
        &self.space
    }

    pub(crate) const fn reads_count(&self) -> u64 {
        self.reads_count
    }

    /// Returns true if the records of an index entry are not on this disk, so that a read needs the tier.
    pub(crate) fn is_evicted(&self, entry: &IndexEntry) -> bool {
        entry.is_placeholder() || !self.has_frames_at(entry.lsn)
    }

    /// Returns true if an index row with this LSN locates frames in a file of this log.
    pub(crate) fn has_frames_at(&self, lsn: Lsn) -> bool {
        !self.geometry().is_coalesced(lsn) && self.segments().contains(self.geometry().segment(lsn))
    }

    pub(crate) const fn geometry(&self) -> Geometry {
        self.geometry
    }

    pub(crate) const fn cache(&self) -> &TailCache {
        &self.cache
    }

    pub(crate) const fn applied_end(&self) -> Lsn {
        self.applied_end
    }

    /// Returns the number of bytes that can still be written.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.space.free_bytes(self.writer.end())
    }

    /// Returns true if another segment is ready, and its first extent can be written now.
    pub(crate) fn can_close_segment(&self) -> bool {
        self.space.has_ready() && self.writer.may_seal()
    }

    /// Makes the next extent start a new segment. Returns false if that is not possible yet.
    pub(crate) fn roll_segment(&mut self) -> bool {
        self.writer.roll_segment(&mut self.space)
    }

    /// Allocates the ID of a read, which is in flight until [`Self::end_read`] is called.
    pub(crate) fn begin_read(&mut self) -> LogReadId {
        self.last_read_id += 1;
        self.reads_count += 1;
        LogReadId(self.last_read_id)
    }

    pub(crate) fn end_read(&mut self) {
        self.reads_count -= 1;
    }

    /// Requests the next segment if one is needed. `is_stuck` permits the use of the spare segment.
    pub(crate) fn prepare_next_segment(
        &mut self,
        config: &ShardConfig,
        now: Now,
        is_stuck: bool,
        effects: &mut Effects,
    ) {
        self.space.set_stuck(is_stuck);
        let Some(prepare) = self.space.prepare(now.mono_us) else { return };
        prepare.recycled.into_iter().for_each(|recycled| self.assert_released(recycled));
        let header = SegmentHeader { segment: prepare.segment, ..segment_header(config) };
        let deleted_bytes = self.deleted_bytes.as_mut();
        effects.push(Effect::PrepareSegment {
            segment: prepare.segment,
            recycled: prepare.recycled,
            zeros_from: deleted_bytes.map_or(config.segment_bytes, |it| it.begin_preparation(prepare, config)),
            header: header.encode(),
        });
    }

    /// Checks that the log no longer uses a segment whose file is about to be overwritten or deleted.
    fn assert_released(&self, segment: SegmentNo) {
        assert!(!self.space.has_file(segment), "reads and writes no longer find a segment whose file is destroyed");
        let is_later = |extent: &InFlightExtent| self.geometry.segment(extent.lsn) > segment;
        assert!(self.sealed.iter().all(is_later), "a destroyed segment precedes every extent that is not applied");
    }

    /// Starts a read of table blocks.
    pub(crate) fn read_table(
        &mut self,
        cx: &mut Context,
        table: TableId,
        offset: u64,
        len: u32,
        effects: &mut Effects,
    ) -> LogReadId {
        let id = self.begin_read();
        cx.stats.table_reads_total += 1;
        effects.push(Effect::ReadTable { id, table, offset, len });
        id
    }

    /// Takes the next durable extent to apply, together with the end of the log before it.
    pub(crate) fn pop_durable_extent(&mut self) -> Option<(LogEnd, InFlightExtent)> {
        let before = self.writer.replay_from();
        let lsn = self.writer.pop_durable()?;
        let at = self.sealed.iter().position(|e| e.lsn == lsn).expect("every written extent was sealed");
        let extent = self.sealed.remove(at).expect("the position was just found");
        self.applied_end = Lsn(lsn.0 + extent.bytes);
        Some((before, extent))
    }

    /// Records that a segment could not be prepared. A recycled file that still exists is retried. Any other request is
    /// dropped.
    pub(crate) fn on_segment_failed(&mut self, segment: SegmentNo, failure: PrepareFailure, now_us: u64) {
        self.space.on_prepare_failed(segment, failure, now_us);
    }

    /// Records that a segment has been prepared.
    pub(crate) fn on_segment_prepared(&mut self, segment: SegmentNo) {
        self.space.on_prepared(segment);
        self.deleted_bytes.iter_mut().for_each(|deleted_bytes| deleted_bytes.on_prepared(segment));
    }

    /// Records that an index entry points at `lsn`.
    pub(crate) fn retain_segment(&mut self, lsn: Lsn) {
        self.space.retain(lsn);
    }

    /// Pins a segment while its table is being built.
    pub(crate) fn pin_segment(&mut self, segment: SegmentNo) {
        self.space.pin(segment);
    }

    /// Unpins the segment whose table was being built.
    pub(crate) fn unpin_segment(&mut self) {
        self.space.unpin();
    }

    /// Records that an index entry that pointed at `lsn` was removed.
    pub(crate) fn release_segment(&mut self, lsn: Lsn) {
        self.space.release(lsn);
    }

    /// Sets the number of table rows that point into a segment, after its table was installed or its rows were
    /// recounted.
    pub(crate) fn set_segment_rows(&mut self, segment: SegmentNo, rows_count: u64) {
        self.space.set_rows(segment, rows_count);
    }

    /// Records that the checkpoint has been committed, and that recovery now starts in `segment`.
    pub(crate) fn on_checkpoint_committed(&mut self, segment: SegmentNo) {
        self.space.on_checkpoint_committed(segment);
    }

    /// Returns the segments and row counts that a new checkpoint must list, and remembers which empty segments it
    /// omits.
    pub(crate) fn begin_checkpoint_rows(&mut self) -> impl Iterator<Item = (SegmentNo, u64)> + '_ {
        self.space.begin_checkpoint()
    }

    /// Evicts a segment whose records are in the tier, although rows still point into it. Returns false if it is still
    /// needed locally.
    pub(crate) fn evict_segment(&mut self, segment: SegmentNo) -> bool {
        self.space.evict(segment)
    }

    /// Requests that segments up to `last` be recycled as soon as they are free, whether or not the space is needed.
    pub(crate) fn recycle_through(&mut self, last: SegmentNo) {
        self.space.recycle_through(last);
    }

    /// Records that an extent is durable. Extents may complete in any order.
    pub(crate) fn mark_durable(&mut self, lsn: Lsn) {
        self.writer.mark_durable(lsn);
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self) {
        let mut end = self.applied_end;
        for extent in &self.sealed {
            assert!(extent.lsn >= end, "extents in flight must follow the applied end, in order");
            end = extent.lsn.plus(extent.bytes);
        }
        assert!(end <= self.writer.end(), "no extent may end after the log");
        assert!(self.reads_count <= self.last_read_id, "every read in flight must have an ID");
        self.stage.check_invariants();
    }
}
