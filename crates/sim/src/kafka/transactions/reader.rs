//! A `read_committed` consumer of one partition, together with the worker that serves its fetches.
//!
//! The worker's decisions are the production code. The consumer sees only the batches and the list of aborted
//! transactions of each response, and filters them by Kafka's rules.

use std::collections::BTreeSet;

use bytes::Bytes;
use engine::event::{Op, ReadLimits, ReadReply, Reply, StreamStatus, Watch, WatchMode};
use engine::read::committed::{AbortedLookup, AbortedTransactions, BatchRole, LookupError, LookupStep, PageCache};
use model::kafka::TransactionOutcome;
use records::parse_marker;

use super::histories::Histories;
use super::partition::parse_header;
use crate::kafka::partition::kafka_batches;
use crate::kafka::transient_failure;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct CommittedReader {
    partition: usize,
    position: u64,
    /// The size of a response, in bytes.
    fetch_bytes: u64,
    cache: PageCache,
    lookup: Option<AbortedLookup>,
    /// The partition's status and the request in flight, or `None` at the start of a fetch.
    fetch: Option<(StreamStatus, LookupStep)>,
    /// True if the reader has seen a marker or an aborted batch since its last seek.
    pub(super) has_seen_leftovers: bool,
    pub(super) pages_count: u64,
}

/// The state of a reader after a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchProgress {
    /// The fetch needs another request to the same node.
    Continue,
    /// The fetch has ended, possibly with a transient failure.
    Done,
    /// The fetch found no records below the last stable offset.
    CaughtUp { stable: u64, tail: u64 },
}

impl CommittedReader {
    pub(super) fn new(partition: usize) -> Self {
        Self {
            partition,
            position: 0,
            fetch_bytes: 1 << 20,
            cache: PageCache::default(),
            lookup: None,
            fetch: None,
            has_seen_leftovers: false,
            pages_count: 0,
        }
    }

    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn seek(&mut self, position: u64, fetch_bytes: u64) {
        self.position = position;
        self.fetch_bytes = fetch_bytes;
        self.has_seen_leftovers = false;
        self.cancel_fetch();
    }

    pub(super) fn cancel_fetch(&mut self) {
        self.fetch = None;
    }

    /// Returns the next request of the current fetch, or the first of a new one.
    pub(super) fn request(&self, histories: &Histories) -> Op {
        let mut target = histories.partitions[self.partition].history.target().clone();
        let Some((status, step)) = &self.fetch else { return Op::Watch(Watch::of_one(target, WatchMode::Poll)) };
        target.stream_id = Some(status.stream);
        let limits = ReadLimits { batches: 1, bytes: Some(self.fetch_bytes), whole_frames: true, ..Default::default() };
        step.op(target, self.position, limits)
    }

    /// Handles the reply to the latest request.
    pub(super) fn on_reply(
        &mut self,
        reply: Reply,
        histories: &mut Histories,
    ) -> Result<FetchProgress, ScenarioViolation> {
        let fetch = self.fetch.take();
        let index = histories.partitions[self.partition].index;
        if transient_failure(&reply).is_some() {
            return Ok(FetchProgress::Done);
        }
        let (status, result) = match (fetch, &mut self.lookup, reply) {
            (None, _, reply) => return Ok(self.start_fetch(only_status(reply)?, histories)),
            (Some((status, LookupStep::Query)), Some(lookup), reply) => {
                (status, lookup.on_status(self.position, only_status(reply)?))
            }
            (Some((status, LookupStep::ReadPage { .. })), Some(lookup), Reply::Read(read)) => {
                self.pages_count += 1;
                (status, lookup.on_page(&read.frames, &mut self.cache))
            }
            (Some((_, LookupStep::Read { .. })), _, Reply::Read(read)) => return self.consume(&read, histories),
            (_, _, reply) => return Err(violation!("a fetch from partition {index}: {reply:?}")),
        };
        match result {
            Ok(()) => Ok(self.continue_fetch(status)),
            Err(LookupError::Trimmed { .. }) => Ok(FetchProgress::Done),
            Err(error @ (LookupError::Unstable(_) | LookupError::MissingPage(_))) => {
                Err(violation!("a fetch from partition {index} fails: {error}"))
            }
        }
    }

    fn start_fetch(&mut self, status: StreamStatus, histories: &Histories) -> FetchProgress {
        self.position = self.position.max(status.trim_point);
        if self.position >= status.stable_seq_num {
            return FetchProgress::CaughtUp { stable: status.stable_seq_num, tail: status.tail.seq_num };
        }
        let group = histories.partitions[self.partition].history.target().group;
        self.lookup.get_or_insert_with(|| AbortedLookup::new((group, status.stream)));
        self.continue_fetch(status)
    }

    fn continue_fetch(&mut self, status: StreamStatus) -> FetchProgress {
        let lookup = self.lookup.as_mut().expect("a fetch starts with a lookup");
        lookup.observe(self.position, &status);
        self.fetch = Some((status, lookup.next_step(self.position, &self.cache)));
        FetchProgress::Continue
    }

    /// Builds a response as the worker does, and checks the records that the consumer takes from it.
    fn consume(&mut self, read: &ReadReply, histories: &mut Histories) -> Result<FetchProgress, ScenarioViolation> {
        let lookup = self.lookup.as_mut().expect("a fetch starts with a lookup");
        lookup.check_frames(&read.frames).map_err(|error| violation!("a fetch fails: {error}"))?;
        let mut aborted = AbortedTransactions::default();
        let mut batches = Vec::new();
        let mut end = read.next_seq_num;
        for batch in kafka_batches(&read.frames) {
            let role = lookup.classify(batch);
            if !aborted.admit(role) {
                end = parse_header(batch)?.base_offset;
                break;
            }
            self.has_seen_leftovers |= matches!(role, BatchRole::Aborted { .. } | BatchRole::Marker { .. });
            batches.push(batch);
        }
        let delivered = filter_as_client(batches, aborted.into_entries())?;
        let offsets = self.position..end;
        self.position = end;
        histories.partitions[self.partition].on_consumed(offsets, &delivered, &mut histories.ledger)?;
        Ok(FetchProgress::Done)
    }
}

/// Returns the batches whose records a consumer passes to its application.
///
/// It drops a producer's transactional batches from the first offset of a listed transaction until an abort marker.
fn filter_as_client(batches: Vec<&Bytes>, mut aborted: Vec<(u64, u64)>) -> Result<Vec<&Bytes>, ScenarioViolation> {
    let mut delivered = Vec::new();
    let mut dropped_producers = BTreeSet::new();
    for batch in batches {
        let header = parse_header(batch)?;
        let last_offset = header.base_offset + u64::from(header.last_offset_delta);
        let started = aborted.extract_if(.., |(_, first_offset)| *first_offset <= last_offset);
        dropped_producers.extend(started.map(|(producer_id, _)| producer_id));
        let is_dropped = header.producer.is_some_and(|producer| dropped_producers.contains(&producer.id));
        match parse_marker(batch) {
            Some((marker, _)) if marker.outcome == TransactionOutcome::Abort => {
                dropped_producers.remove(&marker.producer.id);
            }
            None if !(header.is_transactional() && is_dropped) => delivered.push(batch),
            Some(_) | None => {}
        }
    }
    Ok(delivered)
}

fn only_status(reply: Reply) -> Result<StreamStatus, ScenarioViolation> {
    if let Reply::Watched(statuses) = &reply
        && let [Ok(status)] = &statuses[..]
    {
        return Ok(status.clone());
    }
    Err(violation!("unexpected reply to a watch: {reply:?}"))
}
