//! The catalog of a group in the tier. It holds the group's applied state other than records, so that the group can be
//! restored from the bucket alone.
//!
//! ```text
//! catalog  magic "MRCATLG1" | groups u32: total number of data groups | [level piece] | checkpoint pieces | end piece
//! ```
//!
//! A catalog above the base level starts with a piece that holds its feature level. Version 0.7.0 finds such a catalog
//! intact, and then rejects the unknown piece. With another magic number, it would restore an older catalog instead.
//!
//! A delta has the same header and end. See `shard::checkpoint::delta` for its pieces.

use bytes::Bytes;
use model::{FeatureLevel, GroupId};
use tiering::Chunk;
use tiering::inventory::CatalogSummary;

use crate::format::checkpoint::{CheckpointEnd, PieceKind, PieceWriter, next_piece};
use crate::format::chunk::get_chunks;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::lsn::Lsn;

/// The number of bytes at the start of a catalog that determine its [`feature_level`]. No catalog is shorter.
pub const LEVEL_PREFIX_BYTES: u64 = 25;

/// The properties of a deployment that each of its catalogs records.
#[derive(Debug, Clone, Copy)]
pub struct Deployment {
    /// The number of data groups.
    pub groups_count: usize,
    /// The size of a segment in bytes.
    pub segment_bytes: u64,
    /// The level whose formats the catalog may have.
    pub feature_level: FeatureLevel,
}

/// Returns the header of a catalog.
#[must_use]
pub fn begin(deployment: Deployment) -> Vec<u8> {
    let groups_count = u32::try_from(deployment.groups_count).expect("the number of groups fits in 32 bits");
    let mut pieces = PieceWriter::default();
    if deployment.feature_level > FeatureLevel::BASE {
        let mut w = Writer::new();
        w.u32(deployment.feature_level.0);
        pieces.push(PieceKind::FeatureLevel, w);
    }
    [&MAGIC[..], &groups_count.to_le_bytes(), &pieces.finish()].concat()
}

/// Returns the final piece of a catalog that was started at `applied_index`.
///
/// A catalog has no log position, so the field that holds one in a checkpoint holds the segment size.
#[must_use]
pub fn end(group: GroupId, applied_index: u64, segment_bytes: u64) -> Bytes {
    let mut pieces = PieceWriter::default();
    let end = CheckpointEnd { durable_lsn: Lsn(segment_bytes), applied: vec![(group, applied_index)] };
    pieces.push(PieceKind::End, end.encode());
    pieces.finish()
}

/// Returns a complete catalog with these pieces. The other arguments are those of [`begin`] and [`end`].
#[must_use]
pub fn wrap(pieces: &[u8], deployment: Deployment, group: GroupId, applied_index: u64) -> Bytes {
    [&begin(deployment)[..], pieces, &end(group, applied_index, deployment.segment_bytes)].concat().into()
}

/// Returns the feature level of a catalog or a note, of which the first [`LEVEL_PREFIX_BYTES`] suffice. A corrupt one
/// has the base level.
#[must_use]
pub fn feature_level(catalog: &[u8]) -> FeatureLevel {
    Header::decode(catalog).map_or(FeatureLevel::BASE, |header| header.feature_level)
}

/// Decodes the header fields of a catalog or a note. Returns `None` if it is corrupt or incomplete.
#[must_use]
pub fn summarize(catalog: &[u8]) -> Option<CatalogSummary> {
    let groups_count = Header::decode(catalog).ok()?.groups_count;
    let segment_bytes = Some(decode_end(catalog).ok()?.durable_lsn.0).filter(|bytes| *bytes > 0);
    Some(CatalogSummary { groups_count, segment_bytes, chunks: chunks(catalog).ok()? })
}

/// Returns the group of a catalog or a note.
///
/// # Errors
///
/// If the catalog is corrupt or incomplete.
pub fn group(catalog: &[u8]) -> Result<GroupId, Malformed> {
    decode_end(catalog)?.applied.first().map(|(group, _)| *group).ok_or(Malformed)
}

/// Returns the number of data groups, and all pieces except those of the level and the end.
///
/// # Errors
///
/// If the catalog is corrupt or incomplete.
pub fn open(catalog: &[u8]) -> Result<(u32, &[u8]), Malformed> {
    let Header { groups_count, rest: pieces, .. } = Header::decode(catalog)?;
    let mut r = Reader::new(pieces);
    loop {
        let before = r.rest().len();
        let (kind, _) = next_piece(&mut r)?;
        if kind == PieceKind::End as u8 {
            return if r.is_empty() { Ok((groups_count, &pieces[..pieces.len() - before])) } else { Err(Malformed) };
        }
    }
}

/// Returns the chunks that the group had when the catalog was started.
///
/// # Errors
///
/// If the catalog is corrupt.
pub fn chunks(catalog: &[u8]) -> Result<Vec<Chunk>, Malformed> {
    let (_, pieces) = open(catalog)?;
    let mut r = Reader::new(pieces);
    let mut chunks = Vec::new();
    while !r.is_empty() {
        let (kind, payload) = next_piece(&mut r)?;
        if kind == PieceKind::Tiered as u8 {
            let mut p = Reader::new(payload);
            let _group = p.u32()?;
            let _up_to = p.u64()?;
            chunks = get_chunks(&mut p)?;
        }
    }
    Ok(chunks)
}

fn decode_end(catalog: &[u8]) -> Result<CheckpointEnd, Malformed> {
    let (_, pieces) = open(catalog)?;
    let (_, end) = next_piece(&mut Reader::new(&Header::decode(catalog)?.rest[pieces.len()..]))?;
    CheckpointEnd::decode(end)
}

/// The start of a catalog. Later versions must keep its layout, so that this one can refuse their catalogs.
struct Header<'a> {
    groups_count: u32,
    feature_level: FeatureLevel,
    /// The bytes that follow.
    rest: &'a [u8],
}

impl<'a> Header<'a> {
    fn decode(catalog: &'a [u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(catalog.strip_prefix(MAGIC).ok_or(Malformed)?);
        let groups_count = r.u32()?;
        let mut feature_level = FeatureLevel::BASE;
        if r.rest().first() == Some(&(PieceKind::FeatureLevel as u8)) {
            let (_, payload) = next_piece(&mut r)?;
            feature_level = FeatureLevel(Reader::new(payload).u32()?);
        }
        Ok(Self { groups_count, feature_level, rest: r.rest() })
    }
}

const MAGIC: &[u8; 8] = b"MRCATLG1";
