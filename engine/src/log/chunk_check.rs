//! The verification of a whole chunk, for the shards and for `millrace tier verify`.

use bytes::Bytes;
use model::GroupId;
use tiering::{Chunk, MemoryChunkStore, TierError, chunk_name};

use crate::format::extent::verify_frames_from;
use crate::log::tier_job::{OmittedRecords, TierDone};

/// Verifies all checksums that the reads of a chunk depend on. Compressed pages have none of their own, so this
/// decompresses them.
///
/// # Errors
///
/// [`TierError::Lost`] if `object` is corrupt, truncated, or another chunk.
pub fn check_chunk(group: GroupId, chunk: &Chunk, object: Bytes) -> Result<OmittedRecords, TierError> {
    let lost = |reason: &str| TierError::Lost(format!("{}: {reason}", chunk_name(group, chunk.id)));
    let mut memory = MemoryChunkStore::default();
    memory.put(group, chunk.id, object);
    if memory.read_rows(group, chunk)?.iter().any(|row| row.key.group != group) {
        return Err(lost("the object has the records of another Raft group"));
    }
    memory.verify_unit_directory(group, chunk)?;
    let bytes = memory.read_frames(group, chunk)?;
    let verified = verify_frames_from(&bytes, 0).ok().filter(|(frames, _)| !frames.is_empty());
    let (frames, _) = verified.ok_or_else(|| lost("frame checksum mismatch"))?;
    let omitted = frames.iter().map(|(frame, ..)| frame).filter(|frame| frame.is_lost());
    Ok(omitted.map(|frame| (frame.stream, frame.first_seq_num..frame.end_seq_num())).collect())
}

/// Performs a [`TierJob::Verify`](crate::event::TierJob::Verify) on chunks in memory.
#[must_use]
pub fn verify_in_memory(memory: &MemoryChunkStore, group: GroupId, chunk: &Chunk) -> TierDone {
    let object = memory.get_range(group, chunk.id, 0..chunk.bytes);
    TierDone::Verified(group, chunk.id, object.and_then(|object| check_chunk(group, chunk, object)))
}
