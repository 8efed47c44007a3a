//! A *salvage* reads a range of records to its end, from whichever copies are intact, and notes the holes between them.
//!
//! It consists of ordinary reads, one at a time, whose replies go to a pseudo worker.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{Failure, Position};
use table::Row;
use tiering::ChunkId;

use crate::event::{Effects, Now, Read, ReadLimits, ReadReply, Reply, ReplyTo};
use crate::format::frame::FrameHeader;
use crate::read::raw_frames::{batches_to_frames, gap_frames};
use crate::shard::groups::Groups;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::search::{Copies, Hole};
use crate::shard::read::{SALVAGE_WORKER, copying_read};
use crate::shard::repair::RecordLocation;
use crate::shard::repair::loss::LossCheck;
use crate::stream::span::RecordSpan;

/// The salvages in progress, by the token of their reads. There is at most one for each purpose, group and request.
#[derive(Debug, Default)]
pub(crate) struct Salvages {
    jobs: BTreeMap<u64, Salvage>,
    last_token: u64,
    /// The first and the latest time at which an upload has met a hole while some replica was silent.
    silence_us: Option<(u64, u64)>,
}

/// The consumer of a salvage.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// The log cleaner must move this corrupt row.
    Relocation(Row),
    /// An upload has reached this corrupt row.
    Upload(Row),
    Attempt(Attempt),
    /// The [inspector](super::inspector) needs no result, because the reads list what they find corrupt.
    Inspection,
    /// A verified chunk lacks these records. As in an inspection, the reads list them.
    Omission,
    /// The rebuild of an index table has not found these records on the disk.
    Rebuild,
    /// The repair of this chunk needs the records of a piece.
    Chunk(ChunkId),
    /// No chunk names these records, although they count as uploaded.
    Supplement(Supplement),
    /// An administrator wants to mark records as lost.
    Loss(Box<LossCheck>),
}

/// The state of an attempt to repair a listed range.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) range_id: u64,
    pub(crate) location: RecordLocation,
    /// The holes in the tier, once it has been read.
    pub(crate) tier_holes: Option<Vec<Hole>>,
}

/// The state of the upload of records that no chunk names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Supplement {
    /// The term in which this node leads the group.
    pub(crate) term: u64,
    /// The start, in Unix seconds. No collected record was deleted earlier.
    pub(crate) started_s: u32,
    /// The time at which reads look for the records, in Unix seconds.
    pub(crate) arrived_s: u32,
}

#[derive(Debug)]
pub(crate) struct Salvage {
    pub(crate) purpose: Purpose,
    pub(crate) records: RecordSpan,
    pub(crate) copies: Copies,
    /// The frames up to `next_seq_num`, if the purpose needs them. Holes are `LOST` frames, and trimmed records gaps.
    pub(crate) frames: Vec<(FrameHeader, Bytes)>,
    pub(crate) holes: Vec<Hole>,
    /// The reason why the salvage has ended early.
    pub(crate) failure: Option<Failure>,
    pub(crate) next_seq_num: u64,
    frames_bytes: usize,
    /// The number of times that the next read has waited for the repair of a chunk.
    waits_count: u32,
    /// The time from which the next read may start. `None` while one is in flight.
    ready_at_us: Option<u64>,
}

/// The next step of a salvage.
pub(crate) enum SalvageStep {
    Read(ReplyTo, Box<Read>, Copies),
    Done(Box<Salvage>),
}

impl Salvages {
    pub(crate) fn start(&mut self, purpose: Purpose, records: RecordSpan, copies: Copies) {
        self.last_token += 1;
        let salvage = Salvage {
            purpose,
            next_seq_num: records.seq_nums.start,
            records,
            copies,
            frames: Vec::new(),
            holes: Vec::new(),
            failure: None,
            frames_bytes: 0,
            waits_count: 0,
            ready_at_us: Some(0),
        };
        self.jobs.insert(self.last_token, salvage);
    }

