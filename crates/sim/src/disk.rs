//! Simulated disk of a shard: its files, in-flight I/O, and the partial writes that a crash leaves behind.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::event::{
    CheckpointPart, ChunkMergeJob, ChunkStreams, Event, LogReadId, PrepareFailure, SegmentRange, TableDone, TableJob,
    TierJob, UploadJob, UploadedChunk, VerifiedFrames,
};
use engine::log::index_job::{MergeJob, build};
use engine::log::{BLOCK_BYTES, Lsn, SegmentNo};
use engine::shard::{CheckpointCopy, LogImage, RestoredLog};
use model::{GroupId, StreamId};
use table::{Block, BlockId, BuiltTable, Row, Table, TableDecodeError, TableId, TableInfo};
use tiering::{Chunk, ChunkOptions, ChunkRegistry, MemoryChunkStore, TierError, TierRead};

use crate::bucket::{Bucket, PACKING};
use crate::rng::Rng;

/// Identifies a job submitted to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DiskJobId(pub u64);

/// Identifies a file independently of its name, like an inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId(u64);

/// An in-flight disk or tier job.
#[derive(Debug, Clone)]
pub(crate) enum DiskJob {
    /// Writes and syncs an extent.
    Write {
        /// Log position of the extent.
        lsn: Lsn,
        /// Target segment.
        segment: SegmentNo,
        /// Byte offset in the segment.
        offset: usize,
        /// Contents of the extent.
        bytes: Bytes,
    },
    /// Reads a range of the log.
    Read {
        /// ID with which the result is delivered.
        id: LogReadId,
        /// Segment to read. Its file is resolved when the read starts.
        segment: SegmentNo,
        /// Byte offset in the segment.
        offset: usize,
        /// Length in bytes.
        len: usize,
    },
    /// Prepares a segment.
    Prepare {
        /// Number of the new segment.
        segment: SegmentNo,
        /// Old segment whose file is reused, if any.
        recycled: Option<SegmentNo>,
        /// Byte offset from which that file is zero-filled.
        zeros_from: usize,
        /// First block of the segment.
        header: Bytes,
    },
    /// Deletes a segment.
    Remove(SegmentNo),
    /// Writes a part of a checkpoint.
    Checkpoint(CheckpointPart),
    /// Reads blocks of an index table.
    ReadTable {
        /// ID with which the result is delivered.
        id: LogReadId,
        /// Table to read.
        table: TableId,
        /// Byte offset in the table file.
        offset: usize,
        /// Length in bytes.
        len: usize,
    },
    /// Builds, merges, lists or removes index tables.
    Table(TableJob),
    /// Accesses the tier.
    Tier(TierJob),
}

/// The contents of stable storage, and the in-flight jobs.
#[derive(Debug, Default, Clone)]
pub(crate) struct Disk {
    segment_bytes: usize,
    files: BTreeMap<FileId, Vec<u8>>,
    names: BTreeMap<SegmentNo, FileId>,
    /// Both copies of the checkpoint.
    checkpoints: [Option<Vec<u8>>; 2],
    partial_checkpoint: Option<Vec<u8>>,
    /// See [`LogImage::end_at_stop`].
    pub(crate) end_at_stop: Option<Lsn>,
    /// The table list. `tables` holds every table that has a file.
    list: Option<Vec<u8>>,
    tables: BTreeMap<TableId, Vec<u8>>,
    /// Rows of the next table, held in process memory.
    rows: Vec<Row>,
    work: BTreeMap<DiskJobId, (DiskJob, Option<FileId>)>,
    /// Unsynced sectors that were written during a crash, with their previous contents.
    unsynced: Vec<(FileId, usize, Vec<u8>)>,
    last_id: u64,
    last_file: u64,
    pub(crate) tier: Bucket,
    /// The chunks that the process knows to be in the tier.
    pub(crate) known_chunks: ChunkRegistry,
}

