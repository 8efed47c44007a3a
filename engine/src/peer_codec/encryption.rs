//! The peer encoding of the parameters of encryption, and of the basin settings that include them.
//!
//! The fields of feature level 5 are prefixes: a marker byte and a value, ahead of the encoding of protocol 13. They
//! are absent unless a basin or a stream uses that level.

use model::config::{BasinConfig, BasinReconfiguration, Cipher, StreamCipher};
use model::key_check::{KeyCheck, KeyRule};

use super::{Decoder, Encoder, Wire};
use crate::event::CipherSpec;
use crate::format::codec::Malformed;
use crate::stream::key_rule::{get_key_check, get_key_rule, put_key_rule};
use crate::stream::op::{get_original_id, put_original_id};

impl Wire for StreamCipher {
    fn put(&self, out: &mut Encoder) {
        put_prefix(self.checks_key.then_some(true), out);
        put_original_id(&mut out.head, self.original_id);
        self.cipher.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let checks_key = get_prefix(from)?.unwrap_or(false);
        let original_id = get_original_id(&mut from.head)?;
        Ok(Self { cipher: Cipher::get(from)?, original_id, checks_key })
    }
}

impl Wire for CipherSpec {
    fn put(&self, out: &mut Encoder) {
        put_prefix(self.allows_multiple_keys.then_some(true), out);
        self.cipher.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let allows_multiple_keys = get_prefix(from)?.unwrap_or(false);
        Ok(Self { cipher: Cipher::get(from)?, allows_multiple_keys })
    }
}

/// Implements [`Wire`] for the types that have the fields of a basin's configuration.
macro_rules! basin_settings {
    ($($type:ident),+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoder) {
                put_prefix(self.allow_multiple_keys, out);
                self.default_stream_config.put(out);
                self.stream_cipher.put(out);
                self.create_stream_on_append.put(out);
                self.create_stream_on_read.put(out);
            }

            fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                Ok(Self {
                    allow_multiple_keys: get_prefix(from)?,
                    default_stream_config: Wire::get(from)?,
                    stream_cipher: Wire::get(from)?,
                    create_stream_on_append: Wire::get(from)?,
                    create_stream_on_read: Wire::get(from)?,
                })
            }
        }
    )+};
}

basin_settings!(BasinConfig, BasinReconfiguration);

impl Wire for KeyCheck {
    fn put(&self, out: &mut Encoder) {
        out.head.bytes(&self.0);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        get_key_check(&mut from.head)
    }
}

impl Wire for KeyRule {
    fn put(&self, out: &mut Encoder) {
        put_key_rule(&mut out.head, *self);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        get_key_rule(&mut from.head)
    }
}

/// Encodes a value as a prefix, and `None` as nothing. The next field must not start with [`HAS_PREFIX`].
pub(super) fn put_prefix(value: Option<impl Wire>, out: &mut Encoder) {
    if let Some(value) = value {
        out.head.u8(HAS_PREFIX);
        value.put(out);
    }
}

/// Decodes the output of [`put_prefix`].
pub(super) fn get_prefix<T: Wire>(from: &mut Decoder<'_>) -> Result<Option<T>, Malformed> {
    if from.head.rest().first() != Some(&HAS_PREFIX) {
        return Ok(None);
    }
    from.head.u8()?;
    T::get(from).map(Some)
}

/// No cipher, option or patch starts with this byte.
const HAS_PREFIX: u8 = 0xe0;
