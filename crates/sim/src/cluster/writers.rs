//! Idempotent writers. They pipeline batches in sessions, and send all unacknowledged ones again after any failure.
//!
//! They also lose responses, abandon sessions, and pause until the replicas have evicted them. The rules:
//!
//! - every acknowledgement of a batch, received or not, has the same position, and the stream has the batch once;
//! - a batch whose condition fails is never stored, and a correct writer never gets `writer_conflict`.

use std::collections::VecDeque;

use engine::event::{Append, AppendIdentity, Op, Reply, SessionId};
use model::writer::{AppendWriter, WriterTag};
use model::{Failure, Outcome, Rejected};

use super::clients::{LONG_STREAM, RequestContext};
use super::leases::LEASES;
use super::{Actor, Cluster, PendingClusterRequest};
use crate::payload::{self, Attempt, BODY_BYTES_MIN, RecordSpec};
use crate::violation::{ScenarioViolation, violation};

/// Client-side state of an idempotent writer.
pub(super) struct ClusterWriter {
    id: u64,
    stream: usize,
    /// The number of the first unacknowledged batch.
    first_num: u32,
    /// The unacknowledged batches, in order.
    batches: VecDeque<WriterBatch>,
    session: Option<WriterSession>,
    paused_until_us: u64,
}

/// A request of a writer.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriterRequest {
    writer: usize,
    /// Identifies the batch, in all of its requests.
    pub(super) attempt: Attempt,
}

#[derive(Clone, Copy)]
struct WriterSession {
    node: usize,
    incarnation: u32,
    id: SessionId,
}

struct WriterBatch {
    attempt: Attempt,
    /// The client's knowledge before it first sent the batch.
    context: RequestContext,
    append: Append,
    known_tail: u64,
    /// True if a request of an earlier session may have stored the batch.
    may_be_stored: bool,
    /// The request in the current session, and its reply.
    token: Option<u64>,
    reply: Option<Reply>,
}

impl Cluster {
    pub(super) fn start_writers(&mut self) {
        self.writers = (0..WRITERS).map(|at| self.new_writer(at)).collect();
        (0..WRITERS).for_each(|at| self.schedule_actor(Actor::Writer(at), 1_000));
    }

    /// Replaces the writers of a stream, whose acknowledged batches a recovery may lose.
    pub(super) fn restart_writers(&mut self, stream: usize) {
        for at in 0..self.writers.len() {
            if self.writers[at].stream == stream {
                self.end_writer_session(at, Outcome::Unknown);
                self.writers[at] = self.new_writer(at);
            }
        }
    }

    /// Half of the writers share the stream that retains the most records, where the final read finds any duplicate.
    fn new_writer(&mut self, at: usize) -> ClusterWriter {
        let stream = if at.is_multiple_of(2) { LONG_STREAM } else { self.rng.index(self.streams.len()) };
        let id = self.rng.between(1, u64::MAX);
        ClusterWriter { id, stream, first_num: 0, batches: VecDeque::new(), session: None, paused_until_us: 0 }
    }

    pub(super) fn drive_writer(&mut self, at: usize) {
        if !self.has_faults {
            return;
        }
        let after_us = self.think_us(2);
        self.schedule_actor(Actor::Writer(at), after_us);
        let ClusterWriter { stream, session, paused_until_us, .. } = self.writers[at];
        // A writer does not create its stream.
        if self.now_us < paused_until_us || self.streams[stream].acked_end == 0 {
            return;
        }
        if session.is_some_and(|session| !self.is_alive(session)) {
            self.end_writer_session(at, Outcome::Unknown);
        }
        for _ in 0..self.rng.below(4) {
            self.add_batch(at);
        }
        self.send_batches(at);
        if self.rng.one_in(25) {
            // The retries race with the originals.
            self.end_writer_session(at, Outcome::Unknown);
            self.send_batches(at);
        }
    }

    fn is_alive(&self, session: WriterSession) -> bool {
        self.is_running(session.node) && self.nodes[session.node].incarnation == session.incarnation
    }

    fn add_batch(&mut self, at: usize) {
        let stream = self.writers[at].stream;
        let count = self.writers[at].batches.len();
        if count == BATCHES_MAX {
            return;
        }
        let attempt = self.next_token(0);
        let context = self.request_context(at, stream);
        let parts = vec![RecordSpec::Data(BODY_BYTES_MIN + self.rng.index(200), None); 1 + self.rng.index(2)];
        // The condition holds unless another append comes first, and never holds again once the batch is stored.
        let match_seq_num = (count == 0 && self.rng.one_in(5)).then_some(context.acked_before);
        let append =
            Append { match_seq_num, ..Append::new(self.target(stream), payload::batch(attempt, &parts, None)) };
        let known_tail = context.acked_before;
        let batch =
            WriterBatch { attempt, context, append, known_tail, may_be_stored: false, token: None, reply: None };
        self.writers[at].batches.push_back(batch);
    }

