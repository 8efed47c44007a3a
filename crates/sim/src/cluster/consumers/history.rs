//! The oracle for deliveries. It knows only what the clients have sent and received. The rules:
//!
//! - delivery starts after everything that was acknowledged before the start was requested, and includes everything
//!   that was sent after it was confirmed; from the earliest records, it skips only trimmed ones;
//! - a session receives a stream in order, with the appended records, and every gap is a reported trim;
//! - a new attachment resumes at or after each acknowledged commit, and never beyond what was committed;
//! - a stream that is behind gets a turn within a bounded number of other turns;
//! - after the faults, every acknowledged record is delivered, unless its stream was deleted.
//!
//! A recovery releases a group from the entries that its survivor lacks. It must then reject its earlier cursors.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine::event::Appended;
use engine::tasks::subscription::{Event, TurnRead};
use model::GroupId;
use model::consumer::{ConsumerStart, MemberId};
use model::stored::StoredRecords;

use super::fences::Fences;
use super::sharing::{Receipt, Sharing};
use super::stream_key::{StreamKey, key_of};
use crate::cluster::Cluster;
use crate::cluster::divergence::SKIPPED_COUNT;
use crate::payload::{self, Attempt};
use crate::violation::{ScenarioViolation, violation};

/// A sequence number for each of some streams.
pub(super) type SeqNums = BTreeMap<StreamKey, u64>;

#[derive(Default)]
pub(super) struct History {
    streams: BTreeMap<StreamKey, StreamHistory>,
    /// The consumers and unnamed subscriptions, by number. A consumer leaves when its deletion is requested.
    pub(super) subscribers: BTreeMap<u64, Subscriber>,
}

#[derive(Default)]
pub(super) struct StreamHistory {
    /// Empty until an append is acknowledged.
    pub(super) name: String,
    /// The time at which each acknowledged batch was sent, by its first sequence number.
    sent_us: BTreeMap<u64, u64>,
    /// The batch that starts at each sequence number, according to an acknowledgement or a delivery.
    attempts: BTreeMap<u64, Attempt>,
    pub(super) acked_end: u64,
    /// The highest trim point that was requested.
    pub(super) trimmed: u64,
    pub(super) may_be_deleted: bool,
    /// True if a rewind may have skipped some of its sequence numbers.
    may_have_gaps: bool,
}

/// A named consumer or an unnamed subscription.
pub(super) struct Subscriber {
    pub(super) prefix: &'static str,
    pub(super) start: ConsumerStart,
    /// True if it follows the Kafka partitions, whose contents and trims this oracle does not know.
    is_kafka: bool,
    /// The acknowledged ends of its streams before its start was requested.
    initial_ends: SeqNums,
    /// The time at which its start was confirmed.
    pub(super) started_us: Option<u64>,
    /// The highest cursors that any session has received.
    pub(super) delivered: SeqNums,
    /// The term in the latest cursor of each group.
    pub(super) terms: BTreeMap<GroupId, u32>,
    /// The term of the cursors from before a recovery, which it commits until the group rejects them.
    pub(super) stale_terms: BTreeMap<GroupId, u32>,
    /// The groups that may have lost its installation, which the reconciler repeats from the earliest records.
    pub(super) rewound: BTreeSet<GroupId>,
    /// The highest valid positions: the start of the first delivery, or a cursor that was sent in a commit.
    pub(super) resume_max: SeqNums,
    /// The highest cursors whose commits were acknowledged.
    pub(super) committed: SeqNums,
    pub(super) sharing: Sharing,
    /// The streams that may wait for a delay or for a commit, because their delivery has failed.
    pub(super) retried: BTreeSet<StreamKey>,
    pub(super) fences: Fences,
}

