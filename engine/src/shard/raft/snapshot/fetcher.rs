//! The receiver's side of a snapshot's record transfer: a sliding window of requests, each for many streams.
//!
//! A response may cover any prefix of any requested range; the rest is requested again. Frames identify their stream
//! and sequence numbers, and committed records never change. A frame is therefore accepted exactly if it continues its
//! stream, which makes late and duplicate responses harmless.
//!
//! An indivisible frame cannot be cut at a trim point, so the first frame of a stream may start before that point.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use model::{GroupId, Position, StreamId};

use crate::event::ReadLimits;
use crate::format::extent::verify_frames_from;
use crate::format::frame::{FLAG_SPARSE, FrameHeader, FrameKind};
use crate::format::peer::{RANGES_MAX, RecordRange};
use crate::read::collect::Collector;
use crate::read::raw_frames::batches_to_frames;
use crate::shard::log::decode::batch_op;

/// Tracks the records that are missing from one page of streams.
#[derive(Debug)]
pub(super) struct Fetcher {
    missing: BTreeMap<StreamId, MissingRecords>,
    /// Streams that are in no outstanding request.
    ready: VecDeque<StreamId>,
    in_flight: Vec<RangeRequest>,
    /// The number of requests that may be outstanding. It shrinks when responses are slow, because heartbeats queue
    /// behind them on the same connection.
    window: usize,
}

/// The records that one stream lacks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MissingRecords {
    /// The first missing sequence number.
    pub(crate) next: u64,
    /// The trim point of the stream's row.
    pub(crate) trim_point: u64,
    /// The tail of the stream's row.
    pub(crate) tail: Position,
}

impl MissingRecords {
    fn is_continued_by(&self, frame: &FrameHeader) -> bool {
        let contains_next = (frame.first_seq_num..frame.end_seq_num()).contains(&self.next);
        frame.first_seq_num == self.next || (contains_next && self.next == self.trim_point && frame.is_indivisible())
    }
}

#[derive(Debug)]
struct RangeRequest {
    /// The start of the first range, which the response repeats.
    first: (StreamId, u64),
    streams: Vec<StreamId>,
    sent_us: u64,
}

impl Fetcher {
    pub(super) const fn new() -> Self {
        Self { missing: BTreeMap::new(), ready: VecDeque::new(), in_flight: Vec::new(), window: WINDOW_MAX }
    }

    /// Adds the missing records of a stream.
    pub(super) fn add(&mut self, stream: StreamId, missing: MissingRecords) {
        self.missing.insert(stream, missing);
        self.ready.push_back(stream);
    }

    /// Returns the number of streams that still lack records.
    pub(super) fn missing_count(&self) -> usize {
        self.missing.len()
    }

