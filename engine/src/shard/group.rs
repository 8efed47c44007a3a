//! One consensus group on this shard: a replicated state machine (`agreed`) that only entries change which are applied; who
//! orders them; what is not applied yet; and, while this replica leads, what it has promised itself (`lead`). Dropping that
//! is the rollback: there is no other.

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

/// One consensus group and the streams it orders.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    /// Who leads, and what is committed.
    pub(crate) replica: Replica,
    /// The last entry that was applied, and its term.
    pub(crate) applied_index: u64,
    pub(crate) applied_term: u64,
    /// Entries up to here are committed, whether they are durable here or not.
    pub(crate) committed: u64,
    /// The promises as the log has them.
    pub(crate) written: HardState,
    pub(crate) agreed: Agreed,
    /// Rows of streams may have what entries up to this one have done, though not all of them be applied: see [`Group::wants`].
    pub(crate) rows_to: u64,
    /// So have all basins and access tokens.
    pub(crate) basins_to: u64,
    /// Some streams lack records of what their rows say, which are being copied: nothing is applied, and nobody leads.
    pub(crate) is_partial: bool,
    /// What extents before this place have of it counts for nothing, since another replica was copied.
    pub(crate) begins: Lsn,
    /// What is not applied yet.
    pub(crate) log: GroupLog,
    /// Frames before this place may be dead: another leader's entries took the place of theirs. No index entry that begins
    /// before it takes a frame from behind it, since all that lies in the span of an entry is served.
    pub(crate) overwritten_to: Lsn,
    /// The first and the last extent with entries that never were. Recovery that met the later ones alone would miss those before them.
    pub(crate) dead: Option<(Lsn, Lsn)>,
    /// Of those, what a crash could bring back: another entry has the place of the one with this index, and may not be durable yet. With
    /// the first of their extents.
    pub(crate) undead: Option<(u64, Lsn)>,
    /// Only while it leads.
    pub(crate) lead: Option<Lead>,
    /// Who leads, and in which term, as fronts were told.
    pub(crate) told_leader: (Option<ReplicaId>, u64),
    /// Who waits until an entry is applied here, by the entry, and until when.
    pub(crate) awaited: BTreeMap<u64, Vec<(ReplyTo, u64)>>,
}

/// What all replicas of a group agree on. Changed by the entries of the group, in their order, and by the same code whether
/// they have just been written or come from the log of an earlier process.
#[derive(Debug, Default)]
pub(crate) struct Agreed {
    pub(crate) catalog: Catalog,
    /// Empty except in group 0.
    pub(crate) metadata: Metadata,
    /// Empty except in group 0.
    pub(crate) tokens: Tokens,
    pub(crate) tiered: Tiered,
}

/// What the leader of a group knows beside that, and nobody else has to.
#[derive(Debug)]
pub(crate) struct Lead {
    /// What will be agreed on once all that is staged is applied.
    pub(crate) ahead: Ahead,
    /// Answers that wait until the state they were judged against is durable, by the entry that makes it so.
    pub(crate) held: BTreeMap<u64, Vec<(ReplyTo, Reply)>>,
    /// When leases run out.
    pub(crate) leases: LeaseEnds,
    /// Basins whose streams are to go.
    pub(crate) drops: Drops,
    /// Sessions that have appended, where there are other replicas: none goes on over a change of the leader.
    pub(crate) sessions: BTreeSet<SessionId>,
    pub(crate) askers: Askers,
    pub(crate) told: Told,
    /// All that segments up to here have of it was stored in the tier by this leader, or before.
    pub(crate) stored_to: SegmentNo,
    /// Of this segment all up to this row is in the tier already: what comes next had failed.
    pub(crate) stored_part: Option<(SegmentNo, Key)>,
    /// Names that it gave to chunks.
    pub(crate) chunks_count: u32,
    pub(crate) seen: Seen,
}

/// What entries on their way will have changed: everything speculative, and nothing else.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    pub(crate) streams: StreamsAhead,
    pub(crate) basins: BasinsAhead,
    pub(crate) tokens: TokensAhead,
}

