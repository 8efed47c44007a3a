//! Jobs that a shard submits to the tier, and their results. The jobs run off the shard's thread, and upload, read and
//! maintain each group's chunks.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{BasinId, BasinInfo, FeatureLevel, GroupId, Holder, StreamId, StreamName};
use table::{Key, Row, Table};
use tiering::catalogs::{CatalogKind, CatalogObject};
use tiering::{
    Chunk, ChunkId, ChunkList, ChunkListUpdate, ChunkRegistry, Coverage, MemoryChunkStore, PurgeMark, StreamRange,
    TierError, TierQuery, TierRead,
};

use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::format::lineage::{Abandonment, Rewind, TierWriter};
use crate::format::lsn::{Geometry, Lsn, SegmentNo};
use crate::log::examination::{Examination, ExaminationJob};
use crate::log::frame_directory::FrameDirectory;

/// A job for the tier.
#[derive(Debug, Clone)]
pub enum TierJob {
    /// Build and upload chunks, up to the job's number of chunk IDs (see [`UploadJob::next_job`]). Each group has at
    /// most one such job at a time.
    Upload(UploadJob),
    /// Read frames of a stream. The number identifies the read.
    Read(u64, TierRead),
    /// Find the row with a record that a read has failed to get, or else the next row of its stream.
    Survey(SurveyJob),
    /// Update the tier reader's list of a group's chunks, in which reads look for records.
    UpdateChunks(GroupId, ChunkListUpdate),
    /// List the streams that have records in a chunk, after the given stream. Returns at most a few thousand.
    ListStreams(GroupId, Chunk, Option<StreamId>),
    /// Download a whole chunk, and verify it with [`crate::log::chunk_check::check_chunk`].
    Verify(GroupId, Chunk),
    /// Download a chunk that may be corrupt, and find out which of its records the tier lacks.
    Examine(ExaminationJob),
    /// Read the header of a chunk.
    ReadHeader(GroupId, ChunkId),
    /// List the objects of a group that are so old that their uploader has either committed them to the group or never
    /// will.
    ListGcCandidates(GroupId),
    /// Write the next part of a catalog. The last part makes the catalog current.
    Catalog(CatalogPart),
    /// Merge several chunks into one, and upload it.
    Merge(ChunkMergeJob),
    /// Look for objects that reflect entries which the group's log lacks.
    CheckHistory(HistoryCheck),
    /// Record whether group 0 knows of such objects in any group. The node is halted while it does.
    SetDiverged(bool),
    /// Read the order of `millrace tier abandon`, if there is one.
    ReadAbandonment(LeaderId),
    /// Find the chunks, claims and basins that a rewound group must take from the tier.
    Adopt(AdoptionJob),
    /// Upload a note with new claims, whose acknowledgements wait for it.
    Note(CatalogNote),
    /// Delete these objects of a group, which no replica references.
    Delete(GroupId, Vec<ChunkId>),
    /// Check whether this node can write to the buckets. The job must complete within a few seconds.
    Probe,
}

