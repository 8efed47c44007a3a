//! The state of one Raft group on this shard.
//!
//! A group consists of its replicated state machine ([`AppliedState`]), its Raft replica and its unapplied entries.
//! Only applying an entry changes the state machine. While this replica leads, it also has a [`LeaderState`] with the
//! speculative effects of pending entries. Dropping that state is the only rollback.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use model::mutation::{Mutation, planted};
use model::{BasinId, BasinName, GroupId, StreamId, StreamName};
use replication::{Descriptor, EntryHead, HardState, Replica, ReplicaId};
use smallvec::{SmallVec, smallvec};
use table::Key;
use tiering::ChunkId;

use crate::event::{Effects, Reply, ReplyTo, SessionId};
use crate::log::{Lsn, SegmentNo};
use crate::metadata::ahead::{BasinsAhead, TokensAhead};
use crate::metadata::drops::Drops;
use crate::metadata::tokens::Tokens;
use crate::metadata::{Basin, Metadata};
use crate::shard::askers::Askers;
use crate::shard::follow::not_leading;
use crate::shard::kept::{Kept, Written};
use crate::shard::stage::Staged;
use crate::shard::tier::Tiered;
use crate::shard::tier::through::Seen;
use crate::shard::told::Told;
use crate::stream::ahead::{StreamsAhead, View};
use crate::stream::catalog::Catalog;
use crate::stream::lease::LeaseEnds;
use crate::stream::op::ControlOp;
use crate::stream::state::Stream;

/// One Raft group and the streams that it orders.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    /// The Raft replica, which determines the leader and the commit index.
    pub(crate) replica: Replica,
    /// The index of the last applied entry. `applied_term` is its term.
    pub(crate) applied_index: u64,
    pub(crate) applied_term: u64,
    /// The commit index. Committed entries may not be durable locally yet.
    pub(crate) committed: u64,
    /// The hard state last written to the log.
    pub(crate) written: HardState,
    pub(crate) agreed: Agreed,
    /// Stream rows may reflect entries up to this index, even if those are not all applied. See
    /// [`Group::should_apply`].
    pub(crate) rows_to: u64,
    /// All basins and access tokens reflect the entries up to this index.
    pub(crate) basins_to: u64,
    /// True while a snapshot install is incomplete and some streams lack records. The replica then applies nothing and
    /// cannot lead.
    pub(crate) is_partial: bool,
    /// The group's entries in extents before this LSN are obsolete, because a snapshot replaced them.
    pub(crate) begins: Lsn,
    /// The entries that are not applied yet.
    pub(crate) log: GroupLog,
    /// Frames before this LSN may belong to overwritten entries. An index entry that starts before it must not be
    /// extended past it, because every frame in an index entry's span is served.
    pub(crate) overwritten_to: Lsn,
    /// The first and last extent with overwritten entries. Replay must not start between them, or it would see later
    /// overwritten entries without their predecessors.
    pub(crate) dead: Option<(Lsn, Lsn)>,
    /// The overwritten entries that a crash could bring back, because the replacement of the entry at this index may
    /// not be durable yet. The LSN is that of their first extent.
    pub(crate) undead: Option<(u64, Lsn)>,
    /// Present only while this replica is the serving leader.
    pub(crate) lead: Option<Lead>,
    /// The leader and term last published to the workers.
    pub(crate) told_leader: (Option<ReplicaId>, u64),
    /// Requests that wait for an entry to be applied locally, by entry index, each with its deadline.
    pub(crate) awaited: BTreeMap<u64, Vec<(ReplyTo, u64)>>,
}

/// The replicated state machine of a group. Only the group's entries change it, in order, and through the same code in
/// normal operation and in recovery.
#[derive(Debug, Default)]
pub(crate) struct Agreed {
    pub(crate) catalog: Catalog,
    /// Empty except in group 0.
    pub(crate) metadata: Metadata,
    /// Empty except in group 0.
    pub(crate) tokens: Tokens,
    pub(crate) tiered: Tiered,
}

