//! Clock synchronization: tracks each peer's clock offset and round-trip time.
//!
//! The node uses the time on which a majority of the nodes agree ([`engine::driver::wall`]). See ADR 0026.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use engine::driver::wall::{self, APART_MS_MAX};
use serde::{Deserialize, Serialize};

use super::membership::NodeId;

/// The latest clock sample from each peer. The clock of an unreachable peer is assumed to keep its offset.
#[derive(Debug)]
pub(crate) struct Clocks {
    nodes_count: usize,
    heard: Mutex<BTreeMap<NodeId, Heard>>,
}

/// A node's system time and cluster time, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Time {
    machine_ms: u64,
    agreed_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Heard {
    origin_ms: i64,
    round_trip: Duration,
}

impl Time {
    /// Returns this node's current time.
    #[must_use]
    pub(crate) fn now() -> Self {
        Self { machine_ms: wall::machine_ms(), agreed_ms: wall::agreed_ms() }
    }
}

impl Clocks {
    /// Creates the state for a cluster of `nodes_count` nodes, including this one.
    #[must_use]
    pub(crate) fn of(nodes_count: usize) -> Self {
        Self { nodes_count, heard: Mutex::default() }
    }

    /// Records the time from a peer's handshake response, which arrived after `round_trip`.
    ///
    /// # Errors
    ///
    /// If the two clocks are far apart and no majority shows which is right. The two nodes must then not form a quorum.
    pub(super) fn hear(&self, node: NodeId, time: Time, round_trip: Duration) -> Result<(), String> {
        self.note(node, time, round_trip);
        let apart_ms = time.machine_ms.abs_diff(wall::machine_ms());
        if wall::agreed_ms().is_some() || apart_ms <= DISPUTED_MS_MAX {
            return Ok(());
        }
        Err(format!(
            "the clocks of the peer and this node differ by {} s, and no majority confirms either. A wrong \
             clock could expire records early: correct the clock, or start the other nodes",
            apart_ms / 1000
        ))
    }

    fn note(&self, node: NodeId, time: Time, round_trip: Duration) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        // A slow response is imprecise, so it is used only if there is no other sample.
        if round_trip > ROUND_TRIP_MAX && heard.contains_key(&node) {
            return;
        }
        heard.insert(node, Heard { origin_ms: wall::origin_ms(time.machine_ms), round_trip });
        let origins: Vec<_> = heard.values().map(|heard| heard.origin_ms).chain([own_origin_ms()]).collect();
        // A node that has no cluster time yet adopts that of a peer, which has sampled more nodes.
        let hearsay = time.agreed_ms.filter(|_| wall::agreed_ms().is_none()).map(wall::origin_ms);
        of_most(origins, self.nodes_count).or(hearsay).into_iter().for_each(wall::agree_on);
    }

    /// Appends the clock metrics to a Prometheus page.
    pub(crate) fn render(&self, page: &mut String) {
        let heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, help, get) in ROWS {
            let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} gauge");
            for (node, heard) in &*heard {
                let _ = writeln!(page, "{name}{{node=\"{node}\"}} {:.6}", get(heard));
            }
        }
    }
}

fn own_origin_ms() -> i64 {
    wall::origin_ms(wall::machine_ms())
}

/// Returns the clock origin on which a majority of the nodes agree, if there is one.
fn of_most(mut origins_ms: Vec<i64>, nodes_count: usize) -> Option<i64> {
    origins_ms.sort_unstable();
    let spread_ms = |most: &[i64]| most[0].abs_diff(most[most.len() - 1]);
    let closest = origins_ms.windows(nodes_count / 2 + 1).min_by_key(|most| spread_ms(most))?;
    (spread_ms(closest) <= APART_MS_MAX).then(|| closest[closest.len() / 2])
}

/// Maximum clock difference that is tolerated without a majority. Records may then expire this much too early.
const DISPUTED_MS_MAX: u64 = 60_000;
const ROUND_TRIP_MAX: Duration = Duration::from_millis(APART_MS_MAX / 2);

type Row = (&'static str, &'static str, fn(&Heard) -> f64);

const ROWS: [Row; 2] = [
    ("millrace_peer_round_trip_seconds", "Round-trip time of the latest handshake with the peer, in seconds.", |heard| {
        heard.round_trip.as_secs_f64()
    }),
    ("millrace_peer_clock_ahead_seconds", "Offset of the peer's system clock from this node's, in seconds. Positive if the peer is ahead.", |heard| {
        heard.origin_ms.saturating_sub(own_origin_ms()) as f64 / 1000.0
    }),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_what_most_nodes_say() {
        assert_eq!(of_most(vec![900_000, 10, 20], 3), Some(20));
        assert_eq!(of_most(vec![i64::MIN, 10, 20], 3), Some(20));
        assert_eq!(of_most(vec![10, 900_000], 3), None, "one against one");
        assert_eq!(of_most(vec![10, 20], 5), None, "two of five");
        assert_eq!(of_most(vec![10, 20, 30, 900_000, 900_001], 5), Some(20));
    }
}
