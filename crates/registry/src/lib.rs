//! The registry: grants, rate limits, network policies, named consumers, token activity and the feature level. For the
//! Kafka API, it also has the topics, brokers and producer IDs. It uses no I/O, clock or randomness.
//!
//! Its state is the keyed rows ([`store`]) of the metadata group, and [`handle`] is the only code that changes them.
//! Every node decodes the applied rows into a [`RegistryView`], from which its workers serve lookups.
//!
//! A topic row states what the topic should be. The partitions are streams in other Raft groups, so a reconciler brings
//! them up to date and then records the revision that it has reached (see [`SyncPlan`]).

mod config;
mod consumers;
mod default_retention;
mod grants;
mod limits;
mod message;
mod network_policies;
mod refusal;
mod rewinds;
mod rows;
mod s2_change;
mod serde_remote;
mod settings;
pub mod store;
mod stream_change;
mod sync;
mod time;
mod token_activity;
mod topic;
mod topic_changes;
mod view;

use model::FeatureLevel;
use prost::Message as _;

pub use self::config::{ConfigEdit, EditKind, TopicConfig};
pub use self::consumers::{
    CONSUMERS_MAX, Consumer, ConsumerChange, ConsumerOutcome, ConsumerState, CreationRefusal, NewConsumer,
};
pub use self::default_retention::{DEFAULT_RETENTION, retention_of_new_topics};
pub use self::grants::{GrantsView, PrincipalGrants};
pub use self::limits::{LIMITS_MAX, LimitSubject, StoredLimits};
pub use self::message::{PolicyOutcome, RegistryRequest, RegistryResponse, TopicChange, TopicRequest};
pub use self::network_policies::has_policy;
pub use self::refusal::{RefusalReason, RegistryRefusal};
use self::rewinds::rewind_report_key;
pub use self::rewinds::{AbortedPart, RewindReport, TrimmedStreams};
pub use self::rows::{
    Broker, DEFAULT_LISTENER, ListenerAddress, decode_feature_level, feature_level_key, feature_level_row,
};
use self::rows::{broker_key, broker_prefix, last_backup_key, next_counter, read, removed_broker_id_key};
pub use self::s2_change::check_s2_change;
pub use self::settings::{EXPOSED_STREAM, MESSAGE_BYTES_MAX, STORAGE_CLASS, Setting, SettingKind, TOPIC_SETTINGS};
use self::store::RowStore;
pub use self::stream_change::{SettingRevisions, StreamChange};
pub use self::sync::{PartitionAction, SyncPlan};
pub use self::time::Time;
pub use self::token_activity::TokenUse;
pub use self::topic::{PARTITIONS_MAX, Topic};
pub use self::topic_changes::shortens_retention;
pub use self::view::RegistryView;

/// Executes a request on the leader of the metadata group. A refused request has no effect.
pub fn handle(store: &mut dyn RowStore, now: Time, request: RegistryRequest) -> RegistryResponse {
    let wall_ms = now.wall_ms;
    let result = match request {
        RegistryRequest::RaiseFeatureLevel { level } => raise_feature_level(store, level),
        RegistryRequest::AllocateProducerId => {
            next_counter(store, wall_ms).map(|id| RegistryResponse::ProducerId(id.cast_signed()))
        }
        RegistryRequest::RegisterListeners { node, host, port, rack, named_listeners } => {
            register_broker(store, Broker { node, id: 0, host, port, rack, named_listeners })
        }
        RegistryRequest::Topic(request) => topic_changes::handle(store, wall_ms, request),
        RegistryRequest::CreatePolicy { id, cidrs } => {
            Ok(RegistryResponse::Policy(network_policies::create(store, wall_ms, &id, &cidrs)))
        }
        RegistryRequest::DeletePolicy { id } => Ok(RegistryResponse::Policy(network_policies::delete(store, &id))),
        RegistryRequest::SetLimits { subject, limits } => {
            limits::set(store, &subject, limits).map(|()| RegistryResponse::Done)
        }
        RegistryRequest::RecordTokenUse { used, ended } => {
            token_activity::record(store, &used, &ended);
            Ok(RegistryResponse::Done)
        }
        RegistryRequest::AddGrants { grants, grantor } => {
            grants::add(store, &grants, grantor.as_ref()).map(|()| RegistryResponse::Done)
        }
        RegistryRequest::RemoveGrants { grants } => {
            grants::remove(store, &grants);
            Ok(RegistryResponse::Done)
        }
        RegistryRequest::Consumer { basin, change } => {
            consumers::handle(store, now, basin, change).map(RegistryResponse::Consumer)
        }
        RegistryRequest::RecordRewinds(report) => {
            store.put(rewind_report_key(), report.encode_to_vec().into());
            Ok(RegistryResponse::Done)
        }
        RegistryRequest::RecordBackup { started_ms } => {
            record_backup(store, wall_ms, started_ms);
            Ok(RegistryResponse::Done)
        }
    };
    result.unwrap_or_else(RegistryResponse::Refused)
}

