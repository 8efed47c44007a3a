//! The oracle for failed events. Once a leader has acknowledged a failure, it must refuse every later cursor of the
//! stream, until the failed event may have been committed.

use std::collections::BTreeMap;

use model::GroupId;

use super::stream_key::StreamKey;

/// The failures of one consumer that its groups are certain to accept.
#[derive(Default)]
pub(super) struct Fences(BTreeMap<StreamKey, Fence>);

/// The first failure of a stream. Later ones do not weaken the rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fence {
    pub(super) end_seq_num: u64,
    /// The term of the leader that has delivered the event.
    pub(super) term: u32,
    /// The time at which the failure was sent, which identifies it.
    pub(super) sent_us: u64,
    pub(super) is_acknowledged: bool,
}

impl Fences {
    /// Records a failure of which no commit that was sent so far can cover the end.
    pub(super) fn on_sent(&mut self, key: StreamKey, fence: Fence) {
        self.0.insert(key, fence);
    }

    pub(super) fn on_acknowledged(&mut self, key: StreamKey, sent_us: u64) {
        if let Some(fence) = self.0.get_mut(&key).filter(|fence| fence.sent_us == sent_us) {
            fence.is_acknowledged = true;
        }
    }

    /// Forgets a failure if a commit may arrive before it, or may pass it.
    pub(super) fn on_commit_sent(&mut self, key: StreamKey, seq_num: u64) {
        let may_pass = |it: &Fence| seq_num == it.end_seq_num || (seq_num > it.end_seq_num && !it.is_acknowledged);
        if self.0.get(&key).is_some_and(may_pass) {
            self.0.remove(&key);
        }
    }

    pub(super) fn forget(&mut self, key: StreamKey) {
        self.0.remove(&key);
    }

    pub(super) fn forget_group(&mut self, group: GroupId) {
        self.0.retain(|key, _| key.0 != group);
    }

    /// Returns the failure that an accepted cursor has skipped. `term` is the highest that its group has reached.
    pub(super) fn find_skipped(&self, key: StreamKey, seq_num: u64, term: u64) -> Option<Fence> {
        let is_skipped = |it: &Fence| it.is_acknowledged && u64::from(it.term) == term && seq_num > it.end_seq_num;
        self.0.get(&key).copied().filter(is_skipped)
    }
}
