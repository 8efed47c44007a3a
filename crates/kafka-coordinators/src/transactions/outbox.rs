//! The markers that are not acknowledged yet, and the schedule of their retries.
//!
//! Each marker has a time at which it is due. Handing it out moves that time by a timeout, and a failure moves it by an
//! exponential backoff. A transaction has a bounded window of scheduled markers, so a large one does not delay others.
//! A marker that fails goes to the end of its transaction's queue, so unavailable participants cannot fill the window.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::Backoff;
use model::kafka::{Marker, TransactionOutcome};

use super::key::TransactionKey;
use super::limits::{MARKER_TIMEOUT_MS, MARKERS_MAX};
use super::message::{AbortReason, MarkerDelivery, Participant};

/// The pause after the first failure, in milliseconds. It doubles with each further one.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 1_000;

/// The outstanding markers of all transactions.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    transactions: BTreeMap<TransactionKey, Markers>,
    /// The entries of all windows, by their due time.
    schedule: Schedule,
}

type Schedule = BTreeSet<(u64, TransactionKey, Participant)>;

/// The outstanding markers of one transaction.
#[derive(Debug)]
struct Markers {
    marker: Marker,
    /// Taken by the first delivery.
    abort_reason: Option<AbortReason>,
    /// The scheduled participants. It is never empty.
    window: BTreeMap<Participant, Attempt>,
    queued: VecDeque<(Participant, Attempt)>,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    due_ms: u64,
    backoff_ms: Backoff<BACKOFF_MS_MIN, BACKOFF_MS_MAX>,
}

impl Outbox {
    /// Schedules the markers of a decided transaction, which must have participants.
    pub(super) fn insert(
        &mut self,
        key: &TransactionKey,
        marker: Marker,
        abort_reason: Option<AbortReason>,
        participants: BTreeSet<Participant>,
        now_ms: u64,
    ) {
        let first = Attempt { due_ms: now_ms, backoff_ms: Backoff::default() };
        let queued = participants.into_iter().map(|participant| (participant, first)).collect();
        let mut markers = Markers { marker, abort_reason, window: BTreeMap::new(), queued };
        markers.fill_window(key, now_ms, &mut self.schedule);
        self.transactions.insert(key.clone(), markers);
    }

    pub(super) fn remove(&mut self, key: &TransactionKey) {
        for (participant, attempt) in self.transactions.remove(key).into_iter().flat_map(|markers| markers.window) {
            self.schedule.remove(&(attempt.due_ms, key.clone(), participant));
        }
    }

    /// Returns true if a participant of a committed transaction may lack its marker.
    pub(super) fn has_commits(&self) -> bool {
        self.transactions.values().any(|markers| markers.marker.outcome == TransactionOutcome::Commit)
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.schedule.first().map(|(due_ms, ..)| *due_ms)
    }

    /// Returns the markers that are due, and schedules them again in case no result is reported.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<MarkerDelivery> {
        let due = self.schedule.iter().take_while(|(due_ms, ..)| *due_ms <= now_ms).take(MARKERS_MAX);
        let deliveries = due.cloned().map(|(_, key, participant)| {
            let marker = self.transactions[&key].marker;
            MarkerDelivery { key, participant, marker, abort_reason: None }
        });
        let mut deliveries: Vec<_> = deliveries.collect();
        for delivery in &mut deliveries {
            if let Some((markers, attempt)) = unschedule(&mut self.transactions, &mut self.schedule, delivery) {
                delivery.abort_reason = markers.abort_reason.take();
                let next = Attempt { due_ms: now_ms + MARKER_TIMEOUT_MS, ..attempt };
                markers.schedule(&delivery.key, delivery.participant.clone(), next, &mut self.schedule);
            }
        }
        deliveries
    }

    /// Schedules the retry of a delivery that failed.
    pub(super) fn retry(&mut self, delivery: &MarkerDelivery, now_ms: u64) {
        let Some((markers, failed)) = unschedule(&mut self.transactions, &mut self.schedule, delivery) else { return };
        let mut backoff_ms = failed.backoff_ms;
        let due_ms = now_ms + backoff_ms.increase();
        let next = Attempt { due_ms, backoff_ms };
        markers.queued.push_back((delivery.participant.clone(), next));
        markers.fill_window(&delivery.key, now_ms, &mut self.schedule);
    }

    /// Records a successful delivery. Returns true if it was the last one of its transaction.
    pub(super) fn acknowledge(&mut self, delivery: &MarkerDelivery, now_ms: u64) -> bool {
        let Some((markers, _)) = unschedule(&mut self.transactions, &mut self.schedule, delivery) else { return false };
        markers.fill_window(&delivery.key, now_ms, &mut self.schedule);
        markers.window.is_empty() && self.transactions.remove(&delivery.key).is_some()
    }
}

impl Markers {
    fn fill_window(&mut self, key: &TransactionKey, now_ms: u64, schedule: &mut Schedule) {
        while self.window.len() < MARKERS_MAX
            && let Some((participant, attempt)) = self.queued.pop_front()
        {
            self.schedule(key, participant, Attempt { due_ms: attempt.due_ms.max(now_ms), ..attempt }, schedule);
        }
    }

    fn schedule(&mut self, key: &TransactionKey, participant: Participant, attempt: Attempt, schedule: &mut Schedule) {
        schedule.insert((attempt.due_ms, key.clone(), participant.clone()));
        self.window.insert(participant, attempt);
    }
}

/// Takes a delivery out of its window. Returns `None` if it has left it, or belongs to an earlier transaction.
fn unschedule<'a>(
    transactions: &'a mut BTreeMap<TransactionKey, Markers>,
    schedule: &mut Schedule,
    MarkerDelivery { key, participant, marker, .. }: &MarkerDelivery,
) -> Option<(&'a mut Markers, Attempt)> {
    let markers = transactions.get_mut(key).filter(|markers| markers.marker == *marker)?;
    let attempt = markers.window.remove(participant)?;
    schedule.remove(&(attempt.due_ms, key.clone(), participant.clone()));
    Some((markers, attempt))
}
