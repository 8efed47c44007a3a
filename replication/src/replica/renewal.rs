//! Renewals: the lightweight heartbeats of idle groups, as in Redpanda.
//!
//! A leader sends a renewal instead of a heartbeat to a follower that has every entry and knows the commit index.
//! Nothing waits for a renewal, so the transport may coalesce those of a node, and the recipient may process them at
//! its next tick. A follower therefore does not respond to each renewal. It responds once per heartbeat interval, for
//! as long as it receives messages from its leader.
//!
//! A renewal names the term, the commit index and both replicas, and extends a timer only if all are current. It
//! never confirms a ReadIndex round. A leader returns to heartbeats when anything changes or a response is missing. See
//! docs/contributors/design/replication.md#idle-groups.

use model::NodeId;
use raft::{ProgressState, StateRole};

use super::{HEARTBEAT_TICKS, Replica, TICK_US};
use crate::membership::MemberId;
use crate::message::{MemberIds, Message, MessageKind};

/// A message that only restarts a timer of its recipient: a follower's election timer, or a leader's CheckQuorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewal {
    /// The role of the sender.
    pub kind: RenewalKind,
    /// See [`Message::ids`].
    pub ids: Option<MemberIds>,
    /// The sender's term.
    pub term: u64,
    /// The sender's commit index.
    pub commit: u64,
}

/// The direction of a [`Renewal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalKind {
    /// The sender leads the group. Its last entry is committed, and is of its own term.
    Request {
        /// The highest index that no replica needs any more.
        min_match_index: u64,
    },
    /// The sender follows the recipient.
    Response,
}

/// The result of [`Replica::renew`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// The renewal has restarted a timer. The replica has no new output.
    Accepted,
    /// The renewal is outdated, or is for another replica.
    Ignored,
    /// The replica is not in the state that the leader expects. Pass this equivalent heartbeat to [`Replica::step`].
    Heartbeat(Message),
}

impl Replica {
    /// Processes a renewal that reached this node at `arrived_us`, which may be up to a heartbeat interval ago.
    pub fn renew(&mut self, arrived_us: u64, from: NodeId, renewal: &Renewal) -> RenewalOutcome {
        let is_outdated = renewal.term == self.term() && renewal.commit < self.node.raft.raft_log.committed;
        if self.is_silent() || is_outdated {
            return RenewalOutcome::Ignored;
        }
        let Ok(Some(sender)) = self.admit_sender(arrived_us, from, renewal.ids) else { return RenewalOutcome::Ignored };
        match renewal.kind {
            RenewalKind::Request { min_match_index } => self.on_request(arrived_us, sender, renewal, min_match_index),
            RenewalKind::Response => self.on_response(arrived_us, sender, renewal),
        }
    }

    /// Sends a renewal to each idle follower of this leader, and a heartbeat to the others.
    pub(super) fn send_heartbeats(&mut self, now_us: u64) {
        let members = self.configuration().members.iter().map(|member| member.id);
        let (idle, busy): (Vec<_>, Vec<_>) =
            members.filter(|id| *id != self.state.id).partition(|id| self.is_idle_follower(now_us, *id));
        if !busy.is_empty() {
            let first = self.node.raft.msgs.len();
            self.node.ping();
            let mut heartbeats = self.node.raft.msgs.split_off(first);
            heartbeats.retain(|heartbeat| !idle.contains(&MemberId(heartbeat.to)));
            self.node.raft.msgs.append(&mut heartbeats);
        }
        for id in idle {
            self.enqueue_renewal(id, RenewalKind::Request { min_match_index: self.min_match_index });
        }
    }

    /// Returns when [`Replica::respond_to_leader`] is due, if this replica has a leader.
    pub(super) fn response_deadline_us(&self) -> Option<u64> {
        self.followed_leader().map(|_| self.next_response_us)
    }

    /// Sends a follower's periodic response if it is due, unless the leader has missed a heartbeat.
    pub(super) fn respond_to_leader(&mut self, now_us: u64) {
        if now_us < self.next_response_us {
            return;
        }
        self.next_response_us = (now_us / HEARTBEAT_US + 1) * HEARTBEAT_US;
        if let Some(leader) = self.followed_leader()
            && self.node.raft.election_elapsed < 2 * HEARTBEAT_TICKS
            && !self.is_writing_term()
        {
            self.enqueue_renewal(leader, RenewalKind::Response);
        }
    }

    fn on_request(&mut self, now_us: u64, sender: MemberId, renewal: &Renewal, min_match_index: u64) -> RenewalOutcome {
        let Renewal { ids, term, commit, .. } = *renewal;
        let empty = Message::new(MessageKind::Heartbeat, term);
        let heartbeat = Message { ids, commit, index_term: term, commit_term: min_match_index, ..empty };
        if self.followed_leader() != Some(sender) || !self.is_current(renewal) {
            return RenewalOutcome::Heartbeat(heartbeat);
        }
        self.advance_election_timer(now_us);
        self.election_timeout.on_message(now_us, &heartbeat);
        self.reset_election_timeout();
        self.node.raft.election_elapsed = 0;
        self.min_match_index = min_match_index;
        RenewalOutcome::Accepted
    }

