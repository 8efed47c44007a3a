//! Simulated disk of a shard: its files, in-flight I/O, and the partial writes that a crash leaves behind.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::event::{
    CheckpointPart, Cut, Event, LogReadId, Looked, Merge, Piece, PrepareFailure, Proved, Stored, TableDone, TableJob,
    TierJob,
};
use engine::log::tables::build;
use engine::log::{BLOCK_BYTES, Lsn, SegmentNo};
use engine::shard::{CheckpointCopy, LogImage, RestoredLog};
use model::{GroupId, StreamId};
use table::{BlockAt, Built, Row, Table, TableId, TableInfo};
use tiering::{Chunk, Failure, Known, Memory, Packing, Wanted};

use crate::bucket::{Bucket, PACKING};
use crate::rng::Rng;
use crate::zones::Weather;

/// Identifies a job submitted to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkId(pub u64);

/// Identifies a file independently of its name, like an inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId(u64);

/// An in-flight disk or tier job.
#[derive(Debug, Clone)]
pub(crate) enum Work {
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
        /// First block of the segment.
        header: Bytes,
    },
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
    making: Option<Vec<u8>>,
    /// The table list. `tables` holds every table that has a file.
    list: Option<Vec<u8>>,
    tables: BTreeMap<TableId, Vec<u8>>,
    /// Rows of the next table, held in process memory.
    rows: Vec<Row>,
    work: BTreeMap<WorkId, (Work, Option<FileId>)>,
    /// Unsynced sectors that were written during a crash, with their previous contents.
    unsynced: Vec<(FileId, usize, Vec<u8>)>,
    last_id: u64,
    last_file: u64,
    pub(crate) tier: Bucket,
    /// The chunks that the process knows to be in the tier.
    pub(crate) known: Known,
}

/// Selects which in-flight sectors survive a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tear {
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

impl Tear {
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
    pub(crate) fn begin(&mut self, work: Work) -> WorkId {
        self.last_id += 1;
        let file = match &work {
            Work::Write { segment, .. } | Work::Read { segment, .. } => self.names.get(segment).copied(),
            Work::Prepare { recycled, .. } => recycled.and_then(|old| self.names.get(&old).copied()),
            Work::Checkpoint(_) | Work::ReadTable { .. } | Work::Table(_) | Work::Tier(_) => None,
        };
        self.work.insert(WorkId(self.last_id), (work, file));
        WorkId(self.last_id)
    }

    /// Returns the in-flight jobs.
    pub(crate) fn under_way(&self) -> impl Iterator<Item = &Work> {
        self.work.values().map(|(work, _)| work)
    }

    /// Returns the first in-flight job that matches the predicate.
    pub(crate) fn find_work(&self, is_it: impl Fn(&Work) -> bool) -> Option<WorkId> {
        self.work.iter().find(|(_, (work, _))| is_it(work)).map(|(id, _)| *id)
    }

    /// Returns the number of in-flight extent writes.
    #[must_use]
    pub(crate) fn writes_count(&self) -> usize {
        self.under_way().filter(|w| matches!(w, Work::Write { .. })).count()
    }

    /// Returns true if a failure to prepare this segment also destroys the recycled file. That holds for every second
    /// segment.
    pub(crate) const fn breaks(segment: SegmentNo) -> bool {
        segment.0.is_multiple_of(2)
    }

    /// Fails a job without any effect, except on a recycled file: see [`Disk::loses_recycled_file`].
    pub(crate) fn fail(&mut self, id: WorkId) -> Option<Work> {
        let (work, _) = self.work.remove(&id)?;
        match &work {
            Work::Prepare { segment, recycled: Some(recycled), .. } if Self::breaks(*segment) => {
                if let Some(file) = self.names.remove(recycled) {
                    self.files.remove(&file);
                }
            }
            Work::Checkpoint(_) => self.making = None,
            Work::Table(TableJob::Build(_)) => self.rows.clear(),
            Work::Prepare { .. }
            | Work::Write { .. }
            | Work::Read { .. }
            | Work::ReadTable { .. }
            | Work::Table(_)
            | Work::Tier(_) => {}
        }
        Some(work)
    }

