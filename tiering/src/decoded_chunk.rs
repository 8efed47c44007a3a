//! Decodes as much of a chunk as its corruption allows.
//!
//! A corrupt unit costs only its own frames. Without the metadata at the end of the object, the pages are decoded from
//! the front: the chunk list has the size of the frames, and zstd frames state their own ends.

use std::ops::Range;

use bytes::Bytes;
use model::GroupId;
use table::Row;
use zstd::zstd_safe::find_frame_compressed_size;

use crate::chunk::{Chunk, HEADER_BYTES, is_header_of};
use crate::lookup::{ChunkSource as _, read_unit_directory};
use crate::memory::{MemoryChunkStore, expect_ready};
use crate::pages::PAGE_LEN;
use crate::units::UnitDirectory;

/// The frames and rows of a chunk. The frames have not been verified.
#[derive(Debug, Default)]
pub struct DecodedChunk {
    /// The frames, at their offsets. They may end early.
    pub frames: Bytes,
    /// The parts of `frames` that are zeros, because their units cannot be decoded.
    pub undecoded: Vec<Range<usize>>,
    /// The rows, unless the table is corrupt.
    pub rows: Option<Vec<Row>>,
    /// True if all metadata that a read needs is intact.
    pub has_metadata: bool,
}

impl DecodedChunk {
    /// Decodes an object. The result is empty if the object is not known to be this chunk.
    #[must_use]
    pub fn new(group: GroupId, chunk: &Chunk, object: &Bytes) -> Self {
        let mut memory = MemoryChunkStore::default();
        memory.put(group, chunk.id, object.clone());
        let rows = memory.read_rows(group, chunk).ok();
        let is_own = |rows: &Vec<Row>| rows.iter().all(|row| row.key.group == group);
        if !rows.as_ref().map_or_else(|| is_header_of(group, chunk.id, object), is_own) {
            return Self::default();
        }
        let open = expect_ready(memory.open(group, chunk));
        let directory = open.and_then(|open| expect_ready(read_unit_directory(&memory, group, &open)));
        let has_metadata = directory.is_ok() && rows.is_some();
        let (frames, undecoded) = match directory {
            Ok(directory) => decode_units(chunk, &directory, object),
            Err(_) => (decode_from_front(chunk, object), Vec::new()),
        };
        Self { frames: frames.into(), undecoded, rows, has_metadata }
    }
}

fn decode_units(chunk: &Chunk, directory: &UnitDirectory, object: &Bytes) -> (Vec<u8>, Vec<Range<usize>>) {
    let to_offset = |at: u64| usize::try_from(at).expect("the chunk is in memory");
    let mut frames = Vec::with_capacity(chunk.frames_bytes as usize);
    let mut undecoded = Vec::new();
    for unit in directory.covering(0..u64::MAX) {
        if let Ok(decoded) = unit.decode(object.slice(to_offset(unit.stored.start)..to_offset(unit.stored.end))) {
            frames.extend_from_slice(&decoded);
        } else {
            undecoded.push(frames.len()..to_offset(unit.frames.end));
            frames.resize(to_offset(unit.frames.end), 0);
        }
    }
    (frames, undecoded)
}

/// Decodes pages up to the first that is incomplete. A page that does not start with a zstd frame is raw.
fn decode_from_front(chunk: &Chunk, object: &[u8]) -> Vec<u8> {
    let mut frames = Vec::new();
    let mut rest = object.get(HEADER_BYTES..).unwrap_or_default();
    while frames.len() < chunk.frames_bytes as usize {
        let page_start = frames.len();
        let page_end = (page_start + PAGE_LEN).min(chunk.frames_bytes as usize);
        while let Some((unit, later)) = decompress_next(rest, page_end - frames.len()) {
            frames.extend(unit);
            rest = later;
        }
        if frames.len() == page_start {
            let (raw, later) = rest.split_at(rest.len().min(page_end - page_start));
            frames.extend_from_slice(raw);
            rest = later;
        }
        if frames.len() < page_end {
            break;
        }
    }
    frames
}

/// Returns the contents of the zstd frame at the start of `stored`, and the bytes after that frame.
fn decompress_next(stored: &[u8], bytes_max: usize) -> Option<(Vec<u8>, &[u8])> {
    let (frame, later) = stored.split_at_checked(find_frame_compressed_size(stored).ok()?)?;
    let unit = zstd::bulk::decompress(frame, bytes_max).ok()?;
    (1..=bytes_max).contains(&unit.len()).then_some((unit, later))
}
