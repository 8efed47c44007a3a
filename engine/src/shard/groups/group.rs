//! The state of one Raft group on this shard.
//!
//! A group consists of its replicated state machine ([`AppliedState`]), its Raft replica and its unapplied entries.
//! Only applying an entry changes the state machine. While this replica leads, it also has a [`LeaderState`] with the
//! speculative effects of pending entries. Dropping that state is the only rollback.
//!
//! Each stream's index and the usage totals are local to a replica, so index maintenance also changes them.

mod follower_reads;
mod relocation;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::planted_bugs::planted;
use model::{BasinId, BasinName, GroupId, NodeId, StreamId, StreamName, Unavailable};
use replication::{Descriptor, EntryHeader, HardState, RecoveredRaftState, Replica};
use tiering::{Chunk, ChunkId};

use crate::event::{Effects, Reply, ReplyTo, SessionId};
use crate::format::lineage::Lineage;
use crate::idempotency::pending::PendingKeys;
use crate::idempotency::table::KeyTable;
use crate::keyed_rows::KeyedRows;
use crate::log::{Lsn, SegmentNo};
use crate::metadata::basin_deletion::BasinDeletions;
use crate::metadata::pending::{PendingBasins, PendingTokens};
use crate::metadata::tokens::AccessTokens;
use crate::metadata::{Basin, Metadata};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::arrivals::SegmentArrivals;
use crate::shard::groups::client_locality::ClientLocality;
use crate::shard::groups::coordinator_host::CoordinatorHost;
use crate::shard::groups::early_ack::EarlyAcks;
use crate::shard::groups::group::follower_reads::FollowerReads;
use crate::shard::groups::group::relocation::EntryCopy;
use crate::shard::groups::lineage_work::LineageWork;
use crate::shard::groups::passes::Passes;
use crate::shard::groups::pending_consumers::PendingConsumers;
use crate::shard::groups::producer_gaps::ProducerGaps;
use crate::shard::groups::retained_entries::{RetainedEntries, RetainedEntry};
use crate::shard::groups::sizes::GroupSizes;
use crate::shard::groups::tiered::TieredState;
use crate::shard::groups::uploads::UploadProgress;
use crate::shard::log::stage::{Spans, StagedOp};
use crate::stream::lease::LeaseDeadlines;
use crate::stream::op::ControlOp;
use crate::stream::pending::{PendingStreams, StreamView};
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// One Raft group and the streams that it orders.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) slot: GroupSlot,
    /// The Raft replica, which determines the leader and the commit index.
    pub(crate) replica: Replica,
    /// The index of the last applied entry. `applied_term` is its term.
    pub(crate) applied_index: u64,
    pub(crate) applied_term: u64,
    /// The commit index. Committed entries may not be durable locally yet.
    pub(crate) committed: u64,
    /// The hard state last written to the log.
    pub(crate) written_hard_state: HardState,
    pub(crate) applied: AppliedState,
    /// Stream rows, and the gaps from a snapshot, may reflect entries up to this index, even if those are not all
    /// applied. See [`Group::should_apply`].
    pub(crate) rows_as_of: u64,
    /// All basins and access tokens reflect the entries up to this index.
    pub(crate) basins_as_of: u64,
    /// True while a snapshot install is incomplete and some streams lack records. The replica then applies nothing and
    /// cannot lead.
    pub(crate) is_partial: bool,
    /// True from a command that creates, removes or forces the replica until that is durable. The replica is silent.
    pub(crate) is_paused: bool,
    /// The group's frames before this LSN, and its index rows in earlier segments, are those of a removed replica.
    pub(crate) created_at: Lsn,
    /// The group's entries in extents before this LSN are obsolete: a snapshot or a relocation has replaced them.
    pub(crate) log_start: Lsn,
    /// The entries that are not applied yet.
    pub(crate) log: GroupLog,
    /// Frames before this LSN may belong to overwritten entries. An index entry that starts before it must not be
    /// extended past it, because every frame in an index entry's span is served.
    pub(crate) overwritten_to: Lsn,
    /// The first and last extent with overwritten entries. Replay must not start between them, or it would see later
    /// overwritten entries without their predecessors.
    pub(crate) overwritten_range: Option<(Lsn, Lsn)>,
    /// The overwritten entries that a crash could bring back, because the replacement of the entry at this index may
    /// not be durable yet. The LSN is that of their first extent.
    pub(crate) revivable: Option<(u64, Lsn)>,
    pub(crate) uploads: UploadProgress,
    pub(crate) arrivals: SegmentArrivals,
    pub(crate) sizes: GroupSizes,
    /// Present only while this replica is the serving leader.
    pub(crate) leader_state: Option<LeaderState>,
    /// The leader and term last published to the workers.
    pub(crate) published_leader: (Option<NodeId>, u64),
    /// Requests that wait for an entry to be applied locally, by entry index, each with its deadline.
    pub(crate) awaited: BTreeMap<u64, Vec<(ReplyTo, u64)>>,
    follower_reads: FollowerReads,
}

