//! What is asked of whoever has the tier, beside the shard's thread: to store what a group has in a segment, and to read it back.

use std::sync::Arc;

use bytes::Bytes;
use model::config::MeteredClass;
use model::mutation::planted;
use model::{GroupId, StreamId};
use table::{Key, Row, Table};
use tiering::{Change, Chunk, ChunkId, Failure, Known, Memory, Slice, Wanted};

use crate::format::extent::prove_from;
use crate::format::frame::FrameHeader;
use crate::format::place::{Geometry, SegmentNo};

/// Something to do with the tier.
#[derive(Debug, Clone)]
pub enum TierJob {
    /// Make chunks of this and store them, as far as it has names for them ([`Cut::following`]). One job at a time for each group.
    Store(Cut),
    /// Read frames of a stream, for the read with this number.
    Read(u64, Wanted),
    /// Something becomes of the chunks of a group: reads look for records in those that it has.
    Know(GroupId, Change),
    /// Say which streams have something in a chunk, behind this one: some thousand at most.
    Look(GroupId, Chunk, Option<StreamId>),
    /// Say which objects of a group are so old that whoever stored them has told the group long since, or never will.
    List(GroupId),
    /// Write another part of a catalog; the last one puts it in force.
    Catalog(CatalogPart),
    /// Make one chunk of several, and store it.
    Merge(Merge),
    /// Store what streams got that are answered for once it is there.
    WriteThrough(WriteThrough),
    /// Delete these objects of a group, which no replica has in its list.
    Delete(GroupId, Vec<ChunkId>),
    /// Check whether this node can write to the buckets. The job must complete within a few seconds.
    Probe,
}

/// The buckets to which a node can write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketAccess {
    /// The tier's bucket, which also holds the Standard class.
    pub tier: bool,
    /// A majority of the Express buckets. True if there are none.
    pub express: bool,
}

impl BucketAccess {
    /// All buckets are writable.
    pub const FULL: Self = Self { tier: true, express: true };
    /// No bucket is writable.
    pub const NONE: Self = Self { tier: false, express: false };
}

/// How something ended that was asked of the tier.
#[derive(Debug, Clone)]
pub enum TierDone {
    /// [`TierJob::Store`]: its chunks from the first one on, as far as they are there. What failed is asked for again later; likewise the others.
    Stored(GroupId, Result<Vec<Stored>, String>),
    /// [`TierJob::Read`], by its number.
    Read(u64, Result<Proved, Failure>),
    /// [`TierJob::Look`].
    Looked(Result<Looked, String>),
    /// [`TierJob::List`].
    Listed(Result<Listing, String>),
    /// [`TierJob::Catalog`].
    Written(Result<(), String>),
    /// [`TierJob::Merge`].
    Merged(Result<Chunk, String>),
    /// [`TierJob::WriteThrough`], by the name of the chunk. What failed is not asked for again: it comes with its segment.
    WrittenThrough(GroupId, ChunkId, Result<(), String>),
    /// [`TierJob::Probe`].
    Probed(BucketAccess),
}

/// Frames out of the tier, each of which is as it was written. Whoever has the tier proves them: so a shard's thread need not, and what was damaged on its way
/// can be asked for again.
#[derive(Debug, Clone)]
pub struct Proved {
    /// Each with its payload; at least one.
    pub(crate) frames: Vec<(FrameHeader, Bytes)>,
    /// Bytes of all of them.
    pub(crate) bytes: usize,
}

impl Proved {
    /// `None` when any of them is damaged, or there is none.
    #[must_use]
    pub fn of(bytes: &Bytes) -> Option<Self> {
        let (proved, _) = prove_from(bytes, 0).ok().filter(|(proved, _)| !proved.is_empty())?;
        let frames = proved.iter().map(|(frame, payload, _)| (*frame, bytes.slice_ref(payload))).collect();
        Some(Self { frames, bytes: bytes.len() })
    }

    /// The same of what chunks in memory have.
    ///
    /// # Errors
    /// When they lack it, or it is damaged.
    pub fn find(memory: &Memory, known: &Known, wanted: Wanted) -> Result<Self, Failure> {
        Self::of(&memory.find(known, wanted)?.frames).ok_or_else(|| Failure::Lost("frames are damaged".to_owned()))
    }
}

