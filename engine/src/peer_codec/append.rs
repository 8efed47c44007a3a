//! The peer encoding of an append.
//!
//! It ends with a byte of flags, which announce the origin and the writer.

use model::writer::{AppendWriter, WRITER_TAG_BYTES, WriterTag};

use super::read::{get_flags, put_flags};
use super::{Decoder, Encoder, Wire};
use crate::event::Append;
use crate::format::codec::Malformed;

impl Wire for Append {
    fn put(&self, out: &mut Encoder) {
        let Self { target, batch, match_seq_num, fencing_token, create, session, origin, writer } = self;
        target.put(out);
        batch.put(out);
        match_seq_num.put(out);
        fencing_token.put(out);
        create.put(out);
        session.put(out);
        put_flags([origin.is_some(), writer.is_some()], out);
        origin.iter().for_each(|origin| origin.put(out));
        writer.iter().for_each(|writer| writer.put(out));
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let target = Wire::get(from)?;
        let batch = Wire::get(from)?;
        let match_seq_num = Wire::get(from)?;
        let fencing_token = Wire::get(from)?;
        let create = Wire::get(from)?;
        let session = Wire::get(from)?;
        let [has_origin, has_writer] = get_flags(from)?;
        let origin = if has_origin { Some(Wire::get(from)?) } else { None };
        let writer = if has_writer { Some(Wire::get(from)?) } else { None };
        Ok(Self { target, batch, match_seq_num, fencing_token, create, session, origin, writer })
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