    /// Fails a job with ENOSPC and returns the event for the shard. Returns `None` if the job needs no new space.
    pub(crate) fn run_out(&mut self, id: WorkId) -> Option<Event> {
        let event = Self::no_space(&self.work.get(&id)?.0)?;
        self.fail(id);
        Some(event)
    }

    /// Returns the event that reports ENOSPC for a job, if the job needs new space.
    pub(crate) fn no_space(work: &Work) -> Option<Event> {
        let reason = "no space left on device (simulated)".to_owned();
        match work {
            Work::Prepare { segment, recycled, .. } => {
                let is_broken = recycled.is_some() && Self::breaks(*segment);
                let why = if is_broken { PrepareFailure::Broken } else { PrepareFailure::NoSpace };
                Some(Event::SegmentFailed { segment: *segment, why, reason })
            }
            Work::Checkpoint(_) => Some(Event::CheckpointFailed { is_shortage: false, reason }),
            Work::Table(TableJob::Build(_) | TableJob::Merge(_) | TableJob::List(_)) => {
                Some(Event::TableFailed { is_shortage: false, reason })
            }
            Work::Write { .. } | Work::Read { .. } | Work::ReadTable { .. } | Work::Table(_) | Work::Tier(_) => None,
        }
    }

    /// Completes a job and makes its effect durable. For a read, also returns the bytes.
    pub(crate) fn finish(&mut self, id: WorkId) -> Option<(Work, Bytes)> {
        let (work, file) = self.work.remove(&id)?;
        let mut read = Bytes::new();
        match &work {
            Work::Write { offset, bytes, .. } => {
                let id = file?;
                let file = self.files.get_mut(&id)?;
                file[*offset..*offset + bytes.len()].copy_from_slice(bytes);
                self.synced(id);
            }
            Work::Read { offset, len, .. } => {
                let bytes = file.and_then(|file| self.files.get(&file));
                read =
                    bytes.and_then(|b| b.get(*offset..*offset + *len)).map(Bytes::copy_from_slice).unwrap_or_default();
            }
            Work::Prepare { segment, recycled, header } => self.put_segment(*segment, *recycled, header),
            Work::Checkpoint(part) => self.put_checkpoint(part, &CheckpointCopy::ALL),
            Work::ReadTable { table, offset, len, .. } => {
                let bytes = self.tables.get(table).and_then(|bytes| bytes.get(*offset..*offset + *len));
                read = bytes.map(Bytes::copy_from_slice).unwrap_or_default();
            }
            // `Disk::run_table_job` and `Disk::store` perform these jobs.
            Work::Table(_) | Work::Tier(_) => {}
        }
        Some((work, read))
    }

