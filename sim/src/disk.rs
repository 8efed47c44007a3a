//! A shard's disk: files, what is on its way to them, and what a crash leaves of that.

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

/// Names work that was given to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkId(pub u64);

/// Names a file, whatever name it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId(u64);

/// Work under way.
#[derive(Debug, Clone)]
pub(crate) enum Work {
    /// An extent that is being written and synced.
    Write {
        /// Its place.
        lsn: Lsn,
        /// Its file.
        segment: SegmentNo,
        /// Where in the file.
        offset: usize,
        /// What.
        bytes: Bytes,
    },
    /// A piece of the log that is being read.
    Read {
        /// Whose answer it is.
        id: LogReadId,
        /// From which segment, as it was named when the read began.
        segment: SegmentNo,
        /// From where in the file.
        offset: usize,
        /// How much.
        len: usize,
    },
    /// A segment that is being made.
    Prepare {
        /// Its number.
        segment: SegmentNo,
        /// Whose file it takes.
        recycled: Option<SegmentNo>,
        /// Its first block.
        header: Bytes,
    },
    /// A part of a checkpoint.
    Checkpoint(CheckpointPart),
    /// Blocks of a table that are being read.
    ReadTable {
        /// Whose answer it is.
        id: LogReadId,
        /// Which.
        table: TableId,
        /// From where in the file.
        offset: usize,
        /// How much.
        len: usize,
    },
    /// Something about tables.
    Table(TableJob),
    /// Something about the tier.
    Tier(TierJob),
}

/// What is on stable storage, and what is on its way there.
#[derive(Debug, Default, Clone)]
pub(crate) struct Disk {
    segment_bytes: usize,
    files: BTreeMap<FileId, Vec<u8>>,
    names: BTreeMap<SegmentNo, FileId>,
    /// Both copies.
    checkpoints: [Option<Vec<u8>>; 2],
    making: Option<Vec<u8>>,
    /// The list of tables, and all that have a file.
    list: Option<Vec<u8>>,
    tables: BTreeMap<TableId, Vec<u8>>,
    /// In the memory of the process.
    rows: Vec<Row>,
    work: BTreeMap<WorkId, (Work, Option<FileId>)>,
    /// Sectors that arrived when their writer died, but were never synced, with what was there before.
    unsynced: Vec<(FileId, usize, Vec<u8>)>,
    last_id: u64,
    last_file: u64,
    pub(crate) tier: Bucket,
    /// What the process knows to be in it.
    pub(crate) known: Known,
}

/// What a crash does with the sectors that were under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tear {
    /// Nothing arrived.
    Nothing,
    /// All arrived, though nobody was told.
    Everything,
    /// Each sector by chance.
    Some,
    /// All but one sector of each write.
    AllButOne,
    /// Each write wholly or not at all.
    WholeWrites,
}

impl Tear {
    /// All of them.
    pub(crate) const ALL: [Self; 5] = [Self::Nothing, Self::Everything, Self::Some, Self::AllButOne, Self::WholeWrites];
}

impl Disk {
    /// An empty disk for segments of this size.
    #[must_use]
    pub(crate) fn new(segment_bytes: u64) -> Self {
        Self { segment_bytes: usize::try_from(segment_bytes).expect("segments fit memory"), ..Self::default() }
    }

    /// Takes work.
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

    /// The work under way.
    pub(crate) fn under_way(&self) -> impl Iterator<Item = &Work> {
        self.work.values().map(|(work, _)| work)
    }

    /// The first work under way of this kind.
    pub(crate) fn find_work(&self, is_it: impl Fn(&Work) -> bool) -> Option<WorkId> {
        self.work.iter().find(|(_, (work, _))| is_it(work)).map(|(id, _)| *id)
    }

    /// Extents under way.
    #[must_use]
    pub(crate) fn writes_count(&self) -> usize {
        self.under_way().filter(|w| matches!(w, Work::Write { .. })).count()
    }

