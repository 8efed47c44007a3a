//! The encoding of stream configurations in the log, in checkpoints and between peers (docs/contributors/formats.md).
//!
//! ```text
//! config     bits u8 | storage class bytes | age_secs u64 | mode u8 | min_age_secs u64 | [extension+ | 0]
//! extension  tag u8 | fields
//! ```
//!
//! Extensions are present only if the highest bit is set. An unknown tag is rejected,
//! because ignoring a setting could delete records.

use model::config::{
    CompactionConfig, PartitionBinding, ResolvedStreamConfig, RetentionPolicy, StreamConfig, TimestampingMode,
};
use model::kafka::TopicId;

use crate::format::codec::{Malformed, Reader, Writer};

/// Encodes a client's settings.
pub(crate) fn put_stream_config(w: &mut Writer, config: &StreamConfig) {
    put_config(w, config, Internal::default());
}

/// Decodes the output of [`put_stream_config`].
pub(crate) fn get_stream_config(r: &mut Reader<'_>) -> Result<StreamConfig, Malformed> {
    let (config, internal) = get_config(r)?;
    if internal == Internal::default() { Ok(config) } else { Err(Malformed) }
}

/// Encodes a stream's complete configuration, including its partition binding.
pub(crate) fn put_resolved_config(w: &mut Writer, config: &ResolvedStreamConfig) {
    put_config(w, &config.to_config(), Internal { partition: config.partition, is_restoring: config.is_restoring });
}

/// Decodes the output of [`put_resolved_config`].
pub(crate) fn get_resolved_config(r: &mut Reader<'_>) -> Result<ResolvedStreamConfig, Malformed> {
    let (config, Internal { partition, is_restoring }) = get_config(r)?;
    let mut resolved = config.resolve(&StreamConfig::default());
    resolved.partition = partition;
    resolved.is_restoring = is_restoring;
    Ok(resolved)
}

/// Encodes compaction settings.
pub(crate) fn put_compaction(w: &mut Writer, compaction: &CompactionConfig) {
    let CompactionConfig {
        key_header,
        min_lag_ms,
        max_lag_ms,
        tombstone_retention_ms,
        min_dirty_ratio,
        min_dirty_bytes,
        min_dirty_age_ms,
    } = compaction;
    w.bytes(key_header.as_bytes()).u64(*min_lag_ms).option_u64(*max_lag_ms);
    w.u64(*tombstone_retention_ms).u32(*min_dirty_ratio).u64(*min_dirty_bytes).u64(*min_dirty_age_ms);
}

/// Decodes the output of [`put_compaction`].
pub(crate) fn get_compaction(r: &mut Reader<'_>) -> Result<CompactionConfig, Malformed> {
    let key_header = r.str()?;
    if key_header.len() > CompactionConfig::KEY_HEADER_BYTES_MAX {
        return Err(Malformed);
    }
    Ok(CompactionConfig {
        key_header: key_header.into(),
        min_lag_ms: r.u64()?,
        max_lag_ms: r.option_u64()?,
        tombstone_retention_ms: r.u64()?,
        min_dirty_ratio: r.u32()?,
        min_dirty_bytes: r.u64()?,
        min_dirty_age_ms: r.u64()?,
    })
}

/// The parts of a stream's configuration that no client sets.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Internal {
    partition: Option<PartitionBinding>,
    is_restoring: bool,
}

fn put_config(w: &mut Writer, config: &StreamConfig, internal: Internal) {
    let has_extensions = config.has_extensions() || internal != Internal::default();
    let set = [
        config.storage_class.is_some(),
        config.retention.is_some(),
        config.timestamping_mode.is_some(),
        config.timestamping_uncapped.is_some(),
        config.delete_on_empty_min_age_secs.is_some(),
        config.retention == Some(RetentionPolicy::Infinite),
        config.timestamping_uncapped == Some(true),
        has_extensions,
    ];
    w.u8(set.iter().rev().fold(0, |bits, set| bits << 1 | u8::from(*set)));
    w.bytes(config.storage_class.as_deref().unwrap_or("").as_bytes());
    w.u64(match config.retention {
        Some(RetentionPolicy::AgeSecs(secs)) => secs,
        Some(RetentionPolicy::Infinite) | None => 0,
    });
    w.u8(match config.timestamping_mode {
        Some(TimestampingMode::ClientPrefer) | None => 0,
        Some(TimestampingMode::ClientRequire) => 1,
        Some(TimestampingMode::Arrival) => 2,
    });
    w.u64(config.delete_on_empty_min_age_secs.unwrap_or(0));
    if has_extensions {
        put_extensions(w, config, internal);
    }
}

