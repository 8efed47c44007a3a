//! The peer encoding of reads.
//!
//! A read's limits and its reply each end with a byte of flags, which announce the optional fields after it.

use model::Failure;

use super::{Decoder, Encoder, Wire};
use crate::event::{ReadBatch, ReadLimits, ReadReply, StreamStatus, WholeFrames};
use crate::format::codec::Malformed;
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};

impl Wire for ReadLimits {
    fn put(&self, out: &mut Encoder) {
        let Self {
            count,
            bytes,
            until,
            batches,
            keeps_fetched,
            split_by_age,
            whole_frames,
            reports_trim_point,
            end_seq_num,
        } = *self;
        count.put(out);
        bytes.put(out);
        until.put(out);
        batches.put(out);
        put_flags([split_by_age, whole_frames, end_seq_num.is_some(), reports_trim_point, keeps_fetched], out);
        end_seq_num.iter().for_each(|end| end.put(out));
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let count = Wire::get(from)?;
        let bytes = Wire::get(from)?;
        let until = Wire::get(from)?;
        let batches = Wire::get(from)?;
        let [split_by_age, whole_frames, has_end, reports_trim_point, keeps_fetched] = get_flags(from)?;
        let end_seq_num = has_end.then(|| u64::get(from)).transpose()?;
        Ok(Self {
            count,
            bytes,
            until,
            batches,
            keeps_fetched,
            split_by_age,
            whole_frames,
            reports_trim_point,
            end_seq_num,
        })
    }
}

impl Wire for ReadReply {
    fn put(&self, out: &mut Encoder) {
        let Self { stream, cipher, batches, frames, next_seq_num, tail, trim_point, done, pinned_bytes: _ } = self;
        (*stream, *cipher).put(out);
        batches.put(out);
        (*next_seq_num, *tail).put(out);
        put_flags([*done, !frames.list.is_empty(), *trim_point != 0], out);
        if !frames.list.is_empty() {
            frames.put(out);
        }
        if *trim_point != 0 {
            trim_point.put(out);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let stream = Wire::get(from)?;
        let cipher = Wire::get(from)?;
        let batches = Vec::<ReadBatch>::get(from)?;
        let (next_seq_num, tail) = Wire::get(from)?;
        let [done, has_frames, has_trim_point] = get_flags(from)?;
        let frames = if has_frames { WholeFrames::get(from)? } else { WholeFrames::NONE };
        let trim_point = if has_trim_point { u64::get(from)? } else { 0 };
        let pinned_bytes = if batches.is_empty() && !has_frames { 0 } else { from.pinned_bytes };
        Ok(Self { stream, cipher, batches, frames, next_seq_num, tail, trim_point, done, pinned_bytes })
    }
}

impl Wire for FrameHeader {
    fn put(&self, out: &mut Encoder) {
        out.head.raw(&self.encode());
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let header = Self::decode(from.head.take(FRAME_HEADER_BYTES)?).map_err(|_| Malformed)?;
        header.first_seq_num.checked_add(header.numbers_count.into()).map(|_| header).ok_or(Malformed)
    }
}

impl Wire for Result<StreamStatus, Failure> {
    fn put(&self, out: &mut Encoder) {
        self.is_ok().put(out);
        match self {
            Ok(status) => status.put(out),
            Err(failure) => failure.put(out),
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok(if bool::get(from)? { Ok(StreamStatus::get(from)?) } else { Err(Failure::get(from)?) })
    }
}

/// Writes flags as one byte, the first in the lowest bit.
pub(super) fn put_flags<const N: usize>(flags: [bool; N], out: &mut Encoder) {
    out.head.u8(flags.into_iter().rev().fold(0, |bits, flag| bits << 1 | u8::from(flag)));
}

pub(super) fn get_flags<const N: usize>(from: &mut Decoder<'_>) -> Result<[bool; N], Malformed> {
    let bits = from.head.u8()?;
    (bits >> N == 0).then(|| std::array::from_fn(|at| bits >> at & 1 == 1)).ok_or(Malformed)
}
