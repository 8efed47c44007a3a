//! Clock synchronization: tracks each peer's clock offset and round-trip time.
//!
//! The node uses the time on which a majority of group 0's voters agree ([`engine::driver::cluster_clock`]).
//! See docs/contributors/design/peers.md#stale-directories-and-clocks.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::driver::cluster_clock::{self, SKEW_MS_MAX, WallClock};
use model::{GroupId, NodeId};
use replication::control::ClusterMap;
use serde::{Deserialize, Serialize};
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;

/// The latest clock sample from each peer. The clock of an unreachable peer is assumed to keep its offset.
#[derive(Debug)]
pub struct PeerClocks {
    me: NodeId,
    samples: Mutex<BTreeMap<NodeId, ClockSample>>,
}

/// A node's own reading and its cluster's reading of each [`WallClock`], in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ClockReading {
    machine_ms: u64,
    agreed_ms: Option<u64>,
    /// Optional, so that the handshake of another version can be decoded and refused.
    steady_ms: Option<u64>,
    agreed_steady_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct ClockSample {
    /// The origin of each [`WallClock`].
    origins_ms: [i64; 2],
    round_trip: Duration,
}

/// A difference between two nodes' clocks that is too large to accept without a majority.
#[derive(Debug, thiserror::Error)]
#[error(
    "the clocks of the peer and this node differ by {seconds} s, and no majority confirms either. A wrong clock could \
     expire records early: correct the clock and restart its node, or start the other nodes"
)]
pub(crate) struct ClockSkew {
    seconds: u64,
}

impl ClockReading {
    /// Returns this node's current time.
    #[must_use]
    pub fn now() -> Self {
        Self {
            machine_ms: WallClock::System.local_ms(),
            agreed_ms: WallClock::System.cluster_ms(),
            steady_ms: Some(WallClock::Steady.local_ms()),
            agreed_steady_ms: WallClock::Steady.cluster_ms(),
        }
    }

    fn local_ms(self, clock: WallClock) -> u64 {
        match clock {
            WallClock::System => self.machine_ms,
            WallClock::Steady => self.steady_ms.unwrap_or(self.machine_ms),
        }
    }

    const fn cluster_ms(self, clock: WallClock) -> Option<u64> {
        match clock {
            WallClock::System => self.agreed_ms,
            WallClock::Steady => self.agreed_steady_ms,
        }
    }
}

impl PeerClocks {
    /// Creates the state of the node `me`.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, samples: Mutex::default() }
    }

    /// Records the time from a peer's handshake response, which arrived after `round_trip`.
    ///
    /// # Errors
    ///
    /// If the two clocks are far apart and no majority shows which is right. The two nodes must then not form a quorum.
    pub(crate) fn record_and_check(
        &self,
        map: &ClusterMap,
        node: NodeId,
        time: ClockReading,
        round_trip: Duration,
    ) -> Result<(), ClockSkew> {
        if self.record_sample(node, time, round_trip) {
            self.agree(map);
            // A node that has no cluster time yet adopts that of a peer, which has sampled more nodes.
            for clock in WallClock::ALL {
                if let (None, Some(agreed_ms)) = (clock.cluster_ms(), time.cluster_ms(clock)) {
                    clock.set_cluster_origin(cluster_clock::origin_ms(agreed_ms));
                }
            }
        }
        let skew_ms = time.local_ms(WallClock::Steady).abs_diff(WallClock::Steady.local_ms());
        if WallClock::Steady.cluster_ms().is_some() || skew_ms <= UNCONFIRMED_SKEW_MS_MAX {
            return Ok(());
        }
        Err(ClockSkew { seconds: skew_ms / 1000 })
    }

    /// Sets the cluster's time to that of a majority of group 0's voters, if their samples agree.
    pub(crate) fn agree(&self, map: &ClusterMap) {
        let samples = self.lock();
        let voters = metadata_voters(map);
        for clock in WallClock::ALL {
            let own_ms = own_origin_ms(clock);
            let sampled = |voter: &NodeId| samples.get(voter).map(|sample| sample.origins_ms[clock as usize]);
            let origins = voters.iter().filter_map(|id| if *id == self.me { Some(own_ms) } else { sampled(id) });
            if let Some(origin_ms) = majority_origin(origins.collect(), voters.len()) {
                clock.set_cluster_origin(origin_ms);
            }
        }
    }

    /// Forgets the samples of all peers but those that `keep` accepts.
    pub(crate) fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.lock().retain(|node, _| keep(*node));
    }

    /// Returns whether the sample was used. A slow response is imprecise, so it is used only if there is no other.
    fn record_sample(&self, node: NodeId, time: ClockReading, round_trip: Duration) -> bool {
        let mut samples = self.lock();
        let is_used = round_trip <= ROUND_TRIP_MAX || !samples.contains_key(&node);
        if is_used {
            let origins_ms = WallClock::ALL.map(|clock| cluster_clock::origin_ms(time.local_ms(clock)));
            samples.insert(node, ClockSample { origins_ms, round_trip });
        }
        is_used
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, ClockSample>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the clock metrics.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let samples = self.lock();
        let round_trips = samples.iter().map(|(node, sample)| ([node], sample.round_trip.as_secs_f64()));
        page.family(&catalog::PEER_ROUND_TRIP_SECONDS, round_trips)?;
        let own_ms = own_origin_ms(WallClock::System);
        let offset_secs =
            |sample: &ClockSample| sample.origins_ms[WallClock::System as usize].saturating_sub(own_ms) as f64 / 1000.0;
        page.family(
            &catalog::PEER_CLOCK_OFFSET_SECONDS,
            samples.iter().map(|(node, sample)| ([node], offset_secs(sample))),
        )
    }
}

/// Returns the voters of group 0.
#[must_use]
pub fn metadata_voters(map: &ClusterMap) -> Vec<NodeId> {
    map.group(GroupId::METADATA).map(|group| group.configuration().voters().collect()).unwrap_or_default()
}

fn own_origin_ms(clock: WallClock) -> i64 {
    cluster_clock::origin_ms(clock.local_ms())
}

/// Returns the clock origin on which a majority of the nodes agree, if there is one.
fn majority_origin(mut origins_ms: Vec<i64>, nodes_count: usize) -> Option<i64> {
    origins_ms.sort_unstable();
    let spread_ms = |majority: &[i64]| majority[0].abs_diff(majority[majority.len() - 1]);
    let closest = origins_ms.windows(nodes_count / 2 + 1).min_by_key(|majority| spread_ms(majority))?;
    (spread_ms(closest) <= SKEW_MS_MAX).then(|| closest[closest.len() / 2])
}

/// Maximum clock difference that is tolerated without a majority. Records may then expire this much too early.
const UNCONFIRMED_SKEW_MS_MAX: u64 = 60_000;
const ROUND_TRIP_MAX: Duration = Duration::from_millis(SKEW_MS_MAX / 2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_needs_a_majority() {
        assert_eq!(majority_origin(vec![900_000, 10, 20], 3), Some(20));
        assert_eq!(majority_origin(vec![i64::MIN, 10, 20], 3), Some(20));
        assert_eq!(majority_origin(vec![10, 900_000], 3), None, "one against one");
        assert_eq!(majority_origin(vec![10, 20], 5), None, "two of five");
        assert_eq!(majority_origin(vec![10, 20, 30, 900_000, 900_001], 5), Some(20));
    }
}
