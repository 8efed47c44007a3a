//! The peer encoding of a stream reconfiguration.
//!
//! The fields that need feature level 1 come first, behind a marker, and only if they change something.

use std::sync::Arc;

use model::config::{CompactionConfig, Patch, StreamReconfiguration};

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
        if self.needs_feature_level() {
            out.head.u8(HAS_EXTENSIONS);
            retention_bytes.put(out);
            compaction.put(out);
        }
        storage_class.put(out);
        retention.put(out);
        timestamping_mode.put(out);
        timestamping_uncapped.put(out);
        delete_on_empty_min_age_secs.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let (retention_bytes, compaction) = if from.head.rest().first() == Some(&HAS_EXTENSIONS) {
            from.head.u8()?;
            Wire::get(from)?
        } else {
            (Patch::Keep, Patch::Keep)
        };
        Ok(Self {
            storage_class: Wire::get(from)?,
            retention: Wire::get(from)?,
            timestamping_mode: Wire::get(from)?,
            timestamping_uncapped: Wire::get(from)?,
            delete_on_empty_min_age_secs: Wire::get(from)?,
            retention_bytes,
            compaction,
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

/// The marker byte, at the position of the first patch's tag, which never has this value.
const HAS_EXTENSIONS: u8 = 0x80;
