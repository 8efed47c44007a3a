//! The rules for the Raft messages that a replica sends:
//!
//! - only the store for which an ID was committed uses it, so a replica that has lost state is silent;
//! - a replica votes once in a term;
//! - it grants no vote or pre-vote to a candidate that lacks entries which it has had on disk;
//! - a leader sends entries only in a term that is durable on its own disk.

use engine::event::{PeerMessage, ShardHeartbeat};
use model::{GroupId, NodeId};
use replication::membership::MemberId;
use replication::{Message, MessageKind};

use crate::cluster::Cluster;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Records whether a replica must deny a request for its vote, because of the entries on its disk.
    ///
    /// The disk still has the entries that a snapshot has discarded. They bind a replica only once its group has had a
    /// configuration entry.
    pub(in crate::cluster) fn observe_vote_request(
        &mut self,
        node: usize,
        shard: usize,
        candidate: NodeId,
        group: GroupId,
        request: &Message,
    ) {
        let voter = self.nodes[node].id();
        let log = &self.nodes[node].directory.shards[shard].durable_log;
        let is_ahead = |last: (u64, u64)| last.0 < request.term && last > (request.index_term, request.index);
        let is_forbidden =
            || log.last_entry(group).is_some_and(is_ahead) && log.configuration_indexes(group).next().is_some();
        let history = self.oracle.history_mut(group);
        let key = (request.term, voter, candidate);
        if request.kind == MessageKind::PreVote {
            *history.forbidden_pre_votes.entry(key).or_insert(true) &= is_forbidden();
        } else if request.kind == MessageKind::RequestVote && is_forbidden() {
            history.forbidden_votes.insert(key);
        }
    }

    /// Verifies the renewals that a shard sends, by the rules for heartbeats.
    pub(in crate::cluster) fn check_renewals(
        &mut self,
        node: usize,
        shard: usize,
        to: NodeId,
        heartbeat: &ShardHeartbeat,
    ) -> Result<(), ScenarioViolation> {
        for (group, renewal) in &heartbeat.renewals {
            let message = Message { ids: renewal.ids, ..Message::new(MessageKind::Heartbeat, renewal.term) };
            self.check_message(node, shard, to, *group, &PeerMessage::Raft(message))?;
        }
        Ok(())
    }

    /// Verifies a message that a shard sends. Those of a node on an old backup reach no peer.
    pub(in crate::cluster) fn check_message(
        &mut self,
        node: usize,
        shard: usize,
        to: NodeId,
        group: GroupId,
        message: &PeerMessage,
    ) -> Result<(), ScenarioViolation> {
        let directory = &self.nodes[node].directory;
        let (PeerMessage::Raft(message), false) = (message, directory.is_stale()) else { return Ok(()) };
        let Message { kind, term, is_rejected, ids, .. } = *message;
        let store = directory.store;
        let history = self.oracle.history_mut(group);
        let id = ids.map_or(MemberId::of_initial_member(store.node), |ids| ids.from);
        let Some(member) = history.members.get_mut(&id).filter(|member| directory.has_store(member.store)) else {
            return Err(violation!("node {node} sends {kind:?} as {id:?} of {group:?}, which is not on {store:?}"));
        };
        member.has_acknowledged |= kind == MessageKind::AppendEntriesResponse && !is_rejected;
        if kind == MessageKind::AppendEntries && term > directory.shards[shard].durable_log.term(group) {
            return Err(violation!("node {node} sends entries of {group:?} before its term {term} is durable"));
        }
        let is_pre_vote = kind == MessageKind::PreVoteResponse && !is_rejected;
        if is_pre_vote && history.forbidden_pre_votes.get(&(term, store.node, to)) == Some(&true) {
            return Err(violation!("node {node} pre-votes for ID {} in {group:?}, but has had later entries", to.0));
        }
        if kind != MessageKind::RequestVoteResponse || is_rejected {
            return self.observe_sender(node, shard, group, id);
        }
        let voted_twice = member.vote.replace((term, to)).is_some_and(|(last, other)| last == term && other != to);
        if voted_twice || history.forbidden_votes.contains(&(term, store.node, to)) {
            let problem = if voted_twice { "has voted for another" } else { "has had later entries on disk" };
            return Err(violation!("node {node} votes for ID {} in term {term} of {group:?}, but {problem}", to.0));
        }
        self.observe_sender(node, shard, group, id)
    }
}
