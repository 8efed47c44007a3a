//! The aborted ranges of one partition for a `read_committed` consumer.
//!
//! [`AbortedLookup`] makes all decisions. This module gives it the worker's page cache, and charges its memory.

use std::cell::RefCell;
use std::rc::Rc;

use engine::event::{StreamStatus, Target, WholeFrames};
use engine::read::committed::{AbortedLookup, BatchRole, LookupError, LookupStep, PageCache};
use model::kafka::ErrorCode;
use model::{GroupId, StreamId};
use node::memory::{Charge, MemoryCategory};

use crate::context::RequestContext;

/// A lookup that lasts as long as the read buffer of its partition.
pub(super) struct CommittedView {
    lookup: AbortedLookup,
    pages: Rc<RefCell<PageCache>>,
    charge: Charge,
    /// True if the request in flight is a step of the lookup, and not a read of records.
    is_looking_up: bool,
}

impl CommittedView {
    pub(super) fn new(cx: &RequestContext, stream: (GroupId, StreamId)) -> Self {
        let charge = Charge::new(&cx.budget, MemoryCategory::Sessions);
        Self { lookup: AbortedLookup::new(stream), pages: cx.worker_state(), charge, is_looking_up: false }
    }

    pub(super) const fn is_looking_up(&self) -> bool {
        self.is_looking_up
    }

    /// Returns the request to send for the records from `from_seq_num`, which is below the last stable offset.
    pub(super) fn next_step(&mut self, from_seq_num: u64, status: &StreamStatus) -> LookupStep {
        self.lookup.observe(from_seq_num, status);
        let step = self.lookup.next_step(from_seq_num, &self.pages.borrow());
        self.charge.resize(self.lookup.memory_bytes());
        self.is_looking_up = !matches!(step, LookupStep::Read { .. });
        step
    }

    /// Handles the reply to the lookup's query.
    pub(super) fn on_status(
        &mut self,
        target: &Target,
        from_seq_num: u64,
        status: StreamStatus,
    ) -> Result<(), ErrorCode> {
        let result = self.lookup.on_status(from_seq_num, status);
        self.finish_step(target, result)
    }

    /// Handles the reply to the lookup's read of a page.
    pub(super) fn on_page(&mut self, target: &Target, frames: &WholeFrames) -> Result<(), ErrorCode> {
        let result = self.lookup.on_page(frames, &mut self.pages.borrow_mut());
        self.finish_step(target, result)
    }

    /// Checks the reply to a read of records.
    pub(super) fn check_frames(&mut self, target: &Target, frames: &WholeFrames) -> Result<(), ErrorCode> {
        let result = self.lookup.check_frames(frames);
        self.finish_step(target, result)
    }

    fn finish_step(&mut self, target: &Target, result: Result<(), LookupError>) -> Result<(), ErrorCode> {
        self.charge.resize(self.lookup.memory_bytes());
        result.map_err(|error| match error {
            LookupError::Trimmed { .. } => ErrorCode::OffsetOutOfRange,
            LookupError::Unstable(_) | LookupError::MissingPage(_) => {
                tracing::error!(stream = %target.stream, %error, "cannot look up the aborted transactions");
                ErrorCode::KafkaStorageError
            }
        })
    }

    pub(super) fn classify(&self, batch: &[u8]) -> BatchRole {
        self.lookup.classify(batch)
    }
}
