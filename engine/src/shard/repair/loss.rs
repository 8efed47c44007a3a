//! The checks with which a leader decides that records may be marked as lost (`crate::stream::lost`).
//!
//! It first reads the whole range from every copy. A lost Kafka marker may hold a page of aborted transactions, which
//! the leader then derives again from the batches and markers that the page covered.

use std::collections::BTreeMap;
use std::ops::Range;

use coordinators::producers::{AbortedPage, AbortedRange, ProducerEvent};
use model::NodeId;
use model::kafka::TransactionOutcome;

use crate::event::{MarkLost, ReplyTo};
use crate::format::batch::producer_event;
use crate::format::frame::FrameHeader;
use crate::shard::read::search::Hole;
use crate::stream::lost::{LostRange, LostRanges};
use crate::stream::op::ControlOp;
use crate::stream::span::RecordSpan;
use crate::stream::state::Stream;

/// An administrator's request whose checks are in progress.
#[derive(Debug)]
pub(crate) struct LossCheck {
    pub(crate) to: ReplyTo,
    pub(crate) request: MarkLost,
    /// The leader's term at the start. The members may have changed in a later one.
    pub(crate) term: u64,
    /// The holes so far, merged.
    pub(crate) ranges: Vec<LostRange>,
    pub(crate) refusal: Option<Refusal>,
    /// The page that is being derived. `None` while the range is being read.
    scan: Option<PageScan>,
}

/// A request that has passed its checks, and waits for space in the open extent.
#[derive(Debug)]
pub(crate) struct VerifiedLoss {
    pub(crate) to: ReplyTo,
    pub(crate) records: RecordSpan,
    pub(crate) term: u64,
    pub(crate) op: ControlOp,
}

/// The reason why records are not marked as lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "the record {0} has an intact copy, so nothing was marked. Name only the ranges that `millrace cluster status` \
         lists"
    )]
    Intact(u64),
    #[error(
        "node {0} has not responded and may have an intact copy, so nothing was marked. Bring it back. If it is gone \
         for good, add `--gone {0}`"
    )]
    Silent(NodeId),
    #[error("the range has too many separate holes or aborted transactions, so nothing was marked. Mark it in parts")]
    TooLarge,
}

/// Finds the aborted transactions that a lost page listed.
#[derive(Debug)]
struct PageScan {
    page: AbortedPage,
    /// Transactions that end below this offset belong to earlier pages.
    first_end: u64,
    /// The first offset of each producer's open transaction.
    open: BTreeMap<u64, u64>,
    aborted: Vec<AbortedRange>,
}

impl LossCheck {
    pub(crate) const fn new(to: ReplyTo, request: MarkLost, term: u64) -> Self {
        Self { to, request, term, ranges: Vec::new(), refusal: None, scan: None }
    }

    pub(crate) const fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    pub(super) fn on_frame(&mut self, frame: &FrameHeader, payload: &[u8]) {
        if let Some(scan) = &mut self.scan {
            scan.offer(frame, payload);
        } else if !payload.is_empty() {
            self.refusal.get_or_insert(Refusal::Intact(frame.first_seq_num.max(self.request.seq_nums.start)));
        }
    }

    pub(super) fn on_hole(&mut self, hole: &Hole) {
        if let Some(node) = hole.silent.iter().find(|node| !self.request.gone.contains(node)) {
            self.refusal.get_or_insert(Refusal::Silent(*node));
        }
        let Hole { seq_nums, timestamp, arrived_s, .. } = hole.clone();
        if self.scan.is_some() {
            return;
        }
        let last = self.ranges.pop_if(|last| last.seq_nums.end == seq_nums.start);
        let seq_nums = last.map_or(seq_nums.start, |last| last.seq_nums.start)..seq_nums.end;
        self.ranges.push(LostRange { seq_nums, timestamp, arrived_s, aborted: Some(Vec::new()) });
    }

    /// Ends the current read. Returns the offsets to read next, or `None` if all checks are done.
    pub(crate) fn next_offsets(&mut self, stream: &Stream) -> Option<Range<u64>> {
        let finished = self.scan.take();
        let from = finished.as_ref().map_or(0, |scan| scan.page.offset + 1);
        if let Some(PageScan { page, aborted, .. }) = finished {
            let range = self.ranges.iter_mut().find(|range| range.seq_nums.contains(&page.offset));
            range.into_iter().flat_map(|range| &mut range.aborted).for_each(|all| all.extend(&aborted));
        }
        let aborted_count: usize = self.ranges.iter().flat_map(|range| &range.aborted).map(Vec::len).sum();
        let kept = stream.lost.ranges().iter().filter(|range| range.seq_nums.end > stream.first_seq_num());
        if aborted_count > ABORTED_MAX || kept.count() + self.ranges.len() > LostRanges::RANGES_MAX {
            self.refusal.get_or_insert(Refusal::TooLarge);
        }
        let pages = stream.producers().aborted_pages();
        let is_lost = |page: &AbortedPage| self.ranges.iter().any(|range| range.seq_nums.contains(&page.offset));
        let at = pages.iter().position(|page| page.offset >= from && is_lost(page)).filter(|_| !self.is_refused())?;
        let page = pages[at];
        let first_end = pages[..at].last().map_or(0, |previous| previous.last_offset + 1);
        self.scan = Some(PageScan { page, first_end, open: BTreeMap::new(), aborted: Vec::new() });
        Some(page.first_offset.max(stream.first_seq_num())..page.last_offset + 1)
    }
}

impl PageScan {
    fn offer(&mut self, frame: &FrameHeader, payload: &[u8]) {
        match producer_event(frame, payload) {
            Some(ProducerEvent::Batch(batch)) if batch.is_transactional => {
                self.open.entry(batch.producer.id).or_insert(batch.base_offset);
            }
            Some(ProducerEvent::Marker(written)) => {
                let producer_id = written.marker.producer.id;
                let first_offset = self.open.remove(&producer_id);
                if let Some(first_offset) = first_offset.filter(|_| written.marker.outcome == TransactionOutcome::Abort)
                {
                    self.add(AbortedRange { producer_id, first_offset, last_offset: written.offset });
                }
            }
            // Any open transaction may have been aborted in a hole or by a restore, so its records stay hidden.
            None if payload.is_empty() => {
                for (producer_id, first_offset) in std::mem::take(&mut self.open) {
                    self.add(AbortedRange { producer_id, first_offset, last_offset: frame.end_seq_num() - 1 });
                }
            }
            Some(ProducerEvent::Batch(_)) | None => {}
        }
    }

    fn add(&mut self, range: AbortedRange) {
        self.aborted.extend(Some(range).filter(|range| range.last_offset >= self.first_end));
    }
}

/// The aborted transactions in one operation. They are two of the largest pages, and fit into an extent.
const ABORTED_MAX: usize = 1 << 15;