impl TierJob {
    /// Returns the result of this job if it fails with `error`, or `None` if the job has no result.
    #[must_use]
    pub fn failure(&self, error: TierError) -> Option<TierDone> {
        Some(match self {
            Self::Upload(job) => TierDone::Uploaded(job.group, Err(error)),
            Self::Read(id, _) => TierDone::Read(*id, Err(error)),
            Self::Survey(job) => TierDone::Surveyed(job.id, Err(error)),
            Self::ListStreams(..) => TierDone::StreamsListed(Err(error)),
            Self::Verify(group, chunk) => TierDone::Verified(*group, chunk.id, Err(error)),
            Self::Examine(job) => TierDone::Examined(job.group, job.chunk.id, Err(error)),
            Self::ReadHeader(..) => TierDone::HeaderRead(Err(error)),
            Self::ListGcCandidates(_) => TierDone::GcCandidatesListed(Err(error)),
            Self::Catalog(_) => TierDone::CatalogWritten(Err(error)),
            Self::Merge(_) => TierDone::Merged(Err(error)),
            Self::CheckHistory(job) => TierDone::HistoryChecked(job.leader, Err(error)),
            Self::ReadAbandonment(leader) => TierDone::AbandonmentRead(*leader, Err(error)),
            Self::Adopt(job) => TierDone::Adopted(job.leader, Err(error)),
            Self::Note(job) => TierDone::NoteWritten(job.group, job.id, Err(error)),
            Self::Probe => TierDone::Probed(BucketAccess::NONE),
            Self::UpdateChunks(..) | Self::SetDiverged(_) | Self::Delete(..) => return None,
        })
    }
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
    /// The result of [`TierJob::Survey`], with the survey's number.
    Surveyed(u64, Result<Coverage, TierError>),
    /// The result of [`TierJob::ListStreams`].
    StreamsListed(Result<ChunkStreams, TierError>),
    /// The result of [`TierJob::Verify`].
    Verified(GroupId, ChunkId, Result<OmittedRecords, TierError>),
    /// The result of [`TierJob::Examine`]. It fails only if the bucket is unavailable.
    Examined(GroupId, ChunkId, Result<Box<Examination>, TierError>),
    /// The result of [`TierJob::ReadHeader`].
    HeaderRead(Result<Bytes, TierError>),
    /// The result of [`TierJob::ListGcCandidates`].
    GcCandidatesListed(Result<Listing, TierError>),
    /// The result of [`TierJob::Catalog`]. After the last part, it has the oldest catalog or note that the group had
    /// before the first. See [`CatalogPart::check_order`] for [`TierError::Lost`].
    CatalogWritten(Result<Option<CatalogObject>, TierError>),
    /// The result of [`TierJob::Merge`].
    Merged(Result<Chunk, TierError>),
    /// The result of [`TierJob::CheckHistory`].
    HistoryChecked(LeaderId, Result<History, TierError>),
    /// The result of [`TierJob::ReadAbandonment`].
    AbandonmentRead(LeaderId, Result<Option<Abandonment>, TierError>),
    /// The result of [`TierJob::Adopt`].
    Adopted(LeaderId, Result<Vec<AdoptedChange>, TierError>),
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

    /// Joins the runs of one read. There must be at least one.
    #[must_use]
    pub fn concat(runs: Vec<Self>) -> Self {
        let bytes = runs.iter().map(|run| run.bytes).sum();
        Self { frames: runs.into_iter().flat_map(|run| run.frames).collect(), bytes }
    }

    /// Finds and verifies frames in in-memory chunks.
    ///
    /// # Errors
    ///
    /// If the chunks do not contain the frames, or the frames are corrupt.
    pub fn find(memory: &MemoryChunkStore, known: &ChunkRegistry, wanted: &TierRead) -> Result<Self, TierError> {
        memory.find(known, wanted, Self::verify).map(Self::concat)
    }
}

/// A search of the indexes of a group's chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SurveyJob {
    /// The number that identifies the job.
    pub id: u64,
    /// The record.
    pub query: TierQuery,
    /// The number of chunks to search beyond those that cover the record's arrival time.
    pub distant_max: usize,
}

/// A range of a segment that is read to build a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentRange {
    /// Offset in the segment file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: usize,
    /// True if no other chunk needs this range, so that it need not be cached. It then consists of whole blocks.
    pub is_read_once: bool,
    /// The number of bytes after the range from which the job will read next.
    pub readahead_bytes: u64,
}

/// A compaction of a group's chunks: several are merged into one, or one is rewritten without its dead records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkMergeJob {
    /// The group.
    pub group: GroupId,
    /// The ID of the new chunk.
    pub id: ChunkId,
    /// The applied index of the leader, for the header of the new chunk.
    pub applied_index: u64,
    /// The input chunks.
    pub chunks: Vec<Chunk>,
    /// If set, the job drops the dead records. Otherwise it keeps all.
    pub purge: Option<Purge>,
    /// If set, the job has no input chunks, and writes these frames.
    pub patch: Option<ChunkPatch>,
}

/// The records that an intact chunk lacks, because its upload found no copy of them.
pub type OmittedRecords = Vec<(StreamId, Range<u64>)>;

/// The frames that a repair has collected for a new chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkPatch {
    /// The chunk that is corrupt, missing, or lacks records. `None` if no chunk names the records.
    pub(crate) source: Option<ChunkId>,
    /// True if the new chunk replaces `source`. Otherwise it has only frames that reads cannot get from the tier.
    pub(crate) replaces: bool,
    pub(crate) runs: RepairFrames,
    /// The mark for the new chunk.
    pub(crate) mark: PurgeMark,
}