    pub(crate) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.jobs.values().map(|job| &job.purpose)
    }

    /// Returns true if a reply belongs to a read for [`Purpose::Rebuild`].
    pub(crate) fn is_for_rebuild(&self, to: ReplyTo) -> bool {
        to.worker == SALVAGE_WORKER
            && self.jobs.get(&to.token).is_some_and(|job| matches!(job.purpose, Purpose::Rebuild))
    }

    /// Returns the time at which a salvage can continue.
    pub(crate) fn next_us(&self) -> Option<u64> {
        self.jobs.values().filter_map(|job| job.ready_at_us).min()
    }

    /// Continues the salvage that has been ready for the longest time.
    pub(crate) fn next_step(&mut self, now: Now, groups: &Groups) -> Option<SalvageStep> {
        let ready_at_us = self.next_us().filter(|at_us| *at_us <= now.mono_us)?;
        let (&token, job) = self.jobs.iter_mut().find(|(_, job)| job.ready_at_us == Some(ready_at_us))?;
        job.ready_at_us = None;
        Some(match job.next_read(groups) {
            Some(read) => SalvageStep::Read(ReplyTo { worker: SALVAGE_WORKER, token }, Box::new(read), job.copies),
            None => SalvageStep::Done(Box::new(self.jobs.remove(&token)?)),
        })
    }

    /// Moves the replies to the reads of salvages out of `effects`.
    pub(crate) fn collect_replies(&mut self, now: Now, effects: &mut Effects) {
        if self.jobs.is_empty() {
            return;
        }
        for (to, reply) in effects.extract_replies(|to, _| to.worker == SALVAGE_WORKER) {
            self.jobs.get_mut(&to.token).expect("a salvage waits for its read").on_reply(now, reply);
        }
    }

    /// Returns true if a read is the repetition of one that has waited for the repair of a chunk.
    pub(crate) fn has_waited(&self, to: ReplyTo) -> bool {
        to.worker == SALVAGE_WORKER && self.jobs.get(&to.token).is_some_and(|job| job.waits_count > 0)
    }

    /// Ends a read that has found a hole. `may_shrink` is true while the repair of its chunk is pending. That may find
    /// intact frames which no read can reach, so an administrator's request waits for it.
    ///
    /// An upload waits a little for silent replicas, and then continues. The waiting time is shared, so that a replica
    /// that is down does not cost it for every row.
    pub(crate) fn on_hole(&mut self, now: Now, token: u64, hole: Hole, may_shrink: bool) {
        let job = self.jobs.get_mut(&token).expect("a salvage waits for its read");
        if may_shrink && matches!(job.purpose, Purpose::Loss(_)) {
            job.waits_count += 1;
            job.ready_at_us = Some(now.mono_us + RETRY_US);
            if job.waits_count > WAITS_MAX {
                job.on_reply(now, busy_reply());
            }
            return;
        }
        job.waits_count = 0;
        if matches!(job.purpose, Purpose::Upload(_)) && !hole.silent.is_empty() {
            let recent = self.silence_us.filter(|(_, latest_us)| now.mono_us < latest_us + SILENCE_RESET_US);
            let first_us = recent.map_or(now.mono_us, |(first_us, _)| first_us);
            self.silence_us = Some((first_us, now.mono_us));
            if now.mono_us < first_us + UPLOAD_WAIT_US {
                job.ready_at_us = Some(now.mono_us + RETRY_US);
                return;
            }
        }
        job.ready_at_us = Some(now.mono_us);
        job.add_hole(hole);
    }
}

impl Salvage {
    /// Returns the next read, or `None` at the end.
    fn next_read(&mut self, groups: &Groups) -> Option<Read> {
        let RecordSpan { group, stream, ref seq_nums } = self.records;
        let mut end = seq_nums.end;
        let is_decided = matches!(&self.purpose, Purpose::Loss(check) if check.is_refused());
        if self.next_seq_num >= end || self.failure.is_some() || self.frames_bytes >= FRAMES_BYTES_MAX || is_decided {
            return None;
        }
        let mut stored = groups.applied_stream(group, stream);
        // An administrator names records of a stream, wherever they are stored.
        let link = stored.and_then(|owner| owner.base.as_deref()).filter(|_| matches!(self.purpose, Purpose::Loss(_)));
        if let Some((id, numbers)) = link.and_then(|link| link.ranges().find(|(_, it)| self.next_seq_num < it.end)) {
            stored = groups.applied_stream(group, id);
            end = end.min(numbers.end);
        }
        let Some(stored) = stored.filter(|stored| stored.trim_point < end) else {
            self.add_gap(end);
            return self.next_read(groups);
        };
        if self.next_seq_num >= stored.tail.seq_num {
            self.failure = Some(Failure::Corrupt(format!("this replica lacks the records from {}", self.next_seq_num)));
            return None;
        }
        let limits = ReadLimits { end_seq_num: Some(end), batches: 1, split_by_age: true, ..ReadLimits::default() };
        Some(copying_read(group, stored, self.next_seq_num, limits))
    }

    fn on_reply(&mut self, now: Now, reply: Reply) {
        self.ready_at_us = Some(now.mono_us);
        let has_client = matches!(self.purpose, Purpose::Loss(_));
        if let Reply::Read(read) = reply {
            self.waits_count = 0;
            self.add_records(&read);
        } else if let Reply::Failed(failure) = reply
            && (has_client || matches!(failure, Failure::Corrupt(_)))
        {
            self.failure = Some(failure);
        } else {
            self.ready_at_us = Some(now.mono_us + RETRY_US);
        }
    }