    /// Returns true if a request is outstanding.
    pub(super) const fn is_waiting(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Abandons all missing records.
    pub(super) fn clear(&mut self) {
        *self = Self { window: self.window, ..Self::new() };
    }

    /// Returns the ranges of the next request, if the window has room for one.
    pub(super) fn next_request(&mut self, now_us: u64) -> Option<Vec<RecordRange>> {
        let slots = self.window.checked_sub(self.in_flight.len()).filter(|slots| *slots > 0)?;
        self.ready.retain(|stream| self.missing.contains_key(stream));
        let count = self.ready.len().div_ceil(slots).min(RANGES_MAX);
        let streams: Vec<_> = self.ready.drain(..count).collect();
        let range = |stream: &StreamId| {
            let MissingRecords { next: from, tail, .. } = self.missing[stream];
            RecordRange { stream: *stream, from, end: tail.seq_num }
        };
        let ranges: Vec<_> = streams.iter().map(range).collect();
        let first = ranges.first().map(|first| (first.stream, first.from))?;
        self.in_flight.push(RangeRequest { first, streams, sent_us: now_us });
        Some(ranges)
    }

    /// Treats all outstanding requests as lost.
    pub(super) fn time_out(&mut self) {
        while let Some(request) = self.in_flight.pop() {
            self.requeue(request);
        }
        self.window = 1;
    }

    /// Returns the frames of a response that continue their streams, or `None` if the response is corrupt.
    pub(super) fn take_frames(&mut self, group: GroupId, bytes: &Bytes) -> Option<Vec<(FrameHeader, Bytes)>> {
        let (frames, _) = verify_frames_from(bytes, 0).ok()?;
        let is_valid = |header: &FrameHeader, payload: &[u8]| {
            // The effects of commands are in the row, so no frame may carry their flag.
            let is_snapshot_frame = header.kind == FrameKind::Moved && header.flags & !FLAG_SPARSE == 0;
            is_snapshot_frame
                && header.group == group
                && header.numbers_count > 0
                && batch_op(header, payload, 0).is_some()
        };
        if !frames.iter().all(|(header, payload, _)| is_valid(header, payload)) {
            return None;
        }
        let mut taken = Vec::new();
        for (header, payload, _) in frames {
            let missing = self.missing.get_mut(&header.stream).filter(|missing| missing.is_continued_by(&header));
            let Some(MissingRecords { next, tail, .. }) = missing else { continue };
            let Some((header, payload)) = truncate(header, bytes.slice_ref(payload), *tail) else { continue };
            *next = header.end_seq_num();
            if *next >= tail.seq_num {
                self.missing.remove(&header.stream);
            }
            taken.push((header, payload));
        }
        Some(taken)
    }

    /// Ends the request that starts with `first`, and gives up the ranges that the source does not have.
    pub(super) fn complete(&mut self, now_us: u64, first: (StreamId, u64), unavailable: &[(StreamId, u64)]) {
        for (stream, from) in unavailable {
            if self.missing.get(stream).is_some_and(|missing| missing.next == *from) {
                self.missing.remove(stream);
            }
        }
        if let Some(at) = self.in_flight.iter().position(|request| request.first == first) {
            let request = self.in_flight.remove(at);
            let is_slow = now_us > request.sent_us + SLOW_US;
            self.window = if is_slow { self.window - 1 } else { self.window + 1 }.clamp(1, WINDOW_MAX);
            self.requeue(request);
        }
        if self.missing.is_empty() {
            self.clear();
        }
    }

    fn requeue(&mut self, request: RangeRequest) {
        request.streams.into_iter().rev().for_each(|stream| self.ready.push_front(stream));
    }
}

/// Cuts a frame at the tail of its stream's row. The source may be further by now, and later records arrive in the log.
/// A placeholder for records in the tier cannot be cut; the receiver then finds its row outdated and requests it again.
/// An indivisible frame never crosses a tail.
fn truncate(header: FrameHeader, payload: Bytes, tail: Position) -> Option<(FrameHeader, Bytes)> {
    let from = header.first_seq_num;
    let count = tail.seq_num - header.first_seq_num;
    if header.is_gap() {
        // A gap carries the timestamp of the record after it, which may be later than the row.
        let gap = FrameHeader {
            numbers_count: u32::try_from(count).unwrap_or(u32::MAX).min(header.numbers_count),
            first_timestamp: header.first_timestamp.min(tail.timestamp),
            last_timestamp: header.last_timestamp.min(tail.timestamp),
            ..header
        };
        return Some((gap, payload));
    }
    if header.end_seq_num() <= tail.seq_num || header.is_tiered() || header.is_indivisible() {
        return Some((header, payload));
    }
    let mut collector =
        Collector::new(from, None, tail.seq_num, ReadLimits { count: Some(count), ..ReadLimits::default() });
    collector.offer(&header, &payload).ok()?;
    let collected = collector.finish();
    let end = Position { seq_num: collected.next_seq_num, ..tail };
    let frames = batches_to_frames(header.group, header.stream, &collected.batches, &[], from, end)?;
    frames.first().map(|(header, runs)| (*header, runs.concat().into()))
}

/// The most requests that are outstanding at a time.
const WINDOW_MAX: usize = 4;
/// A response that takes longer than this narrows the window. It is below the election timeout.
const SLOW_US: u64 = 200_000;
