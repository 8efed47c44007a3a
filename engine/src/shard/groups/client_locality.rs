//! Client locality: tracks which node a group's clients connect to.
//!
//! That node is the preferred leader. Its clients avoid a forwarding round trip and are unaffected when another node
//! fails. Requests through a node that cannot lead the group count for a voter in the same zone.
//!
//! A move pauses the group's writes and repeats records to named consumers, so it must not follow every short stream.
//! The leader therefore keeps a score, like a leaky bucket. The score of a voter rises slowly while most requests
//! arrive through it, and falls four times as fast otherwise. The voter is preferred from the time that its score is
//! full until it is empty. This hysteresis takes two minutes to attract a group, and 30 s to release it.

use std::collections::BTreeMap;

use model::NodeId;

use crate::event::{HOME_NODE, Op};

/// Request counts of one group, kept while this node leads the group.
#[derive(Debug, Default)]
pub(crate) struct ClientLocality {
    /// Requests in the current window, by the node that received them from the client.
    counts: BTreeMap<NodeId, u64>,
    window_start_us: u64,
    /// The voter that has the score. Only one voter can have most of the requests, so one score is enough.
    candidate: Option<NodeId>,
    /// At most [`SCORE_MAX`].
    score: u32,
    /// The candidate or [`HOME_NODE`], or `None` during the first window.
    preferred: Option<NodeId>,
}

impl ClientLocality {
    /// Counts a request that arrived through the given node.
    pub(crate) fn record_request(&mut self, through: NodeId) {
        *self.counts.entry(through).or_default() += 1;
    }

    /// Returns the preferred leader: the voter that has long been `nearest` to at least three quarters of the requests.
    /// Returns [`HOME_NODE`] if there is none, and `None` during the first window. `leader` is this node.
    pub(crate) fn preferred_leader(
        &mut self,
        now_us: u64,
        leader: NodeId,
        nearest: impl Fn(NodeId) -> NodeId,
    ) -> Option<NodeId> {
        if self.window_start_us == 0 {
            self.window_start_us = now_us;
        }
        if now_us - self.window_start_us >= WINDOW_US {
            self.window_start_us = now_us;
            let busiest = busiest_voter(std::mem::take(&mut self.counts), nearest);
            self.score_window(busiest, leader);
        }
        self.preferred
    }

