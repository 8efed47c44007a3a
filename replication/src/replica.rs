//! One replica of a Raft group. This is the only interface to raft-rs.
//!
//! The caller reports events (proposals, messages, completed writes, time) and then calls [`Replica::poll`] until it
//! returns `None`.
//!
//! The interface enforces Raft's persistence order. The caller must write each [`Output::Persist`] in a single extent.
//! Messages that depend on the write are released only when the caller passes its number to [`Replica::on_persisted`].

mod amends;
mod heartbeat;
mod retention;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use raft::prelude::{ConfState, Message as RaftMessage};
use raft::{Config, RawNode, StateRole};

use crate::entry::{Descriptor, EntryHead, HardState};
use crate::log::LogView;
use crate::message::{Message, MessageKind, entry_of, head_of};
use amends::Amends;

/// The ID of a replica. IDs are never reused: a node that has lost its disk gets a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaId(pub u64);

/// The membership of a node's groups, and the node's own role in them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    /// The ID of this node's replicas.
    pub me: ReplicaId,
    /// All voters and learners, including this node.
    pub all: Vec<ReplicaId>,
    /// New members that receive all entries, but do not vote or count towards a quorum.
    pub learners: Vec<ReplicaId>,
    /// Maximum number of applied entries that each group retains for lagging followers. A follower that is further
    /// behind installs a snapshot.
    pub entries_kept: usize,
    /// This node replaces a permanently lost node and starts empty. Its replicas neither vote nor campaign until they
    /// have all that the lost node may have acknowledged. See [`Replica::is_non_voting`].
    pub is_newcomer: bool,
    /// This node has lost part of its log, for example to corruption. Its replicas neither vote nor campaign until they
    /// have caught up.
    pub has_lost: bool,
    /// This node used to be the only voter, and the others may not know yet that they are voters, so it must remain
    /// electable. It therefore sends entries only after persisting them. Otherwise the others could have longer logs
    /// after a crash and would deny it their votes.
    pub is_first: bool,
}

impl Voters {
    /// Returns the configuration of a single node without peers.
    #[must_use]
    pub fn sole() -> Self {
        Self { entries_kept: 0, ..Self::of(SOLE, vec![SOLE]) }
    }

    /// Returns the default configuration for node `local_id` in a cluster of `members`.
    #[must_use]
    pub const fn of(me: ReplicaId, all: Vec<ReplicaId>) -> Self {
        Self {
            me,
            all,
            learners: Vec::new(),
            entries_kept: ENTRIES_KEPT,
            is_newcomer: false,
            has_lost: false,
            is_first: false,
        }
    }

    /// Returns whether this node has no peers.
    #[must_use]
    pub const fn is_sole(&self) -> bool {
        self.all.len() == 1
    }

    /// Returns whether this node is the only voter, in which case every entry that it has persisted is committed.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.voting().eq([self.me])
    }

    /// Returns the voter after `current` in circular order, skipping this node.
    #[must_use]
    pub fn next_voting(&self, of: ReplicaId) -> ReplicaId {
        let all: Vec<_> = self.voting().collect();
        let at = all.iter().position(|voter| *voter == of).unwrap_or(0);
        let mut behind = all.iter().copied().cycle().skip(at + 1).take(all.len());
        behind.find(|voter| *voter != self.me).unwrap_or(of)
    }

    /// Returns the voters in order.
    pub fn voting(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.all.iter().copied().filter(|id| !self.learners.contains(id))
    }
}

/// The Raft state of a group as recovered from the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The persisted entries after `applied_index`, in order, which are not known to be committed. They may be preceded
    /// contiguously by applied entries, which lagging followers can then receive.
    pub entries: Vec<EntryHead>,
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
    Confirmed(u64),
    /// This replica needs entries that the given leader has compacted. The caller must install a snapshot, from this
    /// leader or a later one, and then call [`Replica::after_snapshot`]. The output repeats until then.
    Lacks(ReplicaId),
}

