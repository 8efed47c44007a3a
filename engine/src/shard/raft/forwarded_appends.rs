//! Resolves the outcome of a forwarded append whose leader has become unreachable.
//!
//! Any replica of the group can do that. A leader accepts a forwarded append only if it was addressed to that leader's
//! term, and logs the append's origin right after it. Once an entry of a later term is applied here, every entry of the
//! earlier term that will ever commit has been applied. An append that has not appeared by then never took effect,
//! unless the cache has missed it. Only the forwarding node can judge that, because it knows the age of the append.
//!
//! See docs/contributors/design/peers.md#forwarding.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use model::NodeId;
use model::planted_bugs::planted;

use crate::event::{Appended, Effects, Now, Origin, Reply, ReplyTo};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, LogEntry, UNCOMMITTED_TIMEOUT_US, not_leader_reply, outcome_unknown};
use crate::shard::groups::step::Step;
use crate::shard::log::stage::StagedOp;
use crate::shard::raft::Replicator;
use crate::shard::raft::outcome_cache::{OUTCOMES_MAX, OutcomeCache};

/// The outcomes of appends that a shard knows or is waiting for.
#[derive(Debug, Default)]
pub(crate) struct ForwardedAppends {
    pub(super) outcomes: OutcomeCache,
    /// Queries whose outcome is not known yet, by group, `Origin::node` and `Origin::number`.
    queries: BTreeMap<(GroupSlot, NodeId, u64), OutcomeQuery>,

    /// Requests whose entries this node proposed as leader and another leader overwrote. The entries may survive on
    /// another node, which may become the next leader.
    overwritten: Vec<OverwrittenRequest>,
}

#[derive(Debug)]
struct OverwrittenRequest {
    slot: GroupSlot,
    index: u64,
    term: u64,
    to: ReplyTo,
    /// The deadline, which is set by the first poll.
    until_us: Option<u64>,
}

#[derive(Debug)]
struct OutcomeQuery {
    term: u64,
    to: ReplyTo,
    /// The time since which the cache was complete when the query arrived. Later appends are matched as they apply.
    complete_since_us: u64,
    until_us: u64,
}

impl OutcomeQuery {
    fn reply_not_appended(&self, now_us: u64, effects: &mut Effects) {
        effects.reply(self.to, Reply::NotAppended { complete_for_us: now_us.saturating_sub(self.complete_since_us) });
    }
}

impl ForwardedAppends {
    /// Returns true if any request is waiting for an outcome.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.queries.is_empty() || !self.overwritten.is_empty()
    }

    pub(crate) fn record_overwritten(&mut self, slot: GroupSlot, entries: impl IntoIterator<Item = LogEntry>) {
        for LogEntry { index, term, ops, .. } in entries {
            let requesters = ops.into_iter().filter_map(StagedOp::into_requester);
            self.overwritten.extend(requesters.map(|to| OverwrittenRequest { slot, index, term, to, until_us: None }));
        }
    }

    /// Resolves overwritten requests when an entry is applied. No other entry can take its index, and no entry of an
    /// earlier term can follow it.
    pub(crate) fn on_entry_applied(&mut self, slot: GroupSlot, index: u64, term: u64, effects: &mut Effects) {
        let is_settled =
            |request: &mut OverwrittenRequest| request.slot == slot && (request.index == index || request.term < term);
        for request in self.overwritten.extract_if(.., is_settled) {
            effects.reply(request.to, if request.term == term { outcome_unknown() } else { not_leader_reply() });
        }
    }
}

impl Replicator {
    /// Records that the cache lacks the appends that recovery has replayed.
    pub(crate) fn start_outcome_cache(&mut self, step: &Step<'_>) {
        step.groups.slots().for_each(|slot| self.forwarded.outcomes.mark_gap(slot, step.now.mono_us));
    }

    /// Replies with the outcome of a forwarded append as soon as it is certain.
    pub(crate) fn resolve_forwarded_append(&mut self, step: &mut Step<'_>, to: ReplyTo, origin: Origin) {
        let Origin { node, number, group, term } = origin;
        if let Some(outcome) = self.forwarded.outcomes.get(node, number) {
            return step.effects.reply(to, outcome_reply(outcome));
        }
        let is_applying = |slot: &GroupSlot| {
            !self.is_awaiting_snapshot(step.groups, *slot) && !step.groups[*slot].replica.is_silent()
        };
        let Some(slot) = step.groups.slot(group).filter(is_applying) else {
            return step.effects.reply(to, outcome_unknown());
        };
        let complete_since_us = self.forwarded.outcomes.complete_since_us(slot, node);
        let query = OutcomeQuery { term, to, complete_since_us, until_us: step.now.mono_us + QUERY_TIMEOUT_US };
        if planted!(term < step.groups[slot].applied_term, ForwardedAppendFailedEarly => true) {
            query.reply_not_appended(step.now.mono_us, step.effects);
        } else if let Some(repeated) = self.forwarded.queries.insert((slot, node, number), query) {
            step.effects.reply(repeated.to, not_leader_reply());
        }
    }

