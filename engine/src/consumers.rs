//! The consumers that are installed in a group, and an index of the prefixes that they follow
//! (docs/contributors/design/subscriptions.md).
//!
//! An installation is a keyed row, so checkpoints, snapshots, catalogs and backups include it. The positions of a
//! consumer are in the rows of the streams; see `stream::positions`.
//!
//! ```text
//! key    kind u8 | basin u64 (big-endian) | consumer u64 (big-endian)
//! value  state u8 (0x81 scanning, 0x82 active, 0x83 removing) | prefix bytes | holder u32 | deleted records u64
//!        | [trimmed records u64 | seek claim u64]
//! ```
//!
//! The bit 0x40 of the state announces the last two fields, which are omitted while both are 0.
//!
//! In a value of version 0.5.0, the state lacks the highest bit, and the prefix is the last field.

pub(crate) mod prefix_index;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use model::consumer::{ConsumerId, ConsumerKey, InstallState};
use model::{BasinId, Holder, NamePrefix, StreamName};
use registry::store::RowKind;

use self::prefix_index::PrefixIndex;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::keyed_rows::RowChange;

/// A consumer in one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation {
    /// Its state.
    pub state: InstallState,
    /// The prefix of the names of its streams. It is empty during the removal.
    pub prefix: NamePrefix,
    /// The holder towards whose share a temporary consumer counts, or the positions of a named one.
    pub holder: Holder,
    /// The number of uncommitted records that were deleted with their streams.
    pub deleted_records: u64,
    /// The number of records that were trimmed or expired before a member had received them.
    pub trimmed_records: u64,
    /// The highest claim with which a seek has fenced the group. Seeks with a lower one are refused.
    pub seek_claim: u64,
}

impl Installation {
    pub(crate) const fn new(state: InstallState, prefix: NamePrefix, holder: Holder) -> Self {
        Self { state, prefix, holder, deleted_records: 0, trimmed_records: 0, seek_claim: 0 }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        let state = match self.state {
            InstallState::Scanning => 1,
            InstallState::Active => 2,
            InstallState::Removing => 3,
        };
        let is_extended = self.trimmed_records > 0 || self.seek_claim > 0;
        let flags = if is_extended { HAS_COUNTS | IS_EXTENDED } else { HAS_COUNTS };
        w.u8(state | flags).bytes(self.prefix.as_str().as_bytes()).u32(self.holder.0).u64(self.deleted_records);
        if is_extended {
            w.u64(self.trimmed_records).u64(self.seek_claim);
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let tag = r.u8()?;
        let state = match tag & !(HAS_COUNTS | IS_EXTENDED) {
            1 => InstallState::Scanning,
            2 => InstallState::Active,
            3 => InstallState::Removing,
            _ => return Err(Malformed),
        };
        let prefix = NamePrefix::of_stream(r.str()?).map_err(|_| Malformed)?;
        let mut installation = Self::new(state, prefix, Holder::ANONYMOUS);
        if tag & HAS_COUNTS != 0 {
            installation.holder = Holder(r.u32()?);
            installation.deleted_records = r.u64()?;
        }
        if tag & IS_EXTENDED != 0 {
            installation.trimmed_records = r.u64()?;
            installation.seek_claim = r.u64()?;
        }
        Ok(installation)
    }
}

/// Returns the change that stores or removes the row of a consumer.
pub(crate) fn installation_row(consumer: ConsumerKey, installation: Option<&Installation>) -> RowChange {
    let mut key = RowKind::InstalledConsumer.prefix(consumer.basin);
    key.extend_from_slice(&consumer.id.0.to_be_bytes());
    let value = installation.map(|installation| {
        let mut w = Writer::new();
        installation.encode(&mut w);
        Bytes::from(w.finish())
    });
    (key.into(), value)
}

/// The decoded installations of a group. They are derived from its keyed rows.
#[derive(Debug, Default)]
pub(crate) struct Installations {
    by_key: BTreeMap<ConsumerKey, Installation>,
    /// The consumers that track appends. No index is empty.
    by_prefix: BTreeMap<BasinId, PrefixIndex<ConsumerId>>,
    /// The consumers for which the leader has to scan streams or remove positions.
    unfinished: BTreeSet<ConsumerKey>,
    /// The temporary consumers that track appends.
    temporary: BTreeSet<ConsumerKey>,
    /// True if a named consumer has changed since [`Self::take_changed`].
    has_changed: bool,
}

impl Installations {
    pub(crate) fn from_rows(rows: &[RowChange]) -> Self {
        let mut installations = Self::default();
        rows.iter().for_each(|(key, value)| installations.apply(key, value.as_deref()));
        installations
    }