/// Selects which in-flight sectors survive a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TearMode {
    /// No sector is written.
    Nothing,
    /// All sectors are written, but the completion is never delivered.
    Everything,
    /// Each sector is written with probability one half.
    Some,
    /// All but one sector of each write are written.
    AllButOne,
    /// Each write is applied completely or not at all.
    WholeWrites,
}

impl TearMode {
    /// All modes.
    pub(crate) const ALL: [Self; 5] = [Self::Nothing, Self::Everything, Self::Some, Self::AllButOne, Self::WholeWrites];
}

impl Disk {
    /// Creates an empty disk for segments of this size.
    #[must_use]
    pub(crate) fn new(segment_bytes: u64) -> Self {
        Self { segment_bytes: usize::try_from(segment_bytes).expect("segments fit memory"), ..Self::default() }
    }

    /// Submits a job.
    pub(crate) fn submit(&mut self, work: DiskJob) -> DiskJobId {
        self.last_id += 1;
        let file = match &work {
            DiskJob::Write { segment, .. } | DiskJob::Read { segment, .. } => self.names.get(segment).copied(),
            DiskJob::Prepare { recycled, .. } => recycled.and_then(|old| self.names.get(&old).copied()),
            DiskJob::Remove(_)
            | DiskJob::Checkpoint(_)
            | DiskJob::ReadTable { .. }
            | DiskJob::Table(_)
            | DiskJob::Tier(_) => None,
        };
        self.work.insert(DiskJobId(self.last_id), (work, file));
        DiskJobId(self.last_id)
    }

    /// Returns the in-flight jobs.
    pub(crate) fn in_flight(&self) -> impl Iterator<Item = &DiskJob> {
        self.work.values().map(|(work, _)| work)
    }

    /// Returns the first in-flight job that matches the predicate.
    pub(crate) fn find_work(&self, predicate: impl Fn(&DiskJob) -> bool) -> Option<DiskJobId> {
        self.work.iter().find(|(_, (work, _))| predicate(work)).map(|(id, _)| *id)
    }

    /// Returns the number of in-flight extent writes.
    #[must_use]
    pub(crate) fn writes_count(&self) -> usize {
        self.in_flight().filter(|w| matches!(w, DiskJob::Write { .. })).count()
    }

    /// Returns true if a failure to prepare this segment also destroys the recycled file. That holds for every second
    /// segment.
    pub(crate) const fn loses_recycled_file(segment: SegmentNo) -> bool {
        segment.0.is_multiple_of(2)
    }

    /// Fails a job without any effect, except on a recycled file: see [`Disk::loses_recycled_file`].
    pub(crate) fn fail(&mut self, id: DiskJobId) -> Option<DiskJob> {
        let (work, _) = self.work.remove(&id)?;
        match &work {
            DiskJob::Prepare { segment, recycled: Some(recycled), .. } if Self::loses_recycled_file(*segment) => {
                if let Some(file) = self.names.remove(recycled) {
                    self.files.remove(&file);
                }
            }
            DiskJob::Checkpoint(_) => self.partial_checkpoint = None,
            DiskJob::Table(TableJob::Build(_)) => self.rows.clear(),
            DiskJob::Prepare { .. }
            | DiskJob::Remove(_)
            | DiskJob::Write { .. }
            | DiskJob::Read { .. }
            | DiskJob::ReadTable { .. }
            | DiskJob::Table(_)
            | DiskJob::Tier(_) => {}
        }
        Some(work)
    }

    /// Fails a job with ENOSPC and returns the event for the shard. Returns `None` if the job needs no new space.
    pub(crate) fn fail_with_no_space(&mut self, id: DiskJobId) -> Option<Event> {
        let event = Self::no_space_event(&self.work.get(&id)?.0)?;
        self.fail(id);
        Some(event)
    }

