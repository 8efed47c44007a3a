//! A group's history in its log and in the tier. `lineage` detects that the two have diverged, and `rewind` continues
//! a group from an earlier state.

mod lineage;
mod rewind;
