//! Pending stream state: an overlay on a group's stream table with the changes that the leader has proposed but not yet
//! applied.
//!
//! Appends are pipelined, so the leader admits them while earlier entries are still pending. The stream table holds the
//! applied state. This overlay holds a stream for as long as a pending entry modifies it, and removes the stream when
//! the last such entry is applied and both states are equal. Dropping the overlay discards all pending changes.
//!
//! A [`StreamView`] is the leader's view of a stream: the pending state where there is one, and otherwise the applied
//! state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use coordinators::producers::ProducerEvent;
use hashbrown::HashMap;
use model::config::ResolvedStreamConfig;
use model::key_check::KeyRule;
use model::planted_bugs::planted;
use model::{BasinId, Command, Epoch, FencingToken, Position, StreamId, StreamName};

use crate::stream::lease::Lease;
use crate::stream::op::BatchOp;
use crate::stream::repeat::Repeat;
use crate::stream::state::{Lifecycle, Stream, seconds};
use crate::stream::table::{StreamTable, slot_of, stream_id};
use crate::stream::writers::{StagedBatch, StoredBatch};

/// The lifecycle state of a stream, including pending changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PendingStatus {
    /// The creation is pending. Appends are accepted, but readers cannot see the stream.
    Creating,
    /// The stream exists.
    Active,
    /// The deletion is pending. Appends are rejected, but readers can still see the stream.
    DeletePending,
    /// Both the creation and the deletion are pending. Appends are rejected, and readers never see the stream.
    CreateAndDeletePending,
    /// The deletion has been applied. Every operation fails except another deletion.
    Deleting,
}

/// The changes that pending entries make to one stream. Unset fields keep their applied value.
#[derive(Debug)]
pub(crate) struct PendingStream {
    /// Index of the last pending entry that modifies the stream.
    last_index: u64,
    /// The sequence number of the next append, and its minimum timestamp.
    next: Position,
    /// The new stream, if a pending entry creates it.
    created_stream: Option<Box<Stream>>,
    token: Option<Option<FencingToken>>,
    config: Option<Arc<ResolvedStreamConfig>>,
    lease: Option<Box<Lease>>,
    key_rule: Option<KeyRule>,
    epoch: Option<Option<Epoch>>,
    /// The staged batches of idempotent producers and markers, in order. The first ones may already be applied.
    events: VecDeque<ProducerEvent>,
    /// The staged batches of idempotent writers, in order.
    written: VecDeque<StagedBatch>,
    is_deleted: bool,
    /// True if a pending entry handles the stream's deadline, by expiring records or purging the stream.
    handles_deadline: bool,
}

impl PendingStream {
    const fn new(next: Position) -> Self {
        Self {
            last_index: 0,
            next,
            created_stream: None,
            token: None,
            config: None,
            lease: None,
            key_rule: None,
            epoch: None,
            events: VecDeque::new(),
            written: VecDeque::new(),
            is_deleted: false,
            handles_deadline: false,
        }
    }
}

/// The streams of one group that pending entries modify. The limit on pending entries bounds its size.
#[derive(Debug, Default)]
pub(crate) struct PendingStreams {
    streams: HashMap<StreamId, PendingStream, BuildHasherDefault<IdHasher>>,
    /// The names of the streams whose creation is pending.
    names: BTreeMap<BasinId, BTreeMap<StreamName, StreamId>>,
    /// Basins whose drop is pending, each with the index of that entry. Later entries would not find their streams.
    dropping: BTreeMap<BasinId, u64>,
    /// Free table slots that are reserved for pending creations.
    reserved_slots: BTreeSet<u32>,
    /// The slot after the last reserved free slot. `end` is the slot after the last reserved new slot.
    cursor: u32,
    end: u32,
    /// The last generation allocated in this overlay, or 0.
    generation: u32,
}

/// The leader's view of a stream, including pending changes.
#[derive(Debug, Clone, Copy)]
pub struct StreamView<'a> {
    /// The applied state, or the initial state if the creation is pending.
    pub(crate) applied: &'a Stream,
    pending: Option<&'a PendingStream>,
    /// Index of the pending entry that drops the stream's basin, if any.
    dropped_by: Option<u64>,
}