    fn put_segment(&mut self, segment: SegmentNo, recycled: Option<SegmentNo>, header: &[u8]) {
        let file = match recycled.and_then(|old| self.names.remove(&old)) {
            Some(file) => file,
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

    /// Performs a table job and makes its effect durable.
    pub(crate) fn make(&mut self, job: TableJob) -> TableDone {
        match job {
            TableJob::Rows(rows) => self.rows.extend(rows),
            TableJob::Forget => self.rows.clear(),
            TableJob::Build(id) => {
                let built = build(id, std::mem::take(&mut self.rows));
                return self.put_table(built, Vec::new());
            }
            TableJob::Merge(job) => {
                let mut bytes = Vec::new();
                let read = |table: &Table, at: BlockAt| {
                    let start = usize::try_from(table.offset(at.block)).expect("tables fit memory");
                    let block = self.tables.get(&at.table).and_then(|file| file.get(start..start + BLOCK_BYTES));
                    table.block(at.block, block.unwrap_or(&[]))
                };
                let built = job.perform(read, |more| {
                    bytes.extend(more);
                    Ok(())
                });
                let built = built.expect("tables on a fault-free disk are intact");
                return self.put_table(built, bytes);
            }
            TableJob::List(list) => self.list = Some(list.to_vec()),
            TableJob::Remove(ids) => ids.iter().for_each(|id| drop(self.tables.remove(id))),
        }
        TableDone::Done
    }

    /// Builds the chunks of an upload job and stores them.
    pub(crate) fn store(&mut self, cut: &Cut) -> Result<Vec<Stored>, String> {
        cut.one_by_one(|cut| {
            let (stored, object) = self.cut(cut)?;
            if stored.chunk.is_some() {
                self.tier.chunks.put(cut.group, cut.id, object);
            }
            Ok(stored)
        })
    }

    /// Builds one chunk.
    pub(crate) fn cut(&self, cut: &Cut) -> Result<(Stored, Vec<u8>), String> {
        self.cut_with(cut, PACKING)
    }

    /// Builds all chunks of a job without storing them.
    pub(crate) fn cut_all(&self, first: &Cut, packing: Packing) -> Result<Vec<(Stored, Vec<u8>)>, String> {
        let mut objects = Vec::new();
        let all = first.one_by_one(|cut| {
            let (stored, object) = self.cut_with(cut, packing)?;
            objects.push(object);
            Ok(stored)
        })?;
        Ok(all.into_iter().zip(objects).collect())
    }

    /// Stores a random subset of the chunks of a job, as a crash during concurrent uploads does.
    pub(crate) fn store_some(&mut self, first: &Cut, rng: &mut Rng) {
        for (stored, object) in self.cut_all(first, PACKING).unwrap_or_default() {
            if let Some(chunk) = stored.chunk.filter(|_| rng.percent(50)) {
                self.tier.chunks.put(first.group, chunk.id, object);
            }
        }
    }

    /// Ends the process: work in progress has no effect.
    pub(crate) fn abandon_work(&mut self) {
        self.work.clear();
        self.forget();
    }

    fn cut_with(&self, cut: &Cut, packing: Packing) -> Result<(Stored, Vec<u8>), String> {
        let block = |table: &Table, at: BlockAt| {
            let start = usize::try_from(table.offset(at.block)).expect("tables fit memory");
            table.block(at.block, self.table_bytes(at.table, start, BLOCK_BYTES)).map_err(|error| error.to_string())
        };
        let log = |Piece { offset, len, .. }| {
            let start = usize::try_from(offset).expect("segments fit memory");
            let bytes = self.bytes(cut.segment).get(start..start + len);
            bytes.map(|bytes| Some(Bytes::copy_from_slice(bytes))).ok_or_else(|| "the segment is gone".to_owned())
        };
        let (stored, object) = cut.perform(packing, block, log)?;
        if let Some(following) = cut.following(packing, block)?.filter(|_| stored.damaged.is_none()) {
            assert_eq!(following.after, stored.next, "a chunk must end where the next one is planned to start");
        }
        Ok((stored, object))
    }

    /// Creates a disk that contains only a log restored from a tier.
    pub(crate) fn restored(segment_bytes: u64, tier: Bucket, log: RestoredLog) -> Self {
        let mut disk = Self { tier, ..Self::new(segment_bytes) };
        log.segments.iter().for_each(|(segment, begins)| disk.put_segment(*segment, None, begins));
        disk.checkpoints = [Some(log.checkpoint.to_vec()), Some(log.checkpoint.to_vec())];
        disk.list = Some(log.tables);
        disk.tables = log.table.into_iter().collect();
        disk
    }

    /// Reads frames from the tier.
    pub(crate) fn read_tier(&self, wanted: Wanted) -> Result<Proved, Failure> {
        Proved::find(&self.tier.chunks, &self.known, wanted)
    }

    fn put_table(&mut self, built: Option<Built>, mut bytes: Vec<u8>) -> TableDone {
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
            CheckpointPart::Begin => self.making = Some(Vec::new()),
            CheckpointPart::Bytes(bytes) => {
                if let Some(making) = &mut self.making {
                    making.extend_from_slice(bytes);
                }
            }
            CheckpointPart::Commit => {
                if let Some(made) = self.making.take() {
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
    pub(crate) fn crash(&mut self, tear: Tear, rng: &mut Rng) -> (u64, u64) {
        let (mut kept, mut lost) = (0, 0);
        for (file, at, before) in std::mem::take(&mut self.unsynced).into_iter().rev() {
            if let Some(file) = self.files.get_mut(&file) {
                file[at..at + before.len()].copy_from_slice(&before);
            }
        }
        for (_, (work, file)) in std::mem::take(&mut self.work) {
            match &work {
                Work::Write { offset, bytes, .. } => {
                    let Some((id, file)) = file.and_then(|id| Some((id, self.files.get_mut(&id)?))) else { continue };
                    let sectors = bytes.len() / SECTOR_BYTES;
                    let whole = rng.percent(50);
                    let missing = rng.at(sectors);
                    for (at, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                        let arrives = match tear {
                            Tear::Nothing => false,
                            Tear::Everything => true,
                            Tear::Some => rng.percent(50),
                            Tear::AllButOne => at != missing,
                            Tear::WholeWrites => whole,
                        };
                        if arrives {
                            let start = offset + at * SECTOR_BYTES;
                            let room = &mut file[start..start + sector.len()];
                            self.unsynced.push((id, start, room.to_vec()));
                            room.copy_from_slice(sector);
                        }
                        *(if arrives { &mut kept } else { &mut lost }) += 1;
                    }
                }
                Work::Prepare { segment, recycled, header } => match rng.below(3) {
                    // Nothing happened; or the old name is gone and the new one does not exist yet; or the job
                    // completed.
                    0 => {}
                    1 => {
                        if let Some(file) = recycled.and_then(|old| self.names.remove(&old)) {
                            self.files.remove(&file);
                        }
                    }
                    _ => self.put_segment(*segment, *recycled, header),
                },
                Work::Checkpoint(part @ CheckpointPart::Commit) => {
                    let arrived = match rng.below(4) {
                        0 => &[],
                        1 => &CheckpointCopy::ALL[..1],
                        2 => &CheckpointCopy::ALL[1..],
                        _ => &CheckpointCopy::ALL[..],
                    };
                    self.put_checkpoint(part, arrived);
                }
                // This leaves a table that no list references, or a list that has just replaced the previous one.
                Work::Table(job) if rng.percent(50) => drop(self.make(job.clone())),
                // This leaves objects whose upload is never reported.
                Work::Tier(TierJob::Store(cut)) => self.store_some(cut, rng),
                Work::Tier(TierJob::WriteThrough(job)) if rng.percent(50) => {
                    drop(self.tier.write_through(job, Weather::Rough))
                }
                Work::Checkpoint(_) | Work::Read { .. } | Work::ReadTable { .. } | Work::Table(_) | Work::Tier(_) => {}
            }
        }
        self.forget();
        (kept, lost)
    }

    /// Discards process memory and any incomplete checkpoint.
    pub(crate) fn forget(&mut self) {
        self.known = Known::default();
        self.rows.clear();
        self.making = None;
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
        let file = self.names.get(&segment)?;
        self.files.get_mut(file).map(Vec::as_mut_slice)
    }

    /// Returns both copies of the active checkpoint, for injecting corruption.
    pub(crate) const fn checkpoints_mut(&mut self) -> &mut [Option<Vec<u8>>; 2] {
        &mut self.checkpoints
    }

    /// Repairs the other copy of the checkpoint from the copy that recovery used.
    pub(crate) fn mend(&mut self, used: CheckpointCopy) {
        self.checkpoints[used.other() as usize] = self.checkpoints[used as usize].clone();
    }

    /// Unlinks a segment as if its file were lost. [`Disk::unhide`] takes the result.
    pub(crate) fn hide(&mut self, segment: SegmentNo) -> Option<Hidden> {
        self.names.remove(&segment).map(|file| Hidden(segment, file))
    }

    /// Undoes [`Disk::hide`].
    pub(crate) fn give_back(&mut self, Hidden(segment, file): Hidden) {
        self.names.insert(segment, file);
    }
}

/// The file of a hidden segment.
#[derive(Debug)]
pub(crate) struct Hidden(SegmentNo, FileId);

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

    fn tables(&self) -> Option<&[u8]> {
        self.list.as_deref()
    }

    fn table_tail(&self, info: &TableInfo) -> &[u8] {
        let offset = usize::try_from(info.tail_offset()).expect("tables fit memory");
        self.tables.get(&info.id).and_then(|bytes| bytes.get(offset..)).unwrap_or_default()
    }
}

/// Lists the streams in a chunk.
pub(crate) fn look_in(tier: &Memory, chunk: (GroupId, &Chunk), after: Option<StreamId>) -> Result<Looked, String> {
    let looked = tier.streams_of(chunk, after, LOOKED_MAX);
    looked.map(|(streams, has_more)| Looked { streams, has_more }).map_err(|failure| failure.to_string())
}

/// Merges several chunks and stores the result, keeping the originals.
pub(crate) fn merge_in(tier: &mut Memory, merge: &Merge) -> Result<Chunk, String> {
    let whole = |chunk: &Chunk| tier.part(merge.group, chunk.id, 0..chunk.bytes).map_err(|failure| failure.to_string());
    let objects = merge.chunks.iter().map(whole).collect::<Result<Vec<_>, _>>()?;
    let (chunk, object) = merge.perform(PACKING.compression, objects)?;
    tier.put(merge.group, merge.id, object);
    Ok(chunk)
}

/// Page size for listing the streams in a chunk.
const LOOKED_MAX: usize = 3;
/// Unit of atomic writes of a device.
pub(crate) const SECTOR_BYTES: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_a_write() -> (Disk, WorkId) {
        let mut disk = Disk::new(16 << 10);
        let header = Bytes::from(vec![1; 4096]);
        let made = disk.begin(Work::Prepare { segment: SegmentNo(1), recycled: None, header });
        disk.finish(made).expect("the job was submitted");
        let bytes = Bytes::from(vec![2; 4096]);
        let id = disk.begin(Work::Write { lsn: Lsn(0), segment: SegmentNo(1), offset: 4096, bytes });
        (disk, id)
    }

    #[test]
    fn a_write_is_on_the_disk_when_it_is_finished_and_not_before() {
        let (mut disk, id) = disk_with_a_write();
        assert_eq!(disk.bytes(SegmentNo(1))[4096], 0);
        disk.finish(id).expect("the job was submitted");
        assert_eq!(disk.bytes(SegmentNo(1))[4096..8192], [2; 4096]);
    }

    #[test]
    fn a_crash_keeps_what_the_tear_says() {
        for (tear, kept) in [(Tear::Nothing, 0), (Tear::Everything, 8), (Tear::AllButOne, 7)] {
            let (mut disk, _) = disk_with_a_write();
            assert_eq!(disk.crash(tear, &mut Rng::new(1)), (kept, 8 - kept));
            let arrived = disk.bytes(SegmentNo(1))[4096..8192].iter().filter(|b| **b == 2).count();
            assert_eq!(arrived as u64, kept * 512);
        }
    }

    #[test]
    fn what_arrived_in_a_crash_and_was_not_synced_is_lost_in_the_next() {
        for syncs in [false, true] {
            let (mut disk, _) = disk_with_a_write();
            disk.crash(Tear::Everything, &mut Rng::new(1));
            if syncs {
                disk.sync(SegmentNo(1));
            }
            disk.crash(Tear::Nothing, &mut Rng::new(1));
            assert_eq!(disk.bytes(SegmentNo(1))[4096], if syncs { 2 } else { 0 });
        }
    }

    #[test]
    fn a_recycled_file_keeps_its_bytes_and_a_read_under_way_keeps_its_file() {
        let (mut disk, id) = disk_with_a_write();
        disk.finish(id).expect("the job was submitted");
        let read = disk.begin(Work::Read { id: LogReadId(1), segment: SegmentNo(1), offset: 4096, len: 4096 });
        let header = Bytes::from(vec![3; 4096]);
        let made = disk.begin(Work::Prepare { segment: SegmentNo(2), recycled: Some(SegmentNo(1)), header });
        disk.finish(made).expect("the job was submitted");
        assert_eq!(disk.segments(), [SegmentNo(2)]);
        assert_eq!(disk.bytes(SegmentNo(2))[4095..4097], [3, 2]);
        assert_eq!(disk.finish(read).expect("the job was submitted").1[0], 2);
    }
}
