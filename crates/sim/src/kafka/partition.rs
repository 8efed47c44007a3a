//! The history of one partition: the records that producers sent, and the offsets that any client has seen for them.
//!
//! A record's value starts with its number in this history. Acknowledgements and reads both *place* a record at an
//! offset. A record at two offsets is a duplicate, and a placed record that a later read omits is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coordinators::producers::Guard;
use engine::event::{
    Append, BasinInfo, Op, Produce, Read, ReadLimits, ReadReply, ReadStart, Reply, StreamSpec, Target, WholeFrames,
};
use model::claim::CreateToken;
use model::config::{CompactionConfig, PartitionBinding};
use model::kafka::{Compression, ProducerSequence, TopicId};
use model::omitted_limits::OmittedLimits;
use model::{Failure, GroupId, Holder, Routes, Slot, StreamConfig, StreamName};
use records::{NewRecord, RecordReader, Rules, build_batch, parse_marker, validate};

use crate::payload::{self, RecordSpec};
use crate::rewind::{Marks, Rewind};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// A partition and everything that is known of its contents.
pub(crate) struct PartitionHistory {
    target: Target,
    spec: StreamSpec,
    /// All records that were sent, by number.
    records: Vec<SentRecord>,
    /// The number of the record at each offset that a client has seen.
    placed: BTreeMap<u64, usize>,
    /// The highest trim point that any client requested.
    trimmed: u64,
    known_ends: Marks<u64>,
    /// The offsets that a rewind may have lost, each with the number of records that were sent before that rewind. No
    /// later record may get them. An earlier one may, because a survivor keeps entries that a new leader had replaced.
    retired: BTreeMap<u64, usize>,
    pub(crate) acks_count: u64,
    pub(crate) repeated_acks_count: u64,
}

struct SentRecord {
    producer_id: u64,
    key: u8,
    value_bytes: usize,
    offset: Option<u64>,
}

/// The context of a read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadCall {
    from: u64,
    /// The offset after the last record that was placed when the read was sent.
    known_end: u64,
}

impl PartitionHistory {
    pub(crate) fn new(routes: &Routes, basin: &BasinInfo, index: usize) -> Self {
        let stream = StreamName::try_from(format!("{TOPIC_NAME}/{index}").as_str()).expect("valid");
        let target = Target {
            group: routes.group(Slot::of(&basin.name, &stream)),
            basin_id: basin.id,
            basin: basin.name.clone(),
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        };
        let mut config = StreamConfig::default().resolve(&StreamConfig::default());
        config.partition =
            Some(PartitionBinding { topic_id: TOPIC_ID, revision: 1, new_producer_id_min: 0, is_adopted: false });
        let spec = StreamSpec { config: Arc::new(config), cipher: None };
        Self {
            target,
            spec,
            records: Vec::new(),
            placed: BTreeMap::new(),
            trimmed: 0,
            known_ends: Marks::default(),
            retired: BTreeMap::new(),
            acks_count: 0,
            repeated_acks_count: 0,
        }
    }

    /// Makes the partition a compacted one. [`Self::on_read`] then takes a removed record for a lost one.
    pub(crate) fn with_compaction(mut self, config: CompactionConfig) -> Self {
        Arc::make_mut(&mut self.spec.config).compaction = Some(Arc::new(config));
        self
    }

    pub(crate) const fn target(&self) -> &Target {
        &self.target
    }

    pub(crate) fn create_op(&self) -> Op {
        Op::EnsureStream { target: self.target.clone(), spec: self.spec.clone(), omitted: OmittedLimits::NONE }
    }

    /// Builds a batch of new records. Returns their numbers, and the operation for every attempt.
    pub(crate) fn new_batch(&mut self, producer: ProducerSequence, rng: &mut Rng) -> (Range<usize>, Op) {
        self.new_batch_with(producer, rng, |records, compression, producer| {
            build_batch(records, compression, Some(producer))
        })
    }

