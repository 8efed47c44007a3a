//! The temporary consumer of an unnamed subscription in one group, as its session sees it
//! (docs/contributors/design/subscriptions.md).
//!
//! Its positions are replicated like those of a named consumer, so the subscription survives elections and moves. The
//! session commits what it has delivered. That only frees memory, so it happens in batches and late. Before the session
//! attaches to a new leader, it commits the rest, and no record is delivered twice.

use std::collections::BTreeMap;

use model::consumer::{ConsumerId, ConsumerKey, ConsumerStart, MemberId, StreamPosition};
use model::lineage::restores_between;
use model::{BasinId, NamePrefix, StreamId};

use crate::event::{ConsumerAction, MemberKey, MemberSession};

#[derive(Debug)]
pub(super) struct TemporaryConsumer {
    key: ConsumerKey,
    prefix: NamePrefix,
    start: ConsumerStart,
    /// The end of the delivered records of each stream, until it is committed.
    delivered: BTreeMap<StreamId, u64>,
    /// The positions of the commit in flight. It is empty if there is none.
    committing: Vec<StreamPosition>,
    /// The time of the next commit, unless a full one is ready before.
    commit_at_us: u64,
    /// True if the last commit has failed. A full one then waits too.
    has_failed: bool,
    /// The term of the latest turn.
    term: Option<u32>,
}

impl TemporaryConsumer {
    pub(super) const fn new(basin: BasinId, random: u64, prefix: NamePrefix) -> Self {
        Self {
            key: ConsumerKey { basin, id: ConsumerId::temporary(random) },
            prefix,
            start: ConsumerStart::Now,
            delivered: BTreeMap::new(),
            committing: Vec::new(),
            commit_at_us: 0,
            has_failed: false,
            term: None,
        }
    }

    /// Returns the consumer's only member.
    pub(super) fn member(&self) -> MemberSession {
        let key = MemberKey { consumer: self.key, id: MemberId(0) };
        MemberSession { key, session: 0, name: "".into(), home: None, commit_timeout_s: u32::MAX, concurrency: 1 }
    }

    pub(super) fn installation(&self) -> ConsumerAction {
        ConsumerAction::Install { consumer: self.key, prefix: self.prefix.clone(), start: self.start }
    }

    /// Includes the records that an unused storage class receives before the next installation.
    pub(super) fn start_at_earliest(&mut self) {
        if std::mem::replace(&mut self.start, ConsumerStart::Earliest) == ConsumerStart::Now {
            // An earlier attempt that timed out can still arrive, and its consumer would lack those records.
            self.key.id = ConsumerId::temporary(!self.key.id.0);
        }
    }

    /// Records the term of a turn. Returns false if the group has been restored or recovered since the last one, after
    /// which its positions no longer match the deliveries.
    pub(super) fn accept_term(&mut self, term: u32) -> bool {
        self.term.replace(term).is_none_or(|earlier| restores_between(earlier.into(), term.into()) == 0)
    }

    pub(super) fn uncommitted_count(&self) -> usize {
        self.delivered.len()
    }

    /// Returns true if further deliveries must wait for a commit.
    pub(super) fn is_full(&self) -> bool {
        self.delivered.len() >= UNCOMMITTED_MAX
    }

    pub(super) fn on_delivered(&mut self, now_us: u64, stream: StreamId, end_seq_num: u64) {
        if self.delivered.is_empty() {
            self.commit_at_us = now_us + COMMIT_INTERVAL_US;
        }
        self.delivered.insert(stream, end_seq_num);
    }

    pub(super) fn commit_at_us(&self) -> Option<u64> {
        (!self.delivered.is_empty()).then_some(self.commit_at_us)
    }

    /// Returns a commit if one is due, or if `is_urgent`. Only one is in flight at a time.
    pub(super) fn next_commit(&mut self, now_us: u64, is_urgent: bool) -> Option<ConsumerAction> {
        let has_batch = self.delivered.len() >= StreamPosition::PER_COMMIT_MAX && !self.has_failed;
        let is_due = is_urgent || has_batch || now_us >= self.commit_at_us;
        if !is_due || self.delivered.is_empty() || !self.committing.is_empty() {
            return None;
        }
        let batch = self.delivered.iter().take(StreamPosition::PER_COMMIT_MAX);
        self.committing = batch.map(|(stream, seq_num)| StreamPosition::new(*stream, *seq_num)).collect();
        Some(ConsumerAction::Commit { consumer: self.key, positions: self.committing.clone(), term: self.term? })
    }

    /// Ends the commit in flight.
    pub(super) fn end_commit(&mut self, now_us: u64, is_committed: bool) {
        for position in std::mem::take(&mut self.committing) {
            if is_committed && self.delivered.get(&position.stream) == Some(&position.seq_num) {
                self.delivered.remove(&position.stream);
            }
        }
        self.has_failed = !is_committed;
        self.commit_at_us = now_us + if is_committed { COMMIT_INTERVAL_US } else { RETRY_US };
    }
}

const COMMIT_INTERVAL_US: u64 = 5_000_000;
const RETRY_US: u64 = 100_000;
/// The streams with uncommitted deliveries at which the session starts no further read of the group.
const UNCOMMITTED_MAX: usize = 2 * StreamPosition::PER_COMMIT_MAX;
