//! The peer encoding of changes to the configuration of a stream.

use std::sync::Arc;

use model::config::{CompactionConfig, StreamReconfiguration};
use model::omitted_limits::OmittedLimits;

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

/// The last field of its frame. It is absent if no limit is omitted, which is the only form of protocol 13.
impl Wire for OmittedLimits {
    fn put(&self, out: &mut Encoder) {
        if *self != Self::NONE {
            out.head.u8(self.0);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        if from.head.is_empty() { Ok(Self::NONE) } else { from.head.u8().map(Self) }
    }
}