/// The volatile state of a group's leader.
#[derive(Debug)]
pub(crate) struct Lead {
    /// The effects of entries that are staged but not yet applied.
    pub(crate) ahead: Ahead,
    /// Replies that wait until the state that they depend on is durable, by the index of the entry that makes it so.
    pub(crate) held: BTreeMap<u64, Vec<(ReplyTo, Reply)>>,
    /// The expiry times of leases.
    pub(crate) leases: LeaseEnds,
    /// Deleted basins whose streams must be dropped.
    pub(crate) drops: Drops,
    /// In a cluster, the sessions that have appended. A session does not survive a leader change.
    pub(crate) sessions: BTreeSet<SessionId>,
    pub(crate) askers: Askers,
    pub(crate) told: Told,
    /// The group's data in segments up to this one has been uploaded, by this leader or an earlier one.
    pub(crate) stored_to: SegmentNo,
    /// A partly uploaded segment and its last uploaded row. The upload of the following rows failed.
    pub(crate) stored_part: Option<(SegmentNo, Key)>,
    /// The number of chunk IDs that this leader has assigned.
    pub(crate) chunks_count: u32,
    pub(crate) seen: Seen,
}

/// All speculative state of a group: the changes that its pending entries will make.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    pub(crate) streams: StreamsAhead,
    pub(crate) basins: BasinsAhead,
    pub(crate) tokens: TokensAhead,
}

impl Lead {
    /// Returns the state of a new leader. Nothing is pending, lease timers restart, and unfinished basin deletions are
    /// resumed.
    fn new(agreed: &Agreed, applied_index: u64, now_us: u64) -> Self {
        let mut drops = Drops::default();
        agreed.metadata.iter().for_each(|basin| drops.list(basin));
        Self {
            ahead: Ahead::default(),
            held: BTreeMap::new(),
            leases: LeaseEnds::new(now_us),
            drops,
            sessions: BTreeSet::new(),
            askers: Askers::default(),
            told: Told::default(),
            stored_to: SegmentNo(0),
            stored_part: None,
            chunks_count: 0,
            seen: Seen::new(applied_index),
        }
    }
}

/// The point at which a reply may be sent: once this entry of this group is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// The index of the group on this shard.
    pub(crate) group: usize,
    pub(crate) index: u64,
}

impl Ticket {
    /// The apply point of a reply that depends on no pending entry.
    pub(crate) const AT_ONCE: Self = Self { group: 0, index: 0 };
}

/// The unapplied entries of a group, and the locations of recently applied entries that other replicas may still need.
///
/// Invariant: the indexes are consecutive, and the first unapplied entry directly follows the last applied one.
#[derive(Debug, Default)]
pub(crate) struct GroupLog {
    kept: Kept,
    next: VecDeque<LogEntry>,
}

/// The byte ranges within an extent that hold an entry's frames, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Spans(SmallVec<[Range<u32>; 2]>);

impl Spans {
    pub(crate) fn add(&mut self, offset: u32, bytes: u32) {
        match self.0.last_mut() {
            Some(last) if last.end == offset => last.end += bytes,
            Some(_) | None => self.0.push(offset..offset + bytes),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        self.0.iter().map(|span| span.start as usize..span.end as usize)
    }

    /// Returns the smallest range that contains all spans.
    fn hull(&self) -> Range<u32> {
        self.0.first().zip(self.0.last()).map_or(0..0, |(first, last)| first.start..last.end)
    }
}

/// A Raft entry with its decoded operations.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) descriptor: Option<Descriptor>,
    /// The LSN of the entry's extent, or [`UNPLACED`] until that extent is sealed.
    pub(crate) lsn: Lsn,
    /// The positions of the entry's frames within the extent.
    pub(crate) spans: Spans,
    /// True once the extent is durable locally.
    pub(crate) is_durable: bool,
    /// The time at which the extent was submitted to the disk.
    pub(crate) submitted_us: u64,
    pub(crate) ops: Vec<Staged>,
}

impl GroupLog {
    /// Appends an entry that has been written to the open extent.
    pub(crate) fn push(&mut self, entry: LogEntry) {
        assert!(
            self.last().is_none_or(|(index, term)| entry.index == index + 1 && entry.term >= term),
            "entry indexes must be consecutive and terms must not decrease"
        );
        self.next.push_back(entry);
    }

