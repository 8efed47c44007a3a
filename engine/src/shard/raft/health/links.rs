//! Failure detection for the connections to other nodes.
//!
//! Nodes exchange health reports whether or not they lead a group, so silence means a fault. Each report also states
//! whether its sender receives messages from this node, which reveals a one-way partition.

use std::collections::BTreeMap;

use model::planted_bugs::planted;
use replication::ReplicaId;

/// The state of the connections, by peer. Bounded by the cluster's membership.
#[derive(Debug, Default)]
pub(crate) struct PeerConnections {
    links: BTreeMap<ReplicaId, PeerConnection>,
    /// The time of the first poll. Peers have [`TIMEOUT_US`] from then on to send their first message.
    started_us: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct PeerConnection {
    received_us: u64,
    /// The start of the current period without an interruption. A back-off moves it into the future.
    steady_from_us: u64,
    /// Until this time, the peer is known to receive nothing from this node.
    one_way_until_us: u64,
}

impl PeerConnections {
    pub(super) fn start(&mut self, now_us: u64) {
        self.started_us.get_or_insert(now_us);
    }

    /// Records a message of any kind from `peer`.
    pub(crate) fn record_message(&mut self, now_us: u64, peer: ReplicaId) {
        let new = PeerConnection { received_us: now_us, steady_from_us: now_us, one_way_until_us: 0 };
        let link = self.links.entry(peer).or_insert(new);
        if now_us - link.received_us > SILENCE_US_MAX {
            // The peer may have restarted, which ends any back-off.
            link.steady_from_us = now_us;
        }
        link.received_us = now_us;
    }

    /// Records whether `peer` receives the messages of this node.
    pub(super) fn record_echo(&mut self, now_us: u64, peer: ReplicaId, is_received: bool) {
        if let Some(link) = self.links.get_mut(&peer) {
            let is_received = planted!(is_received, OneWayLinkTrusted => true);
            link.one_way_until_us = if is_received { 0 } else { now_us + TIMEOUT_US };
        }
    }

    /// Restarts the period for which `peer` must stay responsive before it counts as steady. The period starts at
    /// `from_us`.
    pub(crate) fn back_off(&mut self, peer: ReplicaId, from_us: u64) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.steady_from_us = link.steady_from_us.max(from_us);
        }
    }

    /// Returns whether `peer` can be expected to respond right now.
    pub(crate) fn is_responsive(&self, now_us: u64, peer: ReplicaId) -> bool {
        let is_recent = |link: &PeerConnection| now_us.saturating_sub(link.received_us) <= SILENCE_US_MAX;
        self.links.get(&peer).is_some_and(is_recent) && !self.is_one_way(now_us, peer)
    }

    /// Returns whether `peer` has been responsive for a while. A node that has just returned may fail again.
    pub(super) fn is_steady(&self, now_us: u64, peer: ReplicaId) -> bool {
        self.is_responsive(now_us, peer) && now_us.saturating_sub(self.steady_from_us(peer)) >= STEADY_US
    }

    pub(super) fn steady_from_us(&self, peer: ReplicaId) -> u64 {
        self.links.get(&peer).map_or(u64::MAX, |link| link.steady_from_us)
    }

    /// Returns whether the direction from `peer` to this node works. A short pause is not a fault.
    pub(super) fn receives_from(&self, now_us: u64, peer: ReplicaId) -> bool {
        let received_us = self.links.get(&peer).map(|link| link.received_us).or(self.started_us);
        received_us.is_none_or(|received_us| now_us.saturating_sub(received_us) <= TIMEOUT_US)
    }

    /// Returns whether both directions work.
    pub(crate) fn is_connected(&self, now_us: u64, peer: ReplicaId) -> bool {
        self.receives_from(now_us, peer) && !self.is_one_way(now_us, peer)
    }

    fn is_one_way(&self, now_us: u64, peer: ReplicaId) -> bool {
        self.links.get(&peer).is_some_and(|link| now_us < link.one_way_until_us)
    }
}

/// Silence of this length means a broken connection, and a health report of this age has expired.
pub(crate) const TIMEOUT_US: u64 = 1_500_000;
/// Four heartbeats, or two health reports.
const SILENCE_US_MAX: u64 = 500_000;
const STEADY_US: u64 = 3_000_000;
