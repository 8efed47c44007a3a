//! The life of a topic row: creation, changes, progress reports from the reconciler, and deletion.

use bytes::Bytes;
use model::kafka::{TopicId, TopicName};
use model::{BasinId, ResolvedStreamConfig, StreamConfig, StreamName};
use prost::Message as _;

use super::config::{ConfigEdit, TopicConfig};
use super::message::{RegistryResponse, TopicChange, TopicRequest};
use super::refusal::{RefusalReason, RegistryRefusal};
use super::rows::{history_key, key, next_counter, read};
use super::stream_change::{SettingRevisions, StreamChange};
use super::topic::{PARTITIONS_MAX, Topic, topic_of_partition};
use crate::store::{NO_BASIN, RowKind, RowStore, split_holder};

/// Returns true if the request changes a topic so that it keeps fewer records. That must work in a full log.
#[must_use]
pub fn shortens_retention(store: &dyn RowStore, request: &TopicRequest) -> bool {
    let TopicChange::Alter { edits, resets_others } = &request.change else { return false };
    let Ok(Some(topic)) = load(store, request.basin, &request.name) else { return false };
    let of_partitions = |config: &TopicConfig| {
        config.stream_change(u32::MAX).apply_to_resolved(&ResolvedStreamConfig::default(), &StreamConfig::default())
    };
    let altered = topic.config.altered(edits, *resets_others);
    altered.is_ok_and(|altered| of_partitions(&altered).retains_less_than(&of_partitions(&topic.config)))
}

pub(super) fn handle(
    store: &mut dyn RowStore,
    wall_ms: u64,
    request: TopicRequest,
) -> Result<RegistryResponse, RegistryRefusal> {
    let TopicRequest { basin, name, id, validate_only, change } = request;
    let mut before = load(store, basin, &name)?;
    let existing = before.clone().filter(|topic| topic.id == id).ok_or_else(|| unknown_topic(&name));
    let live = existing.clone().and_then(|topic| if topic.is_deleting { Err(unknown_topic(&name)) } else { Ok(topic) });
    let is_resync = change == TopicChange::Resync;
    let mut after = match change {
        TopicChange::Create { partitions_count, settings, may_adopt, replication_factor } => match (&before, live) {
            (_, Ok(topic)) => topic,
            (Some(other), Err(_)) => return Err(already_exists(other)),
            (None, Err(_)) => {
                let topic = create(store, basin, name, id, partitions_count, &settings)?;
                allow_adoption(Topic { replication_factor, ..topic }, may_adopt)
            }
        },
        TopicChange::Alter { edits, resets_others } => {
            // The streams can have other values than the topic, so a setting counts as changed whenever it is named.
            let named = TopicConfig::new(&edits).map_or(0, |config| config.managed_settings());
            before = before.map(|topic| Topic { managed_settings: topic.managed_settings & !named, ..topic });
            alter(store, changeable(live?)?, &edits, resets_others)?
        }
        TopicChange::Grow { partitions_count, may_adopt } => {
            allow_adoption(grow(changeable(live?)?, partitions_count)?, may_adopt)
        }
        TopicChange::SetReplicationFactor { replication_factor } => {
            Topic { replication_factor: Some(replication_factor), ..changeable(live?)? }
        }
        TopicChange::Delete => Topic { is_deleting: true, is_restoring: false, ..existing? },
        TopicChange::MarkSynced { revision, term, partitions_count, locations } => {
            mark_synced(existing?, revision, term, partitions_count, locations)
        }
        TopicChange::MarkFailed { revision, reason } => mark_failed(existing?, revision, reason),
        TopicChange::Resync => existing?,
        TopicChange::BeginRestore { restore_id, partitions_count, settings } => match &before {
            Some(topic) if topic.restore_id == Some(restore_id) && !topic.is_deleting => topic.clone(),
            Some(other) => return Err(already_exists(other)),
            None => restoring(create(store, basin, name, id, partitions_count, &settings)?, restore_id)?,
        },
        TopicChange::FinishRestore => Topic { is_restoring: false, ..live? },
    };
    if validate_only || (!is_resync && before.as_ref() == Some(&after)) {
        return Ok(RegistryResponse::Revision(after.revision));
    }
    if is_resync || before.as_ref().is_none_or(|before| affects_partitions(before, &after)) {
        start_revision(&mut after, before.as_ref(), next_counter(store, wall_ms)?);
    }
    if before.is_none() {
        // Only now is the counter certain to have a first value.
        let first_producer_id: i64 = read(store, &history_key(NO_BASIN))?.unwrap_or(0);
        after.new_producer_id_min = after.new_producer_id_min.max(first_producer_id);
    }
    let revision = after.revision;
    save(store, wall_ms, after)?;
    Ok(RegistryResponse::Revision(revision))
}

