//! An in-memory chunk store, which replaces the bucket in tests and in the simulator. All operations complete
//! immediately.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::Row;

use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::find::{Failure, Found, Known, Slice, Source, Wanted, find, frames, name, rows_of, streams_of};

/// Chunk objects held in memory.
#[derive(Debug, Clone, Default)]
pub struct Memory(BTreeMap<(GroupId, ChunkId), Bytes>);

impl Memory {
    /// Stores an object.
    pub fn put(&mut self, group: GroupId, id: ChunkId, object: impl Into<Bytes>) {
        let before = self.0.insert((group, id), object.into());
        assert!(before.is_none(), "two chunks have the name {}", name(group, id));
    }

    /// Reads records from the registered chunks.
    ///
    /// # Errors
    ///
    /// Fails if no chunk contains the first record.
    pub fn find(&self, known: &Known, wanted: Wanted) -> Result<Found, Failure> {
        at_once(find(self, &known.of(wanted.group), wanted))
    }

    /// Lists the streams of a chunk. See [`list_streams`].
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing.
    pub fn streams_of(
        &self,
        chunk: (GroupId, &Chunk),
        after: Option<StreamId>,
        streams_max: usize,
    ) -> Result<(Vec<Slice>, bool), Failure> {
        at_once(streams_of(self, chunk, after, streams_max))
    }

    /// Reads the rows of a chunk. See [`read_rows`].
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing.
    pub fn rows_of(&self, chunk: (GroupId, &Chunk)) -> Result<Vec<Row>, Failure> {
        at_once(rows_of(self, chunk))
    }

    /// Reads all frames of a chunk.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is missing or corrupt.
    pub fn frames_of(&self, (group, chunk): (GroupId, &Chunk)) -> Result<Bytes, Failure> {
        at_once(async {
            let open = self.open(group, chunk).await?;
            frames(self, group, &open, 0..chunk.frames_bytes.into()).await
        })
    }

    /// Returns the IDs of all stored chunks of a group, including unreferenced ones.
    pub fn names_of(&self, group: GroupId) -> impl Iterator<Item = ChunkId> {
        self.objects().filter(move |(of, ..)| *of == group).map(|(_, id, _)| id)
    }

    /// Returns all stored chunks of a group with their rows.
    ///
    /// # Errors
    ///
    /// Fails if a chunk is corrupt.
    pub fn chunks_of(&self, group: GroupId) -> Result<Vec<(Chunk, Vec<Row>)>, Failure> {
        let look = |id: ChunkId| {
            let object = &self.0[&(group, id)];
            let open = OpenChunk::found(id, object.len() as u64, object).ok().flatten();
            let chunk = *open.ok_or_else(|| Failure::Lost(format!("{}: object is not a valid chunk", name(group, id))))?.chunk();
            Ok((chunk, self.rows_of((group, &chunk))?))
        };
        self.names_of(group).map(look).collect()
    }

    /// Returns true if the chunk is stored.
    #[must_use]
    pub fn has(&self, group: GroupId, id: ChunkId) -> bool {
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
    pub fn part(&self, group: GroupId, id: ChunkId, range: Range<u64>) -> Result<Bytes, Failure> {
        let lost = || Failure::Lost(format!("{}: object is missing or shorter than expected", name(group, id)));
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
pub fn at_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("in-memory operations never suspend"),
    }
}

impl Source for Memory {
    async fn open(&self, group: GroupId, chunk: &Chunk) -> Result<OpenChunk, Failure> {
        let tail = self.part(group, chunk.id, chunk.tail())?;
        chunk.open(&tail).map_err(|what| Failure::Lost(format!("{}: {what}", name(group, chunk.id))))
    }

    async fn bytes(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, Failure> {
        self.part(group, chunk.id, range)
    }
}
