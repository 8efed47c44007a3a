//! Validation of the commit index in heartbeats, and detection of lost state.
//!
//! A heartbeat has no consistency check in Raft. The leader sends a commit index that the follower has acknowledged,
//! and the follower trusts it. A follower that was started from an old backup no longer has the entries that it
//! acknowledged: its log is shorter, or holds entries of a deposed leader at those indexes.
//!
//! The leader therefore adds the term of the entry at the commit index. A follower without that entry has lost state,
//! and becomes silent. The leader omits the term for a follower to which it has sent SnapshotNeeded, because that
//! follower discards its log on purpose. Without the term, the follower commits only if its log is known to match the
//! leader's. See docs/contributors/design/peers.md#stale-directories-and-clocks.

use model::planted_bugs::planted;

use super::Replica;
use crate::membership::MemberId;
use crate::message::Message;

impl Replica {
    /// Returns whether a heartbeat has shown, since this process started, that this replica lost acknowledged entries.
    ///
    /// The replica is silent from then on, but it cannot make that durable, and the node's other replicas are suspect
    /// too. The caller must restart the node with a higher [`Store::epoch`](crate::membership::Store::epoch).
    #[must_use]
    pub const fn has_detected_lost_state(&self) -> bool {
        self.has_detected_lost_state
    }

    /// Returns the term to send with the commit index of a heartbeat, or 0 if the follower may lack that entry.
    pub(super) fn heartbeat_commit_term(&self, to: MemberId, commit: u64) -> u64 {
        if self.peers.get(&to).is_some_and(|peer| commit < peer.snapshot_index) {
            return 0;
        }
        self.node.raft.raft_log.term(commit).unwrap_or(0)
    }

    /// Returns the index that this follower may commit on a heartbeat, or `None` if the heartbeat reveals lost state.
    pub(super) fn checked_commit(&self, heartbeat: &Message) -> Option<u64> {
        let log = &self.node.raft.raft_log;
        let clamped = heartbeat.commit.min(log.last_index());
        let has_no_effect = heartbeat.term < self.term() || heartbeat.commit <= log.committed;
        if planted!(has_no_effect, HeartbeatCommitClamped => true) {
            Some(clamped)
        } else if heartbeat.index_term > 0 {
            log.match_term(heartbeat.commit, heartbeat.index_term).then_some(heartbeat.commit)
        } else {
            // A log that ends with an entry of the leader's term is a prefix of the leader's log.
            Some(if log.last_term() == heartbeat.term { clamped } else { log.committed })
        }
    }

    /// Makes the replica silent, after a heartbeat has revealed lost state.
    pub(super) fn fall_silent(&mut self) {
        self.has_detected_lost_state = true;
        self.step_down();
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;

    use crate::replica::tests::{drain, initial_member};
    use crate::{EntryHeader, HardState, Message, MessageKind, RecoveredRaftState, Replica};

    const LEADER: NodeId = NodeId(2);

    /// A follower that has committed entry 1 and holds the uncommitted entries 2 to 4, all of term 1.
    fn follower() -> Replica {
        let entries = (2..=4).map(|index| EntryHeader { term: 1, index, descriptor: None }).collect();
        let hard_state = HardState { term: 1, vote: 1, commit: 1 };
        initial_member(
            3,
            RecoveredRaftState { hard_state, applied_index: 1, applied_term: 1, entries, is_partial: false },
        )
    }

    /// Returns the follower's commit index after a heartbeat, and whether the follower detected lost state.
    fn after_heartbeat(term: u64, commit: u64, index_term: u64) -> (u64, bool) {
        let mut replica = follower();
        let heartbeat = Message { commit, index_term, ..Message::new(MessageKind::Heartbeat, term) };
        replica.step(1, LEADER, heartbeat).expect("the heartbeat is valid");
        assert_eq!(replica.is_silent(), replica.has_detected_lost_state());
        (replica.hard_state().commit, replica.has_detected_lost_state())
    }

    #[test]
    fn a_heartbeat_commits_an_entry_whose_term_matches() {
        assert_eq!(after_heartbeat(2, 3, 1), (3, false));
    }

    #[test]
    fn a_commit_index_beyond_the_log_or_on_another_entry_reveals_lost_state() {
        assert_eq!(after_heartbeat(2, 9, 2), (1, true));
        assert_eq!(after_heartbeat(2, 3, 2), (1, true));
    }

    #[test]
    fn a_heartbeat_without_a_term_commits_only_a_log_that_ends_in_the_leaders_term() {
        assert_eq!(after_heartbeat(2, 9, 0), (1, false));
        assert_eq!(after_heartbeat(2, 3, 0), (1, false));
        assert_eq!(after_heartbeat(1, 3, 0), (3, false));
    }

    #[test]
    fn a_replica_that_lost_state_does_not_vote_even_after_a_snapshot() {
        let mut replica = follower();
        let heartbeat = Message { commit: 9, index_term: 2, ..Message::new(MessageKind::Heartbeat, 2) };
        replica.step(1, LEADER, heartbeat).expect("the heartbeat is valid");
        drain(&mut replica);
        let mut replica = replica.after_snapshot(5, 1);
        let request = Message { index: 9, index_term: 2, ..Message::new(MessageKind::RequestVote, 3) };
        replica.step(2, NodeId(3), request).expect("the request is valid");
        assert_eq!(drain(&mut replica), []);
        assert!(replica.has_detected_lost_state());
    }

    #[test]
    fn the_leader_omits_the_term_for_a_follower_that_needs_a_snapshot() {
        let mut leader = follower();
        leader.campaign();
        let respond = |leader: &mut Replica, from, kind, index| {
            drain(leader);
            leader.step(1, NodeId(from), Message { index, ..Message::new(kind, 2) }).expect("valid");
            drain(leader);
        };
        respond(&mut leader, 2, MessageKind::PreVoteResponse, 0);
        respond(&mut leader, 2, MessageKind::RequestVoteResponse, 0);
        respond(&mut leader, 2, MessageKind::AppendEntriesResponse, 5);
        respond(&mut leader, 3, MessageKind::AppendEntriesResponse, 4);
        let heartbeats = |leader: &mut Replica, number| {
            leader.read_index(number);
            let heartbeats = drain(leader).into_iter().map(|(_, message)| message);
            let heartbeats = heartbeats.filter(|message| message.kind == MessageKind::Heartbeat);
            let mut commits: Vec<_> = heartbeats.map(|message| (message.commit, message.index_term)).collect();
            commits.sort_unstable();
            commits
        };
        assert_eq!(heartbeats(&mut leader, 1), [(4, 1), (5, 2)]);
        leader.force_snapshot(NodeId(3));
        assert_eq!(heartbeats(&mut leader, 2), [(4, 0), (5, 2)]);
    }
}
