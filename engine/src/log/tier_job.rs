//! Jobs that a shard submits to the tier, and their results. The jobs run off the shard's thread, and upload, read and
//! maintain each group's chunks.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use table::{Key, Row, Table};
use tiering::{
    Chunk, ChunkId, ChunkList, ChunkListUpdate, ChunkRegistry, MemoryChunkStore, StreamRange, TierError, TierQuery,
};

use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::format::lsn::{Geometry, SegmentNo};

/// A job for the tier.
#[derive(Debug, Clone)]
pub enum TierJob {
    /// Build and upload chunks, up to the job's number of chunk IDs (see [`UploadJob::next_job`]). Each group has at
    /// most one such job at a time.
    Upload(UploadJob),
    /// Read frames of a stream. The number identifies the read.
    Read(u64, TierQuery),
    /// Update the tier reader's list of a group's chunks, in which reads look for records.
    UpdateChunks(GroupId, ChunkListUpdate),
    /// List the streams that have records in a chunk, after the given stream. Returns at most a few thousand.
    ListStreams(GroupId, Chunk, Option<StreamId>),
    /// List the objects of a group that are so old that their uploader has either committed them to the group or never
    /// will.
    ListGcCandidates(GroupId),
    /// Write the next part of a catalog. The last part makes the catalog current.
    Catalog(CatalogPart),
    /// Merge several chunks into one, and upload it.
    Merge(ChunkMergeJob),
    /// Compare the survivor of a lost quorum with the bucket, and replace the chunks that the lost replicas dropped.
    Adopt(AdoptionJob),
    /// Upload a note with new claims, whose acknowledgements wait for it.
    Note(CatalogNote),
    /// Delete these objects of a group, which no replica references.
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

/// The result of a tier job. The shard retries failed jobs unless stated otherwise.
#[derive(Debug, Clone)]
pub enum TierDone {
    /// The result of [`TierJob::Upload`]: the prefix of its chunks that was uploaded.
    Uploaded(GroupId, Result<Vec<UploadedChunk>, TierError>),
    /// The result of [`TierJob::Read`], with the read's number.
    Read(u64, Result<VerifiedFrames, TierError>),
    /// The result of [`TierJob::ListStreams`].
    StreamsListed(Result<ChunkStreams, TierError>),
    /// The result of [`TierJob::ListGcCandidates`].
    GcCandidatesListed(Result<Listing, TierError>),
    /// The result of [`TierJob::Catalog`].
    CatalogWritten(Result<(), TierError>),
    /// The result of [`TierJob::Merge`].
    Merged(Result<Chunk, TierError>),
    /// The result of [`TierJob::Adopt`].
    Adopted(GroupId, Result<Adoption, TierError>),
    /// The result of [`TierJob::Note`], with the note's ID.
    NoteWritten(GroupId, ChunkId, Result<(), TierError>),
    /// The result of [`TierJob::Probe`].
    Probed(BucketAccess),
}

/// Frames from the tier whose checksums have been verified. The tier's threads verify them, which spares the shard's
/// thread and allows data that was corrupted in transit to be fetched again.
#[derive(Debug, Clone)]
pub struct VerifiedFrames {
    /// The frames with their payloads. Never empty.
    pub(crate) frames: Vec<(FrameHeader, Bytes)>,
    /// Total size of the frames in bytes.
    pub(crate) bytes: usize,
}

impl VerifiedFrames {
    /// Verifies the frames in `bytes`. Returns `None` if any is corrupt or there are none.
    #[must_use]
    pub fn verify(bytes: &Bytes) -> Option<Self> {
        let (verified, _) = verify_frames_from(bytes, 0).ok().filter(|(verified, _)| !verified.is_empty())?;
        let frames = verified.iter().map(|(frame, payload, _)| (*frame, bytes.slice_ref(payload))).collect();
        Some(Self { frames, bytes: bytes.len() })
    }

    /// Finds and verifies frames in in-memory chunks.
    ///
    /// # Errors
    ///
    /// If the chunks do not contain the frames, or the frames are corrupt.
    pub fn find(memory: &MemoryChunkStore, known: &ChunkRegistry, wanted: TierQuery) -> Result<Self, TierError> {
        Self::verify(&memory.find(known, wanted)?.frames)
            .ok_or_else(|| TierError::Lost("the frames are corrupt".to_owned()))
    }
}

/// A block-aligned range of a segment that is read to build a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentRange {
    /// Offset in the segment file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: usize,
    /// True if no other chunk needs this range, so that it need not be cached.
    pub is_read_once: bool,
}

/// A compaction of a group's chunks: several are merged into one, or one is rewritten without its dead records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkMergeJob {
    /// The group.
    pub group: GroupId,
    /// The ID of the new chunk.
    pub id: ChunkId,
    /// The input chunks.
    pub chunks: Vec<Chunk>,
    /// If set, keep only these streams, each from the given sequence number. The list is sorted by stream. All other
    /// records are dead.
    pub live_streams: Option<Arc<[(StreamId, u64)]>>,
}

