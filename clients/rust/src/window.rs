//! The unacknowledged batches of an idempotent writer, and what is known about their outcome. Performs no I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::codec::AppendMessage;
use crate::error::{Error, ErrorDetail, ErrorKind, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::idempotency_key::IdempotencyKey;
use crate::position::{AppendAck, Position};
use crate::proto::{AppendRecord, AppendRequest, AppendResponse, Writer};
use crate::record::Conditions;
use crate::runtime::random;

/// The number of batches that the server remembers for each writer.
pub(crate) const WINDOW_BATCHES_MAX: usize = 64;
/// An older tail is replaced before a first attempt. The server forgets writers after 15 minutes, and could then not
/// judge a retry if another writer has appended since that tail.
pub(crate) const TAIL_AGE_MAX: Duration = Duration::from_secs(600);

/// A writer whose batches are all acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdleWriter {
    id: u64,
    next_batch_num: u32,
}

impl IdleWriter {
    pub(crate) fn new() -> Self {
        Self { id: random().max(1), next_batch_num: 0 }
    }
}

/// One idempotent writer of one stream. The default value needs [`Self::set_writer`] before it sends.
#[derive(Debug, Default)]
pub(crate) struct Window {
    writer_id: u64,
    /// The number of the oldest unacknowledged batch.
    first_batch_num: u32,
    /// The latest tail that has been seen. It decreases if a restore has lost records.
    known_tail: u64,
    batches: VecDeque<Batch>,
    /// The number of batches that the current attempt has sent.
    sent: usize,
    /// The number of batches that an earlier attempt may have stored. They are always the oldest.
    in_doubt: usize,
    /// The number of those batches that an attempt without a response has sent. A frozen node may still store them.
    unanswered: usize,
}

#[derive(Debug)]
struct Batch {
    records: Arc<Vec<AppendRecord>>,
    conditions: Conditions,
    key: Option<IdempotencyKey>,
    /// Fixed while the batch is in doubt. A later tail could make the server store it again.
    known_tail: u64,
}

impl Window {
    pub(crate) fn new() -> Self {
        Self { writer_id: IdleWriter::new().id, ..Self::default() }
    }

    /// Returns the writer of an empty window.
    pub(crate) fn writer(&self) -> IdleWriter {
        assert!(self.is_empty(), "a writer with an unacknowledged batch must not be reused");
        IdleWriter { id: self.writer_id, next_batch_num: self.first_batch_num }
    }

    pub(crate) fn set_writer(&mut self, writer: IdleWriter) {
        assert_eq!(self.outcome(0), Outcome::NoEffect, "a batch that may be stored must keep its writer");
        self.writer_id = writer.id;
        self.first_batch_num = writer.next_batch_num;
    }

