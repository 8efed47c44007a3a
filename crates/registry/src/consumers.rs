//! The definitions of named consumers, one row for each (docs/contributors/formats.md).
//!
//! A consumer's positions are in the data groups and class shards. A reconciler installs the consumer in all of them
//! and then activates the row. A deletion marks the row, and the reconciler removes it once no group has the consumer.
//!
//! IDs come from the registry's counter, so they keep increasing after a restore.
//!
//! The row also orders the seeks of the consumer (docs/contributors/design/subscriptions.md). Each attempt gets a
//! *claim*, which is a fencing token. Only the attempt with the highest claim can succeed, and that claim then becomes
//! the consumer's revision.

use bytes::Bytes;
use model::consumer::{
    CONSUMERS_PER_BASIN_MAX, CONSUMERS_PER_STREAM_MAX, ConsumerId, ConsumerKey, ConsumerName, ConsumerStart, CursorKey,
};
use model::pool::Usage;
use model::{BasinId, Holder, NamePrefix, Pool};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::refusal::RegistryRefusal;
use super::rows::{key, next_counter, read, split_key};
use crate::Time;
use crate::serde_remote::{ConsumerIdDef, ConsumerStartDef, CursorKeyDef};
use crate::store::{NO_BASIN, RowKind, RowStore, holder_of};

/// The maximum number of consumers in all basins. Further ones are refused.
pub const CONSUMERS_MAX: usize = 1024;
/// The first revision of a consumer is below this, so that JavaScript's numbers represent all later ones exactly.
const FIRST_REVISION_END: u64 = 1 << 52;

/// A named consumer. Only its state, revision, claim and holder change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consumer {
    /// The basin of its streams.
    pub basin: BasinId,
    /// The consumer's ID.
    pub id: ConsumerId,
    /// The full name. It is unique among the basin's consumers that are not being deleted.
    pub name: ConsumerName,
    /// The prefix of the full names of its streams.
    pub prefix: NamePrefix,
    /// The starting point in the streams that existed when it was created.
    pub start: ConsumerStart,
    /// The creation time in Unix milliseconds.
    pub created_at_ms: u64,
    /// The secret with which its cursors are authenticated.
    pub cursor_key: CursorKey,
    /// The stage of its life.
    pub state: ConsumerState,
    /// The claim of the latest seek that has succeeded. A seek must name it to begin.
    pub revision: u64,
    /// The claim of the latest seek that has begun. It is at least the revision.
    pub seek_claim: u64,
    /// The holder of its row. The positions that a group reserves for it count towards that share.
    pub holder: Holder,
}

/// The stages of a consumer's life, in order. The values are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ConsumerState {
    /// Some groups may not have it yet, so it has no sessions.
    Creating = 0,
    /// Every group has had it.
    Active = 1,
    /// Clients no longer see it, and its name is free. Some groups may still have it.
    Deleting = 2,
}

