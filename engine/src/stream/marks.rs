//! A bounded map from sequence numbers to upper bounds on a value that grows with them, such as the time of arrival.
//!
//! Each mark states that all records below a sequence number have at most a given value. Dropping a mark moves its
//! records to the next one, so a full list loses precision but never makes a record appear older than it is.

use crate::format::codec::{Malformed, Reader, Writer};

/// Upper bounds on the values of consecutive ranges of records.
///
/// Invariant: sequence numbers and values both increase from mark to mark.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordMarks(Vec<Mark>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    end_seq_num: u64,
    value: u64,
}

impl RecordMarks {
    /// The maximum number of marks. Beyond it, the mark whose neighbours are closest in value is dropped.
    pub const MARKS_MAX: usize = 14;

    /// Records that the records from the last mark up to `end_seq_num` have at most `value`.
    pub fn push(&mut self, end_seq_num: u64, value: u64) {
        match self.0.last_mut() {
            Some(last) if end_seq_num <= last.end_seq_num => {}
            // A lower time means that the clock was set back.
            Some(last) if value <= last.value => last.end_seq_num = end_seq_num,
            Some(_) | None => self.0.push(Mark { end_seq_num, value }),
        }
        if self.0.len() > Self::MARKS_MAX {
            // The oldest mark stays, or its records could be postponed indefinitely.
            let cheapest = (1..self.0.len() - 1).min_by_key(|at| self.0[at + 1].value - self.0[at - 1].value);
            self.0.remove(cheapest.expect("a full list has inner marks"));
        }
    }

    /// Adds the marks of `later`.
    pub fn extend(&mut self, later: &Self) {
        later.0.iter().for_each(|mark| self.push(mark.end_seq_num, mark.value));
    }

    /// Adds the marks of `old` beyond `seq_num`, where the values of both lists are running totals. The unknown amount
    /// between `seq_num` and the first of these marks counts as zero, so no difference of two values is too large.
    pub fn extend_totals(&mut self, old: &Self, seq_num: u64) {
        let later = &old.0[old.0.partition_point(|mark| mark.end_seq_num <= seq_num)..];
        let total = self.last_value().unwrap_or(0);
        later.iter().for_each(|mark| self.push(mark.end_seq_num, total + mark.value - later[0].value));
    }

    /// Returns the marks that cover only records below `seq_num`.
    #[must_use]
    pub fn below(&self, seq_num: u64) -> Self {
        Self(self.0.iter().copied().filter(|mark| mark.end_seq_num <= seq_num).collect())
    }

    /// Removes the marks that cover only records below `seq_num`.
    pub fn forget_below(&mut self, seq_num: u64) {
        self.0.retain(|mark| mark.end_seq_num > seq_num);
    }

    /// Returns the sequence number below which all records are known to have at most `cutoff`, or 0.
    #[must_use]
    pub fn end_at(&self, cutoff: u64) -> u64 {
        self.0.iter().rfind(|mark| mark.value <= cutoff).map_or(0, |mark| mark.end_seq_num)
    }

    /// Returns the value of the oldest mark.
    #[must_use]
    pub fn first_value(&self) -> Option<u64> {
        self.0.first().map(|mark| mark.value)
    }

    /// Returns the value of the newest mark.
    #[must_use]
    pub fn last_value(&self) -> Option<u64> {
        self.0.last().map(|mark| mark.value)
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u8(u8::try_from(self.0.len()).expect("a list has few marks"));
        for mark in &self.0 {
            w.u64(mark.end_seq_num).u64(mark.value);
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let count = usize::from(r.u8()?);
        let mut marks = Vec::with_capacity(count);
        for _ in 0..count {
            marks.push(Mark { end_seq_num: r.u64()?, value: r.u64()? });
        }
        let is_ordered = marks.is_sorted_by(|a, b| a.end_seq_num < b.end_seq_num && a.value < b.value);
        if is_ordered && count <= Self::MARKS_MAX { Ok(Self(marks)) } else { Err(Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_record_appears_older_than_it_is(times in prop::collection::vec(0..500u64, 1..200), cutoff in 0..500u64) {
            let mut marks = RecordMarks::default();
            (1..).zip(&times).for_each(|(end, value)| marks.push(end, *value));
            let end = usize::try_from(marks.end_at(cutoff)).unwrap();
            prop_assert!(times[..end].iter().all(|value| *value <= cutoff));
            prop_assert_eq!(marks.end_at(500), times.len() as u64);

            let mut w = Writer::new();
            marks.encode(&mut w);
            prop_assert_eq!(RecordMarks::decode(&mut Reader::new(&w.finish())).ok(), Some(marks));
        }
    }

    #[test]
    fn a_sliding_window_expires_at_most_a_fifth_late() {
        const WINDOW: u64 = 6000;
        let mut marks = RecordMarks::default();
        let mut expired = 0;
        for now in 1..10 * WINDOW {
            marks.push(now, now);
            expired = marks.end_at(now.saturating_sub(WINDOW)).max(expired);
            marks.forget_below(expired);
            assert!(now - expired <= WINDOW + WINDOW / 5, "at {now}, records from {expired} on remain");
        }
    }
}