    fn on_response(&mut self, now_us: u64, sender: MemberId, renewal: &Renewal) -> RenewalOutcome {
        if !self.is_within(sender, now_us, RESPONSE_AGE_US_MAX) {
            // A leader that has stepped down for lack of responses learns here that they were only late.
            self.election_timeout.on_message(now_us, &Message::new(MessageKind::HeartbeatResponse, renewal.term));
            self.reset_election_timeout();
        }
        // Acknowledgements take another path than renewals. A leader that gets none cannot commit, and must step down.
        let owes_acknowledgement = self.matched(sender) < self.last_index() || self.node.raft.pending_read_count() > 0;
        if !self.is_leader() || !self.is_current(renewal) || owes_acknowledgement {
            return RenewalOutcome::Ignored;
        }
        let Some(progress) = self.node.raft.mut_prs().get_mut(sender.0) else { return RenewalOutcome::Ignored };
        progress.recent_active = true;
        self.record_progress(now_us, sender);
        RenewalOutcome::Accepted
    }

    fn is_current(&self, renewal: &Renewal) -> bool {
        renewal.term == self.term() && renewal.commit == self.node.raft.raft_log.committed
    }

    fn followed_leader(&self) -> Option<MemberId> {
        let raft = &self.node.raft;
        (raft.state == StateRole::Follower && raft.leader_id != raft::INVALID_ID).then_some(MemberId(raft.leader_id))
    }

    /// Returns whether this replica leads, and a heartbeat would give the follower nothing new and need no response.
    fn is_idle_follower(&self, now_us: u64, id: MemberId) -> bool {
        let raft = &self.node.raft;
        let last_index = self.last_index();
        let is_up_to_date = raft.prs().get(id.0).is_some_and(|progress| {
            progress.state == ProgressState::Replicate && progress.matched.min(progress.committed_index) == last_index
        });
        self.is_leader()
            && is_up_to_date
            && raft.raft_log.committed == last_index
            && raft.pending_read_count() == 0
            && self.heartbeat_commit_term(id, last_index) == raft.term
            && self.is_within(id, now_us, RESPONSE_AGE_US_MAX)
    }

    fn enqueue_renewal(&mut self, to: MemberId, kind: RenewalKind) {
        let Some((node, ids)) = self.address_of(to) else { return };
        let renewal = Renewal { kind, ids, term: self.term(), commit: self.node.raft.raft_log.committed };
        self.renewals.push_back((node, renewal));
    }
}