/// State that must be made durable, in a single extent, before the caller passes `number` to [`Replica::on_persisted`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persist {
    /// Sequence number of this write.
    pub number: u64,
    /// New entries, in order. If the first index already exists in the log, they replace that entry and all later ones.
    pub entries: Vec<EntryHead>,
    /// The current hard state. A changed term or vote must be durable with this write. Persisting the commit index is
    /// optional.
    pub hard_state: HardState,
}

/// The proposal was rejected because the replica is not the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotLeader;

/// A peer sent a message that no correct replica of this group would send. The message was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Implausible;

/// This node's replica of one Raft group.
pub struct Replica {
    node: RawNode<LogView>,
    /// Outstanding raft-rs `Ready` batches, oldest first.
    waiting: VecDeque<Waiting>,
    sends: VecDeque<(ReplicaId, Message)>,
    /// The highest confirmed ReadIndex request number that `poll` has not yet returned.
    confirmed: Option<u64>,
    /// See [`Output::SnapshotNeeded`].
    lacks: Option<ReplicaId>,
    /// See [`ReplicaConfig::retained_entries_max`].
    entries_kept: usize,
    /// See [`Replica::retain_after`].
    retained_after: Option<u64>,
    /// The highest index that is replicated on all replicas, as of the last heartbeat.
    everywhere: u64,
    /// See [`Replica::is_non_voting`].
    is_mute: bool,
    /// Set from the loss of state until the replica has moved to a term that its lost votes cannot affect. See
    /// [`ReplicaConfig::has_lost_state`].
    amends: Option<Amends>,
    /// See [`Replica::has_detected_lost_state`].
    has_detected_lost_state: bool,
    /// For each follower, the highest index at which this replica has requested a snapshot install.
    snapshot_indexes: BTreeMap<ReplicaId, u64>,
    /// See [`ReplicaConfig::persist_before_send`].
    is_first: bool,
    /// The last commit index returned by `poll`.
    committed: u64,
    /// The last term and vote that were output for persistence.
    promised: (u64, u64),
    /// Time of the next tick in microseconds, or 0 before the first call to `tick`.
    next_tick_us: u64,
}

/// A raft-rs `Ready` batch whose messages wait for persistence.
#[derive(Debug)]
struct Waiting {
    number: u64,
    /// True if the batch needs a write of its own. Otherwise it only waits for earlier batches.
    is_persisted: bool,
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
    pub fn sole(restored: Restored) -> Self {
        Self::new(&Voters::sole(), restored)
    }

