//! Reads a stream's frames in order for a key compaction pass, and checks that none is missing.
//!
//! A pass reads as a `read_committed` consumer does, so it knows the role of each frame in a transaction.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use coordinators::producers::AbortedList;
use model::Failure;
use model::planted_bugs::planted;
use model::stored::PayloadKind;
use records::{CorruptBatch, KeyedRecord, visit_kafka_keys, visit_stored_keys};

use super::key_map::KeyMap;
use crate::event::{CompactionRequest, PassPlan, ReadReply, Reply, StreamStatus};
use crate::format::batch::BatchPayload;
use crate::format::frame::FrameHeader;
use crate::read::committed::{AbortedLookup, BatchRole, LookupError, LookupStep, PageCache};

/// The reason why a pass failed. The parts that it has completed may stay in effect.
#[derive(Debug, thiserror::Error)]
pub enum PassError {
    /// The shard rejected a request.
    #[error("{0}")]
    Shard(Failure),
    /// The records of a frame cannot be decoded.
    #[error("cannot decode the stream's records: {0}")]
    Corrupt(#[from] CorruptBatch),
    /// A read did not return a supported frame for this sequence number.
    #[error("no readable frame has sequence number {0}")]
    MissingFrame(u64),
    /// The aborted transactions are unknown.
    #[error("cannot look up the aborted transactions: {0}")]
    Lookup(#[from] LookupError),
    /// A reply does not match its request.
    #[error("the shard sent an unexpected reply")]
    UnexpectedReply,
}

/// A frame, and the part of it that belongs to the range being read.
#[derive(Debug)]
pub(super) struct SourceFrame {
    pub(super) header: FrameHeader,
    pub(super) kind: PayloadKind,
    pub(super) role: BatchRole,
    pub(super) records: Bytes,
    /// The sequence numbers to use. Other records of the frame are trimmed, or belong to another pass.
    pub(super) numbers: Range<u64>,
}

impl SourceFrame {
    /// Notes the keys of the frame in `map`. Returns the sequence number of the first record whose key does not fit.
    pub(super) fn insert_keys(&self, plan: &PassPlan, map: &mut KeyMap) -> Result<Option<u64>, PassError> {
        if planted!(matches!(self.role, BatchRole::Aborted { .. }), CompactionMapsAbortedRecords => false) {
            return Ok(None);
        }
        let mut rejected = None;
        let insert = |record: &KeyedRecord<'_>| {
            let seq_num = record.position.seq_num;
            if record.key.is_some_and(|key| self.numbers.contains(&seq_num) && map.insert(key, seq_num).is_err()) {
                rejected.get_or_insert(seq_num);
            }
        };
        match self.kind {
            PayloadKind::Sequenced => visit_stored_keys(&self.records, plan.config.key_header.as_bytes(), insert)?,
            PayloadKind::Kafka => visit_kafka_keys(self.records.clone(), self.header.first_timestamp, insert)?,
        }
        Ok(rejected)
    }
}

/// The last frames that the first phase of a pass has read, so that the second need not read them again.
///
/// Small batches are scattered over the log, and each of them costs a read of the disk.
#[derive(Debug)]
pub(super) struct FrameCache {
    /// The frames cover all records from here to the end of the pass.
    first_seq_num: u64,
    frames: VecDeque<SourceFrame>,
    bytes: usize,
}

impl FrameCache {
    pub(super) const fn new(first_seq_num: u64) -> Self {
        Self { first_seq_num, frames: VecDeque::new(), bytes: 0 }
    }

    /// Adds the next frame, and evicts the oldest ones beyond [`CACHE_BYTES_MAX`].
    pub(super) fn push(&mut self, frame: SourceFrame) {
        let bytes_of = |frame: &SourceFrame| size_of::<SourceFrame>() + frame.records.len();
        self.bytes += bytes_of(&frame);
        // A slice would keep the whole buffer of its read alive.
        self.frames.push_back(SourceFrame { records: Bytes::copy_from_slice(&frame.records), ..frame });
        while self.bytes > CACHE_BYTES_MAX
            && let Some(evicted) = self.frames.pop_front()
        {
            self.first_seq_num = evicted.numbers.end;
            self.bytes -= bytes_of(&evicted);
        }
    }
}

/// The progress of reading a range of sequence numbers.
#[derive(Debug)]
pub(super) struct Source {
    unread: Range<u64>,
    frames: VecDeque<SourceFrame>,
    /// The frames that follow `unread`.
    cached: VecDeque<SourceFrame>,
    /// See `PassSummary::skipped_seq_num`.
    skipped_seq_num: u64,
    lookup: AbortedLookup,
    pages: PageCache,
    /// The purpose of the last request.
    step: LookupStep,
}

impl Source {
    pub(super) fn new(plan: &PassPlan, numbers: Range<u64>) -> Self {
        let lookup = AbortedLookup::new((plan.id.group, plan.id.stream));
        Self {
            unread: numbers,
            frames: VecDeque::new(),
            cached: VecDeque::new(),
            skipped_seq_num: 0,
            lookup,
            pages: PageCache::default(),
            step: LookupStep::Query,
        }
    }