/// The replicated state machine of a group. Only the group's entries change it, in order, and through the same code in
/// normal operation and in recovery.
#[derive(Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) streams: StreamTable,
    /// Empty except in group 0.
    pub(crate) metadata: Metadata,
    /// Empty except in group 0.
    pub(crate) tokens: AccessTokens,
    pub(crate) tiered: TieredState,
    pub(crate) lineage: Lineage,
    pub(crate) keyed_rows: KeyedRows,
    /// The idempotency keys of all streams.
    pub(crate) keys: KeyTable,
}

/// The volatile state of a group's leader.
#[derive(Debug)]
pub(crate) struct LeaderState {
    /// The time at which this replica began to serve as the leader, in microseconds.
    pub(crate) since_us: u64,
    /// The effects of entries that are staged but not yet applied.
    pub(crate) pending: PendingState,
    /// Replies that wait until the state that they depend on is durable, by the index of the entry that makes it so.
    pub(crate) held_replies: BTreeMap<u64, Vec<(ReplyTo, Reply)>>,
    /// The expiry times of leases.
    pub(crate) leases: LeaseDeadlines,
    /// Deleted basins whose streams must be dropped.
    pub(crate) basin_deletions: BasinDeletions,
    /// In a cluster, the sessions that have appended. A session does not survive a leader change.
    pub(crate) sessions: BTreeSet<SessionId>,
    pub(crate) client_locality: ClientLocality,
    pub(crate) early_acks: EarlyAcks,
    pub(crate) producer_gaps: ProducerGaps,
    pub(crate) coordinators: CoordinatorHost,
    /// The group's data in segments up to this one has been uploaded, by this leader or an earlier one.
    pub(crate) uploaded_through: SegmentNo,
    /// The number of chunk IDs that this leader has assigned.
    pub(crate) chunks_count: u32,
    /// The applied index when this node became the leader.
    pub(crate) start_index: u64,
    pub(crate) passes: Passes,
    pub(crate) lineage: LineageWork,
    /// The earliest time for the next tick of the idempotency keys.
    pub(crate) key_tick_us: u64,
}

/// All speculative state of a group: the changes that its pending entries will make.
#[derive(Debug, Default)]
pub(crate) struct PendingState {
    pub(crate) streams: PendingStreams,
    pub(crate) basins: PendingBasins,
    pub(crate) tokens: PendingTokens,
    pub(crate) consumers: PendingConsumers,
    pub(crate) keys: PendingKeys,
}

impl LeaderState {
    /// Returns the state of a new leader. Nothing is pending, lease timers restart, and unfinished basin deletions are
    /// resumed.
    fn new(applied: &AppliedState, applied_index: u64, now_us: u64) -> Self {
        let mut basin_deletions = BasinDeletions::default();
        applied.metadata.iter().for_each(|basin| basin_deletions.add(basin));
        Self {
            since_us: now_us,
            pending: PendingState::default(),
            held_replies: BTreeMap::new(),
            leases: LeaseDeadlines::new(now_us),
            basin_deletions,
            sessions: BTreeSet::new(),
            client_locality: ClientLocality::default(),
            early_acks: EarlyAcks::default(),
            producer_gaps: ProducerGaps::default(),
            coordinators: CoordinatorHost::default(),
            uploaded_through: SegmentNo(0),
            chunks_count: 0,
            passes: Passes::default(),
            lineage: LineageWork::default(),
            start_index: applied_index,
            key_tick_us: now_us + FIRST_KEY_TICK_US,
        }
    }
}

