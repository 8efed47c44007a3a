//! Appends of this node's clients that another node was asked for, and that is not heard of any more: what became of them stands in the log, which
//! this node has a replica of.
//!
//! Whoever leads in a term takes such an append only if it was sent to the leader of that term, and notes behind it in the log whose it is. So when an
//! entry of a later term is applied here, all of that term that ever will be was: what has not come by then was never done.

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

/// What a shard knows of them.
#[derive(Debug, Default)]
pub(crate) struct Fates {
    outcomes: OutcomeCache,
    /// What nobody knows yet, by the position of its group and its number.
    open: BTreeMap<(usize, u64), Open>,
    /// By group: the term of the last entry that was applied when its open ones were looked through.
    decided: BTreeMap<usize, u64>,
    /// Who waits for entries that this node had made as a leader, and that another leader's took the place of. They may be on other nodes yet,
    /// one of which may lead next.
    overwritten: Vec<Overwritten>,
}

#[derive(Debug)]
struct Overwritten {
    group: usize,
    index: u64,
    term: u64,
    to: ReplyTo,
    /// Not known before time is looked at.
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
    /// Whether somebody waits for one of them.
    pub(crate) fn are_open(&self) -> bool {
        !self.open.is_empty() || !self.overwritten.is_empty()
    }

    pub(crate) fn overwritten(&mut self, group: usize, entries: impl IntoIterator<Item = LogEntry>) {
        for LogEntry { index, term, ops, .. } in entries {
            let askers = ops.into_iter().filter_map(Staged::asker);
            self.overwritten.extend(askers.map(|to| Overwritten { group, index, term, to, until_us: None }));
        }
    }

    /// This entry is applied: nothing else ever will be in its place, nor anything of an earlier term behind it.
    pub(crate) fn settle(&mut self, (group, index): (usize, u64), term: u64, effects: &mut Effects) {
        let is_settled = |of: &mut Overwritten| of.group == group && (of.index == index || of.term < term);
        for of in self.overwritten.extract_if(.., is_settled) {
            effects.reply(of.to, if of.term == term { unheard() } else { not_leading() });
        }
    }
}

impl Shard {
    /// Says what became of an append, as soon as that is certain.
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

    /// An append is applied that a client of this node has asked for; `None` when others have to say more about it.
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

    /// Entries of a group are applied: what was sent to a leader before, and has not come, never will.
    pub(crate) fn decide(&mut self, at: usize, effects: &mut Effects) {
        let applied_term = self.state.groups[at].applied_term;
        // Only a new term decides anything: otherwise many that wait would be looked through with each message.
        if self.peers.fates.decided.insert(at, applied_term) == Some(applied_term) {
            return;
        }
        for (_, open) in self.peers.fates.open.extract_if(of_group(at), |_, open| open.term < applied_term) {
            effects.reply(open.to, not_leading());
        }
    }

    /// Entries of a group were not applied here but copied: what was among them cannot be told.
    pub(crate) fn pass_over(&mut self, now: Now, at: usize, effects: &mut Effects) {
        self.peers.fates.outcomes.mark_gap(now.mono_us, at);
        for (_, open) in self.peers.fates.open.extract_if(of_group(at), |_, _| true) {
            effects.reply(open.to, unheard());
        }
        for of in self.peers.fates.overwritten.extract_if(.., |of| of.group == at) {
            effects.reply(of.to, unheard());
        }
    }

    /// Time has passed.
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

/// Nobody waits for ever for an entry that no quorum takes, since most nodes are gone or have no room. It stays, and may be committed yet.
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

/// It may have happened.
pub(crate) fn unheard() -> Reply {
    Reply::Failed(Unavailable::Unheard.into())
}

/// Memory of the outcome cache when it is full, in bytes.
pub(crate) const FATES_BYTES: usize = OUTCOMES_MAX * 192;
/// So long a client is kept waiting. An election takes half a second.
const OPEN_US: u64 = 3_000_000;
/// And so long by the node that has made the entry: disks of the others may just be slow.
const UNDECIDED_US: u64 = 10_000_000;
