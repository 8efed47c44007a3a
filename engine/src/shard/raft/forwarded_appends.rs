//! Resolves the outcome of a forwarded append whose leader has become unreachable.
//!
//! This node has a replica of the group's log, so it can find the outcome there. A leader accepts a forwarded append
//! only if it was addressed to that leader's term, and logs the append's origin right after it. Once an entry of a
//! later term is applied here, every entry of the earlier term that will ever commit has been applied. An append that
//! has not appeared by then never took effect.
//!
//! See ADR 0025.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use model::planted_bugs::planted;

use crate::event::{AppendTimes, Appended, Effects, Now, Origin, Reply, ReplyTo};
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
    /// Queries whose outcome is not known yet, by group and `Origin::number`.
    queries: BTreeMap<(GroupSlot, u64), OutcomeQuery>,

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
    requested_us: u64,
    until_us: u64,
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
    /// Replies with the outcome of a forwarded append as soon as it is certain.
    pub(crate) fn resolve_forwarded_append(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        origin: Origin,
        requested_us: u64,
    ) {
        let forwarded = &mut self.forwarded;
        if let Some(outcome) = forwarded.outcomes.get(origin.number) {
            return step.effects.reply(to, outcome_reply(*outcome, requested_us));
        }
        let Some(slot) = step
            .groups
            .slot(origin.group)
            .filter(|slot| self.per_group[*slot].outcomes.is_complete_since(requested_us))
        else {
            return step.effects.reply(to, outcome_unknown());
        };
        let applied_term = step.groups[slot].applied_term;
        if planted!(origin.term < applied_term, ForwardedAppendFailedEarly => true) {
            return step.effects.reply(to, not_leader_reply());
        }
        let until_us = step.now.mono_us + QUERY_TIMEOUT_US;
        forwarded.queries.insert((slot, origin.number), OutcomeQuery { term: origin.term, to, requested_us, until_us });
    }

    /// Records that an append forwarded by this node has been applied. `appended` is `None` if applying it is not
    /// enough to acknowledge it, because its stream is written through to the tier.
    pub(crate) fn on_forwarded_append_applied(
        &mut self,
        now: Now,
        slot: GroupSlot,
        number: u64,
        appended: Option<Appended>,
        effects: &mut Effects,
    ) {
        let forwarded = &mut self.forwarded;
        if let Some(query) = forwarded.queries.remove(&(slot, number)) {
            return effects.reply(query.to, outcome_reply(appended, query.requested_us));
        }
        forwarded.outcomes.make_room(self.per_group.values_mut().map(|state| &mut state.outcomes));
        forwarded.outcomes.insert(now.mono_us, &mut self.per_group[slot].outcomes, number, appended);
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
            effects.reply(query.to, not_leader_reply());
        }
    }

    /// Fails a group's queries with "outcome unknown", because the entries that might contain the appends have been
    /// discarded.
    pub(super) fn abandon_outcome_queries(&mut self, now: Now, slot: GroupSlot, effects: &mut Effects) {
        self.per_group[slot].outcomes.mark_gap(now.mono_us);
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

fn of_group(slot: GroupSlot) -> RangeInclusive<(GroupSlot, u64)> {
    (slot, 0)..=(slot, u64::MAX)
}

fn outcome_reply(outcome: Option<Appended>, arrived_us: u64) -> Reply {
    outcome.map_or_else(outcome_unknown, |appended| {
        Reply::Appended(Appended { times: AppendTimes { arrived_us, ..appended.times }, ..appended })
    })
}

/// Memory of the outcome cache when it is full, in bytes.
pub(crate) const OUTCOME_CACHE_BYTES: usize = OUTCOMES_MAX * 192;
/// The maximum wait for an outcome. An election takes about half a second.
const QUERY_TIMEOUT_US: u64 = 3_000_000;