/// The events that one session has received.
#[derive(Default)]
pub(super) struct Delivery {
    pub(super) subscriber: u64,
    /// `None` for an unnamed subscription.
    pub(super) member: Option<MemberId>,
    /// True if its events fail or time out, so that its streams can start again at any time.
    pub(super) may_fail: bool,
    /// The lowest sequence numbers at which the next events may start.
    next: SeqNums,
    /// The end of the last event of each stream.
    pub(super) cursors: SeqNums,
    /// The streams whose tails the current attachments are known to have seen.
    waiting: BTreeMap<StreamKey, Waiting>,
}

struct Waiting {
    tail_seq_num: u64,
    /// The turns that other streams of the group have had while this one was behind.
    passed_count: u32,
}

impl Delivery {
    pub(super) fn new(subscriber: u64) -> Self {
        Self { subscriber, ..Self::default() }
    }
}

impl History {
    pub(super) fn stream(&mut self, key: StreamKey) -> &mut StreamHistory {
        self.streams.entry(key).or_default()
    }

    /// Adds a subscriber, before its start is requested.
    pub(super) fn add_subscriber(&mut self, number: u64, prefix: &'static str, start: ConsumerStart, is_kafka: bool) {
        let mut new = Subscriber {
            prefix,
            start,
            is_kafka,
            initial_ends: SeqNums::new(),
            started_us: None,
            delivered: SeqNums::new(),
            terms: BTreeMap::new(),
            stale_terms: BTreeMap::new(),
            rewound: BTreeSet::new(),
            resume_max: SeqNums::new(),
            committed: SeqNums::new(),
            sharing: Sharing::default(),
            retried: BTreeSet::new(),
            fences: Fences::default(),
        };
        let followed = self.streams.iter().filter(|(_, stream)| new.follows(stream));
        new.initial_ends = followed.map(|(key, stream)| (*key, stream.acked_end)).collect();
        self.subscribers.insert(number, new);
    }

    pub(super) fn into_streams(self) -> impl Iterator<Item = (StreamKey, StreamHistory)> {
        self.streams.into_iter()
    }

    /// Forgets what a recovery of `group` may lose. `kept_end` returns the end of a stream's batches that it must keep.
    pub(super) fn rewind(&mut self, group: GroupId, kept_end: impl Fn(&BTreeMap<u64, Attempt>) -> u64) {
        // The Kafka partitions have no known batches, so they may lose anything.
        for (key, stream) in self.streams.iter_mut().filter(|(key, _)| key.0 == group) {
            let end = kept_end(&stream.attempts);
            stream.truncate(end);
            let cursors = self.subscribers.values_mut().filter_map(|subscriber| subscriber.delivered.get_mut(key));
            cursors.for_each(|cursor| *cursor = end.min(*cursor));
        }
        for subscriber in self.subscribers.values_mut() {
            subscriber.committed.retain(|key, _| key.0 != group);
            subscriber.initial_ends.retain(|key, _| key.0 != group);
            subscriber.stale_terms.extend(subscriber.terms.get_key_value(&group));
            subscriber.rewound.insert(group);
            subscriber.sharing.rewind(group);
            subscriber.fences.forget_group(group);
        }
    }

    /// Records that a named session attaches to a group, which then starts at its committed positions.
    pub(super) fn on_attach(&self, delivery: &mut Delivery, group: GroupId) {
        let Some(subscriber) = self.subscribers.get(&delivery.subscriber) else { return };
        delivery.next.retain(|key, _| key.0 != group);
        delivery.next.extend(of_group(&subscriber.committed, group));
        delivery.waiting.retain(|key, _| key.0 != group);
        if subscriber.start == ConsumerStart::Earliest {
            let ends = of_group(&subscriber.initial_ends, group);
            delivery.waiting.extend(ends.map(|(key, tail_seq_num)| (key, Waiting { tail_seq_num, passed_count: 0 })));
        }
    }

