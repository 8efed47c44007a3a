//! A compacted partition with a single writer, and the rules of key compaction.
//!
//! The writer repeats each batch until it is acknowledged, so the history knows every record and its offset. Each read
//! is checked against it:
//!
//! - no offset changes its value, and a removed record never returns;
//! - the last value of each key survives, unless it is trimmed;
//! - no record stays after a later record of its key has been removed, so a deleted key never returns;
//! - no record is removed within the minimum lag, and no tombstone before its retention has ended.
//!
//! After a rewind, the writer probes for the tail, and reads the records of which it does not know whether they are
//! kept. A key whose newest record is lost may then be missing (docs/contributors/design/recovery.md#rewinds).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use engine::event::{Append, BasinInfo, Op, Produce, Read, ReadLimits, ReadStart, Reply, StreamSpec, Target};
use engine::read::view::records_of;
use model::claim::CreateToken;
use model::config::{CompactionConfig, PartitionBinding};
use model::kafka::{Compression, ProducerSequence, TopicId};
use model::omitted_limits::OmittedLimits;
use model::record::{BatchBuilder, Span};
use model::stored::{StoredRecord, StoredRecords};
use model::{Batch, Failure, GroupId, Holder, Rejected, Routes, Slot, StreamConfig, StreamName};
use records::{DEFAULT_KEY_HEADER, NewRecord, Rules, TOMBSTONE_HEADER, build_batch, validate};

use super::CLOCK_SKEW_MS;
use crate::rewind::{Marks, Rewind};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// A compacted partition, and all records that were sent to it.
pub(crate) struct CompactedHistory {
    pub(crate) target: Target,
    config: Arc<CompactionConfig>,
    /// The records by offset. A restore leaves offsets without one.
    log: BTreeMap<u64, SentRecord>,
    last_offsets: BTreeMap<u16, u64>,
    tail: u64,
    /// The first offset and the operation of the batch that is not acknowledged yet.
    unacknowledged: Option<(u64, Op)>,
    producer: ProducerSequence,
    /// The highest trim point that was requested.
    trimmed: u64,
    /// The records below this offset were needed for a removal that a read has shown.
    compacted_end: u64,
    acknowledged_ends: Marks<u64>,
    probe: Option<Probe>,
    pub(crate) removed_count: u64,
}

/// The search for the records that a rewind has kept.
#[derive(Clone, Copy)]
struct Probe {
    /// The offset after the last record that is known to be kept.
    end: u64,
    /// The tail, once a refused append has revealed it. Unlike a read, that waits until the group accepts writes.
    tail: Option<u64>,
    /// The offset of the next read.
    next: u64,
}

struct SentRecord {
    key: u16,
    /// `None` for a tombstone.
    value: Option<Vec<u8>>,
    sent_us: u64,
    /// The offset of the next record with the same key.
    successor: Option<u64>,
    /// The time at which a reply first lacked the record.
    missed_us: Option<u64>,
    /// True if a rewind has lost its successor, for which compaction may have removed it.
    may_be_missing: bool,
}

/// The context of a read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompactedRead {
    pub(crate) from: u64,
    pub(crate) sent_us: u64,
}

/// The result of a successful read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadOutcome {
    /// The offset at which to continue, or `None` at the tail.
    pub(crate) next: Option<u64>,
    /// True if the reply had a record that compaction should eventually remove.
    pub(crate) has_superseded: bool,
}

impl CompactedHistory {
    pub(crate) fn new(routes: &Routes, basin: &BasinInfo, index: usize, config: CompactionConfig) -> Self {
        let stream = StreamName::try_from(format!("compacted/{index}").as_str()).expect("valid");
        let group = routes.group(Slot::of(&basin.name, &stream));
        let basin_id = basin.id;
        let basin = basin.name.clone();
        Self {
            target: Target {
                group,
                basin_id,
                basin,
                stream,
                stream_id: None,
                create_token: CreateToken::default(),
                holder: Holder::ANONYMOUS,
            },
            config: Arc::new(config),
            log: BTreeMap::new(),
            last_offsets: BTreeMap::new(),
            tail: 0,
            unacknowledged: None,
            producer: ProducerSequence { id: 1, epoch: 0, sequence: 0 },
            trimmed: 0,
            compacted_end: 0,
            acknowledged_ends: Marks::default(),
            probe: None,
            removed_count: 0,
        }
    }

