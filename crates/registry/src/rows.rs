//! The keys of the metadata group's rows, and the rows that belong to no topic (docs/contributors/formats.md).

use std::sync::Arc;

use bytes::Bytes;
use model::{BasinId, FeatureLevel};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::refusal::RegistryRefusal;
use crate::store::{NO_BASIN, RowKind, RowStore};

/// The name of the listener that `--kafka-listen` defines.
pub const DEFAULT_LISTENER: &str = "default";

/// A node with a Kafka listener.
///
/// `host` and `port` are those of the default listener, or of the one that [`Broker::on_listener`] has selected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The node's ID.
    pub node: u64,
    /// The ID by which Kafka clients know the node.
    pub id: i32,
    /// The advertised host name or IP address.
    pub host: String,
    /// The advertised port, or 0 if the node lacks the listener.
    pub port: u16,
    /// The node's zone, if it has one.
    pub rack: Option<String>,
    /// The listeners other than the default one.
    pub named_listeners: Vec<ListenerAddress>,
}

/// The address at which clients reach one listener of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerAddress {
    /// The listener's name.
    pub name: String,
    /// The advertised host name or IP address.
    pub host: String,
    /// The advertised port.
    pub port: u16,
}

#[derive(Message)]
struct BrokerRow {
    #[prost(uint64, tag = "1")]
    node: u64,
    #[prost(int32, tag = "2")]
    id: i32,
    #[prost(string, tag = "3")]
    host: String,
    #[prost(uint32, tag = "4")]
    port: u32,
    #[prost(string, optional, tag = "5")]
    rack: Option<String>,
    #[prost(message, repeated, tag = "6")]
    named_listeners: Vec<ListenerRow>,
}

#[derive(Message)]
struct ListenerRow {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    host: String,
    #[prost(uint32, tag = "3")]
    port: u32,
}

impl Broker {
    /// Returns false if `host` and `port` are no address, because the node lacks that listener. It still keeps its ID.
    #[must_use]
    pub const fn has_listener(&self) -> bool {
        self.port != 0
    }

    /// Returns the broker as the clients of the listener `name` see it.
    #[must_use]
    pub fn on_listener(self: &Arc<Self>, name: &str) -> Arc<Self> {
        if name == DEFAULT_LISTENER {
            return Arc::clone(self);
        }
        let listener = self.named_listeners.iter().find(|listener| listener.name == name);
        let (host, port) = listener.map(|listener| (listener.host.clone(), listener.port)).unwrap_or_default();
        let rack = self.rack.clone();
        Arc::new(Self { node: self.node, id: self.id, host, port, rack, named_listeners: Vec::new() })
    }

    /// Returns the addresses of all listeners, including the default one.
    #[must_use]
    pub fn listeners(&self) -> Vec<ListenerAddress> {
        let default = ListenerAddress { name: DEFAULT_LISTENER.to_owned(), host: self.host.clone(), port: self.port };
        self.has_listener().then_some(default).into_iter().chain(self.named_listeners.iter().cloned()).collect()
    }

    pub(super) fn encode(self) -> Bytes {
        let Self { node, id, host, port, rack, named_listeners } = self;
        let row = |ListenerAddress { name, host, port }| ListenerRow { name, host, port: port.into() };
        let named_listeners = named_listeners.into_iter().map(row).collect();
        BrokerRow { node, id, host, port: port.into(), rack, named_listeners }.encode_to_vec().into()
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let BrokerRow { node, id, host, port, rack, named_listeners } = BrokerRow::decode(value).ok()?;
        let address =
            |ListenerRow { name, host, port }| Some(ListenerAddress { name, host, port: port.try_into().ok()? });
        let named_listeners = named_listeners.into_iter().map(address).collect::<Option<_>>()?;
        Some(Self { node, id, host, port: port.try_into().ok()?, rack, named_listeners })
    }
}

/// Returns the key with this kind, basin and suffix.
pub(super) fn key(kind: RowKind, basin: BasinId, suffix: &[u8]) -> Bytes {
    [&kind.prefix(basin), suffix].concat().into()
}

/// Splits a key into its kind's number, its basin and its suffix.
pub(super) fn split_key(key: &[u8]) -> Option<(u8, BasinId, &[u8])> {
    let (kind, rest) = key.split_first()?;
    let (basin, suffix) = rest.split_first_chunk()?;
    Some((*kind, BasinId(u64::from_be_bytes(*basin)), suffix))
}

/// Returns the key of the level that the latest finalization has committed.
#[must_use]
pub fn feature_level_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[1])
}

/// Returns the key and the value of the row that commits `level`.
#[must_use]
pub fn feature_level_row(level: FeatureLevel) -> (Bytes, Bytes) {
    (feature_level_key(), level.0.encode_to_vec().into())
}

/// Decodes the value of [`feature_level_key`]. Without the row, the result is 0.
#[must_use]
pub fn decode_feature_level(value: Option<&[u8]>) -> u32 {
    value.and_then(|value| u32::decode(value).ok()).unwrap_or(0)
}

/// Returns the key of the highest ID of any broker whose row was deleted.
pub(super) fn removed_broker_id_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[4])
}

/// Returns the key of the start time of the latest complete backup.
pub(super) fn last_backup_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[7])
}

pub(super) fn broker_prefix() -> Vec<u8> {
    RowKind::Broker.prefix(NO_BASIN)
}

pub(super) fn broker_key(node: u64) -> Bytes {
    key(RowKind::Broker, NO_BASIN, &node.to_be_bytes())
}

/// Returns the decoded value of a row, if the row exists.
pub(super) fn read<M: Message + Default>(store: &dyn RowStore, key: &[u8]) -> Result<Option<M>, RegistryRefusal> {
    store.get(key).map(|value| M::decode(value).map_err(|_| RegistryRefusal::undecodable_row())).transpose()
}

/// Advances the counter that gives out producer IDs, topic revisions, and the IDs and epochs of consumers, and returns
/// its value.
///
/// The counter never falls behind the clock in microseconds. A restore from an old catalog therefore repeats no value,
/// unless the clock has gone back by more than the age of that catalog.
pub(super) fn next_counter(store: &mut dyn RowStore, wall_ms: u64) -> Result<u64, RegistryRefusal> {
    let key = key(RowKind::Cluster, NO_BASIN, &[2]);
    let last = read::<u64>(store, &key)?.unwrap_or(0);
    let next = (last + 1).max(wall_ms.saturating_mul(1000).min(COUNTER_FROM_CLOCK_MAX));
    store.put(key, next.encode_to_vec().into());
    if last == 0 {
        store.put(history_key(NO_BASIN), next.encode_to_vec().into());
    }
    Ok(next)
}

/// Returns the key of the counter's value at a basin's last topic deletion, or for [`NO_BASIN`], of its first value.
/// A producer with a lower ID may have written to a topic that no longer exists.
pub(super) fn history_key(basin: BasinId) -> Bytes {
    key(RowKind::TopicHistory, basin, &[])
}

/// Producer IDs must be positive as an `i64`, even after an absurd clock reading.
const COUNTER_FROM_CLOCK_MAX: u64 = 1 << 62;