    /// Like [`Self::new_batch`], with the function that encodes the batch.
    pub(crate) fn new_batch_with(
        &mut self,
        producer: ProducerSequence,
        rng: &mut Rng,
        build: impl FnOnce(&[NewRecord<'_>], Compression, ProducerSequence) -> Bytes,
    ) -> (Range<usize>, Op) {
        let numbers = self.records.len()..self.records.len() + 1 + rng.skewed(5, 1);
        for _ in numbers.clone() {
            let key = rng.pick(KEYS);
            let value_bytes = size_of::<u64>() + rng.skewed(1_500, 2);
            self.records.push(SentRecord { producer_id: producer.id, key, value_bytes, offset: None });
        }
        let contents: Vec<_> =
            numbers.clone().map(|number| ([self.records[number].key], self.value_of(number))).collect();
        let records: Vec<_> = (contents.iter())
            .map(|(key, value)| NewRecord { key: Some(key), value: Some(value), ..NewRecord::default() })
            .collect();
        let compression = rng.pick(&[Compression::None, Compression::None, Compression::Snappy]);
        let batch = validate(build(&records, compression, producer), &Rules::default()).expect("valid");
        let produce = Produce {
            target: self.target.clone(),
            topic_id: TOPIC_ID,
            batch,
            leader_epoch: 0,
            guard: None,
            follows_unacknowledged: false,
            connection: 0,
        };
        (numbers, Op::Produce(Box::new(produce)))
    }

    /// Records the acknowledgement of a batch at `base_offset`.
    pub(crate) fn on_acknowledged(&mut self, numbers: Range<usize>, base_offset: u64) -> Result<(), ScenarioViolation> {
        self.acks_count += 1;
        self.repeated_acks_count += u64::from(self.records[numbers.start].offset.is_some());
        numbers.zip(base_offset..).try_for_each(|(number, offset)| self.place(number, offset))
    }

    /// Returns a trim that keeps the log from filling up. It is an S2 command, so it mixes both kinds of frame.
    pub(crate) fn trim_op(&mut self, rng: &mut Rng) -> Op {
        let up_to = self.known_end().saturating_sub(rng.below(RETAINED_MAX));
        self.trimmed = self.trimmed.max(up_to);
        Op::Append(Append::new(self.target.clone(), payload::batch(0, &[RecordSpec::Trim(up_to)], None)))
    }

    /// Returns a read of whole frames, as a fetch makes it.
    pub(crate) fn read(&self, from: u64) -> (ReadCall, Op) {
        let read = Read::new(
            self.target.clone(),
            ReadStart::SeqNum(from),
            ReadLimits { batches: 1, bytes: Some(READ_BYTES), whole_frames: true, ..ReadLimits::default() },
        );
        (ReadCall { from, known_end: self.known_end() }, Op::Read(read))
    }

    /// Returns a read that usually starts near the end.
    pub(crate) fn read_random(&self, rng: &mut Rng) -> (ReadCall, Op) {
        let distance_max = rng.pick(&[10, 10, 10, RETAINED_MAX]);
        self.read(self.known_end().saturating_sub(rng.below(distance_max)))
    }

    /// Checks the reply to a read. Returns the offset at which to continue, or `None` after a transient failure.
    pub(crate) fn on_read(&mut self, call: ReadCall, reply: &Reply) -> Result<Option<u64>, ScenarioViolation> {
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            return Ok(None);
        }
        let read = self.expect_read(reply)?;
        let name = self.target.stream.clone();
        // The known end decreases only in a rewind.
        self.check_end(read.tail.seq_num, call.known_end.min(self.known_end()))?;
        let mut offsets = BTreeSet::new();
        for batch in kafka_batches(&read.frames).filter(|batch| parse_marker(batch).is_none()) {
            offsets.extend(self.place_batch(batch)?);
        }
        let mut expected =
            self.placed.range(call.from.max(self.trimmed)..).take_while(|(at, _)| **at < read.next_seq_num);
        match expected.find(|(offset, _)| !offsets.contains(offset)) {
            Some((offset, number)) => Err(violation!("record {number} is missing at offset {offset} of {name}")),
            None => Ok(Some(read.next_seq_num)),
        }
    }

    /// Reads the whole partition, and checks that the records of each producer are in order.
    pub(crate) fn verify(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let mut from = 0;
        loop {
            let (call, op) = self.read(from);
            let reply = send(op)?;
            let tail = self.expect_read(&reply)?.tail.seq_num;
            match self.on_read(call, &reply)? {
                Some(next) if next >= tail => break,
                Some(next) if next > from => from = next,
                Some(_) | None => return Err(violation!("a read of {} is stuck at {from}", self.target.stream)),
            }
        }
        let mut latest = BTreeMap::new();
        let mut numbers = self.placed.values();
        match numbers.find(|number| latest.insert(self.records[**number].producer_id, **number) > Some(**number)) {
            Some(number) => Err(violation!("a later record overtook record {number} in {}", self.target.stream)),
            None => Ok(()),
        }
    }

    /// Replaces the known offsets with those of a restored partition, which may have lost any records.
    pub(crate) fn reload(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let before = std::mem::take(&mut self.placed);
        self.records.iter_mut().for_each(|record| record.offset = None);
        self.verify(send)?;
        match self.placed.iter().find(|(offset, number)| before.get(offset).is_some_and(|other| other != *number)) {
            Some((offset, _)) => Err(violation!("a restore changed offset {offset} of {}", self.target.stream)),
            None => Ok(()),
        }
    }

    pub(crate) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        let end = self.known_end();
        self.known_ends.push(written_index(self.target.group), end);
    }

