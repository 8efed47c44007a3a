//! Tracking of unsettled appends: those that were sent and may still appear in a log.

mod leases;

use std::collections::BTreeMap;

use engine::event::SessionId;
pub(crate) use leases::{LeaseOperation, LeaseRequests, SentLeaseRequest};
use model::{BasinId, Command, StreamId, StreamName};

use crate::payload::Attempt;
use crate::violation::{Rule, Violation, violated};

/// An in-flight append.
#[derive(Debug, Clone)]
pub(crate) struct SentAppend {
    /// Number of records in the batch.
    pub records_count: u32,
    /// Set if the batch is a single command, and so has no body that identifies the attempt.
    pub lone_command: Option<Command>,
    /// Incarnation of the target basin.
    pub basin: BasinId,
    /// Target stream.
    pub stream: StreamName,
    /// Expected sequence number, if any.
    pub match_seq_num: Option<u64>,
    /// Expected fencing token, if any. The empty string is the empty token.
    pub fencing_token: Option<String>,
    /// Session and index within the session.
    pub session: Option<(SessionId, u64)>,
    /// Stream and first sequence number at which the batch was found in the log.
    pub log_position: Option<(StreamId, u64)>,
}

/// All appends that may still appear in a log, and the progress of their sessions.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    in_flight: BTreeMap<Attempt, SentAppend>,
    /// In-flight lease requests. Requests that also fence appear in `in_flight` as well.
    pub(crate) leases: LeaseRequests,
    sessions: BTreeMap<SessionId, SessionProgress>,
}

/// Progress of an append session.
#[derive(Debug, Default)]
struct SessionProgress {
    /// Lowest input index that may still appear in the log.
    next: u64,
    /// Index of the first input that failed.
    failed: Option<u64>,
}

impl Attempts {
    /// Records that a client sent an append.
    pub(crate) fn send(&mut self, attempt: Attempt, sent: SentAppend) {
        if let Some((session, _)) = sent.session {
            self.sessions.entry(session).or_default();
        }
        self.in_flight.insert(attempt, sent);
    }

    /// Returns an unsettled append.
    #[must_use]
    pub(crate) fn get(&self, attempt: Attempt) -> Option<&SentAppend> {
        self.in_flight.get(&attempt)
    }

    /// Finds the append to this stream that consists of only `command`. All lease releases set the empty token, so an
    /// append whose condition matches the current `token` is preferred.
    #[must_use]
    pub(crate) fn find_by_command(
        &self,
        basin: BasinId,
        stream: &StreamName,
        token: &str,
        command: &Command,
    ) -> Option<Attempt> {
        let matches_command = |s: &SentAppend| {
            s.log_position.is_none()
                && s.basin == basin
                && s.stream == *stream
                && s.lone_command.as_ref() == Some(command)
        };
        let is_fenced = |s: &SentAppend| s.fencing_token.as_ref().is_some_and(|given| given != token);
        let all = self.in_flight.iter().filter(|(_, s)| matches_command(s));
        all.min_by_key(|(attempt, s)| (is_fenced(s), **attempt)).map(|(attempt, _)| *attempt)
    }

    /// Records that the batch was found in a log, and checks uniqueness and session order.
    pub(crate) fn record_logged(&mut self, attempt: Attempt, stream: StreamId, first: u64) -> Result<(), Violation> {
        let Some(sent) = self.in_flight.get_mut(&attempt) else {
            return violated(
                Rule::SentOnce,
                format!("batch {attempt} at {first} was never sent, or was already rejected or settled"),
            );
        };
        if let Some((_, before)) = sent.log_position.replace((stream, first)) {
            return violated(Rule::SentOnce, format!("batch {attempt} is at {before} and again at {first}"));
        }
        let Some((session, input_index)) = sent.session else { return Ok(()) };
        let progress = self.sessions.entry(session).or_default();
        if input_index < progress.next || progress.failed.is_some_and(|failed| failed < input_index) {
            let message = format!(
                "input {input_index} of session {} (append {attempt}) is in the log, but the next expected input is \
                 {} and the first failed input is {:?}",
                session.number, progress.next, progress.failed
            );
            return violated(Rule::SessionOrder, message);
        }
        progress.next = input_index + 1;
        Ok(())
    }

    /// Removes an append that got its reply. It must not appear in a log after this.
    pub(crate) fn settle(&mut self, attempt: Attempt) -> Option<SentAppend> {
        self.in_flight.remove(&attempt)
    }

    /// Removes an append that was rejected for any reason, and marks its session as failed.
    pub(crate) fn reject(&mut self, attempt: Attempt) -> Option<SentAppend> {
        let sent = self.in_flight.remove(&attempt)?;
        if let Some((session, input_index)) = sent.session {
            let failed = self.sessions.entry(session).or_default().failed.get_or_insert(input_index);
            *failed = input_index.min(*failed);
        }
        Some(sent)
    }

    /// Removes the appends lost in a crash, after the recovered log has been scanned. An append not found by then can
    /// never appear. Returns the numbers of appends found and not found.
    pub(crate) fn forget(&mut self, lost: impl IntoIterator<Item = Attempt>) -> (u64, u64) {
        let mut found = 0;
        let mut vanished = 0;
        for attempt in lost {
            self.leases.settle(attempt);
            match self.in_flight.remove(&attempt) {
                Some(SentAppend { log_position: Some(_), .. }) => found += 1,
                Some(_) => vanished += 1,
                None => {}
            }
        }
        (found, vanished)
    }
}
