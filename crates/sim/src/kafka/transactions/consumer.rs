//! Drives a [`CommittedReader`] with timeouts. The reader follows its partition, and sometimes seeks backwards.

use engine::event::{Op, Reply};

use super::histories::Histories;
use super::reader::{CommittedReader, FetchProgress};
use crate::kafka::Connection;
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

pub(super) struct CommittedConsumer {
    pub(super) reader: CommittedReader,
    partition: usize,
    latest: FetchCall,
    /// True if the latest request has no reply yet.
    is_waiting: bool,
    /// The time of the next request.
    due_us: u64,
    phase: ConsumerPhase,
}

/// The context of a request: the number of its fetch, and its number in that fetch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FetchCall {
    fetch: u64,
    request: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConsumerPhase {
    Following,
    /// All transactions are complete. The consumer must reach the tail.
    Finishing,
    /// The consumer has reached the tail, and compaction has removed all markers and aborted records.
    Finished,
}

impl CommittedConsumer {
    pub(super) fn new(partition: usize) -> Self {
        let reader = CommittedReader::new(partition);
        Self {
            reader,
            partition,
            latest: FetchCall::default(),
            is_waiting: false,
            due_us: 0,
            phase: ConsumerPhase::Following,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.phase == ConsumerPhase::Finished
    }

    /// Starts again, because the worker's caches are lost and the partition may be shorter.
    pub(super) fn on_restore(&mut self) {
        let pages_count = self.reader.pages_count;
        *self = Self::new(self.partition);
        self.reader.pages_count = pages_count;
    }

    /// Starts again, because the partition may be shorter. It ignores the reply to its latest request.
    pub(super) fn on_rewind(&mut self) {
        self.end_fetch();
        let latest = self.latest;
        self.on_restore();
        self.latest = latest;
    }

    /// Returns the next request, if one is due. `is_quiet` is true once all transactions are complete.
    pub(super) fn poll(&mut self, is_quiet: bool, histories: &Histories) -> Option<(FetchCall, Op)> {
        if histories.now_us < self.due_us || self.is_finished() {
            return None;
        }
        if is_quiet && self.phase == ConsumerPhase::Following {
            self.phase = ConsumerPhase::Finishing;
            self.restart(0, FETCH_BYTES_MAX);
        }
        if self.is_waiting {
            self.reader.cancel_fetch();
            self.end_fetch();
        }
        self.is_waiting = true;
        self.due_us = histories.now_us + TIMEOUT_US;
        self.latest.request += 1;
        Some((self.latest, self.reader.request(histories)))
    }

    pub(super) fn on_reply(
        &mut self,
        call: FetchCall,
        reply: Reply,
        histories: &mut Histories,
        rng: &mut Rng,
    ) -> Result<(), ScenarioViolation> {
        if call != self.latest {
            return Ok(());
        }
        self.is_waiting = false;
        self.due_us = 0;
        let progress = self.reader.on_reply(reply, histories)?;
        if progress == FetchProgress::Continue {
            return Ok(());
        }
        self.end_fetch();
        self.due_us = histories.now_us + rng.delay_us(PAUSE_US);
        match (progress, self.phase) {
            (FetchProgress::CaughtUp { .. }, ConsumerPhase::Following) if rng.one_in(10) => {
                let position = if rng.one_in(3) { 0 } else { rng.below(self.reader.position() + 1) };
                self.restart(position, rng.pick(&[8 << 10, 64 << 10, FETCH_BYTES_MAX]));
            }
            (FetchProgress::CaughtUp { stable, tail }, ConsumerPhase::Finishing) if stable == tail => {
                if histories.partitions[self.partition].is_compacted && self.reader.has_seen_leftovers {
                    self.restart(0, FETCH_BYTES_MAX);
                    self.due_us += COMPACTION_PAUSE_US;
                } else {
                    self.phase = ConsumerPhase::Finished;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn restart(&mut self, position: u64, fetch_bytes: u64) {
        self.reader.seek(position, fetch_bytes);
        self.end_fetch();
    }

    const fn end_fetch(&mut self) {
        self.latest = FetchCall { fetch: self.latest.fetch + 1, request: 0 };
        self.is_waiting = false;
    }
}

impl FetchCall {
    /// Returns the connection of the request, because one node serves all requests of a fetch.
    pub(super) const fn connection(self, consumer: usize) -> Connection {
        Connection::Fetch { fetch: self.fetch, consumer }
    }
}

const FETCH_BYTES_MAX: u64 = 1 << 20;
const TIMEOUT_US: u64 = 500_000;

/// The pause before a consumer checks again whether compaction has finished.
const COMPACTION_PAUSE_US: u64 = 1_000_000;

/// The mean pause between two fetches.
const PAUSE_US: u64 = 40_000;
