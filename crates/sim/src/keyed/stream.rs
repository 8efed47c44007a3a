//! One stream name of the keyed workload: its creation, reads, trims and deletion, and the choice of keys and epochs.

use engine::event::{Append, Op, Read, ReadLimits, ReadReply, ReadStart, Reply, StreamSpec, Target};
use model::stored::StoredRecords;
use model::{Failure, GroupId, Rejected};

use super::history::{Content, History, Incarnation, ReadBatch};
use crate::payload::{self, RecordSpec};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct KeyedStream {
    pub(super) name: Target,
    /// The current stream, once it has been located.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) history: History,
    pub(super) has_epochs: bool,
    pub(super) is_permanent: bool,
    /// The time at which the request for [`Self::on_upkeep_reply`] was sent, while it is in flight.
    pub(super) upkeep_sent_us: Option<u64>,
    /// The epoch in the latest reply, or 0.
    pub(super) known_epoch: u64,
    pub(super) known_tail: u64,
    last_number: u32,
    /// The keys of this and all earlier streams.
    keys: Vec<u32>,
}

impl KeyedStream {
    pub(super) fn new(name: Target, has_epochs: bool, is_permanent: bool) -> Self {
        Self {
            name,
            incarnation: None,
            history: History::default(),
            has_epochs,
            is_permanent,
            upkeep_sent_us: None,
            known_epoch: 0,
            known_tail: 0,
            last_number: 0,
            keys: Vec::new(),
        }
    }

    pub(super) fn target(&self, Incarnation { group, id }: Incarnation) -> Target {
        Target { group, stream_id: Some(id), ..self.name.clone() }
    }

    /// Returns the stream if clients may append to it.
    pub(super) fn writable(&self) -> Option<Incarnation> {
        self.incarnation.filter(|_| self.history.old_end.is_some())
    }

    /// Chooses a new key, a recent one, a recent one with other records, or none. All streams use the same keys.
    pub(super) fn choose_content(&mut self, rng: &mut Rng) -> Content {
        let choice = rng.below(20);
        if choice < 9 && !self.keys.is_empty() {
            let age = rng.skewed(self.keys.len().min(RECENT_KEYS_MAX), 1);
            return Content { number: self.keys[self.keys.len() - 1 - age], has_key: true, is_rival: choice == 0 };
        }
        self.last_number += 1;
        let has_key = choice < 17;
        self.keys.extend(has_key.then_some(self.last_number));
        Content { number: self.last_number, has_key, is_rival: false }
    }

    /// Chooses the known epoch, a higher or a lower one, or none.
    pub(super) fn choose_epoch(&self, rng: &mut Rng) -> u64 {
        match rng.below(100) {
            _ if !self.has_epochs => 0,
            0..4 => self.known_epoch + rng.between(1, 3),
            4..10 => self.known_epoch.saturating_sub(1),
            10..16 => 0,
            _ => self.known_epoch,
        }
    }

    /// Returns a request that creates, reads, trims or deletes the stream. Without `has_load`, it only reads.
    pub(super) fn choose_upkeep(&self, rng: &mut Rng, spec: StreamSpec, has_load: bool) -> Op {
        let Some(stream) = self.incarnation else {
            return Op::Locate { target: self.name.clone(), create: Some(spec) };
        };
        let target = self.target(stream);
        let may_change = has_load && self.writable().is_some();
        let oldest_retained = self.history.log.keys().nth_back(RETAINED_BATCHES);
        if may_change && !self.is_permanent && rng.one_in(40) {
            Op::DeleteStream { target: self.name.clone() }
        } else if let Some(up_to) = oldest_retained.filter(|_| may_change && rng.one_in(10)) {
            Op::Append(Append::new(target, payload::batch(0, &[RecordSpec::Trim(*up_to)], None)))
        } else {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            Op::Read(Read::new(target, ReadStart::SeqNum(self.history.read_end), limits))
        }
    }

    pub(super) fn on_upkeep_reply(
        &mut self,
        now_us: u64,
        group: GroupId,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let sent_us = self.upkeep_sent_us.take().expect("the request is in flight");
        if let Reply::Located(id, tail) = reply {
            self.incarnation = Some(Incarnation { group, id });
            self.known_tail = tail.seq_num;
        } else if let Reply::Read(read) = reply {
            self.add_records(now_us, &read)?;
            if read.next_seq_num == read.tail.seq_num {
                self.history.on_tail_read(read.next_seq_num, sent_us);
            }
        } else if let Reply::Failed(Failure::Rejected(Rejected::Unwritten(tail))) = reply {
            self.history.on_tail_read(tail.seq_num, sent_us);
        } else if matches!(reply, Reply::Failed(Failure::Rejected(Rejected::EpochMismatch(_)))) {
            return Err(violation!("a trim without an epoch is rejected: {reply:?}"));
        }
        Ok(())
    }

    fn add_records(&mut self, read_us: u64, read: &ReadReply) -> Result<(), ScenarioViolation> {
        for record in read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run)) {
            let record = record.map_err(|error| violation!("a read returns a malformed record: {error:?}"))?;
            self.history.start.get_or_insert(record.position.seq_num);
            if let Some((attempt, 0)) = payload::identify(&record, None) {
                self.history.log.insert(record.position.seq_num, ReadBatch { content: Content::of(attempt), read_us });
            }
        }
        self.history.read_end = read.next_seq_num;
        Ok(())
    }
}

/// The keys of a few seconds, so that some repeats arrive after the window.
const RECENT_KEYS_MAX: usize = 60;
/// A trim retains so few batches that it removes records whose keys are still in their window.
const RETAINED_BATCHES: usize = 10;
