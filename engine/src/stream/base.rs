//! The state of a compacted stream (ADR 0043).
//!
//! The records that survived compaction are in a *base*: a hidden stream of the same group, which stores them under
//! their original sequence numbers. The compacted stream, its *owner*, has trimmed its own copies.
//!
//! ```text
//! base.first_seq_num      base.end_seq_num = trim_point                tail
//!          |---- in the base, sparse ----|---- in the owner's own log ----|
//! ```
//!
//! Storage therefore sees two ordinary streams. Only the owner's row links them, so every operation changes one row.

use std::sync::Arc;

use model::{BasinId, ResolvedStreamConfig, RetentionPolicy, StreamConfig, StreamId, StreamName};

use crate::format::codec::{Malformed, Reader, Writer};
use crate::stream::marks::RecordMarks;

/// The link from a compacted stream to its base.
///
/// Invariant: `first_seq_num < end_seq_num <= Stream::trim_point`. The last two differ only after a restore that found
/// none of the owner's own records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseLink {
    /// The base.
    pub id: StreamId,
    /// Records below this sequence number have been trimmed. The leader trims the base itself afterwards.
    pub first_seq_num: u64,
    /// The tail of the base.
    pub end_seq_num: u64,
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
}

impl BaseLink {
    /// Trims the records below `up_to`. Returns false if none remain.
    pub(crate) fn trim(&mut self, up_to: u64) -> bool {
        self.first_seq_num = self.first_seq_num.max(up_to);
        self.arrivals.forget_below(up_to);
        self.tombstones.forget_below(up_to);
        self.sizes.forget_below(up_to);
        self.first_seq_num < self.end_seq_num
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u64(self.id.0).u64(self.first_seq_num).u64(self.end_seq_num).u64(self.clean_seq_num);
        w.bytes(self.key_header.as_bytes());
        self.arrivals.encode(w);
        self.tombstones.encode(w);
        self.sizes.encode(w);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let link = Self {
            id: StreamId(r.u64()?),
            first_seq_num: r.u64()?,
            end_seq_num: r.u64()?,
            clean_seq_num: r.u64()?,
            key_header: r.str()?.into(),
            arrivals: RecordMarks::decode(r)?,
            tombstones: RecordMarks::decode(r)?,
            sizes: RecordMarks::decode(r)?,
        };
        if link.first_seq_num < link.end_seq_num { Ok(link) } else { Err(Malformed) }
    }
}

/// The description of a base that is being created.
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

    /// Returns the configuration of every base. Its owner decides on retention, and it is never written through.
    pub(crate) fn config() -> Arc<ResolvedStreamConfig> {
        let (storage_class, retention) = (Some("native".into()), Some(RetentionPolicy::Infinite));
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
    let (arrivals, tombstones, sizes) = (marks.clone(), marks.clone(), marks);
    BaseLink {
        id: StreamId(9),
        first_seq_num: 0,
        end_seq_num: 99,
        clean_seq_num: 50,
        key_header,
        arrivals,
        tombstones,
        sizes,
    }
}
