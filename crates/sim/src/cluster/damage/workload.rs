//! The writes of the damage scenario, and the records that they have created.

use std::collections::BTreeMap;
use std::ops::Range;

use engine::event::{Op, Reply};
use model::{GroupId, StreamId};

use super::{DamageScenario, PATIENCE_US};
use crate::payload::{Attempt, BODY_BYTES_MIN, RecordSpec};
use crate::violation::{ScenarioViolation, violation};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    pub(super) stream: usize,
    pub(super) seq_num: u64,
}

/// The acknowledged records of the streams that the oracle follows.
#[derive(Debug, Default)]
pub(super) struct Workload {
    /// The attempt of each record that must be readable. Trimmed and marked records are removed.
    records: BTreeMap<Record, Attempt>,
    /// The sequence numbers that each stream may have kept.
    ranges: BTreeMap<usize, Range<u64>>,
    streams: BTreeMap<(GroupId, StreamId), usize>,
    marked: Vec<(usize, Range<u64>)>,
    filler_end: u64,
}

impl Workload {
    pub(super) const fn records(&self) -> &BTreeMap<Record, Attempt> {
        &self.records
    }

    pub(super) fn is_acknowledged(&self, record: Record) -> bool {
        self.records.contains_key(&record)
    }

    pub(super) fn find_stream(&self, group: GroupId, id: StreamId) -> Option<usize> {
        self.streams.get(&(group, id)).copied()
    }

    /// Returns the acknowledged records of a stream within `seq_nums`.
    pub(super) fn records_in(&self, stream: usize, seq_nums: Range<u64>) -> impl Iterator<Item = Record> {
        let record = |seq_num| Record { stream, seq_num };
        self.records.range(record(seq_nums.start)..record(seq_nums.end)).map(|(record, _)| *record)
    }

    /// Returns true unless the records have been marked as lost.
    pub(super) fn has_unmarked_records(&self, stream: usize, seq_nums: &Range<u64>) -> bool {
        let is_marked = |seq_num| self.marked.iter().any(|(other, range)| *other == stream && range.contains(&seq_num));
        !seq_nums.clone().all(is_marked)
    }

    pub(super) fn on_marked_lost(&mut self, stream: usize, seq_nums: Range<u64>) {
        self.records.retain(|record, _| record.stream != stream || !seq_nums.contains(&record.seq_num));
        self.marked.push((stream, seq_nums));
    }

    /// Chooses a trim point, and stops expecting the records before it.
    fn trim(&mut self, stream: usize, kept_count: u64) -> u64 {
        let range = self.ranges.entry(stream).or_default();
        range.start = range.start.max(range.end.saturating_sub(kept_count));
        let up_to = range.start;
        self.records.retain(|record, _| record.stream != stream || record.seq_num >= up_to);
        up_to
    }
}

impl DamageScenario<'_> {
    /// Appends to about half of the streams at once, and trims a few of them.
    pub(super) fn append_wave(&mut self) -> Result<(), ScenarioViolation> {
        let mut sent = Vec::new();
        for stream in 0..STREAMS_COUNT {
            let rng = &mut self.cluster.rng;
            if rng.one_in(2) {
                continue;
            }
            let records_count = rng.between(1, 3);
            let record = RecordSpec::Data(BODY_BYTES_MIN + rng.skewed(3_000, 1), None);
            let mut parts: Vec<_> = (0..records_count).map(|_| record).collect();
            if rng.one_in(20) {
                parts.push(RecordSpec::Trim(self.workload.trim(stream, rng.below(10))));
            }
            sent.extend(self.append(stream, &parts).map(|attempt| (stream, attempt, records_count)));
            // A few appends share each extent.
            self.cluster.run_for(100)?;
        }
        for (stream, attempt, records_count) in sent {
            let Some(Reply::Appended(appended)) = self.await_reply(attempt)? else { continue };
            let Workload { records, ranges, streams, .. } = &mut self.workload;
            let first = appended.start.seq_num;
            records.extend((first..first + records_count).map(|seq_num| (Record { stream, seq_num }, attempt)));
            ranges.entry(stream).or_default().end = appended.end.seq_num;
            streams.insert((self.cluster.target(stream).group, appended.stream), stream);
            self.cluster.counts.acks += 1;
        }
        Ok(())
    }

    /// Writes `bytes` to a stream that is trimmed as it grows. The oracle does not follow that stream.
    pub(super) fn fill(&mut self, bytes: u64) -> Result<(), ScenarioViolation> {
        let mut acked_us = self.cluster.now_us;
        let mut remaining_count = bytes.div_ceil(FILLER_BYTES as u64);
        while remaining_count > 0 {
            let parts = [RecordSpec::Data(FILLER_BYTES, None), RecordSpec::Trim(self.workload.filler_end)];
            let attempt = self.append(STREAMS_COUNT, &parts);
            match attempt.map(|attempt| self.await_reply(attempt)).transpose()?.flatten() {
                Some(Reply::Appended(appended)) => {
                    self.workload.filler_end = appended.end.seq_num;
                    acked_us = self.cluster.now_us;
                    remaining_count -= 1;
                }
                reply if self.cluster.now_us > acked_us + PATIENCE_US => {
                    return Err(violation!("appends keep failing: {reply:?}"));
                }
                _ => {}
            }
            self.wait(FILLER_PAUSE_US)?;
        }
        // The last record is trimmed too, so that the operator need not care for it.
        let trim = self.cluster.build_append(0, STREAMS_COUNT, &[RecordSpec::Trim(self.workload.filler_end + 1)]);
        self.send(&Op::Append(trim)).map(drop)
    }

    /// Sends an append to the leader of its stream, if there is one.
    fn append(&mut self, stream: usize, parts: &[RecordSpec<'_>]) -> Option<Attempt> {
        let cluster = &mut *self.cluster;
        let leader = cluster.leader_of(cluster.target(stream).group)?;
        let attempt = cluster.next_token(leader);
        cluster.submit(leader, attempt, Op::Append(cluster.build_append(attempt, stream, parts)));
        Some(attempt)
    }

    fn await_reply(&mut self, attempt: Attempt) -> Result<Option<Reply>, ScenarioViolation> {
        let until_us = self.cluster.now_us + REPLY_US_MAX;
        while self.cluster.now_us < until_us && !self.cluster.replies.contains_key(&attempt) {
            self.wait(5_000)?;
        }
        Ok(self.cluster.replies.remove(&attempt))
    }
}

/// Enough streams that an index table has several blocks.
pub(super) const STREAMS_COUNT: usize = 80;
const FILLER_BYTES: usize = 500_000;
const FILLER_PAUSE_US: u64 = 100_000;
const REPLY_US_MAX: u64 = 15_000_000;
