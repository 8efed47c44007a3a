//! What the leader of a group has promised of streams and not applied yet: the overlay over its catalog.
//!
//! Appends are admitted while earlier ones are still on their way, so a stream has two faces. The agreed one is in the
//! catalog and changes when an entry is applied. The other is here, for as long as there is an entry on its way that touches
//! the stream: it goes when the last of them is applied, and then both would say the same. Taking all of it back is dropping
//! it. [`View`] is a stream as its leader sees it: with what is here, else as agreed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use hashbrown::HashMap;
use model::config::ResolvedStreamConfig;
use model::mutation::{Mutation, planted};
use model::{BasinId, Command, FencingToken, Position, StreamId, StreamName};

use crate::stream::catalog::{Catalog, place_of};
use crate::stream::lease::{Held, Lease};
use crate::stream::op::BatchOp;
use crate::stream::state::{Life, Stream, seconds};

/// How far a stream's existence or deletion has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    /// Its creation is on its way to being durable: appends go on, readers do not see it.
    Creating,
    /// It is there.
    Active,
    /// Its deletion is on its way to being durable: appends are refused, readers still see it.
    DeletingSoon,
    /// Both its creation and its deletion are on their way: appends are refused, and readers never see it.
    DeletingUnseen,
    /// It is being deleted: nothing works but deleting it again.
    Deleting,
}

/// What entries on their way will have made of a stream. What they leave alone is as agreed.
#[derive(Debug)]
pub(crate) struct StreamAhead {
    /// The last of them.
    touched: u64,
    /// What the next append gets, and the timestamp it may not fall below.
    next: Position,
    /// One of them creates the stream, like this.
    created: Option<Box<Stream>>,
    token: Option<Option<FencingToken>>,
    config: Option<Arc<ResolvedStreamConfig>>,
    lease: Option<Box<Lease>>,
    is_deleted: bool,
    /// One of them does what was due: expiry, or a purge.
    does_what_is_due: bool,
}

impl StreamAhead {
    const fn new(next: Position) -> Self {
        Self {
            touched: 0,
            next,
            created: None,
            token: None,
            config: None,
            lease: None,
            is_deleted: false,
            does_what_is_due: false,
        }
    }
}

/// The streams of one group that entries on their way touch. Bounded by what may be on its way.
#[derive(Debug, Default)]
pub(crate) struct StreamsAhead {
    streams: HashMap<StreamId, StreamAhead, BuildHasherDefault<IdHasher>>,
    /// Names of streams that are being created.
    names: BTreeMap<BasinId, BTreeMap<StreamName, StreamId>>,
    /// Basins whose drop is on its way, and the entry that drops them: what is staged behind it would find no stream.
    dropping: BTreeMap<BasinId, u64>,
    /// Free places of the catalog that are promised.
    reused: BTreeSet<u32>,
    /// The place after the last that was promised, of the free ones and of new ones.
    cursor: u32,
    end: u32,
    /// The last generation given; 0 when none was.
    generation: u32,
}

/// A stream as its leader sees it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// As agreed; of a stream that is being created, as it will be created.
    pub(crate) agreed: &'a Stream,
    ahead: Option<&'a StreamAhead>,
    /// The entry that drops its basin.
    dropped_by: Option<u64>,
}

impl<'a> View<'a> {
    /// A stream that nothing on its way touches.
    #[must_use]
    pub const fn settled(agreed: &'a Stream) -> Self {
        Self { agreed, ahead: None, dropped_by: None }
    }

    /// The entry after which all that is seen here is agreed; 0 when it is.
    #[must_use]
    pub(crate) fn touched(&self) -> u64 {
        self.ahead.map_or(0, |ahead| ahead.touched).max(self.dropped_by.unwrap_or(0))
    }

    /// What the next append gets, and the timestamp it may not fall below.
    #[must_use]
    pub fn next(&self) -> Position {
        self.ahead.map_or(self.agreed.tail, |ahead| ahead.next)
    }

