//! What the clocks of the other nodes say, and how far away those are. This node goes by the time that most of them agree on
//! ([`engine::driver::wall`]).

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use engine::driver::wall::{self, APART_MS_MAX};
use serde::{Deserialize, Serialize};

use super::membership::NodeId;

/// What each said last. One that is away is taken to go on as it did.
#[derive(Debug)]
pub(crate) struct Clocks {
    nodes_count: usize,
    heard: Mutex<BTreeMap<NodeId, Heard>>,
}

/// What a node says of the time, in milliseconds since the Unix epoch.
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
    /// Here and now.
    #[must_use]
    pub(crate) fn now() -> Self {
        Self { machine_ms: wall::machine_ms(), agreed_ms: wall::agreed_ms() }
    }
}

impl Clocks {
    /// Of so many nodes, this one included.
    #[must_use]
    pub(crate) fn of(nodes_count: usize) -> Self {
        Self { nodes_count, heard: Mutex::default() }
    }

    /// A node has just answered, so long after it was asked.
    ///
    /// # Errors
    /// When one of the two clocks is far off, and nobody can tell which: then the two must not make a majority.
    pub(super) fn hear(&self, node: NodeId, time: Time, round_trip: Duration) -> Result<(), String> {
        self.note(node, time, round_trip);
        let apart_ms = time.machine_ms.abs_diff(wall::machine_ms());
        if wall::agreed_ms().is_some() || apart_ms <= DISPUTED_MS_MAX {
            return Ok(());
        }
        Err(format!(
            "its clock and this one are {} s apart, and no majority says which is right. The wrong one could expire records: set it, or bring \
             up the other nodes",
            apart_ms / 1000
        ))
    }

    fn note(&self, node: NodeId, time: Time, round_trip: Duration) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody knows how old a late answer is, but it is better than none.
        if round_trip > ROUND_TRIP_MAX && heard.contains_key(&node) {
            return;
        }
        heard.insert(node, Heard { origin_ms: wall::origin_ms(time.machine_ms), round_trip });
        let origins: Vec<_> = heard.values().map(|heard| heard.origin_ms).chain([own_origin_ms()]).collect();
        // Who has just begun takes the word of one who has heard more nodes.
        let hearsay = time.agreed_ms.filter(|_| wall::agreed_ms().is_none()).map(wall::origin_ms);
        of_most(origins, self.nodes_count).or(hearsay).into_iter().for_each(wall::agree_on);
    }

    /// Adds them to the page of `/metrics`.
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

/// What more than half of all clocks say, if there is such a thing.
fn of_most(mut origins_ms: Vec<i64>, nodes_count: usize) -> Option<i64> {
    origins_ms.sort_unstable();
    let spread_ms = |most: &[i64]| most[0].abs_diff(most[most.len() - 1]);
    let closest = origins_ms.windows(nodes_count / 2 + 1).min_by_key(|most| spread_ms(most))?;
    (spread_ms(closest) <= APART_MS_MAX).then(|| closest[closest.len() / 2])
}

/// By so much records may expire early where no two clocks agree.
const DISPUTED_MS_MAX: u64 = 60_000;
const ROUND_TRIP_MAX: Duration = Duration::from_millis(APART_MS_MAX / 2);

type Row = (&'static str, &'static str, fn(&Heard) -> f64);

const ROWS: [Row; 2] = [
    ("millrace_peer_round_trip_seconds", "How long another node took to answer the last greeting.", |heard| {
        heard.round_trip.as_secs_f64()
    }),
    ("millrace_peer_clock_ahead_seconds", "What the clock of its machine is ahead of this one's.", |heard| {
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
