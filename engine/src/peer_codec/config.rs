//! The peer encoding of a stream reconfiguration.

use std::sync::Arc;

use model::config::{CompactionConfig, StreamReconfiguration};

use super::{Decoder, Encoder, Wire};
use crate::format::codec::Malformed;
use crate::stream::config_codec::{get_compaction, put_compaction};

impl Wire for StreamReconfiguration {
    fn put(&self, out: &mut Encoder) {
        let Self {
            storage_class,
            retention,
            timestamping_mode,
            timestamping_uncapped,
            delete_on_empty_min_age_secs,
            retention_bytes,
            compaction,
        } = self;
        storage_class.put(out);
        retention.put(out);
        timestamping_mode.put(out);
        timestamping_uncapped.put(out);
        delete_on_empty_min_age_secs.put(out);
        retention_bytes.put(out);
        compaction.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            storage_class: Wire::get(from)?,
            retention: Wire::get(from)?,
            timestamping_mode: Wire::get(from)?,
            timestamping_uncapped: Wire::get(from)?,
            delete_on_empty_min_age_secs: Wire::get(from)?,
            retention_bytes: Wire::get(from)?,
            compaction: Wire::get(from)?,
        })
    }
}

impl Wire for Arc<CompactionConfig> {
    fn put(&self, out: &mut Encoder) {
        put_compaction(&mut out.head, self);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        get_compaction(&mut from.head).map(Self::new)
    }
}
