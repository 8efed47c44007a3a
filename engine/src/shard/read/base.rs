//! Reads of a stream with key compaction. Its older records are in a hidden *base* stream (`crate::stream::base`), to
//! which this module redirects the read.
//!
//! A read is routed again whenever it resumes, so it follows a switch to a new base. One reply has records of only one
//! of the two streams, and always describes the compacted stream.

use crate::event::{ReadReply, Reply};
use crate::read::collect::CollectedRecords;
use crate::shard::read::reply::read_reply;
use crate::shard::read::{PendingRead, is_peer_read};
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// Returns the stream that stores the read's next record: `owner` or its base. Discards the read's progress in the log
/// if that stream has changed.
///
/// # Errors
/// Describes the problem if the base lacks the record, which takes a restore from an incomplete bucket.
pub(super) fn route_read<'a>(
    streams: &'a StreamTable,
    read: &mut PendingRead,
    owner: &'a Stream,
) -> Result<&'a Stream, String> {
    // Another replica copies the base as a stream of its own.
    let link = owner.base.as_deref().filter(|link| read.next_seq_num < link.end_seq_num && !is_peer_read(read.to));
    if link.map(|link| link.id) != read.base {
        read.base = link.map(|link| link.id);
        read.forget_location();
    }
    let Some(link) = link else { return Ok(owner) };
    read.next_seq_num = read.next_seq_num.max(link.first_seq_num);
    streams.get(link.id).filter(|base| read.next_seq_num < base.tail.seq_num).ok_or_else(|| {
        format!(
            "the compacted records {}..{} of stream `{}` in basin `{}` are missing; trim the stream to {} to skip them",
            read.next_seq_num, link.end_seq_num, owner.name, read.target.basin, link.end_seq_num
        )
    })
}

/// Returns the stream from which frames were fetched for a read, or `None` if they are no longer part of `owner`.
pub(super) fn fetched_stream<'a>(
    streams: &'a StreamTable,
    read: &PendingRead,
    owner: &'a Stream,
) -> Option<&'a Stream> {
    let Some(id) = read.base else { return Some(owner) };
    owner.base.as_deref().filter(|link| link.id == id && link.first_seq_num <= read.next_seq_num)?;
    streams.get(id)
}

/// Turns the reply of `stored`, which is `owner` or its base, into that of `owner`. Returns `None` if the base has no
/// more records for the read, which must then continue.
pub(super) fn owner_reply(read: &mut PendingRead, owner: &Stream, stored: &Stream, reply: Reply) -> Option<Reply> {
    if read.base.is_none() {
        return Some(reply);
    }
    if let Reply::Read(reply) = reply
        && (reply.done || !reply.is_empty())
    {
        let ReadReply { batches, frames, next_seq_num, done, pinned_bytes, .. } = reply;
        let collected = CollectedRecords { batches, frames, next_seq_num, done, pinned_bytes, seeking: false };
        return Some(read_reply(owner, collected));
    }
    read.next_seq_num = stored.tail.seq_num;
    None
}