    /// Returns the event that reports ENOSPC for a job, if the job needs new space.
    pub(crate) fn no_space_event(work: &DiskJob) -> Option<Event> {
        let reason = "no space left on device (simulated)".to_owned();
        match work {
            DiskJob::Prepare { segment, recycled, .. } => {
                let is_broken = recycled.is_some() && Self::loses_recycled_file(*segment);
                let cause = if is_broken { PrepareFailure::Broken } else { PrepareFailure::NoSpace };
                Some(Event::SegmentFailed { segment: *segment, failure: cause, reason })
            }
            // On a copy-on-write file system, even a deletion needs space.
            DiskJob::Remove(_) => Some(Event::SegmentRemoved(Err(reason))),
            DiskJob::Checkpoint(_) => Some(Event::CheckpointFailed { is_transient: false, reason }),
            DiskJob::Table(TableJob::Build(_) | TableJob::Merge(_) | TableJob::ReplaceList(_)) => {
                Some(Event::TableFailed { is_transient: false, reason })
            }
            DiskJob::Write { .. }
            | DiskJob::Read { .. }
            | DiskJob::ReadTable { .. }
            | DiskJob::Table(_)
            | DiskJob::Tier(_) => None,
        }
    }

    /// Completes a job and makes its effect durable. For a read, also returns the bytes.
    pub(crate) fn finish(&mut self, id: DiskJobId) -> Option<(DiskJob, Bytes)> {
        let (work, file) = self.work.remove(&id)?;
        let mut read = Bytes::new();
        match &work {
            DiskJob::Write { offset, bytes, .. } => {
                let id = file?;
                let file = self.files.get_mut(&id)?;
                file[*offset..*offset + bytes.len()].copy_from_slice(bytes);
                self.synced(id);
            }
            DiskJob::Read { offset, len, .. } => {
                let bytes = file.and_then(|file| self.files.get(&file)).map_or_default(Vec::as_slice);
                // The driver fills a block that a truncation has cut.
                if *offset + *len <= bytes.len().next_multiple_of(BLOCK_BYTES) {
                    let mut blocks = bytes[*offset..bytes.len().min(*offset + *len)].to_vec();
                    blocks.resize(*len, 0);
                    read = blocks.into();
                }
            }
            DiskJob::Prepare { segment, recycled, zeros_from, header } => {
                self.put_segment(*segment, recycled.map(|old| (old, *zeros_from)), header)
            }
            DiskJob::Remove(segment) => self.remove_segment(*segment),
            DiskJob::Checkpoint(part) => self.put_checkpoint(part, &CheckpointCopy::ALL),
            DiskJob::ReadTable { table, offset, len, .. } => {
                let bytes = self.tables.get(table).and_then(|bytes| bytes.get(*offset..*offset + *len));
                read = bytes.map(Bytes::copy_from_slice).unwrap_or_default();
            }
            // `Disk::run_table_job` and `Disk::store` perform these jobs.
            DiskJob::Table(_) | DiskJob::Tier(_) => {}
        }
        Some((work, read))
    }

    /// Creates a segment. `recycled` is the segment whose file it reuses, with the offset of the part to zero-fill.
    fn put_segment(&mut self, segment: SegmentNo, recycled: Option<(SegmentNo, usize)>, header: &[u8]) {
        let file = match recycled.and_then(|(old, zeros_from)| Some((self.names.remove(&old)?, zeros_from))) {
            Some((file, zeros_from)) => {
                let bytes = self.files.get_mut(&file).expect("named files exist");
                bytes.truncate(zeros_from);
                bytes.resize(self.segment_bytes, 0);
                file
            }
            None => {
                self.last_file += 1;
                self.files.insert(FileId(self.last_file), vec![0; self.segment_bytes]);
                FileId(self.last_file)
            }
        };
        self.names.insert(segment, file);
        self.synced(file);
        self.files.get_mut(&file).expect("named files exist")[..header.len()].copy_from_slice(header);
    }

    /// Unlinks a segment. A read in flight has its file open, and still sees the contents.
    fn remove_segment(&mut self, segment: SegmentNo) {
        let Some(file) = self.names.remove(&segment) else { return };
        if self.work.values().all(|(_, open)| *open != Some(file)) {
            self.files.remove(&file);
        }
    }