/// A request about one consumer of a basin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumerChange {
    /// Creates a consumer. The outcome is `Created`, `Exists` or `Refused`.
    Create(NewConsumer),
    /// Starts the deletion. The outcome is `Done` or `NotFound`.
    Delete {
        /// The consumer's ID.
        #[serde(with = "ConsumerIdDef")]
        id: ConsumerId,
        /// Its name, for the audit log.
        name: String,
    },
    /// From the reconciler: a group has no room for the positions of a new consumer, which is therefore deleted. The
    /// outcome is `Done`.
    Refuse(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// From the reconciler: every group has the consumer. The outcome is `Done`.
    MarkInstalled(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// From the reconciler: no group has the deleted consumer. The outcome is `Done`.
    MarkUninstalled(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// From the reconciler: a group has a consumer that the reconciler does not know. The outcome is `Exists`, or
    /// `Done` once it is recorded that no consumer will ever have this ID.
    Retire(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// Begins an attempt of a seek, and supersedes all earlier ones. The outcome is `Claimed`, `Superseded` or
    /// `NotFound`.
    BeginSeek {
        /// The consumer's ID.
        #[serde(with = "ConsumerIdDef")]
        id: ConsumerId,
        /// The revision that the client has read.
        revision: u64,
        /// A claim that the new one must exceed, because a group has it from before a restore. Otherwise 0.
        above: u64,
    },
    /// Makes the claim of a seek that has moved all of its streams the revision. The outcome is `Done`, `Superseded` or
    /// `NotFound`.
    EndSeek {
        /// The consumer's ID.
        #[serde(with = "ConsumerIdDef")]
        id: ConsumerId,
        /// The seek's claim.
        claim: u64,
    },
}

/// The settings of a new consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewConsumer {
    /// The full name.
    pub name: String,
    /// The prefix of the full names of its streams.
    pub prefix: String,
    /// The starting point in existing streams.
    #[serde(with = "ConsumerStartDef")]
    pub start: ConsumerStart,
    /// The secret of its cursors, which the caller chooses at random.
    #[serde(with = "CursorKeyDef")]
    pub cursor_key: CursorKey,
}

/// The outcome of a [`ConsumerChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumerOutcome {
    /// The consumer was created with this ID.
    Created(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// The consumer exists already, with this ID.
    Exists(#[serde(with = "ConsumerIdDef")] ConsumerId),
    /// The consumer was not created.
    Refused(CreationRefusal),
    /// The request succeeded.
    Done,
    /// The consumer does not exist, or is being deleted.
    NotFound,
    /// The seek has begun, with this claim.
    Claimed(u64),
    /// Another seek has succeeded since the revision was read, or has begun since this one.
    Superseded,
}

/// The reason why a consumer was not created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CreationRefusal {
    /// The name or the prefix is malformed.
    Malformed,
    /// A consumer with other settings has the name.
    NameTaken,
    /// The client has used up its share of [`CONSUMERS_PER_BASIN_MAX`] or of [`CONSUMERS_MAX`].
    TooMany,
    /// More than [`CONSUMERS_PER_STREAM_MAX`] consumers would match some stream name.
    TooManyMatches,
    /// There is room only once the deletions in progress have finished.
    DeletionPending,
}

impl Consumer {
    /// Returns the consumer's address in the groups.
    #[must_use]
    pub const fn key(&self) -> ConsumerKey {
        ConsumerKey { basin: self.basin, id: self.id }
    }

    /// Returns true if the consumer is being deleted.
    #[must_use]
    pub const fn is_deleting(&self) -> bool {
        matches!(self.state, ConsumerState::Deleting)
    }

    pub(super) fn decode(key: ConsumerKey, value: &[u8]) -> Option<Self> {
        let row = ConsumerRow::decode(value).ok()?;
        let states = [ConsumerState::Creating, ConsumerState::Active, ConsumerState::Deleting];
        Some(Self {
            basin: key.basin,
            id: key.id,
            name: ConsumerName::try_from(row.name.as_str()).ok()?,
            prefix: NamePrefix::of_stream(&row.prefix).ok()?,
            start: if row.starts_at_earliest { ConsumerStart::Earliest } else { ConsumerStart::Now },
            created_at_ms: row.created_at_ms,
            cursor_key: CursorKey(row.cursor_key.try_into().ok()?),
            state: states.into_iter().find(|state| *state as u32 == row.state)?,
            revision: row.revision,
            seek_claim: row.seek_claim,
            holder: holder_of(value),
        })
    }

    fn write(&self, store: &mut dyn RowStore) {
        let row = ConsumerRow {
            name: self.name.to_string(),
            prefix: self.prefix.to_string(),
            starts_at_earliest: self.start == ConsumerStart::Earliest,
            created_at_ms: self.created_at_ms,
            cursor_key: self.cursor_key.0.to_vec(),
            state: self.state as u32,
            revision: self.revision,
            seek_claim: self.seek_claim,
        };
        store.put(row_key(self.key()), row.encode_to_vec().into());
    }
}

#[derive(Message)]
struct ConsumerRow {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    prefix: String,
    #[prost(bool, tag = "3")]
    starts_at_earliest: bool,
    #[prost(uint64, tag = "4")]
    created_at_ms: u64,
    #[prost(bytes = "vec", tag = "5")]
    cursor_key: Vec<u8>,
    #[prost(uint32, tag = "6")]
    state: u32,
    #[prost(uint64, tag = "7")]
    revision: u64,
    #[prost(uint64, tag = "8")]
    seek_claim: u64,
}

pub(super) fn handle(
    store: &mut dyn RowStore,
    now: Time,
    basin: BasinId,
    change: ConsumerChange,
) -> Result<ConsumerOutcome, RegistryRefusal> {
    let key = |id| ConsumerKey { basin, id };
    match change {
        ConsumerChange::Create(new) => create(store, now, basin, &new),
        ConsumerChange::Delete { id, .. } => {
            let Some(consumer) = find(store, key(id))?.filter(|consumer| !consumer.is_deleting()) else {
                return Ok(ConsumerOutcome::NotFound);
            };
            Consumer { state: ConsumerState::Deleting, ..consumer }.write(store);
            Ok(ConsumerOutcome::Done)
        }
        ConsumerChange::Refuse(id) => {
            if let Some(consumer) = find(store, key(id))?.filter(|it| it.state == ConsumerState::Creating) {
                Consumer { state: ConsumerState::Deleting, ..consumer }.write(store);
            }
            Ok(ConsumerOutcome::Done)
        }
        ConsumerChange::MarkInstalled(id) => {
            if let Some(consumer) = find(store, key(id))?.filter(|it| it.state == ConsumerState::Creating) {
                Consumer { state: ConsumerState::Active, ..consumer }.write(store);
            }
            Ok(ConsumerOutcome::Done)
        }
        ConsumerChange::MarkUninstalled(id) => {
            if find(store, key(id))?.is_some_and(|consumer| consumer.is_deleting()) {
                store.remove(row_key(key(id)));
            }
            Ok(ConsumerOutcome::Done)
        }
        ConsumerChange::Retire(id) => retire(store, key(id)),
        ConsumerChange::BeginSeek { id, revision, above } => begin_seek(store, key(id), revision, above),
        ConsumerChange::EndSeek { id, claim } => end_seek(store, key(id), claim),
    }
}

/// Returns the key of the highest ID that was issued or retired. An ID up to it that has no row never gets one.
pub(super) fn last_id_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[5])
}

