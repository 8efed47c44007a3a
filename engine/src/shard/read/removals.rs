//! The report of the records that a read has missed, because they were trimmed, have expired or are marked as lost.
//!
//! A reader cannot infer that from sequence numbers, which also skip after compaction, at Kafka's transaction markers
//! and after a restore. A reply never spans removed records, so they always precede its first record.
//! See docs/contributors/design/clients.md#gaps.

use crate::event::Reply;
use crate::shard::read::PendingRead;
use crate::shard::read::reply::with_trim_point;
use crate::stream::state::Stream;

impl PendingRead {
    /// Moves the read to `trim_point`, unless it is there already or further on.
    pub(super) fn pass_trimmed(&mut self, owner: &Stream, trim_point: u64) {
        if self.next_seq_num >= trim_point {
            return;
        }
        if owner.skipped.records_in(self.next_seq_num..trim_point) > 0 {
            self.removed_end = trim_point;
        }
        self.next_seq_num = trim_point;
    }

    /// Sets [`ReadReply::trim_point`](crate::event::ReadReply::trim_point) in the reply to this read.
    pub(super) fn with_removals(&self, mut reply: Reply, owner: &Stream) -> Reply {
        if let Reply::Read(read) = &mut reply {
            read.trim_point = self.removed_end;
        }
        with_trim_point(reply, owner, self.limits)
    }
}
