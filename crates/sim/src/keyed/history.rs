//! The oracle for the idempotency keys and the epoch of one stream name. It uses only requests, replies and reads.
//!
//! Records are ordered by position, so the replies bound the time at which each was stored. The rules:
//!
//! - every acknowledgement names the position of its own batch, and no batch is stored after its rejection;
//! - a key is not stored twice within the window. Meanwhile, a request with that key gets the original position or a
//!   conflict, whatever its conditions and its epoch are, and even at the bound of the memory;
//! - the epochs of the records never decrease or disappear, unless a request to clear that epoch lies between them;
//! - a reported epoch is one that the stream had during the request.
//!
//! A rewind may lose keys. It keeps at least the epoch of the last record that it keeps.

use std::collections::{BTreeMap, BTreeSet};

use model::{GroupId, StreamId};

use crate::payload::Attempt;
use crate::violation::{ScenarioViolation, violation};

/// One of the streams that have had a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Incarnation {
    pub(super) group: GroupId,
    pub(super) id: StreamId,
}

/// Identifies the records of a batch, and its key. All repeats have the same content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Content {
    /// The key, or a unique number if the batch has none.
    pub(super) number: u32,
    pub(super) has_key: bool,
    /// True for the second of two batches that share a key.
    pub(super) is_rival: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) stream: Incarnation,
    /// `None` if the request clears `epoch`.
    pub(super) content: Option<Content>,
    /// 0 stands for none, here and below.
    pub(super) epoch: u64,
    pub(super) may_raise: bool,
    /// True if a writer has sent this batch before, with the same number.
    pub(super) is_retry: bool,
    pub(super) sent_us: u64,
    /// `u64::MAX` while the outcome is unknown.
    pub(super) received_us: u64,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    /// The request had no effect, for a reason that applies to any request.
    Unavailable,
    Appended {
        first: u64,
        is_repeat: bool,
    },
    Cleared,
    KeyConflict,
    EpochMismatch(u64),
    RaiseDenied,
    /// `match_seq_num` failed, or the memory for keys is full.
    Refused,
}

/// All requests for one name, and the records of its current stream.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) requests: Vec<Request>,
    /// The number of requests from before the latest deletion or rewind.
    old_count: usize,
    /// The batches that have been read, by first sequence number.
    pub(super) log: BTreeMap<u64, ReadBatch>,
    /// The first sequence number that was read. Earlier records were trimmed before a rewind.
    pub(super) start: Option<u64>,
    pub(super) read_end: u64,
    /// The tail before the first request, once the reads have reached it.
    pub(super) old_end: Option<u64>,
    /// The time at which the latest read that reached the tail was sent.
    pub(super) complete_us: u64,
    /// True if this is the first stream since a rewind.
    is_rewound: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ReadBatch {
    pub(super) content: Content,
    pub(super) read_us: u64,
}

/// A batch with the bounds of the time at which it was stored.
#[derive(Debug)]
struct StoredBatch {
    first: u64,
    content: Content,
    earliest_us: u64,
    latest_us: u64,
    /// The requests that may have stored it.
    senders: Vec<Request>,
}

/// The epochs that a stream may have had from one batch to the next.
#[derive(Debug)]
struct EpochState {
    epochs: BTreeSet<u64>,
    earliest_us: u64,
    latest_us: u64,
}

impl Content {
    /// Returns the value in the bodies. It differs from the attempts of all other workloads.
    pub(super) fn attempt(self, stream: usize) -> Attempt {
        1 << 63
            | (stream as u64) << 40
            | u64::from(self.number) << 2
            | u64::from(self.has_key) << 1
            | u64::from(self.is_rival)
    }

    pub(super) fn of(attempt: Attempt) -> Self {
        let number = u32::try_from((attempt >> 2) & u64::from(u32::MAX)).expect("the value is masked");
        Self { number, has_key: attempt & 2 != 0, is_rival: attempt & 1 != 0 }
    }
}

