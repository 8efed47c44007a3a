//! Client locality: tracks which node a group's clients connect to.
//!
//! That node is the preferred leader. Its clients avoid a forwarding round trip and are unaffected when another node
//! fails.

use std::collections::BTreeMap;

use replication::ReplicaId;

use crate::event::Op;

/// Request counts of one group, kept while this node leads the group.
#[derive(Debug, Default)]
pub(crate) struct Askers {
    /// Requests in the current window, by the node that received them from the client.
    counts: BTreeMap<ReplicaId, u64>,
    looked_us: u64,
    busy_us: u64,
    wanted: Option<ReplicaId>,
}

impl Askers {
    /// Counts a request that arrived through the given node.
    pub(crate) fn came(&mut self, through: ReplicaId) {
        *self.counts.entry(through).or_default() += 1;
    }

    /// Returns the preferred leader: the node that receives at least three quarters of the requests. Returns `home` if
    /// no node does or the group has been idle for a while, and `None` until the first window has ended.
    pub(crate) fn wanted(&mut self, now_us: u64, home: ReplicaId) -> Option<ReplicaId> {
        if self.looked_us == 0 {
            self.looked_us = now_us;
        }
        if now_us - self.looked_us >= LOOK_US {
            self.looked_us = now_us;
            let counts = std::mem::take(&mut self.counts);
            let all: u64 = counts.values().sum();
            if let Some((most, count)) = counts.into_iter().max_by_key(|(_, count)| *count).filter(|_| all >= BUSY_MIN)
            {
                (self.wanted, self.busy_us) = (Some(if 4 * count >= 3 * all { most } else { home }), now_us);
            } else if self.wanted.is_none() || now_us - self.busy_us >= QUIET_US {
                self.wanted = Some(home);
            }
        }
        self.wanted
    }
}

/// Returns true if a request counts towards moving its group to the client's node.
///
/// Requests of readers that may only be waiting do not count. Such readers all send their requests again after every
/// leader change, reconnect or long-poll timeout, which would look like a burst of load and move the group again.
pub(crate) const fn counts_as_load(op: &Op) -> bool {
    let opens_tailing_read = matches!(op, Op::Read(read) if read.may_follow && !read.goes_on);
    !opens_tailing_read && !matches!(op, Op::Follow(_))
}

/// The length of the counting window.
const LOOK_US: u64 = 2_000_000;
/// The minimum number of requests in a window that justifies moving the group.
const BUSY_MIN: u64 = 20;
/// The idle time after which a group returns to its home node.
const QUIET_US: u64 = 30_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: ReplicaId = ReplicaId(1);
    const OTHER: ReplicaId = ReplicaId(2);

    /// Returns the preferred leader after a window with the given request counts.
    fn after(askers: &mut Askers, now_us: &mut u64, through_home: u64, through_other: u64) -> Option<ReplicaId> {
        (0..through_home).for_each(|_| askers.came(HOME));
        (0..through_other).for_each(|_| askers.came(OTHER));
        *now_us += LOOK_US;
        askers.wanted(*now_us, HOME)
    }

    #[test]
    fn a_group_goes_where_its_clients_are_and_home_when_they_are_gone() {
        let (mut askers, mut now_us) = (Askers::default(), 1);
        assert_eq!(askers.wanted(now_us, HOME), None, "the first window has not ended");
        assert_eq!(after(&mut askers, &mut now_us, 10, 90), Some(OTHER));
        assert_eq!(after(&mut askers, &mut now_us, 0, 0), Some(OTHER), "a pause");
        assert_eq!(after(&mut askers, &mut now_us, 50, 50), Some(HOME), "no node dominates");
        assert_eq!(after(&mut askers, &mut now_us, 0, 100), Some(OTHER));
        now_us += QUIET_US;
        assert_eq!(after(&mut askers, &mut now_us, 0, 1), Some(HOME), "one request is below the threshold");
    }
}
