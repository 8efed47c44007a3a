//! Reads records that may be corrupt, one row at a time. The reads list those that are.
//!
//! - The scrubber knows only where in the log a checksum has failed. The inspector reads the live rows there.
//! - Before a corrupt segment is evicted, the inspector reads all of its live rows from the tier.
//! - A replica checks that the tier has the records that another replica has requested from it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use table::Row;

use crate::log::{Lsn, SegmentNo};
use crate::shard::index::Indexer;
use crate::shard::index::row_search::RowSearch;
use crate::shard::log::Log;
use crate::shard::read::search::Copies;
use crate::stream::span::RecordSpan;

#[derive(Debug, Default)]
pub(crate) struct Inspector {
    /// The ranges of the log that have failed verification, in order.
    suspects: Vec<Range<Lsn>>,
    /// True if the suspects should not wait for further ones to share their scan.
    is_urgent: bool,
    /// The corrupt segments that are evicted once the tier is known to have their records.
    condemned: BTreeSet<SegmentNo>,
    /// At most [`TIER_CHECKS_MAX`]. A replica repeats its request, so further ones are dropped.
    tier_checks: VecDeque<RecordSpan>,
    current: Option<Inspection>,
}

/// The inspection of the rows in some ranges of the log.
#[derive(Debug)]
struct Inspection {
    subject: Subject,
    /// The rows to read. The last one is next.
    rows: Vec<Row>,
    is_searching: bool,
    next_search: Option<RowSearch>,
}

#[derive(Debug, Clone, Copy)]
enum Subject {
    /// The suspects from this position on.
    Suspects(Lsn),
    Condemned(SegmentNo),
}

/// The next step of the inspector.
pub(crate) enum InspectorStep {
    Read(RecordSpan, Copies),
    /// All rows of this condemned segment have been read from the tier.
    Verified(SegmentNo),
}

impl Inspector {
    /// Adds a range that follows all earlier ones.
    pub(crate) fn suspect(&mut self, range: Range<Lsn>) {
        let is_full = self.suspects.len() >= SUSPECTS_MAX;
        match self.suspects.last_mut().filter(|last| is_full || range.start <= last.end) {
            Some(last) => last.end = last.end.max(range.end),
            None => self.suspects.push(range),
        }
    }

    /// Makes the inspection of the current suspects start as soon as possible.
    pub(crate) const fn hurry(&mut self) {
        self.is_urgent = !self.suspects.is_empty();
    }

    /// Drops the suspects that wait, because the scrubber starts again.
    pub(crate) fn forget_suspects(&mut self) {
        self.suspects.clear();
        self.is_urgent = false;
    }

    /// Returns the start of the first suspect whose rows have not all been read.
    pub(crate) fn first_suspect(&self) -> Option<Lsn> {
        if let Some(Inspection { subject: Subject::Suspects(start), .. }) = self.current {
            return Some(start);
        }
        self.suspects.first().map(|range| range.start)
    }

    pub(crate) fn condemn(&mut self, segment: SegmentNo) {
        self.condemned.insert(segment);
    }

    pub(crate) fn check_tier(&mut self, records: RecordSpan) {
        if self.tier_checks.len() < TIER_CHECKS_MAX && !self.tier_checks.contains(&records) {
            self.tier_checks.push_back(records);
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.current.is_some() || self.is_urgent || !self.condemned.is_empty() || !self.tier_checks.is_empty()
    }

    /// Returns the next step, once the previous read has ended. `may_evict` decides about a condemned segment.
    pub(crate) fn next_step(
        &mut self,
        log: &Log,
        indexer: &mut Indexer,
        may_evict: impl Fn(SegmentNo) -> bool,
    ) -> Option<InspectorStep> {
        if let Some(records) = self.tier_checks.pop_front() {
            return Some(InspectorStep::Read(records, Copies::Tier));
        }
        let Some(current) = &mut self.current else {
            self.start_inspection(log, indexer, may_evict);
            return None;
        };
        if current.is_searching {
            (current.rows, current.next_search) = indexer.take_found_rows()?;
            current.rows.reverse();
            current.is_searching = false;
        }
        if let Some(row) = current.rows.pop() {
            let copies = if let Subject::Suspects(_) = current.subject { Copies::Disk } else { Copies::Tier };
            return Some(InspectorStep::Read(RecordSpan::of_row(&row), copies));
        }
        if let Some(search) = current.next_search.take() {
            current.is_searching = true;
            indexer.search_rows(search);
            return None;
        }
        let Subject::Condemned(segment) = self.current.take()?.subject else { return None };
        self.condemned.remove(&segment);
        Some(InspectorStep::Verified(segment))
    }

    fn start_inspection(&mut self, log: &Log, indexer: &mut Indexer, may_evict: impl Fn(SegmentNo) -> bool) {
        let has_table = |lsn: Lsn| indexer.tables().is_flushed_before(SegmentNo(log.geometry().segment(lsn).0 + 1));
        let ready_count =
            if self.is_urgent { self.suspects.partition_point(|it| has_table(Lsn(it.end.0 - 1))) } else { 0 };
        self.condemned.retain(|segment| log.segments().is_local(*segment));
        let (subject, ranges) = if ready_count > 0 {
            let ranges: Vec<_> = self.suspects.drain(..ready_count).collect();
            self.hurry();
            (Subject::Suspects(ranges[0].start), ranges)
        } else if let Some(segment) = self.condemned.iter().copied().find(|segment| may_evict(*segment)) {
            (Subject::Condemned(segment), vec![log.geometry().range(segment)])
        } else {
            return;
        };
        indexer.search_rows(RowSearch::new(ranges));
        self.current = Some(Inspection { subject, rows: Vec::new(), is_searching: true, next_search: None });
    }
}

/// Beyond this many suspects, the last one grows to cover further ones.
const SUSPECTS_MAX: usize = 4096;
const TIER_CHECKS_MAX: usize = 64;