    /// Verifies that a turn starves no other stream. The session must hold only one turn of the group at a time.
    pub(super) fn check_fairness(&mut self, delivery: &mut Delivery, read: &TurnRead) -> Result<(), ScenarioViolation> {
        let number = delivery.subscriber;
        let key = key_of(read);
        let Some(subscriber) = self.subscribers.get(&number).filter(|it| it.retried.is_empty()) else { return Ok(()) };
        for (other, waiting) in delivery.waiting.iter_mut().filter(|(other, _)| other.0 == key.0 && **other != key) {
            let stream = self.streams.entry(*other).or_default();
            let reached = delivery.next.get(other).max(subscriber.resume_max.get(other)).copied().unwrap_or(0);
            let is_behind = !stream.may_be_deleted && reached.max(stream.trimmed) < waiting.tail_seq_num;
            waiting.passed_count += u32::from(is_behind);
            if waiting.passed_count > PASSED_MAX {
                return Err(violation!("subscriber {number} is behind on {other:?}, but only other streams get turns"));
            }
        }
        if delivery.member.is_some() {
            // The stream may now have its share of the window.
            delivery.waiting.remove(&key);
        } else {
            delivery.waiting.insert(key, Waiting { tail_seq_num: read.tail_seq_num, passed_count: 0 });
        }
        Ok(())
    }

    /// Verifies the events of one turn.
    pub(super) fn on_events(
        &mut self,
        cluster: &mut Cluster,
        delivery: &mut Delivery,
        read: &TurnRead,
        events: &[Event],
    ) -> Result<(), ScenarioViolation> {
        let number = delivery.subscriber;
        let key = key_of(read);
        let name = &read.target.stream;
        let Some(subscriber) = self.subscribers.get_mut(&number) else { return Ok(()) };
        let Some(last) = events.last() else { return Ok(()) };
        let stream = self.streams.entry(key).or_default();
        let next = delivery.next.entry(key).or_default();
        let mut check = || {
            stream.check_events(read.seq_num, events, subscriber.is_kafka)?;
            if subscriber.sharing.is_sought(key) {
                let is_in_gap = |target| stream.is_in_gap_before(target, read.seq_num);
                let is_first = subscriber.sharing.check_replay(read, last.next_seq_num(), is_in_gap)?;
                cluster.counts.replays += u64::from(is_first);
                return Ok(());
            }
            let repeated_from = if delivery.may_fail { read.seq_num.min(*next) } else { *next };
            subscriber.check_start(stream, read, repeated_from)?;
            let Some(member) = delivery.member else { return Ok(()) };
            let alive_until_us = if delivery.may_fail { 0 } else { stream.granted_after_us(read) + ALIVE_US_MIN };
            let receipt = Receipt { member, term: read.term, end_seq_num: last.next_seq_num(), alive_until_us };
            let is_handover =
                subscriber.sharing.check_handover(cluster.now_us, read, receipt, subscriber.resume_max[&key]);
            is_handover.map(|is_handover| cluster.counts.handovers += u64::from(is_handover))
        };
        check()
            .map_err(|problem| violation!("subscriber {number} in `{name}` {key:?} at {}: {problem}", read.seq_num))?;
        *next = last.next_seq_num();
        delivery.cursors.insert(key, *next);
        raise(&mut subscriber.delivered, key, *next);
        subscriber.terms.insert(key.0, read.term);
        Ok(())
    }

    /// Describes an acknowledged record that a subscriber has yet to receive, if there is one.
    pub(super) fn find_undelivered(&self) -> Option<String> {
        self.subscribers.keys().find_map(|number| self.find_undelivered_to(*number))
    }

