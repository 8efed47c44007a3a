//! The scrubber finds corruption before anything needs the data, like the grid scrubber of TigerBeetle.
//!
//! ```text
//! segments with live records, oldest first -> index tables -> gaps between their rows
//!     -> the table list and the checkpoint are written again
//! ```
//!
//! It reads sequentially, one small piece at a time, and preferably while no append is being written. It passes the
//! ranges that fail verification to the [inspector](super::inspector). The table list and the checkpoint describe what
//! is in memory, so writing them is simpler than verifying them, and repairs them too.

use std::sync::Arc;

use bytes::Bytes;
use table::{Table, TableId};

use crate::event::{Effect, LogReadId, Now, ReadFailure};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::segment::SegmentHeader;
use crate::log::extent_walk::{ExtentWalk, Walked};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::shard::config::{ShardConfig, segment_header};
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::repair::inspector::Inspector;
use crate::shard::stats::ScrubStatus;

#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    status: ScrubStatus,
    phase: Phase,
    /// The last segment of the pass.
    last: SegmentNo,
    /// The read in flight, with its size in bytes.
    read: Option<(LogReadId, u32)>,
    /// True if that read belongs to a pass that has been restarted.
    is_read_obsolete: bool,
    /// The time of the next step, and the pause before it.
    next_us: u64,
    pause_us: u64,
    /// Grows whenever the progress is worth saving.
    version: u64,
    saved_us: u64,
    /// The time at which the inspector was last urged to read its suspects.
    hurried_us: u64,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The first segment with live records from this one on is next.
    Segments(SegmentNo),
    /// This segment is being read. The walk starts after its header has been verified.
    Segment(SegmentNo, Option<ExtentWalk>),
    /// The first table after this one is next.
    Tables(Option<TableId>),
    /// This table is being read from `offset` on. `tail_crc` covers the part of its tail before that.
    Table { table: Arc<Table>, offset: u64, tail_crc: u32 },
    /// The pass ends when the inspector has read all suspects, and the index has been audited for gaps.
    Inspection,
}

/// The work that a step of the scrubber leaves to other components.
pub(crate) enum ScrubFinding {
    /// The header of this segment is corrupt.
    CorruptHeader(SegmentNo),
    /// A corrupt header hides frames of this segment. The index may still locate them, but its rebuild would not.
    HiddenFrames(SegmentNo),
    /// A pass has ended, and a checkpoint is due.
    PassEnded,
}

impl Scrubber {
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn status(&self, config: &ShardConfig) -> ScrubStatus {
        ScrubStatus { interval_s: config.scrub_interval_s, ..self.status }
    }

    pub(crate) fn is_reading(&self, id: LogReadId) -> bool {
        self.read.is_some_and(|(reading, _)| reading == id)
    }

    pub(crate) fn reads_count(&self) -> usize {
        self.read.iter().count()
    }

    /// Returns the time of the next step. While the log is being written, the step waits for up to another pause.
    pub(crate) fn next_us(&self, step: &Step<'_>) -> Option<u64> {
        let is_off = matches!(self.phase, Phase::Idle) && step.cx.config.scrub_interval_s == 0;
        let delay_us = if step.log.writer().is_idle() { 0 } else { self.pause_us };
        (!is_off && self.read.is_none() && !step.cx.is_draining).then_some(self.next_us + delay_us)
    }

    /// Starts a pass. One that is in progress starts again, because the operator may know of new corruption.
    pub(crate) fn start_pass(&mut self, step: &Step<'_>, inspector: &mut Inspector) {
        self.status.started_ms = step.now.wall_ms.max(1);
        self.is_read_obsolete = self.read.is_some();
        self.hurried_us = step.now.mono_us;
        self.version += 1;
        inspector.forget_suspects();
        self.phase = Phase::Segments(SegmentNo(0));
        self.last = step.log.segments().current().unwrap_or_default();
        self.next_us = step.now.mono_us;
    }

