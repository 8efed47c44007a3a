//! One incarnation of a storage-class shard, from recovery until it closes, and the execution of its effects.
//!
//! The local files are only copies, used for reads and for building chunks. No reply waits for a local disk, and the
//! next incarnation starts without them. Where other drivers sync a file, this driver commits the change to the
//! journal. A failure closes the incarnation but does not stop the process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use model::ShardId;
use rustix::fs::{FallocateFlags, fallocate};

use super::ClassRoom;
use crate::driver::doorbell::Doorbell;
use crate::driver::files::{For, LogDir, ReadFrom, SegmentFile, SegmentFiles, make_dir, make_file, open_log_file};
use crate::driver::image::DiskImage;
use crate::driver::journal::{Begin, FileChange, Journal};
use crate::driver::mailbox::Inbox;
use crate::driver::tables::TableMaker;
use crate::driver::throttle::Throttle;
use crate::driver::tier::{TierDesk, TierOrder};
use crate::driver::transfer::{Completion, LogRead};
use crate::event::{
    CheckpointPart, Effect, Effects, Event, GroupMessage, LogReadId, Now, ReadFailure, Reply, ReplyTo, TableDone,
    TableJob,
};
use crate::log::SegmentNo;
use crate::shard::{CheckpointCopy, Shard, ShardStats};

pub(super) struct Life {
    shard: Shard,
    effects: Effects,
    journal: Journal,
    /// Results of journal operations.
    heard: Arc<SegQueue<Result<Heard, String>>>,
    /// A private inbox for table and tier results, so that a later incarnation never receives results of this one.
    inbox: Arc<Inbox>,
    tier: (TierDesk, ShardId),
    throttle: Throttle,
    files: SegmentFiles,
    segment_bytes: u64,
    tables: TableMaker,
    /// File changes to commit if the current table job succeeds.
    table_changes: Vec<FileChange>,
    checkpoint: Option<File>,
    timer_at_us: Option<u64>,
    /// True once this incarnation's term is durable, so that no other incarnation can use the same term.
    is_ready: bool,
    said: Vec<Said>,
    failed: Option<String>,
    /// Declared last so that the directory is removed after all of its writers are dropped.
    _dir: Scratch,
}

/// An output that the owner of a [`ClassRunner`] must handle.
pub(super) enum Said {
    Reply(ReplyTo, Reply),
    /// A message for the metadata group.
    Group(GroupMessage),
    /// See [`ClassRunner::check_ownership`].
    Confirmed,
}

#[expect(clippy::large_enum_variant, reason = "only a few are queued at a time")]
enum Heard {
    Event(Event),
    Confirmed,
}

/// Reports the result of a journal operation to the runner. Reports a failure if it is dropped without a result.
struct Telling {
    heard: Arc<SegQueue<Result<Heard, String>>>,
    inbox: Arc<Inbox>,
    what: Option<Result<Heard, String>>,
}

impl Telling {
    fn tell(mut self, what: Result<Heard, String>) {
        self.what = Some(what);
    }
}

impl Drop for Telling {
    fn drop(&mut self) {
        self.heard.push(self.what.take().unwrap_or_else(|| Err("the journal dropped the operation before it completed".to_owned())));
        self.inbox.doorbell.ring();
    }
}