    /// Sends the batches that the current session has not sent. Starts a session if there is none.
    fn send_batches(&mut self, at: usize) {
        let Some(session) = self.writers[at].session.or_else(|| self.open_writer_session()) else { return };
        self.writers[at].session = Some(session);
        for position in 0..self.writers[at].batches.len() {
            if self.writers[at].batches[position].token.is_some() {
                continue;
            }
            let token = self.next_token(session.node);
            let unacknowledged = u32::try_from(position).expect("small");
            let ClusterWriter { id, first_num, batches, .. } = &mut self.writers[at];
            let batch = &mut batches[position];
            batch.token = Some(token);
            let tag =
                WriterTag::new(*id, *first_num + unacknowledged, unacknowledged, batch.append.batch.fingerprint());
            let writer = AppendWriter { tag: tag.expect("the tag is valid"), known_tail: batch.known_tail };
            let identity = AppendIdentity { writer: Some(writer), ..AppendIdentity::default() }.boxed();
            let append = Append { session: Some(session.id), identity, ..batch.append.clone() };
            let request = WriterRequest { writer: at, attempt: batch.attempt };
            self.counts.retries += u64::from(batch.may_be_stored);
            self.pending.insert(token, PendingClusterRequest::Idempotent(request));
            self.submit(session.node, token, Op::Append(append));
        }
    }

    fn open_writer_session(&mut self) -> Option<WriterSession> {
        let node = self.entry_node();
        let id = self.session_id();
        self.is_running(node).then(|| WriterSession { node, incarnation: self.nodes[node].incarnation, id })
    }

    /// Ends the current session. `outcome` covers all of its unacknowledged batches, as in an error of the API.
    fn end_writer_session(&mut self, at: usize, outcome: Outcome) {
        for batch in &mut self.writers[at].batches {
            batch.may_be_stored |= batch.token.is_some() && outcome == Outcome::Unknown;
            batch.token = None;
            batch.reply = None;
        }
        let session = self.writers[at].session.take();
        if let Some(session) = session.filter(|session| self.is_alive(*session)) {
            self.submit_and_forget(session.node, Op::EndSession(session.id));
        }
    }

    /// Handles the replies of the current session in the order of their batches.
    pub(super) fn on_writer_reply(
        &mut self,
        request: WriterRequest,
        token: u64,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let at = request.writer;
        let Some(batch) = self.writers[at].batches.iter_mut().find(|batch| batch.token == Some(token)) else {
            return Ok(());
        };
        batch.reply = Some(reply);
        if self.rng.one_in(25) {
            // The response is lost.
            self.end_writer_session(at, Outcome::Unknown);
            if self.rng.one_in(20) {
                self.writers[at].paused_until_us = self.now_us + self.rng.between(1, 2 * u64::from(IDLE_S)) * 1_000_000;
            }
        }
        while let Some(reply) = self.writers[at].batches.front_mut().and_then(|first| first.reply.take()) {
            if let Reply::Failed(failure) = reply {
                return self.on_writer_failure(at, &failure);
            }
            let first = self.writers[at].batches.pop_front().expect("it has a reply");
            self.writers[at].first_num += 1;
            self.settle(first.attempt, first.context, reply)?;
        }
        Ok(())
    }

    /// Handles the failure of a writer's first unacknowledged batch.
    fn on_writer_failure(&mut self, at: usize, failure: &Failure) -> Result<(), ScenarioViolation> {
        let outcome = if let Failure::Unavailable(reason) = failure { reason.outcome() } else { Outcome::NotApplied };
        self.end_writer_session(at, outcome);
        let ClusterWriter { stream, batches, .. } = &mut self.writers[at];
        let history = &mut self.streams[*stream];
        let first = &batches[0];
        let attempt = first.attempt;
        let may_be_stored = first.may_be_stored;
        match failure {
            Failure::Unavailable(_) => return Ok(()),
            // The writer waits for the end of the lease.
            Failure::Rejected(Rejected::LeaseHeld(_)) if *stream < LEASES => return Ok(()),
            Failure::Rejected(Rejected::OutcomeUnknown) if !may_be_stored => {
                batches.iter_mut().for_each(|batch| batch.known_tail = history.acked_end);
                return Ok(());
            }
            Failure::Rejected(Rejected::OutcomeUnknown) => self.counts.forgotten += 1,
            Failure::Rejected(Rejected::SeqNumMismatch(_)) if !self.oracle.written.contains_key(&attempt) => {
                history.rejected.extend(batches.iter().map(|batch| batch.attempt));
            }
            Failure::Rejected(_) | Failure::Corrupt(_) | Failure::Redirect(_) => {
                let acked = self.oracle.written.get(&attempt);
                return Err(violation!("the writer of attempt {attempt}, acknowledged at {acked:?}, got {failure:?}"));
            }
        }
        self.writers[at] = self.new_writer(at);
        Ok(())
    }
}

/// Seconds after which the simulated replicas evict an idle writer.
pub(super) const IDLE_S: u32 = 3;
const WRITERS: usize = 4;
const BATCHES_MAX: usize = 8;
