//! The adaptive election timeout, with which a slow cluster keeps its leaders.
//!
//! A timer expires for a slow peer as for a failed one, but only a slow peer's message arrives afterwards. Such a
//! *late* message doubles the timeout, as in an eventually perfect failure detector (Chandra and Toueg, 1996). A
//! crashed leader and a split vote cause no late message, so they do not slow down the next failover. The timeout
//! halves again after each [`HOLD_US`] without one.

use super::TICK_US;
use crate::message::{Message, MessageKind};

/// The lower bound of a replica's randomized election timeout. It is also the interval of a leader's CheckQuorum.
#[derive(Debug)]
pub(super) struct ElectionTimeout {
    configured_ticks: usize,
    ticks: usize,
    /// The time at which `ticks` last changed.
    changed_us: u64,
    expiry: Option<Expiry>,
}

/// A wait for a leader, for votes or for a quorum that has timed out.
#[derive(Debug, Clone, Copy)]
struct Expiry {
    term: u64,
    at_us: u64,
}

impl ElectionTimeout {
    pub(super) fn new(configured_us: u64) -> Self {
        let ticks = to_ticks(configured_us).clamp(TICKS_MIN, TICKS_MAX);
        Self { configured_ticks: ticks, ticks, changed_us: 0, expiry: None }
    }

    pub(super) const fn ticks(&self) -> usize {
        self.ticks
    }

    pub(super) const fn is_raised(&self) -> bool {
        self.ticks > self.configured_ticks
    }

    /// Records that a wait for messages of `term` has timed out.
    pub(super) const fn on_expired(&mut self, now_us: u64, term: u64) {
        self.expiry = Some(Expiry { term, at_us: now_us });
    }

    /// Raises the timeout if `message` is the first to show that the last wait was too short.
    pub(super) fn on_message(&mut self, now_us: u64, message: &Message) {
        let is_vote = message.kind == MessageKind::RequestVoteResponse;
        let is_awaited = is_vote || matches!(message.kind, MessageKind::Heartbeat | MessageKind::HeartbeatResponse);
        let Some(expiry) = self.expiry.take_if(|expiry| is_awaited && expiry.term == message.term) else { return };
        let late_ticks = to_ticks(now_us.saturating_sub(expiry.at_us));
        if late_ticks > TICKS_MAX {
            // The silence was an outage, which no timeout would have covered.
            return;
        }
        // A vote waits for a synced write, so each failed election on slow disks takes seconds. The next one must
        // succeed. A late heartbeat may be a single pause.
        let needed_ticks = if is_vote { 2 * self.ticks + late_ticks } else { 2 * self.ticks };
        self.ticks = needed_ticks.min(TICKS_MAX);
        self.changed_us = now_us;
    }

    /// Halves a raised timeout that has sufficed for a while.
    pub(super) fn decay(&mut self, now_us: u64) {
        if self.is_raised() && now_us >= self.changed_us + HOLD_US {
            self.ticks = (self.ticks / 2).max(self.configured_ticks);
            self.changed_us = now_us;
        }
    }
}

fn to_ticks(duration_us: u64) -> usize {
    usize::try_from(duration_us.div_ceil(TICK_US)).unwrap_or(usize::MAX)
}

/// The lowest election timeout in ticks. With it, a heartbeat can be 200 ms late without causing an election.
pub(super) const TICKS_MIN: usize = 13;
pub(super) const TICKS_MAX: usize = 200;
const HOLD_US: u64 = 20_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    /// Returns the timeout after a wait in term 5 has expired, and a message has arrived `late_us` afterwards.
    fn after(kind: MessageKind, term: u64, late_us: u64) -> ElectionTimeout {
        let mut timeout = ElectionTimeout::new(0);
        timeout.on_expired(0, 5);
        timeout.on_message(late_us, &Message::new(kind, term));
        timeout
    }

    #[test]
    fn a_late_heartbeat_doubles_the_timeout_once() {
        let mut timeout = after(MessageKind::Heartbeat, 5, SECOND_US);
        timeout.on_message(SECOND_US, &Message::new(MessageKind::Heartbeat, 5));
        assert_eq!(timeout.ticks(), 2 * TICKS_MIN);
    }

    #[test]
    fn a_late_vote_raises_the_timeout_to_its_delay() {
        assert!(after(MessageKind::RequestVoteResponse, 5, 2 * SECOND_US).ticks() > to_ticks(2 * SECOND_US));
        assert_eq!(after(MessageKind::RequestVoteResponse, 5, 5 * SECOND_US).ticks(), TICKS_MAX);
    }

    #[test]
    fn a_new_leader_and_the_end_of_an_outage_raise_nothing() {
        assert!(!after(MessageKind::Heartbeat, 6, SECOND_US).is_raised());
        assert!(!after(MessageKind::Heartbeat, 5, 60 * SECOND_US).is_raised());
    }

    #[test]
    fn the_timeout_returns_to_the_configured_one() {
        let mut timeout = after(MessageKind::RequestVoteResponse, 5, 5 * SECOND_US);
        timeout.decay(HOLD_US);
        assert_eq!(timeout.ticks(), TICKS_MAX);
        (0..100).for_each(|second| timeout.decay(second * SECOND_US));
        assert_eq!(timeout.ticks(), TICKS_MIN);
    }
}