    /// Takes the next step if it is due. The pass does not end while it `has_chunks` to verify in the tier.
    pub(crate) fn poll(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        inspector: &mut Inspector,
        has_chunks: bool,
    ) -> Option<ScrubFinding> {
        self.next_us(step).filter(|at_us| *at_us <= step.now.mono_us)?;
        match &self.phase {
            Phase::Idle => self.start_if_due(step, inspector),
            Phase::Segments(from) => self.open_segment(step, inspector, *from),
            Phase::Segment(segment, walk) => {
                let start = walk.as_ref().map(ExtentWalk::next_block);
                self.read_segment(step, indexer, inspector, *segment, start);
            }
            Phase::Tables(after) => {
                let open = |table| Phase::Table { table, offset: 0, tail_crc: 0 };
                self.phase = indexer.tables().next_table(*after).map_or(Phase::Inspection, open);
                if matches!(self.phase, Phase::Inspection) {
                    indexer.request_audit();
                }
            }
            Phase::Table { table, offset, .. } => {
                let len = piece_bytes(table.info().image_bytes() - offset);
                self.read = Some((step.log.read_table(step.cx, table.info().id, *offset, len, step.effects), len));
            }
            Phase::Inspection
                if !has_chunks
                    && inspector.first_suspect().is_none()
                    && !indexer.tables().rebuilder.is_busy()
                    && indexer.rewrite_table_list(step) =>
            {
                let ScrubStatus { started_ms, .. } = self.status;
                self.status = ScrubStatus { completed_ms: step.now.wall_ms, verified_ms: started_ms, ..<_>::default() };
                self.phase = Phase::Idle;
                self.version += 1;
                return Some(ScrubFinding::PassEnded);
            }
            Phase::Inspection => self.next_us = step.now.mono_us + POLL_US,
        }
        None
    }

    /// Verifies the piece that has been read.
    pub(crate) fn on_read(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        inspector: &mut Inspector,
        result: Result<Bytes, ReadFailure>,
    ) -> Option<ScrubFinding> {
        let (_, len) = self.read.take().expect("the scrubber has a read in flight");
        self.pause_us = u64::from(len) * 1_000_000 / bytes_per_s(&step.cx.config, step.log);
        self.next_us = step.now.mono_us + self.pause_us;
        let piece = match result {
            _ if std::mem::take(&mut self.is_read_obsolete) => return None,
            Ok(piece) => Some(piece),
            Err(ReadFailure::Device(_) | ReadFailure::Truncated(_)) => None,
            Err(ReadFailure::Transient(_)) => {
                self.next_us += POLL_US;
                return None;
            }
        };
        step.cx.stats.scrubbed_bytes_total += u64::from(len);
        step.cx.work.add(u64::from(len) / BLOCK_BYTES as u64);
        match &mut self.phase {
            // The segment may have been recycled during the read.
            Phase::Segment(segment, _) if !step.log.segments().is_local(*segment) => {}
            Phase::Segment(segment, walk @ None) => {
                *walk = Some(ExtentWalk::new(step.log.geometry().start(*segment)));
                let expected = SegmentHeader { segment: *segment, ..segment_header(&step.cx.config) };
                if piece.as_deref().and_then(SegmentHeader::decode) != Some(expected) {
                    self.status.corrupt_header = Some(*segment);
                    self.version += 1;
                    return Some(ScrubFinding::CorruptHeader(*segment));
                }
            }
            Phase::Segment(segment, Some(walk)) => {
                let mut corrupt = Vec::new();
                let mut has_hidden_frames = false;
                let visit = |_, walked| has_hidden_frames |= matches!(walked, Walked::Hidden);
                match piece {
                    Some(piece) => step.cx.work.add(walk.advance(&piece, &mut corrupt, visit)),
                    None => corrupt.push(walk.skip_unreadable(walk.next_block().plus(len.into()))),
                }
                self.status.remaining_bytes = self.status.remaining_bytes.saturating_sub(len.into());
                for range in corrupt {
                    inspector.suspect(range);
                    inspector.hurry();
                    indexer.close_if_current(*segment);
                }
                return has_hidden_frames.then_some(ScrubFinding::HiddenFrames(*segment));
            }
            Phase::Table { table, offset, tail_crc } => {
                verify_table_piece(indexer, table, *offset, len, piece.as_deref(), tail_crc);
                *offset += u64::from(len);
                if *offset == table.info().image_bytes() {
                    self.phase = Phase::Tables(Some(table.info().id));
                }
            }
            Phase::Idle | Phase::Segments(_) | Phase::Tables(_) | Phase::Inspection => {
                unreachable!("the scrubber reads only segments and tables")
            }
        }
        None
    }