    /// The fencing token that appends are held against; `None` is the empty one.
    #[must_use]
    pub fn token(&self) -> Option<&'a FencingToken> {
        self.ahead.and_then(|ahead| ahead.token.as_ref()).unwrap_or(&self.agreed.token).as_ref()
    }

    /// The configuration that appends follow.
    #[must_use]
    pub fn config(&self) -> &'a Arc<ResolvedStreamConfig> {
        self.ahead.and_then(|ahead| ahead.config.as_ref()).unwrap_or(&self.agreed.config)
    }

    /// Its lease, if it ever had one.
    #[must_use]
    pub(crate) fn lease(&self) -> Option<&'a Lease> {
        self.ahead.and_then(|ahead| ahead.lease.as_deref()).or(self.agreed.lease.as_deref())
    }

    /// Whether readers and listings may see it.
    #[must_use]
    pub(crate) fn is_visible(&self) -> bool {
        let is_created = self.ahead.is_some_and(|ahead| ahead.created.is_some());
        !is_created || (self.is_deleted() && Mutation::UnseenDeletionShown.is_on())
    }

    /// Whether its deletion, or that of its basin, is on its way.
    fn is_deleted(&self) -> bool {
        self.dropped_by.is_some() || self.ahead.is_some_and(|ahead| ahead.is_deleted)
    }

    /// Whether it is there, and will be.
    #[must_use]
    pub(crate) fn outlook(&self) -> Outlook {
        let is_deleted = self.is_deleted();
        match self.agreed.life {
            Life::Active if !self.is_visible() && is_deleted => Outlook::DeletingUnseen,
            Life::Active if is_deleted => Outlook::DeletingSoon,
            Life::Active if !self.is_visible() => Outlook::Creating,
            Life::Active => Outlook::Active,
            // What is durably deleted stays so, also while its basin goes.
            Life::Deleting if is_deleted && Mutation::DeletedSeenAgain.is_on() => Outlook::DeletingSoon,
            Life::Deleting => Outlook::Deleting,
        }
    }

    /// Whether an entry on its way does what is due of it, or makes an end of it.
    #[must_use]
    pub(crate) fn is_attended_to(&self) -> bool {
        self.dropped_by.is_some() || self.ahead.is_some_and(|ahead| ahead.is_deleted || ahead.does_what_is_due)
    }

    /// Whether it is to be deleted for being empty at `now_s`.
    #[must_use]
    pub(crate) fn is_empty_too_long(&self, now_s: u32) -> bool {
        let deadline = self.agreed.empty_deadline_s(self.config());
        let is_quiet = planted!(self.next() == self.agreed.tail, EmptyThoughInFlight => true);
        self.outlook() == Outlook::Active && deadline != 0 && deadline <= now_s && is_quiet
    }
}

impl StreamsAhead {
    /// A stream of the catalog, or one that is being created.
    #[must_use]
    pub(crate) fn view<'a>(&'a self, catalog: &'a Catalog, id: StreamId) -> Option<View<'a>> {
        let ahead = self.streams.get(&id);
        let agreed = catalog.get(id).or_else(|| ahead?.created.as_deref())?;
        let dropped_by = if self.dropping.is_empty() { None } else { self.dropping.get(&agreed.basin).copied() };
        Some(View { agreed, ahead, dropped_by })
    }

    /// The stream that is being created under this name.
    #[must_use]
    pub(crate) fn named(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        self.names.get(&basin)?.get(name).copied()
    }

    /// Whether the drop of a basin is on its way.
    #[must_use]
    pub(crate) fn is_dropping(&self, basin: BasinId) -> bool {
        self.dropping.contains_key(&basin)
    }

    /// An incarnation for a new stream: behind all that the catalog knows of, and at a place that is free there. `None` after four
    /// billion creations in the group.
    pub(crate) fn allocate(&mut self, catalog: &Catalog) -> Option<StreamId> {
        self.generation = self.generation.max(catalog.generation()).checked_add(1)?;
        let place = self.reuse_a_place(catalog).unwrap_or_else(|| {
            let place = self.end.max(u32::try_from(catalog.places()).expect("fewer than four billion streams"));
            self.end = place.checked_add(1).expect("fewer than four billion streams");
            place
        });
        Some(StreamId(u64::from(self.generation) << 32 | u64::from(place)))
    }