/// Whole blocks of a segment that a chunk is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Where in its file.
    pub offset: u64,
    /// How many bytes.
    pub len: usize,
    /// No other chunk has any use for it.
    pub is_read_once: bool,
}

/// Chunks of a group that are to be one, or one that is to be smaller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merge {
    /// The group.
    pub group: GroupId,
    /// What the new one is called.
    pub id: ChunkId,
    /// Those that there are.
    pub chunks: Vec<Chunk>,
    /// Only these streams, in order, each from this number on: the others have nothing there that anybody needs.
    pub kept: Option<Arc<[(StreamId, u64)]>>,
}

/// What streams of the classes Standard or Express got, all of them of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteThrough {
    /// The group.
    pub group: GroupId,
    /// What the chunk of the frames is called.
    pub id: ChunkId,
    /// Where it goes: Express has buckets of its own.
    pub class: MeteredClass,
    /// Frames, each with what a row would say of it. There may be none.
    pub frames: Arc<Vec<(Row, Bytes)>>,
    /// The streams themselves, as far as they are new or changed.
    pub note: Option<Note>,
}

/// A catalog with a few streams of a group only: what has changed since the last whole one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The last entry that was applied: a catalog that was begun later has all of it.
    pub index: u64,
    /// Reads like a catalog.
    pub bytes: Bytes,
}

/// A part of the catalog of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogPart {
    /// The group.
    pub group: GroupId,
    /// The last entry that was applied when it was begun: of two the one with the later entry is newer.
    pub index: u64,
    /// The term of the leader that writes it.
    pub term: u64,
    /// What comes next in it.
    pub bytes: Bytes,
    /// It is the first one: what was written before is forgotten.
    pub is_first: bool,
    /// It is the last one.
    pub is_last: bool,
}

/// The candidates for garbage collection in one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Chunks that are old enough to be deleted if nothing references them. The list need not be complete.
    pub chunks: Vec<ChunkId>,
    /// The term of the group when an operator last confirmed a restore, or 0.
    pub confirmed_term: u64,
}

/// Streams in a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Looked {
    /// In order, what each has there.
    pub streams: Vec<Slice>,
    /// There are more.
    pub has_more: bool,
}

/// What a group has in a segment that has left memory.
#[derive(Debug, Clone)]
pub struct Cut {
    /// The group.
    pub group: GroupId,
    /// The segment.
    pub segment: SegmentNo,
    /// Its size.
    pub geometry: Geometry,
    /// Only what comes behind this, when there was too much of it for one chunk.
    pub after: Option<Key>,
    /// What the chunk is called,
    pub id: ChunkId,
    /// and how many names there are from that on, for it and those that follow.
    pub names_count: u32,
    /// The tables that say what is in the segment, and more.
    pub tables: Vec<Arc<Table>>,
    /// What is damaged here, by the key of its row, as another replica has it.
    pub lent: Option<(Key, Lent)>,
}

/// Frames of another replica, each with what a row would say of it. None when no replica has them.
pub type Lent = Arc<Vec<(Row, Bytes)>>;

/// What came of a [`Cut`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    /// The chunk, if there was anything to put into one.
    pub chunk: Option<Chunk>,
    /// There is more, behind this.
    pub next: Option<Key>,
    /// It ends before this row, which is damaged here.
    pub damaged: Option<Row>,
    /// It lacks what was damaged, since no replica has it.
    pub lacks_damaged: bool,
}

impl Stored {
    /// Combines the results of the concurrent uploads of one job, given in chunk order.
    ///
    /// Only the chunks before the first failure count, so that the chunk list of a group never has a gap.
    ///
    /// # Errors
    ///
    /// Returns the error of the first upload if that one failed.
    pub fn completed_prefix(results: Vec<Result<Self, String>>) -> Result<Vec<Self>, String> {
        if let Some(Err(error)) = results.first() {
            return Err(error.clone());
        }
        let results = results.into_iter();
        Ok(planted!(results.map_while(Result::ok).collect(), FailedUploadSkipped => results.flatten().collect()))
    }
}
