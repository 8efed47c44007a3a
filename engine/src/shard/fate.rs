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

use model::Unavailable;
use model::mutation::planted;

use crate::event::{AppendTimes, Appended, Effects, Now, Origin, Reply, ReplyTo};
use crate::shard::Shard;
use crate::shard::follow::not_leading;
use crate::shard::group::{Group, LogEntry};
use crate::shard::outcome_cache::{OUTCOMES_MAX, OutcomeCache};
use crate::shard::stage::Staged;

/// The outcomes of appends that a shard knows or is waiting for.
#[derive(Debug, Default)]
pub(crate) struct Fates {
    outcomes: OutcomeCache,
    /// Queries whose outcome is not known yet, by group index and origin number.
    open: BTreeMap<(usize, u64), Open>,
    /// For each group, the applied term at which its queries were last examined.
    decided: BTreeMap<usize, u64>,
    /// Requests whose entries this node proposed as leader and another leader overwrote. The entries may survive on
    /// another node, which may become the next leader.
    overwritten: Vec<Overwritten>,
}

#[derive(Debug)]
struct Overwritten {
    group: usize,
    index: u64,
    term: u64,
    to: ReplyTo,
    /// The deadline, which is set by the first poll.
    until_us: Option<u64>,
}

#[derive(Debug)]
struct Open {
    term: u64,
    to: ReplyTo,
    asked_us: u64,
    until_us: u64,
}

impl Fates {
    /// Returns true if any request is waiting for an outcome.
    pub(crate) fn are_open(&self) -> bool {
        !self.open.is_empty() || !self.overwritten.is_empty()
    }

    pub(crate) fn overwritten(&mut self, group: usize, entries: impl IntoIterator<Item = LogEntry>) {
        for LogEntry { index, term, ops, .. } in entries {
            let askers = ops.into_iter().filter_map(Staged::asker);
            self.overwritten.extend(askers.map(|to| Overwritten { group, index, term, to, until_us: None }));
        }
    }

    /// Resolves overwritten requests when an entry is applied. No other entry can take its index, and no entry of an
    /// earlier term can follow it.
    pub(crate) fn settle(&mut self, (group, index): (usize, u64), term: u64, effects: &mut Effects) {
        let is_settled = |of: &mut Overwritten| of.group == group && (of.index == index || of.term < term);
        for of in self.overwritten.extract_if(.., is_settled) {
            effects.reply(of.to, if of.term == term { unheard() } else { not_leading() });
        }
    }
}

impl Shard {
    /// Replies with the outcome of a forwarded append as soon as it is certain.
    pub(crate) fn recall(&mut self, now: Now, to: ReplyTo, (origin, asked_us): (Origin, u64), effects: &mut Effects) {
        let fates = &mut self.peers.fates;
        if let Some(done) = fates.outcomes.get(origin.number) {
            return effects.reply(to, told(*done, asked_us));
        }
        let Some(group) = self.state.group(origin.group).filter(|at| fates.outcomes.is_complete_since(*at, asked_us))
        else {
            return effects.reply(to, unheard());
        };
        let applied_term = self.state.groups[group].applied_term;
        if planted!(origin.term < applied_term, FateToldEarly => true) {
            return effects.reply(to, not_leading());
        }
        let until_us = now.mono_us + OPEN_US;
        fates.open.insert((group, origin.number), Open { term: origin.term, to, asked_us, until_us });
    }

    /// Records that an append forwarded by this node has been applied. `appended` is `None` if applying it is not
    /// enough to acknowledge it.
    pub(crate) fn came_back(
        &mut self,
        now: Now,
        (at, number): (usize, u64),
        appended: Option<Appended>,
        effects: &mut Effects,
    ) {
        let fates = &mut self.peers.fates;
        if let Some(open) = fates.open.remove(&(at, number)) {
            return effects.reply(open.to, told(appended, open.asked_us));
        }
        fates.outcomes.insert(now.mono_us, at, number, appended);
    }

    /// Fails the queries for appends that were sent to an earlier term's leader and have not been applied, because they
    /// never will be.
    pub(crate) fn decide(&mut self, at: usize, effects: &mut Effects) {
        let applied_term = self.state.groups[at].applied_term;
        // Only a new term resolves anything. This check avoids scanning all queries on every message.
        if self.peers.fates.decided.insert(at, applied_term) == Some(applied_term) {
            return;
        }
        for (_, open) in self.peers.fates.open.extract_if(of_group(at), |_, open| open.term < applied_term) {
            effects.reply(open.to, not_leading());
        }
    }

    /// Fails a group's queries with "outcome unknown", because a snapshot has replaced the entries that might contain
    /// the appends.
    pub(crate) fn pass_over(&mut self, now: Now, at: usize, effects: &mut Effects) {
        self.peers.fates.outcomes.mark_gap(now.mono_us, at);
        for (_, open) in self.peers.fates.open.extract_if(of_group(at), |_, _| true) {
            effects.reply(open.to, unheard());
        }
        for of in self.peers.fates.overwritten.extract_if(.., |of| of.group == at) {
            effects.reply(of.to, unheard());
        }
    }

    /// Fails requests whose deadline has passed.
    pub(crate) fn mind_fates(&mut self, now: Now, effects: &mut Effects) {
        for (_, open) in self.peers.fates.open.extract_if(.., |_, open| open.until_us <= now.mono_us) {
            effects.reply(open.to, unheard());
        }
        let is_late = |of: &mut Overwritten| *of.until_us.get_or_insert(now.mono_us + OPEN_US) <= now.mono_us;
        for of in self.peers.fates.overwritten.extract_if(.., is_late) {
            effects.reply(of.to, unheard());
        }
        self.state.groups.iter_mut().for_each(|group| give_up_undecided(now, group, effects));
    }
}

/// Times out requests whose entries no quorum accepts, because most nodes are down or out of space. The entries stay in
/// the log and may still commit.
fn give_up_undecided(now: Now, Group { log, lead, committed, .. }: &mut Group, effects: &mut Effects) {
    for entry in log.undecided_mut(*committed).take_while(|entry| entry.submitted_us + UNDECIDED_US <= now.mono_us) {
        let held = lead.as_mut().and_then(|lead| lead.held.remove(&entry.index));
        let askers = entry.ops.iter_mut().filter_map(Staged::take_asker);
        askers.chain(held.into_iter().flatten().map(|(to, _)| to)).for_each(|to| effects.reply(to, unheard()));
    }
}

fn of_group(at: usize) -> RangeInclusive<(usize, u64)> {
    (at, 0)..=(at, u64::MAX)
}

fn told(done: Option<Appended>, arrived_us: u64) -> Reply {
    done.map_or_else(unheard, |appended| {
        Reply::Appended(Appended { times: AppendTimes { arrived_us, ..appended.times }, ..appended })
    })
}

/// Returns the reply for a request that may or may not have taken effect.
pub(crate) fn unheard() -> Reply {
    Reply::Failed(Unavailable::Unheard.into())
}

/// Memory of the outcome cache when it is full, in bytes.
pub(crate) const FATES_BYTES: usize = OUTCOMES_MAX * 192;
/// The maximum wait for an outcome. An election takes about half a second.
const OPEN_US: u64 = 3_000_000;
/// The maximum wait on the node that proposed the entry. It is longer because the followers' disks may just be slow.
const UNDECIDED_US: u64 = 10_000_000;
