//! The state of a compacted stream (docs/contributors/design/compaction.md).
//!
//! The records that survived compaction are its *base*. The base consists of *parts*: hidden streams of the same group,
//! which store consecutive ranges of records under their original sequence numbers. The compacted stream, their
//! *owner*, has trimmed its own copies.
//!
//! ```text
//! base.first_seq_num                 base.end_seq_num() = trim_point            tail
//!          |-- part --|-- part --|-- part --|---- in the owner's own log ----|
//! ```
//!
//! Storage therefore sees only ordinary streams. Only the owner's row links them, so every operation changes one row.

use std::ops::Range;
use std::sync::Arc;

use model::{BasinId, ResolvedStreamConfig, RetentionPolicy, StreamConfig, StreamId, StreamName};

use crate::format::codec::{Malformed, Reader, Writer};
use crate::stream::marks::RecordMarks;

/// The link from a compacted stream to its base.
///
/// Invariant: the link of a stream has at least one part, and none is empty. The last ends at `Stream::trim_point`, or
/// earlier after a restore that found none of the owner's own records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseLink {
    /// The parts, in order. Each starts where the previous one ends.
    pub parts: Vec<BasePart>,
    /// Records below this sequence number have been trimmed. The leader trims the part itself afterwards.
    pub first_seq_num: u64,
    /// Below this sequence number, the base has at most one record for each key.
    pub clean_seq_num: u64,
    /// The header that held the keys of S2 records when the base was written.
    pub key_header: Arc<str>,
    /// The times at which the records originally arrived, in Unix milliseconds. Frames have the time of the rewrite.
    pub arrivals: RecordMarks,
    /// The times at which the remaining tombstones became the only record of their key, in Unix milliseconds.
    pub tombstones: RecordMarks,
    /// The bytes from the start of the base up to each record, as retention by size counts them.
    pub sizes: RecordMarks,
    /// The pass that has replaced only the first parts, if there is one.
    pub unfinished: Option<UnfinishedPass>,
}

/// One of the hidden streams of a base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BasePart {
    /// The hidden stream.
    pub id: StreamId,
    /// Its tail.
    pub end_seq_num: u64,
}

/// The progress of a pass, from which any leader can continue it.
///
/// The remaining records must be compacted against the same dirty records as the finished parts. Otherwise, a later
/// tombstone would count as clean, and could expire while a finished part still has a value for its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnfinishedPass {
    /// The end of the last part that the pass has written.
    pub next_seq_num: u64,
    /// The end of the dirty records that the pass covers.
    pub end_seq_num: u64,
    /// The finished parts have no expired tombstone below this sequence number.
    pub expired_seq_num: u64,
}

impl BaseLink {
    /// The maximum number of parts. A pass that would exceed it writes all remaining records to its last part.
    pub const PARTS_MAX: usize = 48;

    /// Returns a link without parts, to which a stream's first pass adds them.
    pub(crate) fn empty(first_seq_num: u64, key_header: Arc<str>) -> Self {
        let (arrivals, tombstones, sizes) = Default::default();
        let clean_seq_num = first_seq_num;
        Self {
            parts: Vec::new(),
            first_seq_num,
            clean_seq_num,
            key_header,
            arrivals,
            tombstones,
            sizes,
            unfinished: None,
        }
    }

    /// Returns the end of the last part.
    #[must_use]
    pub fn end_seq_num(&self) -> u64 {
        self.parts.last().map_or(self.first_seq_num, |part| part.end_seq_num)
    }

    /// Returns each part with the sequence numbers that readers take from it.
    pub fn ranges(&self) -> impl Iterator<Item = (StreamId, Range<u64>)> {
        let starts = std::iter::once(self.first_seq_num).chain(self.parts.iter().map(|part| part.end_seq_num));
        self.parts.iter().zip(starts).map(|(part, start)| (part.id, start..part.end_seq_num))
    }

    /// Returns the sequence numbers that readers take from the stream `id`, or `None` if it is not a part.
    pub(crate) fn range_of(&self, id: StreamId) -> Option<Range<u64>> {
        self.ranges().find(|(part, _)| *part == id).map(|(_, numbers)| numbers)
    }

    /// Makes `id` the part for `numbers`, which must start at the start of the base or at the end of a part.
    pub(crate) fn replace(&mut self, id: StreamId, numbers: Range<u64>) {
        let count_up_to = |seq_num| self.parts.partition_point(|part| part.end_seq_num <= seq_num);
        let replaced = count_up_to(numbers.start)..count_up_to(numbers.end);
        let kept_end = self.parts[..replaced.start].last().map_or(self.first_seq_num, |part| part.end_seq_num);
        assert_eq!(kept_end, numbers.start, "a new part leaves no records without a part");
        self.parts.splice(replaced, [BasePart { id, end_seq_num: numbers.end }]);
    }