fn put_extensions(w: &mut Writer, config: &StreamConfig, internal: Internal) {
    if let Some(bytes) = config.retention_bytes {
        w.u8(TAG_RETENTION_BYTES).u64(bytes);
    }
    if let Some(compaction) = &config.compaction {
        put_compaction(w.u8(TAG_COMPACTION), compaction);
    }
    if let Some(PartitionBinding { topic_id, revision, new_producer_id_min, is_adopted }) = &internal.partition {
        w.u8(TAG_PARTITION).u128(topic_id.0).u64(*revision).u64(new_producer_id_min.cast_unsigned());
        w.u8(u8::from(*is_adopted));
    }
    if internal.is_restoring {
        w.u8(TAG_RESTORING);
    }
    w.u8(TAG_END);
}

fn get_config(r: &mut Reader<'_>) -> Result<(StreamConfig, Internal), Malformed> {
    let bits = r.u8()?;
    let set = |bit: u8| bits & (1 << bit) != 0;
    let class = r.str()?;
    let age_secs = r.u64()?;
    let mode = match r.u8()? {
        0 => TimestampingMode::ClientPrefer,
        1 => TimestampingMode::ClientRequire,
        2 => TimestampingMode::Arrival,
        _ => return Err(Malformed),
    };
    let min_age_secs = r.u64()?;
    let retention = if set(5) { RetentionPolicy::Infinite } else { RetentionPolicy::AgeSecs(age_secs) };
    let mut config = StreamConfig {
        storage_class: set(0).then(|| class.into()),
        retention: set(1).then_some(retention),
        timestamping_mode: set(2).then_some(mode),
        timestamping_uncapped: set(3).then_some(set(6)),
        delete_on_empty_min_age_secs: set(4).then_some(min_age_secs),
        ..StreamConfig::default()
    };
    let internal = if set(7) { get_extensions(r, &mut config)? } else { Internal::default() };
    Ok((config, internal))
}

fn get_extensions(r: &mut Reader<'_>, config: &mut StreamConfig) -> Result<Internal, Malformed> {
    let mut internal = Internal::default();
    loop {
        match r.u8()? {
            TAG_END => return Ok(internal),
            TAG_RETENTION_BYTES => config.retention_bytes = Some(r.u64()?),
            TAG_COMPACTION => config.compaction = Some(get_compaction(r)?.into()),
            TAG_PARTITION => {
                let topic_id = TopicId(r.u128()?);
                let revision = r.u64()?;
                let new_producer_id_min = r.u64()?.cast_signed();
                let is_adopted = r.u8()? != 0;
                internal.partition = Some(PartitionBinding { topic_id, revision, new_producer_id_min, is_adopted });
            }
            TAG_RESTORING => internal.is_restoring = true,
            _ => return Err(Malformed),
        }
    }
}

const TAG_END: u8 = 0;
const TAG_RETENTION_BYTES: u8 = 1;
const TAG_COMPACTION: u8 = 2;
const TAG_PARTITION: u8 = 3;
const TAG_RESTORING: u8 = 4;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a configuration with every extension and the longest names.
    pub(crate) fn largest_config() -> ResolvedStreamConfig {
        let key_header = "k".repeat(CompactionConfig::KEY_HEADER_BYTES_MAX).into();
        let mut config = ResolvedStreamConfig::default();
        config.storage_class = Some("c".repeat(model::limits::STORAGE_CLASS_BYTES_MAX).into());
        config.retention_bytes = Some(0);
        config.compaction =
            Some(CompactionConfig { key_header, max_lag_ms: Some(4), ..CompactionConfig::default() }.into());
        config.partition = Some(PartitionBinding {
            topic_id: TopicId(u128::MAX),
            revision: 2,
            new_producer_id_min: 3,
            is_adopted: true,
        });
        config
    }

    fn encode(config: &ResolvedStreamConfig) -> Vec<u8> {
        let mut w = Writer::new();
        put_resolved_config(&mut w, config);
        w.finish()
    }

    #[test]
    fn a_configuration_without_extensions_keeps_its_old_encoding() {
        let expected = [&[0b1_1110, 0, 0, 0, 0][..], &604_800u64.to_le_bytes(), &[0; 9]].concat();
        assert_eq!(encode(&ResolvedStreamConfig::default()), expected);
    }

    #[test]
    fn unknown_extensions_and_bindings_in_client_settings_are_rejected() {
        let mut bytes = encode(&largest_config());
        assert_eq!(get_resolved_config(&mut Reader::new(&bytes)), Ok(largest_config()));
        assert_eq!(get_stream_config(&mut Reader::new(&bytes)), Err(Malformed));
        bytes.insert(bytes.len() - 1, 200);
        assert_eq!(get_resolved_config(&mut Reader::new(&bytes)), Err(Malformed));
    }
}
