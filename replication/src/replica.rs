//! One replica of a Raft group. This is the only interface to raft-rs.
//!
//! The caller reports events (proposals, messages, completed writes, time) and then calls [`Replica::poll`] until it
//! returns `None`.
//!
//! The interface enforces Raft's persistence order. The caller must write each [`Output::Persist`] in a single extent.
//! Messages that depend on the write are released only when the caller passes its number to [`Replica::on_persisted`].

mod config;
mod heartbeat;
mod rejoin;
mod retention;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

pub use config::{ReplicaConfig, ReplicaId};
use raft::prelude::{ConfState, Message as RaftMessage};
use raft::{Config, RawNode, StateRole};
use rejoin::Rejoin;

use crate::entry::{Descriptor, EntryHeader, HardState};
use crate::log::RaftLogStorage;
use crate::message::{Message, MessageKind, to_entry_header, to_raft_entry};

/// The Raft state of a group as recovered from the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredRaftState {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The persisted entries after `applied_index`, in order, which are not known to be committed. They may be preceded
    /// contiguously by applied entries, which lagging followers can then receive.
    pub entries: Vec<EntryHeader>,
}

/// An action that the caller of [`Replica::poll`] must take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Persist entries and hard state.
    Persist(Persist),
    /// Send a message to a peer. Delivery need not be reliable.
    Send(ReplicaId, Message),
    /// The commit index has advanced to this value. The entries are not necessarily durable on this replica.
    Committed(u64),
    /// A quorum has confirmed this replica's leadership for the ReadIndex request with this number. See
    /// [`Replica::read_index`].
    LeadershipConfirmed(u64),
    /// This replica needs entries that the given leader has compacted. The caller must install a snapshot, from this
    /// leader or a later one, and then call [`Replica::after_snapshot`]. The output repeats until then.
    SnapshotNeeded(ReplicaId),
}

/// State that must be made durable, in a single extent, before the caller passes `number` to [`Replica::on_persisted`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persist {
    /// Sequence number of this write.
    pub number: u64,
    /// New entries, in order. If the first index already exists in the log, they replace that entry and all later ones.
    pub entries: Vec<EntryHeader>,
    /// The current hard state. A changed term or vote must be durable with this write. Persisting the commit index is
    /// optional.
    pub hard_state: HardState,
}

/// The proposal was rejected because the replica is not the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotLeader;

/// A peer sent a message that no correct replica of this group would send. The message was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidMessage;

/// This node's replica of one Raft group.
///
/// # Examples
///
/// A sole voter commits an entry as soon as the caller has persisted it:
///
/// ```
/// use replication::{Descriptor, Output, RecoveredRaftState, Replica};
///
/// let mut replica = Replica::single_node(RecoveredRaftState::default());
/// replica.campaign();
/// let descriptor = Descriptor { frames_count: 1, frames_bytes: 100, frames_crc: 0 };
/// replica.propose(descriptor).expect("a sole voter wins its election");
///
/// let Some(Output::Persist(write)) = replica.poll() else { panic!("the entry must be persisted first") };
/// assert_eq!(replica.poll(), None);
///
/// // The caller syncs `write.entries` and `write.hard_state` to disk here.
/// replica.on_persisted(write.number);
/// assert_eq!(replica.poll(), Some(Output::Committed(replica.last_index())));
/// ```
pub struct Replica {
    node: RawNode<RaftLogStorage>,
    /// Outstanding raft-rs `Ready` batches, oldest first.
    pending_readies: VecDeque<PendingReady>,
    outbox: VecDeque<(ReplicaId, Message)>,
    /// The highest confirmed ReadIndex request number that `poll` has not yet returned.
    confirmed_read: Option<u64>,
    /// See [`Output::SnapshotNeeded`].
    snapshot_source: Option<ReplicaId>,
    /// See [`ReplicaConfig::retained_entries_max`].
    retained_entries_max: usize,
    /// See [`Replica::retain_after`].
    retained_after: Option<u64>,
    /// The highest index that is replicated on all replicas, as of the last heartbeat.
    min_match_index: u64,
    /// See [`Replica::is_non_voting`].
    is_non_voting: bool,
    /// Set from the loss of state until the replica has moved to a term that its lost votes cannot affect. See
    /// [`ReplicaConfig::has_lost_state`].
    rejoin: Option<Rejoin>,
    /// See [`Replica::has_detected_lost_state`].
    has_detected_lost_state: bool,
    /// For each follower, the highest index at which this replica has requested a snapshot install.
    snapshot_indexes: BTreeMap<ReplicaId, u64>,
    /// See [`ReplicaConfig::persist_before_send`].
    persist_before_send: bool,
    /// The last commit index returned by `poll`.
    reported_commit: u64,
    /// The last term and vote that were output for persistence.
    last_term_and_vote: (u64, u64),
    /// Time of the next tick in microseconds, or 0 before the first call to `tick`.
    next_tick_us: u64,
}

