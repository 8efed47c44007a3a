//! The encoding of a stream's row in a checkpoint (docs/contributors/formats.md).
//!
//! ```text
//! row    id u64 | basin u64 | name bytes | created_ms u64 | request_key opt | deleted_ms u64 (0: not deleted)
//!        | tail seq_num u64 | tail timestamp u64 | trim point u64 | fencing token bytes (empty: none) | written_s u32
//!        | [c8 count u8 | (start u64 | end u64 | skipped u64)*] | [d0 skip times bytes] | [d8 lost ranges]
//!        | [c0 count u16 | (consumer u64 | position u64 | generation u32 | since_s u32)*]
//!        | [90 or 98 base link] | [88 producers bytes] | [80 lease] | [a8 writers] | [e0 key rule] | [e8 replaced end u64]
//!        | [f0 epoch u64] | [a0 original id u64] | [b8 holder u32] | cipher u8 | config | entries u32 | entry*
//!        | has cold u8 (0 or 1) | [cold]
//! entry  first_seq_num u64 | first_timestamp u64 | lsn u64 | span_bytes u32 | last_arrived_s u32 | metered_bytes u32
//!        | frames_bytes u32 | frames u32
//! cold   first segment u64 | last segment u64 | metered_bytes u64 | arrived_s u32
//! ```

use coordinators::producers::Producers;
use model::key_check::KeyRule;
use model::planted_bugs::planted;
use model::{BasinId, Epoch, Feature, FeatureLevel, FencingToken, Position, StreamId, StreamName};

use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::lsn::{Lsn, SegmentNo};
use crate::stream::base::BaseLink;
use crate::stream::config_codec::{get_resolved_config, put_resolved_config};
use crate::stream::index::{ColdSummary, IndexEntry, StreamIndex};
use crate::stream::key_rule::{Encryption, get_key_rule, put_key_rule};
use crate::stream::lease::Lease;
use crate::stream::lost::{LostRanges, get_lost, put_lost};
use crate::stream::op::{get_cipher, get_holder, get_original_id, put_cipher, put_holder, put_original_id};
use crate::stream::positions::Positions;
use crate::stream::skipped::SkippedRanges;
use crate::stream::state::{Lifecycle, Stream, seconds};
use crate::stream::writers::Writers;

/// Writes a row in the format of `level`.
pub(crate) fn put_row(w: &mut Writer, stream: &Stream, level: FeatureLevel) {
    put_row_with(w, stream, &stream.index, level);
}

/// Writes a row without its index, for use in another log where this log's positions are meaningless.
pub(crate) fn put_row_without_index(w: &mut Writer, stream: &Stream, level: FeatureLevel) {
    put_row_with(w, stream, &StreamIndex::default(), level);
}

fn put_row_with(w: &mut Writer, stream: &Stream, index: &StreamIndex, level: FeatureLevel) {
    w.u64(stream.id.0).u64(stream.basin.0).bytes(stream.name.as_str().as_bytes()).u64(stream.created_ms);
    w.option_u64(stream.request_key);
    let is_deleted = planted!(stream.lifecycle == Lifecycle::Deleting, DeletionNotInCheckpoint => false);
    w.u64(if is_deleted { stream.deleted_ms.max(1) } else { 0 });
    w.u64(stream.tail.seq_num).u64(stream.tail.timestamp).u64(planted!(stream.trim_point, TrimNotInCheckpoint => 0));
    let token = planted!(stream.token.as_ref(), FenceNotInCheckpoint => None);
    w.bytes(token.map_or("", FencingToken::as_str).as_bytes());
    w.u32(planted!(stream.written_s, AgeNotInCheckpoint => 0));
    put_skipped(w, &stream.skipped, level);
    if !stream.lost.ranges().is_empty() {
        put_lost(w.u8(HAS_LOST), stream.lost.ranges());
    }
    if let Some(positions) = planted!(&stream.positions, PositionsNotInCheckpoint => &None) {
        positions.encode(w.u8(HAS_POSITIONS));
    }
    if let Some(link) = &stream.base {
        link.encode(w.u8(if link.is_divided() { HAS_DIVIDED_BASE } else { HAS_BASE }));
    }
    if let Some(producers) = planted!(&stream.producers, ProducersNotInCheckpoint => &None) {
        w.u8(HAS_PRODUCERS).bytes(&producers.encode());
    }
    if let Some(lease) = planted!(&stream.lease, LeaseNotInCheckpoint => &None) {
        w.u8(HAS_LEASE);
        lease.encode(w);
    }
    if let Some(writers) = &stream.writers {
        writers.encode(w.u8(HAS_WRITERS));
    }
    if stream.key_rule() != KeyRule::Any {
        put_key_rule(w.u8(HAS_KEY_RULE), stream.key_rule());
    }
    if stream.replaced_end > 0 {
        w.u8(HAS_REPLACED).u64(stream.replaced_end);
    }
    if let Some(epoch) = planted!(stream.epoch(), EpochNotInCheckpoint => None) {
        w.u8(HAS_EPOCH).u64(epoch.get());
    }
    put_original_id(w, stream.stream_cipher().and_then(|cipher| cipher.original_id));
    put_holder(w, stream.holder);
    put_cipher(w, planted!(stream.cipher, CipherNotInCheckpoint => None));
    put_resolved_config(w, &stream.config);
    w.u32(u32::try_from(index.entries().len()).expect("an index is bounded by memory"));
    for entry in index.entries() {
        w.u64(entry.first_seq_num).u64(entry.first_timestamp).u64(entry.lsn.0);
        w.u32(entry.span_bytes)
            .u32(entry.last_arrived_s)
            .u32(planted!(entry.metered_bytes, StorageNotInCheckpoint => 0));
        w.u32(entry.frames_bytes).u32(entry.frames_count);
    }
    w.u8(u8::from(index.cold().is_some()));
    if let Some(ColdSummary { first, last, metered_bytes, arrived_s }) = index.cold() {
        w.u64(first.0).u64(last.0).u64(planted!(*metered_bytes, StorageNotInCheckpoint => 0)).u32(*arrived_s);
    }
}