impl Request {
    /// Returns a request without records, whose outcome is not known yet.
    pub(super) const fn sent(stream: Incarnation, epoch: u64, sent_us: u64) -> Self {
        let outcome = Outcome::Unknown;
        Self {
            stream,
            content: None,
            epoch,
            may_raise: false,
            is_retry: false,
            sent_us,
            received_us: u64::MAX,
            outcome,
        }
    }

    /// Returns the position at which this very request has stored its batch, if its reply shows that.
    const fn own_position(&self) -> Option<u64> {
        if let Outcome::Appended { first, is_repeat: false } = self.outcome
            && !self.is_retry
        {
            Some(first)
        } else {
            None
        }
    }

    fn may_have_stored(&self, position: u64) -> bool {
        self.outcome == Outcome::Unknown || self.outcome == Outcome::Appended { first: position, is_repeat: false }
    }

    const fn may_clear(&self) -> bool {
        self.content.is_none() && matches!(self.outcome, Outcome::Unknown | Outcome::Cleared)
    }
}

impl History {
    /// Starts the history of the next stream, or that of a stream after a rewind.
    pub(super) fn restart(&mut self, is_rewound: bool) {
        let mut requests = std::mem::take(&mut self.requests);
        // The survivor of a recovery also applies entries that the lost nodes had overwritten.
        for request in requests.iter_mut().filter(|it| is_rewound && it.outcome == Outcome::Unavailable) {
            request.outcome = Outcome::Unknown;
        }
        let is_rewound = is_rewound || (self.is_rewound && self.old_end.is_none());
        *self = Self { old_count: requests.len(), requests, is_rewound, ..Self::default() };
    }

    /// Records that a read which was sent at `sent_us` has reached the tail.
    pub(super) fn on_tail_read(&mut self, tail: u64, sent_us: u64) {
        self.start.get_or_insert(tail);
        self.old_end.get_or_insert(tail);
        self.complete_us = sent_us;
    }

    /// Checks all rules. Returns the number of keys that were stored again after their window.
    pub(super) fn verify(&self, stream: Incarnation, window_us: u64) -> Result<u64, ScenarioViolation> {
        let Some(old_end) = self.old_end else { return Ok(0) };
        // The log has everything on which these replies depend.
        let settled: Vec<_> =
            self.requests[self.old_count..].iter().filter(|it| it.received_us < self.complete_us).copied().collect();
        settled.iter().try_for_each(|request| self.check_position(request, old_end))?;
        let batches = self.stored_batches(stream, old_end)?;
        let clears: Vec<_> = self.requests.iter().filter(|it| it.stream == stream && it.may_clear()).copied().collect();
        let states = epoch_states(self.initial_state(stream, old_end, &clears), &batches, &clears)?;
        settled.iter().try_for_each(|request| check_reported_epoch(request, &states, &clears))?;
        self.check_keys(&batches, &settled, window_us)
    }

    fn check_position(&self, request: &Request, old_end: u64) -> Result<(), ScenarioViolation> {
        let Outcome::Appended { first, is_repeat } = request.outcome else { return Ok(()) };
        let found = self.log.get(&first).map(|batch| batch.content);
        let is_trimmed = self.start.is_some_and(|start| first < start);
        let may_repeat = request.is_retry || request.content.is_some_and(|content| content.has_key);
        if found != request.content && !is_trimmed {
            Err(violation!("{request:?} was acknowledged, but the stream has {found:?} there"))
        } else if (is_repeat && !may_repeat) || request.own_position().is_some_and(|first| first < old_end) {
            Err(violation!("the reply to {request:?} states wrongly whether it is a repeat"))
        } else {
            Ok(())
        }
    }