    pub(crate) fn create_op(&self) -> Op {
        let config = StreamConfig { compaction: Some(Arc::clone(&self.config)), ..StreamConfig::default() };
        let mut config = config.resolve(&StreamConfig::default());
        config.partition =
            Some(PartitionBinding { topic_id: TOPIC_ID, revision: 1, new_producer_id_min: 0, is_adopted: false });
        Op::EnsureStream {
            target: self.target.clone(),
            spec: StreamSpec { config: Arc::new(config), cipher: None },
            omitted: OmittedLimits::NONE,
        }
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.unacknowledged.is_none() && self.probe.is_none()
    }

    /// Returns true from a rewind until the probes have found out what it has kept.
    pub(crate) const fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    pub(crate) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        let end = self.probe.map_or(self.acknowledged_end(), |probe| probe.end);
        self.acknowledged_ends.push(written_index(self.target.group), end);
    }

    /// Starts to probe. The rewind must be one of the partition's group.
    pub(crate) fn rewind(&mut self, rewind: Rewind) {
        let end = self.acknowledged_ends.rewind(rewind.index).copied().unwrap_or(0);
        self.probe = Some(Probe { end, tail: None, next: end });
        self.unacknowledged = None;
        self.log.values_mut().for_each(|record| record.missed_us = None);
    }

    /// Returns the next request after a rewind. No write may be in flight.
    pub(crate) fn probe_op(&self) -> Option<Op> {
        let probe = self.probe?;
        if probe.tail.is_some() {
            return Some(self.read(0, probe.next).1);
        }
        let batch = s2_batch([SentRecord::new(0, None, 0)].iter());
        Some(Op::Append(Append { match_seq_num: Some(UNREACHED_OFFSET), ..Append::new(self.target.clone(), batch) }))
    }

    /// Checks the reply to [`Self::probe_op`]. After the last one, it drops the lost records from the history.
    pub(crate) fn on_probed(&mut self, reply: Reply) -> Result<(), ScenarioViolation> {
        let Some(mut probe) = self.probe else { return Ok(()) };
        let name = &self.target.stream;
        let tail = match (probe.tail, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => return Ok(()),
            (None, Reply::Failed(Failure::Rejected(Rejected::SeqNumMismatch(tail)))) => tail,
            (None, reply) => return Err(violation!("after a rewind, a conditional append to {name} gets {reply:?}")),
            (Some(tail), reply) => {
                let (present, next, _) = self.check_values(CompactedRead { from: probe.next, sent_us: 0 }, reply)?;
                probe.end = present.last().map_or(probe.end, |offset| offset + 1);
                probe.next = next;
                tail
            }
        };
        if tail < probe.end {
            return Err(violation!("a rewind must keep {name} up to offset {}, but its tail is {tail}", probe.end));
        }
        self.probe = (probe.next < tail).then_some(Probe { tail: Some(tail), ..probe });
        if self.probe.is_none() {
            for record in self.log.values_mut() {
                record.may_be_missing |= record.successor >= Some(probe.end);
            }
            self.tail = tail;
            self.trimmed = self.trimmed.min(tail);
            self.truncate(probe.end);
        }
        Ok(())
    }

    /// Returns the unacknowledged batch or else a new one, with its first offset.
    pub(crate) fn write(&mut self, now_us: u64, rng: &mut Rng) -> (u64, Op) {
        if let Some(unacknowledged) = &self.unacknowledged {
            return unacknowledged.clone();
        }
        let first = self.tail;
        (0..=rng.skewed(8, 1)).for_each(|_| self.add_record(now_us, rng));
        let op = if rng.one_in(3) { self.append_op(first) } else { self.produce_op(first, rng) };
        self.unacknowledged.insert((first, op)).clone()
    }

    /// Checks the reply to the batch at offset `first`.
    pub(crate) fn on_written(&mut self, first: u64, reply: &Reply) -> Result<(), ScenarioViolation> {
        let is_current = self.unacknowledged.as_ref().is_some_and(|(current, _)| *current == first);
        let is_stored = matches!(reply, Reply::Appended(appended) if appended.start.seq_num == first)
            || matches!(reply, Reply::Failed(Failure::Rejected(Rejected::SeqNumMismatch(next))) if *next > first);
        if is_stored {
            self.unacknowledged.take_if(|_| is_current);
        } else if !matches!(reply, Reply::Failed(failure) if !is_current || matches!(failure, Failure::Unavailable(_)))
        {
            return Err(violation!("the batch at offset {first} of {}: {reply:?}", self.target.stream));
        }
        Ok(())
    }

    pub(crate) fn trim_op(&mut self, rng: &mut Rng) -> Op {
        let acknowledged = self.acknowledged_end();
        let distance_max = rng.pick(&[10, 1_000, 1_000, 5_000]);
        let up_to = acknowledged.saturating_sub(rng.below(distance_max));
        self.trimmed = self.trimmed.max(up_to);
        Op::TrimStream { target: self.target.clone(), topic_id: Box::new(TOPIC_ID), up_to: Some(up_to) }
    }

    pub(crate) fn random_offset(&self, rng: &mut Rng) -> u64 {
        self.trimmed + rng.below(self.tail - self.trimmed + 1)
    }

    pub(crate) fn read(&self, now_us: u64, from: u64) -> (CompactedRead, Op) {
        let target = self.target.clone();
        let start = ReadStart::SeqNum(from);
        let read = Read::new(target, start, limits());
        (CompactedRead { from, sent_us: now_us }, Op::Read(read))
    }

    /// Checks the reply to a read. Returns `None` after a transient failure.
    pub(crate) fn on_read(
        &mut self,
        now_us: u64,
        call: CompactedRead,
        reply: Reply,
    ) -> Result<Option<ReadOutcome>, ScenarioViolation> {
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            return Ok(None);
        }
        let (present, next, tail) = self.check_values(call, reply)?;
        let offsets: Vec<u64> = self.log.range(call.from.min(next)..next).map(|(offset, _)| *offset).collect();
        for offset in offsets.into_iter().filter(|offset| present.binary_search(offset).is_err()) {
            self.check_removal(now_us, offset)?;
        }
        let has_superseded = present.iter().any(|offset| self.log[offset].successor.is_some());
        Ok(Some(ReadOutcome { next: (next < tail).then_some(next), has_superseded }))
    }

    /// Reads and checks the whole partition. `send` must return a reply that is not transient.
    pub(crate) fn verify(
        &mut self,
        now_us: u64,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let mut next = Some(0);
        while let Some(from) = next {
            // A restored copy may be from before the latest pass, so removed records may return here.
            let (call, op) = self.read(0, from);
            let outcome = self.on_read(now_us, call, send(op)?)?.filter(|outcome| outcome.next != Some(from));
            next = outcome.ok_or_else(|| violation!("a read of {} is stuck at {from}", self.target.stream))?.next;
        }
        Ok(())
    }

    /// Allows the next restore to lose records that a pass relied on, provided that the values which they superseded
    /// return.
    pub(crate) const fn forget_passes(&mut self) {
        self.compacted_end = 0;
    }

    /// Drops the records that a restore has lost from the history, and verifies the rest. No record may have been
    /// trimmed or have expired.
    pub(crate) fn reload(
        &mut self,
        now_us: u64,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let mut end = 0;
        let mut next = Some(0);
        while let Some(from) = next {
            let (call, op) = self.read(0, from);
            let (present, reached, tail) = self.check_values(call, send(op)?)?;
            end = present.last().map_or(end, |offset| offset + 1);
            next = Some(reached).filter(|reached| (from + 1..tail).contains(reached));
            self.tail = tail;
        }
        if self.tail < self.compacted_end {
            let name = &self.target.stream;
            let compacted_end = self.compacted_end;
            let tail = self.tail;
            return Err(violation!("{name} was compacted up to {compacted_end}, but is restored only up to {tail}"));
        }
        // The last records that a pass relied on may be expired tombstones. `verify` rejects any other absence.
        self.truncate(end.max(self.compacted_end));
        self.verify(now_us, send)
    }

    fn acknowledged_end(&self) -> u64 {
        self.unacknowledged.as_ref().map_or(self.tail, |(first, _)| *first)
    }

    /// Drops the records from `end` on, and continues with a new producer ID.
    fn truncate(&mut self, end: u64) {
        self.log.retain(|offset, _| *offset < end);
        for record in self.log.values_mut() {
            record.successor = record.successor.filter(|offset| *offset < end);
            record.missed_us = None;
        }
        self.last_offsets = self.log.iter().map(|(offset, record)| (record.key, *offset)).collect();
        self.unacknowledged = None;
        self.producer = ProducerSequence { id: self.producer.id + 1, epoch: 0, sequence: 0 };
    }

    /// Checks the records of a reply. Returns their offsets, the offset at which to continue, and the tail.
    fn check_values(&self, call: CompactedRead, reply: Reply) -> Result<(Vec<u64>, u64, u64), ScenarioViolation> {
        let name = &self.target.stream;
        let Reply::Read(reply) = reply else { return Err(violation!("a read of {name}: {reply:?}")) };
        let reply = records_of(reply, ReadStart::SeqNum(call.from), limits());
        let reply = reply.map_err(|problem| violation!("{name} has an unreadable frame: {problem:?}"))?;
        let mut present = Vec::new();
        for run in reply.batches.iter().map(|batch| batch.runs.concat()) {
            for stored in StoredRecords::new(&run) {
                let stored = stored.map_err(|_| violation!("{name} has a malformed record"))?;
                let offset = stored.position.seq_num;
                let sent = self.log.get(&offset).filter(|sent| sent.matches(&stored) && present.last() < Some(&offset));
                let sent =
                    sent.ok_or_else(|| violation!("offset {offset} of {name} has changed its value or its order"))?;
                if sent.missed_us.is_some_and(|missed_us| missed_us < call.sent_us) {
                    return Err(violation!("offset {offset} of {name} has returned after its removal"));
                }
                let successor = sent.successor.and_then(|successor| self.log[&successor].missed_us);
                if successor.is_some_and(|missed_us| missed_us < call.sent_us) {
                    return Err(violation!("offset {offset} of {name} has outlived a later record of its key"));
                }
                present.push(offset);
            }
        }
        Ok((present, reply.next_seq_num, reply.tail.seq_num))
    }

    fn check_removal(&mut self, now_us: u64, offset: u64) -> Result<(), ScenarioViolation> {
        let name = &self.target.stream;
        let record = self.log.get_mut(&offset).expect("the offset is in the log");
        let is_first_miss = record.missed_us.is_none();
        record.missed_us.get_or_insert(now_us);
        if offset < self.trimmed || !is_first_miss || record.may_be_missing {
            return Ok(());
        }
        let age_ms = (now_us - record.sent_us) / 1000 + CLOCK_SKEW_MS;
        match (record.successor, &record.value) {
            (None, Some(_)) => return Err(violation!("the last value of a key is lost at offset {offset} of {name}")),
            (None, None) if age_ms < self.config.tombstone_retention_ms => {
                return Err(violation!("the tombstone at offset {offset} of {name} was removed early"));
            }
            _ if age_ms < self.config.min_lag_ms => {
                return Err(violation!("offset {offset} of {name} was removed within the minimum lag"));
            }
            // An expired tombstone can be removed without regard to its successor.
            (_, None) if age_ms >= self.config.tombstone_retention_ms => {}
            (successor, _) => self.compacted_end = self.compacted_end.max(successor.map_or(0, |offset| offset + 1)),
        }
        self.removed_count += 1;
        Ok(())
    }

    fn add_record(&mut self, now_us: u64, rng: &mut Rng) {
        // Some keys change constantly, and others stay in the base for many passes.
        let keys_count = rng.pick(&[4, 4, 40, 400]);
        let key = u16::try_from(rng.below(keys_count)).expect("a few keys");
        let seed = rng.below(u64::MAX);
        let bytes = 8 + rng.skewed(1_500, 2);
        let value = (!rng.one_in(8)).then(|| seed.to_le_bytes().into_iter().cycle().take(bytes).collect());
        if let Some(previous) = self.last_offsets.insert(key, self.tail) {
            self.log.get_mut(&previous).expect("the offset is in the log").successor = Some(self.tail);
        }
        self.log.insert(self.tail, SentRecord::new(key, value, now_us));
        self.tail += 1;
    }

    fn append_op(&self, first: u64) -> Op {
        let batch = s2_batch(self.log.range(first..).map(|(_, record)| record));
        let target = self.target.clone();
        let match_seq_num = Some(first);
        Op::Append(Append { match_seq_num, ..Append::new(target, batch) })
    }

    fn produce_op(&mut self, first: u64, rng: &mut Rng) -> Op {
        let contents: Vec<_> =
            self.log.range(first..).map(|(_, record)| (record.key.to_be_bytes(), &record.value)).collect();
        let records: Vec<_> = (contents.iter())
            .map(|(key, value)| NewRecord { key: Some(key), value: value.as_deref(), ..NewRecord::default() })
            .collect();
        let bytes = build_batch(&records, rng.pick(&[Compression::None, Compression::Snappy]), Some(self.producer));
        self.producer.sequence += u32::try_from(records.len()).expect("a few records");
        let batch = validate(bytes, &Rules::default()).expect("valid");
        Op::Produce(Box::new(Produce {
            target: self.target.clone(),
            topic_id: TOPIC_ID,
            batch,
            leader_epoch: 0,
            guard: None,
            follows_unacknowledged: false,
            connection: 0,
        }))
    }
}

