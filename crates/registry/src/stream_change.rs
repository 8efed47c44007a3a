//! The rules by which a topic's settings reach a stream that already exists.
//!
//! A stream can have settings that its topic does not know of: it was adopted or exposed, or a restore has brought
//! back an older topic row. Overwriting them could delete records. A stream therefore receives each setting only once
//! after a client has changed it.

use std::sync::Arc;

use model::config::{PartitionBinding, Patch, RetentionPolicy, StreamReconfiguration};
use model::{ResolvedStreamConfig, StreamConfig};

/// The values that a topic has for the settings of its streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamChange {
    /// The settings that a client has ever determined through the topic.
    pub settings: StreamReconfiguration,
    /// When each of them last changed.
    pub revisions: SettingRevisions,
    /// True if the retention by age is only the topic's default, which must not shorten that of an adopted stream.
    pub is_default_age: bool,
}

/// For each setting of a stream, the revision of the topic in which it last changed.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SettingRevisions {
    /// The retention by age.
    #[prost(uint64, tag = "1")]
    pub age: u64,
    /// The retention by size.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The compaction settings.
    #[prost(uint64, tag = "3")]
    pub compaction: u64,
    /// The timestamping mode.
    #[prost(uint64, tag = "4")]
    pub timestamps: u64,
}

impl StreamChange {
    /// Returns the configuration of an existing stream after it is bound with `binding`.
    #[must_use]
    pub fn apply(self, current: &ResolvedStreamConfig, binding: PartitionBinding) -> ResolvedStreamConfig {
        let is_adopted = current.partition.is_none_or(|old| old.is_adopted || old.topic_id != binding.topic_id);
        let keeps_age = is_adopted && self.is_default_age && self.shortens_age_of(current);
        let is_due = |revision: u64| current.partition.is_none_or(|old| old.revision < revision);
        let Self { settings, revisions, .. } = self;
        let mut change = StreamReconfiguration {
            retention: patch_if(is_due(revisions.age) && !keeps_age, settings.retention),
            retention_bytes: patch_if(is_due(revisions.size), settings.retention_bytes),
            compaction: patch_if(is_due(revisions.compaction), settings.compaction),
            timestamping_mode: patch_if(is_due(revisions.timestamps), settings.timestamping_mode),
            ..StreamReconfiguration::default()
        };
        // Compaction by another header would remove records that are the newest of their key.
        if let (Patch::Set(new), Some(old)) = (&mut change.compaction, &current.compaction) {
            Arc::make_mut(new).key_header = Arc::clone(&old.key_header);
        }
        let mut config = change.apply_to_resolved(current, &StreamConfig::default());
        config.partition = Some(PartitionBinding { is_adopted, ..binding });
        config
    }

    /// Returns the revisions of the settings, with `revision` for those that differ from `before`.
    pub(super) fn revisions_after(&self, before: &Self, revision: u64) -> SettingRevisions {
        let new = &self.settings;
        let old = &before.settings;
        let last = self.revisions;
        let pick = |is_same: bool, last: u64| if is_same { last } else { revision };
        SettingRevisions {
            age: pick(new.retention == old.retention && self.is_default_age == before.is_default_age, last.age),
            size: pick(new.retention_bytes == old.retention_bytes, last.size),
            compaction: pick(new.compaction == old.compaction, last.compaction),
            timestamps: pick(new.timestamping_mode == old.timestamping_mode, last.timestamps),
        }
    }

    fn shortens_age_of(&self, stream: &ResolvedStreamConfig) -> bool {
        let Patch::Set(RetentionPolicy::AgeSecs(new_secs)) = self.settings.retention else { return false };
        stream.retention_age_secs.is_none_or(|secs| new_secs < secs)
    }
}

fn patch_if<T>(is_due: bool, patch: Patch<T>) -> Patch<T> {
    if is_due { patch } else { Patch::Keep }
}