    /// Returns the frames from `first_seq_num` to the end of `cache`, and reads only those that precede the cache.
    pub(super) fn ending_with(plan: &PassPlan, first_seq_num: u64, cache: FrameCache) -> Self {
        Self { cached: cache.frames, ..Self::new(plan, first_seq_num..cache.first_seq_num) }
    }

    /// Returns the request for the next frames or their aborted ranges, or `None` at the end of the range.
    pub(super) fn next_read(&mut self, plan: &PassPlan) -> Option<CompactionRequest> {
        if self.unread.is_empty() {
            return None;
        }
        let pass = plan.id;
        let from_seq_num = self.unread.start;
        if from_seq_num >= plan.aborted_end_seq_num {
            self.lookup.start_window(self.unread.clone(), AbortedList::default());
        }
        self.step = self.lookup.next_step(from_seq_num, &self.pages);
        let (from_seq_num, end_seq_num) = match self.step {
            LookupStep::Query => return Some(CompactionRequest::Aborted { pass, from_seq_num }),
            LookupStep::ReadPage { seq_num } => (seq_num, seq_num + 1),
            LookupStep::Read { end_seq_num } => (from_seq_num, end_seq_num.min(self.unread.end)),
        };
        Some(CompactionRequest::Read { pass, from_seq_num, end_seq_num })
    }

    /// Handles the reply to [`Self::next_read`], and queues its frames.
    pub(super) fn add(&mut self, plan: &PassPlan, reply: Reply) -> Result<(), PassError> {
        match (self.step, reply) {
            (LookupStep::Query, Reply::Watched(mut statuses)) => {
                let status = statuses.pop().ok_or(PassError::UnexpectedReply)?;
                self.add_status(plan, status.map_err(PassError::Shard)?)
            }
            (LookupStep::ReadPage { .. }, Reply::Read(read)) => {
                Ok(self.lookup.on_page(&read.frames, &mut self.pages)?)
            }
            (LookupStep::Read { .. }, Reply::Read(read)) => self.add_frames(plan, read),
            (LookupStep::Query | LookupStep::ReadPage { .. } | LookupStep::Read { .. }, _) => {
                Err(PassError::UnexpectedReply)
            }
        }
    }

    pub(super) fn next_frame(&mut self) -> Option<SourceFrame> {
        let is_cache_next = self.frames.is_empty() && self.unread.is_empty();
        if is_cache_next { self.cached.pop_front() } else { self.frames.pop_front() }
    }

    /// Reads no further frames below `seq_num`.
    pub(super) fn ignore_below(&mut self, seq_num: u64) {
        self.unread.start = self.unread.start.max(seq_num);
    }

    pub(super) const fn skipped_seq_num(&self) -> u64 {
        self.skipped_seq_num
    }

    fn add_status(&mut self, plan: &PassPlan, status: StreamStatus) -> Result<(), PassError> {
        let result = self.lookup.on_status(self.unread.start, status);
        let Err(LookupError::Trimmed { first_seq_num }) = result else { return Ok(result?) };
        self.skip_to(plan, first_seq_num);
        Ok(())
    }

    fn add_frames(&mut self, plan: &PassPlan, reply: ReadReply) -> Result<(), PassError> {
        let requested = self.unread.start;
        let frames = reply.frames;
        self.lookup.check_frames(&frames)?;
        let first = frames.list.first().map(|(header, _)| header.first_seq_num.max(frames.from_seq_num));
        self.skip_to(plan, first.unwrap_or(reply.next_seq_num));
        for (header, payload) in frames.list {
            let numbers = self.unread.start..header.end_seq_num().min(self.unread.end);
            if numbers.is_empty() {
                continue;
            }
            let parsed = BatchPayload::parse(&header, &payload).ok().filter(|_| header.first_seq_num <= numbers.start);
            let BatchPayload { kind, records_offset, .. } = parsed.ok_or(PassError::MissingFrame(numbers.start))?;
            self.unread.start = numbers.end;
            let records = payload.slice(records_offset..);
            let role = if header.is_kafka() { self.lookup.classify(&records) } else { BatchRole::Plain };
            self.frames.push_back(SourceFrame { header, kind, role, records, numbers });
        }
        if self.unread.start > requested { Ok(()) } else { Err(PassError::MissingFrame(requested)) }
    }

    fn skip_to(&mut self, plan: &PassPlan, seq_num: u64) {
        // A restore can leave numbers between the base and the stream's own records.
        let is_known_gap = self.unread.start >= plan.base_end_seq_num && seq_num <= plan.owner_first_seq_num;
        if seq_num > self.unread.start && !is_known_gap {
            self.skipped_seq_num = seq_num;
        }
        self.ignore_below(seq_num);
    }
}

const CACHE_BYTES_MAX: usize = 4 << 20;