    /// The next free place that is not promised. Taken in turn, so that the promised ones lie behind the cursor.
    fn reuse_a_place(&mut self, catalog: &Catalog) -> Option<u32> {
        let free = catalog.free();
        if self.reused.len() >= free.len() {
            return None;
        }
        let in_turn = free.range(self.cursor..).chain(free.range(..self.cursor));
        let place = *in_turn.into_iter().find(|place| !self.reused.contains(*place))?;
        self.cursor = place + 1;
        self.reused.insert(place);
        Some(place)
    }

    /// A creation is on its way.
    ///
    /// # Panics
    /// When its name is promised to another stream.
    pub(crate) fn create(&mut self, stream: Stream, index: u64) {
        let (id, basin) = (stream.id, stream.basin);
        let before = self.names.entry(basin).or_default().insert(stream.name.clone(), id);
        assert!(before.is_none(), "a name is given to one stream");
        let ahead = StreamAhead { touched: index, created: Some(Box::new(stream)), ..StreamAhead::new(Position::ZERO) };
        assert!(self.streams.insert(id, ahead).is_none(), "an incarnation is given once");
    }

    /// Admitted records are on their way, in the entry `index`.
    ///
    /// # Panics
    /// When they do not follow those before them.
    pub(crate) fn append(&mut self, catalog: &Catalog, op: &BatchOp, index: u64) {
        let ahead = self.touch(catalog, op.stream, index);
        assert_eq!(op.first.seq_num, ahead.next.seq_num, "numbers are dense");
        assert!(op.end.timestamp >= ahead.next.timestamp, "timestamps never fall");
        ahead.next = op.end;
        if op.commands.is_empty() {
            return;
        }
        for (_, command) in &op.commands {
            if let Command::Fence(token) = command {
                self.fence(catalog, op.stream, token);
            }
        }
    }

    /// A fence is on its way. Another token than the one in force ends a lease.
    fn fence(&mut self, catalog: &Catalog, id: StreamId, token: &FencingToken) {
        let token = (!token.as_str().is_empty()).then(|| token.clone());
        let view = self.view(catalog, id).expect("records are staged only to streams that are there");
        let is_same = planted!(token.as_ref() == view.token(), LeaseEndedBySameFence => false);
        let lease = view.lease().filter(|lease| !is_same && lease.held.is_some());
        let ended = lease.map(|lease| Box::new(Lease { generation: lease.generation, held: None }));
        let ahead = self.streams.get_mut(&id).expect("just touched");
        ahead.token = Some(token);
        ahead.lease = ended.or_else(|| ahead.lease.take());
    }

    /// The planted bug [`Mutation::SeqNumReused`].
    pub(crate) fn rewind(&mut self, catalog: &Catalog, id: StreamId) {
        let tail = catalog.get(id).map_or(Position::ZERO, |stream| stream.tail);
        if let Some(ahead) = self.streams.get_mut(&id) {
            ahead.next = tail;
        }
    }

    /// Another configuration is on its way.
    pub(crate) fn configure(&mut self, catalog: &Catalog, id: StreamId, config: Arc<ResolvedStreamConfig>, index: u64) {
        self.touch(catalog, id, index).config = Some(config);
    }

    /// Its lease is being given or renewed.
    pub(crate) fn put_lease(&mut self, catalog: &Catalog, id: StreamId, held: Held, generation: u64, index: u64) {
        self.touch(catalog, id, index).lease = Some(Box::new(Lease { generation, held: Some(held) }));
    }

    /// Its deletion is on its way.
    pub(crate) fn delete(&mut self, catalog: &Catalog, id: StreamId, index: u64) {
        self.touch(catalog, id, index).is_deleted = true;
    }

