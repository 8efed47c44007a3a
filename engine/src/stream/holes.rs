//! The sequence numbers that an adoption or a repair has yet to find in a chunk.

use std::collections::BTreeMap;
use std::ops::Range;

use model::StreamId;
use table::Row;

/// For each stream, disjoint ranges of sequence numbers in ascending order. None is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holes(BTreeMap<StreamId, Vec<Range<u64>>>);

impl Holes {
    /// Adds a range that follows all others of its stream.
    pub(crate) fn push(&mut self, stream: StreamId, seq_nums: Range<u64>) {
        if !seq_nums.is_empty() {
            self.0.entry(stream).or_default().push(seq_nums);
        }
    }

    /// Makes a range one hole. No hole of the stream may start before it.
    pub(crate) fn widen(&mut self, stream: StreamId, seq_nums: Range<u64>) {
        self.fill(stream, &seq_nums);
        self.0.entry(stream).or_default().insert(0, seq_nums);
    }

    /// Removes a range from a stream's holes.
    pub(crate) fn fill(&mut self, stream: StreamId, seq_nums: &Range<u64>) {
        let Some(holes) = self.0.get_mut(&stream) else { return };
        let overlapping = overlapping(holes, seq_nums);
        if overlapping.is_empty() {
            return;
        }
        let before = holes[overlapping.start].start..seq_nums.start;
        let after = seq_nums.end..holes[overlapping.end - 1].end;
        holes.splice(overlapping, [before, after].into_iter().filter(|rest| !rest.is_empty()));
    }

    /// Removes the sequence numbers that these rows cover.
    pub(crate) fn fill_rows(&mut self, rows: &[Row]) {
        rows.iter().for_each(|row| self.fill(row.key.stream, &seq_nums_of(row)));
    }

    /// Returns the parts of a stream's holes that lie within `seq_nums`.
    pub(crate) fn within(&self, stream: StreamId, seq_nums: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let holes = self.0.get(&stream).map_or(&[][..], Vec::as_slice);
        let found = holes[overlapping(holes, &seq_nums)].iter();
        found.map(move |hole| hole.start.max(seq_nums.start)..hole.end.min(seq_nums.end))
    }

    /// Returns true if a row has sequence numbers in a hole.
    pub(crate) fn needs(&self, row: &Row) -> bool {
        self.within(row.key.stream, seq_nums_of(row)).next().is_some()
    }
}

pub(crate) const fn seq_nums_of(row: &Row) -> Range<u64> {
    row.key.first_seq_num..row.end_seq_num
}

/// Returns the positions of the holes that overlap `seq_nums`.
fn overlapping(holes: &[Range<u64>], seq_nums: &Range<u64>) -> Range<usize> {
    if seq_nums.is_empty() {
        return 0..0;
    }
    holes.partition_point(|hole| hole.end <= seq_nums.start)..holes.partition_point(|hole| hole.start < seq_nums.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId(1);

    #[test]
    fn filling_splits_shortens_and_removes_holes() {
        let mut holes = Holes::default();
        holes.push(STREAM, 10..50);
        let mut fill = |seq_nums| {
            holes.fill(STREAM, &seq_nums);
            holes.within(STREAM, 0..45).collect::<Vec<_>>()
        };
        assert_eq!(fill(20..30), [10..20, 30..45]);
        assert_eq!(fill(20..30), [10..20, 30..45]);
        assert_eq!(fill(15..35), [10..15, 35..45]);
        assert_eq!(fill(0..99), []);
    }
}