    /// Performs a table job and makes its effect durable.
    pub(crate) fn run_table_job(&mut self, job: TableJob) -> TableDone {
        match job {
            TableJob::AddRows(rows) => self.rows.extend(rows),
            TableJob::DiscardRows => self.rows.clear(),
            TableJob::Build(id) => {
                let built = build(id, std::mem::take(&mut self.rows));
                return self.put_table(built, Vec::new());
            }
            TableJob::Merge(job) => {
                let (built, bytes) = self.merge(&job).unwrap_or_default();
                return self.put_table(built, bytes);
            }
            TableJob::ReplaceList(list) => self.list = Some(list.to_vec()),
            TableJob::Remove(ids) => ids.iter().for_each(|id| drop(self.tables.remove(id))),
        }
        TableDone::Done
    }

    /// Returns the rows that a merge would write.
    pub(crate) fn merged_rows(&self, job: &MergeJob) -> Vec<Row> {
        let Ok((Some(built), mut file)) = self.merge(job) else { return Vec::new() };
        file.extend_from_slice(&built.bytes);
        let table = Table::open(&file).expect("it was just built");
        let rows = |number| read_block(&table, number, &file).expect("it was just built").rows();
        (0..built.info.blocks_count).flat_map(rows).collect()
    }

    /// Returns the event for a table job that fails, because it reads a corrupt table.
    pub(crate) fn find_table_failure(&self, job: &TableJob) -> Option<Event> {
        let TableJob::Merge(job) = job else { return None };
        self.merge(job).err().map(|reason| Event::TableFailed { is_transient: false, reason })
    }

    /// Returns the output of a merge, and the bytes that precede its final ones.
    fn merge(&self, job: &MergeJob) -> Result<(Option<BuiltTable>, Vec<u8>), String> {
        let mut bytes = Vec::new();
        let file = |id: TableId| self.tables.get(&id).map_or(&[][..], Vec::as_slice);
        let read = |table: &Table, at: BlockId| read_block(table, at.block, file(at.table));
        let built = job.perform(read, |more| {
            bytes.extend(more);
            Ok(())
        });
        Ok((built.map_err(|error| error.to_string())?, bytes))
    }

    /// Builds the chunks of an upload job and stores them.
    pub(crate) fn store(&mut self, upload: &UploadJob) -> Result<Vec<UploadedChunk>, TierError> {
        upload.run_sequentially(|upload| {
            let (stored, object) = self.build_chunk(upload)?;
            if stored.chunk.is_some() {
                self.tier.chunks.put(upload.group, upload.id, object);
            }
            Ok(stored)
        })
    }

    /// Builds one chunk.
    pub(crate) fn build_chunk(&self, build_chunk: &UploadJob) -> Result<(UploadedChunk, Vec<u8>), TierError> {
        self.build_chunk_with(build_chunk, PACKING)
    }

    /// Builds all chunks of a job without storing them.
    pub(crate) fn build_all_chunks(
        &self,
        first: &UploadJob,
        packing: ChunkOptions,
    ) -> Result<Vec<(UploadedChunk, Vec<u8>)>, TierError> {
        let mut objects = Vec::new();
        let all = first.run_sequentially(|upload| {
            let (stored, object) = self.build_chunk_with(upload, packing)?;
            objects.push(object);
            Ok(stored)
        })?;
        Ok(all.into_iter().zip(objects).collect())
    }

    /// Stores a random subset of the chunks of a job, as a crash during concurrent uploads does.
    pub(crate) fn store_some(&mut self, first: &UploadJob, rng: &mut Rng) {
        for (stored, object) in self.build_all_chunks(first, PACKING).unwrap_or_default() {
            if let Some(chunk) = stored.chunk.filter(|_| rng.percent(50)) {
                self.tier.chunks.put(first.group, chunk.id, object);
            }
        }
    }