impl Lead {
    /// Begins to lead: nothing is promised, leases run anew, and what another has begun is done again.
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

/// When something may be told: once this entry of this group is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// The position of the group.
    pub(crate) group: usize,
    pub(crate) index: u64,
}

impl Ticket {
    /// It depends on nothing that is on its way.
    pub(crate) const AT_ONCE: Self = Self { group: 0, index: 0 };
}

/// The entries of a group that are not applied yet; and where some before them lie, which other replicas may lack.
///
/// Invariant: they are dense, and the first that is not applied is the one behind the last that was.
#[derive(Debug, Default)]
pub(crate) struct GroupLog {
    kept: Kept,
    next: VecDeque<LogEntry>,
}

/// The frames that an entry covers: pieces of its extent, in order.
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

    /// From the first to the last, with all between.
    fn hull(&self) -> Range<u32> {
        self.0.first().zip(self.0.last()).map_or(0..0, |(first, last)| first.start..last.end)
    }
}

/// An entry, with what it does.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) descriptor: Option<Descriptor>,
    /// The extent that it lies in; [`UNPLACED`] before that is sealed.
    pub(crate) lsn: Lsn,
    /// Where in it.
    pub(crate) spans: Spans,
    /// That is durable here.
    pub(crate) is_durable: bool,
    /// When that was handed to the device.
    pub(crate) submitted_us: u64,
    pub(crate) ops: Vec<Staged>,
}

impl GroupLog {
    /// Adds an entry that has its place in the log now.
    pub(crate) fn push(&mut self, entry: LogEntry) {
        assert!(
            self.last().is_none_or(|(index, term)| entry.index == index + 1 && entry.term >= term),
            "entries are dense, and terms never fall"
        );
        self.next.push_back(entry);
    }

    /// Takes out the next entry if it is committed, and durable here.
    pub(crate) fn take_up_to(&mut self, commit: u64) -> Option<LogEntry> {
        self.next.front().filter(|entry| entry.index <= commit && entry.is_durable)?;
        self.next.pop_front()
    }

