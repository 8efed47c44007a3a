//! The first phase of a key compaction pass: reads the *dirty* records, which no pass has compacted yet, and notes the
//! last sequence number of each key.
//!
//! The phase ends at the last stable offset, or at the first frame within the minimum lag or the active segment. That
//! determines the end of the new base. If the keys do not fit in the map, the second phase works in windows.

use super::key_map::KeyMap;
use super::source::{FrameCache, PassError, Source, SourceFrame};
use crate::event::{ActiveSegment, CompactionRequest, PassPlan, PassSummary, Reply};

/// The state of the first phase.
#[derive(Debug)]
pub(super) struct Mapping {
    source: Source,
    pub(super) map: KeyMap,
    /// True if a key did not fit in the map.
    pub(super) has_overflowed: bool,
    pub(super) cache: FrameCache,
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
        let cache = FrameCache::new(plan.dirty_seq_num);
        Self {
            source,
            map,
            has_overflowed: false,
            cache,
            summary,
            active: plan.active,
            own_bytes: 0,
            is_stopped: false,
        }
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

    /// Returns the summary of the pass so far.
    pub(super) fn summary(&self) -> PassSummary {
        PassSummary { skipped_seq_num: self.source.skipped_seq_num(), ..self.summary.clone() }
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
        self.has_overflowed = false;
        self.cache = FrameCache::new(plan.dirty_seq_num);
        self.source.next_read(plan)
    }

    fn start(plan: &PassPlan) -> (Source, PassSummary) {
        // The last numbers may be trimmed in the meantime, so the end does not depend on the frames.
        let summary = PassSummary { end_seq_num: plan.stable_seq_num, ..PassSummary::default() };
        (Source::new(plan, plan.dirty_seq_num..plan.stable_seq_num), summary)
    }

    fn add_frame(&mut self, plan: &PassPlan, frame: SourceFrame) -> Result<(), PassError> {
        let arrived_s = frame.header.arrived_s;
        // A frame of the base has the time of its rewrite, and its records were old enough then.
        if frame.numbers.start >= plan.owner_first_seq_num {
            let is_active = self.own_bytes >= self.active.after_bytes && arrived_s >= self.active.since_s;
            if is_active || plan.min_lag_cutoff_s.is_some_and(|cutoff_s| arrived_s >= cutoff_s) {
                self.summary.end_seq_num = frame.numbers.start;
                self.summary.next_arrived_s = Some(arrived_s);
                self.is_stopped = true;
                return Ok(());
            }
            self.own_bytes += u64::from(frame.header.metered_bytes);
        }
        self.has_overflowed = self.has_overflowed || frame.insert_keys(plan, &mut self.map)?.is_some();
        self.cache.push(frame);
        Ok(())
    }
}