    /// Ends the process: work in progress has no effect.
    pub(crate) fn abandon_work(&mut self) {
        self.work.clear();
        self.discard_volatile_state();
    }

    fn build_chunk_with(
        &self,
        upload: &UploadJob,
        packing: ChunkOptions,
    ) -> Result<(UploadedChunk, Vec<u8>), TierError> {
        let block = |table: &Table, at: BlockId| {
            let start = usize::try_from(table.offset(at.block)).expect("tables fit memory");
            table
                .block(at.block, self.table_bytes(at.table, start, BLOCK_BYTES))
                .map_err(|error| TierError::Lost(error.to_string()))
        };
        let log = |SegmentRange { offset, len, .. }| {
            let start = usize::try_from(offset).expect("segments fit memory");
            let bytes = self.bytes(upload.segment).get(start..start + len);
            Ok(bytes.map(Bytes::copy_from_slice))
        };
        let (stored, object) = upload.perform(packing, block, log)?;
        if let Some(following) = upload.next_job(packing, block)?.filter(|_| stored.corrupt_row.is_none()) {
            assert_eq!(following.after, stored.next, "a chunk must end where the next one is planned to start");
        }
        Ok((stored, object))
    }

    /// Creates a disk that contains only a log restored from a tier.
    pub(crate) fn restored(segment_bytes: u64, tier: Bucket, log: RestoredLog) -> Self {
        let mut disk = Self { tier, ..Self::new(segment_bytes) };
        log.segments.iter().for_each(|(segment, header)| disk.put_segment(*segment, None, header));
        disk.checkpoints = [Some(log.checkpoint.to_vec()), Some(log.checkpoint.to_vec())];
        disk.list = Some(log.tables);
        disk.tables = log.table.into_iter().collect();
        disk
    }

    /// Reads frames from the tier.
    pub(crate) fn read_tier(&self, wanted: &TierRead) -> Result<VerifiedFrames, TierError> {
        VerifiedFrames::find(&self.tier.chunks, &self.known_chunks, wanted)
    }

    fn put_table(&mut self, built: Option<BuiltTable>, mut bytes: Vec<u8>) -> TableDone {
        TableDone::Built(built.map(|built| {
            bytes.extend_from_slice(&built.bytes);
            let table = Table::open(&bytes).expect("it was just built");
            self.tables.insert(built.info.id, bytes);
            table
        }))
    }

    /// Performs the startup cleanup of tables: installs a new table list if given, and removes inactive table files.
    pub(crate) fn keep_tables(&mut self, relist: Option<Vec<u8>>, tables: &[TableId]) {
        self.list = relist.or(self.list.take());
        self.tables.retain(|id, _| tables.contains(id));
    }

    /// Returns a byte range of a table, or an empty slice if the range does not exist.
    #[must_use]
    pub(crate) fn table_bytes(&self, table: TableId, offset: usize, len: usize) -> &[u8] {
        self.tables.get(&table).and_then(|bytes| bytes.get(offset..offset + len)).unwrap_or_default()
    }

    fn put_checkpoint(&mut self, part: &CheckpointPart, copies: &[CheckpointCopy]) {
        match part {
            CheckpointPart::Begin => self.partial_checkpoint = Some(Vec::new()),
            CheckpointPart::Bytes(bytes) => {
                if let Some(partial_checkpoint) = &mut self.partial_checkpoint {
                    partial_checkpoint.extend_from_slice(bytes);
                }
            }
            CheckpointPart::Commit => {
                if let Some(made) = self.partial_checkpoint.take() {
                    for copy in copies {
                        self.checkpoints[*copy as usize] = Some(made.clone());
                    }
                }
            }
        }
    }

    /// Syncs the file of a segment.
    pub(crate) fn sync(&mut self, segment: SegmentNo) {
        if let Some(file) = self.names.get(&segment) {
            self.synced(*file);
        }
    }

    fn synced(&mut self, file: FileId) {
        self.unsynced.retain(|(other, ..)| *other != file);
    }

