//! Raft's part in snapshots. The engine transfers the state (docs/contributors/design/replication.md#snapshots).
//!
//! A replica that installs a snapshot discards its log, including entries that it has acknowledged. If it then voted
//! with the shorter log, it could elect a candidate that lacks a committed configuration entry, and that counts the
//! votes of an obsolete configuration. The replica therefore stores the ID of the last discarded entry. It votes for no
//! candidate with an older log, not even for itself.

use model::NodeId;
use model::planted_bugs::planted;

use super::Replica;
use crate::entry::RecoveredRaftState;
use crate::membership::{Configuration, EntryId, MemberId};
use crate::message::{Message, MessageKind};

impl Replica {
    /// Reports that the caller discards the log, and starts to install a snapshot with this configuration.
    ///
    /// The replica is *partial* until [`Replica::after_snapshot`]. It votes, but accepts no entries and never
    /// campaigns. Any checkpoint that omits the log must store the new [`Replica::member_state`]. An install that
    /// starts again calls this again.
    ///
    /// # Panics
    ///
    /// If the configuration is not valid. A decoded one always is.
    pub fn begin_snapshot(&mut self, configuration: Configuration) {
        // An initial member stores no discarded entry until its group changes, so that its checkpoints need no member
        // section.
        let has_unapplied_change = self.node.store().has_configuration_after(self.node.raft.raft_log.applied);
        if has_unapplied_change || configuration.index.max(self.configuration().index) > 0 {
            self.state.last_discarded = self.state.last_discarded.max(self.last_entry());
        }
        self.state.configuration = configuration;
        self.is_partial = true;
        // These responses would acknowledge entries that may now never be written.
        self.pending_readies.iter_mut().for_each(|ready| ready.messages.clear());
        if self.is_leader() {
            self.step_down();
        }
        self.install_configuration();
    }

    /// Returns the replica that succeeds this one once a snapshot up to the given entry is durable. No write of this
    /// replica may be pending.
    ///
    /// # Panics
    ///
    /// If `applied_term` is above [`Replica::term`].
    #[must_use]
    pub fn after_snapshot(&self, applied_index: u64, applied_term: u64) -> Self {
        let hard_state = self.hard_state();
        let restored = RecoveredRaftState { hard_state, applied_index, applied_term, ..RecoveredRaftState::default() };
        let replica = Self::new(&self.config, self.state.clone(), restored);
        Self { has_detected_lost_state: self.has_detected_lost_state, ..replica }
    }

    /// Reports that follower `to` needs the entry at `index`, whose frames are no longer in the shard's log. The next
    /// tick sends it SnapshotNeeded (see [`Output::SnapshotNeeded`](super::Output::SnapshotNeeded)).
    pub fn on_entry_unavailable(&mut self, index: u64, to: NodeId) {
        if let Some(to) = self.member_id(to).filter(|_| index <= self.node.raft.raft_log.applied) {
            let log = self.node.mut_store();
            log.compact_to(index);
            log.mark_snapshot_needed(to.0);
        }
    }

    /// Directs follower `to` to install a snapshot, instead of replaying entries, if it is missing any entry that is
    /// applied here.
    pub fn force_snapshot(&mut self, to: NodeId) {
        let log = &self.node.raft.raft_log;
        let to = self.member_id(to).filter(|to| self.is_leader() && self.matched(*to) < log.applied);
        if let (Some(to), Ok(index_term)) = (to, log.term(log.applied)) {
            self.request_snapshot(to, log.applied, index_term);
        }
    }

    /// Returns whether a candidate whose log ends with `last` must not receive this replica's vote.
    pub(super) fn is_before_last_discarded(&self, last: EntryId) -> bool {
        planted!(last < self.state.last_discarded, SnapshotLowersVote => false)
    }

    /// Sends SnapshotNeeded to the followers that need compacted entries.
    pub(super) fn send_snapshot_needed(&mut self) {
        let followers = self.node.mut_store().take_snapshot_needed();
        if !self.is_leader() {
            return;
        }
        let (index, index_term) = self.node.store().truncated();
        for to in followers {
            self.request_snapshot(MemberId(to), index, index_term);
        }
    }

    /// Handles SnapshotNeeded. If the log is durable up to the leader's compaction point, acknowledges that so that
    /// replication resumes. If the log does not match there, requests a snapshot.
    pub(super) fn handle_snapshot_needed(&mut self, leader: MemberId, message: &Message) {
        let log = &self.node.raft.raft_log;
        if message.term != self.term() || self.is_leader() {
            return;
        }
        // Committed entries always match the leader's (Leader Completeness).
        let log_matches = log.committed >= message.index || log.match_term(message.index, message.index_term);
        let match_index = log.committed.max(message.index).min(log.persisted);
        self.snapshot_source = self.peers.get(&leader).map(|leader| leader.node).filter(|_| !log_matches);
        if log_matches && match_index >= message.index {
            let response = Message::new(MessageKind::AppendEntriesResponse, message.term);
            self.enqueue(leader, Message { index: match_index, ..response });
        }
    }

    /// Sends SnapshotNeeded, which makes a follower install a snapshot unless it has the entry at `index`.
    fn request_snapshot(&mut self, to: MemberId, index: u64, index_term: u64) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        peer.snapshot_index = peer.snapshot_index.max(index);
        self.enqueue(to, Message { index, index_term, ..Message::new(MessageKind::SnapshotNeeded, self.term()) });
    }
}
