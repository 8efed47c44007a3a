//! The aborted ranges of one partition for a `read_committed` consumer.
//!
//! [`AbortedLookup`] makes all decisions. This module gives it the worker's page cache, and charges its memory.

use std::cell::RefCell;
use std::rc::Rc;

use engine::event::{Reply, StreamStatus, Target};
use engine::read::committed::{AbortedLookup, BatchRole, LookupError, LookupStep, PageCache};
use model::kafka::ErrorCode;
use model::{GroupId, StreamId};
use node::memory::{Charge, MemoryCategory};
use node::shard_client::unexpected_reply;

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

    /// Handles the reply to a step of the lookup.
    pub(super) fn on_reply(&mut self, target: &Target, from_seq_num: u64, reply: Reply) -> Result<(), ErrorCode> {
        let result = if let Reply::Read(read) = &reply {
            self.lookup.on_page(&read.frames, &mut self.pages.borrow_mut())
        } else {
            let Reply::Watched(mut statuses) = reply else { unexpected_reply("a watch", &reply) };
            let status = statuses.pop().expect("the watch had one stream");
            self.lookup.on_status(from_seq_num, status.map_err(|failure| ErrorCode::for_partition(&failure))?)
        };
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