    /// Returns a replica with the given membership, resuming from recovered state.
    ///
    /// # Panics
    ///
    /// If this node is not a member, or `restored` is inconsistent.
    #[must_use]
    pub fn new(voters: &Voters, restored: Restored) -> Self {
        let Voters { me, ref all, ref learners, entries_kept, is_newcomer, has_lost, is_first } = *voters;
        assert!(all.contains(&me), "a replica must be a member of its group");
        let Restored { hard_state, applied_index, applied_term, entries } = restored;
        let (last_index, last_term) = entries.last().map_or((applied_index, applied_term), |e| (e.index, e.term));
        // If applied entries are included, the first becomes the compaction point and only its term is kept. A follower
        // that also needs that entry must install a snapshot.
        let (known, entries) = match entries.split_first() {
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
            ConfState { voters: voters.voting().map(|voter| voter.0).collect(), learners, ..ConfState::default() };
        let mut view = LogView::new(raft_state, members, known.0, known.1);
        view.append(&entries.iter().map(entry_of).collect::<Vec<_>>());
        let config = Config {
            id: me.0,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: BEAT_TICKS,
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
        let silent = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, view, &silent).expect("the configuration is constant and valid");
        let mut replica = Self {
            node,
            waiting: VecDeque::new(),
            sends: VecDeque::new(),
            confirmed: None,
            lacks: None,
            entries_kept,
            retained_after: None,
            everywhere: 0,
            is_mute: is_newcomer || has_lost,
            amends: has_lost.then(Amends::default),
            has_detected_lost_state: false,
            snapshot_indexes: BTreeMap::new(),
            is_first,
            committed: applied_index,
            promised: (hard_state.term, hard_state.vote),
            next_tick_us: 0,
        };
        replica.choose_timeout();
        replica
    }

    fn is_sole(&self) -> bool {
        self.is_alone() && self.node.store().members().learners.is_empty()
    }

    /// See [`ReplicaConfig::is_only_voter`].
    fn is_alone(&self) -> bool {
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
    pub fn restored_durable(&mut self) {
        if self.is_alone() {
            let log = &mut self.node.raft.raft_log;
            log.commit_to(log.last_index());
        }
    }

    /// Broadcasts each new commit index immediately instead of with the next AppendEntries or heartbeat.
    ///
    /// Use this when a client waits for followers to apply an entry. It costs two more messages per follower.
    pub fn tell_commits_at_once(&mut self) {
        self.node.skip_bcast_commit(false);
    }

    /// Starts an election immediately. A sole voter is the leader when this returns.
    pub fn stand(&mut self) {
        self.node.campaign().expect("a restored voter may campaign");
        self.choose_timeout();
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
    pub fn is_mute(&self) -> bool {
        self.is_mute || !self.node.raft.promotable()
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
    pub fn hand_over(&mut self, to: ReplicaId, hint: u64) {
        let stand = Message { hint, ..Message::new(MessageKind::Stand, self.term()) };
        self.sends.push_back((to, stand));
    }

    /// Returns the number of entries that `follower` is not known to have persisted, or `None` if this replica is not
    /// the leader.
    #[must_use]
    pub fn lag(&self, of: ReplicaId) -> Option<u64> {
        let progress = self.node.raft.prs().get(of.0).filter(|_| self.is_leader())?;
        Some(self.last_index().saturating_sub(progress.matched))
    }

    /// Starts a ReadIndex round, which confirms with a quorum that this replica is still the leader (Ongaro's
    /// dissertation, section 6.4).
    ///
    /// Request numbers start at 1 and increase. Confirming a number also confirms all lower ones. The leader must have
    /// committed an entry of its own term.
    pub fn confirm(&mut self, number: u64) {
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
    pub fn receive(&mut self, now_us: u64, from: ReplicaId, message: Message) -> Result<(), Implausible> {
        self.count_time(now_us);
        let me = self.node.raft.id;
        let ConfState { voters, learners, .. } = self.node.store().members();
        let is_member = voters.contains(&from.0) || learners.contains(&from.0);
        if from.0 == me || !is_member || !self.is_plausible(&message) {
            return Err(Implausible);
        }
        let kind = message.kind;
        if kind == MessageKind::AskTerm {
            self.tell_term(from, &message);
        } else if kind == MessageKind::Term {
            self.hear_term(from, &message);
        } else if self.amends.is_none() {
            return self.believe(from, message);
        }
        Ok(())
    }

    fn believe(&mut self, from: ReplicaId, mut message: Message) -> Result<(), Implausible> {
        let kind = message.kind;
        if kind == MessageKind::Behind {
            self.told_behind(from, &message);
            return Ok(());
        }
        if self.is_mute && matches!(kind, MessageKind::Vote | MessageKind::PreVote | MessageKind::Stand) {
            return Ok(());
        }
        if kind == MessageKind::Beat {
            let Some(commit) = self.checked_commit(&message) else {
                self.rejoin_after_lost_state(message.term);
                return Ok(());
            };
            message.commit = commit;
            self.everywhere = message.commit_term;
        }
        self.node.step(message.into_raft(from.0, self.node.raft.id)).map_err(|_| Implausible)?;
        if self.is_mute && self.leader() == Some(from) {
            let log = &self.node.raft.raft_log;
            self.is_mute = log.term(log.persisted).unwrap_or(0) < self.term();
        }
        self.choose_timeout();
        Ok(())
    }

    /// Handles SnapshotNeeded. If the log is durable up to the leader's compaction point, acknowledges that so that
    /// replication resumes. If the log does not match there, requests a snapshot.
    fn told_behind(&mut self, leader: ReplicaId, message: &Message) {
        let log = &self.node.raft.raft_log;
        if message.term != self.term() || self.is_leader() {
            return;
        }
        // Committed entries always match the leader's (Leader Completeness).
        let is_same = log.committed >= message.index || log.match_term(message.index, message.index_term);
        let has = log.committed.max(message.index).min(log.persisted);
        self.lacks = (!is_same).then_some(leader);
        if is_same && has >= message.index {
            let appended =
                Message { kind: MessageKind::Appended, index: has, index_term: 0, commit: 0, ..message.clone() };
            self.sends.push_back((leader, appended));
        }
    }

    /// Returns whether the message is safe to pass to raft-rs, which trusts its peers and panics on impossible input.
    /// Messages of earlier terms are stale and harmless.
    fn is_plausible(&self, message: &Message) -> bool {
        let (raft, log) = (&self.node.raft, &self.node.raft.raft_log);
        let Message { kind, term, index, index_term, hint, is_rejected, ref entries, .. } = *message;
        if term == 0 || term > raft.term.saturating_add(TERMS_AHEAD_MAX) {
            return false;
        }
        match kind {
            _ if term < raft.term => true,
            MessageKind::Append => {
                let is_in_order = entries.iter().try_fold(index_term, |last, e| (last <= e.term).then_some(e.term));
                // The leader has all committed entries, so the terms after the commit index cannot be lower than the
                // term at it.
                let committed_term = log.term(log.committed).unwrap_or(0);
                is_in_order.is_some_and(|last| last <= term) && (index < log.committed || index_term >= committed_term)
            }
            MessageKind::Appended if self.is_leader() && term == raft.term => {
                if is_rejected {
                    hint <= log.last_index()
                } else {
                    index <= log.last_index()
                }
            }
            MessageKind::Appended
            | MessageKind::Beat
            | MessageKind::Behind
            | MessageKind::Vote
            | MessageKind::Voted
            | MessageKind::PreVote
            | MessageKind::PreVoted
            | MessageKind::Heard
            | MessageKind::Stand
            | MessageKind::AskTerm
            | MessageKind::Term => true,
        }
    }

    /// Reports that every [`Persist`] up to and including `number` is durable.
    pub fn persisted(&mut self, number: u64) {
        let mut last = None;
        while self.waiting.front().is_some_and(|step| step.number <= number || !step.is_persisted) {
            let Some(step) = self.waiting.pop_front() else { break };
            last = Some(step.number);
            self.send(&step.messages);
        }
        if let Some(number) = last {
            self.node.on_persist_ready(number);
        }
    }

    /// Reports that the state machine has applied all entries up to `index`.
    pub fn applied(&mut self, index: u64) {
        let log = &self.node.raft.raft_log;
        // A quorum may persist an entry before this replica does, but raft-rs requires `applied <= persisted`.
        let index = index.min(log.persisted).max(log.applied);
        self.node.advance_apply_to(index);
        let kept_count = self.kept_count(index) as u64;
        self.node.mut_store().truncate_to(index.saturating_sub(kept_count));
    }

    /// Reports that follower `to` needs the entry at `index`, whose frames are no longer in the shard's log. The next
    /// tick sends it SnapshotNeeded (see [`Output::SnapshotNeeded`]).
    pub fn has_lost(&mut self, index: u64, to: ReplicaId) {
        if index <= self.node.raft.raft_log.applied {
            let log = self.node.mut_store();
            log.truncate_to(index);
            log.lacks(to.0);
        }
    }

    /// Directs follower `to` to install a snapshot, instead of replaying entries, if it is missing any entry that is
    /// applied here.
    pub fn leave_behind(&mut self, to: ReplicaId) {
        let log = &self.node.raft.raft_log;
        let lacks = self.lag(to).is_some_and(|lag| lag > log.last_index() - log.applied);
        if let (true, Ok(index_term)) = (lacks, log.term(log.applied)) {
            self.request_snapshot(to, log.applied, index_term);
        }
    }

    /// Sends SnapshotNeeded, which makes a follower install a snapshot unless it has the entry at `index`.
    fn request_snapshot(&mut self, to: ReplicaId, index: u64, index_term: u64) {
        let highest = self.snapshot_indexes.entry(to).or_default();
        *highest = index.max(*highest);
        self.sends.push_back((to, Message { index, index_term, ..Message::new(MessageKind::Behind, self.term()) }));
    }

    /// Advances a follower's election timer without starting an election, because the message being processed may come
    /// from the leader.
    fn count_time(&mut self, now_us: u64) {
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
    pub fn next_wake_us(&self) -> Option<u64> {
        if self.is_sole() {
            return None;
        }
        let raft = &self.node.raft;
        let ticks = if self.is_leader() {
            let beat = BEAT_TICKS as u64;
            (beat - self.next_tick_us / TICK_US % beat) % beat
        } else {
            let timeout = if self.is_mute() { ELECTION_TICKS } else { raft.randomized_election_timeout() };
            timeout.saturating_sub(raft.election_elapsed + 1) as u64
        };
        Some(self.next_tick_us + ticks * TICK_US)
    }

    /// Advances the election and heartbeat timers to `now_us`. Returns the time of the next required call.
    pub fn wake(&mut self, now_us: u64) -> Option<u64> {
        if self.is_sole() {
            return None;
        }
        if self.is_alone() && !self.is_leader() {
            // No other node can become the leader.
            self.stand();
        }
        let next_us = (now_us / TICK_US + 1) * TICK_US;
        if self.next_tick_us == 0 {
            self.next_tick_us = next_us;
            self.ask_for_terms(now_us);
        }
        // After a long pause, replay at most one election timeout's worth of ticks.
        for _ in 0..2 * ELECTION_TICKS {
            if self.next_tick_us > now_us {
                break;
            }
            // Align the heartbeats of all groups that this node leads, so that a follower wakes once for all of them.
            let ticks = match (self.is_leader(), self.next_tick_us / TICK_US % BEAT_TICKS as u64) {
                (true, 0) => BEAT_TICKS,
                (true, _) => 0,
                (false, _) => 1,
            };
            self.next_tick_us += TICK_US;
            let is_mute = self.is_mute();
            let raft = &mut self.node.raft;
            if is_mute && raft.election_elapsed + 1 >= ELECTION_TICKS {
                // The election timeout has elapsed. A non-voting replica forgets the leader instead of campaigning.
                raft.become_follower(raft.term, raft::INVALID_ID);
                self.ask_for_terms(now_us);
            } else {
                for _ in 0..ticks {
                    self.node.tick();
                }
                if self.is_leader() {
                    // Otherwise CheckQuorum would sometimes run after two heartbeats instead of three.
                    self.node.raft.election_elapsed -= self.node.raft.election_elapsed % BEAT_TICKS;
                }
            }
            self.choose_timeout();
        }
        if self.next_tick_us <= now_us {
            self.next_tick_us = next_us;
        }
        self.tell_behind();
        self.next_wake_us()
    }

    /// Sends SnapshotNeeded to the followers that need compacted entries.
    fn tell_behind(&mut self) {
        let lacking = self.node.mut_store().take_lacking();
        if !self.is_leader() {
            return;
        }
        let (index, index_term) = self.node.store().truncated();
        for to in lacking {
            self.request_snapshot(ReplicaId(to), index, index_term);
        }
    }

    /// Returns the next action for the caller, if there is one.
    pub fn poll(&mut self) -> Option<Output> {
        loop {
            if let Some((to, message)) = self.sends.pop_front() {
                return Some(Output::Send(to, message));
            }
            if self.has_step() {
                if let Some(persist) = self.take_step() {
                    return Some(Output::Persist(persist));
                }
                continue;
            }
            if let Some(number) = self.confirmed.take() {
                return Some(Output::Confirmed(number));
            }
            if let Some(leader) = self.lacks.take() {
                return Some(Output::Lacks(leader));
            }
            // All entries have been output for persistence at this point.
            let committed = self.node.raft.raft_log.committed;
            if committed == self.committed {
                return None;
            }
            self.committed = committed;
            return Some(Output::Committed(committed));
        }
    }

    /// Returns whether raft-rs has urgent work. A change of the commit index alone waits for the next `Ready`.
    fn has_step(&self) -> bool {
        let raft = &self.node.raft;
        !raft.raft_log.unstable_entries().is_empty()
            || !raft.msgs.is_empty()
            || !raft.read_states.is_empty()
            || (raft.term, raft.vote) != self.promised
    }

    fn take_step(&mut self) -> Option<Persist> {
        self.promised = (self.node.raft.term, self.node.raft.vote);
        let mut ready = self.node.ready();
        let (number, is_persisted) = (ready.number(), ready.must_sync());
        let entries = ready.take_entries();
        let (mut at_once, mut messages) = (ready.take_messages(), ready.take_persisted_messages());
        if self.is_first {
            at_once.append(&mut messages);
            std::mem::swap(&mut at_once, &mut messages);
        }
        for state in ready.take_read_states() {
            let number = state.request_ctx.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
            self.confirmed = self.confirmed.max(Some(number));
        }
        self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.send(&at_once);
        self.waiting.push_back(Waiting { number, is_persisted, messages });
        if !is_persisted {
            self.persisted(0);
            return None;
        }
        let entries: Vec<_> = entries.iter().map(head_of).collect();
        let mut hard_state = self.hard_state();
        if let Some(first) = entries.first() {
            // A crash may persist the hard state but lose the entries. The old entries at those indexes must not then
            // appear committed.
            hard_state.commit = hard_state.commit.min(first.index - 1);
        }
        Some(Persist { number, entries, hard_state })
    }

    fn send(&mut self, messages: &[RaftMessage]) {
        for (to, mut message) in messages.iter().map(|message| (ReplicaId(message.to), Message::of_raft(message))) {
            if message.kind == MessageKind::Beat {
                self.everywhere = self.node.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(0);
                message.commit_term = self.everywhere;
                message.index_term = self.heartbeat_commit_term(to, message.commit);
            }
            self.sends.push_back((to, message));
        }
    }

    /// Replaces the random election timeout of raft-rs with a hash of the term and replica ID. This keeps the replica
    /// deterministic, while a split vote still repeats only by chance.
    fn choose_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let lot = (raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ raft.id.wrapping_mul(0xd6e8_feb8_6659_fd93)) >> 40;
        let lot = usize::try_from(lot).expect("a 24-bit value fits in usize") % ELECTION_TICKS;
        raft.set_randomized_election_timeout(ELECTION_TICKS + lot);
    }
}

/// The replica ID of a single node.
const SOLE: ReplicaId = ReplicaId(1);
/// Length of a Raft tick in microseconds.
const TICK_US: u64 = 25_000;
/// Minimum election timeout in ticks. The actual timeout is up to twice as long.
const ELECTION_TICKS: usize = 13;
/// Heartbeat interval in ticks. Heartbeats are an idle node's only work. One can be 200 ms late without causing an
/// election.
const BEAT_TICKS: usize = 5;
/// Default of [`ReplicaConfig::retained_entries_max`]. Each entry takes 80 bytes. Together with in-flight entries, the
/// count stays below the power of two at which the ring buffer would double.
const ENTRIES_KEPT: usize = 16_000;
/// Maximum amount by which a message's term may exceed the current term. It is more elections than a cluster ever
/// holds, and far from overflow.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

#[cfg(test)]
mod tests;