    /// Follows the change of a keyed row. Rows of other kinds are ignored.
    pub(crate) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some(consumer) = consumer_of(key) else { return };
        if let Some(old) = self.by_key.remove(&consumer)
            && let Some(index) = self.by_prefix.get_mut(&consumer.basin)
        {
            index.remove(&old.prefix, consumer.id);
            if index.is_empty() {
                self.by_prefix.remove(&consumer.basin);
            }
        }
        self.unfinished.remove(&consumer);
        self.temporary.remove(&consumer);
        self.has_changed |= !consumer.id.is_temporary();
        let Some(new) = value.and_then(|value| Installation::decode(&mut Reader::new(value)).ok()) else { return };
        if new.state != InstallState::Removing {
            self.by_prefix.entry(consumer.basin).or_default().insert(new.prefix.clone(), consumer.id);
            self.temporary.extend(consumer.id.is_temporary().then_some(consumer));
        }
        if new.state != InstallState::Active {
            self.unfinished.insert(consumer);
        }
        self.by_key.insert(consumer, new);
    }

    pub(crate) fn get(&self, consumer: ConsumerKey) -> Option<&Installation> {
        self.by_key.get(&consumer)
    }

    pub(crate) fn state_of(&self, consumer: ConsumerKey) -> Option<InstallState> {
        self.get(consumer).map(|installation| installation.state)
    }

    /// Removes all consumers.
    pub(crate) fn clear(&mut self) {
        *self = Self { has_changed: true, ..Self::default() };
    }

    /// Returns true if a named consumer has changed since the last call.
    pub(crate) const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.has_changed, false)
    }

    /// Returns the named consumers from `first` on, in order.
    pub(crate) fn named_from(&self, first: ConsumerKey) -> impl Iterator<Item = (ConsumerKey, &Installation)> {
        let all = self.by_key.range(first..).map(|(key, installation)| (*key, installation));
        all.filter(|(key, _)| !key.id.is_temporary())
    }

    /// Returns the first basin from `basin` on that has a temporary consumer.
    pub(crate) fn next_basin_with_temporary(&self, basin: BasinId) -> Option<BasinId> {
        self.temporary.range(ConsumerKey { basin, id: ConsumerId(0) }..).next().map(|key| key.basin)
    }

    /// Returns the temporary consumers of a basin that track appends.
    pub(crate) fn temporary_of(&self, basin: BasinId) -> impl Iterator<Item = (ConsumerKey, &Installation)> {
        let keys = self.temporary.range(ConsumerKey { basin, id: ConsumerId(0) }..);
        keys.take_while(move |key| key.basin == basin).map(|key| (*key, &self.by_key[key]))
    }

    /// Returns the temporary consumers of a basin that are being removed.
    pub(crate) fn removing_temporary(&self, basin: BasinId) -> impl Iterator<Item = &Installation> {
        let keys = self.unfinished.range(ConsumerKey { basin, id: ConsumerId::TEMPORARY_MIN }..);
        let unfinished = keys.take_while(move |key| key.basin == basin).map(|key| &self.by_key[key]);
        unfinished.filter(|installation| installation.state == InstallState::Removing)
    }

    /// Returns true if any consumer tracks appends in a basin.
    pub(crate) fn has_basin(&self, basin: BasinId) -> bool {
        self.by_prefix.contains_key(&basin)
    }

    /// Returns the consumers that track appends to a stream. Hidden streams have none.
    pub(crate) fn matching<'a>(&'a self, basin: BasinId, name: &'a StreamName) -> impl Iterator<Item = ConsumerId> {
        let index = self.by_prefix.get(&basin).filter(|_| name.hidden_part().is_none());
        index.into_iter().flat_map(move |index| index.matching(name.as_str()))
    }

    /// Returns the unfinished consumer that follows `last` in round-robin order.
    pub(crate) fn next_unfinished(&self, last: Option<ConsumerKey>) -> Option<ConsumerKey> {
        let mut later = self.unfinished.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        later.next().or_else(|| self.unfinished.first()).copied()
    }
}

fn consumer_of(key: &[u8]) -> Option<ConsumerKey> {
    let (basin, id) = key.strip_prefix(&[RowKind::InstalledConsumer as u8])?.split_first_chunk::<8>()?;
    let id = ConsumerId(u64::from_be_bytes(id.try_into().ok()?));
    Some(ConsumerKey { basin: BasinId(u64::from_be_bytes(*basin)), id })
}

/// The bit of the state that announces the fields after the prefix.
const HAS_COUNTS: u8 = 0x80;
/// The bit of the state that announces the fields after the deleted records.
const IS_EXTENDED: u8 = 0x40;