/// Decodes a row.
pub(crate) fn get_row(r: &mut Reader<'_>) -> Result<Stream, Malformed> {
    let id = StreamId(r.u64()?);
    let basin = BasinId(r.u64()?);
    let name = StreamName::from_stored(r.str()?).map_err(|_| Malformed)?;
    let created_ms = r.u64()?;
    let request_key = r.option_u64()?;
    let deleted_ms = r.u64()?;
    let tail = Position { seq_num: r.u64()?, timestamp: r.u64()? };
    let trim_point = r.u64()?;
    let token = FencingToken::try_from(r.str()?).map_err(|_| Malformed)?;
    let token = (!token.as_str().is_empty()).then_some(token);
    let written_s = r.u32()?;
    let skipped = get_skipped(r)?;
    let mut lost = LostRanges::default();
    if r.rest().first() == Some(&HAS_LOST) {
        r.u8()?;
        lost = get_lost(r)?.into();
    }
    let positions = get_positions(r, created_ms)?.below(tail.seq_num, &skipped).map(Box::new);
    let mut base = None;
    if matches!(r.rest().first(), Some(&(HAS_BASE | HAS_DIVIDED_BASE))) {
        let is_divided = r.u8()? == HAS_DIVIDED_BASE;
        base = Some(Box::new(BaseLink::decode(r, is_divided)?));
    }
    let mut producers = None;
    if r.rest().first() == Some(&HAS_PRODUCERS) {
        r.u8()?;
        producers = Some(Box::new(Producers::decode(r.bytes()?).ok_or(Malformed)?));
    }
    // A row without a lease has the cipher here, which never equals the marker.
    let mut lease = None;
    if r.rest().first() == Some(&HAS_LEASE) {
        r.u8()?;
        lease = Some(Box::new(Lease::decode(r)?));
    }
    let mut writers = None;
    if r.rest().first() == Some(&HAS_WRITERS) {
        r.u8()?;
        writers = Some(Box::new(Writers::decode(r)?));
    }
    let mut key_rule = KeyRule::Any;
    if r.rest().first() == Some(&HAS_KEY_RULE) {
        r.u8()?;
        key_rule = get_key_rule(r)?;
    }
    let mut replaced_end = 0;
    if r.rest().first() == Some(&HAS_REPLACED) {
        r.u8()?;
        replaced_end = r.u64()?;
    }
    let mut epoch = None;
    if r.rest().first() == Some(&HAS_EPOCH) {
        r.u8()?;
        epoch = Some(Epoch::new(r.u64()?).ok_or(Malformed)?);
    }
    let original_id = get_original_id(r)?;
    let holder = get_holder(r)?;
    let cipher = get_cipher(r)?;
    let config = get_resolved_config(r)?;
    let mut index = Vec::new();
    for _ in 0..r.u32()? {
        index.push(IndexEntry {
            first_seq_num: r.u64()?,
            first_timestamp: r.u64()?,
            lsn: Lsn(r.u64()?),
            span_bytes: r.u32()?,
            last_arrived_s: r.u32()?,
            metered_bytes: r.u32()?,
            frames_bytes: r.u32()?,
            frames_count: r.u32()?,
        });
    }
    let cold = if r.u8()? != 0 {
        let first = SegmentNo(r.u64()?);
        let last = SegmentNo(r.u64()?);
        Some(ColdSummary { first, last, metered_bytes: r.u64()?, arrived_s: r.u32()? })
    } else {
        None
    };
    let index = StreamIndex::try_from_parts(index, cold).ok_or(Malformed)?;
    let mut stream = Stream::new(id, basin, name, config.into(), created_ms);
    stream.lifecycle = if deleted_ms == 0 { Lifecycle::Active } else { Lifecycle::Deleting };
    stream.request_key = request_key;
    stream.deleted_ms = deleted_ms;
    stream.cipher = cipher;
    stream.tail = tail;
    stream.trim_point = trim_point;
    stream.replaced_end = replaced_end;
    stream.skipped = skipped;
    stream.lost = lost;
    stream.token = token;
    stream.written_s = written_s;
    stream.positions = positions;
    stream.lease = lease;
    stream.set_encryption(Encryption { original_id, key_rule });
    stream.set_epoch(epoch);
    stream.producers = producers;
    stream.base = base;
    stream.writers = writers;
    stream.holder = holder;
    stream.index = index;
    Ok(stream)
}

