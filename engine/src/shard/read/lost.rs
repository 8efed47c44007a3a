//! Reads of records that an administrator has marked as lost (`crate::stream::lost`).
//!
//! The log and the tier still have the corrupt bytes. A read ends before such a range, and the next one gets a gap.

use bytes::Bytes;
use model::Position;

use crate::event::{ReadReply, Reply};
use crate::format::frame::FrameHeader;
use crate::read::raw_frames::lost_frames;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::read::reply::empty_read_reply;
use crate::shard::read::{PendingRead, Resumption, continue_read_with};
use crate::stream::lost::LostRange;
use crate::stream::state::Stream;

/// Returns the gap for the next record of a read, if that is marked as lost. `stored` is the stream that stores it.
pub(super) fn lost_gap(groups: &Groups, read: &PendingRead, stored: &Stream) -> Option<FrameHeader> {
    let lost = next_lost(groups, read, stored).filter(|lost| lost.seq_nums.start <= read.next_seq_num)?;
    let seq_nums = read.next_seq_num..lost.seq_nums.end.min(stored.tail.seq_num);
    lost_frames(read.target.group, stored.id, lost, seq_nums).next()
}

/// Returns the sequence number at which the reply to a read must end: the tail, or the next lost record.
pub(super) fn readable_end(groups: &Groups, read: &PendingRead, stored: &Stream) -> u64 {
    next_lost(groups, read, stored).map_or(u64::MAX, |lost| lost.seq_nums.start).min(stored.tail.seq_num)
}

/// Ends the hole at a read's next record before any marked ones, because a new mark must not overlap those.
pub(crate) fn limit_hole_to_unmarked(groups: &Groups, read: &mut PendingRead) {
    let stored = groups.applied_stream(read.target.group, read.stored_in());
    if let Some(lost) = stored.and_then(|stored| next_lost(groups, read, stored)) {
        let end = Position { seq_num: lost.seq_nums.start, timestamp: lost.timestamp };
        let search = read.search();
        // Without another bound, the index does not locate the record, and there is no hole.
        if search.end.is_some() {
            search.limit_hole(end);
        }
    }
}

/// Moves a read past the gap from [`lost_gap`]. Returns the read unless it has its reply.
///
/// A subscription gets the same reply as for a trim, so that it reports the records to its consumer.
pub(super) fn pass_lost_records(
    step: &mut Step<'_>,
    indexer: &Indexer,
    mut read: PendingRead,
    gap: FrameHeader,
) -> Option<PendingRead> {
    let owner = read.target.stream_id.and_then(|id| step.groups.applied_stream(read.target.group, id));
    if let Some(owner) = owner.filter(|_| read.limits.is_turn()) {
        let end = gap.end_seq_num();
        let reply = ReadReply { next_seq_num: end, trim_point: end, ..empty_read_reply(owner) };
        step.effects.reply(read.to, Reply::Read(reply));
        return None;
    }
    read.removed_end = gap.end_seq_num();
    match continue_read_with(step, indexer, read, &[(gap, Bytes::new())], 0) {
        Resumption::Replied => None,
        Resumption::Local(read) => Some(read),
        Resumption::Unreadable(_) => unreachable!("a gap at the next record advances a read"),
    }
}

fn next_lost<'a>(groups: &'a Groups, read: &PendingRead, stored: &'a Stream) -> Option<&'a LostRange> {
    groups.owner_of(read.target.group, stored).lost.next_from(read.next_seq_num)
}