    /// Whether the failure to make this segment takes a recycled file with it: so it is with every second.
    pub(crate) const fn breaks(segment: SegmentNo) -> bool {
        segment.0.is_multiple_of(2)
    }

    /// Gives up work whose failure is told: nothing of it happens. Of a recycled file see [`Disk::breaks`].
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

    /// Gives up work that needs space, since there is none. Returns what the shard hears, or nothing when it needs none.
    pub(crate) fn run_out(&mut self, id: WorkId) -> Option<Event> {
        let event = Self::no_space(&self.work.get(&id)?.0)?;
        self.fail(id);
        Some(event)
    }

    /// What a shard hears of work that there is no space for.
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

    /// Carries work out: from now on it is stable. A read returns its bytes.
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
            // What it comes to is asked for by `Disk::make` and `Disk::store`.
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

    /// Carries out work on tables: from now on it is stable.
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
                let built = built.expect("tables of a disk without faults are whole");
                return self.put_table(built, bytes);
            }
            TableJob::List(list) => self.list = Some(list.to_vec()),
            TableJob::Remove(ids) => ids.iter().for_each(|id| drop(self.tables.remove(id))),
        }
        TableDone::Done
    }

    /// Makes chunks and stores them.
    pub(crate) fn store(&mut self, cut: &Cut) -> Result<Vec<Stored>, String> {
        cut.one_by_one(|cut| {
            let (stored, object) = self.cut(cut)?;
            if stored.chunk.is_some() {
                self.tier.chunks.put(cut.group, cut.id, object);
            }
            Ok(stored)
        })
    }

    /// Makes a chunk.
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
            assert_eq!(following.after, stored.next, "a chunk ends where the next one was to begin");
        }
        Ok((stored, object))
    }

    /// A disk with nothing but a log that was made from a tier.
    pub(crate) fn restored(segment_bytes: u64, tier: Bucket, log: RestoredLog) -> Self {
        let mut disk = Self { tier, ..Self::new(segment_bytes) };
        log.segments.iter().for_each(|(segment, begins)| disk.put_segment(*segment, None, begins));
        disk.checkpoints = [Some(log.checkpoint.to_vec()), Some(log.checkpoint.to_vec())];
        disk.list = Some(log.tables);
        disk.tables = log.table.into_iter().collect();
        disk
    }

    /// Frames out of the tier.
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

    /// Files of tables that are not in force are removed at start; before that another list may come in force.
    pub(crate) fn keep_tables(&mut self, relist: Option<Vec<u8>>, tables: &[TableId]) {
        self.list = relist.or(self.list.take());
        self.tables.retain(|id, _| tables.contains(id));
    }

    /// Blocks of a table; empty when there are none.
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

    /// Everything in the file of this segment is on stable storage.
    pub(crate) fn sync(&mut self, segment: SegmentNo) {
        if let Some(file) = self.names.get(&segment) {
            self.synced(*file);
        }
    }

    fn synced(&mut self, file: FileId) {
        self.unsynced.retain(|(other, ..)| *other != file);
    }

    /// Power is lost, or the process is killed: what was under way arrives as `tear` and chance say. What arrived in an
    /// earlier crash and was not synced since is lost: this time it is the power. Returns how many sectors arrived, and
    /// how many did not.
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
                    // Untouched; or the old name is gone and the new one not there; or done.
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
                // A table that no list names, or a list that has just taken the place of the one before.
                Work::Table(job) if rng.percent(50) => drop(self.make(job.clone())),
                // An object that nobody hears of.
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

    /// What a process had in memory is gone, and a checkpoint that it had not ended.
    pub(crate) fn forget(&mut self) {
        self.known = Known::default();
        self.rows.clear();
        self.making = None;
    }

    /// How many segments have a file.
    #[must_use]
    pub(crate) fn segments_count(&self) -> u64 {
        self.names.len() as u64
    }

    /// Whether a segment has a file.
    #[must_use]
    pub(crate) fn has(&self, segment: SegmentNo) -> bool {
        self.names.contains_key(&segment)
    }

    /// The bytes of a segment, to damage them.
    pub(crate) fn bytes_mut(&mut self, segment: SegmentNo) -> Option<&mut [u8]> {
        let file = self.names.get(&segment)?;
        self.files.get_mut(file).map(Vec::as_mut_slice)
    }

    /// Both copies of the checkpoint in force, to damage them.
    pub(crate) const fn checkpoints_mut(&mut self) -> &mut [Option<Vec<u8>>; 2] {
        &mut self.checkpoints
    }

    /// Makes the other copy of the checkpoint anew from this one.
    pub(crate) fn mend(&mut self, used: CheckpointCopy) {
        self.checkpoints[used.other() as usize] = self.checkpoints[used as usize].clone();
    }

    /// Takes the name of a segment away, as if its file were lost; returns what [`Disk::give_back`] wants.
    pub(crate) fn hide(&mut self, segment: SegmentNo) -> Option<Hidden> {
        self.names.remove(&segment).map(|file| Hidden(segment, file))
    }

    /// Undoes [`Disk::hide`].
    pub(crate) fn give_back(&mut self, Hidden(segment, file): Hidden) {
        self.names.insert(segment, file);
    }
}