    /// Forgets the offsets that a rewind may lose. Later reads place the records again that it has kept.
    pub(crate) fn rewind(&mut self, rewind: Rewind) {
        if rewind.group != self.target.group {
            return;
        }
        let kept_end = self.known_ends.rewind(rewind.index).copied().unwrap_or(0);
        let forgotten = self.placed.split_off(&kept_end);
        forgotten.values().for_each(|number| self.records[*number].offset = None);
        if rewind.index == 0 {
            // The partition may start at 0 in a new stream.
            self.retired.clear();
        } else if rewind.skips {
            self.retired.extend(forgotten.into_keys().map(|offset| (offset, self.records.len())));
        }
    }

    pub(crate) fn offset_of(&self, number: usize) -> Option<u64> {
        self.records[number].offset
    }

    /// Checks that a current tail covers every offset that a client has seen.
    pub(crate) fn check_tail(&self, tail: u64) -> Result<(), ScenarioViolation> {
        self.check_end(tail, self.known_end())
    }

    /// Returns the known offsets in a range, each with the number of its record.
    pub(crate) fn placed_in(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
        let placed = self.placed.range(offsets.start..).map(|(offset, number)| (*offset, *number));
        placed.take_while(move |(offset, _)| *offset < offsets.end)
    }

    pub(crate) const fn may_be_trimmed(&self, offset: u64) -> bool {
        offset < self.trimmed
    }

    pub(crate) fn have_same_key(&self, number: usize, other: usize) -> bool {
        self.records[number].key == self.records[other].key
    }

    /// Places the records of a stored batch, and returns their offsets.
    pub(crate) fn place_batch(&mut self, batch: &Bytes) -> Result<Vec<u64>, ScenarioViolation> {
        let mut offsets = Vec::new();
        let name = self.target.stream.clone();
        let corrupt = |error| violation!("{name} has a corrupt batch: {error:?}");
        let mut reader = RecordReader::new(batch.clone()).map_err(corrupt)?;
        while let Some(record) = reader.next_record().map_err(corrupt)? {
            let number = self.identify(record.key, record.value);
            let number = number.ok_or_else(|| violation!("no client sent offset {} of {name}", record.offset))?;
            self.place(number, record.offset)?;
            offsets.push(record.offset);
        }
        Ok(offsets)
    }

    fn check_end(&self, tail: u64, known_end: u64) -> Result<(), ScenarioViolation> {
        if tail < known_end {
            let name = &self.target.stream;
            return Err(violation!("{name} ends at {tail}, but a client has seen offset {}", known_end - 1));
        }
        Ok(())
    }

    fn known_end(&self) -> u64 {
        self.placed.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }

    fn value_of(&self, number: usize) -> Vec<u8> {
        (number as u64).to_le_bytes().into_iter().cycle().take(self.records[number].value_bytes).collect()
    }

    fn expect_read<'a>(&self, reply: &'a Reply) -> Result<&'a ReadReply, ScenarioViolation> {
        if let Reply::Read(read) = reply {
            Ok(read)
        } else {
            Err(violation!("a read of {}: {reply:?}", self.target.stream))
        }
    }

    /// Returns the number of the record with exactly this key and value.
    fn identify(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Option<usize> {
        let number = usize::try_from(u64::from_le_bytes(*value?.first_chunk()?)).ok()?;
        (key? == [self.records.get(number)?.key] && value? == self.value_of(number)).then_some(number)
    }

    fn place(&mut self, number: usize, offset: u64) -> Result<(), ScenarioViolation> {
        let name = &self.target.stream;
        if self.retired.get(&offset).is_some_and(|earlier_count| number >= *earlier_count) {
            return Err(violation!("a rewind reissues offset {offset} of {name} to record {number}"));
        }
        if let Some(first) = self.records[number].offset.replace(offset).filter(|first| *first != offset) {
            return Err(violation!("record {number} of {name} has both offset {first} and offset {offset}"));
        }
        match self.placed.insert(offset, number).filter(|other| *other != number) {
            Some(other) => Err(violation!("offset {offset} of {name} has both record {other} and record {number}")),
            None => Ok(()),
        }
    }
}

/// Returns the Kafka batches among the frames of a reply.
pub(super) fn kafka_batches(frames: &WholeFrames) -> impl Iterator<Item = &Bytes> {
    frames.list.iter().filter(|(header, _)| header.is_kafka()).map(|(_, payload)| payload)
}

/// Sets the guard of an operation from [`PartitionHistory::new_batch_with`].
pub(super) fn with_guard(mut op: Op, guard: Option<Guard>) -> Op {
    if let Op::Produce(produce) = &mut op {
        produce.guard = guard;
    }
    op
}

pub(super) const TOPIC_NAME: &str = "events";
pub(super) const TOPIC_ID: TopicId = TopicId(1);

const KEYS: &[u8] = b"abcdefgh";

/// A trim keeps up to this many records.
const RETAINED_MAX: u64 = 4_000;

const READ_BYTES: u64 = 64 << 10;
