//! The join phase of a rebalance: waits for the members, then starts a generation with a leader and a protocol.

use std::cmp::Reverse;

use model::kafka::ErrorCode;

use super::{ClassicGroup, InitialDelay, Phase};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::response::GroupResponse;

/// The shortest extension of a join phase that no member has joined, in milliseconds. It prevents a busy loop.
const EXTENSION_MS_MIN: u64 = 1_000;

impl<W: Copy> ClassicGroup<W> {
    /// Reacts to a change of the members: starts the join phase if necessary, and ends it if all have joined.
    pub(super) fn rebalance(&mut self, cx: &mut Context<'_, W>) {
        if !matches!(self.phase, Phase::Preparing { .. }) {
            self.fail_syncs(cx, ErrorCode::RebalanceInProgress);
            self.phase = self.join_phase(cx);
            self.store_group(cx.store);
        }
        self.complete_join_if_ready(cx);
    }

    pub(super) fn complete_join_if_ready(&mut self, cx: &mut Context<'_, W>) {
        if matches!(self.phase, Phase::Preparing { initial_delay: None, .. })
            && self.pending.is_empty()
            && self.members.values().all(|member| member.join_waiter.is_some())
        {
            self.complete_join(cx);
        }
    }

    /// Ends or extends the join phase if its deadline has passed.
    pub(super) fn expire_join_phase(&mut self, cx: &mut Context<'_, W>) {
        let Phase::Preparing { deadline_ms, initial_delay } = self.phase else { return };
        if deadline_ms > cx.now.mono_ms {
            return;
        }
        match initial_delay {
            Some(InitialDelay { remaining_ms, has_new_member: true }) if remaining_ms > 0 => {
                self.phase = delayed_phase(cx, cx.config.initial_rebalance_delay_ms.min(remaining_ms), remaining_ms);
            }
            Some(_) | None => self.complete_join(cx),
        }
    }

    /// Returns the longest rebalance timeout of any member, in milliseconds.
    pub(super) fn rebalance_timeout_ms(&self) -> u64 {
        self.members.values().map(|member| member.rebalance_timeout_ms).max().unwrap_or(0).into()
    }

    /// Returns the protocol with the most votes. Each member votes for its first protocol that all members support, and
    /// the leader's preference breaks ties.
    pub(super) fn select_protocol(&self) -> Option<String> {
        let names = self.members.get(&self.leader)?.protocols.iter().map(|protocol| &protocol.name);
        let candidates: Vec<&String> = names.filter(|name| self.is_supported_by_all(name)).collect();
        let mut votes = vec![0_usize; candidates.len()];
        for member in self.members.values() {
            let choice = member.protocols.iter().find_map(|it| candidates.iter().position(|name| **name == it.name));
            votes[choice?] += 1;
        }
        candidates.into_iter().zip(votes).min_by_key(|(_, votes)| Reverse(*votes)).map(|(name, _)| name.clone())
    }

    /// Fails all waiting syncs, and stops expecting the others.
    pub(super) fn fail_syncs(&mut self, cx: &mut Context<'_, W>, error: ErrorCode) {
        for member in self.members.values_mut() {
            member.must_sync = false;
            if member.sync_waiter.is_some() {
                member.renew_session(cx.now.mono_ms);
                cx.fail(member.sync_waiter.take(), error);
            }
        }
    }

    fn join_phase(&self, cx: &Context<'_, W>) -> Phase {
        if self.phase == Phase::Empty {
            delayed_phase(cx, cx.config.initial_rebalance_delay_ms, self.rebalance_timeout_ms())
        } else {
            Phase::Preparing { deadline_ms: cx.after(self.rebalance_timeout_ms()), initial_delay: None }
        }
    }

    /// Starts the next generation without the dynamic members that have not joined. Static members stay until their
    /// sessions end.
    fn complete_join(&mut self, cx: &mut Context<'_, W>) {
        self.remove_members_if(cx, |member| member.join_waiter.is_none() && member.instance_id.is_none());
        if !self.members.is_empty() && !self.elect_leader() {
            let deadline_ms = cx.after(self.rebalance_timeout_ms().max(EXTENSION_MS_MIN));
            self.phase = Phase::Preparing { deadline_ms, initial_delay: None };
            return;
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol_name = self.select_protocol();
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            self.emptied_at_ms = cx.now.wall_ms;
            self.leader.clear();
        } else {
            self.phase = Phase::Completing;
            self.sync_deadline_ms = cx.after(self.rebalance_timeout_ms());
        }
        // The responses are sent after this write is durable, so no later coordinator can repeat the generation.
        self.store_group(cx.store);
        let now_ms = cx.now.mono_ms;
        let members = self.members.iter_mut();
        let waiters: Vec<_> = members.filter_map(|(id, it)| Some((it.enter_generation(now_ms)?, id.clone()))).collect();
        for (waiter, id) in waiters {
            cx.respond(waiter, GroupResponse::Joined(self.joined(&id)));
        }
    }

    /// Ensures that the leader is a member that has joined. Returns false if there is none.
    fn elect_leader(&mut self) -> bool {
        let mut candidates = self.members.get_key_value(&self.leader).into_iter().chain(&self.members);
        let Some((id, _)) = candidates.find(|(_, member)| member.join_waiter.is_some()) else { return false };
        self.leader = id.clone();
        true
    }
}

/// Returns an initial join phase that lasts for `delay_ms` of the `available_ms`.
fn delayed_phase<W>(cx: &Context<'_, W>, delay_ms: u64, available_ms: u64) -> Phase {
    let delay = InitialDelay { remaining_ms: available_ms.saturating_sub(delay_ms), has_new_member: false };
    Phase::Preparing { deadline_ms: cx.after(delay_ms), initial_delay: Some(delay) }
}
