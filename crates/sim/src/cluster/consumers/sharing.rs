//! The oracle for the members and the seeks of one consumer. The rules:
//!
//! - a stream goes to another member only after a commit of everything that the previous one has received, and
//!   continues there, unless the group has changed its leader or that member may be gone;
//! - after an acknowledged seek, the stream is delivered again from exactly its target, or from the next record if a
//!   recovery has skipped that sequence number.

use std::collections::{BTreeMap, VecDeque};

use engine::tasks::subscription::TurnRead;
use model::GroupId;
use model::consumer::{MemberId, StreamPosition};

use super::stream_key::{StreamKey, key_of};
use crate::violation::{ScenarioViolation, violation};

#[derive(Default)]
pub(super) struct Sharing {
    last_receipts: BTreeMap<StreamKey, Receipt>,
    /// A stream gets at most one seek.
    seeks: BTreeMap<StreamKey, Seek>,
}

/// The events of one turn, as a member has received them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Receipt {
    pub(super) member: MemberId,
    pub(super) term: u32,
    pub(super) end_seq_num: u64,
    /// The member is certain to keep the stream until this time. It is 0 if nothing is known.
    pub(super) alive_until_us: u64,
}

struct Seek {
    target: u64,
    is_acknowledged: bool,
    is_replayed: bool,
    /// The highest cursor of each generation.
    cursors: BTreeMap<u32, u64>,
    /// The generation and the end of the latest events. A retry makes them lower than the highest cursor.
    recent: VecDeque<(u32, u64)>,
}

impl Sharing {
    pub(super) fn is_sought(&self, key: StreamKey) -> bool {
        self.seeks.contains_key(&key)
    }

    /// Records a request to move a stream back from `delivered` to `target`.
    pub(super) fn on_seek_sent(&mut self, key: StreamKey, target: u64, delivered: u64) {
        self.seeks.insert(
            key,
            Seek {
                target,
                is_acknowledged: false,
                is_replayed: false,
                cursors: [(0, delivered)].into(),
                recent: VecDeque::new(),
            },
        );
    }

    pub(super) fn on_seek_acknowledged(&mut self, key: StreamKey) {
        // A recovery in between has cleared the cursors, and may have lost the seek.
        self.seeks.entry(key).and_modify(|seek| seek.is_acknowledged = !seek.cursors.is_empty());
    }

    /// Returns the cursors of the streams of a group that have had a seek, including those from before it.
    pub(super) fn sought_cursors(&self, group: GroupId) -> impl Iterator<Item = StreamPosition> {
        self.seeks.iter().filter(move |(key, _)| key.0 == group).flat_map(|(key, seek)| {
            let cursor = |(generation, seq_num): (&u32, &u64)| StreamPosition {
                generation: *generation,
                ..StreamPosition::new(key.1, *seq_num)
            };
            seek.cursors.iter().chain(seek.recent.iter().map(|(generation, end)| (generation, end))).map(cursor)
        })
    }

    /// Returns the streams that an acknowledged seek has yet to deliver again.
    pub(super) fn pending_replays(&self) -> impl Iterator<Item = StreamKey> {
        self.seeks.iter().filter(|(_, seek)| seek.is_acknowledged && !seek.is_replayed).map(|(key, _)| *key)
    }

    /// Forgets what a recovery of `group` may lose.
    pub(super) fn rewind(&mut self, group: GroupId) {
        for (_, seek) in self.seeks.iter_mut().filter(|(key, _)| key.0 == group) {
            seek.is_acknowledged = false;
            seek.cursors.clear();
            seek.recent.clear();
        }
    }

    /// Verifies a delivery of a stream that has had a seek. Returns true if it is the first after the seek.
    /// `is_in_gap` tests whether a sequence number is in a gap that directly precedes the delivery.
    pub(super) fn check_replay(
        &mut self,
        read: &TurnRead,
        end_seq_num: u64,
        is_in_gap: impl FnOnce(u64) -> bool,
    ) -> Result<bool, ScenarioViolation> {
        let seek = self.seeks.get_mut(&key_of(read)).expect("the stream has had a seek");
        let cursor = seek.cursors.entry(read.generation).or_default();
        *cursor = end_seq_num.max(*cursor);
        seek.recent.push_front((read.generation, end_seq_num));
        seek.recent.truncate(3);
        let is_first = read.generation != 0 && !std::mem::replace(&mut seek.is_replayed, true);
        if is_first && read.seq_num != seek.target && !is_in_gap(seek.target) {
            return Err(violation!("a seek to {} has been undone", seek.target));
        }
        Ok(is_first)
    }

    /// Verifies that a stream is with one member at a time. `committed_max` is the highest cursor that was sent in a
    /// commit. Returns true if the stream has changed its member under this rule.
    pub(super) fn check_handover(
        &mut self,
        now_us: u64,
        read: &TurnRead,
        receipt: Receipt,
        committed_max: u64,
    ) -> Result<bool, ScenarioViolation> {
        let Some(last) = self.last_receipts.insert(key_of(read), receipt) else { return Ok(false) };
        let are_alive = now_us < last.alive_until_us.min(receipt.alive_until_us);
        if last.member == receipt.member || last.term != receipt.term || !are_alive {
            return Ok(false);
        }
        if read.seq_num.min(committed_max) < last.end_seq_num {
            return Err(violation!("member {} gets the stream while {last:?} is not committed", receipt.member));
        }
        Ok(true)
    }
}
