//! An in-memory chunk store, which replaces the bucket in tests and in the simulator. All operations complete
//! immediately.

use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::ops::Range;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::Row;

use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::lookup::{
    ChunkRegistry, ChunkSource, FrameLocation, StreamRange, TierError, TierQuery, chunk_name, list_streams, locate,
    lost, read_duplicate, read_frames, read_rows, read_unit_directory,
};
use crate::scatter::{TierRead, gather, locate_runs};
use crate::survey::{Coverage, survey};
use crate::units::Unit;

/// Chunk objects held in memory.
#[derive(Debug, Clone, Default)]
pub struct MemoryChunkStore(BTreeMap<(GroupId, ChunkId), Bytes>);

impl MemoryChunkStore {
    /// Stores an object.
    pub fn put(&mut self, group: GroupId, id: ChunkId, object: impl Into<Bytes>) {
        let previous = self.0.insert((group, id), object.into());
        assert!(previous.is_none(), "two chunks have the name {}", chunk_name(group, id));
    }

    /// Reads records from the registered chunks. Returns the output of `verify` for each run of frames.
    ///
    /// # Errors
    ///
    /// Fails if no chunk contains the first record, or `verify` returns `None` for the first run.
    pub fn find<T>(
        &self,
        registry: &ChunkRegistry,
        read: &TierRead,
        verify: impl Fn(&Bytes) -> Option<T>,
    ) -> Result<Vec<T>, TierError> {
        let group = read.query.group;
        let chunks = registry.chunks(group);
        let first = locate(self, &chunks, read.query);
        let runs = expect_ready(locate_runs(self, read, first, &read.candidates(&chunks), std::future::pending()))?;
        let read_run = |run: &FrameLocation| {
            verify(&self.read_run(group, run)?).ok_or_else(|| lost(group, run.open.chunk(), "frames are corrupt"))
        };
        expect_ready(gather(runs.iter().map(read_run).map(ready).collect(), std::future::pending())).or_else(|error| {
            expect_ready(read_duplicate(self, &chunks, read.query, error, |run| ready(read_run(&run))))
        })
    }

    /// Searches the registered chunks for the row with a record, or else for the next row of its stream.
    ///
    /// # Errors
    ///
    /// Never fails. The result has the same type as that of a bucket.
    pub fn survey(
        &self,
        registry: &ChunkRegistry,
        query: TierQuery,
        distant_max: usize,
    ) -> Result<Coverage, TierError> {
        expect_ready(survey(self, &registry.chunks(query.group), query, distant_max))
    }

    fn read_run(&self, group: GroupId, run: &FrameLocation) -> Result<Bytes, TierError> {
        let chunk = run.open.chunk();
        let read_unit = |unit: Unit| {
            unit.decode(self.get_range(group, chunk.id, unit.stored.clone())?)
                .map_err(|reason| lost(group, chunk, reason))
        };
        expect_ready(read_frames(group, run, |unit| ready(read_unit(unit))))
    }

    /// Lists the streams of a chunk. See [`list_streams`].
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing.
    pub fn list_streams(
        &self,
        group: GroupId,
        chunk: &Chunk,
        after: Option<StreamId>,
        streams_max: usize,
    ) -> Result<(Vec<StreamRange>, bool), TierError> {
        expect_ready(list_streams(self, group, chunk, after, streams_max))
    }

    /// Reads the rows of a chunk. See [`read_rows`].
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing.
    pub fn read_rows(&self, group: GroupId, chunk: &Chunk) -> Result<Vec<Row>, TierError> {
        expect_ready(read_rows(self, group, chunk))
    }

    /// Reads all frames of a chunk.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing or corrupt.
    pub fn read_frames(&self, group: GroupId, chunk: &Chunk) -> Result<Bytes, TierError> {
        self.read_run(group, &FrameLocation::whole_chunk(expect_ready(self.open(group, chunk))?))
    }

    /// Verifies the unit directory of a chunk, which only the reads of single streams use.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing or the directory is corrupt.
    pub fn verify_unit_directory(&self, group: GroupId, chunk: &Chunk) -> Result<(), TierError> {
        expect_ready(read_unit_directory(self, group, &expect_ready(self.open(group, chunk))?)).map(drop)
    }

    /// Returns the IDs of all stored chunks of a group, including unreferenced ones.
    pub fn chunk_ids(&self, group: GroupId) -> impl Iterator<Item = ChunkId> {
        self.objects().filter(move |(owner, ..)| *owner == group).map(|(_, id, _)| id)
    }

    /// Returns all stored chunks of a group with their rows.
    ///
    /// # Errors
    ///
    /// Fails if a chunk is corrupt.
    pub fn load_chunks(&self, group: GroupId) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        let load = |id: ChunkId| {
            let object = &self.0[&(group, id)];
            let open = OpenChunk::from_suffix(id, object.len() as u64, object).ok().flatten();
            let chunk = *open
                .ok_or_else(|| TierError::Lost(format!("{}: object is not a valid chunk", chunk_name(group, id))))?
                .chunk();
            Ok((chunk, self.read_rows(group, &chunk)?))
        };
        self.chunk_ids(group).map(load).collect()
    }

    /// Returns true if the chunk is stored.
    #[must_use]
    pub fn contains(&self, group: GroupId, id: ChunkId) -> bool {
        self.0.contains_key(&(group, id))
    }

    /// Deletes an object.
    pub fn delete(&mut self, group: GroupId, id: ChunkId) {
        self.0.remove(&(group, id));
    }

    /// Iterates over all objects.
    pub fn objects(&self) -> impl Iterator<Item = (GroupId, ChunkId, &Bytes)> {
        self.0.iter().map(|((group, id), object)| (*group, *id, object))
    }

    /// Reads a byte range of an object.
    ///
    /// # Errors
    ///
    /// Fails if the object is missing or too short.
    pub fn get_range(&self, group: GroupId, id: ChunkId, range: Range<u64>) -> Result<Bytes, TierError> {
        let lost = || TierError::Lost(format!("{}: object is missing or shorter than expected", chunk_name(group, id)));
        let object = self.0.get(&(group, id)).ok_or_else(lost)?;
        let range = usize::try_from(range.start).ok().zip(usize::try_from(range.end).ok());
        let range = range.filter(|(start, end)| start <= end && *end <= object.len()).ok_or_else(lost)?;
        Ok(object.slice(range.0..range.1))
    }
}

/// Returns the output of a future that completes on its first poll.
///
/// # Panics
///
/// Panics if the future is pending.
pub fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("in-memory operations never suspend"),
    }
}

impl ChunkSource for MemoryChunkStore {
    async fn open(&self, group: GroupId, chunk: &Chunk) -> Result<OpenChunk, TierError> {
        let tail = self.get_range(group, chunk.id, chunk.trailer_range())?;
        chunk.open(&tail).map_err(|reason| lost(group, chunk, reason))
    }

    async fn read_range(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        self.get_range(group, chunk.id, range)
    }
}