    /// Removes and returns the next entry if it is committed and locally durable.
    pub(crate) fn take_up_to(&mut self, commit: u64) -> Option<LogEntry> {
        self.next.front().filter(|entry| entry.index <= commit && entry.is_durable)?;
        self.next.pop_front()
    }

    /// Returns the unapplied entries that are committed.
    pub(crate) fn committed_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.next.iter_mut().take_while(move |entry| entry.index <= commit)
    }

    /// Returns the entries that are not committed.
    pub(crate) fn undecided_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.next.iter_mut().skip_while(move |entry| entry.index <= commit)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.next.is_empty()
    }

    /// Returns the index and term of the last entry.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        self.next.back().map(|last| (last.index, last.term))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LogEntry> {
        self.next.iter()
    }

    /// Returns true if the entry with this index is present and durable.
    fn is_durable(&self, index: u64) -> bool {
        let first = self.next.front().map_or(u64::MAX, |first| first.index);
        let behind = index.checked_sub(first).and_then(|behind| usize::try_from(behind).ok());
        behind.and_then(|behind| self.next.get(behind)).is_some_and(|entry| entry.is_durable)
    }

    /// Marks all entries up to and including the extent at `lsn` as durable.
    pub(crate) fn durable(&mut self, lsn: Lsn) {
        for entry in self.next.iter_mut().take_while(|entry| entry.lsn <= lsn) {
            entry.is_durable = true;
        }
    }

    /// Assigns `lsn` to the entries in the open extent.
    pub(crate) fn placed(&mut self, lsn: Lsn) {
        for entry in self.next.iter_mut().rev().take_while(|entry| entry.lsn == UNPLACED) {
            entry.lsn = lsn;
        }
    }

    /// Retains the location of an entry that is being applied, for lagging followers.
    pub(crate) fn keep(&mut self, entry: &LogEntry, entries_max: usize) {
        let LogEntry { index, term, descriptor, lsn, submitted_us, .. } = *entry;
        self.kept.push(index, Written { term, descriptor, lsn, within: entry.spans.hull(), submitted_us }, entries_max);
    }

    /// Discards the retained entries unless they end with the last applied entry, given by index and term. After a
    /// snapshot they may end earlier, or with a different entry at the same index.
    pub(crate) fn keep_up_to(&mut self, applied: (u64, u64)) {
        if self.kept.heads().next_back().is_some_and(|last| (last.index, last.term) != applied) {
            self.kept = Kept::default();
        }
    }

    /// Returns the headers of the retained entries, in order.
    pub(crate) fn kept(&self) -> impl Iterator<Item = EntryHead> + '_ {
        self.kept.heads()
    }

    /// Returns an entry's extent and the spans that contain its frames, possibly among other frames. Returns `None` if
    /// the entry is no longer retained or not yet sealed.
    pub(crate) fn place(&self, head: &EntryHead) -> Option<(Lsn, Cow<'_, Spans>)> {
        let behind = |first: u64| usize::try_from(head.index.checked_sub(first)?).ok();
        let next = || self.next.get(behind(self.next.front()?.index)?).filter(|entry| entry.head() == *head);
        let kept = || self.kept.get(head).map(|kept| (kept.lsn, Cow::Owned(Spans(smallvec![kept.within.clone()]))));
        let (lsn, spans) = next().map(|entry| (entry.lsn, Cow::Borrowed(&entry.spans))).or_else(kept)?;
        (lsn != UNPLACED).then_some((lsn, spans))
    }

    /// Returns the time at which the entry with this index, or the first known entry after it, was submitted to the
    /// disk.
    pub(crate) fn submitted_us(&self, index: u64) -> Option<u64> {
        let behind = |first: u64| usize::try_from(index.saturating_sub(first)).ok();
        let kept = self.kept.first_from(index).map(|kept| kept.submitted_us);
        kept.or_else(|| Some(self.next.get(behind(self.next.front()?.index)?)?.submitted_us))
    }

    /// Returns the extent of the applied entry with this index, or else of the next entry that has been written.
    pub(crate) fn lsn_from(&self, index: u64) -> Option<Lsn> {
        self.kept.first_from(index).map(|kept| kept.lsn).or_else(|| self.first_lsn()).filter(|lsn| *lsn != UNPLACED)
    }

    /// Returns the oldest extent with an unapplied entry.
    pub(crate) fn first_lsn(&self) -> Option<Lsn> {
        self.next.front().map(|entry| entry.lsn)
    }

    /// Checks the invariants. The log may end before `last`, because a new leader's entry is not written until the
    /// first segment is ready.
    fn check(&self, applied: u64, last: u64) {
        assert!(
            (applied + 1..).zip(&self.next).all(|(index, entry)| entry.index == index),
            "unapplied entries must directly follow the applied index"
        );
        assert!(self.next.back().is_none_or(|entry| entry.index <= last), "the log must contain only proposed entries");
    }
}