    /// Simulates a power loss or a process kill. `tear` selects which in-flight sectors are written.
    ///
    /// Sectors from an earlier crash that were never synced are lost now, as in a power loss. Returns the numbers of
    /// sectors written and lost.
    pub(crate) fn crash(&mut self, tear: TearMode, rng: &mut Rng) -> (u64, u64) {
        let mut kept = 0;
        let mut lost = 0;
        for (file, at, before) in std::mem::take(&mut self.unsynced).into_iter().rev() {
            if let Some(file) = self.files.get_mut(&file) {
                file[at..at + before.len()].copy_from_slice(&before);
            }
        }
        for (_, (work, file)) in std::mem::take(&mut self.work) {
            match &work {
                DiskJob::Write { offset, bytes, .. } => {
                    let Some((id, file)) = file.and_then(|id| Some((id, self.files.get_mut(&id)?))) else { continue };
                    let sectors = bytes.len() / SECTOR_BYTES;
                    let whole = rng.percent(50);
                    let missing = rng.index(sectors);
                    for (at, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                        let arrives = match tear {
                            TearMode::Nothing => false,
                            TearMode::Everything => true,
                            TearMode::Some => rng.percent(50),
                            TearMode::AllButOne => at != missing,
                            TearMode::WholeWrites => whole,
                        };
                        if arrives {
                            let start = offset + at * SECTOR_BYTES;
                            let target = &mut file[start..start + sector.len()];
                            self.unsynced.push((id, start, target.to_vec()));
                            target.copy_from_slice(sector);
                        }
                        *(if arrives { &mut kept } else { &mut lost }) += 1;
                    }
                }
                DiskJob::Prepare { segment, recycled, zeros_from, header } => match rng.below(3) {
                    // Nothing happened; or the old name is gone and the new one does not exist yet; or the job
                    // completed.
                    0 => {}
                    1 => {
                        if let Some(file) = recycled.and_then(|old| self.names.remove(&old)) {
                            self.files.remove(&file);
                        }
                    }
                    _ => self.put_segment(*segment, recycled.map(|old| (old, *zeros_from)), header),
                },
                DiskJob::Remove(segment) if rng.percent(50) => self.remove_segment(*segment),
                DiskJob::Checkpoint(part @ CheckpointPart::Commit) => {
                    let arrived = match rng.below(4) {
                        0 => &[],
                        1 => &CheckpointCopy::ALL[..1],
                        2 => &CheckpointCopy::ALL[1..],
                        _ => &CheckpointCopy::ALL[..],
                    };
                    self.put_checkpoint(part, arrived);
                }
                // This leaves a table that no list references, or a list that has just replaced the previous one.
                DiskJob::Table(job) if rng.percent(50) => drop(self.run_table_job(job.clone())),
                // This leaves objects whose upload is never reported.
                DiskJob::Tier(TierJob::Upload(upload)) => self.store_some(upload, rng),
                DiskJob::Tier(TierJob::Note(job)) if rng.percent(50) => self.tier.write_note(job, true),
                DiskJob::Checkpoint(_)
                | DiskJob::Remove(_)
                | DiskJob::Read { .. }
                | DiskJob::ReadTable { .. }
                | DiskJob::Table(_)
                | DiskJob::Tier(_) => {}
            }
        }
        self.discard_volatile_state();
        (kept, lost)
    }

    /// Discards process memory and any incomplete checkpoint.
    pub(crate) fn discard_volatile_state(&mut self) {
        self.known_chunks = ChunkRegistry::default();
        self.rows.clear();
        self.partial_checkpoint = None;
    }

    /// Returns the number of segment files.
    #[must_use]
    pub(crate) fn segments_count(&self) -> u64 {
        self.names.len() as u64
    }

    /// Returns true if the segment has a file.
    #[must_use]
    pub(crate) fn has(&self, segment: SegmentNo) -> bool {
        self.names.contains_key(&segment)
    }

