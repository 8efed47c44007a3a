//! Reads of a stream with key compaction. Its older records are in the hidden parts of its *base*
//! (`crate::stream::base`), to which this module redirects the read.
//!
//! A read is routed again whenever it resumes, so it follows a switch to new parts. One reply has records of only one
//! of these streams, and always describes the compacted stream.

use model::planted_bugs::planted;

use crate::event::{ReadReply, Reply};
use crate::read::collect::CollectedRecords;
use crate::shard::read::reply::read_reply;
use crate::shard::read::{PendingRead, is_peer_read};
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// Returns the stream that stores the read's next record: `owner` or a part of its base. Discards the read's progress
/// in the log if that stream has changed.
///
/// # Errors
/// Describes the problem if the base lacks the record, which takes a restore from an incomplete bucket.
pub(super) fn route_read<'a>(
    streams: &'a StreamTable,
    read: &mut PendingRead,
    owner: &'a Stream,
) -> Result<&'a Stream, String> {
    // Another replica copies each part as a stream of its own.
    let link = owner.base.as_deref().filter(|_| !is_peer_read(read.to));
    let part = planted!(link, ReaderMissesSwitch => link.filter(|_| read.base.is_some() || read.entry_seq_num == 0))
        .and_then(|link| link.ranges().find(|(_, numbers)| read.next_seq_num < numbers.end));
    let id = part.as_ref().map(|(id, _)| *id);
    if id != read.base {
        read.base = id;
        read.forget_location();
    }
    let Some((id, numbers)) = part else { return Ok(owner) };
    read.pass_trimmed(owner, numbers.start);
    streams.get(id).filter(|part| read.next_seq_num < part.tail.seq_num).ok_or_else(|| {
        format!(
            "the compacted records {}..{} of stream `{}` in basin `{}` are missing; trim the stream to {} to skip them",
            read.next_seq_num, numbers.end, owner.name, read.target.basin, numbers.end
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
    owner.base.as_deref()?.range_of(id).filter(|numbers| numbers.start <= read.next_seq_num)?;
    streams.get(id)
}

/// Turns the reply of `stored`, which is `owner` or a part, into that of `owner`. Returns `None` if the part has no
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
