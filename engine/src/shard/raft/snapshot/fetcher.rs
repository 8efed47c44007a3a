//! The receiver's side of a snapshot's record transfer: a sliding window of requests, each for many streams.
//!
//! A response may cover any prefix of any requested range; the rest is requested again. Frames identify their stream
//! and sequence numbers, and committed records never change. A frame is therefore accepted exactly if it continues its
//! stream, which makes late and duplicate responses harmless.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use model::{GroupId, Position, StreamId};

use crate::event::ReadLimits;
use crate::format::extent::verify_frames_from;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::format::peer::{RANGES_MAX, RecordRange};
use crate::read::collect::Collector;
use crate::read::raw_frames::batches_to_frames;
use crate::shard::log::decode::batch_op;

/// Tracks the records that are missing from one page of streams.
#[derive(Debug)]
pub(super) struct Fetcher {
    /// For each incomplete stream, the next missing sequence number and the tail that its row has.
    missing: BTreeMap<StreamId, (u64, Position)>,
    /// Streams that are in no outstanding request.
    ready: VecDeque<StreamId>,
    in_flight: Vec<RangeRequest>,
    /// The number of requests that may be outstanding. It shrinks when responses are slow, because heartbeats queue
    /// behind them on the same connection.
    window: usize,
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

    /// Adds the records of `stream` from `from` up to `tail`.
    pub(super) fn add(&mut self, stream: StreamId, from: u64, tail: Position) {
        self.missing.insert(stream, (from, tail));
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
            let (from, tail) = self.missing[stream];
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
            let is_snapshot_frame = header.kind == FrameKind::Moved && (header.flags == 0 || header.is_gap());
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
            let missing = self.missing.get_mut(&header.stream).filter(|(next, _)| *next == header.first_seq_num);
            let Some((next, tail)) = missing else { continue };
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
            if self.missing.get(stream).is_some_and(|(next, _)| next == from) {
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
fn truncate(header: FrameHeader, payload: Bytes, tail: Position) -> Option<(FrameHeader, Bytes)> {
    let (from, count) = (header.first_seq_num, tail.seq_num - header.first_seq_num);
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
    if header.end_seq_num() <= tail.seq_num || header.is_tiered() {
        return Some((header, payload));
    }
    let mut collector =
        Collector::new(from, None, tail.seq_num, ReadLimits { count: Some(count), ..ReadLimits::default() });
    collector.offer(&header, &payload).ok()?;
    let collected = collector.finish();
    let end = Position { seq_num: collected.next_seq_num, ..tail };
    let frames = batches_to_frames((header.group, header.stream), &collected.batches, (from, end))?;
    frames.first().map(|(header, runs)| (*header, runs.concat().into()))
}

/// The most requests that are outstanding at a time.
const WINDOW_MAX: usize = 4;
/// A response that takes longer than this narrows the window. It is below the election timeout.
const SLOW_US: u64 = 200_000;
