//! One replica of a group, and the only place that knows the raft kernel. It is told what happens, and asked what to do about it
//! until it has nothing more to say.
//!
//! The order of durability is in the types: [`Output::Persist`] has to be in one extent; only its number, told back by
//! [`Replica::persisted`], sends what depends on it.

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

/// Who takes part in a group. Never given again: a replica that lost its disk is another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaId(pub u64);

/// Who votes in the groups of a node, and which of them the node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    /// This node's replicas.
    pub me: ReplicaId,
    /// All that have a replica, this one included.
    pub all: Vec<ReplicaId>,
    /// Those of them that get all there is, and have no vote: they are new, and nobody may wait for them yet.
    pub learners: Vec<ReplicaId>,
    /// Entries of each group that are remembered behind their end at most, for those who are behind. What they lack beyond is copied.
    pub entries_kept: usize,
    /// This node has taken the place of one that is lost for good, and begins with nothing. Until it has what that one had promised, its
    /// replicas neither vote nor stand: see [`Replica::is_mute`].
    pub is_newcomer: bool,
    /// A part of this node's log is damaged. Until it has again what was in it, its replicas neither vote nor stand.
    pub has_lost: bool,
    /// This node was alone, and others may not know yet that they have a vote. So it has to be able to lead: they get only what is durable
    /// here, or else they could have more than this node after a crash, and would not vote for it.
    pub is_first: bool,
}

impl Voters {
    /// A node that has no peers.
    #[must_use]
    pub fn sole() -> Self {
        Self { entries_kept: 0, ..Self::of(SOLE, vec![SOLE]) }
    }

    /// This node and others.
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

    /// Whether it has none.
    #[must_use]
    pub const fn is_sole(&self) -> bool {
        self.all.len() == 1
    }

    /// Whether nobody else has a vote: what this node has durable is committed.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.voting().eq([self.me])
    }

    /// The voter behind this one, in a circle without this node.
    #[must_use]
    pub fn next_voting(&self, of: ReplicaId) -> ReplicaId {
        let all: Vec<_> = self.voting().collect();
        let at = all.iter().position(|voter| *voter == of).unwrap_or(0);
        let mut behind = all.iter().copied().cycle().skip(at + 1).take(all.len());
        behind.find(|voter| *voter != self.me).unwrap_or(of)
    }

    /// Those who have a vote, in order.
    pub fn voting(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.all.iter().copied().filter(|id| !self.learners.contains(id))
    }
}

/// What a log said of a group: where it left off.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The promises.
    pub hard_state: HardState,
    /// The last entry that was applied.
    pub applied_index: u64,
    /// Its term.
    pub applied_term: u64,
    /// What lies behind it, in order: written, and not known to be committed. Entries before may lead it, without a gap: replicas that
    /// are behind can have them.
    pub entries: Vec<EntryHead>,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Make this durable.
    Persist(Persist),
    /// Tell a peer. It may get lost.
    Send(ReplicaId, Message),
    /// A quorum has all entries up to this index. That this replica has them durably is not said.
    Committed(u64),
    /// It led when a quorum heard of the question with this number: see [`Replica::confirm`].
    Confirmed(u64),
    /// This replica lacks entries that the leader does not have any more. All that they have done has to be copied, from this leader or
    /// another; then there is a [`Replica::behind_copy`]. Said again and again until then.
    Lacks(ReplicaId),
}

/// What has to be durable, in one extent, before the number is told to [`Replica::persisted`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persist {
    /// Tell it back.
    pub number: u64,
    /// In order. The first may have the index of one that is there already: then that and all behind it never was.
    pub entries: Vec<EntryHead>,
    /// The promises as they stand. When term or vote changed they must be durable with this; the commit index may ride along.
    pub hard_state: HardState,
}

/// A proposal was made to a replica that does not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotLeader;

/// A peer said what no replica of this group would say. Nothing was done about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Implausible;

