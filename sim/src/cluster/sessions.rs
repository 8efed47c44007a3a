//! Append sessions as the server implements them: inputs are pipelined in order, and their replies are processed
//! periodically in the same order.
//!
//! If the first unacknowledged input is rejected because of a leader change, no later input was applied either. All of
//! them are resent to another node in a new session. In every case, a session's inputs must be stored in order, each
//! once, and none after a missing one.

use std::collections::{BTreeMap, VecDeque};

use engine::event::{Op, SessionId};
use model::{Failure, Unavailable};

use super::clients::{Fate, Place, STREAMS, THINK_US, Written};
use super::passed::Alive;
use super::{Asked, Broken, Cluster, Who};
use crate::payload::Attempt;

/// Client-side state of an append session.
pub(super) struct Session {
    /// Unique number of the session within the run.
    number: u64,
    stream: usize,
    node: usize,
    /// The node that forwards the session, if any.
    through: Option<Alive>,
    /// Incarnation of `node` when the session started.
    life: u32,
    /// Session ID as known to `node`.
    id: SessionId,
    /// Unacknowledged inputs, in order.
    inputs: VecDeque<Input>,
    /// Number of inputs submitted so far.
    inputs_count: u64,
}

struct Input {
    place: Place,
    attempt: Attempt,
    fate: Option<Fate>,
}

impl Cluster {
    pub(super) fn new_session(&mut self) -> Session {
        let stream = self.rng.at(STREAMS);
        let node = self.whom_to_ask(stream);
        let id = self.session_id();
        let (life, through) = (self.nodes[node].life, self.somebody());
        Session { number: id.number, stream, node, through, life, id, inputs: VecDeque::new(), inputs_count: 0 }
    }

    fn session_id(&mut self) -> SessionId {
        self.last_token += 1;
        SessionId { front: 0, number: self.last_token }
    }

    /// Submits more inputs and then processes replies, so inputs can be sent after a failure that is not yet noticed.
    pub(super) fn drive_session(&mut self, at: usize) {
        let is_slow = self.rng.one_in(10);
        let after_us = if is_slow { self.rng.between(100_000, 6_000_000) } else { self.rng.after(2 * THINK_US) };
        self.act_again(Who::Session(at), after_us);
        if !self.has_faults {
            return;
        }
        let session = &self.sessions[at];
        let is_linked = self.nodes[session.node].shard.is_some() && self.nodes[session.node].life == session.life;
        if !is_linked && session.inputs.is_empty() {
            self.go_on_elsewhere(at);
        } else if is_linked {
            for _ in 0..self.rng.below(4) {
                let session = &mut self.sessions[at];
                if session.inputs.len() < INPUTS_MAX {
                    let place = (session.number, session.inputs_count);
                    session.inputs_count += 1;
                    self.send_input(at, place);
                }
            }
        }
        if is_linked && self.rng.one_in(100) {
            self.break_session(at);
        }
        self.take_answers(at);
    }

    /// Breaks the connection that carries a forwarded session, while both nodes keep running.
    fn break_session(&mut self, at: usize) {
        let session = &self.sessions[at];
        if session.through.is_none_or(|through| !self.is_alive(through)) {
            return;
        }
        let waiting = session.inputs.iter().filter(|input| input.fate.is_none()).map(|input| input.attempt);
        for attempt in waiting.collect::<Vec<_>>() {
            if let Some(Asked::Input(sent)) = self.pending.remove(&attempt)
                && !self.recall(attempt, sent, true)
            {
                self.input_lost(at, attempt);
            }
        }
        self.end_session(at);
        self.sessions[at].life = u32::MAX;
    }

    fn send_input(&mut self, at: usize, place: Place) {
        let Session { stream, node, through, id, .. } = self.sessions[at];
        let (attempt, sent) = (self.token(node), self.sent(at, stream));
        let mut append = self.batch(attempt, stream);
        append.session = Some(id);
        self.pass(through, attempt, &mut append);
        if self.rng.one_in(100) {
            // This condition fails unless the stream is empty.
            append.match_seq_num = Some(0);
        }
        self.streams[stream].inputs.insert(attempt, place);
        self.sessions[at].inputs.push_back(Input { place, attempt, fate: None });
        self.pending.insert(attempt, Asked::Input(sent));
        self.ask(node, attempt, Op::Append(append));
    }