/// The interval between two heartbeats or renewals, in microseconds.
pub const HEARTBEAT_US: u64 = HEARTBEAT_TICKS as u64 * TICK_US;
/// The age of a follower's last response beyond which it gets heartbeats. It is less than two heartbeat intervals.
const RESPONSE_AGE_US_MAX: u64 = 200_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::MemberState;
    use crate::membership::tests::store;
    use crate::replica::tests::descriptor;
    use crate::{Output, RecoveredRaftState, ReplicaConfig};

    /// Two of three replicas. The first one leads.
    struct Pair {
        replicas: [Replica; 2],
        now_us: u64,
        heartbeats_count: usize,
        /// The last renewal that each replica has sent.
        renewals: [Option<Renewal>; 2],
        is_cut: bool,
        /// True if only renewals reach the leader.
        drops_acknowledgements: bool,
    }

    impl Pair {
        fn idle() -> Self {
            let nodes = [1, 2, 3].map(NodeId);
            let replicas = [1, 2].map(|node| {
                let state = MemberState::of_initial_member(NodeId(node), &nodes);
                Replica::new(&ReplicaConfig::new(store(node)), state, RecoveredRaftState::default())
            });
            let mut pair = Self {
                replicas,
                now_us: 0,
                heartbeats_count: 0,
                renewals: [None; 2],
                is_cut: false,
                drops_acknowledgements: false,
            };
            pair.replicas[0].campaign();
            pair.run(1_000);
            pair.heartbeats_count = 0;
            pair
        }

        fn run(&mut self, duration_ms: u64) {
            for _ in 0..duration_ms * 1_000 / TICK_US {
                self.now_us += TICK_US;
                for replica in &mut self.replicas {
                    replica.tick(self.now_us);
                }
                while self.execute_output(0) || self.execute_output(1) {}
            }
        }

        fn execute_output(&mut self, at: usize) -> bool {
            let from = NodeId(at as u64 + 1);
            let Some(output) = self.replicas[at].poll() else { return false };
            match output {
                Output::Send(to, _) | Output::Renew(to, _) if self.is_cut || to == NodeId(3) => {}
                Output::Send(..) if at == 1 && self.drops_acknowledgements => {}
                Output::Send(_, message) => {
                    self.heartbeats_count += usize::from(message.kind == MessageKind::Heartbeat);
                    self.replicas[1 - at].step(self.now_us, from, message).expect("the message is valid");
                }
                Output::Renew(_, renewal) => {
                    self.renewals[at] = Some(renewal);
                    self.replicas[1 - at].renew(self.now_us, from, &renewal);
                }
                Output::Persist(persist) => self.replicas[at].on_persisted(persist.number),
                Output::Committed(index) => self.replicas[at].on_applied(index),
                Output::LeadershipConfirmed(_) | Output::SnapshotNeeded(_) => {}
            }
            true
        }
    }

    #[test]
    fn renewals_alone_keep_an_idle_leader_and_its_follower_in_sync() {
        let mut pair = Pair::idle();
        pair.run(5_000);
        assert_eq!(pair.heartbeats_count, 0);
        assert_eq!(pair.replicas[1].leader(), Some(NodeId(1)));
        assert_eq!(pair.replicas[0].in_sync(pair.now_us).count(), 2);
    }

    #[test]
    fn a_leader_that_gets_renewals_but_no_acknowledgements_steps_down() {
        let mut pair = Pair::idle();
        pair.drops_acknowledgements = true;
        pair.replicas[0].propose(descriptor(1)).expect("the first replica leads");
        pair.run(1_000);
        assert!(!pair.replicas[0].is_leader());
    }

    #[test]
    fn a_replayed_renewal_does_not_cover_a_later_commit_index_or_another_replica() {
        let mut pair = Pair::idle();
        let earlier = pair.renewals.map(|renewal| renewal.expect("both replicas renew"));
        pair.replicas[0].propose(descriptor(1)).expect("the first replica leads");
        pair.run(500);
        for (at, from) in [(0, 1), (1, 0)] {
            let replica = &mut pair.replicas[at];
            let node = NodeId(from as u64 + 1);
            let current = pair.renewals[from].expect("both replicas renew");
            let ids = Some(MemberIds { from: MemberId::of_initial_member(node), to: MemberId(77) });
            assert_eq!(replica.renew(pair.now_us, node, &earlier[from]), RenewalOutcome::Ignored);
            assert_eq!(replica.renew(pair.now_us, node, &Renewal { ids, ..current }), RenewalOutcome::Ignored);
            assert_ne!(replica.renew(pair.now_us, node, &Renewal { term: 9, ..current }), RenewalOutcome::Accepted);
            assert_eq!(replica.renew(pair.now_us, node, &current), RenewalOutcome::Accepted);
        }
    }

    #[test]
    fn a_renewal_beyond_the_followers_log_reveals_lost_state() {
        let mut pair = Pair::idle();
        let renewal = Renewal { commit: 9, ..pair.renewals[0].expect("the leader renews") };
        let follower = &mut pair.replicas[1];
        let RenewalOutcome::Heartbeat(heartbeat) = follower.renew(pair.now_us, NodeId(1), &renewal) else {
            panic!("the renewal must be validated as a heartbeat");
        };
        follower.step(pair.now_us, NodeId(1), heartbeat).expect("the heartbeat is valid");
        assert!(follower.has_detected_lost_state());
    }

    #[test]
    fn a_lost_read_index_round_is_repeated_with_a_heartbeat() {
        let mut pair = Pair::idle();
        pair.replicas[0].read_index(1);
        while pair.replicas[0].poll().is_some() {}
        pair.run(125);
        assert_eq!(pair.heartbeats_count, 1);
        assert_eq!(pair.replicas[0].node.raft.pending_read_count(), 0);
    }

    #[test]
    fn both_timers_expire_without_renewals_and_a_late_response_raises_the_timeout() {
        let mut pair = Pair::idle();
        pair.is_cut = true;
        pair.run(775);
        assert_eq!(pair.replicas.each_ref().map(Replica::leader), [None, None]);
        let response = pair.renewals[1].expect("the follower has responded");
        pair.replicas[0].renew(pair.now_us, NodeId(2), &response);
        assert!(pair.replicas[0].has_raised_election_timeout());
    }

    #[test]
    fn the_election_timer_counts_from_the_arrival_of_a_renewal() {
        let mut pair = Pair::idle();
        let renewal = pair.renewals[0].expect("the leader renews");
        pair.replicas[1].renew(pair.now_us + TICK_US, NodeId(1), &renewal);
        pair.replicas[1].tick(pair.now_us + HEARTBEAT_US);
        assert_eq!(pair.replicas[1].node.raft.election_elapsed, HEARTBEAT_TICKS - 1);
    }
}