    /// Describes a record that one subscriber has yet to receive, if there is one.
    pub(super) fn find_undelivered_to(&self, number: u64) -> Option<String> {
        let subscriber = self.subscribers.get(&number)?;
        if let Some(key) = subscriber.sharing.pending_replays().find(|key| !self.streams[key].may_be_deleted) {
            return Some(format!("subscriber {number} has not received {key:?} again after a seek"));
        }
        let delivered = |key: &StreamKey| subscriber.delivered.get(key).copied().unwrap_or(0);
        let (key, stream) = self.streams.iter().find(|(key, stream)| {
            let is_owed = subscriber.start == ConsumerStart::Earliest || subscriber.is_owed_below(stream, u64::MAX);
            subscriber.follows(stream) && is_owed && !stream.may_be_deleted && delivered(key) < stream.acked_end
        })?;
        let StreamHistory { name, acked_end, .. } = stream;
        Some(format!("subscriber {number} stays at {} of {acked_end} in `{name}` {key:?}", delivered(key)))
    }
}

impl Subscriber {
    fn follows(&self, stream: &StreamHistory) -> bool {
        !self.is_kafka && !stream.name.is_empty() && stream.name.starts_with(self.prefix)
    }

    /// Returns true if a batch below `seq_num` was sent after the start was confirmed.
    fn is_owed_below(&self, stream: &StreamHistory, seq_num: u64) -> bool {
        self.started_us.is_some_and(|at_us| stream.sent_us.range(..seq_num).any(|(_, sent_us)| *sent_us > at_us))
    }

    /// Verifies the start of a turn. `next` is the lowest valid one for its session.
    fn check_start(&mut self, stream: &StreamHistory, read: &TurnRead, next: u64) -> Result<(), ScenarioViolation> {
        let key = key_of(read);
        let from = read.seq_num;
        if !read.target.stream.as_str().starts_with(self.prefix) {
            return Err(violation!("the name lacks the prefix `{}`", self.prefix));
        }
        let earliest_max = if self.is_kafka { u64::MAX } else { stream.trimmed };
        let reinstalled_max = if self.rewound.contains(&key.0) { earliest_max } else { 0 };
        if let Some(highest) = self.resume_max.get(&key).map(|it| next.max(*it).max(reinstalled_max)) {
            let is_valid = (next..=highest).contains(&from) || stream.may_be_skipped(highest, from);
            return if is_valid { Ok(()) } else { Err(violation!("delivery must continue in {next}..={highest}")) };
        }
        self.resume_max.insert(key, from);
        let (skips, repeats) = match self.start {
            ConsumerStart::Earliest => (from > earliest_max && !stream.may_be_skipped(earliest_max, from), false),
            ConsumerStart::Now => {
                (self.is_owed_below(stream, from), self.initial_ends.get(&key).is_some_and(|end| from < *end))
            }
        };
        if skips && from > reinstalled_max {
            Err(violation!("the first delivery skips records"))
        } else if repeats {
            Err(violation!("the first delivery has records from before the start"))
        } else {
            Ok(())
        }
    }
}

impl StreamHistory {
    pub(super) fn on_acknowledged(
        &mut self,
        name: String,
        attempt: Attempt,
        sent_us: u64,
        appended: &Appended,
    ) -> Result<(), ScenarioViolation> {
        self.name = name;
        self.acked_end = self.acked_end.max(appended.end.seq_num);
        self.sent_us.insert(appended.start.seq_num, sent_us);
        self.place(appended.start.seq_num, attempt)
    }

    /// Returns a time before the grant of a turn: that at which an acknowledged batch below its tail was sent.
    fn granted_after_us(&self, read: &TurnRead) -> u64 {
        self.sent_us.range(..read.tail_seq_num).next_back().map_or(0, |(_, sent_us)| *sent_us)
    }

    fn truncate(&mut self, end: u64) {
        self.attempts.retain(|first, _| *first < end);
        self.sent_us.retain(|first, _| *first < end);
        self.acked_end = self.acked_end.min(end);
        if self.may_be_deleted {
            // A survivor that has missed a deletion trims the whole stream.
            self.trimmed = u64::MAX;
        }
        self.may_be_deleted |= end == 0;
        self.may_have_gaps = SKIPPED_COUNT > 0;
    }