fn create(
    store: &dyn RowStore,
    basin: BasinId,
    name: TopicName,
    id: TopicId,
    partitions_count: u32,
    settings: &[ConfigEdit],
) -> Result<Topic, RegistryRefusal> {
    let config = TopicConfig::new(settings)?;
    check_partitions_count(&config, partitions_count)?;
    check_streams_are_free(store, basin, &name, &config)?;
    Ok(Topic {
        basin,
        name,
        id,
        holder: store.holder(),
        managed_settings: config.managed_settings(),
        setting_revisions: SettingRevisions::default(),
        adoptable_count: 0,
        config,
        partitions_count,
        ready_count: 0,
        replication_factor: None,
        revision: 0,
        synced_revision: 0,
        synced_term: 0,
        is_deleting: false,
        restore_id: None,
        is_restoring: false,
        failure: None,
        new_producer_id_min: read(store, &history_key(basin))?.unwrap_or(0),
        locations: Vec::new(),
    })
}

fn restoring(topic: Topic, restore_id: u64) -> Result<Topic, RegistryRefusal> {
    if topic.config.exposed_stream.is_some() {
        return Err(RegistryRefusal::new(
            RefusalReason::InvalidConfig,
            "a restored topic cannot expose an existing stream",
        ));
    }
    Ok(Topic { restore_id: Some(restore_id), is_restoring: true, ..topic })
}

/// Refuses a client's change to a topic that is being restored.
fn changeable(topic: Topic) -> Result<Topic, RegistryRefusal> {
    if topic.is_restoring {
        let message = format!("topic `{}` is being restored from a backup; change it afterwards", topic.name);
        return Err(RegistryRefusal::new(RefusalReason::NotAllowed, message));
    }
    Ok(topic)
}

fn alter(
    store: &dyn RowStore,
    topic: Topic,
    edits: &[ConfigEdit],
    resets_others: bool,
) -> Result<Topic, RegistryRefusal> {
    let config = topic.config.altered(edits, resets_others)?;
    if store.is_full() && limited_bytes(&config) > limited_bytes(&topic.config).max(FREE_SETTINGS_BYTES) {
        let message = "the memory for Kafka topics is used up, or this principal's share of it, so the settings of a \
                       topic cannot grow; delete unused topics, or raise the `kafka-state-bytes-max` setting";
        return Err(RegistryRefusal::new(RefusalReason::NotAllowed, message));
    }
    Ok(Topic { managed_settings: topic.managed_settings | config.managed_settings(), config, ..topic })
}

/// Returns the size of the settings without the retention limits. Those are short, and may be needed to free space.
fn limited_bytes(config: &TopicConfig) -> usize {
    let limited =
        config.explicit.iter().filter(|(name, _)| !matches!(name.as_str(), "retention.ms" | "retention.bytes"));
    limited.map(|(name, value)| name.len() + value.len()).sum()
}

fn allow_adoption(topic: Topic, may_adopt: bool) -> Topic {
    if may_adopt { Topic { adoptable_count: topic.partitions_count, ..topic } } else { topic }
}

fn start_revision(topic: &mut Topic, before: Option<&Topic>, revision: u64) {
    let before = before.map_or_else(StreamChange::default, Topic::stream_change);
    topic.setting_revisions = topic.stream_change().revisions_after(&before, revision);
    topic.revision = revision;
    topic.failure = None;
}

fn grow(topic: Topic, partitions_count: u32) -> Result<Topic, RegistryRefusal> {
    if partitions_count <= topic.partitions_count {
        let Topic { name, partitions_count: count, .. } = topic;
        let message = format!("topic `{name}` already has {count} partitions, and their number can only increase");
        return Err(RegistryRefusal::new(RefusalReason::InvalidPartitions, message));
    }
    check_partitions_count(&topic.config, partitions_count)?;
    Ok(Topic { partitions_count, ..topic })
}

/// Records the reconciler's progress, even if the topic has changed since. Constant changes then cannot keep new
/// partitions hidden.
fn mark_synced(topic: Topic, revision: u64, term: u64, partitions_count: u32, locations: Vec<u8>) -> Topic {
    if revision <= topic.synced_revision || revision > topic.revision {
        return topic;
    }
    let failure = topic.failure.filter(|_| revision < topic.revision);
    Topic { synced_revision: revision, synced_term: term, ready_count: partitions_count, locations, failure, ..topic }
}

fn mark_failed(topic: Topic, revision: u64, reason: String) -> Topic {
    if revision == topic.revision && !topic.is_synced() { Topic { failure: Some(reason), ..topic } } else { topic }
}

