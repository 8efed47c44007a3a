//! The rule of retention by size: the oldest index entries are trimmed as long as the others still reach the limit.
//!
//! As in Kafka, the limit is therefore a lower bound on what is kept. Trimming starts only once a stream exceeds the
//! limit by a sixteenth, which keeps trims and table searches rare.
//!
//! A stream counts metered bytes, which are uncompressed. A partition counts stored bytes, as Kafka does, unless the
//! metered bytes are fewer. The metered bytes, which are all that is known of cold records, thus remain an upper bound.

use model::ResolvedStreamConfig;

use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::stream::base::BaseLink;
use crate::stream::index::IndexEntry;
use crate::stream::state::Stream;

/// The records by which a stream exceeds its size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SizeExcess {
    /// There are too few to trim.
    None,
    /// They are the records below this sequence number.
    Below(u64),
    /// There may be some among the records that are indexed in tables.
    InTables,
}

/// The bytes that count towards a size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SizeMeasure {
    /// The metered bytes.
    Metered,
    /// The payloads of the frames, but at most the metered bytes.
    Stored,
}

impl SizeMeasure {
    /// Returns the measure for a stream with this configuration.
    pub(crate) const fn of(config: &ResolvedStreamConfig) -> Self {
        if config.partition.is_some() { Self::Stored } else { Self::Metered }
    }

    /// Returns the size of the records of an index entry. Placeholders for the tier have a stored size of 0.
    pub(crate) fn entry_bytes(self, entry: &IndexEntry) -> u64 {
        let headers_bytes = u64::from(entry.frames_count) * FRAME_HEADER_BYTES as u64;
        self.select(entry.metered_bytes, u64::from(entry.frames_bytes).saturating_sub(headers_bytes))
    }

    /// Returns the size of the records of a frame.
    pub(crate) fn frame_bytes(self, frame: &FrameHeader) -> u64 {
        self.select(frame.metered_bytes, frame.payload_bytes.into())
    }

    fn select(self, metered_bytes: u32, payload_bytes: u64) -> u64 {
        match self {
            Self::Metered => metered_bytes.into(),
            Self::Stored => payload_bytes.min(metered_bytes.into()),
        }
    }
}

/// Compares a stream's size with the limit in `config`.
pub(crate) fn size_excess(stream: &Stream, config: &ResolvedStreamConfig) -> SizeExcess {
    let Some(limit_bytes) = config.retention_bytes else { return SizeExcess::None };
    let measure = SizeMeasure::of(config);
    let own = own_excess(stream, measure, limit_bytes);
    let Some(link) = &stream.base else { return own };
    match (own, base_excess(stream, link, measure, limit_bytes)) {
        (SizeExcess::Below(up_to), _) if up_to >= stream.trim_point => own,
        (_, Some(up_to)) => SizeExcess::Below(up_to),
        (SizeExcess::InTables, None) => own,
        (SizeExcess::Below(_) | SizeExcess::None, None) => SizeExcess::None,
    }
}

/// Returns the sequence number below which the records of a stream's base exceed the limit, if any do.
fn base_excess(stream: &Stream, link: &BaseLink, measure: SizeMeasure, limit_bytes: u64) -> Option<u64> {
    // Older entries and the cold summary may include bytes that have moved to the base, which must not count twice.
    let newer = stream.index.entries().iter().filter(|entry| entry.first_seq_num >= stream.trim_point);
    let own_bytes: u64 = newer.map(|entry| measure.entry_bytes(entry)).sum();
    let excess_bytes = (link.sizes.last_value()? + own_bytes).checked_sub(limit_bytes)?;
    Some(link.sizes.end_at(excess_bytes)).filter(|up_to| *up_to > link.first_seq_num)
}

/// Compares the records outside a stream's base with the limit.
fn own_excess(stream: &Stream, measure: SizeMeasure, limit_bytes: u64) -> SizeExcess {
    if stream.index.metered_bytes() <= limit_bytes.saturating_add(limit_bytes / SLACK_DIVISOR) {
        return SizeExcess::None;
    }
    if limit_bytes == 0 {
        return SizeExcess::Below(stream.tail.seq_num);
    }
    let mut kept_bytes = 0;
    let oldest_kept = stream.index.entries().iter().rfind(|entry| {
        kept_bytes += measure.entry_bytes(entry);
        kept_bytes >= limit_bytes
    });
    match oldest_kept {
        Some(entry) => SizeExcess::Below(entry.first_seq_num),
        None if stream.index.cold().is_some() => SizeExcess::InTables,
        None => SizeExcess::None,
    }
}

const SLACK_DIVISOR: u64 = 16;
