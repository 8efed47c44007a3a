//! The catalog of a group in the tier. It holds the group's applied state other than records, so that the group can be
//! restored from the bucket alone.
//!
//! ```text
//! catalog  magic "MRCATLG1" | groups u32: total number of data groups | checkpoint pieces, ending with an end piece
//! ```

use bytes::Bytes;
use model::GroupId;
use tiering::Chunk;
use tiering::inventory::CatalogSummary;

use crate::format::checkpoint::{CheckpointEnd, PieceKind, PieceWriter, next_piece};
use crate::format::chunk::get_chunks;
use crate::format::codec::{Malformed, Reader};
use crate::format::lsn::Lsn;

/// Returns the header of a catalog.
#[must_use]
pub fn begin(groups_count: usize) -> Vec<u8> {
    let groups_count = u32::try_from(groups_count).expect("the number of groups fits in 32 bits");
    [&MAGIC[..], &groups_count.to_le_bytes()].concat()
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
pub fn wrap(pieces: &[u8], groups_count: usize, group: GroupId, applied_index: u64, segment_bytes: u64) -> Bytes {
    [&begin(groups_count)[..], pieces, &end(group, applied_index, segment_bytes)].concat().into()
}

/// Decodes the header fields of a catalog or a note. Returns `None` if it is corrupt or incomplete.
#[must_use]
pub fn summarize(catalog: &[u8]) -> Option<CatalogSummary> {
    let (groups_count, pieces) = open(catalog).ok()?;
    let (_, end) = next_piece(&mut Reader::new(&catalog[MAGIC.len() + size_of::<u32>() + pieces.len()..])).ok()?;
    let segment_bytes = Some(CheckpointEnd::decode(end).ok()?.durable_lsn.0).filter(|bytes| *bytes > 0);
    Some(CatalogSummary { groups_count, segment_bytes, chunks: chunks(catalog).ok()? })
}

/// Returns the number of data groups, and all pieces except the end piece.
///
/// # Errors
///
/// If the catalog is corrupt or incomplete.
pub fn open(catalog: &[u8]) -> Result<(u32, &[u8]), Malformed> {
    let mut r = Reader::new(catalog.strip_prefix(MAGIC).ok_or(Malformed)?);
    let groups_count = r.u32()?;
    let pieces = r.rest();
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

const MAGIC: &[u8; 8] = b"MRCATLG1";
