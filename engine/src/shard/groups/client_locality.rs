//! Client locality: tracks which node a group's clients connect to.
//!
//! That node is the preferred leader. Its clients avoid a forwarding round trip and are unaffected when another node
//! fails. Requests through a node that cannot lead the group count for a voter in the same zone.

use std::collections::BTreeMap;

use model::NodeId;

use crate::event::{HOME_NODE, Op};

/// Request counts of one group, kept while this node leads the group.
#[derive(Debug, Default)]
pub(crate) struct ClientLocality {
    /// Requests in the current window, by the node that received them from the client.
    counts: BTreeMap<NodeId, u64>,
    window_start_us: u64,
    last_busy_us: u64,
    preferred: Option<NodeId>,
}

impl ClientLocality {
    /// Counts a request that arrived through the given node.
    pub(crate) fn record_request(&mut self, through: NodeId) {
        *self.counts.entry(through).or_default() += 1;
    }

    /// Returns the preferred leader: the voter that is `nearest` to at least three quarters of the requests. Returns
    /// [`HOME_NODE`] if no voter is or the group has been idle for a while, and `None` during the first window.
    pub(crate) fn preferred_leader(&mut self, now_us: u64, nearest: impl Fn(NodeId) -> NodeId) -> Option<NodeId> {
        if self.window_start_us == 0 {
            self.window_start_us = now_us;
        }
        if now_us - self.window_start_us >= WINDOW_US {
            self.window_start_us = now_us;
            let mut counts = BTreeMap::<NodeId, u64>::new();
            for (through, count) in std::mem::take(&mut self.counts) {
                *counts.entry(nearest(through)).or_default() += count;
            }
            let total: u64 = counts.values().sum();
            if let Some((busiest, count)) =
                counts.into_iter().max_by_key(|(_, count)| *count).filter(|_| total >= WINDOW_REQUESTS_MIN)
            {
                self.preferred = Some(if 4 * count >= 3 * total { busiest } else { HOME_NODE });
                self.last_busy_us = now_us;
            } else if self.preferred.is_none() || now_us - self.last_busy_us >= IDLE_US {
                self.preferred = Some(HOME_NODE);
            }
        }
        self.preferred
    }
}

/// Returns true if a request counts towards moving its group to the client's node.
///
/// Requests of readers that may only be waiting do not count. Such readers all send their requests again after every
/// leader change, reconnect or long-poll timeout, which would look like a burst of load and move the group again.
/// Transaction markers do not count either, because they come from a coordinator, and neither do the agents' requests.
pub(crate) const fn counts_as_load(op: &Op) -> bool {
    if let Op::Coordinator { request, .. } = op {
        return request.counts_as_load();
    }
    let opens_tailing_read = matches!(op, Op::Read(read) if read.may_follow && !read.is_continuation);
    let reads_all_groups = matches!(op, Op::ListGroupStreams { .. } | Op::QueryGroup { .. });
    !opens_tailing_read
        && !reads_all_groups
        && !matches!(op, Op::Follow(_) | Op::Consumer(_) | Op::Backup(_) | Op::Producers(_) | Op::Cluster(_))
}

/// The length of the counting window.
const WINDOW_US: u64 = 2_000_000;
/// The minimum number of requests in a window that justifies moving the group.
const WINDOW_REQUESTS_MIN: u64 = 20;
/// The idle time after which a group returns to its home node.
const IDLE_US: u64 = 30_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: NodeId = HOME_NODE;
    const OTHER: NodeId = NodeId(2);

    /// Returns the preferred leader after a window with the given request counts.
    fn run_window(
        locality: &mut ClientLocality,
        now_us: &mut u64,
        through_home: u64,
        through_other: u64,
    ) -> Option<NodeId> {
        (0..through_home).for_each(|_| locality.record_request(HOME));
        (0..through_other).for_each(|_| locality.record_request(OTHER));
        *now_us += WINDOW_US;
        locality.preferred_leader(*now_us, |node| node)
    }

    #[test]
    fn leadership_follows_clients_and_returns_home_when_idle() {
        let mut locality = ClientLocality::default();
        let mut now_us = 1;
        assert_eq!(locality.preferred_leader(now_us, |node| node), None, "the first window has not ended");
        assert_eq!(run_window(&mut locality, &mut now_us, 10, 90), Some(OTHER));
        assert_eq!(run_window(&mut locality, &mut now_us, 0, 0), Some(OTHER), "a pause");
        assert_eq!(run_window(&mut locality, &mut now_us, 50, 50), Some(HOME), "no node dominates");
        assert_eq!(run_window(&mut locality, &mut now_us, 0, 100), Some(OTHER));
        now_us += IDLE_US;
        assert_eq!(run_window(&mut locality, &mut now_us, 0, 1), Some(HOME), "one request is below the threshold");
    }

    #[test]
    fn requests_through_several_nodes_add_up_for_their_nearest_voter() {
        let mut locality = ClientLocality::default();
        assert_eq!(locality.preferred_leader(1, |_| OTHER), None);
        (0..90).for_each(|number| locality.record_request(NodeId(5 + number % 3)));
        assert_eq!(locality.preferred_leader(1 + WINDOW_US, |_| OTHER), Some(OTHER));
    }
}
