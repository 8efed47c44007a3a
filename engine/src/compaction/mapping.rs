//! The first phase of a key compaction pass: reads the *dirty* records, which no pass has compacted yet, and notes the
//! last sequence number of each key.
//!
//! The phase ends at the last stable offset, at the first frame within the minimum lag or the active segment, or at the
//! first key that does not fit in the map. That determines the end of the new base.

use model::planted_bugs::planted;
use model::stored::PayloadKind;
use records::{KeyedRecord, visit_kafka_keys, visit_stored_keys};

use super::key_map::KeyMap;
use super::source::{PassError, Source, SourceFrame};
use crate::event::{ActiveSegment, CompactionRequest, PassPlan, PassSummary, Reply};
use crate::read::committed::BatchRole;

/// The state of the first phase.
#[derive(Debug)]
pub(super) struct Mapping {
    source: Source,
    map: KeyMap,
    summary: PassSummary,
    active: ActiveSegment,
    /// The metered bytes of the stream's own frames so far.
    own_bytes: u64,
    /// True if the phase has ended before the last stable offset.
    is_stopped: bool,
}

impl Mapping {
    pub(super) fn new(plan: &PassPlan, map: KeyMap) -> Self {
        let (source, summary) = Self::start(plan);
        Self { source, map, summary, active: plan.active, own_bytes: 0, is_stopped: false }
    }

    /// Returns the next request, or `None` if the phase is over.
    pub(super) fn next_read(&mut self, plan: &PassPlan) -> Option<CompactionRequest> {
        if self.is_stopped {
            return None;
        }
        self.source.next_read(plan).or_else(|| self.restart_with_exact_size(plan))
    }

    /// Notes the keys in a reply.
    pub(super) fn add(&mut self, plan: &PassPlan, reply: Reply) -> Result<(), PassError> {
        self.source.add(plan, reply)?;
        while !self.is_stopped
            && let Some(frame) = self.source.next_frame()
        {
            self.add_frame(plan, frame)?;
        }
        Ok(())
    }

    /// Returns the map, and the summary of the pass so far.
    pub(super) fn finish(mut self, plan: &PassPlan) -> (KeyMap, PassSummary) {
        if !self.is_stopped {
            // The last numbers may have been trimmed in the meantime.
            (self.summary.end_seq_num, self.summary.clean_seq_num) = (plan.stable_seq_num, plan.stable_seq_num);
        }
        (self.map, PassSummary { skipped_seq_num: self.source.skipped_seq_num(), ..self.summary })
    }

    /// Starts over if the phase has read into the active segment. That happens because the shard's size of a stream
    /// includes some trimmed records.
    fn restart_with_exact_size(&mut self, plan: &PassPlan) -> Option<CompactionRequest> {
        let active_bytes = self.own_bytes.checked_rem(plan.config.min_dirty_bytes).filter(|bytes| *bytes > 0)?;
        if self.active == ActiveSegment::EMPTY || self.own_bytes > self.active.after_bytes {
            return None;
        }
        self.active.after_bytes = self.own_bytes - active_bytes;
        self.map.clear();
        (self.source, self.summary) = Self::start(plan);
        self.own_bytes = 0;
        self.source.next_read(plan)
    }

    fn start(plan: &PassPlan) -> (Source, PassSummary) {
        let (end_seq_num, clean_seq_num) = (plan.owner_first_seq_num, plan.dirty_seq_num);
        let summary = PassSummary { end_seq_num, clean_seq_num, ..PassSummary::default() };
        (Source::new(plan, plan.dirty_seq_num..plan.stable_seq_num), summary)
    }

    fn add_frame(&mut self, plan: &PassPlan, frame: SourceFrame) -> Result<(), PassError> {
        let (numbers, arrived_s) = (frame.numbers.clone(), frame.header.arrived_s);
        // A frame of the base has the time of its rewrite, and its records were old enough then.
        let is_own = numbers.start >= plan.owner_first_seq_num;
        let is_active = self.own_bytes >= self.active.after_bytes && arrived_s >= self.active.since_s;
        if is_own && (is_active || plan.min_lag_cutoff_s.is_some_and(|cutoff_s| arrived_s >= cutoff_s)) {
            (self.summary.end_seq_num, self.summary.clean_seq_num) = (numbers.start, numbers.start);
            (self.summary.next_arrived_s, self.is_stopped) = (Some(arrived_s), true);
            return Ok(());
        }
        if is_own {
            self.own_bytes += u64::from(frame.header.metered_bytes);
            self.summary.arrivals.push(numbers.end, u64::from(arrived_s) * 1000);
            self.summary.end_seq_num = numbers.end;
        }
        let rejected = self.insert_keys(plan, frame)?;
        self.summary.clean_seq_num = rejected.unwrap_or(numbers.end);
        if rejected.is_some() {
            // The rest of the frame is copied unchanged, because a Kafka batch must not be in both streams.
            (self.summary.next_arrived_s, self.is_stopped) = (Some(arrived_s).filter(|_| is_own), true);
        }
        Ok(())
    }

    /// Inserts the keys of a frame. Returns the sequence number of the first record whose key does not fit.
    fn insert_keys(&mut self, plan: &PassPlan, frame: SourceFrame) -> Result<Option<u64>, PassError> {
        if planted!(matches!(frame.role, BatchRole::Aborted { .. }), CompactionMapsAbortedRecords => false) {
            return Ok(None);
        }
        let mut rejected = None;
        let insert = |record: &KeyedRecord<'_>| {
            let seq_num = record.position.seq_num;
            if let Some(key) = record.key.filter(|_| rejected.is_none() && frame.numbers.contains(&seq_num)) {
                rejected = self.map.insert(key, seq_num).err().map(|_| seq_num);
            }
        };
        match frame.kind {
            PayloadKind::Sequenced => visit_stored_keys(&frame.records, plan.config.key_header.as_bytes(), insert)?,
            PayloadKind::Kafka => visit_kafka_keys(frame.records, frame.header.first_timestamp, insert)?,
        }
        Ok(rejected)
    }
}