/// The live records of a chunk, which its rewrite keeps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Purge {
    /// The streams with live records, each with the first live sequence number. The list is sorted by stream.
    pub live_starts: Arc<[(StreamId, u64)]>,
    /// The mark for the new chunk.
    pub mark: PurgeMark,
}

/// A leader's description of its group's own objects. The job looks for any other
/// (docs/contributors/design/recovery.md#a-tier-with-another-history).
#[derive(Debug, Clone)]
pub struct HistoryCheck {
    /// The leader that requests the job.
    pub leader: LeaderId,
    /// The end of the objects of earlier leaders, or of this one if it has written any.
    pub(crate) writer: TierWriter,
    /// The number of chunk IDs that this leader has assigned.
    pub(crate) chunks_count: u32,
    /// The newest catalog that this leader knows, as term and index.
    pub(crate) newest_catalog: (u64, u64),
    /// The group's chunk list.
    pub(crate) chunks: ChunkList,
}

/// The result of a [`HistoryCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    /// All objects belong to the group's history, or to one that a rewind has abandoned.
    Own {
        /// The term and index of the newest catalog, or zeros.
        newest_catalog: (u64, u64),
    },
    /// Some object reflects an entry that the leader lacks. A leader that has been deposed finds this too.
    Foreign {
        /// The highest term of any object of the group.
        term: u64,
    },
}

/// The leader of a group in one term. A result for an earlier leader is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderId {
    /// The group.
    pub group: GroupId,
    /// The term.
    pub term: u64,
}

/// The state of a rewound group, which the job compares with the history in the tier
/// (docs/contributors/design/recovery.md#rewinds).
#[derive(Debug, Clone)]
pub struct AdoptionJob {
    /// The leader that requests the job.
    pub leader: LeaderId,
    /// The rewind. Its term is that of the chunks that the job creates.
    pub(crate) rewind: Rewind,
    /// The group's chunk list. The group has uploaded all records that are on its disks.
    pub(crate) chunks: ChunkList,
    /// The group's streams, without the parts of bases.
    pub(crate) streams: Arc<Vec<SurvivingStream>>,
    /// The time of the request, in Unix seconds.
    pub(crate) now_s: u32,
    /// In group 0, the basins that are not being deleted.
    pub(crate) basins: Arc<[Arc<BasinInfo>]>,
    /// In group 0, the highest basin ID that has been allocated.
    pub(crate) last_basin_id: u64,
    /// In group 0, the keys and values of the rows of topics.
    pub(crate) topic_rows: Arc<[(Bytes, Bytes)]>,
}

/// One stream in an [`AdoptionJob`].
#[derive(Debug, Clone)]
pub(crate) struct SurvivingStream {
    pub(crate) id: StreamId,
    pub(crate) basin: BasinId,
    pub(crate) name: StreamName,
    /// The class shard that holds the stream, if the row is a claim.
    pub(crate) claimed_by: Option<GroupId>,
    /// A time at or before its last append, or its creation, in Unix seconds. It precedes the rewind.
    pub(crate) written_s: u32,
    /// The sequence numbers that the stream stores itself: from its trim point to its tail.
    pub(crate) stored: Range<u64>,
    /// The parts of its base, each with its sequence numbers that are not trimmed.
    pub(crate) parts: Vec<(StreamId, Range<u64>)>,
    /// True if some of its aborted Kafka transactions are listed only in its markers.
    pub(crate) has_aborted_pages: bool,
}

/// A change that makes a rewound group consistent with the tier. The leader stages these in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdoptedChange {
    /// Lists a chunk.
    AddChunk(Chunk),
    /// Removes a chunk from the list.
    RemoveChunk(ChunkId),
    /// Trims a stream, because the lost history has removed these records and some of their chunks are gone.
    Trim {
        /// The stream.
        stream: StreamId,
        /// The stream's name.
        name: StreamName,
        /// The first sequence number that remains.
        up_to: u64,
    },
    /// Makes reads avoid the local copies of records that a newer base has replaced in the tier.
    PreferTier {
        /// The stream that stores the records: a compacted stream, or a part of its base.
        stream: StreamId,
        /// The sequence number after the last replaced record.
        up_to: u64,
    },
    /// Deletes a stream, because the lost history has deleted it.
    DeleteStream(StreamId, StreamName),
    /// The same for a basin.
    DeleteBasin(Arc<BasinInfo>),
    /// The same for a topic.
    DeleteTopic(Arc<registry::Topic>),
    /// Creates the claim of a Standard or Express stream.
    Claim(AdoptedClaim),
    /// Creates a basin.
    Basin(BasinInfo),
    /// The feature level that the lost history had reached. The leader stores it first, and group 0 then commits it.
    FeatureLevel(FeatureLevel),
}

