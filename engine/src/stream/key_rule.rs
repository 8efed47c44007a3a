//! The stored parameters of a stream's encryption, and the encoding of its key rule (docs/contributors/formats.md).

use model::StreamId;
use model::key_check::{KeyCheck, KeyRule};

use crate::format::codec::{Malformed, Reader, Writer};

/// The parameters of a stream's encryption. A stream allocates them only if they differ from the defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Encryption {
    /// The ID to which the records are bound, if a backup has given a Standard or Express stream another one.
    pub(crate) original_id: Option<StreamId>,
    /// The keys with which the stream accepts records.
    pub(crate) key_rule: KeyRule,
}

/// Encodes a rule as its kind, and a check value with its length.
pub(crate) fn put_key_rule(w: &mut Writer, rule: KeyRule) {
    match rule {
        KeyRule::Any => w.u8(0),
        KeyRule::First => w.u8(1),
        KeyRule::Only(check) => w.u8(2).bytes(&check.0),
    };
}

/// Decodes the output of [`put_key_rule`].
pub(crate) fn get_key_rule(r: &mut Reader<'_>) -> Result<KeyRule, Malformed> {
    match r.u8()? {
        0 => Ok(KeyRule::Any),
        1 => Ok(KeyRule::First),
        2 => get_key_check(r).map(KeyRule::Only),
        _ => Err(Malformed),
    }
}

/// Decodes a check value that has a length.
pub(crate) fn get_key_check(r: &mut Reader<'_>) -> Result<KeyCheck, Malformed> {
    r.bytes()?.try_into().map(KeyCheck).map_err(|_| Malformed)
}