    /// The next entries as far as they are committed.
    pub(crate) fn committed_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.next.iter_mut().take_while(move |entry| entry.index <= commit)
    }

    /// Those behind them.
    pub(crate) fn undecided_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.next.iter_mut().skip_while(move |entry| entry.index <= commit)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.next.is_empty()
    }

    /// Index and term of the last entry.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        self.next.back().map(|last| (last.index, last.term))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LogEntry> {
        self.next.iter()
    }

    /// Whether the entry with this index is there, and durable.
    fn is_durable(&self, index: u64) -> bool {
        let first = self.next.front().map_or(u64::MAX, |first| first.index);
        let behind = index.checked_sub(first).and_then(|behind| usize::try_from(behind).ok());
        behind.and_then(|behind| self.next.get(behind)).is_some_and(|entry| entry.is_durable)
    }

    /// Everything up to the end of the extent at `lsn` is durable.
    pub(crate) fn durable(&mut self, lsn: Lsn) {
        for entry in self.next.iter_mut().take_while(|entry| entry.lsn <= lsn) {
            entry.is_durable = true;
        }
    }

    /// The open extent, with the last entries in it, goes to `lsn`.
    pub(crate) fn placed(&mut self, lsn: Lsn) {
        for entry in self.next.iter_mut().rev().take_while(|entry| entry.lsn == UNPLACED) {
            entry.lsn = lsn;
        }
    }

    /// Keeps in mind where an entry lies that is applied now, for replicas that are behind.
    pub(crate) fn keep(&mut self, entry: &LogEntry, entries_max: usize) {
        let LogEntry { index, term, descriptor, lsn, submitted_us, .. } = *entry;
        self.kept.push(index, Written { term, descriptor, lsn, within: entry.spans.hull(), submitted_us }, entries_max);
    }

    /// Keeps only what ends with the last entry that was applied, by index and term. What lies between was copied, not applied; and the log may have
    /// another entry with that index, which a copy has taken the place of.
    pub(crate) fn keep_up_to(&mut self, applied: (u64, u64)) {
        if self.kept.heads().next_back().is_some_and(|last| (last.index, last.term) != applied) {
            self.kept = Kept::default();
        }
    }

    /// What is kept of entries that are applied, in order.
    pub(crate) fn kept(&self) -> impl Iterator<Item = EntryHead> + '_ {
        self.kept.heads()
    }

    /// The extent of this entry, and where in it its frames are, perhaps among others; `None` when it is not known any more, or not written yet.
    pub(crate) fn place(&self, head: &EntryHead) -> Option<(Lsn, Cow<'_, Spans>)> {
        let behind = |first: u64| usize::try_from(head.index.checked_sub(first)?).ok();
        let next = || self.next.get(behind(self.next.front()?.index)?).filter(|entry| entry.head() == *head);
        let kept = || self.kept.get(head).map(|kept| (kept.lsn, Cow::Owned(Spans(smallvec![kept.within.clone()]))));
        let (lsn, spans) = next().map(|entry| (entry.lsn, Cow::Borrowed(&entry.spans))).or_else(kept)?;
        (lsn != UNPLACED).then_some((lsn, spans))
    }

    /// When the entry with this index was handed to the device, or the first behind it that is known here.
    pub(crate) fn submitted_us(&self, index: u64) -> Option<u64> {
        let behind = |first: u64| usize::try_from(index.saturating_sub(first)).ok();
        let kept = self.kept.first_from(index).map(|kept| kept.submitted_us);
        kept.or_else(|| Some(self.next.get(behind(self.next.front()?.index)?)?.submitted_us))
    }

    /// Returns the extent of the applied entry with this index, or else of the next entry that has been written.
    pub(crate) fn lsn_from(&self, index: u64) -> Option<Lsn> {
        self.kept.first_from(index).map(|kept| kept.lsn).or_else(|| self.first_lsn()).filter(|lsn| *lsn != UNPLACED)
    }

    /// The oldest extent with an entry that is not applied.
    pub(crate) fn first_lsn(&self) -> Option<Lsn> {
        self.next.front().map(|entry| entry.lsn)
    }

    /// The entry of a new leader has no place before the first segment is ready.
    fn check(&self, applied: u64, last: u64) {
        assert!(
            (applied + 1..).zip(&self.next).all(|(index, entry)| entry.index == index),
            "what is not applied is here"
        );
        assert!(self.next.back().is_none_or(|entry| entry.index <= last), "nothing is here that was not proposed");
    }
}

impl LogEntry {
    /// What its consensus knows of it.
    pub(crate) const fn head(&self) -> EntryHead {
        EntryHead { term: self.term, index: self.index, descriptor: self.descriptor }
    }
}

impl Group {
    /// A group that nothing is known of, whose consensus goes on from here.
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

    /// Its consensus goes on with this replica.
    pub(crate) fn go_on_with(&mut self, mut replica: Replica) {
        if self.id == GroupId::METADATA {
            // A basin can be used through every node once its creation is answered.
            replica.tell_commits_at_once();
        }
        self.replica = replica;
    }

    /// Up to which entry a stream's row is current.
    pub(crate) fn age_of(&self, stream: &Stream) -> u64 {
        stream.as_of.max(self.applied_index)
    }

