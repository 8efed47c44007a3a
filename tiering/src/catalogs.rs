//! The objects in a group's catalog folder: their names, their order, and when they are deleted.
//!
//! A catalog is either full, or a *delta* with the changes since a *base catalog*. A base catalog is a full catalog
//! that is stored twice, because all retained catalogs may depend on it. The name of a delta identifies its base
//! catalog, so a listing shows which objects are still needed. See docs/contributors/design/tier.md#catalogs.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use model::GroupId;
use model::lineage::awaits_confirmation;
use model::planted_bugs::planted;

use crate::lookup::{CATALOGS, catalog_name};

/// A catalog or a note, as a listing describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogObject {
    /// The name of the object.
    pub name: String,
    /// The applied index of the group when the write started.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The kind that the name shows. A note counts as [`CatalogKind::Full`].
    pub kind: CatalogKind,
    /// The time since it was written.
    pub age: Duration,
    /// The size in bytes, or 0 if the object does not come from a listing.
    pub bytes: u64,
}

/// The kinds of catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CatalogKind {
    /// The whole state of a group.
    Full,
    /// A full catalog to which deltas may refer. Its first copy has the name of a full catalog.
    Base,
    /// The changes since a base catalog of the same term.
    Delta {
        /// The index of that base catalog.
        base_index: u64,
    },
}

impl CatalogObject {
    /// Describes an object that has just been written.
    #[must_use]
    pub fn new(group: GroupId, index: u64, term: u64, kind: CatalogKind) -> Self {
        let name = catalog_name(group, index, term);
        let name = match kind {
            CatalogKind::Full => name,
            CatalogKind::Base => format!("{name}.{BASE}"),
            CatalogKind::Delta { base_index } => format!("{name}.{DELTA}{base_index:016x}"),
        };
        Self { name, index, term, kind, age: Duration::ZERO, bytes: 0 }
    }

    /// Returns the term and the index, by which objects are ordered. The term comes first, because a restored group may
    /// continue from a lower index than the original server reached.
    #[must_use]
    pub const fn position(&self) -> (u64, u64) {
        (self.term, self.index)
    }

    /// Returns the names of both copies of the base catalog, if this is a delta.
    #[must_use]
    pub fn base_names(&self, group: GroupId) -> Option<[String; 2]> {
        self.base_position().map(|(term, index)| base_names(group, index, term))
    }

    /// Returns true if this catalog makes `other` unnecessary: it is newer, and is not a delta of `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.position() > other.position() && self.base_position() != Some(other.position())
    }

    const fn base_position(&self) -> Option<(u64, u64)> {
        match self.kind {
            CatalogKind::Delta { base_index } => Some((self.term, base_index)),
            CatalogKind::Full | CatalogKind::Base => None,
        }
    }
}

/// Returns the names of both copies of a base catalog.
#[must_use]
pub fn base_names(group: GroupId, index: u64, term: u64) -> [String; 2] {
    [CatalogKind::Full, CatalogKind::Base].map(|kind| CatalogObject::new(group, index, term, kind).name)
}

/// Splits the files in the catalog folder of a group into catalogs and notes, newest first.
///
/// Each file has its name, its age and its size in bytes. Files with other names, such as folder markers, are ignored.
pub fn split_catalogs_and_notes<'a>(
    group: GroupId,
    files: impl Iterator<Item = (&'a str, Duration, u64)>,
) -> (Vec<CatalogObject>, Vec<CatalogObject>) {
    let mut catalogs = Vec::new();
    let mut notes = Vec::new();
    for (file, age, bytes) in files {
        let Some((stem, kind)) = split_kind(file) else { continue };
        let numbers: Option<Vec<_>> = stem.split('-').map(parse_number).collect();
        let (list, index, term) = match numbers.as_deref() {
            Some(&[index, term]) => (&mut catalogs, index, term),
            Some(&[index, term, _]) if kind == CatalogKind::Full => (&mut notes, index, term),
            Some(_) | None => continue,
        };
        let name = format!("{CATALOGS}/{:08x}/{file}", group.0);
        list.push(CatalogObject { name, index, term, kind, age, bytes });
    }
    for list in [&mut catalogs, &mut notes] {
        list.sort_by_key(|object| (Reverse(object.position()), object.kind));
    }
    (catalogs, notes)
}

/// Returns the catalogs that a leader in `term` may delete. `catalogs` may be in any order.
pub fn superseded_catalogs(
    catalogs: Vec<CatalogObject>,
    term: u64,
    confirmed_term: u64,
) -> impl Iterator<Item = CatalogObject> {
    let positions: BTreeSet<_> = catalogs.iter().map(CatalogObject::position).collect();
    let newest: BTreeSet<_> = positions.into_iter().rev().take(CATALOGS_KEPT).collect();
    let retained = catalogs.iter().filter(|object| newest.contains(&object.position()));
    let bases: BTreeSet<_> = retained.filter_map(CatalogObject::base_position).collect();
    let kept = planted!(&newest | &bases, NamedBaseDeleted => newest);
    catalogs
        .into_iter()
        .filter(move |old| !kept.contains(&old.position()) && !awaits_confirmation(old.term, term, confirmed_term))
}

