//! A replica that has lost a part of its log to damage, and makes amends.
//!
//! It may have voted for somebody, and an entry may be committed since it was on this disk, too. It knows neither any more. So whoever leads now
//! must not go on counting on what it has said, and it must vote for nobody who could lack such an entry.
//!
//! It asks the others for their terms, and hears nothing else until a quorum has answered. Every leader whom its forgotten votes may have
//! elected had a quorum as well, so one of his voters is among those who answer: no such leader has a later term. Then it goes on in a term behind
//! all of them. That deposes whoever leads; the next leader is elected without this replica, so he has all that was committed, and begins with no notion of
//! what is here. From then on it is as one that has taken the place of another ([`Replica::is_mute`]).

use std::collections::BTreeMap;

use super::{Replica, ReplicaId, Restored, Voters};
use crate::message::{Message, MessageKind};

/// The terms of the others, as far as they have answered.
#[derive(Debug, Default)]
pub(super) struct Amends {
    /// When it began: what was asked before that is none of its questions.
    since_us: u64,
    terms: BTreeMap<ReplicaId, u64>,
}

impl Replica {
    /// This replica behind what was copied. What it has made amends for it need not make amends for again, and a say that it had it keeps.
    ///
    /// # Panics
    /// As [`Replica::new`].
    #[must_use]
    pub fn behind_copy(&self, voters: &Voters, restored: Restored) -> Self {
        let mut behind = Self::new(voters, restored);
        behind.amends = self.amends.is_some().then(Amends::default);
        behind.is_mute = self.is_mute;
        behind.has_detected_lost_state = self.has_detected_lost_state;
        behind
    }

    /// Asks the others for their terms, if it has to know them.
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

    /// Tells a replica that makes amends the term of this one, which must not have forgotten any itself.
    pub(super) fn tell_term(&mut self, to: ReplicaId, question: &Message) {
        if !self.is_mute {
            let term = Message { hint: question.hint, ..Message::new(MessageKind::Term, self.node.raft.term.max(1)) };
            self.sends.push_back((to, term));
        }
    }

    /// Another replica has told its term.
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

/// A forgotten vote may still be on its way to somebody who stands for election, in a term that only he knows. He had to be promised a
/// quorum for each term before that, which took him a moment: so many are days.
const TERMS_ON_THEIR_WAY: u64 = 1 << 20;