fn raise_feature_level(store: &mut dyn RowStore, level: u32) -> Result<RegistryResponse, RegistryRefusal> {
    if read::<u32>(store, &feature_level_key())?.unwrap_or(0) < level {
        let (key, value) = feature_level_row(FeatureLevel(level));
        store.put(key, value);
    }
    Ok(RegistryResponse::Done)
}

/// The time is capped at `wall_ms`, because a time in the future would hide that later backups fail.
fn record_backup(store: &mut dyn RowStore, wall_ms: u64, started_ms: u64) {
    let stored_ms = read::<u64>(store, &last_backup_key()).ok().flatten().unwrap_or(0);
    let latest_ms = stored_ms.max(started_ms).min(wall_ms);
    store.put(last_backup_key(), latest_ms.encode_to_vec().into());
}

/// Stores a node's addresses. A node keeps its broker ID, and a new node gets one that was never used.
fn register_broker(store: &mut dyn RowStore, broker: Broker) -> Result<RegistryResponse, RegistryRefusal> {
    let known = brokers(store)?;
    let id = match known.iter().find(|other| other.node == broker.node) {
        Some(before) => before.id,
        None if known.len() < BROKERS_MAX => {
            known.iter().map(|other| other.id).fold(removed_broker_id(store)?, i32::max) + 1
        }
        None => {
            let message = format!("the cluster already has {BROKERS_MAX} brokers");
            return Err(RegistryRefusal::new(RefusalReason::NotAllowed, message));
        }
    };
    let broker = Broker { id, ..broker };
    if !known.contains(&broker) {
        store.put(broker_key(broker.node), broker.encode());
    }
    Ok(RegistryResponse::Done)
}

/// Deletes the brokers of the nodes that have been removed from the cluster. Their IDs are never used again.
pub fn remove_brokers(store: &mut dyn RowStore, is_removed: impl Fn(u64) -> bool) {
    let Ok(known) = brokers(store) else { return };
    let Ok(id_before) = removed_broker_id(store) else { return };
    let mut id_max = id_before;
    for broker in known.into_iter().filter(|broker| is_removed(broker.node)) {
        id_max = id_max.max(broker.id);
        store.remove(broker_key(broker.node));
    }
    if id_max > id_before {
        store.put(removed_broker_id_key(), id_max.encode_to_vec().into());
    }
}

fn brokers(store: &dyn RowStore) -> Result<Vec<Broker>, RegistryRefusal> {
    let rows = store.scan(&broker_prefix(), None, BROKERS_MAX);
    rows.iter().map(|(_, value)| Broker::decode(value).ok_or_else(RegistryRefusal::undecodable_row)).collect()
}

fn removed_broker_id(store: &dyn RowStore) -> Result<i32, RegistryRefusal> {
    Ok(read::<i32>(store, &removed_broker_id_key())?.unwrap_or(0))
}

/// The maximum number of brokers.
const BROKERS_MAX: usize = 4096;

#[cfg(test)]
mod tests;