    /// Whether all of it is as the last entry left it that was applied, and nothing newer.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_partial && self.rows_to.max(self.basins_to) <= self.applied_index
    }

    /// Up to which entry basins and access tokens are.
    pub(crate) fn basins_age(&self) -> u64 {
        self.basins_to.max(self.applied_index)
    }

    /// Names a chunk, while it leads.
    pub(crate) fn name_chunk(&mut self) -> Option<ChunkId> {
        self.name_chunks(1)
    }

    /// The first of so many, one behind the other.
    pub(crate) fn name_chunks(&mut self, count: u32) -> Option<ChunkId> {
        let lead = self.lead.as_mut()?;
        let number = lead.chunks_count + 1;
        lead.chunks_count += count;
        Some(ChunkId { term: self.replica.term(), number })
    }

    /// The index of the entry that covers what is staged now.
    pub(crate) fn next_index(&self) -> u64 {
        self.replica.last_index() + 1
    }

    /// The name of a stream, though the entry that creates it be not applied.
    pub(crate) fn name_of(&self, id: StreamId) -> Option<&StreamName> {
        let created = |op| match op {
            &Staged::Control(ControlOp::CreateStream { id: created, ref name, .. }, _) if created == id => Some(name),
            Staged::Batch(..) | Staged::Control(..) => None,
        };
        let agreed = self.agreed.catalog.get(id).map(|stream| &stream.name);
        agreed.or_else(|| self.log.iter().flat_map(|entry| &entry.ops).find_map(created))
    }

    /// Index and term of the last entry, whether it is applied or not.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.log.last().unwrap_or((self.applied_index, self.applied_term))
    }

    /// Another leader's entry, at `lsn`, takes the place of the one with this index: that and all behind it never was. Returns them.
    pub(crate) fn overwrite(&mut self, index: u64, lsn: Lsn) -> VecDeque<LogEntry> {
        assert!(self.lead.is_none(), "a leader never overwrites its own log");
        assert!(index > self.applied_index, "what is committed stays");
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

    /// The first extent with something that never was, and that a crash could bring back.
    fn undead_from(&self) -> Option<Lsn> {
        let (index, lsn) = self.undead?;
        (self.applied_index < index && !self.log.is_durable(index)).then_some(lsn)
    }

    /// Everything before this extent is applied, or never will be.
    pub(crate) fn settled_to(&self) -> Option<Lsn> {
        self.log.first_lsn().into_iter().chain(self.undead_from()).min()
    }

    /// The open extent, with the last entries in it, goes to `lsn`.
    pub(crate) fn placed(&mut self, lsn: Lsn) {
        self.log.placed(lsn);
        let place = |at: Lsn| if at == UNPLACED { lsn } else { at };
        self.dead = self.dead.map(|(first, last)| (place(first), place(last)));
        self.undead = self.undead.map(|(index, first)| (index, place(first)));
    }

    /// Whether these promises have to be in the log with what is written now. How far the group is committed may be told later.
    pub(crate) const fn must_write(&self, promises: HardState) -> bool {
        let HardState { term, vote, commit } = self.written;
        promises.term != term || promises.vote != vote || promises.commit >= commit + COMMITS_TOLD_AT_ONCE
    }

    /// The promises with the last entry that is applied, if the log does not have them.
    pub(crate) fn applied_promises(&self) -> Option<HardState> {
        let is_news = self.written.commit < self.applied_index;
        is_news.then(|| HardState { commit: self.applied_index, ..self.replica.hard_state() })
    }

    /// Notes that an entry is applied.
    pub(crate) fn advance(&mut self, index: u64, term: u64) {
        assert_eq!(index, self.applied_index + 1, "entries are applied densely");
        assert!(term >= self.applied_term, "terms never fall");
        (self.applied_index, self.applied_term) = (index, term);
    }

    /// Stands for election. The only voter has won when this returns. What it promised when it led before is gone.
    pub(crate) fn stand(&mut self, now_us: u64) {
        assert!(!self.replica.is_leader(), "who leads does not stand");
        self.replica.stand();
        assert!(self.replica.is_leader(), "a group of one elects itself");
        self.lead = Some(Lead::new(&self.agreed, self.applied_index, now_us));
    }

    /// What it has promised.
    ///
    /// # Panics
    /// When it does not lead.
    pub(crate) const fn lead(&mut self) -> &mut Lead {
        self.lead.as_mut().expect("only a leader promises")
    }

    /// What it has promised, and what is agreed on.
    ///
    /// # Panics
    /// When it does not lead.
    pub(crate) const fn faces(&mut self) -> (&mut Ahead, &Agreed) {
        (&mut self.lead.as_mut().expect("only a leader promises").ahead, &self.agreed)
    }

    /// A stream, with what is on its way; `None` when its basin is gone.
    pub(crate) fn view(&self, id: StreamId) -> Option<View<'_>> {
        let catalog = &self.agreed.catalog;
        let view = match &self.lead {
            Some(lead) => lead.ahead.streams.view(catalog, id),
            None => catalog.get(id).map(View::settled),
        };
        view.filter(|view| !catalog.is_leaving(view.agreed.basin))
    }

    /// The stream of this name, though it be on its way.
    pub(crate) fn find(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        let promised = || self.lead.as_ref()?.ahead.streams.named(basin, name);
        self.agreed.catalog.find(basin, name).or_else(promised)
    }

    /// A basin, with what is on its way, and the entry after which that may be told.
    pub(crate) fn basin(&self, name: &BasinName) -> Option<(&Basin, u64)> {
        match &self.lead {
            Some(lead) => lead.ahead.basins.get(&self.agreed.metadata, name),
            None => self.agreed.metadata.get(name).map(|basin| (basin, 0)),
        }
    }

    /// Answers once the entry of this index is applied.
    pub(crate) fn reply_after(&mut self, index: u64, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if index <= self.applied_index {
            effects.reply(to, reply);
        } else {
            assert!(index <= self.next_index(), "nothing is known of what is not staged");
            self.lead().held.entry(index).or_default().push((to, reply));
        }
    }

    /// Proves what must hold of it. For tests and the simulator: it looks at everything.
    ///
    /// # Panics
    /// When something does not hold.
    pub(crate) fn check(&self) {
        self.agreed.catalog.check();
        self.agreed.metadata.check();
        self.agreed.tokens.check();
        assert!(self.agreed.metadata.is_empty() || self.id == GroupId::METADATA, "group 0 alone has basins");
        self.log.check(self.applied_index, self.replica.last_index());
        assert!(self.log.is_empty() || !self.is_partial, "nothing is applied to what is partly there");
        assert!(self.lead.is_none() || self.replica.is_leader(), "only a leader promises");
        let Some(lead) = &self.lead else { return };
        let (applied, last) = (self.applied_index, self.next_index());
        lead.ahead.streams.check(&self.agreed.catalog, applied, last);
        lead.ahead.basins.check(&self.agreed.metadata, applied, last);
        lead.ahead.tokens.check(&self.agreed.tokens, applied, last);
        assert!(lead.held.keys().all(|index| *index > applied && *index <= last), "what is held is on its way");
    }

    /// Begins to promise once everything that it found is applied, an entry of its own term among it; and ends when another leads.
    /// Returns what it had promised.
    pub(crate) fn settle_role(&mut self, now_us: u64) -> Option<Lead> {
        let leads = self.replica.is_leader() && !self.is_partial && self.applied_term == self.replica.term();
        if leads && self.lead.is_none() {
            let now_us = planted!(now_us, LeaseEndsWithLeader => 0);
            self.lead = Some(Lead::new(&self.agreed, self.applied_index, now_us));
        }
        self.lead.take_if(|_| !leads)
    }

    /// Nobody waits for ever for a replica that is far behind.
    pub(crate) fn give_up_awaited(&mut self, now_us: u64, effects: &mut Effects) {
        self.awaited.retain(|_, askers| {
            let late = askers.extract_if(.., |(_, until_us)| *until_us <= now_us);
            late.for_each(|(to, _)| effects.reply(to, not_leading()));
            !askers.is_empty()
        });
    }

    /// Sends the answers that waited for what is applied by now; returns how many.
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

/// The place of entries in the open extent.
pub(crate) const UNPLACED: Lsn = Lsn(u64::MAX);
/// Recovery holds back no more entries for want of a word that they are committed.
const COMMITS_TOLD_AT_ONCE: u64 = 64;