/// The point at which a reply may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplyPoint {
    /// The reply depends on no pending entry.
    Immediate,
    /// Once this entry of this group is applied.
    Entry { slot: GroupSlot, index: u64 },
}

/// The unapplied entries of a group, and the locations of recently applied entries that other replicas may still need.
///
/// Invariant: the indexes are consecutive, and the first unapplied entry directly follows the last applied one.
#[derive(Debug, Default)]
pub(crate) struct GroupLog {
    retained: RetainedEntries,
    unapplied: VecDeque<LogEntry>,
    /// The copies that an unfinished relocation has made of the first unapplied entries.
    copies: Vec<EntryCopy>,
    /// The extent of the first original while a complete relocation is not durable yet. Until then, a crash may bring
    /// back either the originals or the copies, so nothing is applied.
    relocated_from: Option<Lsn>,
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
    /// The time at which the extent became durable locally, once it has.
    pub(crate) durable_us: Option<u64>,
    /// The time at which the extent was submitted to the disk.
    pub(crate) submitted_us: u64,
    pub(crate) ops: Vec<StagedOp>,
}

impl GroupLog {
    /// Appends an entry that has been written to the open extent.
    pub(crate) fn push(&mut self, entry: LogEntry) {
        assert!(
            self.last().is_none_or(|(index, term)| entry.index == index + 1 && entry.term >= term),
            "entry indexes must be consecutive and terms must not decrease"
        );
        self.unapplied.push_back(entry);
    }

    /// Removes and returns the next entry if it is committed and locally durable.
    pub(crate) fn pop_committed(&mut self, commit: u64) -> Option<LogEntry> {
        self.unapplied.front().filter(|entry| entry.index <= commit && entry.is_durable() && !self.is_relocating())?;
        self.copies.clear();
        self.unapplied.pop_front()
    }