/// Returns the consumer to which a row's key belongs.
pub(super) fn consumer_of(row_key: &[u8]) -> Option<ConsumerKey> {
    let (_, basin, suffix) = split_key(row_key).filter(|(kind, ..)| *kind == RowKind::Consumer as u8)?;
    Some(ConsumerKey { basin, id: ConsumerId(u64::from_be_bytes(suffix.try_into().ok()?)) })
}

fn create(
    store: &mut dyn RowStore,
    now: Time,
    basin: BasinId,
    new: &NewConsumer,
) -> Result<ConsumerOutcome, RegistryRefusal> {
    let (Ok(name), Ok(prefix)) = (ConsumerName::try_from(new.name.as_str()), NamePrefix::of_stream(&new.prefix)) else {
        return Ok(ConsumerOutcome::Refused(CreationRefusal::Malformed));
    };
    let rows = store.scan(&RowKind::Consumer.prefix(basin), None, CONSUMERS_PER_BASIN_MAX);
    let others: Option<Vec<_>> = rows.iter().map(|(key, value)| Consumer::decode(consumer_of(key)?, value)).collect();
    let others = others.ok_or_else(RegistryRefusal::undecodable_row)?;
    if let Some(other) = others.iter().find(|other| other.name == name && !other.is_deleting()) {
        let is_same = other.prefix == prefix && other.start == new.start;
        let taken = ConsumerOutcome::Refused(CreationRefusal::NameTaken);
        return Ok(if is_same { ConsumerOutcome::Exists(other.id) } else { taken });
    }
    if let Err(refusal) = check_room(store, basin, &others, &prefix) {
        return Ok(ConsumerOutcome::Refused(refusal));
    }
    let last_id = read::<u64>(store, &last_id_key())?.unwrap_or(0);
    let id = ConsumerId(next_counter(store, now.wall_ms)?.max(last_id.saturating_add(1)));
    store.put(last_id_key(), id.0.encode_to_vec().into());
    let start = new.start;
    let cursor_key = new.cursor_key;
    let state = ConsumerState::Creating;
    // A seek for an earlier consumer of this name must not match.
    let revision = id.0 % FIRST_REVISION_END;
    let created_at_ms = now.wall_ms;
    let holder = store.holder();
    Consumer {
        basin,
        id,
        name,
        prefix,
        start,
        created_at_ms,
        cursor_key,
        state,
        revision,
        seek_claim: revision,
        holder,
    }
    .write(store);
    Ok(ConsumerOutcome::Created(id))
}

