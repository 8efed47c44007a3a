//! Writes the frames of a backup into the segments and index tables of a new log.
//!
//! The frames are moved frames, as after a snapshot: no Raft entry covers them, and only the tables refer to them.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use model::StreamId;
use table::{FileId, FileOffset, Manifest, ManifestEdit, Row, TableId, TableInfo};
use tiering::extend_row;

use crate::format::checkpoint::ColdSegments;
use crate::format::frame::FrameHeader;
use crate::log::extent::OpenExtent;
use crate::log::index_job::build;
use crate::log::writer::LogEnd;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::read::raw_frames::row_for_frame;
use crate::shard::config::ShardConfig;
use crate::shard::recovery::restore::log_builder::LogBuilder;
use crate::stream::index::{ColdSummary, ENTRY_GAP_S_MAX};

/// The source and the destination of a restore.
pub trait RestoreIo {
    /// Reads an object of the backup.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if the object does not exist.
    fn read(&mut self, name: &str) -> io::Result<Bytes>;

    /// Writes a file of the new log durably. The rest of a segment is zeros.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    fn write(&mut self, file: LogFile, bytes: &[u8]) -> io::Result<()>;
}

/// A file that holds or locates records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFile {
    /// A segment.
    Segment(SegmentNo),
    /// An index table.
    Table(TableId),
}

/// Holds one segment and the rows of one table in memory.
pub(super) struct RecordWriter {
    log: LogBuilder,
    geometry: Geometry,
    open: OpenExtent,
    /// The rows of the open extent, each with the arrival time of its first frame. Offsets are relative to the extent.
    open_rows: Vec<(Row, u32)>,
    /// The rows that are in no table yet.
    rows: Vec<Row>,
    tables: Vec<TableInfo>,
    rows_counts: BTreeMap<SegmentNo, u64>,
    summaries: BTreeMap<StreamId, ColdSummary>,
}

/// A log whose records have all been written.
pub(super) struct WrittenLog {
    /// The log, at the start of a new segment.
    pub(super) log: LogBuilder,
    pub(super) cold: ColdSegments,
    pub(super) tables: Manifest,
}

impl RecordWriter {
    pub(super) fn new(config: &ShardConfig) -> Self {
        let geometry = Geometry { segment_bytes: config.segment_bytes };
        let start = LogEnd { end: geometry.start(FIRST_SEGMENT), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
        let log = LogBuilder::new(config, start);
        Self {
            open: log.open_extent(),
            log,
            geometry,
            open_rows: Vec::new(),
            rows: Vec::new(),
            tables: Vec::new(),
            rows_counts: BTreeMap::new(),
            summaries: BTreeMap::new(),
        }
    }

    /// Returns true if an extent can hold the frame, and a table its row.
    pub(super) fn can_hold(&self, frame: &FrameHeader, payload: &[u8]) -> bool {
        frame.frame_bytes() <= self.open.frames_bytes_max() && row_for_frame(frame, payload).check().is_ok()
    }

    /// Appends a frame that follows the earlier frames of its stream.
    pub(super) fn put(&mut self, io: &mut dyn RestoreIo, frame: FrameHeader, payload: &[u8]) -> io::Result<()> {
        if !self.open.has_space_for(payload.len()) {
            self.seal(io)?;
        }
        let location = FileOffset { file: FileId(0), offset: self.open.put_bytes(frame, payload).offset.into() };
        let row = Row { location, ..row_for_frame(&frame, payload) };
        // Retention removes whole rows, so a row must not mix records of different ages.
        let last = self.open_rows.last_mut().filter(|(_, first_s)| row.arrived_s.abs_diff(*first_s) <= ENTRY_GAP_S_MAX);
        match last.and_then(|(last, _)| Some((extend_row(last, &row)?, last))) {
            Some((extended, last)) => *last = extended,
            None => self.open_rows.push((row, row.arrived_s)),
        }
        Ok(())
    }

    /// Ends the frames of a group, and returns the location of each stream's records.
    pub(super) fn end_group(&mut self, io: &mut dyn RestoreIo) -> io::Result<BTreeMap<StreamId, ColdSummary>> {
        if !self.open.is_empty() {
            self.seal(io)?;
        }
        Ok(std::mem::take(&mut self.summaries))
    }

    /// Writes the last segment and the last table.
    pub(super) fn finish(mut self, io: &mut dyn RestoreIo) -> io::Result<WrittenLog> {
        if !self.rows_counts.is_empty() {
            self.log.start_next_segment();
        }
        self.write_full_segments(io, 0)?;
        let last = SegmentNo(self.geometry.segment(self.log.end().end).0 - 1);
        let edit = ManifestEdit { add: self.tables, remove: Vec::new() };
        let tables = Manifest::default().with_edit(&edit).expect("each table covers later segments than the previous");
        Ok(WrittenLog { log: self.log, cold: ColdSegments { last, rows: self.rows_counts }, tables })
    }

    fn seal(&mut self, io: &mut dyn RestoreIo) -> io::Result<()> {
        let open = std::mem::replace(&mut self.open, self.log.open_extent());
        let lsn = self.log.seal(open);
        self.write_full_segments(io, TABLE_ROWS)?;
        let segment = self.geometry.segment(lsn);
        let offset = self.geometry.offset(lsn);
        *self.rows_counts.entry(segment).or_default() += self.open_rows.len() as u64;
        for (row, _) in self.open_rows.drain(..) {
            let first = ColdSummary { first: segment, last: segment, metered_bytes: 0, arrived_s: row.arrived_s };
            let summary = self.summaries.entry(row.key.stream).or_insert(first);
            summary.last = segment;
            summary.arrived_s = summary.arrived_s.min(row.arrived_s);
            summary.metered_bytes += u64::from(row.metered_bytes);
            let location = FileOffset { file: FileId(segment.0), offset: offset + row.location.offset };
            self.rows.push(Row { location, ..row });
        }
        Ok(())
    }

    /// Writes the segments that the log has left, and a table if they have at least `rows_min` rows.
    fn write_full_segments(&mut self, io: &mut dyn RestoreIo, rows_min: usize) -> io::Result<()> {
        for (segment, bytes) in self.log.take_full_segments() {
            io.write(LogFile::Segment(segment), &bytes)?;
            let id = TableId(self.tables.len() as u64 + 1);
            if self.rows.len() >= rows_min
                && let Some(table) = build(id, std::mem::take(&mut self.rows))
            {
                io.write(LogFile::Table(id), &table.bytes)?;
                self.tables.push(table.info);
            }
        }
        Ok(())
    }
}

/// Recovery rejects a log that has neither a checkpoint nor segment 1, so an interrupted restore cannot be started.
const FIRST_SEGMENT: SegmentNo = SegmentNo(2);
/// A table ends with the segment in which it reaches this many rows.
const TABLE_ROWS: usize = 1 << 16;