fn put_skipped(w: &mut Writer, skipped: &SkippedRanges, level: FeatureLevel) {
    if skipped.is_empty() {
        return;
    }
    skipped.encode(w.u8(HAS_SKIPPED));
    let times = skipped.encode_times();
    if planted!(level.enables(Feature::SkipTimes), SkipTimesIgnoreLevel => true) && !times.is_empty() {
        w.u8(HAS_SKIP_TIMES).bytes(&times);
    }
}

fn get_skipped(r: &mut Reader<'_>) -> Result<SkippedRanges, Malformed> {
    if r.rest().first() != Some(&HAS_SKIPPED) {
        return Ok(SkippedRanges::default());
    }
    r.u8()?;
    let mut skipped = SkippedRanges::decode(r)?;
    if r.rest().first() == Some(&HAS_SKIP_TIMES) {
        r.u8()?;
        skipped.decode_times(r.bytes()?)?;
    }
    Ok(skipped)
}

fn get_positions(r: &mut Reader<'_>, created_ms: u64) -> Result<Positions, Malformed> {
    if !matches!(r.rest().first(), Some(&(HAS_POSITIONS | HAS_UNTIMED_POSITIONS))) {
        return Ok(Positions::default());
    }
    let is_timed = r.u8()? == HAS_POSITIONS;
    if is_timed { Positions::decode(r) } else { Positions::decode_untimed(r, seconds(created_ms)) }
}

/// The marker byte that precedes the skipped ranges, at the position of the cipher.
const HAS_SKIPPED: u8 = 0xc8;
/// The marker byte that precedes the times of the skipped ranges, which directly follow the ranges.
const HAS_SKIP_TIMES: u8 = 0xd0;
/// The marker byte that precedes the lost ranges, at the position of the cipher. Only level 4 creates any.
const HAS_LOST: u8 = 0xd8;
/// The marker byte that precedes the positions of consumers, at the position of the cipher.
const HAS_POSITIONS: u8 = 0xc0;
/// The same for the positions of version 0.5.0.
const HAS_UNTIMED_POSITIONS: u8 = 0xb0;
/// The marker byte that precedes the link to a base, at the position of the cipher.
const HAS_BASE: u8 = 0x90;
/// The same for a link in the divided encoding.
const HAS_DIVIDED_BASE: u8 = 0x98;
/// The marker byte that precedes the producers, at the position of the cipher.
const HAS_PRODUCERS: u8 = 0x88;
/// The marker byte that precedes a lease, at the position of the cipher.
const HAS_LEASE: u8 = 0x80;
/// The marker byte that precedes the writers, at the position of the cipher.
const HAS_WRITERS: u8 = 0xa8;
/// The marker byte that precedes the key rule, at the position of the cipher. Only level 5 creates any.
const HAS_KEY_RULE: u8 = 0xe0;
/// The marker byte that precedes the end of the replaced records, at the position of the cipher. It needs level 5.
const HAS_REPLACED: u8 = 0xe8;
/// The marker byte that precedes the epoch, at the position of the cipher. Only level 5 creates any.
const HAS_EPOCH: u8 = 0xf0;

/// Encodes and decodes a stream's row.
#[cfg(test)]
pub(crate) fn round_trip_row(stream: &Stream) -> Stream {
    let mut w = Writer::new();
    put_row(&mut w, stream, FeatureLevel::LATEST);
    let bytes = w.finish();
    let mut r = Reader::new(&bytes);
    let read = get_row(&mut r).expect("the row was just encoded");
    assert!(r.is_empty());
    read
}