/// One group's replica on this node.
pub struct Replica {
    node: RawNode<LogView>,
    /// What has to be durable, and what follows from it, in order.
    waiting: VecDeque<Waiting>,
    sends: VecDeque<(ReplicaId, Message)>,
    /// The last question that was answered, until that is told.
    confirmed: Option<u64>,
    /// See [`Output::Lacks`].
    lacks: Option<ReplicaId>,
    /// See [`Voters::entries_kept`].
    entries_kept: usize,
    /// See [`Replica::retain_after`].
    retained_after: Option<u64>,
    /// All replicas have the entries up to this one, as the last beat said.
    everywhere: u64,
    /// See [`Replica::is_mute`].
    is_mute: bool,
    /// See [`Voters::has_lost`]: until it is in a term that forgotten promises are not about.
    amends: Option<Amends>,
    /// See [`Replica::has_detected_lost_state`].
    has_detected_lost_state: bool,
    /// For each follower, the highest index up to which this replica has asked it to install a snapshot.
    snapshot_indexes: BTreeMap<ReplicaId, u64>,
    /// See [`Voters::is_first`].
    is_first: bool,
    /// Told to be committed.
    committed: u64,
    /// Term and vote that were handed out to be persisted.
    promised: (u64, u64),
    /// 0 before the first.
    next_tick_us: u64,
}

/// One step of the kernel.
#[derive(Debug)]
struct Waiting {
    number: u64,
    /// It has to be durable; else it only comes behind what has to be.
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
    /// The only voter of a group, that goes on where its log left off.
    ///
    /// # Panics
    /// When `restored` contradicts itself, which only a bug in recovery can cause.
    #[must_use]
    pub fn sole(restored: Restored) -> Self {
        Self::new(&Voters::sole(), restored)
    }

    /// One of several voters.
    ///
    /// # Panics
    /// When it is not one of them, or `restored` contradicts itself.
    #[must_use]
    pub fn new(voters: &Voters, restored: Restored) -> Self {
        let Voters { me, ref all, ref learners, entries_kept, is_newcomer, has_lost, is_first } = *voters;
        assert!(all.contains(&me), "a replica is a voter of its group");
        let Restored { hard_state, applied_index, applied_term, entries } = restored;
        let (last_index, last_term) = entries.last().map_or((applied_index, applied_term), |e| (e.index, e.term));
        // Of the first that leads the rest only the term is needed: whoever lacks it as well needs more than this log has.
        let (known, entries) = match entries.split_first() {
            Some((first, rest)) if first.index <= applied_index => ((first.index, first.term), rest),
            _ => ((applied_index, applied_term), &entries[..]),
        };
        assert!(hard_state.term >= last_term, "a term is durable no later than its entries");
        let mut raft_state = raft::prelude::HardState::default();
        raft_state.set_term(hard_state.term);
        raft_state.set_vote(hard_state.vote);
        // The last hard state in the log may be older than a checkpoint, or tell of entries that were cut off with damage.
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
            // What a replica has to hold of those it cannot write yet.
            max_inflight_msgs: 32,
            pre_vote: true,
            check_quorum: true,
            // Others hear of it with the next entry or beat. See `tell_commits_at_once`.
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

    /// See [`Voters::is_alone`].
    fn is_alone(&self) -> bool {
        self.node.store().members().voters == [self.node.raft.id]
    }

    /// What it was restored with is durable here, or will be before anybody hears of it: whoever found it sees to that.
    ///
    /// The only voter of a group is a quorum, so all of it is committed by that, though it be of earlier terms and the next one
    /// have no entry yet. Raft counts no replicas for entries of earlier terms (section 5.4.2) because of the other voters: one
    /// without such an entry may still win an election and put its own in the place. Here nobody else can win, and whoever
    /// leads next has this very log. Among several voters this commits nothing: an entry of a leader's own term has to.
    pub fn restored_durable(&mut self) {
        if self.is_alone() {
            let log = &mut self.node.raft.raft_log;
            log.commit_to(log.last_index());
        }
    }

    /// The others are told whenever entries are committed, and not only with the next entry or beat: when somebody waits for what they do
    /// there. It costs two messages more for each of them.
    pub fn tell_commits_at_once(&mut self) {
        self.node.skip_bcast_commit(false);
    }

    /// Stands for election at once. The only voter has won when this returns.
    pub fn stand(&mut self) {
        self.node.campaign().expect("a restored voter may campaign");
        self.choose_timeout();
    }

    /// Whether this replica orders entries.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Who orders entries, as far as this replica knows.
    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        Some(ReplicaId(self.node.raft.leader_id)).filter(|leader| leader.0 != raft::INVALID_ID)
    }