/// A file without its name.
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

/// The streams in a chunk.
pub(crate) fn look_in(tier: &Memory, chunk: (GroupId, &Chunk), after: Option<StreamId>) -> Result<Looked, String> {
    let looked = tier.streams_of(chunk, after, LOOKED_MAX);
    looked.map(|(streams, has_more)| Looked { streams, has_more }).map_err(|failure| failure.to_string())
}

/// Makes one chunk of several, and puts it beside them.
pub(crate) fn merge_in(tier: &mut Memory, merge: &Merge) -> Result<Chunk, String> {
    let whole = |chunk: &Chunk| tier.part(merge.group, chunk.id, 0..chunk.bytes).map_err(|failure| failure.to_string());
    let objects = merge.chunks.iter().map(whole).collect::<Result<Vec<_>, _>>()?;
    let (chunk, object) = merge.perform(PACKING.compression, objects)?;
    tier.put(merge.group, merge.id, object);
    Ok(chunk)
}

/// Streams in a chunk that are told at once.
const LOOKED_MAX: usize = 3;
/// What a device writes wholly or not at all.
pub(crate) const SECTOR_BYTES: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_a_write() -> (Disk, WorkId) {
        let mut disk = Disk::new(16 << 10);
        let header = Bytes::from(vec![1; 4096]);
        let made = disk.begin(Work::Prepare { segment: SegmentNo(1), recycled: None, header });
        disk.finish(made).expect("begun");
        let bytes = Bytes::from(vec![2; 4096]);
        let id = disk.begin(Work::Write { lsn: Lsn(0), segment: SegmentNo(1), offset: 4096, bytes });
        (disk, id)
    }

    #[test]
    fn a_write_is_on_the_disk_when_it_is_finished_and_not_before() {
        let (mut disk, id) = disk_with_a_write();
        assert_eq!(disk.bytes(SegmentNo(1))[4096], 0);
        disk.finish(id).expect("begun");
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
        disk.finish(id).expect("begun");
        let read = disk.begin(Work::Read { id: LogReadId(1), segment: SegmentNo(1), offset: 4096, len: 4096 });
        let header = Bytes::from(vec![3; 4096]);
        let made = disk.begin(Work::Prepare { segment: SegmentNo(2), recycled: Some(SegmentNo(1)), header });
        disk.finish(made).expect("begun");
        assert_eq!(disk.segments(), [SegmentNo(2)]);
        assert_eq!(disk.bytes(SegmentNo(2))[4095..4097], [3, 2]);
        assert_eq!(disk.finish(read).expect("begun").1[0], 2);
    }
}
