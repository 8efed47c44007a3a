//! Limits on the messages that a leader sends to learners. Every node of a cluster is a member of group 0.
//!
//! raft-rs sends each entry and each commit index to every member at once. In a group with many learners, the leader
//! keeps their flow-control windows closed, and opens them for one message at most every 10 ms.

use super::{IN_FLIGHT_MESSAGES_MAX, Replica};
use crate::membership::{MemberId, Role};

/// The state of the batching for a group with many learners.
#[derive(Debug, Default)]
pub(super) struct LearnerThrottle {
    /// The earliest time of the next flush.
    next_flush_us: u64,
    /// The commit index at the previous flush.
    flushed_commit: u64,
    /// True if a learner has responded since then and still lacks committed entries.
    has_lagging_learner: bool,
}

impl Replica {
    /// Closes the windows of the learners if there are many, and opens all others.
    pub(super) fn update_throttle(&mut self) {
        let members = &self.state.configuration.members;
        let is_large = members.iter().filter(|member| member.role == Role::Learner).count() > PROMPT_LEARNERS_MAX;
        self.throttle = is_large.then(|| self.throttle.take().unwrap_or_default());
        for member in members {
            let window = if is_large && member.role == Role::Learner { 0 } else { IN_FLIGHT_MESSAGES_MAX };
            self.node.raft.adjust_max_inflight_msgs(member.id.0, window);
        }
    }

    /// Returns when [`Replica::flush_to_learners`] is due, if it has anything to send.
    pub(super) fn learners_deadline_us(&self) -> Option<u64> {
        let throttle = self.throttle.as_ref().filter(|_| self.is_leader())?;
        let has_news = throttle.flushed_commit < self.node.raft.raft_log.committed;
        (has_news || throttle.has_lagging_learner).then_some(throttle.next_flush_us)
    }

    /// Handles a response, which may have advanced the commit index or shown that a learner is behind.
    pub(super) fn on_response_in_large_group(&mut self, now_us: u64, from: MemberId) {
        let Some(throttle) = &mut self.throttle else { return };
        let raft = &self.node.raft;
        let is_behind = raft.prs().get(from.0).is_some_and(|progress| progress.matched < raft.raft_log.committed);
        throttle.has_lagging_learner |= is_behind && raft.prs().conf().learners().contains(&from.0);
        self.flush_to_learners(now_us);
    }

    /// Sends one AppendEntries to each learner that lacks committed entries or the commit index, if a flush is due.
    pub(super) fn flush_to_learners(&mut self, now_us: u64) {
        if self.learners_deadline_us().is_none_or(|at_us| now_us < at_us) {
            return;
        }
        let raft = &mut self.node.raft;
        let next_flush_us = now_us + FLUSH_INTERVAL_US;
        let committed = raft.raft_log.committed;
        self.throttle = Some(LearnerThrottle { next_flush_us, flushed_commit: committed, has_lagging_learner: false });
        for member in self.state.configuration.members.iter().filter(|member| member.role == Role::Learner) {
            let id = member.id.0;
            if raft.prs().get(id).is_some_and(|progress| progress.matched.min(progress.committed_index) < committed) {
                raft.adjust_max_inflight_msgs(id, IN_FLIGHT_MESSAGES_MAX);
                raft.send_append(id);
                raft.adjust_max_inflight_msgs(id, 0);
            }
        }
    }

    /// Drops those of raft-rs's messages from position `first` on that are for learners. A ReadIndex round does not
    /// count their responses.
    pub(super) fn drop_messages_to_learners(&mut self, first: usize) {
        let raft = &mut self.node.raft;
        if !raft.prs().conf().learners().is_empty() {
            let mut messages = raft.msgs.split_off(first);
            messages.retain(|message| !raft.prs().conf().learners().contains(&message.to));
            raft.msgs.append(&mut messages);
        }
    }
}

/// The number of learners up to which all receive entries at once. A group that grows from one to five has this many.
const PROMPT_LEARNERS_MAX: usize = 4;
/// The minimum time between two batches of entries for the learners of a large group.
const FLUSH_INTERVAL_US: u64 = 10_000;