impl<'a> StreamView<'a> {
    /// Returns the view of a stream without pending changes.
    #[must_use]
    pub const fn from_applied(applied: &'a Stream) -> Self {
        Self { applied, pending: None, dropped_by: None }
    }

    /// Returns the index that must be applied before this view equals the applied state, or 0 if it already does.
    #[must_use]
    pub(crate) fn last_index(&self) -> u64 {
        self.pending.map_or(0, |pending| pending.last_index).max(self.dropped_by.unwrap_or(0))
    }

    /// Returns the sequence number of the next append, and its minimum timestamp.
    #[must_use]
    pub fn next(&self) -> Position {
        self.pending.map_or(self.applied.tail, |pending| pending.next)
    }

    /// Returns the fencing token against which appends are checked. `None` is the empty token.
    #[must_use]
    pub fn token(&self) -> Option<&'a FencingToken> {
        self.pending.and_then(|pending| pending.token.as_ref()).unwrap_or(&self.applied.token).as_ref()
    }

    /// Returns the configuration that applies to new appends.
    #[must_use]
    pub fn config(&self) -> &'a Arc<ResolvedStreamConfig> {
        self.pending.and_then(|pending| pending.config.as_ref()).unwrap_or(&self.applied.config)
    }

    /// Returns the stream's lease state, if it has ever had a lease.
    #[must_use]
    pub(crate) fn lease(&self) -> Option<&'a Lease> {
        self.pending.and_then(|pending| pending.lease.as_deref()).or(self.applied.lease.as_deref())
    }

    /// Returns the keys with which new records may be encrypted.
    pub(crate) fn key_rule(&self) -> KeyRule {
        let pending = planted!(self.pending.and_then(|pending| pending.key_rule), SecondKeyAccepted => None);
        pending.unwrap_or_else(|| self.applied.key_rule())
    }

    /// Returns the epoch against which appends are checked.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        let pending = planted!(self.pending.and_then(|pending| pending.epoch), PendingEpochIgnored => None);
        pending.unwrap_or_else(|| self.applied.epoch())
    }

    /// Returns the batches of idempotent producers and the markers that are staged but not yet applied, in order.
    pub(crate) fn pending_events(&self) -> impl Iterator<Item = &'a ProducerEvent> + Clone + use<'a> {
        let tail = planted!(self.applied.tail.seq_num, PendingBatchesIgnored => u64::MAX);
        self.pending.into_iter().flat_map(|pending| &pending.events).filter(move |event| event.offset() >= tail)
    }

    /// Returns the batches of idempotent writers that are staged but not yet applied, newest first.
    pub(crate) fn staged_batches(&self) -> impl Iterator<Item = StagedBatch> + use<'a> {
        self.pending.into_iter().flat_map(|pending| pending.written.iter().rev().copied())
    }

    /// Returns whether readers and listings may see the stream.
    #[must_use]
    pub(crate) fn is_visible(&self) -> bool {
        let is_created = self.pending.is_some_and(|pending| pending.created_stream.is_some());
        planted!(!is_created, PendingStreamExposedByDelete => !is_created || self.is_deleted())
    }

    /// Returns whether the deletion of the stream or its basin is pending.
    fn is_deleted(&self) -> bool {
        self.dropped_by.is_some() || self.pending.is_some_and(|pending| pending.is_deleted)
    }

    /// Returns the lifecycle state, including pending changes.
    #[must_use]
    pub(crate) fn status(&self) -> PendingStatus {
        let is_deleted = self.is_deleted();
        match self.applied.lifecycle {
            Lifecycle::Active if !self.is_visible() && is_deleted => PendingStatus::CreateAndDeletePending,
            Lifecycle::Active if is_deleted => PendingStatus::DeletePending,
            Lifecycle::Active if !self.is_visible() => PendingStatus::Creating,
            Lifecycle::Active => PendingStatus::Active,
            // A stream whose deletion has been applied stays deleted while its basin is dropped.
            Lifecycle::Deleting => planted!(PendingStatus::Deleting, DeletedStreamReappears =>
                if is_deleted { PendingStatus::DeletePending } else { PendingStatus::Deleting }),
        }
    }

    /// Returns whether a pending entry handles the stream's deadline or deletes the stream.
    #[must_use]
    pub(crate) fn is_deadline_handled(&self) -> bool {
        self.dropped_by.is_some() || self.pending.is_some_and(|pending| pending.is_deleted || pending.handles_deadline)
    }

    /// Returns whether the stream is due for deletion at `now_s` under its delete-on-empty setting.
    #[must_use]
    pub(crate) fn is_empty_too_long(&self, now_s: u32) -> bool {
        let deadline = self.applied.empty_deadline_s(self.config());
        let has_no_pending_appends = planted!(self.next() == self.applied.tail, EmptyThoughInFlight => true);
        self.status() == PendingStatus::Active && deadline != 0 && deadline <= now_s && has_no_pending_appends
    }
}

