//! Passes appends through the [window](crate::shard::congestion), and refuses those that nobody waits for.

use model::{GroupId, Unavailable};

use crate::event::{Cancellation, HOME_NODE, Op, Reply, ReplyTo, Request};
use crate::shard::Dispatcher;
use crate::shard::congestion::{EntryState, Flow, Load, SentEntry};
use crate::shard::groups::step::Step;

impl Dispatcher {
    /// Queues an append if the window is closed, or if others wait. Returns any request that may proceed now.
    pub(crate) fn pass_window(&mut self, step: &mut Step<'_>, request: Request) -> Option<Request> {
        if self.is_window_open && self.waiting.is_empty() && self.deferred.is_empty() {
            return Some(request);
        }
        // The batches of a storage class follow the latency of its bucket.
        let Some(flow) = Flow::of(&request).filter(|_| step.cx.config.class_group().is_none()) else {
            return Some(request);
        };
        let is_led =
            |group: &GroupId| step.groups.slot(*group).is_some_and(|it| step.groups[it].leader_state.is_some());
        // The end of a session has no group, and waits only for the appends of that session.
        let Some(group) = request.op.group().or_else(|| self.waiting.group_of(flow)).filter(is_led) else {
            return Some(request);
        };
        if self.deferred.is_empty() && self.waiting.try_bypass(flow) {
            return Some(request);
        }
        // An early refusal costs less, and reaches the caller in time. Its margin is larger, because other flows add to
        // the wait.
        let wait_us = self.window.time_to_pass_us(self.waiting.cost_of(flow));
        let usual_us = self.window.usual_commit_us();
        if !has_time_for(step.now.mono_us + wait_us, &request, |timeout_us| margin_us(usual_us, timeout_us) * 3 / 2) {
            refuse(step, request.reply_to);
            return None;
        }
        step.cx.stats.queued_appends_total += 1;
        self.window.note_queued(step.now.mono_us);
        self.waiting.push(flow, group, request);
        None
    }

    /// Stages one batch of the waiting appends, if the window has room.
    pub(crate) fn stage_waiting(&mut self, step: &mut Step<'_>) {
        self.window.update(step.now, |entry| state_of(step, entry));
        if !self.can_stage_waiting(step) {
            return;
        }
        let room = self.window_room(step);
        let usual_us = self.window.usual_commit_us();
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.take_batch(room, |request| {
            let is_in_time = has_time_for(step.now.mono_us, &request, |timeout_us| margin_us(usual_us, timeout_us));
            if is_in_time {
                self.on_admitted_request(step, request);
            } else {
                refuse(step, request.reply_to);
            }
            is_in_time
        });
        assert!(self.waiting.is_empty(), "staging a request queues no other");
        self.waiting = waiting;
    }

    /// Decides whether the appends of the next burst may be staged as they arrive, and when that burst must run.
    pub(crate) fn update_window_state(&mut self, step: &Step<'_>) {
        self.is_window_open = self.window_room(step) != Load::default();
        self.timer.window_at_us = self.next_window_us(step);
    }

    /// Returns the time at which waiting appends may be able to proceed without any other event.
    fn next_window_us(&self, step: &Step<'_>) -> Option<u64> {
        if self.can_stage_waiting(step) {
            return Some(step.now.mono_us);
        }
        self.window.overdue_at_us().filter(|_| !self.waiting.is_empty())
    }

    /// Refuses an append that is still waiting. Any other gets its usual reply.
    pub(crate) fn cancel_append(&mut self, step: &mut Step<'_>, worker: u16, cancellation: Cancellation) {
        let Cancellation { group, connection, token } = cancellation;
        let to = ReplyTo { worker, token };
        if self.waiting.remove(Flow::Connection(HOME_NODE, connection), group, to) {
            refuse(step, to);
        }
    }

    fn can_stage_waiting(&self, step: &Step<'_>) -> bool {
        // Other writes may keep the extents full for long, so one batch may wait for space among them.
        let has_deferred_append = || self.deferred.iter().any(|request| Flow::of(request).is_some());
        !self.waiting.is_empty() && !has_deferred_append() && self.window_room(step) != Load::default()
    }

    fn window_room(&self, step: &Step<'_>) -> Load {
        self.window.room(step.now, step.log.stage().load(), self.waiting.cost())
    }
}

/// Returns false if the caller of an append gives up within `margin_us`, which is a function of its timeout.
pub(crate) fn has_time_for(now_us: u64, request: &Request, margin_us: impl FnOnce(u64) -> u64) -> bool {
    let Op::Append(append) = &request.op else { return true };
    // A refusal would leave a hole in a session.
    let Some(timeout_us) = append.caller.timeout_us.filter(|_| append.session.is_none()) else { return true };
    let timeout_us = u64::from(timeout_us.get());
    now_us + margin_us(timeout_us) <= request.arrived_us + timeout_us
}

/// Returns the part of a caller's timeout that must remain when its append is staged.
///
/// Under an overload, most appends leave the queue at the last moment that the margin allows. It must therefore cover a
/// slow commit and the way to the client, and not only a usual commit.
fn margin_us(usual_commit_us: u64, timeout_us: u64) -> u64 {
    (MARGIN_COMMITS * usual_commit_us).min(timeout_us / 2).max(usual_commit_us)
}

/// Refuses an append that nobody would wait for.
pub(crate) fn refuse(step: &mut Step<'_>, to: ReplyTo) {
    step.cx.stats.shed_appends_total += 1;
    step.effects.reply(to, Reply::Failed(Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }.into()));
}

fn state_of(step: &Step<'_>, entry: &SentEntry) -> EntryState {
    let group = step.groups.get(entry.slot);
    match group.filter(|group| group.leader_state.is_some() && group.replica.term() == entry.term) {
        Some(group) if group.committed >= entry.index => EntryState::Committed,
        Some(_) => EntryState::Uncommitted,
        None => EntryState::Abandoned,
    }
}

/// The number of usual commit times that should remain of a caller's timeout when its append is staged.
const MARGIN_COMMITS: u64 = 4;
const RETRY_AFTER_MS: u32 = 50;