    fn add_records(&mut self, read: &ReadReply) {
        let end = read.next_seq_num.min(self.records.seq_nums.end);
        if read.is_empty() {
            return self.add_gap(end);
        }
        if self.needs_frames() {
            let RecordSpan { group, stream, .. } = self.records;
            let end = Position { seq_num: end, timestamp: self.last_timestamp().unwrap_or(read.tail.timestamp) };
            let Some(frames) =
                batches_to_frames(group, stream, &read.batches, &read.frames.list, self.next_seq_num, end)
            else {
                self.failure = Some(Failure::Corrupt(format!("the records from {} are malformed", self.next_seq_num)));
                return;
            };
            frames.into_iter().for_each(|(header, runs)| self.add_frame(header, runs.concat().into()));
        }
        self.next_seq_num = end;
    }

    /// Passes records that have been deleted. Their gap has the earliest timestamp of the row, if there is one.
    fn add_gap(&mut self, end_seq_num: u64) {
        let row = if let Purpose::Relocation(row) | Purpose::Upload(row) = &self.purpose { Some(row) } else { None };
        let last = self.frames.last().map(|(header, _)| header.last_timestamp);
        let timestamp = last.or(row.map(|row| row.first_timestamp)).unwrap_or(0);
        let arrived_s = row.map_or(0, |row| row.arrived_s);
        let at = |seq_num| Position { seq_num, timestamp };
        for gap in gap_frames(self.records.group, self.records.stream, at(self.next_seq_num), at(end_seq_num)) {
            self.add_frame(FrameHeader { arrived_s, ..gap }, Bytes::new());
        }
        self.next_seq_num = self.next_seq_num.max(end_seq_num);
    }

    fn add_hole(&mut self, mut hole: Hole) {
        // A trim may have moved the read.
        self.add_gap(hole.seq_nums.start.min(self.records.seq_nums.end));
        let is_only_in_tier = matches!(&self.purpose, Purpose::Attempt(it) if it.location.local.is_none());
        if self.copies == Copies::Tier && is_only_in_tier && self.holes.len() < EXTENDED_HOLES_MAX {
            // Only the record at which a read has failed is listed, so continue up to the next intact one.
            self.records.seq_nums.end = self.records.seq_nums.end.max(hole.seq_nums.end + 1);
        }
        hole.seq_nums.end = hole.seq_nums.end.min(self.records.seq_nums.end);
        if hole.seq_nums.is_empty() {
            return;
        }
        self.next_seq_num = hole.seq_nums.end;
        self.add_frame(hole.frame(self.records.group, self.records.stream), Bytes::new());
        if let Purpose::Loss(check) = &mut self.purpose {
            check.on_hole(&hole);
        } else {
            self.holes.push(hole);
        }
    }

    fn add_frame(&mut self, header: FrameHeader, payload: Bytes) {
        if let Purpose::Loss(check) = &mut self.purpose {
            check.on_frame(&header, &payload);
        } else if self.needs_frames() {
            self.frames_bytes += header.frame_bytes();
            self.frames.push((header, payload));
        }
    }

    fn needs_frames(&self) -> bool {
        match &self.purpose {
            Purpose::Relocation(_)
            | Purpose::Upload(_)
            | Purpose::Rebuild
            | Purpose::Chunk(_)
            | Purpose::Supplement(_)
            | Purpose::Loss(_) => true,
            Purpose::Attempt(_) | Purpose::Inspection | Purpose::Omission => false,
        }
    }

    const fn last_timestamp(&self) -> Option<u64> {
        if let Purpose::Relocation(row) | Purpose::Upload(row) = &self.purpose {
            Some(row.last_timestamp)
        } else {
            None
        }
    }
}

/// A salvage ends early once it holds this many bytes of frames, which is more than any row has.
const FRAMES_BYTES_MAX: usize = 16 << 20;
/// The number of holes up to which an attempt extends its range.
const EXTENDED_HOLES_MAX: usize = 64;
/// The pause after a read that has failed for the moment.
const RETRY_US: u64 = 500_000;
/// The number of such pauses after which an administrator's request stops waiting for the repair of a chunk.
const WAITS_MAX: u32 = 16;
/// The time for which uploads wait for silent replicas before they leave records out.
const UPLOAD_WAIT_US: u64 = 5_000_000;
/// After this time without such a hole, uploads wait again.
const SILENCE_RESET_US: u64 = 60_000_000;