    /// Returns the bytes of a segment, for injecting corruption.
    pub(crate) fn bytes_mut(&mut self, segment: SegmentNo) -> Option<&mut [u8]> {
        self.file_mut(segment).map(Vec::as_mut_slice)
    }

    /// Returns the size of a segment's file, if it exists.
    pub(crate) fn file_bytes(&self, segment: SegmentNo) -> Option<usize> {
        self.files.get(self.names.get(&segment)?).map(Vec::len)
    }

    /// Returns the file of a segment, for truncating it.
    pub(crate) fn file_mut(&mut self, segment: SegmentNo) -> Option<&mut Vec<u8>> {
        self.files.get_mut(self.names.get(&segment)?)
    }

    /// Gives the segments that recovery has found damaged their headers and sizes again.
    pub(crate) fn repair_segments(&mut self, damaged: &[(SegmentNo, Bytes)]) {
        let segment_bytes = self.segment_bytes;
        for (segment, header) in damaged {
            let file = self.file_mut(*segment).expect("a damaged segment has a file");
            file.resize(segment_bytes, 0);
            file[..header.len()].copy_from_slice(header);
        }
    }

    /// Returns the table list, for injecting corruption.
    pub(crate) const fn list_mut(&mut self) -> &mut Option<Vec<u8>> {
        &mut self.list
    }

    /// Returns the files of the tables, for injecting corruption.
    pub(crate) const fn tables_mut(&mut self) -> &mut BTreeMap<TableId, Vec<u8>> {
        &mut self.tables
    }

    /// Returns both copies of the active checkpoint, for injecting corruption.
    pub(crate) const fn checkpoints_mut(&mut self) -> &mut [Option<Vec<u8>>; 2] {
        &mut self.checkpoints
    }

    /// Repairs the other copy of the checkpoint from the copy that recovery used.
    pub(crate) fn repair_checkpoint(&mut self, used: CheckpointCopy) {
        self.checkpoints[used.other() as usize] = self.checkpoints[used as usize].clone();
    }

    /// Unlinks a segment as if its file were lost. [`Disk::unhide`] takes the result.
    pub(crate) fn hide(&mut self, segment: SegmentNo) -> Option<HiddenSegment> {
        self.names.remove(&segment).map(|file| HiddenSegment(segment, file))
    }

    /// Undoes [`Disk::hide`].
    pub(crate) fn unhide(&mut self, HiddenSegment(segment, file): HiddenSegment) {
        self.names.insert(segment, file);
    }
}

/// The file of a hidden segment.
#[derive(Debug)]
pub(crate) struct HiddenSegment(SegmentNo, FileId);

impl LogImage for Disk {
    fn segments(&self) -> Vec<SegmentNo> {
        self.names.keys().copied().collect()
    }

    fn bytes(&self, segment: SegmentNo) -> &[u8] {
        self.names.get(&segment).and_then(|file| self.files.get(file)).map_or(&[], Vec::as_slice)
    }

    fn checkpoint(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        self.checkpoints[copy as usize].as_deref()
    }

    fn end_at_stop(&self) -> Option<Lsn> {
        self.end_at_stop
    }

    fn tables(&self) -> Option<&[u8]> {
        self.list.as_deref()
    }

    fn table_tail(&self, info: &TableInfo) -> &[u8] {
        let offset = usize::try_from(info.tail_offset()).expect("tables fit memory");
        self.tables.get(&info.id).and_then(|bytes| bytes.get(offset..)).unwrap_or_default()
    }
}

fn read_block(table: &Table, number: u32, file: &[u8]) -> Result<Block, TableDecodeError> {
    let start = usize::try_from(table.offset(number)).expect("tables fit memory");
    table.block(number, file.get(start..start + BLOCK_BYTES).unwrap_or(&[]))
}