/// The committed state of a group's survivor, which a recovery compares with the bucket (ADR 0088).
#[derive(Debug, Clone)]
pub struct AdoptionJob {
    /// The group.
    pub group: GroupId,
    /// The index of the last entry that the state reflects.
    pub(crate) applied_index: u64,
    /// The term of that entry.
    pub(crate) applied_term: u64,
    /// The term in the IDs of new chunks. No leader has it.
    pub(crate) recovery_term: u64,
    /// The survivor's chunk list.
    pub(crate) chunks: ChunkList,
    /// All of the survivor's streams, including the parts of bases.
    pub(crate) streams: Arc<Vec<SurvivingStream>>,
}

/// One stream in an [`AdoptionJob`].
#[derive(Debug, Clone)]
pub(crate) struct SurvivingStream {
    pub(crate) id: StreamId,
    /// The compacted stream to whose base this one belongs, if it is a part.
    pub(crate) owner: Option<StreamId>,
    /// The first sequence number that is not trimmed, which may be in the base.
    pub(crate) first_seq_num: u64,
    /// The sequence numbers that the stream stores itself: from its trim point to its tail.
    pub(crate) stored: Range<u64>,
}

/// The changes that make a survivor consistent with the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Adoption {
    /// The new chunk list, or `None` if the survivor's own is valid.
    pub(crate) chunks: Option<Vec<Chunk>>,
    /// The trims that the survivor has missed: streams, each with its first remaining sequence number.
    pub(crate) trims: Vec<(StreamId, u64)>,
}

/// An incremental catalog, which holds only some claims that are newer than the last full catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogNote {
    /// The group.
    pub group: GroupId,
    /// An unused chunk ID, which makes the name of the object unique.
    pub id: ChunkId,
    /// The applied index at which the note was written. A catalog that was started later supersedes the note.
    pub index: u64,
    /// The note, in the catalog format.
    pub bytes: Bytes,
}

/// One part of a group's catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogPart {
    /// The group.
    pub group: GroupId,
    /// The applied index at which the catalog was started. The catalog with the higher index is newer.
    pub index: u64,
    /// The term of the leader that writes the catalog.
    pub term: u64,
    /// The next bytes of the catalog.
    pub bytes: Bytes,
    /// True for the first part, which discards any unfinished earlier catalog.
    pub is_first: bool,
    /// True for the last part.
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

/// A page of the streams in a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkStreams {
    /// The range of each stream in the chunk, in stream order.
    pub streams: Vec<StreamRange>,
    /// True if more streams follow.
    pub has_more: bool,
}

/// A job that uploads a group's records in one cold segment to the tier.
#[derive(Debug, Clone)]
pub struct UploadJob {
    /// The group.
    pub group: GroupId,
    /// The segment.
    pub segment: SegmentNo,
    /// The geometry of the log.
    pub geometry: Geometry,
    /// If set, upload only the rows after this key, because earlier chunks hold the others.
    pub after: Option<Key>,
    /// The ID of the first chunk.
    pub id: ChunkId,
    /// Number of consecutive chunk IDs, starting at `id`, that the job may use.
    pub ids_count: u32,
    /// The tables that index the segment. They may also cover other segments.
    pub tables: Vec<Arc<Table>>,
    /// Another replica's copy of a row that is corrupt here, with the row's key.
    pub repair: Option<(Key, RepairFrames)>,
}

/// Frames from another replica, each with its index row. Empty if no replica has them.
pub type RepairFrames = Arc<Vec<(Row, Bytes)>>;

/// The result of building one chunk of an [`UploadJob`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadedChunk {
    /// The chunk, or `None` if there was nothing to upload.
    pub chunk: Option<Chunk>,
    /// If more rows remain, the key after which the next chunk starts.
    pub next: Option<Key>,
    /// The locally corrupt row before which the chunk ends, if any.
    pub corrupt_row: Option<Row>,
    /// True if the chunk omits corrupt records that no replica has.
    pub has_lost_records: bool,
}

impl UploadedChunk {
    /// Combines the results of the concurrent uploads of one job, given in chunk order.
    ///
    /// Only the chunks before the first failure count, so that the chunk list of a group never has a gap.
    ///
    /// # Errors
    ///
    /// Returns the error of the first upload if that one failed.
    pub fn completed_prefix(results: Vec<Result<Self, TierError>>) -> Result<Vec<Self>, TierError> {
        if let Some(Err(error)) = results.first() {
            return Err(error.clone());
        }
        let results = results.into_iter();
        Ok(planted!(results.map_while(Result::ok).collect(), FailedUploadSkipped => results.flatten().collect()))
    }
}