impl SentRecord {
    const fn new(key: u16, value: Option<Vec<u8>>, sent_us: u64) -> Self {
        Self { key, value, sent_us, successor: None, missed_us: None, may_be_missing: false }
    }

    fn matches(&self, stored: &StoredRecord<'_>) -> bool {
        let header = |wanted: &[u8]| stored.headers().find(|(name, _)| *name == wanted).map(|(_, value)| value);
        let value = header(TOMBSTONE_HEADER).is_none().then_some(stored.body);
        header(DEFAULT_KEY_HEADER) == Some(&self.key.to_be_bytes()) && value == self.value.as_deref()
    }
}

fn s2_batch<'a>(records: impl Iterator<Item = &'a SentRecord>) -> Batch {
    let mut raw = Vec::new();
    let mut spans = Vec::new();
    let length = |bytes: usize| u8::try_from(bytes).expect("a short header");
    for record in records {
        let start = raw.len();
        let key = record.key.to_be_bytes();
        let body = record.value.as_deref().unwrap_or_default();
        let marker = record.value.is_none().then_some((TOMBSTONE_HEADER, &b"1"[..]));
        for (name, value) in [(DEFAULT_KEY_HEADER, &key[..])].into_iter().chain(marker) {
            // The protobuf encoding of `AppendRecord.headers`.
            raw.extend([0x12, length(4 + name.len() + value.len()), 0x0a, length(name.len())]);
            raw.extend([name, &[0x12, length(value.len())], value].concat());
        }
        spans.push((Span::new(start, raw.len() - start), Span::new(raw.len(), body.len())));
        raw.extend(body);
    }
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    for (headers, body) in spans {
        builder.push(None, headers.expect("small"), body.expect("small")).expect("valid");
    }
    builder.finish().expect("valid")
}

fn limits() -> ReadLimits {
    ReadLimits { batches: 1, ..ReadLimits::default() }
}

const TOPIC_ID: TopicId = TopicId(2);

/// An offset beyond any tail.
const UNREACHED_OFFSET: u64 = 1 << 60;
