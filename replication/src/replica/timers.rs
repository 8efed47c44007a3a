//! The election and heartbeat timers of a replica.
//!
//! The timers measure how long other nodes take, so they leave out two delays of this node: the write of a new term or
//! vote, and the time in which a leader was too late to send its heartbeats.

use raft::StateRole;
use raft::prelude::{Message as RaftMessage, MessageType};

use super::{HEARTBEAT_TICKS, Replica, TICK_US};

impl Replica {
    /// Returns whether late messages have raised the election timeout above the configured one.
    #[must_use]
    pub const fn has_raised_election_timeout(&self) -> bool {
        self.election_timeout.is_raised()
    }

    /// Returns the time of the next required [`Replica::tick`] in microseconds, or `None` if the replica is silent
    /// or leads a group without other members.
    #[must_use]
    pub fn next_deadline_us(&self) -> Option<u64> {
        if !self.needs_timers() {
            return None;
        }
        let raft = &self.node.raft;
        let ticks = if self.is_leader() {
            let heartbeat_ticks = HEARTBEAT_TICKS as u64;
            (heartbeat_ticks - self.next_tick_us / TICK_US % heartbeat_ticks) % heartbeat_ticks
        } else if self.is_writing_term() {
            // Otherwise the ticks that pass during the write would be counted after it.
            0
        } else {
            let timeout =
                if self.is_electable() { raft.randomized_election_timeout() } else { self.election_timeout.ticks() };
            timeout.saturating_sub(raft.election_elapsed + 1) as u64
        };
        let deadlines = [self.learners_deadline_us(), self.response_deadline_us()];
        Some(deadlines.into_iter().flatten().fold(self.next_tick_us + ticks * TICK_US, u64::min))
    }

    /// Advances the election and heartbeat timers to `now_us`. Returns the time of the next required call.
    pub fn tick(&mut self, now_us: u64) -> Option<u64> {
        self.campaign_if_sole_voter();
        if !self.needs_timers() {
            return None;
        }
        let next_us = (now_us / TICK_US + 1) * TICK_US;
        if self.next_tick_us == 0 {
            self.next_tick_us = next_us;
        }
        self.election_timeout.decay(now_us);
        // After a long pause, a leader replays one heartbeat, and any other replica one election timeout.
        let ticks_max = if self.is_leader() { HEARTBEAT_TICKS } else { 2 * self.election_timeout.ticks() };
        for _ in 0..ticks_max {
            if self.next_tick_us > now_us {
                break;
            }
            self.tick_once(now_us);
        }
        if self.next_tick_us <= now_us {
            self.next_tick_us = next_us;
        }
        self.respond_to_leader(now_us);
        self.flush_to_learners(now_us);
        self.send_snapshot_needed();
        self.next_deadline_us()
    }

    /// Advances a follower's election timer without starting an election, because the message being processed may come
    /// from the leader.
    pub(super) fn advance_election_timer(&mut self, now_us: u64) {
        if self.is_leader() || self.next_tick_us == 0 || now_us < self.next_tick_us {
            return;
        }
        let ticks = (now_us - self.next_tick_us) / TICK_US + 1;
        self.next_tick_us += ticks * TICK_US;
        if self.is_writing_term() {
            return;
        }
        let raft = &mut self.node.raft;
        let elapsed = raft.election_elapsed.saturating_add(usize::try_from(ticks).unwrap_or(usize::MAX));
        raft.election_elapsed = elapsed.min(raft.randomized_election_timeout() - 1).max(raft.election_elapsed);
    }

    /// Replaces the random election timeout of raft-rs with a hash of the term and member ID. This keeps the replica
    /// deterministic, while a split vote still repeats only by chance.
    pub(super) fn reset_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let ticks = self.election_timeout.ticks();
        let jitter =
            (raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ raft.id.wrapping_mul(0xd6e8_feb8_6659_fd93)) >> 40;
        let jitter = usize::try_from(jitter).expect("a 24-bit value fits in usize") % ticks;
        raft.set_randomized_election_timeout(ticks + jitter);
    }

    fn needs_timers(&self) -> bool {
        !(self.is_silent() || (self.is_leader() && self.peers.is_empty()))
    }

    /// Returns whether the term or the vote is not durable yet, so that the election waits for this replica.
    pub(super) fn is_writing_term(&self) -> bool {
        self.term_write.is_some() || (self.node.raft.term, self.node.raft.vote) != self.last_term_and_vote
    }

    /// Returns whether the replica expects messages of its term: heartbeats, their responses, or votes.
    fn expects_messages(&self) -> bool {
        self.node.raft.leader_id != raft::INVALID_ID || self.node.raft.state == StateRole::Candidate
    }

    fn tick_once(&mut self, now_us: u64) {
        // Align the heartbeats of all groups that this node leads, so that a follower wakes once for all of them.
        let is_heartbeat_due = (self.next_tick_us / TICK_US).is_multiple_of(HEARTBEAT_TICKS as u64);
        self.next_tick_us += TICK_US;
        let term = self.term();
        let was_expecting = self.expects_messages();
        if !self.is_leader() {
            self.tick_election();
        } else if is_heartbeat_due {
            self.tick_heartbeat(now_us);
        }
        if was_expecting && !self.expects_messages() {
            self.election_timeout.on_expired(now_us, term);
        }
        self.reset_election_timeout();
    }

    fn tick_election(&mut self) {
        if self.is_writing_term() {
            return;
        }
        if self.node.raft.election_elapsed + 1 >= self.election_timeout.ticks() && !self.may_campaign() {
            // The election timeout has elapsed. The replica forgets the leader instead of campaigning.
            self.step_down();
        } else {
            self.node.tick();
        }
    }

    /// Sends a heartbeat, or steps down if no quorum has responded for an election timeout (CheckQuorum; Ongaro's
    /// dissertation, section 6.2). The tick of raft-rs would do the same, but only with a fixed timeout.
    fn tick_heartbeat(&mut self, now_us: u64) {
        self.update_min_match_index(now_us);
        self.heartbeats_count += 1;
        if self.heartbeats_count * HEARTBEAT_TICKS >= self.election_timeout.ticks() {
            self.heartbeats_count = 0;
            let mut check = RaftMessage::default();
            check.set_msg_type(MessageType::MsgCheckQuorum);
            self.node.raft.step(check).expect("raft-rs accepts CheckQuorum from a leader");
        }
        self.send_heartbeats(now_us);
    }
}