/// A claim that the tier has, and the rewound group lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptedClaim {
    pub(crate) basin: BasinId,
    pub(crate) name: StreamName,
    pub(crate) class_group: GroupId,
    pub(crate) created_ms: u64,
    pub(crate) create_token: Option<u64>,
    pub(crate) holder: Holder,
    /// An earlier stream of that name, which the lost history has deleted.
    pub(crate) replaces: Option<StreamId>,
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
    /// The kind of the catalog.
    pub kind: CatalogKind,
    /// For a delta, the size in bytes that each copy of its base catalog must have.
    pub base_bytes: Option<u64>,
    /// The term and index of the newest catalog that the tier should have. Absent for a storage class.
    pub predecessor: Option<(u64, u64)>,
    /// The next bytes of the catalog.
    pub bytes: Bytes,
    /// True for the first part, which discards any unfinished earlier catalog.
    pub is_first: bool,
    /// True for the last part.
    pub is_last: bool,
}

impl CatalogPart {
    /// Returns the objects in which the catalog is stored. It is complete once all of them are.
    #[must_use]
    pub fn objects(&self) -> Vec<CatalogObject> {
        let first_copy = (self.kind == CatalogKind::Base).then_some(CatalogKind::Full);
        let kinds = first_copy.into_iter().chain([self.kind]);
        kinds.map(|kind| CatalogObject::new(self.group, self.index, self.term, kind)).collect()
    }

    /// Checks that the group's `catalogs`, which are sorted newest first, allow this one to be written.
    ///
    /// # Errors
    ///
    /// [`TierError::Lost`] if one of them is unknown to the leader. Either another leader has taken over, or a snapshot
    /// of this machine with its memory has been resumed. The same if this is a delta, and a copy of its base catalog is
    /// missing or truncated. The leader must then check the tier again, and write a new base catalog.
    pub fn check_order(&self, catalogs: &[CatalogObject]) -> Result<(), TierError> {
        if let Some((newest, known)) = catalogs.first().zip(self.predecessor)
            && newest.position() > known
        {
            return Err(TierError::Lost(format!("{} was written by another leader", newest.name)));
        }
        let mut needed = self.objects().into_iter().filter_map(|object| object.base_names(self.group)).flatten();
        let complete = catalogs.iter().filter(|listed| self.base_bytes.is_none_or(|bytes| listed.bytes == bytes));
        match needed.find(|name| complete.clone().all(|listed| listed.name != *name)) {
            Some(name) => {
                Err(TierError::Lost(format!("the base catalog {name} is missing or truncated; writing a new one")))
            }
            None => Ok(()),
        }
    }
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

/// A job that uploads a group's records in one segment to the tier.
#[derive(Debug, Clone)]
pub struct UploadJob {
    /// The group.
    pub group: GroupId,
    /// The segment.
    pub segment: SegmentNo,
    /// Upload only the rows that overlap this part of the log.
    pub range: Range<Lsn>,
    /// The geometry of the log.
    pub geometry: Geometry,
    /// If set, upload only the rows after this key, because earlier chunks hold the others.
    pub after: Option<Key>,
    /// The ID of the first chunk.
    pub id: ChunkId,
    /// The applied index of the leader, for the headers of the chunks.
    pub applied_index: u64,
    /// Number of consecutive chunk IDs, starting at `id`, that the job may use.
    pub ids_count: u32,
    /// The index of the segment.
    pub index: SegmentIndex,
    /// The positions of frames, which the jobs of all groups for this segment share.
    pub directory: Arc<FrameDirectory>,
    /// The replacement for a row that is corrupt here, with the row's key.
    pub repair: Option<(Key, RepairFrames)>,
}

/// The index rows from which an [`UploadJob`] selects.
#[derive(Debug, Clone)]
pub enum SegmentIndex {
    /// The tables of a closed segment. They may also cover other segments.
    Tables(Vec<Arc<Table>>),
    /// Pages with the group's rows in a segment that has no table yet, in any order. A row may occur twice.
    Rows(Arc<[Vec<Row>]>),
}

/// Encoded frames from other copies, each with its index row. `LOST` frames stand for the records that no copy has.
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