    fn start_if_due(&mut self, step: &Step<'_>, inspector: &mut Inspector) {
        let Now { wall_ms, mono_us } = step.now;
        if self.status.completed_ms == 0 {
            self.status.completed_ms = wall_ms;
            self.version += 1;
        }
        let interval_ms = u64::from(step.cx.config.scrub_interval_s) * 1000;
        let first_pass_ms = if step.cx.config.class_group().is_some() { CLASS_FIRST_PASS_MS } else { FIRST_PASS_MS };
        let due_ms = match self.status.verified_ms {
            0 => self.status.completed_ms + interval_ms.min(first_pass_ms),
            verified_ms => verified_ms + interval_ms,
        };
        // The clock may have been set back.
        if wall_ms >= due_ms || due_ms - wall_ms > 2 * interval_ms {
            self.start_pass(step, inspector);
        } else {
            self.next_us = mono_us + (due_ms - wall_ms).min(FIRST_PASS_MS) * 1000;
        }
    }

    fn open_segment(&mut self, step: &mut Step<'_>, inspector: &mut Inspector, from: SegmentNo) {
        let segments = step.log.segments();
        let is_live = |segment: &SegmentNo| segments.has_rows(*segment) || segments.is_referenced(*segment);
        let next = segments.written_from(from).take_while(|segment| *segment <= self.last).find(is_live);
        let remaining_count = next.map_or(0, |next| (self.last.0 - next.0 + 1).min(segments.occupied_count()));
        self.status.remaining_bytes = remaining_count * step.log.geometry().segment_bytes;
        self.phase = next.map_or(Phase::Tables(None), |next| Phase::Segment(next, None));
        if next.is_none() || step.now.mono_us >= self.hurried_us + SUSPECTS_WAIT_US {
            self.hurried_us = step.now.mono_us;
            inspector.hurry();
        }
        if step.now.mono_us >= self.saved_us + SAVE_INTERVAL_US {
            self.saved_us = step.now.mono_us;
            self.version += 1;
        }
    }

    /// Reads the piece of a segment at `start`, or its header if there is none.
    fn read_segment(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        inspector: &mut Inspector,
        segment: SegmentNo,
        start: Option<Lsn>,
    ) {
        let geometry = step.log.geometry();
        let start = start.unwrap_or(Lsn(segment.0 * geometry.segment_bytes));
        let end = geometry.end(segment).min(step.log.applied_end());
        if start < end && step.log.segments().is_local(segment) {
            let offset = geometry.offset(start);
            let len = piece_bytes(if offset == 0 { BLOCK_BYTES as u64 } else { end.0 - start.0 });
            let id = step.log.begin_read();
            self.read = Some((id, len));
            return step.effects.push(Effect::ReadLog { id, segment, offset, len });
        }
        let phase = std::mem::replace(&mut self.phase, Phase::Segments(SegmentNo(segment.0 + 1)));
        if let Phase::Segment(_, Some(walk)) = phase
            && let Some(rest) = walk.finish(end)
        {
            // Only an index row shows whether the rest of a closed segment is unused.
            inspector.suspect(rest);
            indexer.close_if_current(segment);
        }
    }