    pub(crate) fn len(&self) -> usize {
        self.batches.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns the metered size of the oldest batch, or 0 if there is none.
    pub(crate) fn oldest_bytes(&self) -> usize {
        self.batches.front().map_or(0, |batch| batch.records.iter().map(AppendRecord::metered_size).sum())
    }

    /// Returns true if a batch may be added. Before its batch numbers overflow, a writer drains and gets a new ID.
    pub(crate) fn has_room(&self) -> bool {
        self.len() < WINDOW_BATCHES_MAX && self.first_batch_num < BATCH_NUM_MAX
    }

    pub(crate) fn push(
        &mut self,
        records: Arc<Vec<AppendRecord>>,
        conditions: Conditions,
        key: Option<IdempotencyKey>,
    ) {
        self.batches.push_back(Batch { records, conditions, key, known_tail: self.known_tail });
    }

    /// Records a tail of the stream, and applies it to the batches that cannot have been stored.
    pub(crate) fn set_tail(&mut self, tail: u64) {
        self.known_tail = tail;
        for batch in self.batches.iter_mut().skip(self.sent.max(self.in_doubt)) {
            batch.known_tail = self.known_tail;
        }
    }

    /// Returns the next batch that the current attempt must send.
    pub(crate) fn next_unsent(&mut self) -> Option<AppendMessage> {
        let batch = self.batches.get(self.sent)?;
        let unacknowledged = u32::try_from(self.sent).ok()?;
        self.sent += 1;
        let batch_num = self.first_batch_num + unacknowledged;
        let writer = Some(Writer { id: self.writer_id, batch_num, unacknowledged, known_tail: batch.known_tail });
        let idempotency_key = batch.key.as_ref().map(|key| key.text.clone()).unwrap_or_default();
        let Conditions { fencing_token, match_seq_num, epoch } = batch.conditions.clone();
        let head = AppendRequest { match_seq_num, fencing_token, writer, idempotency_key, epoch, ..<_>::default() };
        Some(AppendMessage { head, records: Arc::clone(&batch.records) })
    }

    /// Removes the oldest batch, which `response` acknowledges.
    pub(crate) fn acknowledge(&mut self, response: &AppendResponse) -> Result<AppendAck> {
        let (Some(start), Some(end), Some(tail)) = (response.start, response.end, response.tail) else {
            return Err(Error::invalid_response("an acknowledgement lacks a position"));
        };
        let expected = self.batches.front().filter(|_| self.sent > 0).map(|batch| batch.records.len() as u64);
        if expected.is_none() || end.seq_num.checked_sub(start.seq_num) != expected {
            return Err(Error::invalid_response("an acknowledgement does not match its batch"));
        }
        self.batches.pop_front();
        self.first_batch_num += 1;
        self.sent -= 1;
        self.in_doubt = self.in_doubt.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_sub(1);
        self.set_tail(tail.seq_num);
        if self.is_empty() && !self.has_room() {
            *self = Self { known_tail: self.known_tail, ..Self::new() };
        }
        let [start, end, tail] = [start, end, tail].map(Position::from_proto);
        Ok(AppendAck { start, end, tail, is_repeat: response.is_repeat })
    }

    /// Ends the current attempt. Returns `error` with the outcome of the oldest batch over all its attempts.
    pub(crate) fn fail_attempt(&mut self, error: Error) -> Error {
        let sent = std::mem::take(&mut self.sent);
        let mut is_retryable = error.is_retryable();
        let code = error.code();
        // The stream can still reach a later expected number before a delayed attempt arrives.
        let has_failed_condition = FAILED_CONDITIONS.contains(&code)
            || (code == ErrorCode::SeqNumMismatch && !self.expects_later_seq_num(&error));
        if error.kind() == ErrorKind::Timeout && error.outcome() == Outcome::Unknown {
            self.unanswered = self.unanswered.max(sent);
        }
        if has_failed_condition {
            // The server recognizes a stored batch before it checks conditions.
            self.in_doubt = self.unanswered;
        } else if error.outcome() == Outcome::Unknown {
            self.in_doubt = self.in_doubt.max(sent);
        } else if code == ErrorCode::OutcomeUnknown {
            // This attempt stored nothing. If no other can have, the batch is sent again with a newer tail.
            is_retryable = self.in_doubt == 0;
        }
        error.with_outcome(self.outcome(0)).with_retryable(is_retryable)
    }

    /// Ends the current attempt, and counts all batches as possibly stored until they are acknowledged.
    pub(crate) fn doubt_all(&mut self) {
        self.sent = 0;
        self.in_doubt = self.len();
        self.unanswered = self.len();
    }

    fn expects_later_seq_num(&self, error: &Error) -> bool {
        let expected = self.batches.front().and_then(|batch| batch.conditions.match_seq_num);
        matches!((expected, error.detail()), (Some(expected), Some(ErrorDetail::NextSeqNum(next))) if *next < expected)
    }

    /// Returns the outcome of the batch at `index`, if it is not sent again.
    pub(crate) fn outcome(&self, index: usize) -> Outcome {
        if index < self.sent.max(self.in_doubt) { Outcome::Unknown } else { Outcome::NoEffect }
    }
}

const BATCH_NUM_MAX: u32 = 1 << 31;
/// The rejections that also apply to each delayed attempt of the batch.
const FAILED_CONDITIONS: [ErrorCode; 3] =
    [ErrorCode::FencingTokenMismatch, ErrorCode::EpochMismatch, ErrorCode::IdempotencyKeyConflict];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::error_detail::Cause;
    use crate::proto::{ErrorDetail, Position};

    fn push(window: &mut Window, batches: usize) {
        for _ in 0..batches {
            let records = vec![AppendRecord { body: "a".into(), ..<_>::default() }];
            window.push(Arc::new(records), Conditions::default(), None);
        }
    }

    /// Returns the number, the unacknowledged predecessors and the known tail of each batch.
    fn send(window: &mut Window) -> Vec<(u32, u32, u64)> {
        let writers = std::iter::from_fn(|| window.next_unsent()?.head.writer);
        writers.map(|writer| (writer.batch_num, writer.unacknowledged, writer.known_tail)).collect()
    }

    fn response(start: u64, end: u64) -> AppendResponse {
        let at = |seq_num| Some(Position { seq_num, timestamp: 0 });
        AppendResponse { start: at(start), end: at(end), tail: at(end), ..AppendResponse::default() }
    }

    fn refusal(code: &str) -> Error {
        Error::server(ErrorDetail { code: code.into(), no_effect: true, ..<_>::default() }, String::new(), None)
    }

    fn in_doubt(batches: usize) -> Window {
        let mut window = Window::new();
        push(&mut window, batches);
        send(&mut window);
        window.fail_attempt(Error::ended_early());
        window
    }

