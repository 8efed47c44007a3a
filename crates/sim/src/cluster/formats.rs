//! Decodes the bytes that a shard writes or sends, to find the feature level that a reader of them needs.

use engine::event::{CatalogPart, CheckpointPart, Effect, PeerMessage, Reply, TierJob};
use engine::format::peer::SnapshotMessage;
use engine::format::{catalog, checkpoint};
use engine::shard::FormatReport;
use model::{Feature, FeatureLevel};
use tiering::catalogs::CatalogKind;

use crate::violation::{ScenarioViolation, violation};

/// A kind of file, object or message whose format depends on the feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Artifact {
    Checkpoint,
    SnapshotPage,
    Catalog,
    Note,
    BackupPage,
}

/// Reads all effects of one running shard, in order.
#[derive(Default)]
pub(super) struct FormatScanner {
    checkpoint: PieceStream,
    catalog: PieceStream,
    /// The level in the header of the catalog that is being uploaded.
    catalog_level: FeatureLevel,
}

/// The bytes of a file that have not been decoded yet. A chunk list is one piece, but is written in several parts.
#[derive(Default)]
struct PieceStream(Vec<u8>);

impl Artifact {
    pub(super) const ALL: [Self; 5] =
        [Self::Checkpoint, Self::SnapshotPage, Self::Catalog, Self::Note, Self::BackupPage];
}

impl FormatScanner {
    /// Returns the formats in an effect, if it has any. Verifies that rows do not exceed the level in their header.
    pub(super) fn scan(&mut self, effect: &Effect) -> Result<Option<(Artifact, FormatReport)>, ScenarioViolation> {
        Ok(if let Effect::Checkpoint(part) = effect {
            Some((Artifact::Checkpoint, self.scan_checkpoint_part(part)?))
        } else if let Effect::Tier(TierJob::Catalog(part)) = effect {
            Some((Artifact::Catalog, self.scan_catalog_part(part)?))
        } else if let Effect::Tier(TierJob::Note(note)) = effect {
            Some((Artifact::Note, scan_catalog(&note.bytes)?))
        } else if let Effect::SendPeer { message, .. } = effect {
            scan_message(message)?.map(|report| (Artifact::SnapshotPage, report))
        } else if let Effect::Reply { reply: Reply::Backup(response), .. } = effect
            && let SnapshotMessage::Rows { pieces, .. } = &response.message
        {
            Some((Artifact::BackupPage, scan_catalog(pieces)?))
        } else {
            None
        })
    }

    fn scan_checkpoint_part(&mut self, part: &CheckpointPart) -> Result<FormatReport, ScenarioViolation> {
        match part {
            CheckpointPart::Begin => self.checkpoint = PieceStream::default(),
            CheckpointPart::Bytes(bytes) => return Ok(self.checkpoint.push(checkpoint_pieces(bytes))),
            CheckpointPart::Commit => self.checkpoint.check_end()?,
        }
        Ok(FormatReport::default())
    }

    fn scan_catalog_part(&mut self, part: &CatalogPart) -> Result<FormatReport, ScenarioViolation> {
        let mut pieces = &part.bytes[..];
        if part.is_first {
            self.catalog = PieceStream::default();
            self.catalog_level = catalog::feature_level(pieces);
            pieces = &pieces[CATALOG_PREFIX_BYTES..];
        }
        let mut report = self.catalog.push(pieces);
        if part.kind == CatalogKind::Base {
            report.level = report.level.max(Feature::CatalogDeltas.level());
        }
        if part.is_last {
            self.catalog.check_end()?;
        }
        check_header(self.catalog_level, report)
    }
}

/// Returns the formats in a whole checkpoint.
pub(super) fn scan_checkpoint(file: &[u8]) -> Result<FormatReport, ScenarioViolation> {
    scan_pieces(checkpoint_pieces(file))
}

/// Returns the formats in a peer message, if it is a page of a snapshot.
pub(super) fn scan_message(message: &PeerMessage) -> Result<Option<FormatReport>, ScenarioViolation> {
    let PeerMessage::Snapshot(SnapshotMessage::Rows { pieces, .. }) = message else { return Ok(None) };
    scan_pieces(pieces).map(Some)
}

impl PieceStream {
    /// Adds bytes. If they end a piece, returns the formats of all pieces that were not reported yet.
    fn push(&mut self, bytes: &[u8]) -> FormatReport {
        self.0.extend_from_slice(bytes);
        FormatReport::of_pieces(&self.0).inspect(|_| self.0.clear()).unwrap_or_default()
    }

    fn check_end(&self) -> Result<(), ScenarioViolation> {
        scan_pieces(&self.0).map(drop)
    }
}

fn checkpoint_pieces(bytes: &[u8]) -> &[u8] {
    checkpoint::open(bytes).map_or(bytes, |reader| reader.rest())
}

fn scan_catalog(object: &[u8]) -> Result<FormatReport, ScenarioViolation> {
    check_header(catalog::feature_level(object), scan_pieces(&object[CATALOG_PREFIX_BYTES..])?)
}

fn scan_pieces(pieces: &[u8]) -> Result<FormatReport, ScenarioViolation> {
    FormatReport::of_pieces(pieces).map_err(|_| violation!("a shard has encoded malformed pieces"))
}

fn check_header(header: FeatureLevel, report: FormatReport) -> Result<FormatReport, ScenarioViolation> {
    if report.level > header {
        return Err(violation!("rows of feature level {} follow a catalog header of level {header}", report.level));
    }
    Ok(report)
}

/// The size of the magic number and the number of groups, which precede the pieces of a catalog.
const CATALOG_PREFIX_BYTES: usize = 12;