/// A raft-rs `Ready` batch whose messages wait for persistence.
#[derive(Debug)]
struct PendingReady {
    number: u64,
    /// True if the batch needs a write of its own. Otherwise it only waits for earlier batches.
    must_sync: bool,
    messages: Vec<RaftMessage>,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let raft = &self.node.raft;
        write!(
            f,
            "Replica {{ id: {}, {:?}, term: {}, last: {}, committed: {} }}",
            raft.id,
            raft.state,
            raft.term,
            raft.raft_log.last_index(),
            raft.raft_log.committed
        )
    }
}

impl Replica {
    /// Returns the only replica of a group, resuming from recovered state.
    ///
    /// # Panics
    ///
    /// If `restored` is inconsistent, which only a bug in recovery can cause.
    #[must_use]
    pub fn single_node(restored: RecoveredRaftState) -> Self {
        Self::new(&ReplicaConfig::single_node(), restored)
    }

    /// Returns a replica with the given membership, resuming from recovered state.
    ///
    /// # Panics
    ///
    /// If this node is not a member, or `restored` is inconsistent.
    #[must_use]
    pub fn new(voters: &ReplicaConfig, restored: RecoveredRaftState) -> Self {
        let ReplicaConfig {
            local_id,
            members: ref all,
            ref learners,
            retained_entries_max,
            is_replacement,
            has_lost_state,
            persist_before_send,
        } = *voters;
        assert!(all.contains(&local_id), "a replica must be a member of its group");
        let RecoveredRaftState { hard_state, applied_index, applied_term, entries } = restored;
        let (last_index, last_term) = entries.last().map_or((applied_index, applied_term), |e| (e.index, e.term));
        // If applied entries are included, the first becomes the compaction point and only its term is kept. A follower
        // that also needs that entry must install a snapshot.
        let (compacted, entries) = match entries.split_first() {
            Some((first, rest)) if first.index <= applied_index => ((first.index, first.term), rest),
            _ => ((applied_index, applied_term), &entries[..]),
        };
        assert!(hard_state.term >= last_term, "a term is durable no later than its entries");
        let mut raft_state = raft::prelude::HardState::default();
        raft_state.set_term(hard_state.term);
        raft_state.set_vote(hard_state.vote);
        // The last persisted commit index may be older than the checkpoint, or refer to entries lost to corruption.
        raft_state.set_commit(hard_state.commit.clamp(applied_index, last_index));
        let learners = learners.iter().map(|learner| learner.0).collect();
        let members =
            ConfState { voters: voters.voter_ids().map(|voter| voter.0).collect(), learners, ..ConfState::default() };
        let mut view = RaftLogStorage::new(raft_state, members, compacted.0, compacted.1);
        view.append(&entries.iter().map(to_raft_entry).collect::<Vec<_>>());
        let config = Config {
            id: local_id.0,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: ELECTION_TICKS,
            max_election_tick: 2 * ELECTION_TICKS,
            applied: applied_index,
            max_size_per_msg: 1 << 20,
            // Bounds the messages that a follower must buffer while it cannot write.
            max_inflight_msgs: 32,
            pre_vote: true,
            check_quorum: true,
            // Followers learn the commit index from the next AppendEntries or heartbeat. See `enable_commit_broadcast`.
            skip_bcast_commit: true,
            ..Config::default()
        };
        let null_logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, view, &null_logger).expect("the configuration is constant and valid");
        let mut replica = Self {
            node,
            pending_readies: VecDeque::new(),
            outbox: VecDeque::new(),
            confirmed_read: None,
            snapshot_source: None,
            retained_entries_max,
            retained_after: None,
            min_match_index: 0,
            is_non_voting: is_replacement || has_lost_state,
            rejoin: has_lost_state.then(Rejoin::default),
            has_detected_lost_state: false,
            snapshot_indexes: BTreeMap::new(),
            persist_before_send,
            reported_commit: applied_index,
            last_term_and_vote: (hard_state.term, hard_state.vote),
            next_tick_us: 0,
        };
        replica.reset_election_timeout();
        replica
    }

    fn is_single_node(&self) -> bool {
        self.is_only_voter() && self.node.store().members().learners.is_empty()
    }

    /// See [`ReplicaConfig::is_only_voter`].
    fn is_only_voter(&self) -> bool {
        self.node.store().members().voters == [self.node.raft.id]
    }

    /// Reports that the recovered entries are durable, or that the caller will sync them before exposing their effects.
    ///
    /// A sole voter is a quorum, so this commits all of its entries, even if they are from earlier terms and the new
    /// term has no entry yet. Raft does not commit entries of earlier terms by counting replicas (Raft paper, section
    /// 5.4.2), because another voter could win an election and overwrite them. Here no other node can win, and the next
    /// leader has this same log.
    ///
    /// With several voters this commits nothing. The leader must first commit an entry of its own term.
    pub fn on_recovered_log_durable(&mut self) {
        if self.is_only_voter() {
            let log = &mut self.node.raft.raft_log;
            log.commit_to(log.last_index());
        }
    }

    /// Broadcasts each new commit index immediately instead of with the next AppendEntries or heartbeat.
    ///
    /// Use this when a client waits for followers to apply an entry. It costs two more messages per follower.
    pub fn enable_commit_broadcast(&mut self) {
        self.node.skip_bcast_commit(false);
    }

    /// Starts an election immediately. A sole voter is the leader when this returns.
    pub fn campaign(&mut self) {
        self.node.campaign().expect("a restored voter may campaign");
        self.reset_election_timeout();
    }

    /// Returns whether this replica is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the current leader, if this replica knows it.
    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        Some(ReplicaId(self.node.raft.leader_id)).filter(|leader| leader.0 != raft::INVALID_ID)
    }

    /// Returns whether this replica must not vote, because it is a learner, replaces a lost node or has lost state.
    ///
    /// Entries that the lost node acknowledged may now be on one disk fewer than a quorum. A vote from this replica
    /// could then elect a candidate without them.
    ///
    /// The current leader was elected by a quorum that included neither the lost node nor this replica, so it has all
    /// committed entries. Any replica with an entry of the leader's term has them too. Voting therefore resumes once
    /// such an entry is durable here. A message from the leader itself is also required, because only the leader knows
    /// the set of voters.
    #[must_use]
    pub fn is_non_voting(&self) -> bool {
        self.is_non_voting || !self.node.raft.promotable()
    }

    /// Returns the current term, which may not be durable yet.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the index of the last entry, committed or not.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns whether the entry at `index` is committed and has this term. The entry must not be applied yet.
    #[must_use]
    pub fn is_committed(&self, index: u64, term: u64) -> bool {
        let log = &self.node.raft.raft_log;
        index <= log.committed && log.match_term(index, term)
    }

    /// Returns the current hard state.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let hs = self.node.raft.hard_state();
        HardState { term: hs.term, vote: hs.vote, commit: hs.commit }
    }

    /// Proposes a new entry.
    ///
    /// # Errors
    ///
    /// [`NotLeader`] if this replica is not the leader.
    pub fn propose(&mut self, descriptor: Descriptor) -> Result<(), NotLeader> {
        if !self.is_leader() {
            return Err(NotLeader);
        }
        self.node.propose(Vec::new(), descriptor.encode().to_vec()).map_err(|_| NotLeader)
    }

    /// Starts a leadership transfer by sending TimeoutNow (Ongaro's dissertation, section 3.10).
    ///
    /// The transferee must have all entries ([`Replica::lag`]), and wins only if none is proposed in the meantime. The
    /// message may be lost, so retry while [`Replica::is_leader`] holds. `hint` is an opaque value that is sent with
    /// the message.
    pub fn transfer_leadership(&mut self, to: ReplicaId, hint: u64) {
        let timeout_now = Message { hint, ..Message::new(MessageKind::TimeoutNow, self.term()) };
        self.outbox.push_back((to, timeout_now));
    }

    /// Returns the number of entries that `follower` is not known to have persisted, or `None` if this replica is not
    /// the leader.
    #[must_use]
    pub fn lag(&self, follower: ReplicaId) -> Option<u64> {
        let progress = self.node.raft.prs().get(follower.0).filter(|_| self.is_leader())?;
        Some(self.last_index().saturating_sub(progress.matched))
    }

    /// Starts a ReadIndex round, which confirms with a quorum that this replica is still the leader (Ongaro's
    /// dissertation, section 6.4).
    ///
    /// Request numbers start at 1 and increase. Confirming a number also confirms all lower ones. The leader must have
    /// committed an entry of its own term.
    pub fn read_index(&mut self, number: u64) {
        assert!(number > 0, "ReadIndex request numbers start at 1");
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    /// Processes a message from a peer. The caller must have received the frames of its entries before it can persist
    /// them.
    ///
    /// # Errors
    ///
    /// [`InvalidMessage`] if the message is impossible: the peer is faulty, has lost its log or is not a member of this
    /// group.
    pub fn step(&mut self, now_us: u64, from: ReplicaId, message: Message) -> Result<(), InvalidMessage> {
        self.advance_election_timer(now_us);
        let local_id = self.node.raft.id;
        let ConfState { voters, learners, .. } = self.node.store().members();
        let is_member = voters.contains(&from.0) || learners.contains(&from.0);
        if from.0 == local_id || !is_member || !self.is_valid_message(&message) {
            return Err(InvalidMessage);
        }
        let kind = message.kind;
        if kind == MessageKind::RequestTerm {
            self.handle_request_term(from, &message);
        } else if kind == MessageKind::RequestTermResponse {
            self.handle_request_term_response(from, &message);
        } else if self.rejoin.is_none() {
            return self.step_validated(from, message);
        }
        Ok(())
    }

    fn step_validated(&mut self, from: ReplicaId, mut message: Message) -> Result<(), InvalidMessage> {
        let kind = message.kind;
        if kind == MessageKind::SnapshotNeeded {
            self.handle_snapshot_needed(from, &message);
            return Ok(());
        }
        if self.is_non_voting
            && matches!(kind, MessageKind::RequestVote | MessageKind::PreVote | MessageKind::TimeoutNow)
        {
            return Ok(());
        }
        if kind == MessageKind::Heartbeat {
            let Some(commit) = self.checked_commit(&message) else {
                self.rejoin_after_lost_state(message.term);
                return Ok(());
            };
            message.commit = commit;
            self.min_match_index = message.commit_term;
        }
        self.node.step(message.into_raft(from.0, self.node.raft.id)).map_err(|_| InvalidMessage)?;
        if self.is_non_voting && self.leader() == Some(from) {
            let log = &self.node.raft.raft_log;
            self.is_non_voting = log.term(log.persisted).unwrap_or(0) < self.term();
        }
        self.reset_election_timeout();
        Ok(())
    }

    /// Handles SnapshotNeeded. If the log is durable up to the leader's compaction point, acknowledges that so that
    /// replication resumes. If the log does not match there, requests a snapshot.
    fn handle_snapshot_needed(&mut self, leader: ReplicaId, message: &Message) {
        let log = &self.node.raft.raft_log;
        if message.term != self.term() || self.is_leader() {
            return;
        }
        // Committed entries always match the leader's (Leader Completeness).
        let log_matches = log.committed >= message.index || log.match_term(message.index, message.index_term);
        let match_index = log.committed.max(message.index).min(log.persisted);
        self.snapshot_source = (!log_matches).then_some(leader);
        if log_matches && match_index >= message.index {
            let response = Message {
                kind: MessageKind::AppendEntriesResponse,
                index: match_index,
                index_term: 0,
                commit: 0,
                ..message.clone()
            };
            self.outbox.push_back((leader, response));
        }
    }

    /// Returns whether the message is safe to pass to raft-rs, which trusts its peers and panics on impossible input.
    /// Messages of earlier terms are stale and harmless.
    fn is_valid_message(&self, message: &Message) -> bool {
        let (raft, log) = (&self.node.raft, &self.node.raft.raft_log);
        let Message { kind, term, index, index_term, hint, is_rejected, ref entries, .. } = *message;
        if term == 0 || term > raft.term.saturating_add(TERM_JUMP_MAX) {
            return false;
        }
        match kind {
            _ if term < raft.term => true,
            MessageKind::AppendEntries => {
                let is_in_order = entries.iter().try_fold(index_term, |last, e| (last <= e.term).then_some(e.term));
                // The leader has all committed entries, so the terms after the commit index cannot be lower than the
                // term at it.
                let committed_term = log.term(log.committed).unwrap_or(0);
                is_in_order.is_some_and(|last| last <= term) && (index < log.committed || index_term >= committed_term)
            }
            MessageKind::AppendEntriesResponse if self.is_leader() && term == raft.term => {
                if is_rejected {
                    hint <= log.last_index()
                } else {
                    index <= log.last_index()
                }
            }
            MessageKind::AppendEntriesResponse
            | MessageKind::Heartbeat
            | MessageKind::SnapshotNeeded
            | MessageKind::RequestVote
            | MessageKind::RequestVoteResponse
            | MessageKind::PreVote
            | MessageKind::PreVoteResponse
            | MessageKind::HeartbeatResponse
            | MessageKind::TimeoutNow
            | MessageKind::RequestTerm
            | MessageKind::RequestTermResponse => true,
        }
    }

    /// Reports that every [`Persist`] up to and including `number` is durable.
    ///
    /// # Panics
    ///
    /// If this replica has not output that number. It would otherwise acknowledge entries that are not durable.
    pub fn on_persisted(&mut self, number: u64) {
        let is_known = self.pending_readies.back().is_none_or(|last| number <= last.number);
        assert!(is_known, "only a write that this replica requested can complete");
        let mut last = None;
        while self.pending_readies.front().is_some_and(|ready| ready.number <= number || !ready.must_sync) {
            let Some(ready) = self.pending_readies.pop_front() else { break };
            last = Some(ready.number);
            self.send(&ready.messages);
        }
        if let Some(number) = last {
            self.node.on_persist_ready(number);
        }
    }

    /// Reports that the state machine has applied all entries up to `index`.
    pub fn on_applied(&mut self, index: u64) {
        let log = &self.node.raft.raft_log;
        // A quorum may persist an entry before this replica does, but raft-rs requires `applied <= persisted`.
        let index = index.min(log.persisted).max(log.applied);
        self.node.advance_apply_to(index);
        let retained_count = self.retained_count(index) as u64;
        self.node.mut_store().compact_to(index.saturating_sub(retained_count));
    }

    /// Reports that follower `to` needs the entry at `index`, whose frames are no longer in the shard's log. The next
    /// tick sends it SnapshotNeeded (see [`Output::SnapshotNeeded`]).
    pub fn on_entry_unavailable(&mut self, index: u64, to: ReplicaId) {
        if index <= self.node.raft.raft_log.applied {
            let log = self.node.mut_store();
            log.compact_to(index);
            log.mark_snapshot_needed(to.0);
        }
    }

    /// Directs follower `to` to install a snapshot, instead of replaying entries, if it is missing any entry that is
    /// applied here.
    pub fn force_snapshot(&mut self, to: ReplicaId) {
        let log = &self.node.raft.raft_log;
        let is_behind_applied = self.lag(to).is_some_and(|lag| lag > log.last_index() - log.applied);
        if let (true, Ok(index_term)) = (is_behind_applied, log.term(log.applied)) {
            self.request_snapshot(to, log.applied, index_term);
        }
    }

    /// Sends SnapshotNeeded, which makes a follower install a snapshot unless it has the entry at `index`.
    fn request_snapshot(&mut self, to: ReplicaId, index: u64, index_term: u64) {
        let highest = self.snapshot_indexes.entry(to).or_default();
        *highest = index.max(*highest);
        self.outbox
            .push_back((to, Message { index, index_term, ..Message::new(MessageKind::SnapshotNeeded, self.term()) }));
    }

    /// Advances a follower's election timer without starting an election, because the message being processed may come
    /// from the leader.
    fn advance_election_timer(&mut self, now_us: u64) {
        if self.is_leader() || self.next_tick_us == 0 || now_us < self.next_tick_us {
            return;
        }
        let ticks = (now_us - self.next_tick_us) / TICK_US + 1;
        self.next_tick_us += ticks * TICK_US;
        let raft = &mut self.node.raft;
        let elapsed = raft.election_elapsed.saturating_add(usize::try_from(ticks).unwrap_or(usize::MAX));
        raft.election_elapsed = elapsed.min(raft.randomized_election_timeout() - 1).max(raft.election_elapsed);
    }

    /// Returns the time of the next required [`Replica::tick`] in microseconds, or `None` for a single node, which
    /// needs no timers.
    #[must_use]
    pub fn next_deadline_us(&self) -> Option<u64> {
        if self.is_single_node() {
            return None;
        }
        let raft = &self.node.raft;
        let ticks = if self.is_leader() {
            let heartbeat_ticks = HEARTBEAT_TICKS as u64;
            (heartbeat_ticks - self.next_tick_us / TICK_US % heartbeat_ticks) % heartbeat_ticks
        } else {
            let timeout = if self.is_non_voting() { ELECTION_TICKS } else { raft.randomized_election_timeout() };
            timeout.saturating_sub(raft.election_elapsed + 1) as u64
        };
        Some(self.next_tick_us + ticks * TICK_US)
    }

    /// Advances the election and heartbeat timers to `now_us`. Returns the time of the next required call.
    pub fn tick(&mut self, now_us: u64) -> Option<u64> {
        if self.is_single_node() {
            return None;
        }
        if self.is_only_voter() && !self.is_leader() {
            // No other node can become the leader.
            self.campaign();
        }
        let next_us = (now_us / TICK_US + 1) * TICK_US;
        if self.next_tick_us == 0 {
            self.next_tick_us = next_us;
            self.request_terms(now_us);
        }
        // After a long pause, replay at most one election timeout's worth of ticks.
        for _ in 0..2 * ELECTION_TICKS {
            if self.next_tick_us > now_us {
                break;
            }
            // Align the heartbeats of all groups that this node leads, so that a follower wakes once for all of them.
            let ticks = match (self.is_leader(), self.next_tick_us / TICK_US % HEARTBEAT_TICKS as u64) {
                (true, 0) => HEARTBEAT_TICKS,
                (true, _) => 0,
                (false, _) => 1,
            };
            self.next_tick_us += TICK_US;
            let is_non_voting = self.is_non_voting();
            let raft = &mut self.node.raft;
            if is_non_voting && raft.election_elapsed + 1 >= ELECTION_TICKS {
                // The election timeout has elapsed. A non-voting replica forgets the leader instead of campaigning.
                raft.become_follower(raft.term, raft::INVALID_ID);
                self.request_terms(now_us);
            } else {
                for _ in 0..ticks {
                    self.node.tick();
                }
                if self.is_leader() {
                    // Otherwise CheckQuorum would sometimes run after two heartbeats instead of three.
                    self.node.raft.election_elapsed -= self.node.raft.election_elapsed % HEARTBEAT_TICKS;
                }
            }
            self.reset_election_timeout();
        }
        if self.next_tick_us <= now_us {
            self.next_tick_us = next_us;
        }
        self.send_snapshot_needed();
        self.next_deadline_us()
    }

    /// Sends SnapshotNeeded to the followers that need compacted entries.
    fn send_snapshot_needed(&mut self) {
        let followers = self.node.mut_store().take_snapshot_needed();
        if !self.is_leader() {
            return;
        }
        let (index, index_term) = self.node.store().truncated();
        for to in followers {
            self.request_snapshot(ReplicaId(to), index, index_term);
        }
    }

    /// Returns the next action for the caller, if there is one.
    pub fn poll(&mut self) -> Option<Output> {
        loop {
            if let Some((to, message)) = self.outbox.pop_front() {
                return Some(Output::Send(to, message));
            }
            if self.has_ready() {
                if let Some(persist) = self.handle_ready() {
                    return Some(Output::Persist(persist));
                }
                continue;
            }
            if let Some(number) = self.confirmed_read.take() {
                return Some(Output::LeadershipConfirmed(number));
            }
            if let Some(leader) = self.snapshot_source.take() {
                return Some(Output::SnapshotNeeded(leader));
            }
            // All entries have been output for persistence at this point.
            let committed = self.node.raft.raft_log.committed;
            if committed == self.reported_commit {
                return None;
            }
            self.assert_may_commit(committed);
            self.reported_commit = committed;
            return Some(Output::Committed(committed));
        }
    }

    /// Checks a new commit index before the caller acknowledges anything because of it.
    fn assert_may_commit(&self, index: u64) {
        assert!(index > self.reported_commit, "the commit index never decreases");
        // A new leader may still report an index that it learned as a follower.
        if self.is_leader() && self.node.raft.raft_log.match_term(index, self.term()) {
            let voters = &self.node.store().members().voters;
            let has_entry = |id: &&u64| self.node.raft.prs().get(**id).is_some_and(|it| it.matched >= index);
            let count = voters.iter().filter(has_entry).count();
            assert!(2 * count > voters.len(), "a leader commits only what a majority of the voters has persisted");
        }
    }

    /// Returns whether raft-rs has urgent work. A change of the commit index alone waits for the next `Ready`.
    fn has_ready(&self) -> bool {
        let raft = &self.node.raft;
        !raft.raft_log.unstable_entries().is_empty()
            || !raft.msgs.is_empty()
            || !raft.read_states.is_empty()
            || (raft.term, raft.vote) != self.last_term_and_vote
    }

    fn handle_ready(&mut self) -> Option<Persist> {
        self.last_term_and_vote = (self.node.raft.term, self.node.raft.vote);
        let mut ready = self.node.ready();
        let (number, must_sync) = (ready.number(), ready.must_sync());
        let entries = ready.take_entries();
        let (mut immediate, mut messages) = (ready.take_messages(), ready.take_persisted_messages());
        if self.persist_before_send {
            immediate.append(&mut messages);
            std::mem::swap(&mut immediate, &mut messages);
        }
        for state in ready.take_read_states() {
            let number = state.request_ctx.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
            self.confirmed_read = self.confirmed_read.max(Some(number));
        }
        self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.send(&immediate);
        if must_sync || self.pending_readies.len() < PENDING_READIES_MAX {
            self.pending_readies.push_back(PendingReady { number, must_sync, messages });
        }
        if !must_sync {
            self.on_persisted(0);
            return None;
        }
        let entries: Vec<_> = entries.iter().map(to_entry_header).collect();
        let mut hard_state = self.hard_state();
        if let Some(first) = entries.first() {
            // A crash may persist the hard state but lose the entries. The old entries at those indexes must not then
            // appear committed.
            hard_state.commit = hard_state.commit.min(first.index - 1);
        }
        Some(Persist { number, entries, hard_state })
    }

    fn send(&mut self, messages: &[RaftMessage]) {
        for (to, mut message) in messages.iter().map(|message| (ReplicaId(message.to), Message::from_raft(message))) {
            if message.kind == MessageKind::Heartbeat {
                self.min_match_index =
                    self.node.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(0);
                message.commit_term = self.min_match_index;
                message.index_term = self.heartbeat_commit_term(to, message.commit);
            }
            self.outbox.push_back((to, message));
        }
    }

    /// Replaces the random election timeout of raft-rs with a hash of the term and replica ID. This keeps the replica
    /// deterministic, while a split vote still repeats only by chance.
    fn reset_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let jitter =
            (raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ raft.id.wrapping_mul(0xd6e8_feb8_6659_fd93)) >> 40;
        let jitter = usize::try_from(jitter).expect("a 24-bit value fits in usize") % ELECTION_TICKS;
        raft.set_randomized_election_timeout(ELECTION_TICKS + jitter);
    }
}

/// The number of `Ready` batches behind a write at which further responses are dropped, as a network could drop them.
/// Otherwise a follower with a stalled disk would keep a response for every heartbeat.
const PENDING_READIES_MAX: usize = 256;
/// Length of a Raft tick in microseconds.
const TICK_US: u64 = 25_000;
/// Minimum election timeout in ticks. The actual timeout is up to twice as long.
const ELECTION_TICKS: usize = 13;
/// Heartbeat interval in ticks. Heartbeats are an idle node's only work. One can be 200 ms late without causing an
/// election.
const HEARTBEAT_TICKS: usize = 5;
/// Maximum amount by which a message's term may exceed the current term. It is more elections than a cluster ever
/// holds, and far from overflow.
const TERM_JUMP_MAX: u64 = 1 << 32;

#[cfg(test)]
mod tests;