/// Lists the streams in a chunk.
pub(crate) fn list_chunk_streams(
    tier: &MemoryChunkStore,
    group: GroupId,
    chunk: &Chunk,
    after: Option<StreamId>,
) -> Result<ChunkStreams, TierError> {
    let listing = tier.list_streams(group, chunk, after, STREAM_LISTING_MAX);
    listing.map(|(streams, has_more)| ChunkStreams { streams, has_more })
}

/// Merges several chunks and stores the result, keeping the originals.
pub(crate) fn merge_chunks(tier: &mut MemoryChunkStore, merge: &ChunkMergeJob) -> Result<Chunk, TierError> {
    let whole = |chunk: &Chunk| tier.get_range(merge.group, chunk.id, 0..chunk.bytes);
    let objects = merge.chunks.iter().map(whole).collect::<Result<Vec<_>, _>>()?;
    let (chunk, object) = merge.perform(PACKING.compression, objects)?;
    tier.put(merge.group, merge.id, object);
    Ok(chunk)
}

/// Page size for listing the streams in a chunk.
const STREAM_LISTING_MAX: usize = 3;
/// Unit of atomic writes of a device.
pub(crate) const SECTOR_BYTES: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_a_write() -> (Disk, DiskJobId) {
        let mut disk = Disk::new(16 << 10);
        let header = Bytes::from(vec![1; 4096]);
        let made = disk.submit(DiskJob::Prepare { segment: SegmentNo(1), recycled: None, zeros_from: 0, header });
        disk.finish(made).expect("the job was submitted");
        let bytes = Bytes::from(vec![2; 4096]);
        let id = disk.submit(DiskJob::Write { lsn: Lsn(0), segment: SegmentNo(1), offset: 4096, bytes });
        (disk, id)
    }

    #[test]
    fn write_is_visible_only_after_completion() {
        let (mut disk, id) = disk_with_a_write();
        assert_eq!(disk.bytes(SegmentNo(1))[4096], 0);
        disk.finish(id).expect("the job was submitted");
        assert_eq!(disk.bytes(SegmentNo(1))[4096..8192], [2; 4096]);
    }

    #[test]
    fn crash_keeps_the_sectors_selected_by_the_tear_mode() {
        for (tear, kept) in [(TearMode::Nothing, 0), (TearMode::Everything, 8), (TearMode::AllButOne, 7)] {
            let (mut disk, _) = disk_with_a_write();
            assert_eq!(disk.crash(tear, &mut Rng::new(1)), (kept, 8 - kept));
            let arrived = disk.bytes(SegmentNo(1))[4096..8192].iter().filter(|b| **b == 2).count();
            assert_eq!(arrived as u64, kept * 512);
        }
    }

    #[test]
    fn unsynced_sectors_are_lost_in_the_next_crash() {
        for syncs in [false, true] {
            let (mut disk, _) = disk_with_a_write();
            disk.crash(TearMode::Everything, &mut Rng::new(1));
            if syncs {
                disk.sync(SegmentNo(1));
            }
            disk.crash(TearMode::Nothing, &mut Rng::new(1));
            assert_eq!(disk.bytes(SegmentNo(1))[4096], if syncs { 2 } else { 0 });
        }
    }

    #[test]
    fn recycling_preserves_file_contents_and_in_flight_reads() {
        let (mut disk, id) = disk_with_a_write();
        disk.finish(id).expect("the job was submitted");
        let read = disk.submit(DiskJob::Read { id: LogReadId(1), segment: SegmentNo(1), offset: 4096, len: 4096 });
        let header = Bytes::from(vec![3; 4096]);
        let made = disk.submit(DiskJob::Prepare {
            segment: SegmentNo(2),
            recycled: Some(SegmentNo(1)),
            zeros_from: 8192,
            header,
        });
        disk.finish(made).expect("the job was submitted");
        assert_eq!(disk.segments(), [SegmentNo(2)]);
        assert_eq!(disk.bytes(SegmentNo(2))[4095..4097], [3, 2]);
        assert_eq!(disk.finish(read).expect("the job was submitted").1[0], 2);
    }
}