impl PendingStreams {
    /// Returns the view of a stream that is in the stream table or whose creation is pending.
    #[must_use]
    pub(crate) fn view<'a>(&'a self, streams: &'a StreamTable, id: StreamId) -> Option<StreamView<'a>> {
        let pending = self.streams.get(&id);
        let applied = streams.get(id).or_else(|| pending?.created_stream.as_deref())?;
        let dropped_by = if self.dropping.is_empty() { None } else { self.dropping.get(&applied.basin).copied() };
        Some(StreamView { applied, pending, dropped_by })
    }

    /// Returns the stream whose creation under this name is pending.
    #[must_use]
    pub(crate) fn find_by_name(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        self.names.get(&basin)?.get(name).copied()
    }

    /// Returns whether the drop of a basin is pending.
    #[must_use]
    pub(crate) fn is_dropping(&self, basin: BasinId) -> bool {
        self.dropping.contains_key(&basin)
    }

    /// Allocates the ID of a new stream, with a new generation and a free slot. Returns `None` after four billion
    /// creations in the group.
    pub(crate) fn allocate(&mut self, streams: &StreamTable) -> Option<StreamId> {
        self.generation = self.generation.max(streams.generation()).checked_add(1)?;
        let slot = self.reserve_free_slot(streams).unwrap_or_else(|| {
            let slot = self.end.max(u32::try_from(streams.slots_count()).expect("fewer than four billion streams"));
            self.end = slot.checked_add(1).expect("fewer than four billion streams");
            slot
        });
        Some(stream_id(self.generation, slot))
    }

    /// Reserves the next free slot, if any is unreserved. Slots are taken round-robin, so the reserved ones precede the
    /// cursor.
    fn reserve_free_slot(&mut self, streams: &StreamTable) -> Option<u32> {
        let free = streams.free();
        if self.reserved_slots.len() >= free.len() {
            return None;
        }
        let round_robin = free.range(self.cursor..).chain(free.range(..self.cursor));
        let slot = *round_robin.into_iter().find(|slot| !self.reserved_slots.contains(*slot))?;
        self.cursor = slot + 1;
        self.reserved_slots.insert(slot);
        Some(slot)
    }

    /// Stages the creation of a stream by entry `index`.
    ///
    /// # Panics
    ///
    /// If another pending stream has the same name.
    pub(crate) fn create(&mut self, stream: Stream, index: u64) {
        let id = stream.id;
        let basin = stream.basin;
        let next = stream.tail;
        let before = self.names.entry(basin).or_default().insert(stream.name.clone(), id);
        assert!(before.is_none(), "stream names are unique");
        let pending =
            PendingStream { last_index: index, created_stream: Some(Box::new(stream)), ..PendingStream::new(next) };
        assert!(self.streams.insert(id, pending).is_none(), "stream IDs are unique");
    }

    /// Returns the number of streams whose creation is pending.
    pub(crate) fn creations_count(&self) -> usize {
        self.names.values().map(BTreeMap::len).sum()
    }

