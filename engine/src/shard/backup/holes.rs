//! Finds the end of the records that a server cannot read, so that a backup can continue after them.
//!
//! The server usually reports that end. It cannot if its index does not locate the records, or if its bucket is
//! unreachable. The backup then finds the next readable record with an exponential search.

use std::ops::Range;

use crate::event::BackupMessage;
use crate::format::frame::FrameHeader;
use crate::format::peer::SnapshotMessage;
use crate::shard::backup::cut::{CutRange, CutStream};
use crate::shard::backup::source::BackupIo;
use crate::stream::lost::LostRange;

/// The result of [`find_hole`].
pub(super) struct SuspectedHole {
    /// The records to leave out if the first one stays unreadable. There is at least that one.
    pub(super) range: LostRange,
    /// True if the search has read that record, so that the failure was transient.
    pub(super) is_readable: bool,
}

/// Searches for the end of the unreadable records at the start of `missing`.
pub(super) async fn find_hole<I: BackupIo>(
    io: &mut I,
    stream: &CutStream,
    missing: &CutRange,
) -> Result<SuspectedHole, I::Error> {
    let Range { start, end } = missing.numbers;
    let tail = stream.row.tail;
    let first = find_first_frame(io, stream, missing).await?;
    let is_readable = first.is_some_and(|frame| frame.first_seq_num <= start && !frame.is_lost());
    let (hole_end, timestamp, arrived_s) = match first {
        Some(frame) if frame.first_seq_num > start => (frame.first_seq_num, frame.first_timestamp, frame.arrived_s),
        Some(frame) => (frame.end_seq_num(), frame.last_timestamp, frame.arrived_s),
        None => (end, tail.timestamp, stream.row.written_s),
    };
    let timestamp = timestamp.min(tail.timestamp);
    let range = LostRange { seq_nums: start..hole_end.min(end), timestamp, arrived_s, aborted: None };
    Ok(SuspectedHole { range, is_readable })
}

/// Returns the first frame in `missing` that the server can read, or that stands for a hole with a known end.
///
/// The search may pass over readable records that are followed by more unreadable ones than precede them.
async fn find_first_frame<I: BackupIo>(
    io: &mut I,
    stream: &CutStream,
    missing: &CutRange,
) -> Result<Option<FrameHeader>, I::Error> {
    let mut unknown = missing.numbers.clone();
    let mut found = None;
    while !unknown.is_empty() {
        let distance = match found {
            Some(_) => (unknown.end - unknown.start) / 2,
            None => unknown.start - missing.numbers.start,
        };
        let seq_num = unknown.start.saturating_add(distance).min(unknown.end - 1);
        let message = SnapshotMessage::FetchRecords(missing.source_id, seq_num);
        let response = io.try_fetch(BackupMessage { group: stream.source, message, frames: Vec::new() }).await?;
        let frame = response.and_then(|response| FrameHeader::decode(response.frames.first()?).ok());
        match frame.filter(|it| seq_num.checked_sub(it.first_seq_num).is_some_and(|at| at < it.numbers_count.into())) {
            Some(frame) => {
                unknown.end = seq_num;
                found = Some(frame);
            }
            None => unknown.start = seq_num + 1,
        }
    }
    Ok(found)
}
