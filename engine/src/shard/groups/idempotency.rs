//! Idempotency keys and epochs in a group: looks keys up, and stages and applies their operations.

use model::pool::Occupancy;
use model::{Epoch, Feature, Holder, IdempotencyKey, StreamId};

use crate::event::{Reply, ReplyTo};
use crate::idempotency::KEY_BYTES;
use crate::idempotency::op::KeyOp;
use crate::idempotency::stored_key::{KeyHash, StoredKey};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::stream::op::ControlOp;
use crate::stream::repeat::Repeat;

impl Step<'_> {
    /// Stages the key of the batch that was just staged.
    pub(crate) fn stage_key(&mut self, slot: GroupSlot, key: StoredKey) {
        self.groups[slot].leader_state().pending.keys.stage(key);
        self.stage_control(slot, ControlOp::ChangeKeys(KeyOp::Add(key)), None);
    }

    /// Stages the operation that uses up the batch number of a repeat.
    pub(crate) fn stage_repeat(&mut self, slot: GroupSlot, repeat: Repeat, to: ReplyTo, reply: Reply) {
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.repeat(&applied.streams, &repeat, index);
        self.stage_control(slot, ControlOp::Repeat(repeat), Some((to, reply)));
    }

    /// Stages a new epoch, or its removal. `to` receives `Reply::Done` once that is applied.
    pub(crate) fn stage_epoch(&mut self, StreamRef { slot, id }: StreamRef, epoch: Option<Epoch>, to: Option<ReplyTo>) {
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.set_epoch(&applied.streams, id, epoch, index);
        self.stage_control(slot, ControlOp::SetEpoch { id, epoch }, to.map(|to| (to, Reply::Done)));
    }
}

impl Group {
    /// Returns the pending or applied key of a stream.
    pub(crate) fn find_key(&self, stream: StreamId, key: IdempotencyKey) -> Option<StoredKey> {
        let hash = KeyHash::new(stream, key);
        let pending = self.leader_state.as_ref().and_then(|leader_state| leader_state.pending.keys.get(hash));
        pending.or_else(|| self.applied.keys.get(hash))
    }

    /// Applies a change to the keys. `now_us` is the current time, except during recovery.
    pub(crate) fn change_keys(&mut self, op: &KeyOp, now_us: Option<u64>) {
        self.applied.keys.apply(op, now_us);
        self.applied.streams.require(Feature::IdempotencyKeys.level());
        if let KeyOp::Add(key) = op
            && let Some(leader_state) = &mut self.leader_state
        {
            leader_state.pending.keys.on_applied(key.hash());
        }
    }

    /// Returns the time of the next tick, if this replica leads and has keys.
    pub(crate) fn next_key_tick_us(&self) -> Option<u64> {
        let leader_state = self.leader_state.as_ref().filter(|_| !self.applied.keys.numbers().is_empty())?;
        Some(leader_state.key_tick_us)
    }
}

impl Groups {
    /// Returns the number of keys that take memory on this shard, without the pending ones.
    pub(crate) fn keys_count(&self) -> usize {
        self.iter().map(|group| group.applied.keys.usage().total()).sum()
    }

    /// Returns the state of the pool of keys, as a number of keys. Any pending key may be of `holder`.
    pub(crate) fn keys_occupancy(&self, holder: Holder, bytes_max: usize) -> Occupancy {
        let applied = Occupancy::of(self.iter().map(|group| group.applied.keys.usage()), holder, bytes_max / KEY_BYTES);
        let leader_states = self.iter().filter_map(|group| group.leader_state.as_ref());
        let pending_count: usize = leader_states.map(|leader_state| leader_state.pending.keys.len()).sum();
        Occupancy { used: applied.used + pending_count, held: applied.held + pending_count, ..applied }
    }
}