fn affects_partitions(before: &Topic, after: &Topic) -> bool {
    let wanted = |topic: &Topic| (topic.partitions_count, topic.is_deleting, topic.stream_change());
    wanted(before) != wanted(after)
}

fn check_partitions_count(config: &TopicConfig, count: u32) -> Result<(), RegistryRefusal> {
    let message = if config.exposed_stream.is_some() && count != 1 {
        "a topic with the `millrace.stream` setting must have exactly one partition".to_owned()
    } else if !(1..=PARTITIONS_MAX).contains(&count) {
        format!("the number of partitions must be from 1 to {PARTITIONS_MAX}")
    } else {
        return Ok(());
    };
    Err(RegistryRefusal::new(RefusalReason::InvalidPartitions, message))
}

/// Ensures that no stream belongs to two topics. A topic reserves the names of all partitions that it could ever have.
fn check_streams_are_free(
    store: &dyn RowStore,
    basin: BasinId,
    name: &TopicName,
    config: &TopicConfig,
) -> Result<(), RegistryRefusal> {
    let text = |owner: Bytes| String::from_utf8_lossy(split_holder(&owner).1).into_owned();
    let owner = match &config.exposed_stream {
        None => {
            let prefix = key(RowKind::Topic, basin, format!("{EXPOSED_PARTITION}{name}/").as_bytes());
            store.scan(&prefix, None, 1).pop().map(|(_, owner)| text(owner))
        }
        Some(stream) => {
            let namesake = topic_of_partition(stream).map(|name| load(store, basin, &name)).transpose()?.flatten();
            let namesake = namesake.filter(|topic| topic.config.exposed_stream.is_none());
            store.get(&exposed_key(basin, stream)).map(text).or(namesake.map(|topic| topic.name.to_string()))
        }
    };
    owner.map_or(Ok(()), |owner| {
        let message = format!("topic `{name}` cannot use a stream name that is reserved for topic `{owner}`");
        Err(RegistryRefusal::new(RefusalReason::NotAllowed, message))
    })
}

fn load(store: &dyn RowStore, basin: BasinId, name: &TopicName) -> Result<Option<Topic>, RegistryRefusal> {
    let decode = |value: Bytes| Topic::decode(basin, name.clone(), &value).ok_or_else(RegistryRefusal::undecodable_row);
    store.get(&topic_key(basin, name)).map(decode).transpose()
}

/// Writes a topic's rows, or removes them once its deletion is complete.
fn save(store: &mut dyn RowStore, wall_ms: u64, topic: Topic) -> Result<(), RegistryRefusal> {
    let key = topic_key(topic.basin, &topic.name);
    let exposed_key = topic.config.exposed_stream.as_ref().map(|stream| exposed_key(topic.basin, stream));
    if topic.is_deleting && topic.is_synced() {
        let new_producer_id_min = next_counter(store, wall_ms)?.cast_signed();
        store.put(history_key(topic.basin), new_producer_id_min.encode_to_vec().into());
        exposed_key.into_iter().chain([key]).for_each(|key| store.remove(key));
        return Ok(());
    }
    if let Some(exposed_key) = exposed_key {
        store.put(exposed_key, topic.name.to_string().into());
    }
    store.put(key, topic.encode());
    Ok(())
}

fn topic_key(basin: BasinId, name: &TopicName) -> Bytes {
    key(RowKind::Topic, basin, name.as_str().as_bytes())
}

/// Returns the key of the row that names the topic which exposes a stream.
fn exposed_key(basin: BasinId, stream: &StreamName) -> Bytes {
    let marker = if topic_of_partition(stream).is_some() { EXPOSED_PARTITION } else { EXPOSED_OTHER };
    key(RowKind::Topic, basin, format!("{marker}{stream}").as_bytes())
}

fn unknown_topic(name: &TopicName) -> RegistryRefusal {
    RegistryRefusal::new(RefusalReason::UnknownTopic, format!("topic `{name}` does not exist"))
}

fn already_exists(topic: &Topic) -> RegistryRefusal {
    let state = match (topic.is_deleting, topic.is_restoring) {
        (true, _) => "is marked for deletion",
        (false, true) => "is being restored from a backup",
        (false, false) => "already exists",
    };
    RegistryRefusal::new(RefusalReason::TopicExists, format!("Topic '{}' {state}.", topic.name))
}

/// The size up to which a topic's settings may grow even if the rows are at their bound, in bytes.
const FREE_SETTINGS_BYTES: usize = 128;

/// Key prefixes for exposed streams whose names do and do not have the form `TOPIC/PARTITION`. No topic name contains
/// these characters.
const EXPOSED_PARTITION: char = '/';
const EXPOSED_OTHER: char = '#';
