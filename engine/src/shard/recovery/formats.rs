//! Finds the formats of feature levels in encoded checkpoint pieces, so that tests can check when each first appears.

use model::key_check::KeyRule;
use model::{Feature, FeatureLevel};

use crate::format::checkpoint::{Piece, PieceChecksum, PieceKind};
use crate::format::codec::{Malformed, Reader};
use crate::shard::checkpoint::load::get_rows;
use crate::stream::state::Stream;
use crate::stream::token_codec::get_token;

/// The formats in a part of a checkpoint, a snapshot or a catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FormatReport {
    /// The lowest feature level that has all of the formats.
    pub level: FeatureLevel,
    /// The number of stream rows with skipped sequence numbers.
    pub rows_with_skips: u64,
}

impl FormatReport {
    /// Decodes a sequence of whole pieces.
    ///
    /// # Errors
    ///
    /// If a piece is truncated or corrupt.
    pub fn of_pieces(pieces: &[u8]) -> Result<Self, Malformed> {
        let mut report = Self::default();
        let mut r = Reader::new(pieces);
        while !r.is_empty() {
            let Piece { kind, payload, checksum } = Piece::read(&mut r)?;
            if checksum == PieceChecksum::PayloadAndKind {
                report.level = report.level.max(Feature::PieceKindChecksums.level());
            }
            let mut p = Reader::new(payload);
            if kind == PieceKind::FeatureLevel as u8 {
                report.level = report.level.max(FeatureLevel(p.u32()?)).max(LEVEL_PIECE_SINCE);
            } else if kind == PieceKind::PendingUploads as u8 {
                report.level = report.level.max(Feature::UploadPositions.level());
            } else if kind == PieceKind::DeletionTimes as u8 {
                report.level = report.level.max(Feature::LocalErasure.level());
            } else if kind == PieceKind::Delta as u8 {
                report.level = report.level.max(Feature::CatalogDeltas.level());
            } else if kind == PieceKind::IdempotencyKeys as u8 {
                report.level = report.level.max(Feature::IdempotencyKeys.level());
            } else if kind == PieceKind::Tokens as u8 {
                for _ in 0..p.u32()? {
                    if get_token(&mut p)?.issued_by.is_some() {
                        report.level = report.level.max(Feature::TokenIssuers.level());
                    }
                }
            } else if kind == PieceKind::Rows as u8 {
                let mut rows = Vec::new();
                get_rows(&mut p, &mut rows)?;
                rows.iter().for_each(|(_, _, stream)| report.add_row(stream));
            }
        }
        Ok(report)
    }

    fn add_row(&mut self, stream: &Stream) {
        let is_used = |feature: &Feature| match feature {
            Feature::SkipTimes => !stream.skipped.encode_times().is_empty(),
            Feature::ExclusiveLeases => stream.lease.as_ref().is_some_and(|lease| lease.has_expired),
            Feature::KeyChecks => stream.key_rule() != KeyRule::Any,
            Feature::LostRecords => !stream.lost.ranges().is_empty(),
            Feature::ReplacedRecords => stream.replaced_end > 0,
            Feature::Epochs => stream.epoch().is_some(),
            Feature::UploadPositions
            | Feature::IdempotencyKeys
            | Feature::LocalErasure
            | Feature::CatalogDeltas
            | Feature::FailureCounts
            | Feature::RecoveryPointObjects
            | Feature::ChunkReports
            | Feature::ExactErasure
            | Feature::PieceKindChecksums
            | Feature::LeaseAttempts
            | Feature::LastingGenerations
            | Feature::TokenIssuers
            | Feature::SecondCopies
            | Feature::LostAndFound
            | Feature::ForwardedCallers
            | Feature::BatchedEntries
            | Feature::SlowNodes
            | Feature::RetentionForEver => false,
        };
        self.level = Feature::ALL.into_iter().filter(is_used).map(Feature::level).fold(self.level, Ord::max);
        self.rows_with_skips += u64::from(!stream.skipped.is_empty());
    }
}

/// The first level that has [`PieceKind::FeatureLevel`], whatever the piece contains.
const LEVEL_PIECE_SINCE: FeatureLevel = FeatureLevel(4);