    /// Returns the unapplied entries that are committed.
    pub(crate) fn committed_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.unapplied.iter_mut().take_while(move |entry| entry.index <= commit)
    }

    /// Returns the entries that are not committed.
    pub(crate) fn uncommitted_mut(&mut self, commit: u64) -> impl Iterator<Item = &mut LogEntry> {
        self.unapplied.iter_mut().skip_while(move |entry| entry.index <= commit)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unapplied.is_empty()
    }

    /// Returns the index and term of the last entry.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        self.unapplied.back().map(|last| (last.index, last.term))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LogEntry> {
        self.unapplied.iter()
    }

    /// Detaches and returns the requesters that wait for the unapplied entries.
    pub(crate) fn take_requesters(&mut self) -> impl Iterator<Item = ReplyTo> {
        self.unapplied.iter_mut().flat_map(|entry| &mut entry.ops).filter_map(StagedOp::take_requester)
    }

    /// Returns true if the entry with this index is present and durable.
    pub(super) fn is_durable(&self, index: u64) -> bool {
        let first = self.unapplied.front().map_or(u64::MAX, |first| first.index);
        let offset = index.checked_sub(first).and_then(|offset| usize::try_from(offset).ok());
        offset.and_then(|offset| self.unapplied.get(offset)).is_some_and(LogEntry::is_durable)
    }

    /// Marks all entries up to and including the extent at `lsn` as durable.
    fn mark_durable(&mut self, lsn: Lsn, now_us: u64) {
        for entry in self.unapplied.iter_mut().take_while(|entry| entry.lsn <= lsn) {
            entry.durable_us.get_or_insert(now_us);
        }
    }

    /// Assigns `lsn` to the entries in the open extent.
    pub(crate) fn on_extent_sealed(&mut self, lsn: Lsn) {
        for entry in self.unapplied.iter_mut().rev().take_while(|entry| entry.lsn == UNPLACED) {
            entry.lsn = lsn;
        }
        for copy in self.copies.iter_mut().rev().take_while(|copy| copy.lsn == UNPLACED) {
            copy.lsn = lsn;
        }
    }

    /// Retains the location of an entry that is being applied, for lagging followers.
    pub(crate) fn retain_applied(&mut self, entry: &LogEntry, entries_max: usize) {
        let LogEntry { index, term, descriptor, lsn, submitted_us, .. } = *entry;
        self.retained.push(
            index,
            RetainedEntry { term, descriptor, lsn, frames_range: entry.spans.hull(), submitted_us },
            entries_max,
        );
    }

    /// Discards the retained entries unless they end with the last applied entry, given by index and term. After a
    /// snapshot they may end earlier, or with a different entry at the same index.
    pub(crate) fn reset_retained_unless_at(&mut self, applied_point: (u64, u64)) {
        if self.retained.heads().next_back().is_some_and(|last| (last.index, last.term) != applied_point) {
            self.retained = RetainedEntries::default();
        }
    }

    /// Returns the headers of the retained entries, in order.
    pub(crate) fn retained(&self) -> impl Iterator<Item = EntryHeader> + '_ {
        self.retained.heads()
    }

    /// Returns an entry's extent and the spans that contain its frames, possibly among other frames. Returns `None` if
    /// the entry is no longer retained or not yet sealed.
    pub(crate) fn locate(&self, head: &EntryHeader) -> Option<(Lsn, Cow<'_, Spans>)> {
        let offset = |first: u64| usize::try_from(head.index.checked_sub(first)?).ok();
        let unapplied =
            || self.unapplied.get(offset(self.unapplied.front()?.index)?).filter(|entry| entry.head() == *head);
        let retained = || {
            self.retained
                .get(head)
                .map(|retained| (retained.lsn, Cow::Owned(Spans::single(retained.frames_range.clone()))))
        };
        let (lsn, spans) = unapplied().map(|entry| (entry.lsn, Cow::Borrowed(&entry.spans))).or_else(retained)?;
        (lsn != UNPLACED).then_some((lsn, spans))
    }

    /// Returns the time at which the entry with this index, or the first known entry after it, was submitted to the
    /// disk.
    pub(crate) fn submitted_us(&self, index: u64) -> Option<u64> {
        let offset = |first: u64| usize::try_from(index.saturating_sub(first)).ok();
        let retained = self.retained.first_from(index).map(|retained| retained.submitted_us);
        retained.or_else(|| Some(self.unapplied.get(offset(self.unapplied.front()?.index)?)?.submitted_us))
    }

    /// Returns the extent of the applied entry with this index, or else of the next entry that has been written.
    pub(crate) fn lsn_from(&self, index: u64) -> Option<Lsn> {
        self.retained
            .first_from(index)
            .map(|retained| retained.lsn)
            .or_else(|| self.first_lsn())
            .filter(|lsn| *lsn != UNPLACED)
    }

    /// Returns the oldest extent in which recovery may find an unapplied entry.
    pub(crate) fn first_lsn(&self) -> Option<Lsn> {
        self.relocated_from.or_else(|| self.unapplied.front().map(|entry| entry.lsn))
    }

    /// Checks the invariants. The log may end before `last`, because a new leader's entry is not written until the
    /// first segment is ready.
    fn check_invariants(&self, applied_index: u64, last: u64) {
        assert!(
            (applied_index + 1..).zip(&self.unapplied).all(|(index, entry)| entry.index == index),
            "unapplied entries must directly follow the applied index"
        );
        assert!(
            self.unapplied.back().is_none_or(|entry| entry.index <= last),
            "the log must contain only proposed entries"
        );
        assert!(self.unapplied.iter().is_sorted_by_key(|entry| entry.lsn), "entries must be in log order");
    }
}

impl LogEntry {
    pub(crate) const fn is_durable(&self) -> bool {
        self.durable_us.is_some()
    }

    /// Returns the header that Raft keeps for this entry.
    pub(crate) const fn head(&self) -> EntryHeader {
        EntryHeader { term: self.term, index: self.index, descriptor: self.descriptor }
    }
}