/// Returns the notes that a leader may delete once it has written a catalog at this term and index.
///
/// A note is kept until it is `age_min` old, because it refers to basins that group 0's catalog may not have yet.
pub fn superseded_notes(
    notes: Vec<CatalogObject>,
    (term, index): (u64, u64),
    confirmed_term: u64,
    age_min: Duration,
) -> impl Iterator<Item = CatalogObject> {
    notes.into_iter().filter(move |note| {
        note.position() <= (term, index) && note.age >= age_min && !awaits_confirmation(note.term, term, confirmed_term)
    })
}

/// Returns the first of a group's catalogs and notes, in the order of [`CatalogObject::position`].
#[must_use]
pub fn oldest_object(catalogs: &[CatalogObject], notes: &[CatalogObject]) -> Option<CatalogObject> {
    catalogs.iter().chain(notes).min_by_key(|object| object.position()).cloned()
}

fn split_kind(file: &str) -> Option<(&str, CatalogKind)> {
    match file.split_once('.') {
        None => Some((file, CatalogKind::Full)),
        Some((stem, BASE)) => Some((stem, CatalogKind::Base)),
        Some((stem, suffix)) => {
            Some((stem, CatalogKind::Delta { base_index: parse_number(suffix.strip_prefix(DELTA)?)? }))
        }
    }
}

fn parse_number(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

/// The number of catalogs that a group keeps, so that a restore can fall back if the newest is corrupt.
const CATALOGS_KEPT: usize = 3;
/// The suffixes of names. Version 0.7.0 ignores such objects, but refuses the first copy of their base catalog.
const BASE: &str = "base";
const DELTA: &str = "delta-";

#[cfg(test)]
mod tests {
    use super::*;

    fn split(files: &[&str]) -> (Vec<CatalogObject>, Vec<CatalogObject>) {
        split_catalogs_and_notes(GroupId(1), files.iter().map(|file| (*file, Duration::ZERO, 0)))
    }

    fn files(objects: impl Iterator<Item = CatalogObject>) -> Vec<String> {
        objects.map(|object| object.name.replace("catalog/00000001/", "")).collect()
    }

    #[test]
    fn a_catalog_written_after_a_restore_is_newest_and_earlier_ones_wait_for_confirmation() {
        let (catalogs, notes) = split(&["5-2", "00000001", "6-2", "7-2", "8-2-1", "9-2", "4-100002", "9-2_$folder$"]);
        assert_eq!(catalogs.iter().map(|object| object.index).collect::<Vec<_>>(), [4, 9, 7, 6, 5]);
        assert_eq!(notes.len(), 1);
        assert_eq!(superseded_catalogs(catalogs.clone(), 0x10_0002, 0).count(), 0);
        assert_eq!(superseded_catalogs(catalogs, 0x10_0002, 0x10_0002).count(), 2);
    }

    #[test]
    fn each_kind_keeps_its_name() {
        let kinds = [CatalogKind::Full, CatalogKind::Base, CatalogKind::Delta { base_index: 0x3c }];
        let objects = kinds.map(|kind| CatalogObject::new(GroupId(1), 0x4d, 0x2b, kind));
        let stem = "000000000000004d-000000000000002b";
        let names = [stem, &format!("{stem}.base"), &format!("{stem}.delta-000000000000003c")];
        assert_eq!(files(objects.iter().cloned()), names);
        assert_eq!(split(&names).0, objects);
        assert_eq!(split(&["5-2.other", "5-2.base#1", "5-2.delta-3#1", "5-2-1.base"]), (vec![], vec![]));
    }

    #[test]
    fn both_copies_of_a_base_catalog_stay_while_a_retained_delta_names_it() {
        let superseded = |names: &[&str]| files(superseded_catalogs(split(names).0, 2, 0));
        let first = ["1-2", "1-2.base", "2-2.delta-1", "3-2.delta-1", "4-2", "4-2.base", "5-2.delta-4"];
        assert_eq!(superseded(&first), ["2-2.delta-1"]);
        let later = [&first[..], &["6-2.delta-4"]].concat();
        assert_eq!(superseded(&later), ["3-2.delta-1", "2-2.delta-1", "1-2", "1-2.base"]);
    }

    #[test]
    fn a_delta_supersedes_neither_its_base_catalog_nor_itself_nor_later_catalogs() {
        let delta = CatalogObject::new(GroupId(1), 5, 2, CatalogKind::Delta { base_index: 3 });
        let (listed, _) = split(&["9-1", "3-2", "3-2.base", "4-2.delta-3", "5-2.delta-3", "6-2", "1-3"]);
        assert_eq!(files(listed.into_iter().filter(|other| delta.supersedes(other))), ["4-2.delta-3", "9-1"]);
    }

    #[test]
    fn a_note_of_a_longer_history_goes_once_the_rewind_is_confirmed() {
        let term = 0x10_0002;
        let notes = || split(&["9-2-1", "9-100002-1"]).1;
        let superseded = |confirmed_term| files(superseded_notes(notes(), (term, 4), confirmed_term, Duration::ZERO));
        assert!(superseded(0).is_empty());
        assert_eq!(superseded(term), ["9-2-1"]);
    }
}