    /// Stages an admitted batch in entry `index`.
    ///
    /// # Panics
    ///
    /// If the batch does not directly follow the previous one.
    pub(crate) fn append(&mut self, streams: &StreamTable, op: &BatchOp, index: u64) {
        let pending = self.touch(streams, op.stream, index);
        assert_eq!(op.first.seq_num, pending.next.seq_num, "sequence numbers are contiguous");
        assert!(op.end.timestamp >= pending.next.timestamp, "timestamps never decrease");
        pending.next = op.end;
        if let Some(event) = op.producer {
            let tail = streams.get(op.stream).map_or(0, |stream| stream.tail.seq_num);
            pending.events.drain(..pending.events.partition_point(|earlier| earlier.offset() < tail));
            pending.events.push_back(event);
        }
        if let Some(tag) = op.writer {
            pending.written.push_back(StagedBatch { index, tag, stored: StoredBatch::new(tag, op.first..op.end) });
        }
        if op.commands.is_empty() {
            return;
        }
        for (_, command) in &op.commands {
            if let Command::Fence(token) = command {
                self.fence(streams, op.stream, token);
            }
        }
    }

    /// Stages a fence command. A token that differs from the current one ends the lease.
    fn fence(&mut self, streams: &StreamTable, id: StreamId, token: &FencingToken) {
        let token = (!token.as_str().is_empty()).then(|| token.clone());
        let view = self.view(streams, id).expect("records are staged only for existing streams");
        let is_same = planted!(token.as_ref() == view.token(), LeaseEndedBySameFence => false);
        let lease = view.lease().filter(|lease| !is_same && lease.held.is_some());
        let ended = lease.map(|lease| Box::new(lease.ended()));
        let pending = self.streams.get_mut(&id).expect("the caller has added the stream to the overlay");
        pending.token = Some(token);
        pending.lease = ended.or_else(|| pending.lease.take());
    }

    /// Stages a configuration change.
    pub(crate) fn configure(
        &mut self,
        streams: &StreamTable,
        id: StreamId,
        config: Arc<ResolvedStreamConfig>,
        index: u64,
    ) {
        self.touch(streams, id, index).config = Some(config);
    }

    /// Stages the acquisition, renewal or expiry of a lease.
    pub(crate) fn set_lease(&mut self, streams: &StreamTable, id: StreamId, lease: Lease, index: u64) {
        self.touch(streams, id, index).lease = Some(Box::new(lease));
    }

    /// Stages a change of the keys that a stream accepts.
    pub(crate) fn set_key_rule(&mut self, streams: &StreamTable, id: StreamId, rule: KeyRule, index: u64) {
        self.touch(streams, id, index).key_rule = Some(rule);
    }

    /// Stages a new epoch, or its removal.
    pub(crate) fn set_epoch(&mut self, streams: &StreamTable, id: StreamId, epoch: Option<Epoch>, index: u64) {
        self.touch(streams, id, index).epoch = Some(epoch);
    }

    /// Stages a writer's batch that has repeated an idempotency key.
    pub(crate) fn repeat(&mut self, streams: &StreamTable, repeat: &Repeat, index: u64) {
        let staged = StagedBatch { index, tag: repeat.tag, stored: StoredBatch::of_repeat(repeat) };
        self.touch(streams, repeat.stream, index).written.push_back(staged);
    }

    /// Stages the deletion of a stream.
    pub(crate) fn delete(&mut self, streams: &StreamTable, id: StreamId, index: u64) {
        self.touch(streams, id, index).is_deleted = true;
    }

    /// Records that entry `index` handles the stream's deadline.
    pub(crate) fn mark_deadline_handled(&mut self, streams: &StreamTable, id: StreamId, index: u64) {
        self.touch(streams, id, index).handles_deadline = true;
    }

    /// Stages the drop of a basin. Its streams accept no further changes.
    pub(crate) fn drop_basin(&mut self, basin: BasinId, index: u64) {
        self.dropping.insert(basin, index);
    }