    /// Returns true if the sequence numbers from `from` to `to` may be the gap of a rewind.
    fn may_be_skipped(&self, from: u64, to: u64) -> bool {
        // A rewind does not know of a stream without an acknowledgement or a delivery. Only a skip gives such a number.
        let has_skipped = SKIPPED_COUNT > 0 && to >= SKIPPED_COUNT.into();
        (self.may_have_gaps || has_skipped) && from < to && self.attempts.range(from..to).next().is_none()
    }

    /// Returns true if the gap of a rewind may contain `seq_num` and end at `end`. No batch is nearly as long as a gap.
    fn is_in_gap_before(&self, seq_num: u64, end: u64) -> bool {
        seq_num < end && self.may_be_skipped(seq_num.saturating_sub((SKIPPED_COUNT / 2).into()), end)
    }

    fn place(&mut self, seq_num: u64, attempt: Attempt) -> Result<(), ScenarioViolation> {
        match self.attempts.insert(seq_num, attempt).filter(|other| *other != attempt) {
            Some(other) => Err(violation!("`{}` has both attempt {other} and {attempt} at {seq_num}", self.name)),
            None => Ok(()),
        }
    }

    /// Verifies that events cover the sequence numbers from `next` on. Without Kafka, only skipped ones have no record.
    fn check_events(&mut self, mut next: u64, events: &[Event], is_kafka: bool) -> Result<(), ScenarioViolation> {
        for event in events {
            let end = event.next_seq_num();
            let is_valid = match event {
                Event::Trimmed(range) => {
                    let is_trimmed = is_kafka || end <= self.trimmed;
                    range.start == next && (is_trimmed || self.may_be_skipped(next.max(self.trimmed), end))
                }
                Event::Batch(batch) if batch.runs.is_empty() => is_kafka || self.may_be_skipped(next, end),
                Event::Batch(batch) => {
                    let records_end = self.check_records(next, &batch.runs, is_kafka)?;
                    records_end == end || (is_kafka && records_end < end) || self.may_be_skipped(records_end, end)
                }
            };
            if !is_valid || end <= next {
                return Err(violation!("an event skips from {next} to {end}; trims reach {}", self.trimmed));
            }
            next = end;
        }
        Ok(())
    }

    /// Verifies the records of a batch, and returns the sequence number after the last one.
    pub(super) fn check_records(
        &mut self,
        mut next: u64,
        runs: &[Bytes],
        is_kafka: bool,
    ) -> Result<u64, ScenarioViolation> {
        for record in runs.iter().flat_map(|run| StoredRecords::new(run)) {
            let record = record.map_err(|error| violation!("{error:?}"))?;
            let seq_num = record.position.seq_num;
            if seq_num < next || (seq_num > next && !is_kafka && !self.may_be_skipped(next, seq_num)) {
                return Err(violation!("record {seq_num} is delivered in place of {next}"));
            }
            next = seq_num + 1;
            if !is_kafka && record.command().is_none() {
                let origin = payload::identify(&record, None);
                let (attempt, index) = origin.ok_or_else(|| violation!("no client sent record {seq_num}"))?;
                self.place(seq_num.saturating_sub(index.into()), attempt)?;
            }
        }
        Ok(next)
    }
}

pub(super) fn of_group(seq_nums: &SeqNums, group: GroupId) -> impl Iterator<Item = (StreamKey, u64)> {
    seq_nums.iter().filter(move |(key, _)| key.0 == group).map(|(key, seq_num)| (*key, *seq_num))
}

pub(super) fn raise(seq_nums: &mut SeqNums, key: StreamKey, seq_num: u64) {
    let known = seq_nums.entry(key).or_default();
    *known = seq_num.max(*known);
}

/// A stream waits at most for the backlog and then for the queue. They alternate, and each has at most the 12 streams
/// of the basin, which makes 48 turns.
const PASSED_MAX: u32 = 100;
/// A member is gone at least a second after the grant of a turn. This leaves a margin for the leader's clock.
const ALIVE_US_MIN: u64 = 700_000;
