//! The peer encoding of an append.
//!
//! It ends with a byte of flags, which announce the origin, the writer, the caller, the key and the epoch.

use std::num::NonZeroU32;

use bytes::Bytes;
use model::forwarded::RecordLocation;
use model::limits::BATCH_RECORDS_MAX;
use model::writer::{AppendWriter, WRITER_TAG_BYTES, WriterTag};
use model::{Batch, IdempotencyKey, KeyedBatch};

use super::encryption::{get_prefix, put_prefix};
use super::read::{get_flags, put_flags};
use super::{Decoder, Encoder, Wire};
use crate::event::{Append, AppendEpoch, AppendIdentity, AppendTimes, Appended, Caller};
use crate::format::codec::Malformed;

impl Wire for Append {
    fn put(&self, out: &mut Encoder) {
        let Self { target, batch, match_seq_num, fencing_token, create, session, origin, identity, caller } = self;
        let AppendIdentity { writer, key, epoch } = identity.as_deref().copied().unwrap_or_default();
        target.put(out);
        batch.put(out);
        match_seq_num.put(out);
        fencing_token.put(out);
        create.put(out);
        session.put(out);
        let has_caller = *caller != Caller::default();
        put_flags([origin.is_some(), writer.is_some(), has_caller, key.is_some(), epoch.is_some()], out);
        origin.iter().for_each(|origin| origin.put(out));
        writer.iter().for_each(|writer| writer.put(out));
        if has_caller {
            out.head.u32(caller.connection).u32(caller.timeout_us.map_or(0, NonZeroU32::get));
        }
        if let Some(KeyedBatch { key, fingerprint }) = key {
            out.head.raw(&key.0).u32(fingerprint);
        }
        if let Some(AppendEpoch { epoch, may_raise }) = epoch {
            epoch.put(out);
            may_raise.put(out);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let target = Wire::get(from)?;
        let batch = Wire::get(from)?;
        let match_seq_num = Wire::get(from)?;
        let fencing_token = Wire::get(from)?;
        let create = Wire::get(from)?;
        let session = Wire::get(from)?;
        let [has_origin, has_writer, has_caller, has_key, has_epoch] = get_flags(from)?;
        let origin = if has_origin { Some(Wire::get(from)?) } else { None };
        let writer = if has_writer { Some(Wire::get(from)?) } else { None };
        let mut caller = Caller::default();
        if has_caller {
            caller = Caller { connection: from.head.u32()?, timeout_us: NonZeroU32::new(from.head.u32()?) };
        }
        let mut identity = AppendIdentity { writer, ..AppendIdentity::default() };
        if has_key {
            let key = IdempotencyKey(from.head.take(16)?.try_into().map_err(|_| Malformed)?);
            identity.key = Some(KeyedBatch { key, fingerprint: from.head.u32()? });
        }
        if has_epoch {
            identity.epoch = Some(AppendEpoch { epoch: Wire::get(from)?, may_raise: Wire::get(from)? });
        }
        let identity = identity.boxed();
        Ok(Self { target, batch, match_seq_num, fencing_token, create, session, origin, identity, caller })
    }
}

/// The trim point is not sent. A repeat, which needs feature level 5, has a marker before the class.
impl Wire for Appended {
    fn put(&self, out: &mut Encoder) {
        let Self { start, end, tail, trim_point: _, stream, class, is_repeat, times } = self;
        start.put(out);
        end.put(out);
        tail.put(out);
        stream.put(out);
        if *is_repeat {
            out.head.u8(IS_REPEAT);
        }
        class.put(out);
        times.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let start = Wire::get(from)?;
        let end = Wire::get(from)?;
        let tail = Wire::get(from)?;
        let stream = Wire::get(from)?;
        let is_repeat = from.head.rest().first() == Some(&IS_REPEAT);
        if is_repeat {
            from.head.u8()?;
        }
        let class = Wire::get(from)?;
        Ok(Self { start, end, tail, trim_point: 0, stream, class, is_repeat, times: Wire::get(from)? })
    }
}

/// The marker byte of a repeat. No class has this tag.
const IS_REPEAT: u8 = 0x80;

/// The times end their frame, so the last one can be optional.
impl Wire for AppendTimes {
    fn put(&self, out: &mut Encoder) {
        let Self { arrived_us, admitted_us, submitted_us, synced_us, durable_us, forwarded_to: _ } = *self;
        out.head.u64(arrived_us).u64(admitted_us).u64(submitted_us).u64(durable_us);
        if synced_us != durable_us {
            out.head.u64(synced_us);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let arrived_us = from.head.u64()?;
        let admitted_us = from.head.u64()?;
        let submitted_us = from.head.u64()?;
        let durable_us = from.head.u64()?;
        let synced_us = if from.head.is_empty() { durable_us } else { from.head.u64()? };
        Ok(Self { arrived_us, admitted_us, submitted_us, synced_us, durable_us, forwarded_to: None })
    }
}

impl Wire for AppendWriter {
    fn put(&self, out: &mut Encoder) {
        out.head.raw(&self.tag.encode()).u64(self.known_tail);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let tag = WriterTag::decode(from.head.take(WRITER_TAG_BYTES)?).ok_or(Malformed)?;
        Ok(Self { tag, known_tail: from.head.u64()? })
    }
}

impl Wire for Batch {
    fn put(&self, out: &mut Encoder) {
        put_prefix(self.key_check(), out);
        self.cipher().put(out);
        self.record_locations().collect::<Vec<_>>().put(out);
        self.raw().put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let key_check = get_prefix(from)?;
        let (cipher, parts) = <(_, Vec<_>)>::get(from)?;
        if parts.len() > BATCH_RECORDS_MAX {
            return Err(Malformed);
        }
        let batch = Self::from_locations(Bytes::get(from)?, cipher, &parts).map_err(|_| Malformed)?;
        Ok(batch.with_key_check(key_check))
    }
}

impl Wire for RecordLocation {
    fn put(&self, out: &mut Encoder) {
        let Self { timestamp, headers, body, is_encrypted } = self;
        timestamp.put(out);
        headers.put(out);
        body.put(out);
        is_encrypted.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let timestamp = Wire::get(from)?;
        let headers = Wire::get(from)?;
        let body = Wire::get(from)?;
        let is_encrypted = Wire::get(from)?;
        Ok(Self { timestamp, headers, body, is_encrypted })
    }
}