    fn touch(&mut self, streams: &StreamTable, id: StreamId, index: u64) -> &mut PendingStream {
        let tail = || streams.get(id).expect("changes are staged only for existing streams").tail;
        let pending = self.streams.entry(id).or_insert_with(|| PendingStream::new(tail()));
        assert!(pending.last_index <= index, "entries are staged in order");
        pending.last_index = index;
        pending
    }

    /// Records that a stream's creation has been applied, so that the stream is now in the stream table.
    pub(crate) fn on_created(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id).and_then(|pending| pending.created_stream.take()) else { return };
        self.reserved_slots.remove(&slot_of(id));
        let names = self.names.get_mut(&stream.basin).expect("a pending stream is listed under its basin");
        names.remove(&stream.name);
        if names.is_empty() {
            self.names.remove(&stream.basin);
        }
    }

    /// Records that entry `index` has been applied to a stream. Removes the stream from the overlay if no later entry
    /// modifies it.
    pub(crate) fn on_applied(&mut self, id: StreamId, index: u64) {
        let hashbrown::hash_map::Entry::Occupied(mut pending) = self.streams.entry(id) else { return };
        if pending.get().last_index <= index {
            assert!(pending.get().created_stream.is_none(), "a creation is applied before later changes to the stream");
            pending.remove();
        } else {
            let written = &mut pending.get_mut().written;
            while written.front().is_some_and(|batch| batch.index <= index) {
                written.pop_front();
            }
        }
    }

    /// Records that the drop of a basin has been applied.
    pub(crate) fn on_basin_dropped(&mut self, basin: BasinId, index: u64) {
        if self.dropping.get(&basin).is_some_and(|dropped_by| *dropped_by <= index) {
            self.dropping.remove(&basin);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.dropping.is_empty()
    }

    /// Checks the invariants against the stream table, given the applied index and the last staged index. It scans all
    /// state, so it is only for tests and the simulator.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub(crate) fn check(&self, streams: &StreamTable, applied: u64, last: u64) {
        let mut created = 0;
        for (id, pending) in &self.streams {
            assert!(
                pending.last_index > applied && pending.last_index <= last,
                "every overlay stream belongs to a pending entry"
            );
            let applied_stream = streams.get(*id);
            match &pending.created_stream {
                Some(stream) => {
                    created += 1;
                    assert!(applied_stream.is_none(), "a pending stream is not in the stream table");
                    assert_eq!(
                        self.find_by_name(stream.basin, &stream.name),
                        Some(*id),
                        "a pending stream is found by its name"
                    );
                    assert_eq!(
                        streams.find(stream.basin, &stream.name),
                        None,
                        "the name of a pending stream is unused in the stream table"
                    );
                    assert_eq!(seconds(stream.created_ms), stream.written_s, "a pending stream has not been written");
                }
                None => {
                    let tail = applied_stream.expect("a modified stream is in the stream table").tail;
                    assert!(tail.seq_num <= pending.next.seq_num, "the next sequence number is at least the tail");
                    assert!(tail.timestamp <= pending.next.timestamp, "timestamps never decrease");
                }
            }
        }
        assert_eq!(
            self.names.values().map(BTreeMap::len).sum::<usize>(),
            created,
            "every reserved name belongs to a pending stream"
        );
        assert!(self.reserved_slots.len() <= created, "every reserved slot belongs to a pending stream");
        assert!(self.reserved_slots.is_subset(streams.free()), "a reserved slot is free in the stream table");
        assert!(
            self.dropping.values().all(|index| *index > applied && *index <= last),
            "every basin drop belongs to a pending entry"
        );
    }
}

/// A deterministic hasher for stream IDs. They are allocated sequentially and never chosen by a client, so it needs no
/// random seed.
#[derive(Debug, Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, value: u64) {
        let mixed = (self.0 ^ value).wrapping_mul(HASH_MULTIPLIER);
        self.0 = mixed ^ (mixed >> 32);
    }
}

/// 2^64 divided by the golden ratio, the multiplier of Fibonacci hashing.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
#[path = "pending_tests.rs"]
mod tests;