/// A directory that is removed on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // Any remaining files are removed at the next startup.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Life {
    /// Takes over the journal and recovers the shard from it, with local files in `dir`. Returns `None` if there is no
    /// journal. Blocks, possibly for a long time.
    pub(super) fn open(room: &ClassRoom, dir: PathBuf, begin: Begin) -> Result<Option<Self>, String> {
        let (log, dir) = (LogDir::at(dir.clone()), Scratch(dir));
        let failed = |error: io::Error| format!("I/O error in {}: {error}", log.path().display());
        let made = || make_dir(log.path()).map(|()| log.path().to_owned()).map_err(failed);
        let Some(journal) = room.journals.open(room.group, begin, &made)? else { return Ok(None) };
        let segment_bytes = room.config.segment_bytes;
        let mut unlisted = BTreeMap::new();
        for entry in fs::read_dir(log.path()).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if LogDir::segment_no(&name).is_some() {
                allocate(&entry.path(), segment_bytes).map_err(failed)?;
            }
            unlisted.extend(LogDir::table_id(&name).map(|id| (id, FileChange::Remove(entry.path()))));
        }
        let image = DiskImage::open(&log, segment_bytes).map_err(|error| error.to_string())?;
        let (shard, recovered) = Shard::recover(room.config.clone(), &image).map_err(|error| error.text)?;
        if let Some(unreadable) = image.into_unreadable(false) {
            return Err(unreadable.to_string());
        }
        unlisted.retain(|id, _| !recovered.tables.contains(id));
        if !unlisted.is_empty() {
            journal.change(unlisted.into_values().collect(), Box::new(drop));
        }
        let inbox = Arc::new(Inbox::new(Vec::new()).map_err(failed)?);
        Ok(Some(Self {
            shard,
            effects: Effects::default(),
            journal,
            heard: Arc::default(),
            tier: (room.seat.shared.tier.clone().expect("a storage class requires a tier"), room.seat.shard),
            throttle: room.seat.shared.throttle.clone(),
            files: SegmentFiles::open(log.clone(), false, &recovered.to_write).map_err(failed)?,
            segment_bytes,
            tables: TableMaker::start(log.clone(), false, Arc::clone(&inbox)).map_err(failed)?,
            inbox,
            table_changes: Vec::new(),
            checkpoint: None,
            timer_at_us: None,
            is_ready: false,
            said: Vec::new(),
            failed: None,
            _dir: dir,
        }))
    }

    pub(super) fn start(&mut self, now: Now) {
        self.shard.start(now, &mut self.effects);
    }

    /// Returns whether the shard can accept requests.
    pub(super) const fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(super) fn doorbell(&self) -> &Doorbell {
        &self.inbox.doorbell
    }

    pub(super) fn has_news(&self) -> bool {
        !self.heard.is_empty() || self.inbox.has_any(true)
    }

    pub(super) const fn timer_at_us(&self) -> Option<u64> {
        self.timer_at_us
    }

    pub(super) fn stats(&self) -> ShardStats {
        let stats = self.shard.stats();
        // Losing this node loses no data, and all data depends on the buckets.
        let only_bytes = if stats.streams_count > 0 { stats.segments_count * self.segment_bytes } else { 0 };
        ShardStats { tier_lacks_since_us: None, tier_only_bytes: stats.tier_only_bytes + only_bytes, ..stats }
    }

    pub(super) fn step(&mut self, now: Now, event: Event) {
        self.shard.step(now, event, &mut self.effects);
    }

    /// Delivers all completions to the shard, and fires its timer if that is due.
    pub(super) fn hear(&mut self, now: Now) {
        while let Some(heard) = self.heard.pop() {
            match heard {
                Ok(Heard::Event(event)) => {
                    self.is_ready |= matches!(event, Event::ExtentDurable { .. });
                    self.step(now, event);
                }
                Ok(Heard::Confirmed) => self.said.push(Said::Confirmed),
                Err(why) => drop(self.failed.get_or_insert(why)),
            }
        }
        while let Some(Completion::Event(event)) = self.inbox.completions.pop() {
            self.table_ended(event);
        }
        while let Some(event) = self.inbox.tiered.pop() {
            self.step(now, event);
        }
        if self.timer_at_us.take_if(|at_us| *at_us <= now.mono_us).is_some() {
            self.step(now, Event::Timer);
        }
    }

    /// Ends the burst and executes all effects. Returns the outputs, and an error if the runner must be closed.
    pub(super) fn end_burst(&mut self, now: Now) -> (Vec<Said>, Result<(), String>) {
        self.step(now, Event::BurstEnd);
        let mut effects = std::mem::take(&mut self.effects);
        // Stop at the first failure, because the journal must not have gaps.
        let carried = effects.drain().try_for_each(|effect| self.carry(effect));
        self.effects = effects;
        let carried = carried.map_err(|error| format!("I/O error in {}: {error}", self.log().path().display()));
        (std::mem::take(&mut self.said), self.failed.take().map_or(carried, Err))
    }

    /// Checks that this incarnation still owns the journal. The result is [`RunnerOutput::OwnershipConfirmed`] or a
    /// failure.
    pub(super) fn confirm(&self) {
        self.keep(Vec::new(), Heard::Confirmed);
    }

    fn carry(&mut self, effect: Effect) -> io::Result<()> {
        match effect {
            Effect::Reply { to, reply } => self.said.push(Said::Reply(to, reply)),
            Effect::SendGroup { message, .. } => self.said.push(Said::Group(message)),
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                let file = self.files.for_write(segment);
                file.file.write_all_at(&bytes, offset)?;
                let write = FileChange::Write { path: file.path.clone(), offset, bytes };
                self.keep(vec![write], Heard::Event(Event::ExtentDurable { lsn }));
            }
            Effect::ReadLog { id, segment, offset, len } => self.read(id, ReadFrom::Segment(segment), offset, len),
            Effect::ReadTable { id, table, offset, len } => self.read(id, ReadFrom::Table(table), offset, len),
            Effect::Table(job) => self.give_tables(job),
            Effect::Tier(job) => {
                let (desk, shard) = &self.tier;
                desk.give(TierOrder::new((*shard, self.throttle.clone()), job, &self.files, Arc::clone(&self.inbox)));
            }
            Effect::Pause => self.tell(Event::Resumed),
            Effect::PrepareSegment { segment, recycled, header } => self.prepare(segment, recycled, header)?,
            Effect::Checkpoint(part) => self.write_checkpoint(part)?,
            Effect::SetTimer { at_us } => self.timer_at_us = Some(at_us),
            Effect::Publish(_) | Effect::PublishToken(_) | Effect::PublishLeader { .. } | Effect::SendPeer { .. } => {
                unreachable!("a storage-class shard has no metadata group and no peers")
            }
        }
        Ok(())
    }

    const fn log(&self) -> &LogDir {
        self.files.log()
    }

    fn tell(&self, event: Event) {
        self.heard.push(Ok(Heard::Event(event)));
    }

    /// Commits `changes` to the journal, and delivers `then` when they are durable.
    fn keep(&self, changes: Vec<FileChange>, then: Heard) {
        let telling = Telling { heard: Arc::clone(&self.heard), inbox: Arc::clone(&self.inbox), what: None };
        self.journal.change(changes, Box::new(move |kept| telling.tell(kept.map(|()| then))));
    }

    /// Reads synchronously, because the data is usually in the page cache.
    fn read(&mut self, id: LogReadId, from: ReadFrom, offset: u64, len: u32) {
        match self.files.for_read(from).map(|file| LogRead::new(id, file, offset, len).perform()) {
            Ok(Completion::Event(Event::LogRead { result: Err(ReadFailure::Device(why)), .. })) => {
                // Close the runner. The next incarnation restores the file from the buckets.
                self.heard.push(Err(why));
            }
            Ok(Completion::Event(event)) => self.tell(event),
            Ok(Completion::Ready(..) | Completion::Fatal(_)) => unreachable!("a read completes with an event"),
            Err(error) => self.tell(Event::LogRead { id, result: Err(ReadFailure::NotNow(error.to_string())) }),
        }
    }

    fn prepare(&mut self, segment: SegmentNo, recycled: Option<SegmentNo>, header: Bytes) -> io::Result<()> {
        let mut changes = Vec::new();
        if let Some(recycled) = recycled {
            self.files.forget(ReadFrom::Segment(recycled));
            fs::remove_file(self.log().segment(recycled))?;
            changes.push(FileChange::Remove(self.log().segment(recycled)));
        }
        let path = self.log().segment(segment);
        let file = allocate(&path, self.segment_bytes)?;
        file.write_all_at(&header, 0)?;
        self.files.add(segment, SegmentFile { file, path: path.clone() });
        changes.push(FileChange::Make { path, bytes: self.segment_bytes, head: header });
        self.keep(changes, Heard::Event(Event::SegmentReady { segment }));
        Ok(())
    }

    /// Writes one part of the checkpoint. A single copy suffices because object storage is durable.
    fn write_checkpoint(&mut self, part: CheckpointPart) -> io::Result<()> {
        let path = self.log().checkpoint(CheckpointCopy::First);
        match part {
            CheckpointPart::Begin => self.checkpoint = Some(make_file(&path)?),
            CheckpointPart::Bytes(bytes) => self.checkpoint.as_ref().expect("the checkpoint has been started").write_all(&bytes)?,
            CheckpointPart::Commit => {
                self.checkpoint = None;
                self.keep(vec![FileChange::Put(path)], Heard::Event(Event::CheckpointWritten));
                return Ok(());
            }
        }
        self.tell(Event::CheckpointWritten);
        Ok(())
    }

    fn give_tables(&mut self, job: TableJob) {
        self.table_changes = match &job {
            TableJob::List(_) => vec![FileChange::Put(self.log().tables())],
            TableJob::Remove(tables) => {
                tables.iter().for_each(|table| self.files.forget(ReadFrom::Table(*table)));
                tables.iter().map(|table| FileChange::Remove(self.log().table(*table))).collect()
            }
            TableJob::Rows(_) | TableJob::Build(_) | TableJob::Merge(_) | TableJob::Forget => Vec::new(),
        };
        self.tables.give(job);
    }

    fn table_ended(&mut self, event: Event) {
        let mut changes = std::mem::take(&mut self.table_changes);
        if let Event::TableDone(TableDone::Built(Some(table))) = &event {
            changes.push(FileChange::Put(self.log().table(table.info().id)));
        }
        if let Event::TableFailed { reason, .. } = event {
            self.heard.push(Err(reason));
        } else if changes.is_empty() {
            self.tell(event);
        } else {
            self.keep(changes, Heard::Event(event));
        }
    }
}

/// Opens or creates a segment file and allocates all of its space. On a full tmpfs, accessing a hole in a mapped file
/// would kill the process.
fn allocate(path: &Path, bytes: u64) -> io::Result<File> {
    let file = open_log_file(path, false, For::Making)?;
    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    Ok(file)
}

impl Drop for Life {
    fn drop(&mut self) {
        self.inbox.stop.store(true, Ordering::Release);
        self.tables.end();
    }
}