    /// Records that an append forwarded by `node` has been applied. `appended` is `None` if its outcome is unknown,
    /// because a snapshot or a checkpoint already included the batch.
    pub(crate) fn on_forwarded_append_applied(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        node: NodeId,
        number: u64,
        appended: Option<Appended>,
    ) {
        if let Some(query) = self.forwarded.queries.remove(&(slot, node, number)) {
            step.effects.reply(query.to, outcome_reply(appended));
        }
        // The query may be repeated, if its reply is lost.
        self.forwarded.outcomes.insert(step.now.mono_us, slot, node, number, appended);
    }

    /// Fails the queries for appends that were sent to an earlier term's leader and have not been applied, because they
    /// never will be.
    pub(crate) fn fail_stale_outcome_queries(&mut self, groups: &Groups, slot: GroupSlot, effects: &mut Effects) {
        let applied_term = groups[slot].applied_term;
        // Only a new term resolves anything. This check avoids scanning all queries on every message.
        if self.per_group[slot].queries_checked_term.replace(applied_term) == Some(applied_term) {
            return;
        }
        for (_, query) in self.forwarded.queries.extract_if(of_group(slot), |_, query| query.term < applied_term) {
            query.reply_not_appended(self.step_us, effects);
        }
    }

    /// Fails a group's queries with "outcome unknown", because the entries that might contain the appends have been
    /// discarded.
    pub(super) fn abandon_outcome_queries(&mut self, now: Now, slot: GroupSlot, effects: &mut Effects) {
        self.forwarded.outcomes.mark_gap(slot, now.mono_us);
        for (_, query) in self.forwarded.queries.extract_if(of_group(slot), |_, _| true) {
            effects.reply(query.to, outcome_unknown());
        }
        for request in self.forwarded.overwritten.extract_if(.., |request| request.slot == slot) {
            effects.reply(request.to, outcome_unknown());
        }
    }

    /// Fails requests whose deadline has passed.
    pub(crate) fn poll_forwarded_appends(&mut self, step: &mut Step<'_>) {
        for (_, query) in self.forwarded.queries.extract_if(.., |_, query| query.until_us <= step.now.mono_us) {
            step.effects.reply(query.to, outcome_unknown());
        }
        let is_late = |request: &mut OverwrittenRequest| {
            *request.until_us.get_or_insert(step.now.mono_us + QUERY_TIMEOUT_US) <= step.now.mono_us
        };
        for request in self.forwarded.overwritten.extract_if(.., is_late) {
            step.effects.reply(request.to, outcome_unknown());
        }
        step.groups.iter_mut().for_each(|group| time_out_uncommitted(step.now, group, step.effects));
    }
}

/// Times out requests whose entries no quorum accepts, because most nodes are down or out of space. The entries stay in
/// the log and may still commit.
fn time_out_uncommitted(now: Now, Group { log, leader_state, committed, .. }: &mut Group, effects: &mut Effects) {
    for entry in
        log.uncommitted_mut(*committed).take_while(|entry| entry.submitted_us + UNCOMMITTED_TIMEOUT_US <= now.mono_us)
    {
        let held = leader_state.as_mut().and_then(|leader_state| leader_state.held_replies.remove(&entry.index));
        let requesters = entry.ops.iter_mut().filter_map(StagedOp::take_requester);
        requesters
            .chain(held.into_iter().flatten().map(|(to, _)| to))
            .for_each(|to| effects.reply(to, outcome_unknown()));
    }
}

fn of_group(slot: GroupSlot) -> RangeInclusive<(GroupSlot, NodeId, u64)> {
    (slot, NodeId(0), 0)..=(slot, NodeId(u64::MAX), u64::MAX)
}

fn outcome_reply(outcome: Option<Appended>) -> Reply {
    outcome.map_or_else(outcome_unknown, Reply::Appended)
}

/// Memory of the outcome cache when it is full, in bytes.
pub(crate) const OUTCOME_CACHE_BYTES: usize = OUTCOMES_MAX * 192;
/// The maximum wait for an outcome. An election takes about half a second.
const QUERY_TIMEOUT_US: u64 = 3_000_000;
