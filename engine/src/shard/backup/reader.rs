//! Reads the rows and records of one group in a backup. The caller fetches the objects.
//!
//! Every frame is verified, and every stream must get exactly the records that its row describes. The chunks may also
//! hold records that were trimmed, compacted or deleted, or that belong to another history of a stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use bytes::Bytes;
use model::{BasinInfo, GroupId, StreamId, StreamName};
use tiering::{MemoryChunkStore, OpenChunk, decompress_object};

use crate::format::catalog;
use crate::format::checkpoint::GroupRow;
use crate::format::codec::Malformed;
use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::format::keyed_rows::RowChange;
use crate::read::raw_frames::without_records_below;
use crate::shard::backup::cut::ranges_of;
use crate::shard::backup::index::{Index, decode_index};
use crate::shard::backup::objects::{BackupChunk, BackupGroup, chunk_id};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::stream::state::Stream;
use crate::stream::table::slot_of;

/// The reason why a backup cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// An object is missing or corrupt, or the objects do not belong together.
    #[error("the backup is corrupt: {0}")]
    Corrupt(String),
    /// The object with this name cannot be read at the moment.
    #[error("cannot read {0} from the backup")]
    Read(String, #[source] io::Error),
    /// The log or the tier cannot be written.
    #[error("cannot write the restored records")]
    Write(#[from] io::Error),
}

/// The state of one group in a backup, without its records.
#[derive(Debug)]
pub struct GroupContents {
    /// The streams, without the rows of their bases. Their open transactions count as aborted.
    pub streams: Vec<Stream>,
    /// The basins, in the metadata group.
    pub basins: Vec<BasinInfo>,
    /// The keyed rows.
    pub keyed_rows: Vec<RowChange>,
    /// The group's own row. Its applied index is at least that of every other row.
    pub(super) row: GroupRow,
    pub(super) last_basin_id: u64,
    /// The pieces of each catalog.
    pub(super) pieces: Vec<Bytes>,
    index: Index,
}

impl GroupContents {
    /// Decodes the objects that [`BackupGroup::state_objects`] names, in that order.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Corrupt`].
    pub fn decode(group: &BackupGroup, objects: &[Bytes]) -> Result<Self, RestoreError> {
        let mut contents = Self {
            streams: Vec::new(),
            basins: Vec::new(),
            keyed_rows: Vec::new(),
            row: GroupRow::new(group.id),
            last_basin_id: 0,
            pieces: Vec::new(),
            index: Index::new(),
        };
        for ((name, object), number) in group.state_objects().into_iter().zip(objects).zip(0..) {
            let decoded = if number < group.catalogs_count {
                contents.add_catalog(group, object)
            } else {
                decode_index(object, group.chunks.len()).map(|index| contents.index = index)
            };
            let corrupt = |_| format!("{name} is corrupt, or a newer version of Millrace wrote it");
            decoded.map_err(corrupt).map_err(RestoreError::Corrupt)?;
        }
        let is_complete = !contents.pieces.is_empty()
            && contents.streams.len() as u64 == group.streams_count
            && contents.streams.is_sorted_by(|earlier, later| slot_of(earlier.id) < slot_of(later.id));
        let mismatch = || format!("the catalogs of Raft group {} do not match the manifest", group.id.0);
        if is_complete { Ok(contents) } else { Err(RestoreError::Corrupt(mismatch())) }
    }

    /// Returns a reader for the records of the streams that `is_wanted` selects, including those in their bases.
    #[must_use]
    pub fn records(&self, group: &BackupGroup, is_wanted: impl Fn(&Stream) -> bool) -> RecordReader {
        self.reader(group, |row, _| is_wanted(row))
    }

    /// Returns a reader for the own records of the stream `id`, or for the part of a base with that ID.
    #[must_use]
    pub fn records_of(&self, group: &BackupGroup, id: StreamId) -> RecordReader {
        self.reader(group, |_, other| other == id)
    }

    fn add_catalog(&mut self, group: &BackupGroup, object: &Bytes) -> Result<(), Malformed> {
        let object = decompress_object(object).ok_or(Malformed)?;
        let (_, pieces) = catalog::open(&object)?;
        let page = SnapshotPage::decode(pieces, group.id)?;
        if self.pieces.is_empty() {
            self.row = page.group.ok_or(Malformed)?;
        }
        self.row.applied_index = page.rows.iter().map(|(as_of, _)| *as_of).fold(self.row.applied_index, u64::max);
        self.last_basin_id = self.last_basin_id.max(page.last_basin_id);
        self.streams.extend(page.rows.into_iter().map(|(_, stream)| *stream));
        self.basins.extend(page.basins.into_iter().map(|(basin, _)| basin));
        self.keyed_rows.extend(page.keyed_rows);
        self.pieces.push(object.slice_ref(pieces));
        Ok(())
    }

    fn reader(&self, group: &BackupGroup, is_wanted: impl Fn(&Stream, StreamId) -> bool) -> RecordReader {
        let mut cursors = BTreeMap::new();
        let mut needed = BTreeSet::new();
        for row in &self.streams {
            for (id, numbers) in ranges_of(row).filter(|(id, numbers)| !numbers.is_empty() && is_wanted(row, *id)) {
                let spans = self.index.get(&id).map_or(&[][..], |stored| &stored.spans[..]);
                needed.extend(spans.iter().map(|span| span.chunk));
                let first_chunk = spans.first().map_or(0, |span| span.chunk);
                cursors.insert(id, Cursor { name: row.name.clone(), next: numbers.start, numbers, first_chunk });
            }
        }
        let chunks = group.chunks.iter().cloned().enumerate();
        let chunks = chunks.filter(|(at, _)| needed.contains(at)).collect();
        RecordReader { group: group.id, chunks, cursors }
    }
}

/// Extracts the frames of some streams from the chunks of their group.
#[derive(Debug)]
pub struct RecordReader {
    group: GroupId,
    /// The remaining chunks, each with its position in the group's list.
    chunks: VecDeque<(usize, BackupChunk)>,
    cursors: BTreeMap<StreamId, Cursor>,
}

/// The progress in a stream or in a part of its base.
#[derive(Debug)]
struct Cursor {
    name: StreamName,
    numbers: Range<u64>,
    /// The sequence number after the last frame.
    next: u64,
    /// The frames in earlier chunks are void.
    first_chunk: usize,
}

impl RecordReader {
    /// Returns the name of the object that [`Self::decode`] needs next, or `None` if there is none.
    #[must_use]
    pub fn next_chunk(&self) -> Option<String> {
        self.chunks.front().map(|(_, chunk)| chunk.name(self.group))
    }

    /// Returns the wanted frames of the next chunk, with their payloads. Each continues the frames with the same ID.
    /// The first one with an ID may start before the wanted records, if it is a gap or a Kafka batch.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Corrupt`].
    pub fn decode(&mut self, object: Bytes) -> Result<Vec<(FrameHeader, Bytes)>, RestoreError> {
        let group = self.group;
        let mut frames = Vec::new();
        let Some((at, chunk)) = self.chunks.pop_front() else { return Ok(frames) };
        let corrupt = || RestoreError::Corrupt(format!("{} is corrupt", chunk.name(group)));
        let bytes = chunk_frames(group, chunk.number, object).ok_or_else(corrupt)?;
        for (frame, payload, _) in verify_frames_from(&bytes, 0).map_err(|_| corrupt())?.0 {
            let end = frame.first_seq_num.checked_add(frame.numbers_count.into());
            let end = end.filter(|_| frame.group == group).ok_or_else(corrupt)?;
            let cursor = self.cursors.get_mut(&frame.stream);
            let Some(cursor) = cursor.filter(|it| at >= it.first_chunk && end > it.numbers.start) else { continue };
            let is_first = cursor.next == cursor.numbers.start;
            if frame.first_seq_num > cursor.next || (frame.first_seq_num < cursor.next && !is_first) {
                return Err(cursor.mismatch());
            }
            cursor.next = end;
            let payload = bytes.slice_ref(payload);
            frames.push(without_records_below(&frame, &payload, cursor.numbers.start).unwrap_or((frame, payload)));
        }
        Ok(frames)
    }

    /// Checks that the chunks had exactly the wanted records.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Corrupt`].
    pub fn finish(&self) -> Result<(), RestoreError> {
        let incomplete = self.cursors.values().find(|cursor| cursor.next != cursor.numbers.end);
        incomplete.map_or(Ok(()), |cursor| Err(cursor.mismatch()))
    }
}

impl Cursor {
    fn mismatch(&self) -> RestoreError {
        let Self { name, next, .. } = self;
        RestoreError::Corrupt(format!("the chunks do not match the catalog of `{name}` at sequence number {next}"))
    }
}

/// Returns the uncompressed frames of a chunk, or `None` if it is corrupt.
fn chunk_frames(group: GroupId, number: u32, object: Bytes) -> Option<Bytes> {
    let chunk = *OpenChunk::from_suffix(chunk_id(number), object.len() as u64, &object).ok()??.chunk();
    let mut store = MemoryChunkStore::default();
    store.put(group, chunk.id, object);
    store.read_frames(group, &chunk).ok()
}