    /// Encodes the progress. The pass continues with the segment of the first suspect that has not been inspected.
    pub(crate) fn encode(&self, log: &Log, inspector: &Inspector, w: &mut Writer) {
        let reached = match self.phase {
            Phase::Segments(segment) | Phase::Segment(segment, _) => segment,
            Phase::Idle | Phase::Tables(_) | Phase::Table { .. } | Phase::Inspection => SegmentNo(self.last.0 + 1),
        };
        let next = inspector.first_suspect().map_or(reached, |start| log.geometry().segment(start).min(reached));
        let ScrubStatus { completed_ms, verified_ms, started_ms, .. } = self.status;
        w.u64(completed_ms).u64(verified_ms).u64(started_ms).u64(next.0).u64(self.last.0);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let status =
            ScrubStatus { completed_ms: r.u64()?, verified_ms: r.u64()?, started_ms: r.u64()?, ..<_>::default() };
        let next = SegmentNo(r.u64()?);
        let phase = if status.started_ms == 0 { Phase::Idle } else { Phase::Segments(next) };
        Ok(Self { status, phase, last: SegmentNo(r.u64()?), ..Self::default() })
    }
}

/// Verifies `len` bytes of a table at `offset`. `piece` is absent if the device has failed to read them.
fn verify_table_piece(
    indexer: &mut Indexer,
    table: &Table,
    offset: u64,
    len: u32,
    piece: Option<&[u8]>,
    tail_crc: &mut u32,
) {
    let info = table.info();
    let blocks_bytes = piece_bytes(info.tail_offset().saturating_sub(offset)).min(len) as usize;
    let (blocks, tail) = piece.and_then(|piece| piece.split_at_checked(blocks_bytes)).unzip();
    let first = u32::try_from(offset / BLOCK_BYTES as u64).expect("a table has few blocks");
    let is_intact = |(number, bytes)| table.block(number, bytes).is_ok();
    if blocks_bytes > 0 && !blocks.is_some_and(|blocks| (first..).zip(blocks.chunks(BLOCK_BYTES)).all(is_intact)) {
        indexer.on_corrupt_block(info.id);
    }
    let tail_offset = offset + blocks_bytes as u64;
    if blocks_bytes < len as usize && !tail.is_some_and(|tail| info.verify_tail_piece(tail_offset, tail, tail_crc)) {
        indexer.on_corrupt_tail(info.id);
    }
}

fn piece_bytes(remaining_bytes: u64) -> u32 {
    u32::try_from(remaining_bytes).map_or(PIECE_BYTES, |bytes| bytes.min(PIECE_BYTES))
}

/// Returns the shard's share of [`DRIVE_BYTES_PER_S`], or more if a pass would otherwise take over half its interval.
fn bytes_per_s(config: &ShardConfig, log: &Log) -> u64 {
    let shards_count = config.drive_shards_count.unwrap_or(config.routes.shards_count().into()).max(1);
    let log_bytes = log.segments().occupied_count() * config.segment_bytes;
    (DRIVE_BYTES_PER_S / shards_count).max((2 * log_bytes).checked_div(config.scrub_interval_s.into()).unwrap_or(0))
}

/// The size of a read. Verifying it takes well under a millisecond, even if it consists of tiny frames.
const PIECE_BYTES: u32 = 256 << 10;
/// The usual pace of all scrubbers on a drive. It covers 5 TB in half a week.
const DRIVE_BYTES_PER_S: u64 = 16 << 20;
/// The time from the first start to the first pass, and the interval at which the wall clock is checked.
const FIRST_PASS_MS: u64 = 3_600_000;
/// The same for the shard of a storage class. It saves no progress, so each of its owners starts with a first pass.
const CLASS_FIRST_PASS_MS: u64 = 300_000;
/// The time for which the unused ends of segments are collected for one scan.
const SUSPECTS_WAIT_US: u64 = 600_000_000;
/// The minimum interval at which the progress of a pass is saved.
const SAVE_INTERVAL_US: u64 = 10_000_000;
const POLL_US: u64 = 100_000;