/// Checks the limits for a consumer next to the `others` of its basin. Those that are being deleted still count,
/// because groups hold their positions.
fn check_room(
    store: &dyn RowStore,
    basin: BasinId,
    others: &[Consumer],
    prefix: &NamePrefix,
) -> Result<(), CreationRefusal> {
    let check = |counted: Vec<&Consumer>| {
        if !has_share_left(store, basin, &counted) {
            return Err(CreationRefusal::TooMany);
        }
        // Among the names under the prefix, the most matches are at the prefix itself or at a longer one.
        let prefixes = || counted.iter().map(|other| other.prefix.as_str());
        let matches_count = |name: &str| prefixes().filter(|other| name.starts_with(*other)).count();
        let longer = prefixes().filter(|other| other.starts_with(prefix.as_str()));
        let is_full = longer.chain([prefix.as_str()]).any(|name| matches_count(name) >= CONSUMERS_PER_STREAM_MAX);
        if is_full { Err(CreationRefusal::TooManyMatches) } else { Ok(()) }
    };
    check(others.iter().filter(|other| !other.is_deleting()).collect())?;
    if others.iter().any(Consumer::is_deleting) {
        check(others.iter().collect()).map_err(|_| CreationRefusal::DeletionPending)?;
    }
    Ok(())
}

/// Returns true if the client may add a consumer to `basin`, of whose consumers only `counted` count.
fn has_share_left(store: &dyn RowStore, basin: BasinId, counted: &[&Consumer]) -> bool {
    let mut in_all = Usage::new();
    let mut in_basin = Usage::new();
    for (key, value) in store.scan(&[RowKind::Consumer as u8], None, CONSUMERS_MAX) {
        let Some(consumer) = consumer_of(&key) else { continue };
        if consumer.basin != basin || counted.iter().any(|other| other.id == consumer.id) {
            in_all.take(holder_of(&value).or_basin(consumer.basin), 1);
            in_basin.take(holder_of(&value), usize::from(consumer.basin == basin));
        }
    }
    in_all.room(Pool::Consumers, store.holder().or_basin(basin), CONSUMERS_MAX) > 0
        && in_basin.room(Pool::BasinConsumers, store.holder(), CONSUMERS_PER_BASIN_MAX) > 0
}

fn retire(store: &mut dyn RowStore, consumer: ConsumerKey) -> Result<ConsumerOutcome, RegistryRefusal> {
    // A row that cannot be decoded protects its consumer too.
    if store.get(&row_key(consumer)).is_some() {
        return Ok(ConsumerOutcome::Exists(consumer.id));
    }
    if read::<u64>(store, &last_id_key())?.unwrap_or(0) < consumer.id.0 {
        store.put(last_id_key(), consumer.id.0.encode_to_vec().into());
    }
    Ok(ConsumerOutcome::Done)
}

fn begin_seek(
    store: &mut dyn RowStore,
    key: ConsumerKey,
    revision: u64,
    above: u64,
) -> Result<ConsumerOutcome, RegistryRefusal> {
    let Some(consumer) = find(store, key)?.filter(|consumer| !consumer.is_deleting()) else {
        return Ok(ConsumerOutcome::NotFound);
    };
    if consumer.revision != revision {
        return Ok(ConsumerOutcome::Superseded);
    }
    let seek_claim = consumer.seek_claim.max(above).saturating_add(1);
    Consumer { seek_claim, ..consumer }.write(store);
    Ok(ConsumerOutcome::Claimed(seek_claim))
}

fn end_seek(store: &mut dyn RowStore, key: ConsumerKey, claim: u64) -> Result<ConsumerOutcome, RegistryRefusal> {
    let Some(consumer) = find(store, key)?.filter(|consumer| !consumer.is_deleting()) else {
        return Ok(ConsumerOutcome::NotFound);
    };
    if consumer.seek_claim == claim {
        Consumer { revision: claim, ..consumer }.write(store);
    } else if consumer.revision != claim {
        return Ok(ConsumerOutcome::Superseded);
    }
    Ok(ConsumerOutcome::Done)
}

fn find(store: &dyn RowStore, consumer: ConsumerKey) -> Result<Option<Consumer>, RegistryRefusal> {
    let value = store.get(&row_key(consumer));
    value.map(|value| Consumer::decode(consumer, &value).ok_or_else(RegistryRefusal::undecodable_row)).transpose()
}

fn row_key(consumer: ConsumerKey) -> Bytes {
    key(RowKind::Consumer, consumer.basin, &consumer.id.0.to_be_bytes())
}

#[cfg(test)]
mod tests;