    /// Records the outcome of an input. Replies to inputs that were already resent are ignored.
    pub(super) fn input_answered(&mut self, at: usize, attempt: Attempt, fate: Fate) -> Result<(), Broken> {
        let inputs = &mut self.sessions[at].inputs;
        let Some(place) = inputs.iter().position(|input| input.attempt == attempt) else { return Ok(()) };
        // The outcome of an earlier input can be unknown if a replica installed a snapshot meanwhile.
        let is_told = |input: &&Input| !matches!(input.fate, Some(Fate::Appended | Fate::Open));
        let before = inputs.range(..place).find(is_told);
        if let Some(Input { attempt: before, fate: other, .. }) = before.filter(|_| fate == Fate::Appended) {
            return Err(format!("a session acknowledged attempt {attempt} after attempt {before}, whose outcome is {other:?}"));
        }
        inputs[place].fate = Some(fate);
        Ok(())
    }

    /// Marks the outcome of an input as unknown.
    pub(super) fn input_lost(&mut self, at: usize, attempt: Attempt) {
        let inputs = &mut self.sessions[at].inputs;
        inputs.iter_mut().filter(|input| input.attempt == attempt).for_each(|input| input.fate = Some(Fate::Open));
    }

    fn take_answers(&mut self, at: usize) {
        let session = &mut self.sessions[at];
        while session.inputs.front().is_some_and(|first| first.fate == Some(Fate::Appended)) {
            session.inputs.pop_front();
        }
        let Some(fate) = session.inputs.front().and_then(|first| first.fate.clone()) else {
            if session.inputs.is_empty() && self.rng.one_in(200) {
                self.end_session(at);
                self.sessions[at] = self.new_session();
            }
            return;
        };
        if let Fate::Refused(_) = fate {
            let given_up = session.inputs.iter().map(|input| input.attempt);
            self.streams[session.stream].refused.extend(given_up);
        }
        if let Fate::Refused(Failure::Unavailable(
            Unavailable::NotLeading | Unavailable::SessionPoisoned | Unavailable::Draining,
        )) = fate
        {
            self.go_on_elsewhere(at);
        } else {
            self.end_session(at);
            self.sessions[at] = self.new_session();
        }
    }

    /// Resends all unacknowledged inputs in a new session.
    fn go_on_elsewhere(&mut self, at: usize) {
        let node = self.whom_to_ask(self.sessions[at].stream);
        if self.nodes[node].shard.is_none() {
            return;
        }
        self.end_session(at);
        self.counts.resumed += 1;
        let (life, id, through) = (self.nodes[node].life, self.session_id(), self.somebody());
        let session = &mut self.sessions[at];
        (session.node, session.through, session.life, session.id) = (node, through, life, id);
        let again = std::mem::take(&mut session.inputs);
        again.into_iter().for_each(|input| self.send_input(at, input.place));
    }

    fn end_session(&mut self, at: usize) {
        let Session { node, life, id, .. } = self.sessions[at];
        if self.nodes[node].life == life {
            let token = self.token(node);
            self.ask(node, token, Op::EndSession(id));
        }
    }
}

impl Written {
    /// Verifies that session inputs are stored in order, each once, and none after a missing one. `found` is the
    /// content of the stream.
    pub(super) fn check_sessions(&self, found: &BTreeMap<Attempt, u64>) -> Result<(), Broken> {
        let mut there = BTreeMap::<Place, u64>::new();
        for (attempt, first) in found {
            if let Some(place) = self.inputs.get(attempt)
                && let Some(other) = there.insert(*place, *first)
            {
                return Err(format!("session input {place:?} is stored at both {other} and {first}"));
            }
        }
        let mut before = None;
        for ((session, place), first) in there {
            let is_next = match before {
                Some((last, at, behind)) if last == session => place == at + 1 && first > behind,
                // A trim may have removed the earlier inputs.
                Some(_) | None => place == 0 || self.trimmed > 0,
            };
            if !is_next {
                return Err(format!("input {place} of session {session} is at {first}, out of order after {before:?}"));
            }
            before = Some((session, place, first));
        }
        Ok(())
    }
}

const INPUTS_MAX: usize = 12;
