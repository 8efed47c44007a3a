//! Runs the lookups that put a member's tiered streams in order. See [`super::backlog`].

use bytes::Bytes;
use model::StreamId;
use table::{Block, BlockId};

use super::Subscriptions;
use super::attachment::Attachment;
use super::backlog::{Place, PlaceSearch};
use crate::event::{LogReadId, MemberKey, ReadFailure};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;

/// A lookup that waits for a table block.
#[derive(Debug)]
pub(crate) struct WaitingSearch {
    of: MemberStream,
    search: PlaceSearch,
    block: BlockId,
}

/// A stream in the queue of one member.
#[derive(Debug, Clone, Copy)]
struct MemberStream {
    slot: GroupSlot,
    member: MemberKey,
    stream: StreamId,
}

impl Subscriptions {
    /// Looks up a few of the streams that wait for that in a member's attachment.
    pub(super) fn locate_streams(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        slot: GroupSlot,
        member: MemberKey,
    ) {
        for _ in 0..LOOKUPS_MAX {
            let Some((stream, seq_num)) = self.attachment_mut(slot, member).and_then(Attachment::start_locating) else {
                return;
            };
            let of = MemberStream { slot, member, stream };
            step.cx.work.add(LOOKUP_COST);
            match PlaceSearch::new(indexer, &step.groups[slot], member.consumer.id, stream, seq_num) {
                Some(search) => self.advance_search(step, indexer, of, search, None),
                None => self.on_located(of, Place::Unknown),
            }
        }
    }

    /// Returns the lookup that has made a read, if any has.
    pub(crate) fn take_search(&mut self, id: LogReadId) -> Option<WaitingSearch> {
        self.searches.remove(&id)
    }

    /// Continues a lookup. An unreadable block is left to the read of the stream, which repairs or reports it.
    pub(crate) fn on_block_read(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        WaitingSearch { of, search, block: at }: WaitingSearch,
        result: Result<Bytes, ReadFailure>,
    ) {
        if self.attachment_mut(of.slot, of.member).is_none() {
            return;
        }
        match indexer.verify_and_cache(at, result).ok() {
            Some(block) => self.advance_search(step, indexer, of, search, Some(&(at, block))),
            None => self.on_located(of, Place::Unknown),
        }
        self.serve(step, of.slot, of.member);
    }

    /// Returns the number of reads that this component has in flight.
    pub(crate) fn reads_count(&self) -> usize {
        self.searches.len()
    }

    fn advance_search(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        of: MemberStream,
        mut search: PlaceSearch,
        fetched: Option<&(BlockId, Block)>,
    ) {
        match search.advance(step.log, indexer, &step.groups[of.slot], fetched) {
            Ok(place) => self.on_located(of, place),
            Err(block) => {
                let id = indexer.tables().read_block(step, block);
                self.searches.insert(id, WaitingSearch { of, search, block });
            }
        }
    }

    fn on_located(&mut self, of: MemberStream, place: Place) {
        if let Some(attachment) = self.attachment_mut(of.slot, of.member) {
            attachment.on_located(of.stream, place);
        }
    }

    fn attachment_mut(&mut self, slot: GroupSlot, member: MemberKey) -> Option<&mut Attachment> {
        self.consumers.get_mut(&(slot, member.consumer))?.attachment_mut(member.id)
    }
}

/// The most lookups for one member before its poll, and then the next member, is served.
const LOOKUPS_MAX: usize = 32;
/// The work of one lookup.
const LOOKUP_COST: u64 = 16;