impl LogEntry {
    /// Returns the header that Raft keeps for this entry.
    pub(crate) const fn head(&self) -> EntryHead {
        EntryHead { term: self.term, index: self.index, descriptor: self.descriptor }
    }
}

impl Group {
    /// Creates an empty group with the given replica.
    pub(crate) fn new(id: GroupId, replica: Replica) -> Self {
        Self {
            id,
            replica,
            applied_index: 0,
            applied_term: 0,
            committed: 0,
            written: HardState::default(),
            agreed: Agreed::default(),
            rows_to: 0,
            basins_to: 0,
            is_partial: false,
            begins: Lsn(0),
            log: GroupLog::default(),
            overwritten_to: Lsn(0),
            dead: None,
            undead: None,
            lead: None,
            told_leader: (None, 0),
            awaited: BTreeMap::new(),
        }
    }

    /// Replaces the group's Raft replica.
    pub(crate) fn go_on_with(&mut self, mut replica: Replica) {
        if self.id == GroupId::METADATA {
            // A basin must be usable through every node once its creation is acknowledged.
            replica.tell_commits_at_once();
        }
        self.replica = replica;
    }

    /// Returns the index of the last entry that a stream's row reflects.
    pub(crate) fn age_of(&self, stream: &Stream) -> u64 {
        stream.as_of.max(self.applied_index)
    }