    fn score_window(&mut self, busiest: Option<NodeId>, leader: NodeId) {
        if self.preferred.is_none() && busiest == Some(leader) {
            // A new leader does not know the score that brought the group here, and must not send it straight back.
            self.candidate = busiest;
            self.score = SCORE_MAX;
        } else if busiest.is_some() && busiest == self.candidate {
            self.score = (self.score + 1).min(SCORE_MAX);
        } else if self.score > MISS_PENALTY {
            self.score -= MISS_PENALTY;
        } else {
            self.candidate = busiest;
            self.score = u32::from(busiest.is_some());
            self.preferred = Some(HOME_NODE);
        }
        if self.score == SCORE_MAX {
            self.preferred = self.candidate;
        }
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

/// Returns the voter that is `nearest` to three quarters of a busy window's requests, unless that is the group's home.
fn busiest_voter(counts: BTreeMap<NodeId, u64>, nearest: impl Fn(NodeId) -> NodeId) -> Option<NodeId> {
    let total: u64 = counts.values().sum();
    if total < WINDOW_REQUESTS_MIN {
        return None;
    }
    let mut by_voter = BTreeMap::<NodeId, u64>::new();
    for (through, count) in counts {
        *by_voter.entry(nearest(through)).or_default() += count;
    }
    by_voter.into_iter().find(|(voter, count)| *voter != HOME_NODE && 4 * *count >= 3 * total).map(|(voter, _)| voter)
}

/// The length of the counting window.
pub(crate) const WINDOW_US: u64 = 2_000_000;
/// The minimum number of requests in a window that raises a score.
const WINDOW_REQUESTS_MIN: u64 = 20;
/// The score at which a voter attracts the group. It gains one in each window in which it is the busiest.
pub(crate) const SCORE_MAX: u32 = 60;
/// The score that the candidate loses in any other window.
const MISS_PENALTY: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: NodeId = NodeId(1);
    const SECOND: NodeId = NodeId(2);
    const THIRD: NodeId = NodeId(3);
    const STREAM_REQUESTS_PER_WINDOW: u64 = 40;

    /// A group that moves to its preferred leader at once. Each leader starts without counts, as in a shard.
    struct MovingGroup {
        locality: ClientLocality,
        leader: NodeId,
        now_us: u64,
        moves_count: u64,
    }

    impl MovingGroup {
        fn led_by(leader: NodeId) -> Self {
            let locality = ClientLocality { window_start_us: 1, ..ClientLocality::default() };
            Self { locality, leader, now_us: 1, moves_count: 0 }
        }

        fn receive(&mut self, through: NodeId, count: u64) {
            *self.locality.counts.entry(through).or_default() += count;
        }

        fn end_window(&mut self) {
            self.now_us += WINDOW_US;
            let nearest = |node: NodeId| if node == HOME { HOME_NODE } else { node };
            let preferred = self.locality.preferred_leader(self.now_us, self.leader, nearest);
            let next = preferred.filter(|node| *node != HOME_NODE).unwrap_or(HOME);
            if next != self.leader {
                *self = Self { moves_count: self.moves_count + 1, ..Self::led_by(next) };
            }
        }

        /// Returns the leader after `seconds` in which each window has the given requests.
        fn run(&mut self, seconds: u64, requests: &[(NodeId, u64)]) -> NodeId {
            for _ in 0..windows_in(seconds) {
                for (through, count) in requests {
                    self.receive(*through, *count);
                }
                self.end_window();
            }
            self.leader
        }
    }

    /// A linear congruential generator, with Knuth's constants.
    struct Random(u64);

    impl Random {
        fn below(&mut self, limit: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % limit
        }

        fn node(&mut self) -> NodeId {
            NodeId(1 + self.below(3))
        }
    }

    const fn windows_in(seconds: u64) -> u64 {
        seconds * 1_000_000 / WINDOW_US
    }

    /// Returns the moves in ten minutes. Each writer starts one stream after another, in a random group and through a
    /// random node.
    fn count_moves(groups_count: u64, writers_count: u64, stream_seconds: u64) -> u64 {
        let mut random = Random(1);
        let mut groups: BTreeMap<u64, MovingGroup> =
            (0..groups_count).map(|id| (id, MovingGroup::led_by(HOME))).collect();
        let mut streams = BTreeMap::<u64, (u64, NodeId)>::new();
        for window in 0..windows_in(600) {
            for writer in 0..writers_count {
                if window == 0 || (window + writer).is_multiple_of(windows_in(stream_seconds)) {
                    streams.insert(writer, (random.below(groups_count), random.node()));
                }
            }
            for (id, through) in streams.values() {
                groups.get_mut(id).expect("the group exists").receive(*through, STREAM_REQUESTS_PER_WINDOW);
            }
            groups.values_mut().for_each(MovingGroup::end_window);
        }
        groups.values().map(|group| group.moves_count).sum()
    }

    #[test]
    fn steady_client_attracts_the_group_after_two_minutes_and_keeps_it_until_idle() {
        let mut group = MovingGroup::led_by(HOME);
        let requests = [(HOME, 10), (SECOND, 90)];
        assert_eq!(group.run(118, &requests), HOME);
        assert_eq!(group.run(2, &requests), SECOND);
        assert_eq!(group.run(600, &requests), SECOND);
        assert_eq!(group.run(28, &[]), SECOND);
        assert_eq!(group.run(2, &[]), HOME);
        assert_eq!(group.moves_count, 2);
    }

    #[test]
    fn steady_client_with_short_pauses_moves_the_group_once() {
        let mut group = MovingGroup::led_by(HOME);
        for _ in 0..20 {
            group.run(60, &[(SECOND, 100)]);
            group.run(4, &[]);
        }
        assert_eq!(group.leader, SECOND);
        assert_eq!(group.moves_count, 1);
    }

    #[test]
    fn few_or_spread_requests_attract_nothing() {
        let mut group = MovingGroup::led_by(HOME);
        group.run(600, &[(SECOND, WINDOW_REQUESTS_MIN - 1)]);
        group.run(600, &[(SECOND, 70), (THIRD, 30)]);
        assert_eq!(group.moves_count, 0);
    }

    #[test]
    fn new_leader_returns_the_group_at_once_unless_it_has_the_clients() {
        assert_eq!(MovingGroup::led_by(SECOND).run(2, &[]), HOME);
        assert_eq!(MovingGroup::led_by(SECOND).run(2, &[(THIRD, 100)]), HOME);
        assert_eq!(MovingGroup::led_by(SECOND).run(2, &[(SECOND, 100)]), SECOND);
    }

    #[test]
    fn occasional_streams_do_not_keep_a_group_from_its_home() {
        let mut group = MovingGroup::led_by(SECOND);
        for _ in 0..10 {
            for through in [SECOND, THIRD, HOME] {
                group.run(2, &[(through, 100)]);
            }
        }
        assert_eq!(group.leader, HOME);
    }

    #[test]
    fn streams_of_seconds_move_no_leader() {
        for (groups_count, writers_count) in [(1, 1), (12, 3), (120, 30), (120, 120)] {
            for stream_seconds in [2, 20] {
                let moves_count = count_moves(groups_count, writers_count, stream_seconds);
                assert_eq!(moves_count, 0, "{writers_count} streams of {stream_seconds} s in {groups_count} groups");
            }
        }
    }

    /// Only a streak moves a group: several streams in a row that have the same group and node.
    #[test]
    fn streams_of_a_minute_seldom_move_a_leader() {
        for (groups_count, writers_count, moves_max) in [(12, 3, 4), (120, 30, 4), (120, 120, 30)] {
            let moves_count = count_moves(groups_count, writers_count, 60);
            assert!(moves_count <= moves_max, "{moves_count} moves, {writers_count} streams, {groups_count} groups");
        }
    }

    #[test]
    fn requests_through_several_nodes_add_up_for_their_nearest_voter() {
        let mut locality = ClientLocality::default();
        assert_eq!(locality.preferred_leader(1, SECOND, |_| SECOND), None, "the first window has not ended");
        (0..90).for_each(|number| locality.record_request(NodeId(5 + number % 3)));
        assert_eq!(locality.preferred_leader(1 + WINDOW_US, SECOND, |_| SECOND), Some(SECOND));
    }
}
