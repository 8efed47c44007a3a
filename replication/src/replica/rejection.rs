//! Detection of delayed rejections of AppendEntries.
//!
//! While raft-rs 0.7.0 probes a follower, it accepts a rejection of an entry that the follower has acknowledged since.
//! It then lowers `nextIndex` to `matchIndex` or below, and sends entries again. That is safe, but new entries reach
//! the follower only after a heartbeat. The leader therefore ignores such a rejection of a committed entry.
//!
//! The upstream fix (<https://github.com/tikv/raft-rs/pull/557>) never lowers `nextIndex` that far, which Millrace
//! cannot adopt. A follower that installs a snapshot discards acknowledged entries, and the snapshot may end before
//! them. The leader must believe its rejections, or that follower would never catch up.

use super::Replica;
use crate::membership::MemberId;
use crate::message::Message;

impl Replica {
    /// Returns whether a response rejects a committed entry that its sender has acknowledged and cannot have discarded.
    ///
    /// A follower that has lost such an entry in another way learns that from a heartbeat, and becomes silent. No
    /// heartbeat reveals the loss of an uncommitted entry, so the leader must send that one again.
    pub(super) fn is_stale_rejection(&self, sender: MemberId, response: &Message) -> bool {
        let heartbeat_commit = || self.matched(sender).min(self.node.raft.raft_log.committed);
        response.is_rejected
            && self.is_leader()
            && response.term == self.term()
            && response.index <= heartbeat_commit()
            && self.heartbeat_commit_term(sender, heartbeat_commit()) > 0
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;

    use crate::replica::tests::{descriptor, drain, entry, initial_member};
    use crate::{HardState, Message, MessageKind, RecoveredRaftState, Replica};

    const FOLLOWER: NodeId = NodeId(2);
    const OTHER: NodeId = NodeId(3);
    const TERM: u64 = 2;

    /// Delivers a response. Returns the index of the first entry in each AppendEntries that [`FOLLOWER`] is then sent.
    fn respond(leader: &mut Replica, from: NodeId, response: Message) -> Vec<u64> {
        drain(leader);
        leader.step(1, from, response).expect("the response is valid");
        let sent =
            drain(leader).into_iter().filter(|(to, it)| *to == FOLLOWER && it.kind == MessageKind::AppendEntries);
        sent.map(|(_, message)| message.index + 1).collect()
    }

    fn acknowledgement(index: u64) -> Message {
        Message { index, ..Message::new(MessageKind::AppendEntriesResponse, TERM) }
    }

    /// Returns the rejection of the entries after `index`, from a follower whose log ends with entry 2.
    fn rejection(index: u64) -> Message {
        Message { is_rejected: true, hint: 2, index_term: 1, ..acknowledgement(index) }
    }

    /// Returns a leader with entries up to 7. [`FOLLOWER`] has rejected entry 5 at first, and has then acknowledged the
    /// entries up to 4. It has missed entry 5, so the leader probes it again.
    fn probing_leader() -> Replica {
        let entries = (1..=4).map(|index| entry(1, index, false)).collect();
        let hard_state = HardState { term: 1, vote: 0, commit: 0 };
        let mut leader = initial_member(3, RecoveredRaftState { hard_state, entries, ..RecoveredRaftState::default() });
        leader.campaign();
        respond(&mut leader, OTHER, Message::new(MessageKind::PreVoteResponse, TERM));
        assert_eq!(respond(&mut leader, OTHER, Message::new(MessageKind::RequestVoteResponse, TERM)), [5]);
        assert_eq!(respond(&mut leader, FOLLOWER, rejection(4)), [3]);
        assert_eq!(respond(&mut leader, FOLLOWER, acknowledgement(4)), [5]);
        for _ in 6..=7 {
            leader.propose(descriptor(0)).expect("the replica is the leader");
        }
        assert_eq!(respond(&mut leader, FOLLOWER, Message { hint: 4, ..rejection(5) }), [5]);
        leader
    }

    #[test]
    fn a_delayed_rejection_does_not_make_the_leader_resend_acknowledged_entries() {
        let mut leader = probing_leader();
        respond(&mut leader, OTHER, acknowledgement(7));
        assert_eq!(respond(&mut leader, FOLLOWER, rejection(4)), [0; 0]);
        assert_eq!(respond(&mut leader, FOLLOWER, Message::new(MessageKind::HeartbeatResponse, TERM)), [5]);
    }

    #[test]
    fn a_follower_that_has_lost_uncommitted_entries_receives_them_again() {
        assert_eq!(respond(&mut probing_leader(), FOLLOWER, rejection(4)), [3]);
    }

    #[test]
    fn a_follower_whose_snapshot_ends_before_its_acknowledged_entries_receives_them_again() {
        let mut leader = probing_leader();
        respond(&mut leader, OTHER, acknowledgement(7));
        leader.force_snapshot(FOLLOWER);
        assert_eq!(respond(&mut leader, FOLLOWER, rejection(4)), [3]);
    }
}