    /// Returns true if the state is exactly that at the applied index, with nothing newer from a fuzzy checkpoint or
    /// snapshot.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_partial && self.rows_to.max(self.basins_to) <= self.applied_index
    }

    /// Returns the index of the last entry that the basins and access tokens reflect.
    pub(crate) fn basins_age(&self) -> u64 {
        self.basins_to.max(self.applied_index)
    }

    /// Allocates a chunk ID. Returns `None` unless this replica leads.
    pub(crate) fn name_chunk(&mut self) -> Option<ChunkId> {
        self.name_chunks(1)
    }

    /// Allocates `count` consecutive chunk IDs and returns the first.
    pub(crate) fn name_chunks(&mut self, count: u32) -> Option<ChunkId> {
        let lead = self.lead.as_mut()?;
        let number = lead.chunks_count + 1;
        lead.chunks_count += count;
        Some(ChunkId { term: self.replica.term(), number })
    }

    /// Returns the index of the entry that will cover the currently staged operations.
    pub(crate) fn next_index(&self) -> u64 {
        self.replica.last_index() + 1
    }

    /// Returns the name of a stream, even if the entry that creates it is not applied yet.
    pub(crate) fn name_of(&self, id: StreamId) -> Option<&StreamName> {
        let created = |op| match op {
            &Staged::Control(ControlOp::CreateStream { id: created, ref name, .. }, _) if created == id => Some(name),
            Staged::Batch(..) | Staged::Control(..) => None,
        };
        let agreed = self.agreed.catalog.get(id).map(|stream| &stream.name);
        agreed.or_else(|| self.log.iter().flat_map(|entry| &entry.ops).find_map(created))
    }

    /// Returns the index and term of the last entry, applied or not.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.log.last().unwrap_or((self.applied_index, self.applied_term))
    }

    /// Removes and returns the entries from `index` on, which conflict with a new leader's entry at `lsn`.
    pub(crate) fn overwrite(&mut self, index: u64, lsn: Lsn) -> VecDeque<LogEntry> {
        assert!(self.lead.is_none(), "a leader never overwrites its own log");
        assert!(index > self.applied_index, "applied entries must not be overwritten");
        self.overwritten_to = lsn;
        let stays = self.log.next.partition_point(|entry| entry.index < index);
        let dead = self.log.next.split_off(stays);
        for entry in &dead {
            let (first, last) = self.dead.unwrap_or((entry.lsn, entry.lsn));
            self.dead = Some((first.min(entry.lsn), last.max(entry.lsn)));
        }
        if let Some(first) = dead.front() {
            self.undead = Some((index, self.undead_from().map_or(first.lsn, |lsn| lsn.min(first.lsn))));
        }
        dead
    }

    /// Returns the first extent with an overwritten entry that a crash could bring back.
    fn undead_from(&self) -> Option<Lsn> {
        let (index, lsn) = self.undead?;
        (self.applied_index < index && !self.log.is_durable(index)).then_some(lsn)
    }

    /// Returns the extent before which every entry is applied or never will be.
    pub(crate) fn settled_to(&self) -> Option<Lsn> {
        self.log.first_lsn().into_iter().chain(self.undead_from()).min()
    }

    /// Assigns `lsn` to the entries in the open extent.
    pub(crate) fn placed(&mut self, lsn: Lsn) {
        self.log.placed(lsn);
        let place = |at: Lsn| if at == UNPLACED { lsn } else { at };
        self.dead = self.dead.map(|(first, last)| (place(first), place(last)));
        self.undead = self.undead.map(|(index, first)| (index, place(first)));
    }

    /// Returns true if this hard state must be written with the current extent. The commit index alone may be written
    /// lazily.
    pub(crate) const fn must_write(&self, promises: HardState) -> bool {
        let HardState { term, vote, commit } = self.written;
        promises.term != term || promises.vote != vote || promises.commit >= commit + COMMITS_TOLD_AT_ONCE
    }

    /// Returns the hard state with the applied index as its commit index, if the log has an older one.
    pub(crate) fn applied_promises(&self) -> Option<HardState> {
        let is_news = self.written.commit < self.applied_index;
        is_news.then(|| HardState { commit: self.applied_index, ..self.replica.hard_state() })
    }

    /// Advances the applied index.
    pub(crate) fn advance(&mut self, index: u64, term: u64) {
        assert_eq!(index, self.applied_index + 1, "entries must be applied consecutively");
        assert!(term >= self.applied_term, "terms must not decrease");
        (self.applied_index, self.applied_term) = (index, term);
    }

    /// Campaigns in a group with a single voter, which wins immediately and starts with fresh leader state.
    pub(crate) fn stand(&mut self, now_us: u64) {
        assert!(!self.replica.is_leader(), "a leader must not campaign");
        self.replica.stand();
        assert!(self.replica.is_leader(), "a group of one elects itself");
        self.lead = Some(Lead::new(&self.agreed, self.applied_index, now_us));
    }

    /// Returns the leader state.
    ///
    /// # Panics
    /// Panics if this replica does not lead.
    pub(crate) const fn lead(&mut self) -> &mut Lead {
        self.lead.as_mut().expect("only a leader has pending state")
    }

    /// Returns the pending state and the applied state.
    ///
    /// # Panics
    /// Panics if this replica does not lead.
    pub(crate) const fn faces(&mut self) -> (&mut Ahead, &Agreed) {
        (&mut self.lead.as_mut().expect("only a leader has pending state").ahead, &self.agreed)
    }

    /// Returns a stream including its pending changes, or `None` if it does not exist or its basin is deleted.
    pub(crate) fn view(&self, id: StreamId) -> Option<View<'_>> {
        let catalog = &self.agreed.catalog;
        let view = match &self.lead {
            Some(lead) => lead.ahead.streams.view(catalog, id),
            None => catalog.get(id).map(View::settled),
        };
        view.filter(|view| !catalog.is_leaving(view.agreed.basin))
    }

    /// Finds a stream by name, including one whose creation is pending.
    pub(crate) fn find(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        let promised = || self.lead.as_ref()?.ahead.streams.named(basin, name);
        self.agreed.catalog.find(basin, name).or_else(promised)
    }

    /// Returns a basin including its pending changes, and the index of the entry that a reply about it must wait for.
    pub(crate) fn basin(&self, name: &BasinName) -> Option<(&Basin, u64)> {
        match &self.lead {
            Some(lead) => lead.ahead.basins.get(&self.agreed.metadata, name),
            None => self.agreed.metadata.get(name).map(|basin| (basin, 0)),
        }
    }

    /// Sends `reply` once the entry with this index is applied.
    pub(crate) fn reply_after(&mut self, index: u64, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if index <= self.applied_index {
            effects.reply(to, reply);
        } else {
            assert!(index <= self.next_index(), "a reply cannot depend on an entry that is not staged");
            self.lead().held.entry(index).or_default().push((to, reply));
        }
    }

    /// Checks the group's invariants. This scans all state, so it is meant for tests and the simulator.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub(crate) fn check(&self) {
        self.agreed.catalog.check();
        self.agreed.metadata.check();
        self.agreed.tokens.check();
        assert!(self.agreed.metadata.is_empty() || self.id == GroupId::METADATA, "group 0 alone has basins");
        self.log.check(self.applied_index, self.replica.last_index());
        assert!(self.log.is_empty() || !self.is_partial, "an incomplete group must have no unapplied entries");
        assert!(self.lead.is_none() || self.replica.is_leader(), "only a leader has pending state");
        let Some(lead) = &self.lead else { return };
        let (applied, last) = (self.applied_index, self.next_index());
        lead.ahead.streams.check(&self.agreed.catalog, applied, last);
        lead.ahead.basins.check(&self.agreed.metadata, applied, last);
        lead.ahead.tokens.check(&self.agreed.tokens, applied, last);
        assert!(lead.held.keys().all(|index| *index > applied && *index <= last), "held replies must wait for pending entries");
    }

    /// Creates the leader state once this replica leads and has applied an entry of its own term, and with it all
    /// earlier entries. Removes and returns the leader state when the replica no longer leads.
    pub(crate) fn settle_role(&mut self, now_us: u64) -> Option<Lead> {
        let leads = self.replica.is_leader() && !self.is_partial && self.applied_term == self.replica.term();
        if leads && self.lead.is_none() {
            let now_us = planted!(now_us, LeaseEndsWithLeader => 0);
            self.lead = Some(Lead::new(&self.agreed, self.applied_index, now_us));
        }
        self.lead.take_if(|_| !leads)
    }

    /// Times out requests that wait for an entry, so that none waits forever on a replica that is far behind.
    pub(crate) fn give_up_awaited(&mut self, now_us: u64, effects: &mut Effects) {
        self.awaited.retain(|_, askers| {
            let late = askers.extract_if(.., |(_, until_us)| *until_us <= now_us);
            late.for_each(|(to, _)| effects.reply(to, not_leading()));
            !askers.is_empty()
        });
    }

    /// Sends the replies whose entries are now applied. Returns the number of held replies sent.
    pub(crate) fn answer(&mut self, effects: &mut Effects) -> u64 {
        let mut answers_count = 0;
        let up_to = self.applied_index + u64::from(Mutation::AnswersOneExtentEarly.is_on());
        while let Some(awaited) = self.awaited.first_entry().filter(|awaited| *awaited.key() <= self.applied_index) {
            awaited.remove().into_iter().for_each(|(to, _)| effects.reply(to, Reply::Done));
        }
        let Some(lead) = &mut self.lead else { return 0 };
        while let Some(held) = lead.held.first_entry().filter(|held| *held.key() <= up_to) {
            for (to, reply) in held.remove() {
                answers_count += 1;
                if Mutation::ReplyTwice.is_on() {
                    effects.reply(to, reply.clone());
                }
                effects.reply(to, reply);
            }
        }
        answers_count
    }
}

/// The placeholder LSN of entries in the open extent.
pub(crate) const UNPLACED: Lsn = Lsn(u64::MAX);
/// The maximum lag of the written commit index. It bounds the entries that recovery holds back as possibly uncommitted.
const COMMITS_TOLD_AT_ONCE: u64 = 64;
