//! Append sessions as the server implements them: inputs are pipelined in order, and their replies are processed
//! periodically in the same order.
//!
//! If the first unacknowledged input is rejected because of a leader change, no later input was applied either. All of
//! them are resent in a new session. In every case, a session's inputs must be stored in order, each
//! once, and none after a missing one.

use std::collections::{BTreeMap, VecDeque};

use engine::event::{Op, SessionId};
use model::{Failure, Unavailable};

use super::clients::{AppendOutcome, SessionInputId, StreamOutcomes};
use super::{Actor, Cluster, PendingClusterRequest};
use crate::payload::Attempt;
use crate::violation::{ScenarioViolation, violation};

/// Client-side state of an append session.
pub(super) struct ClusterSession {
    /// Unique number of the session within the run.
    number: u64,
    stream: usize,
    /// The node to which the client is connected.
    node: usize,
    /// Incarnation of `node` when the session started.
    incarnation: u32,
    /// Session ID as known to `node`.
    id: SessionId,
    /// Unacknowledged inputs, in order.
    inputs: VecDeque<SessionInput>,
    /// Number of inputs submitted so far.
    inputs_count: u64,
}

struct SessionInput {
    input_id: SessionInputId,
    attempt: Attempt,
    outcome: Option<AppendOutcome>,
}

impl Cluster {
    pub(super) fn new_session(&mut self) -> ClusterSession {
        let stream = self.rng.index(self.streams.len());
        let node = self.entry_node();
        let id = self.session_id();
        let incarnation = self.nodes[node].incarnation;
        ClusterSession { number: id.number, stream, node, incarnation, id, inputs: VecDeque::new(), inputs_count: 0 }
    }

    /// Replaces the sessions of a stream with new ones.
    pub(super) fn restart_sessions(&mut self, stream: usize) {
        for at in 0..self.sessions.len() {
            if self.sessions[at].stream == stream {
                self.end_session(at);
                self.sessions[at] = self.new_session();
            }
        }
    }

    pub(super) fn session_id(&mut self) -> SessionId {
        self.last_token += 1;
        SessionId { worker: 0, number: self.last_token }
    }

    /// Submits more inputs and then processes replies, so inputs can be sent after a failure that is not yet noticed.
    pub(super) fn drive_session(&mut self, at: usize) {
        let is_slow = self.rng.one_in(10);
        let after_us = if is_slow { self.rng.between(100_000, 6_000_000) } else { self.think_us(2) };
        self.schedule_actor(Actor::Session(at), after_us);
        if !self.has_faults {
            return;
        }
        let session = &self.sessions[at];
        let is_connected = self.is_running(session.node) && self.nodes[session.node].incarnation == session.incarnation;
        if !is_connected && session.inputs.is_empty() {
            self.resume_session(at);
        } else if is_connected {
            for _ in 0..self.rng.below(4) {
                let session = &mut self.sessions[at];
                if session.inputs.len() < INPUTS_MAX {
                    let input_id = (session.number, session.inputs_count);
                    session.inputs_count += 1;
                    self.send_input(at, input_id);
                }
            }
        }
        self.process_replies(at);
    }

    fn send_input(&mut self, at: usize, input_id: SessionInputId) {
        let ClusterSession { stream, node, id, .. } = self.sessions[at];
        let attempt = self.next_token(node);
        let context = self.request_context(at, stream);
        let mut append = self.batch(attempt, stream);
        append.session = Some(id);
        if self.rng.one_in(100) {
            // This condition fails unless the stream is empty.
            append.match_seq_num = Some(0);
        }
        self.streams[stream].inputs.insert(attempt, input_id);
        self.sessions[at].inputs.push_back(SessionInput { input_id, attempt, outcome: None });
        self.pending.insert(attempt, PendingClusterRequest::Input(context));
        self.submit(node, attempt, Op::Append(append));
    }

