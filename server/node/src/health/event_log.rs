//! The latest events of this node, for the cluster status.
//!
//! A node records only what it did or observed itself, so that the lists of all nodes can be merged without duplicates.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use api::admin::ClusterEvent;
use model::NodeId;
use telemetry::clock::now_ms;

/// A bounded list of events in memory. At [`EVENTS_MAX`], each new event replaces the oldest.
#[derive(Debug)]
pub struct EventLog {
    pub(crate) node: NodeId,
    events: Mutex<VecDeque<ClusterEvent>>,
}

impl EventLog {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, events: Mutex::default() }
    }

    /// Records an event of normal operation.
    pub(crate) fn info(&self, kind: &str, message: impl Into<String>) {
        self.record(kind, false, message.into());
    }

    /// Records an event that indicates a fault.
    pub(crate) fn warn(&self, kind: &str, message: impl Into<String>) {
        self.record(kind, true, message.into());
    }

    /// Returns the events, newest first.
    pub fn latest(&self) -> Vec<ClusterEvent> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    pub(super) fn record(&self, kind: &str, is_warning: bool, message: String) {
        let node = self.node.to_string();
        let kind = kind.to_owned();
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.truncate(EVENTS_MAX - 1);
        events.push_front(ClusterEvent { time_ms: now_ms(), node, kind, is_warning, message });
    }
}

/// The events travel in a handshake message of at most 64 KiB. One event has less than 400 bytes.
const EVENTS_MAX: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_drops_its_oldest_event() {
        let log = EventLog::new(NodeId(1));
        (0..=EVENTS_MAX).for_each(|number| log.info("test", number.to_string()));
        let messages: Vec<_> = log.latest().into_iter().map(|event| event.message).collect();
        assert_eq!(messages, (1..=EVENTS_MAX).rev().map(|number| number.to_string()).collect::<Vec<_>>());
    }
}