    /// Whether it has no say yet, since it is a learner, or since it has taken the place of one that is lost: what that one had made
    /// durable may be on no more than one disk less than a quorum, and with a vote from here somebody without it could win.
    ///
    /// Whoever leads now was elected without the lost one and without this one, by a quorum of the others: so he has all that was
    /// committed, and so has whoever has an entry of his term. The leader himself has to be heard, since he alone knows who votes.
    #[must_use]
    pub fn is_mute(&self) -> bool {
        self.is_mute || !self.node.raft.promotable()
    }

    /// The term of this replica, durable or not.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The last entry, whether it is committed or not.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The promises as they stand.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let hs = self.node.raft.hard_state();
        HardState { term: hs.term, vote: hs.vote, commit: hs.commit }
    }

    /// Proposes the next entry.
    ///
    /// # Errors
    /// When this replica does not lead.
    pub fn propose(&mut self, descriptor: Descriptor) -> Result<(), NotLeader> {
        if !self.is_leader() {
            return Err(NotLeader);
        }
        self.node.propose(Vec::new(), descriptor.encode().to_vec()).map_err(|_| NotLeader)
    }

    /// Asks another replica to lead, which has to have all entries ([`Replica::lag`]): it wins only if none is proposed meanwhile. The
    /// question may be lost; ask again while [`Replica::is_leader`]. `hint` goes with it: what it means is up to who calls this.
    pub fn hand_over(&mut self, to: ReplicaId, hint: u64) {
        let stand = Message { hint, ..Message::new(MessageKind::Stand, self.term()) };
        self.sends.push_back((to, stand));
    }

    /// Entries that another replica is not known to have durable. None when this one does not lead.
    #[must_use]
    pub fn lag(&self, of: ReplicaId) -> Option<u64> {
        let progress = self.node.raft.prs().get(of.0).filter(|_| self.is_leader())?;
        Some(self.last_index().saturating_sub(progress.matched))
    }

    /// Asks the others whether this replica still leads, since one that was deposed may not know. Numbers grow from 1 on, and an answer
    /// to one is as good for those before. It takes a leader that has committed an entry of its own term.
    pub fn confirm(&mut self, number: u64) {
        assert!(number > 0, "0 is no question");
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    /// A peer says something. The frames of its entries have to be here before they can be made durable.
    ///
    /// # Errors
    /// When that cannot be true: the peer lies, has lost its log, or is none of this group.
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

    /// The leader goes on behind what it says if this replica has that durably, and cannot if it has not.
    fn told_behind(&mut self, leader: ReplicaId, message: &Message) {
        let log = &self.node.raft.raft_log;
        if message.term != self.term() || self.is_leader() {
            return;
        }
        // Whoever leads has all that is committed.
        let is_same = log.committed >= message.index || log.match_term(message.index, message.index_term);
        let has = log.committed.max(message.index).min(log.persisted);
        self.lacks = (!is_same).then_some(leader);
        if is_same && has >= message.index {
            let appended =
                Message { kind: MessageKind::Appended, index: has, index_term: 0, commit: 0, ..message.clone() };
            self.sends.push_back((leader, appended));
        }
    }

    /// The kernel takes the word of its peers, and ends the process where it makes no sense. Messages of earlier terms are past.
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
                // A leader has all that is committed, so it has no earlier term behind that.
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

    /// All that was handed out up to `number` is durable here.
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

    /// The state machine has applied all entries up to `index`.
    pub fn applied(&mut self, index: u64) {
        let log = &self.node.raft.raft_log;
        // Others may have made it durable first, and the kernel wants to hear of it in its own order.
        let index = index.min(log.persisted).max(log.applied);
        self.node.advance_apply_to(index);
        let kept_count = self.kept_count(index) as u64;
        self.node.mut_store().truncate_to(index.saturating_sub(kept_count));
    }

    /// Another replica needs the entry with this index, and what that did is not in the log any more: it has to copy the group
    /// ([`Output::Lacks`]), and is told so at the next beat.
    pub fn has_lost(&mut self, index: u64, to: ReplicaId) {
        if index <= self.node.raft.raft_log.applied {
            let log = self.node.mut_store();
            log.truncate_to(index);
            log.lacks(to.0);
        }
    }

    /// Another replica had better copy the group than get the entries that are applied here, if it lacks any of them.
    pub fn leave_behind(&mut self, to: ReplicaId) {
        let log = &self.node.raft.raft_log;
        let lacks = self.lag(to).is_some_and(|lag| lag > log.last_index() - log.applied);
        if let (true, Ok(index_term)) = (lacks, log.term(log.applied)) {
            self.request_snapshot(to, log.applied, index_term);
        }
    }

    /// Asks a follower to install a snapshot unless it has the entry at `index`.
    fn request_snapshot(&mut self, to: ReplicaId, index: u64, index_term: u64) {
        let highest = self.snapshot_indexes.entry(to).or_default();
        *highest = index.max(*highest);
        self.sends.push_back((to, Message { index, index_term, ..Message::new(MessageKind::Behind, self.term()) }));
    }

    /// Counts the time that has passed for who follows, but stands for no election: what somebody says now may be that he leads.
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

    /// When it wants to be woken, as things are; a sole voter waits for nobody.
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

    /// Time passes. Returns when it wants to be called again.
    pub fn wake(&mut self, now_us: u64) -> Option<u64> {
        if self.is_sole() {
            return None;
        }
        if self.is_alone() && !self.is_leader() {
            // Nobody else could.
            self.stand();
        }
        let next_us = (now_us / TICK_US + 1) * TICK_US;
        if self.next_tick_us == 0 {
            self.next_tick_us = next_us;
            self.ask_for_terms(now_us);
        }
        // Who was not called for long has missed no more than an election.
        for _ in 0..2 * ELECTION_TICKS {
            if self.next_tick_us > now_us {
                break;
            }
            // What a node leads beats at the same time, so that others wake up once for all of it.
            let ticks = match (self.is_leader(), self.next_tick_us / TICK_US % BEAT_TICKS as u64) {
                (true, 0) => BEAT_TICKS,
                (true, _) => 0,
                (false, _) => 1,
            };
            self.next_tick_us += TICK_US;
            let is_mute = self.is_mute();
            let raft = &mut self.node.raft;
            if is_mute && raft.election_elapsed + 1 >= ELECTION_TICKS {
                // Nobody leads, as far as it has heard, and it does not stand.
                raft.become_follower(raft.term, raft::INVALID_ID);
                self.ask_for_terms(now_us);
            } else {
                for _ in 0..ticks {
                    self.node.tick();
                }
                if self.is_leader() {
                    // Else it would look for its quorum after two beats at times, instead of three.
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

    /// Tells those who lack what is not here any more.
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

    /// What to do next, if anything.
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
            // All entries that there are have been handed out by now.
            let committed = self.node.raft.raft_log.committed;
            if committed == self.committed {
                return None;
            }
            self.committed = committed;
            return Some(Output::Committed(committed));
        }
    }

    /// Whether the kernel has something that cannot wait. That more is committed goes along with the next step.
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
            // A crash may keep this and lose them, and then others would be taken for committed that are still in their place.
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

    /// The kernel draws a timeout by lot whenever it begins anew. Here nothing is random: another one follows from who and when,
    /// so that two replicas that stood at once do so again only by chance.
    fn choose_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let lot = (raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ raft.id.wrapping_mul(0xd6e8_feb8_6659_fd93)) >> 40;
        let lot = usize::try_from(lot).expect("24 bits") % ELECTION_TICKS;
        raft.set_randomized_election_timeout(ELECTION_TICKS + lot);
    }
}

/// The voter of a group that has no other.
const SOLE: ReplicaId = ReplicaId(1);
/// Time is counted in these.
const TICK_US: u64 = 25_000;
/// Whoever hears of no leader for so long, or up to twice that, stands for election.
const ELECTION_TICKS: usize = 13;
/// How often a leader says that it is there, to each of its replicas. It is all that an idle node does; a beat may be 200 ms late.
const BEAT_TICKS: usize = 5;
/// See [`Voters::entries_kept`]: 80 bytes each. With those on their way they stay below a power of two, at which their ring would double.
const ENTRIES_KEPT: usize = 16_000;
/// Elections that nobody here has heard of: more than a cluster holds in a lifetime, and far from the end of the numbers.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

#[cfg(test)]
mod tests;
