//! Frames of many streams out of one pass over their part of the log. Row by row it would be gone through once for each stream that has something among
//! the others, and in no order: a thousand streams with small appends came to the tier slower than they were written.

use std::ops::Range;

use bytes::Bytes;
use model::StreamId;
use table::Row;

use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::log::tier::{Cut, Piece};
use crate::read::walk::{Step, Walk};
use crate::read::whole::whole_row;

/// Proved frames by stream and by where they lie in the segment. What is damaged is missing.
#[derive(Debug, Default)]
pub(super) struct Sorted(Vec<(u64, FrameHeader, Bytes)>);

impl Sorted {
    /// Those in the spans of these rows, which are in order. See [`Cut::perform`] for `log`.
    pub(super) fn of(
        cut: &Cut,
        rows: &[Row],
        log: &mut impl FnMut(Piece) -> Result<Option<Bytes>, String>,
    ) -> Result<Self, String> {
        let Some((first, last)) = rows.first().zip(rows.last()) else { return Ok(Self::default()) };
        let is_wanted = |stream: StreamId| rows.binary_search_by_key(&stream, |row| row.key.stream).is_ok();
        let (base, mut frames) = (cut.base(), Vec::new());
        let spans = apart(rows);
        let mut rest = &spans[..];
        while let Some(Range { start, .. }) = rest.first() {
            let is_near =
                |two: &[Range<u64>]| two[1].start - two[0].end <= GAP_BYTES && two[1].end - start <= PIECE_BYTES;
            let (near, later) = rest.split_at(1 + rest.windows(2).take_while(|two| is_near(two)).count());
            rest = later;
            let Some((at, piece)) = cut.piece(*start..near[near.len() - 1].end, false, log)? else { continue };
            for span in near {
                let within = (Lsn(base.0 + span.start), Lsn(base.0 + span.end));
                let mut walk =
                    Walk::new(piece.clone(), at, within, true, (cut.group, first.key.stream)).up_to(last.key.stream);
                while let Step::Frame(header, payload) = walk.step(&mut u32::MAX.clone()) {
                    let offset = walk.place().0 - base.0 - header.frame_bytes() as u64;
                    // A copy: the piece is mostly of others.
                    frames.extend(is_wanted(header.stream).then(|| (offset, header, Bytes::copy_from_slice(&payload))));
                }
            }
        }
        frames.sort_unstable_by_key(|(offset, header, _)| (header.stream, *offset));
        Ok(Self(frames))
    }

    /// The frames of a row, if all of them are here.
    pub(super) fn frames_of(&self, row: &Row) -> Option<Vec<(FrameHeader, Bytes)>> {
        let span = span_of(row);
        let at =
            |place| self.0.partition_point(|(offset, header, _)| (header.stream, *offset) < (row.key.stream, place));
        whole_row(
            row,
            self.0[at(span.start)..at(span.end)].iter().map(|(_, header, payload)| (*header, payload.clone())),
        )
    }
}

/// Where in its segment a row's frames are, among others.
pub(super) const fn span_of(row: &Row) -> Range<u64> {
    row.place.offset..row.place.offset + row.span_bytes as u64
}

/// What the spans of rows cover, in order and each part once. Every part begins and ends with a frame.
fn apart(rows: &[Row]) -> Vec<Range<u64>> {
    let mut spans: Vec<_> = rows.iter().map(span_of).collect();
    spans.sort_unstable_by_key(|span| span.start);
    let mut end = 0;
    spans.retain_mut(|span| {
        span.start = span.start.max(end);
        end = end.max(span.end);
        span.start < span.end
    });
    spans
}

/// Read at once, unless one span is longer. An append may have to wait for so much at the device.
const PIECE_BYTES: u64 = 256 << 10;
/// Spans closer together than this are read as one.
const GAP_BYTES: u64 = 64 << 10;
