//! Rejoin after log corruption or other loss of persistent state.
//!
//! The replica may have cast votes, and may have been part of the quorum that committed an entry, but it remembers
//! neither. The current leader must stop relying on its acknowledgements, and it must not vote for a candidate that
//! could be missing such an entry.
//!
//! The replica requests the current term from the other voters, and ignores other messages until a quorum has
//! responded. Any leader that its lost votes helped to elect also had a quorum, so one of that leader's voters is among
//! the responders. No such leader therefore has a higher term than the highest response.
//!
//! The replica then moves to a term above all responses, which deposes the current leader. The next leader is elected
//! without this replica, so it has all committed entries and starts with no `matchIndex` for this replica. From then
//! on, the replica behaves like the replacement of a lost node ([`Replica::is_non_voting`]). See ADR 0022.

use std::collections::BTreeMap;

use super::{Replica, ReplicaId, Restored, Voters};
use crate::message::{Message, MessageKind};

/// The state of a rejoin: the terms that other voters have reported so far.
#[derive(Debug, Default)]
pub(super) struct Amends {
    /// Start time of this attempt in microseconds. It serves as the request ID, so responses to earlier attempts are
    /// ignored.
    since_us: u64,
    terms: BTreeMap<ReplicaId, u64>,
}

impl Replica {
    /// Returns the replica that succeeds this one after a snapshot install. It keeps its voting status, and does not
    /// repeat a completed rejoin.
    ///
    /// # Panics
    ///
    /// See [`Replica::new`].
    #[must_use]
    pub fn behind_copy(&self, voters: &Voters, restored: Restored) -> Self {
        let mut behind = Self::new(voters, restored);
        behind.amends = self.amends.is_some().then(Amends::default);
        behind.is_mute = self.is_mute;
        behind.has_detected_lost_state = self.has_detected_lost_state;
        behind
    }

    /// Sends RequestTerm to the other voters if a rejoin is in progress.
    pub(super) fn ask_for_terms(&mut self, now_us: u64) {
        let Some(amends) = &mut self.amends else { return };
        if amends.since_us == 0 {
            amends.since_us = now_us.max(1);
        }
        let question =
            Message { hint: amends.since_us, ..Message::new(MessageKind::AskTerm, self.node.raft.term.max(1)) };
        let me = self.node.raft.id;
        let others = self.node.store().members().voters.iter().filter(|id| **id != me);
        self.sends.extend(others.map(|id| (ReplicaId(*id), question.clone())));
    }

    /// Responds to RequestTerm. A non-voting replica does not respond, because it may have lost a term itself.
    pub(super) fn tell_term(&mut self, to: ReplicaId, question: &Message) {
        if !self.is_mute {
            let term = Message { hint: question.hint, ..Message::new(MessageKind::Term, self.node.raft.term.max(1)) };
            self.sends.push_back((to, term));
        }
    }

    /// Records a peer's term, and completes the rejoin once a quorum has responded.
    pub(super) fn hear_term(&mut self, from: ReplicaId, told: &Message) {
        let voters = &self.node.store().members().voters;
        let Some(amends) = self.amends.as_mut().filter(|amends| amends.since_us == told.hint) else { return };
        if voters.contains(&from.0) {
            amends.terms.insert(from, told.term);
        }
        if 2 * amends.terms.len() > voters.len() {
            let last = amends.terms.values().copied().max().unwrap_or(0).max(self.node.raft.term);
            self.amends = None;
            self.node.raft.become_follower(last + TERMS_ON_THEIR_WAY, raft::INVALID_ID);
            self.choose_timeout();
        }
    }
}

/// Number of terms that a rejoining replica skips. A lost vote may still be in flight to a candidate, in a term that
/// only that candidate knows. The candidate needed a pre-vote quorum for each earlier term, so reaching this many terms
/// would take days.
const TERMS_ON_THEIR_WAY: u64 = 1 << 20;