    fn stored_batches(&self, stream: Incarnation, old_end: u64) -> Result<Vec<StoredBatch>, ScenarioViolation> {
        let mut by_content = BTreeMap::<_, Vec<_>>::new();
        let mut acked_us = BTreeMap::new();
        for (index, request) in self.requests.iter().enumerate().filter(|(_, it)| it.stream == stream) {
            let is_old = index < self.old_count;
            if let Outcome::Appended { first, .. } = request.outcome
                && !is_old
            {
                let known_us = acked_us.entry(first).or_insert(u64::MAX);
                *known_us = request.received_us.min(*known_us);
            }
            if !is_old || request.outcome == Outcome::Unknown {
                by_content.entry(request.content).or_default().push(*request);
            }
        }
        let mut batches = Vec::new();
        let mut latest_us = u64::MAX;
        for (&first, &ReadBatch { content, read_us }) in self.log.range(old_end..).rev() {
            latest_us = latest_us.min(read_us).min(acked_us.get(&first).copied().unwrap_or(u64::MAX));
            let requests = by_content.get(&Some(content)).map_or(&[][..], Vec::as_slice);
            let senders = find_senders(requests, first, latest_us)?;
            let earliest_us = senders.iter().map(|sender| sender.sent_us).min().unwrap_or(0);
            batches.push(StoredBatch { first, content, earliest_us, latest_us, senders });
        }
        batches.reverse();
        let mut earliest_us = 0;
        for batch in &mut batches {
            earliest_us = earliest_us.max(batch.earliest_us);
            batch.earliest_us = earliest_us;
        }
        Ok(batches)
    }

    /// A rewind can keep the epoch of a later time than the records, because it takes the epoch from a catalog.
    fn initial_state(&self, stream: Incarnation, old_end: u64, clears: &[Request]) -> EpochState {
        let mut state = EpochState { epochs: BTreeSet::from([0]), earliest_us: 0, latest_us: 0 };
        if !self.is_rewound {
            return state;
        }
        let old = || self.requests[..self.old_count].iter().filter(|it| it.stream == stream);
        state.epochs.extend(old().map(|request| request.epoch));
        state.latest_us = self.requests.get(self.old_count).map_or(u64::MAX, |first| first.sent_us);
        if let Some((first, last)) = self.log.range(..old_end).next_back() {
            let senders = || old().filter(|it| it.content == Some(last.content) && it.may_have_stored(*first));
            let sent_us = senders().map(|sender| sender.sent_us).min().unwrap_or(0);
            let lowest = senders().map(|sender| sender.epoch).min().unwrap_or(0);
            if !clears.iter().any(|clear| clear.epoch >= lowest && clear.received_us >= sent_us) {
                state.epochs.retain(|epoch| *epoch >= lowest);
            }
        }
        state
    }

    fn check_keys(
        &self,
        batches: &[StoredBatch],
        settled: &[Request],
        window_us: u64,
    ) -> Result<u64, ScenarioViolation> {
        let mut by_key = BTreeMap::<_, Vec<&StoredBatch>>::new();
        let mut expired_count = 0;
        for batch in batches {
            let copies = by_key.entry(batch.content.number).or_default();
            if let Some(earlier) = copies.last() {
                if !batch.content.has_key || batch.latest_us < earlier.earliest_us + window_us {
                    return Err(violation!("a batch is stored twice within {window_us} us: {earlier:?} and {batch:?}"));
                }
                expired_count += 1;
            }
            copies.push(batch);
        }
        for request in settled {
            let Some(content) = request.content.filter(|content| content.has_key) else { continue };
            let copies = by_key.get(&content.number).map_or(&[][..], Vec::as_slice);
            check_recognized(request, copies, window_us)?;
            let has_rival = copies.iter().any(|it| it.content != content && it.earliest_us <= request.received_us);
            let was_sent_before =
                |old: &Request| old.content == Some(Content { is_rival: !content.is_rival, ..content });
            if request.outcome == Outcome::KeyConflict
                && !has_rival
                && !(self.is_rewound && self.requests[..self.old_count].iter().any(was_sent_before))
            {
                return Err(violation!("{request:?} conflicts with no stored batch"));
            }
        }
        Ok(expired_count)
    }
}

