//! Checks the order of the pieces in a checkpoint.
//!
//! Below feature level 5, no checksum covers the kind of a piece, and a payload can be valid for another kind. One
//! flipped bit could thus turn stream rows into a list of segments, and recovery would drop those streams. The order
//! reveals such a piece.

use std::collections::BTreeSet;

use crate::format::checkpoint::PieceKind;
use crate::format::codec::Malformed;

/// The pieces of a checkpoint that have been read so far.
#[derive(Debug, Default)]
pub(super) struct PieceOrder {
    section: Option<Section>,
    /// The kinds that have occurred, of those that a checkpoint has at most once.
    unique_kinds: BTreeSet<u8>,
}

/// The parts of a checkpoint, in the order in which every version and every restore writes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Header,
    Cold,
    Tombstones,
    Groups,
    Rows,
    End,
}

impl PieceOrder {
    /// Accepts the next piece, or fails if a checkpoint cannot have one of this kind here.
    pub(super) fn accept(&mut self, kind: PieceKind) -> Result<(), Malformed> {
        let (section, is_unique) = match kind {
            PieceKind::Header => (Section::Header, true),
            PieceKind::Cold => (Section::Cold, true),
            PieceKind::Tombstones => (Section::Tombstones, true),
            PieceKind::Group | PieceKind::Tiered => (Section::Groups, false),
            PieceKind::TieredSegments | PieceKind::PendingUploads | PieceKind::DeletionTimes => (Section::Groups, true),
            PieceKind::Basins
            | PieceKind::Tokens
            | PieceKind::Rows
            | PieceKind::KeyedRows
            | PieceKind::IdempotencyKeys => (Section::Rows, false),
            PieceKind::End => (Section::End, true),
            PieceKind::FeatureLevel | PieceKind::Delta | PieceKind::ChunkChanges | PieceKind::VacantSlots => {
                return Err(Malformed);
            }
        };
        let is_in_order = self.section.replace(section).map_or(section == Section::Header, |last| last <= section);
        let is_repeated = is_unique && !self.unique_kinds.insert(kind as u8);
        if is_in_order && !is_repeated { Ok(()) } else { Err(Malformed) }
    }

    /// Returns true if the end piece has been read.
    pub(super) fn has_ended(&self) -> bool {
        self.section == Some(Section::End)
    }
}
