//! The wire form of a leader's report on its progress with the tier.

use super::{Decoder, Encoder, Wire};
use crate::event::LineageStatus;
use crate::format::codec::Malformed;

/// Without `saved`, the flags are the boolean that protocol 13 has in their place.
impl Wire for LineageStatus {
    fn put(&self, out: &mut Encoder) {
        let Self { applied_index, unsaved_age_ms, is_rewinding, trimmed, trimmed_count, saved } = self;
        applied_index.put(out);
        unsaved_age_ms.put(out);
        out.head.u8((u8::from(*is_rewinding) * IS_REWINDING) | (u8::from(saved.is_some()) * HAS_SAVED));
        trimmed.put(out);
        trimmed_count.put(out);
        saved.iter().for_each(|saved| saved.put(out));
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let applied_index = Wire::get(from)?;
        let unsaved_age_ms = Wire::get(from)?;
        let flags = from.head.u8()?;
        if flags & !(IS_REWINDING | HAS_SAVED) != 0 {
            return Err(Malformed);
        }
        Ok(Self {
            applied_index,
            unsaved_age_ms,
            is_rewinding: flags & IS_REWINDING != 0,
            trimmed: Wire::get(from)?,
            trimmed_count: Wire::get(from)?,
            saved: (flags & HAS_SAVED != 0).then(|| Wire::get(from)).transpose()?,
        })
    }
}

const IS_REWINDING: u8 = 1;
const HAS_SAVED: u8 = 2;