/// Returns those of the requests with one content that may have stored it at `first`.
fn find_senders(requests: &[Request], first: u64, latest_us: u64) -> Result<Vec<Request>, ScenarioViolation> {
    let certain: Vec<_> = requests.iter().filter(|it| it.own_position() == Some(first)).copied().collect();
    let possible: Vec<_> =
        requests.iter().filter(|it| it.sent_us <= latest_us && it.may_have_stored(first)).copied().collect();
    match certain.len() {
        0 if possible.is_empty() => Err(violation!("no request can have stored the batch at {first}: {requests:?}")),
        0 => Ok(possible),
        1 => Ok(certain),
        _ => Err(violation!("a repeat was not reported as one: {certain:?}")),
    }
}

/// Checks the reply to a request that began and ended within the window of a stored batch with its key.
fn check_recognized(request: &Request, copies: &[&StoredBatch], window_us: u64) -> Result<(), ScenarioViolation> {
    let is_in_window =
        |it: &&&StoredBatch| it.latest_us < request.sent_us && request.received_us < it.earliest_us + window_us;
    let Some(original) = copies.iter().find(is_in_window).filter(|_| !request.is_retry) else { return Ok(()) };
    let expected = if request.content == Some(original.content) {
        Outcome::Appended { first: original.first, is_repeat: true }
    } else {
        Outcome::KeyConflict
    };
    if request.outcome == expected || request.outcome == Outcome::Unavailable {
        return Ok(());
    }
    Err(violation!("{request:?} is not recognized within {window_us} us of {original:?}"))
}

/// Returns the initial state and the one after each batch. Fails at the first batch that no state admits.
fn epoch_states(
    initial: EpochState,
    batches: &[StoredBatch],
    clears: &[Request],
) -> Result<Vec<EpochState>, ScenarioViolation> {
    let mut states = vec![initial];
    for batch in batches {
        let before = states.last().expect("the initial state is the first");
        let is_between = |clear: &Request| clear.received_us >= before.earliest_us && clear.sent_us <= batch.latest_us;
        let may_be_cleared = clears.iter().any(|clear| before.epochs.contains(&clear.epoch) && is_between(clear));
        let is_admitted = |sender: &&Request| {
            let mut current = before.epochs.iter().copied().chain(may_be_cleared.then_some(0));
            current.any(|epoch| sender.epoch == epoch || (sender.epoch > epoch && sender.may_raise))
        };
        let epochs: BTreeSet<_> = batch.senders.iter().filter(is_admitted).map(|sender| sender.epoch).collect();
        if epochs.is_empty() {
            return Err(violation!("{batch:?} was stored although the epoch was one of {:?}", before.epochs));
        }
        states.push(EpochState { epochs, earliest_us: batch.earliest_us, latest_us: batch.latest_us });
    }
    Ok(states)
}

fn check_reported_epoch(request: &Request, states: &[EpochState], clears: &[Request]) -> Result<(), ScenarioViolation> {
    let from = states.partition_point(|state| state.latest_us < request.sent_us).saturating_sub(1);
    let mut epochs = BTreeSet::new();
    for state in states[from..].iter().take_while(|state| state.earliest_us <= request.received_us) {
        for &epoch in &state.epochs {
            let mut own = clears.iter().filter(|it| it.epoch == epoch && it.received_us >= state.earliest_us);
            let has_ended = |clear: &Request| clear.sent_us > state.latest_us && clear.received_us < request.sent_us;
            epochs.extend((!own.clone().any(has_ended)).then_some(epoch));
            epochs.extend(own.any(|clear| clear.sent_us <= request.received_us).then_some(0));
        }
    }
    let is_justified = match request.outcome {
        Outcome::EpochMismatch(reported) => {
            epochs.contains(&reported)
                && reported != request.epoch
                && (request.content.is_none() || reported > request.epoch)
        }
        Outcome::RaiseDenied => !request.may_raise && epochs.iter().any(|epoch| *epoch < request.epoch),
        Outcome::Cleared => epochs.contains(&request.epoch) || epochs.contains(&0),
        Outcome::Unknown
        | Outcome::Unavailable
        | Outcome::Appended { .. }
        | Outcome::KeyConflict
        | Outcome::Refused => true,
    };
    if is_justified { Ok(()) } else { Err(violation!("the epoch during {request:?} was one of {epochs:?}")) }
}