    /// What was due of it is on its way.
    pub(crate) fn do_what_is_due(&mut self, catalog: &Catalog, id: StreamId, index: u64) {
        self.touch(catalog, id, index).does_what_is_due = true;
    }

    /// The drop of a basin is on its way: its streams take nothing more.
    pub(crate) fn drop_basin(&mut self, basin: BasinId, index: u64) {
        self.dropping.insert(basin, index);
    }

    fn touch(&mut self, catalog: &Catalog, id: StreamId, index: u64) -> &mut StreamAhead {
        let tail = || catalog.get(id).expect("what is staged is of a stream that is there").tail;
        let ahead = self.streams.entry(id).or_insert_with(|| StreamAhead::new(tail()));
        assert!(ahead.touched <= index, "entries are staged in order");
        ahead.touched = index;
        ahead
    }

    /// The creation of a stream is applied: it is in the catalog now.
    pub(crate) fn created(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id).and_then(|ahead| ahead.created.take()) else { return };
        self.reused.remove(&place_of(id));
        let names = self.names.get_mut(&stream.basin).expect("what is being created is listed under its basin");
        names.remove(&stream.name);
        if names.is_empty() {
            self.names.remove(&stream.basin);
        }
    }

    /// The entry `index` is applied, as far as this stream is concerned: when it is the last one that touches the stream, both
    /// faces agree from here on.
    pub(crate) fn applied(&mut self, id: StreamId, index: u64) {
        if let hashbrown::hash_map::Entry::Occupied(ahead) = self.streams.entry(id)
            && ahead.get().touched <= index
        {
            assert!(ahead.get().created.is_none(), "a creation is applied before all that follows it");
            ahead.remove();
        }
    }

    /// The drop of a basin is applied.
    pub(crate) fn basin_dropped(&mut self, basin: BasinId, index: u64) {
        if self.dropping.get(&basin).is_some_and(|dropped_by| *dropped_by <= index) {
            self.dropping.remove(&basin);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.dropping.is_empty()
    }

    /// Proves what must hold of it beside the catalog, when everything up to `applied` is applied and nothing behind `last` is
    /// staged. For tests and the simulator: it looks at everything.
    ///
    /// # Panics
    /// When something does not hold.
    pub(crate) fn check(&self, catalog: &Catalog, applied: u64, last: u64) {
        let mut created = 0;
        for (id, ahead) in &self.streams {
            assert!(ahead.touched > applied && ahead.touched <= last, "what is ahead is on its way");
            let agreed = catalog.get(*id);
            match &ahead.created {
                Some(stream) => {
                    created += 1;
                    assert!(agreed.is_none(), "what is created is not there before");
                    assert_eq!(self.named(stream.basin, &stream.name), Some(*id), "what is created has its name");
                    assert_eq!(catalog.find(stream.basin, &stream.name), None, "a name is free before it is given");
                    assert_eq!(seconds(stream.created_ms), stream.written_s, "nothing is written before it is there");
                }
                None => {
                    let tail = agreed.expect("what is touched is there").tail;
                    assert!(tail.seq_num <= ahead.next.seq_num, "the next number is not behind the tail");
                    assert!(tail.timestamp <= ahead.next.timestamp, "timestamps never fall");
                }
            }
        }
        assert_eq!(self.names.values().map(BTreeMap::len).sum::<usize>(), created, "who has a name is being created");
        assert!(self.reused.len() <= created, "a place is promised to a stream that is being created");
        assert!(self.reused.is_subset(catalog.free()), "what is promised is free until it is given");
        assert!(self.dropping.values().all(|index| *index > applied && *index <= last), "a drop ahead is on its way");
    }
}

/// Hashes ids, which are given in order and never chosen by a client: the same on every run.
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
        let mixed = (self.0 ^ value).wrapping_mul(ODD);
        self.0 = mixed ^ (mixed >> 32);
    }
}

/// 2^64 divided by the golden ratio: it spreads what lies close together.
const ODD: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
#[path = "ahead_tests.rs"]
mod tests;