    #[test]
    fn retry_keeps_the_number_and_the_tail_of_a_batch_in_doubt() {
        let mut window = in_doubt(2);
        push(&mut window, 1);
        window.set_tail(5);
        assert_eq!(send(&mut window), [(0, 0, 0), (1, 1, 0), (2, 2, 5)]);
        window.acknowledge(&response(8, 9)).unwrap();
        window.fail_attempt(Error::ended_early());
        window.set_tail(20);
        push(&mut window, 1);
        assert_eq!(send(&mut window), [(1, 0, 0), (2, 1, 5), (3, 2, 20)]);
    }

    #[test]
    fn refusal_does_not_remove_the_doubt_of_an_earlier_attempt() {
        let mut window = in_doubt(1);
        push(&mut window, 1);
        send(&mut window);
        assert_eq!(window.fail_attempt(refusal("permission_denied")).outcome(), Outcome::Unknown);
        assert_eq!(window.outcome(1), Outcome::NoEffect);
    }

    #[test]
    fn failed_condition_means_that_nothing_was_stored() {
        for code in ["seq_num_mismatch", "fencing_token_mismatch", "epoch_mismatch", "idempotency_key_conflict"] {
            let mut window = in_doubt(2);
            send(&mut window);
            assert_eq!(window.fail_attempt(refusal(code)).outcome(), Outcome::NoEffect, "{code}");
            assert_eq!(window.outcome(1), Outcome::NoEffect);
        }
    }

    #[test]
    fn keyed_batch_keeps_a_forgotten_writer() {
        let mut window = in_doubt(1);
        window.batches[0].key = Some(IdempotencyKey { text: "key".into() });
        send(&mut window);
        let error = window.fail_attempt(refusal("outcome_unknown"));
        assert_eq!((error.is_retryable(), error.outcome()), (false, Outcome::Unknown));
        window.set_tail(9);
        assert_eq!(send(&mut window), [(0, 0, 0)]);
        assert!(window.acknowledge(&AppendResponse { is_repeat: true, ..response(3, 4) }).unwrap().is_repeat);
    }

    #[test]
    fn sequence_number_that_the_stream_has_not_reached_shows_nothing() {
        for (next, expected) in [(4, Outcome::Unknown), (6, Outcome::NoEffect)] {
            let mut window = in_doubt(1);
            window.batches[0].conditions.match_seq_num = Some(5);
            send(&mut window);
            let code = "seq_num_mismatch".into();
            let cause = Some(Cause::NextSeqNum(next));
            let error =
                Error::server(ErrorDetail { code, no_effect: true, cause, ..<_>::default() }, String::new(), None);
            assert_eq!(window.fail_attempt(error).outcome(), expected);
        }
    }

    #[test]
    fn forgotten_writer_is_retried_only_without_doubt() {
        let mut fresh = Window::new();
        push(&mut fresh, 1);
        for (mut window, expected) in [(fresh, (true, Outcome::NoEffect)), (in_doubt(1), (false, Outcome::Unknown))] {
            send(&mut window);
            let error = window.fail_attempt(refusal("outcome_unknown"));
            assert_eq!((error.is_retryable(), error.outcome()), expected);
        }
    }

    #[test]
    fn safe_retry_keeps_its_tail_and_its_doubt_after_any_refusal() {
        let mut window = in_doubt(1);
        window.doubt_all();
        for code in ["fencing_token_mismatch", "outcome_unknown", "stream_not_found"] {
            window.set_tail(9);
            assert_eq!(send(&mut window), [(0, 0, 0)]);
            let error = window.fail_attempt(refusal(code));
            assert_eq!((error.is_retryable(), error.outcome()), (false, Outcome::Unknown));
        }
    }

    #[test]
    fn acknowledgement_must_match_a_sent_batch() {
        let mut window = in_doubt(1);
        assert!(window.acknowledge(&response(0, 1)).is_err());
        send(&mut window);
        assert!(window.acknowledge(&response(0, 2)).is_err());
        assert!(window.acknowledge(&response(0, 1)).is_ok());
    }

    #[test]
    fn writer_drains_and_changes_its_id_before_its_numbers_overflow() {
        let mut window = Window { first_batch_num: BATCH_NUM_MAX - 1, ..Window::new() };
        let old_id = window.writer_id;
        push(&mut window, 2);
        send(&mut window);
        window.acknowledge(&response(0, 1)).unwrap();
        assert!(!window.has_room());
        window.acknowledge(&response(1, 2)).unwrap();
        push(&mut window, 1);
        assert_eq!(send(&mut window), [(0, 0, 2)]);
        assert_ne!(window.writer_id, old_id);
    }
}
