//! Rewinds of a group's history, and the marks with which an oracle finds out what such a rewind must keep.
//!
//! Clients do not learn the Raft index of their writes. An oracle therefore *marks* its knowledge from time to time,
//! together with the highest index that any replica of the group has had. A rewind that keeps this index keeps all of
//! that knowledge.

use model::GroupId;

/// The return of a group to an earlier state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rewind {
    pub(crate) group: GroupId,
    /// The last entry that the group is certain to keep. It may keep later ones. With 0, it may start empty.
    pub(crate) index: u64,
    /// True if its streams skip the sequence numbers of the lost records.
    pub(crate) skips: bool,
}

/// The values that a part of an oracle has had, each with an index that covers it.
pub(crate) struct Marks<T>(Vec<(u64, T)>);

impl<T> Default for Marks<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Marks<T> {
    /// Records that `value` follows from the entries up to `index`.
    pub(crate) fn push(&mut self, index: u64, value: T) {
        self.0.pop_if(|(last, _)| *last == index);
        self.0.push((index, value));
    }

    /// Forgets the values that need an entry after `index`, and returns the latest of the others.
    pub(crate) fn rewind(&mut self, index: u64) -> Option<&T> {
        self.0.retain(|(needed, _)| *needed <= index);
        self.0.last().map(|(_, value)| value)
    }
}
