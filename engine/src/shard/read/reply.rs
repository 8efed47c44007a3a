//! Constructors for the replies to reads.

use model::{Rejected, Unavailable};

use crate::event::{ReadLimits, ReadReply, Reply, WholeFrames};
use crate::read::collect::CollectedRecords;
use crate::stream::state::Stream;

/// Returns the reply to a read at the tail: an empty reply if the reader may wait, otherwise an error (HTTP 416).
pub(super) fn reply_at_tail(stream: &Stream, may_follow: bool) -> Reply {
    if may_follow {
        Reply::Read(empty_read_reply(stream))
    } else {
        Reply::Failed(Rejected::Unwritten(stream.tail).into())
    }
}

/// Returns the retryable error for a reader that cannot be served now.
pub(crate) fn busy_reply() -> Reply {
    Reply::Failed(Unavailable::Busy { retry_after_ms: BUSY_RETRY_MS }.into())
}

pub(super) fn read_reply(stream: &Stream, collected: CollectedRecords) -> Reply {
    let CollectedRecords { batches, mut frames, next_seq_num, done, pinned_bytes, .. } = collected;
    if !frames.list.is_empty() {
        frames.key_header = stream.config.compaction.as_ref().map(|compaction| compaction.key_header.clone());
    }
    let id = stream.id;
    let cipher = stream.stream_cipher();
    let tail = stream.tail;
    Reply::Read(ReadReply {
        stream: id,
        cipher,
        batches,
        frames,
        next_seq_num,
        tail,
        trim_point: 0,
        done,
        pinned_bytes,
    })
}

/// Adds the trim point of `stream` to the reply of a read whose limits request it.
pub(super) fn with_trim_point(mut reply: Reply, stream: &Stream, limits: ReadLimits) -> Reply {
    if let Reply::Read(read) = &mut reply
        && limits.reports_trim_point
    {
        read.trim_point = stream.first_seq_num();
    }
    reply
}

/// Returns the reply to a subscription whose next records were trimmed up to a skip or beyond. It ends at the skip, so
/// that the skipped numbers are not reported as trimmed records.
pub(super) fn reply_before_trimmed_skip(stream: &Stream, from_seq_num: u64, limits: ReadLimits) -> Option<Reply> {
    let next_seq_num = stream.skipped.next_skip(from_seq_num).filter(|_| limits.reports_trim_point)?;
    let trim_point = stream.first_seq_num();
    if trim_point <= next_seq_num {
        return None;
    }
    Some(Reply::Read(ReadReply { next_seq_num, trim_point, ..empty_read_reply(stream) }))
}

pub(super) fn empty_read_reply(stream: &Stream) -> ReadReply {
    let id = stream.id;
    let cipher = stream.stream_cipher();
    let tail = stream.tail;
    let next_seq_num = tail.seq_num;
    ReadReply {
        stream: id,
        cipher,
        batches: Vec::new(),
        frames: WholeFrames::NONE,
        next_seq_num,
        tail,
        trim_point: 0,
        done: false,
        pinned_bytes: 0,
    }
}

/// The retry delay suggested to a rejected reader.
const BUSY_RETRY_MS: u32 = 1000;