impl Group {
    /// Creates an empty group with a placeholder for its Raft replica.
    pub(super) fn new(id: GroupId, slot: GroupSlot, uploads: UploadProgress) -> Self {
        Self {
            id,
            slot,
            replica: Replica::single_node(RecoveredRaftState::default()),
            applied_index: 0,
            applied_term: 0,
            committed: 0,
            written_hard_state: HardState::default(),
            applied: AppliedState::default(),
            rows_as_of: 0,
            basins_as_of: 0,
            is_partial: false,
            is_paused: false,
            created_at: Lsn(0),
            log_start: Lsn(0),
            log: GroupLog::default(),
            overwritten_to: Lsn(0),
            overwritten_range: None,
            revivable: None,
            uploads,
            arrivals: SegmentArrivals::default(),
            sizes: GroupSizes::default(),
            leader_state: None,
            published_leader: (None, 0),
            awaited: BTreeMap::new(),
            follower_reads: FollowerReads::default(),
        }
    }

    /// Returns the approximate bytes of the frames of all retained records, wherever they are stored.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.sizes.frames_bytes(self.applied.streams.usage.total())
    }

    /// Returns true if an entry that is durable here has been uncommitted for so long that its requests have timed out.
    pub(crate) fn is_commit_stalled(&self, now_us: u64) -> bool {
        let oldest = self.log.iter().find(|entry| entry.index > self.committed);
        oldest.is_some_and(|entry| entry.is_durable() && entry.submitted_us + UNCOMMITTED_TIMEOUT_US <= now_us)
    }

    /// Returns true if this replica votes in either half of its configuration.
    pub(crate) fn is_voter(&self) -> bool {
        let state = self.replica.member_state();
        let member = state.configuration.member(state.store.node).filter(|member| member.id == state.id);
        !self.replica.is_silent() && member.is_some_and(|member| member.role != replication::membership::Role::Learner)
    }

    /// Returns the voters on other nodes, in either half of the configuration.
    pub(crate) fn other_voters(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let local = self.replica.member_state().store.node;
        self.replica.configuration().voters().filter(move |node| *node != local)
    }

    /// Returns the members on other nodes, including learners.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        let local = self.replica.member_state().store.node;
        self.replica.configuration().members.iter().map(|member| member.store.node).filter(move |node| *node != local)
    }

    /// Returns the ID from which a cursor over all groups continues after this one.
    pub(crate) const fn next_id(&self) -> GroupId {
        GroupId(self.id.0 + 1)
    }

    /// Replaces the group's Raft replica.
    pub(crate) fn set_replica(&mut self, mut replica: Replica) {
        if self.id == GroupId::METADATA {
            // A basin must be usable through every node once its creation is acknowledged.
            replica.enable_commit_broadcast();
        }
        self.replica = replica;
    }

    /// Returns the index of the last entry that a stream's row reflects.
    pub(crate) fn row_as_of(&self, stream: &Stream) -> u64 {
        stream.as_of.max(self.applied_index)
    }

    /// Returns true if the state is exactly that at the applied index, with nothing newer from a fuzzy checkpoint or
    /// snapshot. The state of a paused replica may be incomplete or uncommitted.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_partial && !self.is_paused && self.rows_as_of.max(self.basins_as_of) <= self.applied_index
    }

    /// Returns the time at which the oldest uncommitted entry was submitted to the log.
    pub(crate) fn oldest_uncommitted_us(&self) -> Option<u64> {
        self.log.submitted_us(self.committed + 1).filter(|_| self.replica.last_index() > self.committed)
    }

    /// Returns the index of the last entry that the basins and access tokens reflect.
    pub(crate) fn metadata_as_of(&self) -> u64 {
        self.basins_as_of.max(self.applied_index)
    }

    /// Allocates a chunk ID. Returns `None` unless this replica leads.
    pub(crate) fn allocate_chunk_id(&mut self) -> Option<ChunkId> {
        self.allocate_chunk_ids(1)
    }

    /// Allocates `count` consecutive chunk IDs and returns the first.
    pub(crate) fn allocate_chunk_ids(&mut self, count: u32) -> Option<ChunkId> {
        let leader_state = self.leader_state.as_mut()?;
        let number = leader_state.chunks_count + 1;
        leader_state.chunks_count += count;
        Some(ChunkId { term: self.replica.term(), number })
    }

    /// Returns the index of the entry that will cover the currently staged operations.
    pub(crate) fn next_index(&self) -> u64 {
        self.replica.last_index() + 1
    }

    /// Returns the name of a stream, even if the entry that creates it is not applied yet.
    pub(crate) fn name_of(&self, id: StreamId) -> Option<&StreamName> {
        let created = |op| match op {
            &StagedOp::Control(ControlOp::CreateStream { id: created, ref name, .. }, _) if created == id => Some(name),
            StagedOp::Batch(..) | StagedOp::Control(..) => None,
        };
        let applied = self.applied.streams.get(id).map(|stream| &stream.name);
        applied.or_else(|| self.log.iter().flat_map(|entry| &entry.ops).find_map(created))
    }

    /// Returns the index and term of the last entry, applied or not.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.log.last().unwrap_or((self.applied_index, self.applied_term))
    }

    /// Removes and returns the entries from `index` on, which conflict with a new leader's entry at `lsn`.
    pub(crate) fn overwrite(&mut self, index: u64, lsn: Lsn) -> VecDeque<LogEntry> {
        assert!(self.leader_state.is_none(), "a leader never overwrites its own log");
        assert!(index > self.applied_index, "applied entries must not be overwritten");
        self.overwritten_to = lsn;
        self.log.copies.clear();
        let kept_count = self.log.unapplied.partition_point(|entry| entry.index < index);
        let overwritten = self.log.unapplied.split_off(kept_count);
        for entry in &overwritten {
            let (first, last) = self.overwritten_range.unwrap_or((entry.lsn, entry.lsn));
            self.overwritten_range = Some((first.min(entry.lsn), last.max(entry.lsn)));
        }
        if let Some(first) = overwritten.front() {
            self.revivable = Some((index, self.revivable_from().map_or(first.lsn, |lsn| lsn.min(first.lsn))));
        }
        overwritten
    }

    /// Returns true if replay must ignore the group's entries in this extent.
    pub(crate) fn is_obsolete(&self, extent: Lsn) -> bool {
        self.is_partial || extent < self.log_start
    }

    /// Returns the first extent with an overwritten entry that a crash could bring back.
    fn revivable_from(&self) -> Option<Lsn> {
        let (index, lsn) = self.revivable?;
        (self.applied_index < index && !self.log.is_durable(index)).then_some(lsn)
    }

    /// Returns true if requests wait until entries that were acknowledged early are applied.
    pub(crate) fn has_early_ack_waiters(&self) -> bool {
        self.leader_state.as_ref().is_some_and(|leader| leader.early_acks.has_waiters())
    }

    /// Returns the extent before which every entry is applied or never will be, or `None` if that holds for all.
    pub(crate) fn settled_to(&self) -> Option<Lsn> {
        self.log.first_lsn().into_iter().chain(self.revivable_from()).min()
    }

    /// Assigns `lsn` to the entries in the open extent.
    pub(crate) fn on_extent_sealed(&mut self, lsn: Lsn) {
        self.log.on_extent_sealed(lsn);
        let resolve = |at: Lsn| if at == UNPLACED { lsn } else { at };
        self.overwritten_range = self.overwritten_range.map(|(first, last)| (resolve(first), resolve(last)));
        self.revivable = self.revivable.map(|(index, first)| (index, resolve(first)));
    }

    /// Records that the extent at `lsn`, which completes a persist request of this group, is durable.
    pub(crate) fn mark_durable(&mut self, lsn: Lsn, now_us: u64) {
        self.log.mark_durable(lsn, now_us);
        if self.log.relocated_from.take().is_some() {
            self.log_start = self.log_start.max(lsn);
        }
    }

    /// Returns true if this hard state must be written with the current extent. The commit index alone may be written
    /// lazily.
    pub(crate) const fn must_write(&self, hard_state: HardState) -> bool {
        let HardState { term, vote, commit } = self.written_hard_state;
        hard_state.term != term || hard_state.vote != vote || hard_state.commit >= commit + COMMIT_WRITE_INTERVAL
    }

    /// Returns the hard state with the applied index as its commit index, if the log has an older one.
    pub(crate) fn applied_hard_state(&self) -> Option<HardState> {
        let is_newer = self.written_hard_state.commit < self.applied_index;
        // A survivor applies uncommitted entries, and that of group 0 may resume under its old ID after a crash. The
        // group has no records, so no table depends on its commit index.
        let may_be_uncommitted = self.is_paused && self.id == GroupId::METADATA;
        (is_newer && !may_be_uncommitted).then(|| HardState { commit: self.applied_index, ..self.replica.hard_state() })
    }

    /// Advances the applied index.
    pub(crate) fn advance(&mut self, index: u64, term: u64) {
        assert_eq!(index, self.applied_index + 1, "entries must be applied consecutively");
        assert!(term >= self.applied_term, "terms must not decrease");
        if term > self.applied_term {
            self.applied.lineage.end_term(self.applied_term, self.applied_index);
        }
        self.applied_index = index;
        self.applied_term = term;
    }

    /// Campaigns in a group with a single voter, which wins immediately and starts with fresh leader state.
    pub(crate) fn campaign(&mut self, now_us: u64) {
        assert!(!self.replica.is_leader(), "a leader must not campaign");
        self.replica.campaign();
        assert!(self.replica.is_leader(), "a group of one elects itself");
        self.leader_state = Some(LeaderState::new(&self.applied, self.applied_index, now_us));
    }

    /// Returns the leader state.
    ///
    /// # Panics
    /// Panics if this replica does not lead.
    pub(crate) const fn leader_state(&mut self) -> &mut LeaderState {
        self.leader_state.as_mut().expect("only a leader has pending state")
    }

    /// Returns the pending state and the applied state.
    ///
    /// # Panics
    /// Panics if this replica does not lead.
    pub(crate) const fn pending_and_applied(&mut self) -> (&mut PendingState, &AppliedState) {
        (&mut self.leader_state.as_mut().expect("only a leader has pending state").pending, &self.applied)
    }

    /// Returns a stream including its pending changes, or `None` if it does not exist or its basin is deleted.
    pub(crate) fn view(&self, id: StreamId) -> Option<StreamView<'_>> {
        let streams = &self.applied.streams;
        let view = match &self.leader_state {
            Some(leader_state) => leader_state.pending.streams.view(streams, id),
            None => streams.get(id).map(StreamView::from_applied),
        };
        view.filter(|view| !streams.is_purging(view.applied.basin))
    }

    /// Finds a stream by name, including one whose creation is pending.
    pub(crate) fn find(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        let pending_id = || self.leader_state.as_ref()?.pending.streams.find_by_name(basin, name);
        self.applied.streams.find(basin, name).or_else(pending_id)
    }

    /// Returns a basin including its pending changes, and the index of the entry that a reply about it must wait for.
    pub(crate) fn basin(&self, name: &BasinName) -> Option<(&Basin, u64)> {
        match &self.leader_state {
            Some(leader_state) => leader_state.pending.basins.get(&self.applied.metadata, name),
            None => self.applied.metadata.get(name).map(|basin| (basin, 0)),
        }
    }

    /// Sends `reply` once the entry with this index is applied.
    pub(crate) fn reply_after(&mut self, index: u64, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if index <= self.applied_index {
            effects.reply(to, reply);
        } else {
            assert!(index <= self.next_index(), "a reply cannot depend on an entry that is not staged");
            self.leader_state().held_replies.entry(index).or_default().push((to, reply));
        }
    }

    /// Checks the group's invariants. This scans all state, so it is meant for tests and the simulator.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        self.applied.streams.check();
        self.applied.metadata.check();
        self.applied.tokens.check();
        self.applied.keyed_rows.check();
        self.applied.keys.check();
        assert!(self.applied.metadata.is_empty() || self.id == GroupId::METADATA, "group 0 alone has basins");
        self.log.check_invariants(self.applied_index, self.replica.last_index());
        assert!(self.log.is_empty() || !self.is_partial, "an incomplete group must have no unapplied entries");
        assert!(self.leader_state.is_none() || self.replica.is_leader(), "only a leader has pending state");
        let Some(leader_state) = &self.leader_state else { return };
        let applied_index = self.applied_index;
        let last = self.next_index();
        leader_state.pending.streams.check(&self.applied.streams, applied_index, last);
        leader_state.pending.basins.check(&self.applied.metadata, applied_index, last);
        leader_state.pending.tokens.check(&self.applied.tokens, applied_index, last);
        leader_state.coordinators.rows.check();
        assert!(
            leader_state.held_replies.keys().all(|index| *index > applied_index && *index <= last),
            "held replies must wait for pending entries"
        );
    }

    /// Creates the leader state once this replica leads and has applied an entry of its own term, and with it all
    /// earlier entries. Removes and returns the leader state when the replica no longer leads.
    pub(crate) fn sync_leader_state(&mut self, now_us: u64) -> Option<LeaderState> {
        let leads = self.replica.is_leader() && !self.is_partial && self.applied_term == self.replica.term();
        if leads && self.leader_state.is_none() {
            self.leader_state =
                Some(LeaderState::new(&self.applied, self.applied_index, planted!(now_us, LeaseEndsWithLeader => 0)));
        }
        self.leader_state.take_if(|_| !leads)
    }

    /// Times out requests that wait for an entry, so that none waits forever on a replica that is far behind.
    pub(crate) fn time_out_awaited(&mut self, now_us: u64, effects: &mut Effects) {
        self.awaited.retain(|_, waiters| {
            let late = waiters.extract_if(.., |(_, until_us)| *until_us <= now_us);
            late.for_each(|(to, _)| effects.reply(to, not_leader_reply()));
            !waiters.is_empty()
        });
    }

    /// Sends the replies whose entries are now applied. Returns the number of held replies sent.
    pub(crate) fn release_replies(&mut self, effects: &mut Effects) -> u64 {
        let mut replies_count = 0;
        let up_to = planted!(self.applied_index, RepliesOneExtentEarly => self.applied_index + 1);
        while let Some(awaited) = self.awaited.first_entry().filter(|awaited| *awaited.key() <= self.applied_index) {
            awaited.remove().into_iter().for_each(|(to, _)| effects.reply(to, Reply::Done));
        }
        let Some(leader_state) = &mut self.leader_state else { return 0 };
        while let Some(held) = leader_state.held_replies.first_entry().filter(|held| *held.key() <= up_to) {
            for (to, reply) in held.remove() {
                replies_count += 1;
                effects.reply(to, reply);
            }
        }
        replies_count
    }

    /// Applies a change that a leader made to the group's chunks.
    pub(crate) fn change_chunks(&mut self, put: Option<Chunk>, up_to: u64, removed: &[ChunkId]) {
        let tiered = &mut self.applied.tiered;
        tiered.chunks.replace(removed, put);
        tiered.up_to = tiered.up_to.max(up_to);
        self.uploads.pending.drop_through_entry(tiered.up_to);
    }
}

/// Returns the reply for a request that may or may not have taken effect.
pub(crate) fn outcome_unknown() -> Reply {
    Reply::Failed(Unavailable::LeaderUnreachable.into())
}

/// Returns the reply for a request that did not take effect and can be retried at another replica.
pub(crate) fn not_leader_reply() -> Reply {
    Reply::Failed(Unavailable::NotLeader.into())
}

/// The placeholder LSN of entries in the open extent.
pub(crate) const UNPLACED: Lsn = Lsn(u64::MAX);
/// The maximum time that a request waits for the commit of its entry. The followers' disks may just be slow.
pub(crate) const UNCOMMITTED_TIMEOUT_US: u64 = 10_000_000;
/// The delay of a new leader's first tick. It is short, so that keys also age if the node restarts frequently.
const FIRST_KEY_TICK_US: u64 = 1_000_000;
/// The maximum lag of the written commit index. It bounds the entries that recovery holds back as possibly uncommitted.
const COMMIT_WRITE_INTERVAL: u64 = 64;