    /// Records the outcome of an input. Replies to inputs that were already resent are ignored.
    pub(super) fn on_input_reply(
        &mut self,
        at: usize,
        attempt: Attempt,
        outcome: AppendOutcome,
    ) -> Result<(), ScenarioViolation> {
        let inputs = &mut self.sessions[at].inputs;
        let Some(input_index) = inputs.iter().position(|input| input.attempt == attempt) else { return Ok(()) };
        inputs[input_index].outcome = Some(outcome);
        // The outcomes of forwarded inputs can be resolved in any order.
        let mut rest = inputs.iter().skip_while(|input| !matches!(input.outcome, Some(AppendOutcome::Rejected(_))));
        match (rest.next(), rest.find(|input| input.outcome == Some(AppendOutcome::Appended))) {
            (Some(SessionInput { attempt: before, outcome, .. }), Some(SessionInput { attempt, .. })) => {
                Err(violation!(
                    "a session acknowledged attempt {attempt} after attempt {before}, whose outcome is {outcome:?}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Marks the outcome of an input as unknown.
    pub(super) fn on_input_lost(&mut self, at: usize, attempt: Attempt) {
        let inputs = &mut self.sessions[at].inputs;
        inputs
            .iter_mut()
            .filter(|input| input.attempt == attempt)
            .for_each(|input| input.outcome = Some(AppendOutcome::Unknown));
    }

    fn process_replies(&mut self, at: usize) {
        let session = &mut self.sessions[at];
        while session.inputs.front().is_some_and(|first| first.outcome == Some(AppendOutcome::Appended)) {
            session.inputs.pop_front();
        }
        let Some(outcome) = session.inputs.front().and_then(|first| first.outcome.clone()) else {
            if session.inputs.is_empty() && self.rng.one_in(200) {
                self.end_session(at);
                self.sessions[at] = self.new_session();
            }
            return;
        };
        if let AppendOutcome::Rejected(_) = outcome {
            let abandoned = session.inputs.iter().map(|input| input.attempt);
            self.streams[session.stream].rejected.extend(abandoned);
        }
        if let AppendOutcome::Rejected(Failure::Unavailable(
            Unavailable::NotLeader | Unavailable::SessionPoisoned | Unavailable::Draining,
        )) = outcome
        {
            self.resume_session(at);
        } else {
            self.end_session(at);
            self.sessions[at] = self.new_session();
        }
    }

    /// Resends all unacknowledged inputs in a new session.
    fn resume_session(&mut self, at: usize) {
        let node = self.entry_node();
        if !self.is_running(node) {
            return;
        }
        self.end_session(at);
        self.counts.resumed += 1;
        let incarnation = self.nodes[node].incarnation;
        let id = self.session_id();
        let session = &mut self.sessions[at];
        session.node = node;
        session.incarnation = incarnation;
        session.id = id;
        let unacked = std::mem::take(&mut session.inputs);
        unacked.into_iter().for_each(|input| self.send_input(at, input.input_id));
    }

    fn end_session(&mut self, at: usize) {
        let ClusterSession { node, incarnation, id, .. } = self.sessions[at];
        if self.nodes[node].incarnation == incarnation {
            self.submit_and_forget(node, Op::EndSession(id));
        }
    }
}

impl StreamOutcomes {
    /// Verifies that session inputs are stored in order, each once, and none after a missing one. `found` is the
    /// content of the stream.
    pub(super) fn check_sessions(&self, found: &BTreeMap<Attempt, u64>) -> Result<(), ScenarioViolation> {
        let mut stored = BTreeMap::<SessionInputId, u64>::new();
        for (attempt, first) in found {
            if let Some(input_id) = self.inputs.get(attempt)
                && let Some(other) = stored.insert(*input_id, *first)
            {
                return Err(violation!("session input {input_id:?} is stored at both {other} and {first}"));
            }
        }
        let mut before = None;
        for ((session, input_index), first) in stored {
            let is_next = match before {
                Some((last, at, previous_first)) if last == session => input_index == at + 1 && first > previous_first,
                // A trim may have removed the earlier inputs.
                Some(_) | None => input_index == 0 || self.trimmed > 0,
            };
            if !is_next {
                return Err(violation!(
                    "input {input_index} of session {session} is at {first}, out of order after {before:?}"
                ));
            }
            before = Some((session, input_index, first));
        }
        Ok(())
    }
}

const INPUTS_MAX: usize = 12;
