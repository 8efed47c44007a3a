//! The list of the streams that have index entries in a segment.

use crate::shard::index::tables::ROWS_MAX;
use crate::stream::StreamKey;

/// A list of streams in insertion order. It is stored in chunks, because growing one long vector would copy it in a
/// single step.
#[derive(Debug, Default)]
pub(super) struct StreamList(Vec<Vec<StreamKey>>);

impl StreamList {
    pub(super) fn push(&mut self, stream_key: StreamKey) {
        match self.0.last_mut().filter(|chunk| chunk.len() < ROWS_MAX) {
            Some(chunk) => chunk.push(stream_key),
            None => self.0.push(vec![stream_key]),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * ROWS_MAX + last.len())
    }

    /// Returns the streams from position `at` on.
    pub(super) fn iter_from(&self, at: usize) -> impl Iterator<Item = &StreamKey> {
        self.0.iter().skip(at / ROWS_MAX).flatten().skip(at % ROWS_MAX)
    }
}
