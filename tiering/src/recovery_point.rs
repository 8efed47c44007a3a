//! The object that states up to which time a tier is complete, and which objects that depends on.
//!
//! A listing cannot show that its newest object is missing. The recovery point therefore names the newest catalog of
//! each group, and the chunks that this catalog does not list yet. Only a later catalog makes those unnecessary, so a
//! restore must find either them or such a catalog. See docs/contributors/design/recovery.md#the-recovery-point.
//!
//! ```text
//! time 1700000000000                      Unix milliseconds
//! group 1 2b 4d 3c 7 8                    in hex: group, term, index, base index or `-`, and the numbers of the chunks
//! crc32c 0a1b2c3d                         of all preceding bytes
//! ```
//!
//! Below feature level 5, the object has only the decimal time and a newline.

use std::fmt::Write as _;

use bytes::Bytes;
use model::GroupId;
use model::planted_bugs::planted;

use crate::catalogs::{CatalogKind, CatalogObject};

/// The name of the object.
pub const RECOVERY_POINT: &str = "recovery-point";

/// A time before which a tier has every acknowledged change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The time in Unix milliseconds.
    pub time_ms: u64,
    /// The objects that have those changes. Empty below feature level 5.
    pub groups: Vec<SavedGroup>,
}

/// The newest objects that the leader of a group has stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedGroup {
    /// The group.
    pub group: GroupId,
    /// The term of the leader.
    pub term: u64,
    /// The index of its newest complete catalog.
    pub index: u64,
    /// The index of the base catalog, if that catalog is a delta.
    pub base_index: Option<u64>,
    /// The numbers of the leader's chunks that the catalog may not list.
    pub chunks: Vec<u32>,
}

/// The result of reading [`RECOVERY_POINT`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredPoint {
    /// The object does not exist.
    Absent,
    /// The object fails its checksum, or is truncated.
    Corrupt,
    /// The contents of the object.
    Intact(RecoveryPoint),
}

impl RecoveryPoint {
    /// Returns the stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        if self.groups.is_empty() {
            return format!("{}\n", self.time_ms).into();
        }
        let mut text = format!("time {}\n", self.time_ms);
        for SavedGroup { group, term, index, base_index, chunks } in &self.groups {
            let base = base_index.map_or_else(|| "-".to_owned(), |index| format!("{index:x}"));
            // Writing to a string cannot fail.
            let _ = write!(text, "group {:x} {term:x} {index:x} {base}", group.0);
            let _ = chunks.iter().try_for_each(|number| write!(text, " {number:x}"));
            text.push('\n');
        }
        format!("{text}{}", checksum_line(&text)).into()
    }

    /// Returns the objects of a group.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<&SavedGroup> {
        self.groups.iter().find(|saved| saved.group == id)
    }

    fn decode(object: &[u8]) -> Option<Self> {
        let text = str::from_utf8(object).ok()?;
        let Some((earlier_lines, _)) = text.strip_suffix('\n')?.rsplit_once('\n') else {
            return Some(Self { time_ms: text.trim_end().parse().ok()?, groups: Vec::new() });
        };
        let (checked, last_line) = text.split_at(earlier_lines.len() + 1);
        if planted!(last_line != checksum_line(checked), RecoveryPointUnchecked => false) {
            return None;
        }
        // Later versions may add other lines.
        let values = |key| checked.lines().filter_map(move |line| line.strip_prefix(key));
        let groups = values("group ").map(SavedGroup::parse).collect::<Option<_>>()?;
        Some(Self { time_ms: values("time ").next()?.parse().ok()?, groups })
    }
}

impl SavedGroup {
    /// Describes the catalog. A base catalog appears as its first copy.
    #[must_use]
    pub fn catalog(&self) -> CatalogObject {
        let kind = self.base_index.map_or(CatalogKind::Full, |base_index| CatalogKind::Delta { base_index });
        CatalogObject::new(self.group, self.index, self.term, kind)
    }

    fn parse(line: &str) -> Option<Self> {
        let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
        let small_number = |digits: &str| u32::from_str_radix(digits, 16).ok();
        let mut fields = line.split(' ');
        Some(Self {
            group: GroupId(small_number(fields.next()?)?),
            term: number(fields.next()?)?,
            index: number(fields.next()?)?,
            base_index: number(fields.next()?),
            chunks: fields.map(small_number).collect::<Option<_>>()?,
        })
    }
}

impl StoredPoint {
    /// Decodes the object, if it exists.
    #[must_use]
    pub fn decode(object: Option<&[u8]>) -> Self {
        object.map_or(Self::Absent, |object| RecoveryPoint::decode(object).map_or(Self::Corrupt, Self::Intact))
    }

    /// Returns the recovery point, if it is known.
    #[must_use]
    pub const fn intact(&self) -> Option<&RecoveryPoint> {
        match self {
            Self::Intact(point) => Some(point),
            Self::Absent | Self::Corrupt => None,
        }
    }

    /// Describes the loss of a corrupt object.
    #[must_use]
    pub fn loss(&self) -> Option<String> {
        matches!(self, Self::Corrupt)
            .then(|| format!("{RECOVERY_POINT} is corrupt, so a missing newest catalog would not be noticed"))
    }
}

fn checksum_line(text: &str) -> String {
    format!("crc32c {:08x}\n", crc32c::crc32c(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point() -> RecoveryPoint {
        let full = SavedGroup { group: GroupId(0), term: 2, index: 9, base_index: None, chunks: Vec::new() };
        let delta =
            SavedGroup { group: GroupId(1), term: 0x2b, index: 0x4d, base_index: Some(0x3c), chunks: vec![7, 16] };
        RecoveryPoint { time_ms: 1_700_000_000_000, groups: vec![full, delta] }
    }

    #[test]
    fn both_forms_keep_their_layout() {
        assert!(point().encode().starts_with(b"time 1700000000000\ngroup 0 2 9 -\ngroup 1 2b 4d 3c 7 10\ncrc32c "));
        assert_eq!(StoredPoint::decode(Some(&point().encode())), StoredPoint::Intact(point()));
        let plain = RecoveryPoint { groups: Vec::new(), ..point() };
        assert_eq!(StoredPoint::decode(Some(b"1700000000000\n")), StoredPoint::Intact(plain));
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_noticed() {
        let object = point().encode();
        for bit in 0..8 * object.len() {
            let mut flipped = object.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(StoredPoint::decode(Some(&flipped)), StoredPoint::Corrupt, "bit {bit}");
            assert_eq!(StoredPoint::decode(Some(&object[..bit / 8])), StoredPoint::Corrupt, "{} bytes", bit / 8);
        }
    }
}
