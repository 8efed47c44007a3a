//! The encoding of the metadata that a group keeps for each of its chunks in the tier.
//!
//! ```text
//! chunk  term u64 | number u32 | bytes u64 | frames_bytes u32 | tail_bytes u32 | first arrival u32 | last arrival u32
//! ```

use tiering::{Chunk, ChunkId};

use crate::format::codec::{Malformed, Reader, Writer};

/// Encodes one chunk.
pub(crate) fn put_chunk(w: &mut Writer, chunk: &Chunk) {
    let Chunk { id, bytes, frames_bytes, tail_bytes, arrived_s: (first_s, last_s) } = *chunk;
    put_chunk_id(w, id);
    w.u64(bytes).u32(frames_bytes).u32(tail_bytes).u32(first_s).u32(last_s);
}

/// Encodes a list of chunks, preceded by its length.
pub(crate) fn put_chunks(w: &mut Writer, chunks: &[Chunk]) {
    w.u32(u32::try_from(chunks.len()).expect("fewer than four billion chunks"));
    chunks.iter().for_each(|chunk| put_chunk(w, chunk));
}

/// Decodes a list of chunks.
pub(crate) fn get_chunks(r: &mut Reader<'_>) -> Result<Vec<Chunk>, Malformed> {
    (0..r.u32()?).map(|_| get_chunk(r)).collect()
}

/// Decodes one chunk.
pub(crate) fn get_chunk(r: &mut Reader<'_>) -> Result<Chunk, Malformed> {
    let id = get_chunk_id(r)?;
    Ok(Chunk { id, bytes: r.u64()?, frames_bytes: r.u32()?, tail_bytes: r.u32()?, arrived_s: (r.u32()?, r.u32()?) })
}

/// Encodes a list of chunk IDs, preceded by its length.
pub(crate) fn put_chunk_ids(w: &mut Writer, ids: &[ChunkId]) {
    w.u32(u32::try_from(ids.len()).expect("fewer than four billion chunks"));
    ids.iter().for_each(|id| put_chunk_id(w, *id));
}

/// Decodes a list of chunk IDs.
pub(crate) fn get_chunk_ids(r: &mut Reader<'_>) -> Result<Vec<ChunkId>, Malformed> {
    (0..r.u32()?).map(|_| get_chunk_id(r)).collect()
}

fn put_chunk_id(w: &mut Writer, ChunkId { term, number }: ChunkId) {
    w.u64(term).u32(number);
}

fn get_chunk_id(r: &mut Reader<'_>) -> Result<ChunkId, Malformed> {
    Ok(ChunkId { term: r.u64()?, number: r.u32()? })
}
