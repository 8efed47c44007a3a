//! A host for the transaction coordinator, with a clock and a supply of producer IDs.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::BasinId;
pub(super) use model::kafka::TransactionOutcome::{Abort, Commit};
pub(super) use model::kafka::{ErrorCode, ProducerEpoch};
use model::kafka::{TopicId, TransactionOutcome};
use registry::Time;

pub(super) use crate::transactions::TransactionVersion::{V1, V2};
pub(super) use crate::transactions::*;

pub(super) const BASIN: BasinId = BasinId(7);
pub(super) const TIMEOUT_MS: u64 = 60_000;

pub(super) struct Host {
    pub(super) coordinator: TransactionCoordinator<u64>,
    pub(super) rows: BTreeMap<Bytes, Bytes>,
    pub(super) now: Time,
    /// The ID that the requests use.
    pub(super) key: TransactionKey,
    /// The responses that no test has taken yet.
    responses: Vec<(u64, TransactionResponse)>,
    poll: Option<u64>,
    /// The source of waiters and producer IDs.
    counter: u64,
}

impl Host {
    pub(super) fn new() -> Self {
        let now = Time { mono_ms: 0, wall_ms: 1_700_000_000_000, term: 1 };
        let coordinator = TransactionCoordinator::new(now, TransactionConfig::DEFAULT);
        Self { coordinator, rows: BTreeMap::new(), now, key: key("app"), responses: Vec::new(), poll: None, counter: 0 }
    }

    /// Returns a host with a producer whose transaction is open in partition 0.
    pub(super) fn with_open_transaction() -> (Self, ProducerEpoch) {
        let mut host = Self::new();
        let producer = host.init(None).unwrap();
        host.add(producer, [0]).unwrap();
        (host, producer)
    }

    /// Sends a request, and returns its waiter.
    pub(super) fn send(&mut self, request: TransactionRequest) -> u64 {
        self.counter += 1;
        self.coordinator.handle(&mut self.rows, self.now, self.counter, request, &mut self.responses);
        self.counter
    }

    pub(super) fn send_op(&mut self, op: TransactionOp) -> u64 {
        self.send(TransactionRequest::Transaction(self.key.clone(), op))
    }

    /// Takes the response to a request, unless it is still waiting.
    pub(super) fn response(&mut self, waiter: u64) -> Option<TransactionResponse> {
        self.responses.iter().position(|(to, _)| *to == waiter).map(|at| self.responses.remove(at).1)
    }

    /// Performs an operation. If it waits, its markers are delivered.
    pub(super) fn call(&mut self, op: TransactionOp) -> Result<TransactionResponse, ErrorCode> {
        let waiter = self.send_op(op);
        let response = self.response(waiter).unwrap_or_else(|| {
            self.deliver_markers();
            self.response(waiter).unwrap()
        });
        if let TransactionResponse::Failed(code) = response { Err(code) } else { Ok(response) }
    }

    pub(super) fn init(&mut self, current: Option<ProducerEpoch>) -> Result<ProducerEpoch, ErrorCode> {
        let timeout_ms = TIMEOUT_MS.try_into().unwrap();
        self.call_for_producer(|new_producer_id| TransactionOp::Init { timeout_ms, current, new_producer_id })
    }

    pub(super) fn add(
        &mut self,
        producer: ProducerEpoch,
        indexes: impl IntoIterator<Item = u32>,
    ) -> Result<(), ErrorCode> {
        self.call(add_op(producer, indexes)).map(drop)
    }

    pub(super) fn end(
        &mut self,
        producer: ProducerEpoch,
        outcome: TransactionOutcome,
        version: TransactionVersion,
    ) -> Result<ProducerEpoch, ErrorCode> {
        self.call_for_producer(|new_producer_id| TransactionOp::End { producer, outcome, version, new_producer_id })
    }

    pub(super) fn describe(&mut self) -> Result<TransactionDescription, ErrorCode> {
        let TransactionResponse::Described(description) = self.call(TransactionOp::Describe)? else { panic!() };
        Ok(description)
    }

    pub(super) fn state(&mut self) -> TransactionState {
        self.describe().unwrap().state
    }

    /// Returns the response to the open poll for markers, or an empty list if it is still waiting.
    pub(super) fn take_markers(&mut self) -> Vec<MarkerDelivery> {
        let waiter = self.poll.take().unwrap_or_else(|| self.send(TransactionRequest::TakeMarkers));
        let Some(TransactionResponse::Markers(deliveries)) = self.response(waiter) else {
            self.poll = Some(waiter);
            return Vec::new();
        };
        deliveries
    }

    pub(super) fn report(&mut self, delivery: &MarkerDelivery, is_done: bool) {
        let waiter = self.send(TransactionRequest::ReportMarker { delivery: delivery.clone(), is_done });
        assert_eq!(self.response(waiter), Some(TransactionResponse::Done));
    }

    /// Acknowledges all markers that are due, and returns them.
    pub(super) fn deliver_markers(&mut self) -> Vec<MarkerDelivery> {
        let mut delivered = Vec::new();
        while let deliveries = self.take_markers()
            && !deliveries.is_empty()
        {
            deliveries.iter().for_each(|delivery| self.report(delivery, true));
            delivered.extend(deliveries);
        }
        delivered
    }

    /// Advances both clocks, and runs the timers on the way.
    pub(super) fn sleep(&mut self, duration_ms: u64) {
        let end_ms = self.now.mono_ms + duration_ms;
        while let Some(deadline_ms) = self.coordinator.next_deadline_ms().filter(|ms| *ms <= end_ms) {
            self.advance_to(deadline_ms);
            self.coordinator.tick(&mut self.rows, self.now, &mut self.responses);
        }
        self.advance_to(end_ms);
    }

    /// Replaces the coordinator with one that leads `terms` later, on a node with another monotonic clock.
    pub(super) fn fail_over(&mut self, terms: u64) {
        self.now = Time { mono_ms: 5, term: self.now.term + terms, ..self.now };
        self.coordinator = TransactionCoordinator::new(self.now, TransactionConfig::DEFAULT);
        self.poll = None;
        self.sleep(0);
    }

    fn advance_to(&mut self, mono_ms: u64) {
        let step_ms = mono_ms.saturating_sub(self.now.mono_ms);
        self.now = Time { mono_ms: self.now.mono_ms + step_ms, wall_ms: self.now.wall_ms + step_ms, ..self.now };
    }

    fn call_for_producer(&mut self, op: impl Fn(Option<u64>) -> TransactionOp) -> Result<ProducerEpoch, ErrorCode> {
        let mut response = self.call(op(None))?;
        if response == TransactionResponse::NeedsProducerId {
            response = self.call(op(Some(self.now.term * 1_000_000 + self.counter)))?;
        }
        let TransactionResponse::Producer(producer) = response else { panic!("{response:?}") };
        Ok(producer)
    }
}

pub(super) fn key(id: &str) -> TransactionKey {
    TransactionKey::new(BASIN, id).unwrap()
}

/// Returns a partition. Two topics alternate.
pub(super) fn partition(index: u32) -> Participant {
    Participant::Partition { topic_id: TopicId((index % 2).into()), index }
}

pub(super) fn add_op(producer: ProducerEpoch, indexes: impl IntoIterator<Item = u32>) -> TransactionOp {
    TransactionOp::Add { producer, participants: indexes.into_iter().map(partition).collect() }
}

pub(super) fn next_epoch(producer: ProducerEpoch) -> ProducerEpoch {
    ProducerEpoch { epoch: producer.epoch + 1, ..producer }
}