    /// Trims the records below `up_to`. Returns false if none remain.
    pub(crate) fn trim(&mut self, up_to: u64) -> bool {
        self.first_seq_num = self.first_seq_num.max(up_to);
        self.parts.retain(|part| part.end_seq_num > up_to);
        self.arrivals.forget_below(up_to);
        self.tombstones.forget_below(up_to);
        self.sizes.forget_below(up_to);
        !self.parts.is_empty()
    }

    /// Returns true if the link needs the *divided* encoding.
    pub(crate) const fn is_divided(&self) -> bool {
        self.parts.len() > 1 || self.unfinished.is_some()
    }

    /// Encodes the link. The caller must record [`Self::is_divided`].
    pub(crate) fn encode(&self, w: &mut Writer) {
        let (last, earlier) = self.parts.split_last().expect("a stored link has a part");
        w.u64(last.id.0).u64(self.first_seq_num).u64(last.end_seq_num).u64(self.clean_seq_num);
        w.bytes(self.key_header.as_bytes());
        self.arrivals.encode(w);
        self.tombstones.encode(w);
        self.sizes.encode(w);
        if self.is_divided() {
            w.u8(u8::try_from(earlier.len()).expect("a base has few parts"));
            for part in earlier {
                w.u64(part.id.0).u64(part.end_seq_num);
            }
            w.u8(u8::from(self.unfinished.is_some()));
            if let Some(UnfinishedPass { next_seq_num, end_seq_num, expired_seq_num }) = self.unfinished {
                w.u64(next_seq_num).u64(end_seq_num).u64(expired_seq_num);
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>, is_divided: bool) -> Result<Self, Malformed> {
        let id = StreamId(r.u64()?);
        let first_seq_num = r.u64()?;
        let end_seq_num = r.u64()?;
        let mut link = Self {
            parts: Vec::with_capacity(1),
            first_seq_num,
            clean_seq_num: r.u64()?,
            key_header: r.str()?.into(),
            arrivals: RecordMarks::decode(r)?,
            tombstones: RecordMarks::decode(r)?,
            sizes: RecordMarks::decode(r)?,
            unfinished: None,
        };
        if is_divided {
            for _ in 0..r.u8()? {
                link.parts.push(BasePart { id: StreamId(r.u64()?), end_seq_num: r.u64()? });
            }
            if r.u8()? != 0 {
                link.unfinished =
                    Some(UnfinishedPass { next_seq_num: r.u64()?, end_seq_num: r.u64()?, expired_seq_num: r.u64()? });
            }
        }
        link.parts.push(BasePart { id, end_seq_num });
        let is_valid = link.parts.len() <= Self::PARTS_MAX && link.ranges().all(|(_, numbers)| !numbers.is_empty());
        if is_valid { Ok(link) } else { Err(Malformed) }
    }
}

/// The description of a part of a base that is being created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewBase {
    /// The ID of the base.
    pub id: StreamId,
    /// The compacted stream.
    pub owner: StreamId,
    /// The basin of both.
    pub basin: BasinId,
    /// The sequence number at which the base starts.
    pub first_seq_num: u64,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

impl NewBase {
    /// Returns the name of the base, which records its owner.
    pub(crate) fn name(&self) -> StreamName {
        StreamName::hidden(&format!("{:016x}.{:016x}", self.owner.0, self.id.0))
    }

    /// Returns the configuration of every base. Its owner decides on retention.
    pub(crate) fn config() -> Arc<ResolvedStreamConfig> {
        let storage_class = Some("native".into());
        let retention = Some(RetentionPolicy::Infinite);
        Arc::new(StreamConfig { storage_class, retention, ..StreamConfig::default() }.resolve(&StreamConfig::default()))
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u64(self.id.0).u64(self.owner.0).u64(self.basin.0).u64(self.first_seq_num).u64(self.created_ms);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            id: StreamId(r.u64()?),
            owner: StreamId(r.u64()?),
            basin: BasinId(r.u64()?),
            first_seq_num: r.u64()?,
            created_ms: r.u64()?,
        })
    }
}

/// Returns the owner of the base with this name, or `None` if it is not the name of a base.
pub(crate) fn owner_of(name: &StreamName) -> Option<StreamId> {
    let (owner, _) = name.hidden_part()?.split_once('.')?;
    u64::from_str_radix(owner, 16).ok().map(StreamId)
}

/// Returns a link whose encoding has the maximum size.
#[cfg(test)]
pub(crate) fn largest_link() -> BaseLink {
    let mut marks = RecordMarks::default();
    (1..100).for_each(|n| marks.push(n, n));
    let key_header = "k".repeat(model::config::CompactionConfig::KEY_HEADER_BYTES_MAX).into();
    let arrivals = marks.clone();
    let tombstones = marks.clone();
    let sizes = marks;
    let parts = (1..=BaseLink::PARTS_MAX as u64).map(|n| BasePart { id: StreamId(n), end_seq_num: 2 * n }).collect();
    let unfinished = Some(UnfinishedPass { next_seq_num: 10, end_seq_num: 120, expired_seq_num: 30 });
    BaseLink { parts, first_seq_num: 0, clean_seq_num: 50, key_header, arrivals, tombstones, sizes, unfinished }
}
