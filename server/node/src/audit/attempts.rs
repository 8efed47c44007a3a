//! Aggregation of failed attempts, so that clients cannot flood the audit log or the server log.
//!
//! Equal attempts in one *window* become one record with a count. A window keeps the details of a few attempts for each
//! client, and of a few dozen in all. It counts the others with fewer details, so the counts always add up.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use model::Holder;
use tokio::sync::Notify;

/// A denied request or a failed authentication. A field is `None` if it is unknown or was aggregated away.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Attempt {
    pub(super) principal: Option<String>,
    pub(super) holder: Holder,
    pub(super) source: Option<IpAddr>,
    /// The operation or the protocol.
    pub(super) action: Option<String>,
    /// The resource or the reason.
    pub(super) detail: Option<String>,
}

/// The occurrences of one attempt in a window.
pub(super) struct Tally {
    /// The time of the first, in Unix milliseconds.
    pub(super) first_at_ms: u64,
    pub(super) count: u64,
}

/// The attempts that have not become records yet. It has at most [`ENTRIES_MAX`] entries, plus one for all others.
pub(crate) struct AttemptWindow {
    tallies: Mutex<BTreeMap<Attempt, Tally>>,
    opened: Notify,
}

impl Attempt {
    pub(super) fn new(principal: Option<&str>, source: Option<IpAddr>, action: &str, detail: &str) -> Self {
        Self {
            principal: principal.map(str::to_owned),
            holder: Holder::ANONYMOUS,
            source: source.map(|address| address.to_canonical()),
            action: Some(action.to_owned()),
            detail: Some(detail.chars().take(DETAIL_CHARS_MAX).collect()),
        }
    }

    /// Returns the attempt with only its principal, or without one, with only its address.
    fn client(&self) -> Self {
        let source = self.source.filter(|_| self.principal.is_none());
        Self { principal: self.principal.clone(), holder: self.holder, source, ..Self::default() }
    }

    /// Returns true for the same holder, so that a client gains no entries by issuing tokens.
    fn has_same_client(&self, other: &Self) -> bool {
        if self.holder.has_share() {
            return self.holder == other.holder;
        }
        self.principal == other.principal && (self.principal.is_some() || self.source == other.source)
    }
}

impl AttemptWindow {
    pub(super) const fn new() -> Self {
        Self { tallies: Mutex::new(BTreeMap::new()), opened: Notify::const_new() }
    }

    /// Counts an attempt. Returns true if it is the first of its kind in the window, and has kept its details.
    pub(super) fn count(&self, attempt: Attempt, now_ms: u64) -> bool {
        let mut tallies = self.tallies.lock().unwrap_or_else(PoisonError::into_inner);
        if tallies.is_empty() {
            self.opened.notify_one();
        }
        let own_count = tallies.keys().filter(|other| other.has_same_client(&attempt)).count();
        let has_room = |key: &Attempt, own_max: usize| {
            tallies.contains_key(key) || (tallies.len() < ENTRIES_MAX && own_count < own_max)
        };
        let has_details = has_room(&attempt, CLIENT_ENTRIES_MAX);
        let of_client = || Some(attempt.client()).filter(|key| has_room(key, 2 * CLIENT_ENTRIES_MAX));
        let key = if has_details { attempt.clone() } else { of_client().unwrap_or_default() };
        let tally = tallies.entry(key).or_insert(Tally { first_at_ms: now_ms, count: 0 });
        tally.count += 1;
        has_details && tally.count == 1
    }

    /// Waits until the window has an attempt.
    pub(crate) async fn opened(&self) {
        self.opened.notified().await;
    }

    /// Returns the attempts, and starts a new window.
    pub(super) fn take(&self) -> BTreeMap<Attempt, Tally> {
        std::mem::take(&mut *self.tallies.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

const ENTRIES_MAX: usize = 32;
/// The entries with details that one client can have in a window. It can have as many without details.
const CLIENT_ENTRIES_MAX: usize = 4;
/// The length at which a resource or reason is cut off.
const DETAIL_CHARS_MAX: usize = 1200;

#[cfg(test)]
mod tests {
    use super::*;

    fn deny(window: &AttemptWindow, principal: &str, resource: &str) -> bool {
        window.count(Attempt::new(Some(principal), None, "read", resource), 0)
    }

    #[test]
    fn a_flood_from_one_client_leaves_room_for_another() {
        let window = AttemptWindow::new();
        assert_eq!((0..1000).filter(|n| deny(&window, "noisy", &n.to_string())).count(), CLIENT_ENTRIES_MAX);
        assert_eq!([deny(&window, "quiet", "a"), deny(&window, "quiet", "a")], [true, false]);
        assert_eq!(window.take().len(), CLIENT_ENTRIES_MAX + 2);
    }

    #[test]
    fn a_flood_from_the_tokens_of_one_issuer_leaves_room_for_another_client() {
        let window = AttemptWindow::new();
        for n in 0..1000 {
            window.count(Attempt { holder: Holder(2), ..Attempt::new(Some(&n.to_string()), None, "read", "a") }, 0);
        }
        assert!(deny(&window, "quiet", "a"));
    }

    #[test]
    fn a_flood_from_many_clients_is_bounded_and_fully_counted() {
        let window = AttemptWindow::new();
        for n in 0..1000 {
            deny(&window, &n.to_string(), "a");
        }
        let tallies = window.take();
        assert_eq!((tallies.len(), tallies.values().map(|tally| tally.count).sum::<u64>()), (ENTRIES_MAX + 1, 1000));
    }
}
