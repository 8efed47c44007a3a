//! Tiered storage: uploads indexed segments to object storage, group by group, so that the log can evict them.
//!
//! ```text
//! segment closed and indexed -> upload job for each group led here -> chunks stored -> ChangeChunks entry
//!   -> all groups have uploaded the segment -> evicted when space is low -> checkpoint -> recycled
//! ```
//!
//! Only the leader uploads, but each replica evicts independently. It knows up to which entry the tier has each group's
//! records, and the last entry of each group in each of its own segments.
//!
//! The rows of evicted segments stay in the tables. They record which records exist and how old they are, and reads
//! fetch the frames from the tier. See ADR 0023.

mod catalog;
mod collect;
mod merge;
mod pace;
mod purge;
mod read;
mod rest;
mod scrub;
pub(crate) mod through;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use model::GroupId;
use model::mutation::{Mutation, planted};
use smallvec::SmallVec;
use table::{Key, Row};
use tiering::{Change, Chunk, ChunkId, IndexedChunkList};

use crate::event::{Effect, Effects, Now};
use crate::format::frame::FrameHeader;
use crate::log::SegmentNo;
use crate::log::tier::{Cut, Lent, Stored, TierDone, TierJob};
use crate::read::cut::row_of;
use crate::shard::append::full_bytes;
use crate::shard::borrow::Mender;
use crate::shard::group::Group;
use crate::shard::state::State;
use crate::shard::tier::catalog::Catalogs;
use crate::shard::tier::collect::Garbage;
use crate::shard::tier::merge::Merging;
use crate::shard::tier::pace::Pace;
use crate::shard::tier::scrub::Scrub;
use crate::shard::tier::through::Through;
use crate::shard::timer::earliest;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

/// The replicated state of a group's data in the tier.
#[derive(Debug, Default)]
pub(crate) struct Tiered {
    /// The records of entries up to this index are in chunks or have been trimmed.
    pub(crate) up_to: u64,
    pub(crate) chunks: IndexedChunkList,
}

/// The last entry of each group in each segment, by group index.
///
/// Invariant: the index never decreases from one segment to the next, except where it is [`UNKNOWN`]. If a segment's
/// value is missing or unknown, the next known value is an upper bound for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ends {
    /// The indexes before the first recorded segment. Empty if there is no tier, in which case nothing is recorded.
    base: Box<[u64]>,
    segments: BTreeMap<SegmentNo, Box<[u64]>>,
    /// Upper bounds for groups with a suspended snapshot install: segments before this one have no data after this
    /// entry. They need not have all data up to it.
    bounds: BTreeMap<usize, (SegmentNo, u64)>,
}

/// The local state of tier uploads and maintenance.
#[derive(Debug)]
pub(crate) struct Tier {
    /// The last segment whose contents, and those of all earlier segments, are completely in the tier.
    through: SegmentNo,
    /// The last segment that was evicted or was already empty.
    let_go_to: SegmentNo,
    /// The uploads in progress, by group index. A few groups upload at a time, with one job each.
    works: BTreeMap<usize, Work>,
    /// The earliest time for the next upload after a failure.
    retry_at_us: Option<u64>,
    /// The number of segments closed early since the backlog exceeded [`BACKLOG_SEGMENTS`].
    backlog_flushes: u32,
    /// The time at which blocked uploads are retried.
    unstick_us: Option<u64>,
    /// The time at which idle groups next record that the tier has all of their records.
    rest_us: Option<u64>,
    /// True if there may be something to upload.
    is_untidy: bool,
    garbage: Garbage,
    catalogs: Catalogs,
    merging: Merging,
    scrub: Scrub,
    pub(crate) answers: Through,
    pub(crate) pace: Pace,
    /// The current segment, and the time since which it has had records.
    filling: (Option<SegmentNo>, Option<u64>),
    /// The same time for each closed segment after `uploaded_through`.
    waiting_us: BTreeMap<SegmentNo, u64>,
}

/// The state of a group's upload.
#[derive(Debug)]
enum Work {
    Storing(Storing),
    /// These chunks are uploaded, and the entry for the first one is waiting for space in the open extent.
    Stored(Storing, VecDeque<Stored>),
    /// The entry with this index records the first of these chunks.
    Telling(Storing, VecDeque<Stored>, u64),
    /// The row after this key is corrupt locally and is being fetched from another replica.
    Mending(Storing, Option<Key>),
    /// No replica supplied the corrupt row. The upload is retried while the log has space, in case it returns. The last
    /// field is the row's key if all replicas confirmed that they lack it.
    Stuck(Storing, Option<Key>, Option<Key>),
}

#[derive(Debug, Clone, Copy)]
struct Storing {
    segment: SegmentNo,
    /// The first of the job's [`CHUNK_IDS_PER_JOB`] chunk IDs.
    id: ChunkId,
    /// The last row of the segment that an earlier job uploaded.
    after: Option<Key>,
}

impl Ends {
    /// Creates the map for a log that has all entries up to the indexes in `base`.
    pub(crate) fn new(base: Box<[u64]>, mut segments: BTreeMap<SegmentNo, Box<[u64]>>) -> Self {
        // A checkpoint with different groups is rejected, but only after the log has been scanned.
        segments.retain(|_, ends| ends.len() == base.len());
        Self { base, segments, bounds: BTreeMap::new() }
    }

    /// Records that a group's entry in this segment was applied. `None` means that the group's data there cannot be
    /// attributed to an entry.
    pub(crate) fn note(&mut self, segment: SegmentNo, group: usize, index: Option<u64>) {
        if self.base.is_empty() {
            return;
        }
        if self.segments.last_key_value().is_none_or(|(last, _)| *last != segment)
            && !self.segments.contains_key(&segment)
        {
            let before = self.segments.range(..segment).next_back().map_or(&self.base, |(_, ends)| ends);
            self.segments.insert(segment, before.clone());
        }
        for ends in self.segments.range_mut(segment..).map(|(_, ends)| ends) {
            ends[group] = index.unwrap_or(UNKNOWN);
        }
    }

    /// Records that segments before this one have no data of a group after entry `index`. An earlier bound is kept
    /// until the tier reaches it, or the tier might never catch up.
    pub(crate) fn bound(&mut self, segment: SegmentNo, group: usize, index: u64) {
        self.bounds.entry(group).or_insert((segment, index));
    }

    /// Returns an upper bound on a group's last entry in a segment, or `None` if none is known yet.
    fn of(&self, segment: SegmentNo, group: usize) -> Option<u64> {
        let bound = || self.bounds.get(&group).filter(|(before, _)| segment < *before).map(|(_, index)| *index);
        self.segments.range(segment..).map(|(_, ends)| ends[group]).find(|end| *end != UNKNOWN).or_else(bound)
    }

    /// Returns the entry up to which all of a group's data is in this segment or earlier ones, or `None` if that is
    /// unknown.
    fn whole(&self, segment: SegmentNo, group: usize) -> Option<u64> {
        self.segments.get(&segment).map(|ends| ends[group]).filter(|end| *end != UNKNOWN)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SegmentNo, &[u64])> {
        self.segments.iter().map(|(segment, ends)| (segment, &**ends))
    }
}

impl Tier {
    pub(crate) fn new(through: SegmentNo) -> Self {
        Self {
            through,
            let_go_to: SegmentNo(0),
            works: BTreeMap::new(),
            retry_at_us: None,
            backlog_flushes: 0,
            unstick_us: None,
            rest_us: None,
            is_untidy: true,
            garbage: Garbage::default(),
            catalogs: Catalogs::default(),
            merging: Merging::default(),
            scrub: Scrub::default(),
            answers: Through::default(),
            pace: Pace::default(),
            filling: (None, None),
            waiting_us: BTreeMap::new(),
        }
    }

    /// Returns the last segment up to which the log is completely in the tier.
    pub(crate) const fn through(&self) -> SegmentNo {
        self.through
    }

    /// Returns the time since which the oldest incompletely uploaded segment has had records.
    pub(crate) fn lacks_since_us(&self) -> Option<u64> {
        self.waiting_us.values().next().copied().or(self.filling.1)
    }

    /// Requests a check for upload and compaction work.
    pub(crate) const fn look(&mut self) {
        self.is_untidy = true;
        self.merging.look();
    }

    /// Returns the IDs of a group's chunks that may be in the bucket but are not in its chunk list yet.
    fn chunks_under_way(&self, group: usize) -> impl Iterator<Item = ChunkId> {
        self.works.get(&group).into_iter().flat_map(|work| {
            let (Work::Storing(storing)
            | Work::Stored(storing, _)
            | Work::Telling(storing, ..)
            | Work::Mending(storing, _)
            | Work::Stuck(storing, ..)) = work;
            (0..NAMES).map(|at| ChunkId { number: storing.id.number + at, ..storing.id })
        })
    }

    /// Returns the number of groups with an active upload. Blocked uploads do not count.
    fn busy_count(&self) -> usize {
        self.works.values().filter(|work| !matches!(work, Work::Stuck(..))).count()
    }

    /// Returns the earliest deadline of the tier's background work.
    fn next_us(&self, state: &State, is_draining: bool) -> Option<u64> {
        earliest(&[
            self.retry_at_us,
            self.unstick_us,
            self.rest_us,
            self.garbage.next_us(),
            self.catalogs.next_us(),
            self.merging.next_us(),
            self.scrub.at_us,
            self.answers.next_us(state, is_draining),
            self.pace.next_us(),
        ])
    }
}

impl Group {
    /// Applies a change that a leader made to the group's chunks.
    pub(crate) fn change_chunks(&mut self, put: Option<Chunk>, up_to: u64, gone: &[ChunkId]) {
        let tiered = &mut self.agreed.tiered;
        tiered.chunks.replace(gone, put);
        tiered.up_to = tiered.up_to.max(up_to);
    }
}

impl Shard {
    /// Publishes the chunk lists of all groups to the tier's I/O threads.
    pub(crate) fn show_tier(&self, effects: &mut Effects) {
        (0..self.state.groups.len()).for_each(|at| self.show_chunks(at, effects));
    }

    /// Publishes the chunk list of one group.
    pub(crate) fn show_chunks(&self, at: usize, effects: &mut Effects) {
        if self.config.has_tier {
            let Group { id, agreed, .. } = &self.state.groups[at];
            effects.push(Effect::Tier(TierJob::Know(*id, Change::All(agreed.tiered.chunks.iter().copied().collect()))));
        }
    }

    /// Publishes a chunk that was added to a group.
    pub(crate) fn chunk_put(&mut self, group: GroupId, chunk: Option<Chunk>, effects: &mut Effects) {
        if self.config.has_tier {
            self.tier.look();
            let put = chunk.map(|chunk| Effect::Tier(TierJob::Know(group, Change::Put(chunk))));
            put.into_iter().for_each(|put| effects.push(put));
        }
    }

    /// Advances uploads and tier maintenance. Cheap when nothing is due.
    pub(crate) fn mind_tier(&mut self, now: Now, effects: &mut Effects) {
        if !self.config.has_tier {
            return;
        }
        self.write_through(now, effects);
        self.answer_slowed(now, effects);
        if self.is_draining {
            (self.tier.retry_at_us, self.tier.garbage, self.tier.catalogs) =
                (None, Garbage::default(), Catalogs::default());
            (self.tier.filling, self.tier.unstick_us, self.tier.rest_us) = ((None, None), None, None);
            self.tier.merging.rest();
            self.tier.scrub = Scrub::default();
            return;
        }
        self.leave_in_time(now, effects);
        self.mind_catalogs(now, effects);
        self.collect_garbage(now, effects);
        self.merge_chunks(now, effects);
        self.let_go_of_tiered();
        self.scrub_journal(now, effects);
        self.unstick(now, effects);
        let is_stored =
            |(at, work): (&usize, &Work)| matches!(work, Work::Stored(..) | Work::Telling(..)).then_some(*at);
        let stored: SmallVec<[usize; WORKS_MAX]> = self.tier.works.iter().filter_map(is_stored).collect();
        stored.into_iter().for_each(|at| self.tell_stored(now, at, effects));
        self.tell_resting(now, effects);
        if self.tier.retry_at_us.is_some_and(|at| now.mono_us < at)
            || self.tier.busy_count() >= WORKS_MAX
            || !std::mem::take(&mut self.tier.is_untidy)
        {
            return;
        }
        self.tier.retry_at_us = None;
        self.pass_tiered();
        while self.tier.busy_count() < WORKS_MAX
            && let Some(next) = self.next_to_store()
        {
            let begun = self.state.groups[next.0].lead().stored_part.take();
            let after = begun.filter(|(segment, _)| *segment == next.1).map(|(_, after)| after);
            self.store(next, after, None, effects);
        }
    }

    /// Closes the current segment early once its records are old enough. Only closed segments are uploaded, so this
    /// bounds the data lost if every node is lost.
    fn leave_in_time(&mut self, now: Now, effects: &mut Effects) {
        let (current, has_backlog) = (self.space.current(), self.has_tier_backlog());
        if !has_backlog {
            self.tier.backlog_flushes = 0;
        }
        if self.tier.filling.0 != current {
            let (left, since_us) = std::mem::replace(&mut self.tier.filling, (current, None));
            // The age of segments that were pending at startup is unknown.
            let left = Some(left.unwrap_or_else(|| self.tables.left())).filter(|left| *left > self.tier.through);
            self.tier.waiting_us.extend(left.map(|left| (left, since_us.unwrap_or(now.mono_us))));
        }
        let leads = || self.state.groups.iter().any(|group| group.lead.is_some());
        let is_wanted = || self.tier.answers.wants_segment(&self.state);
        if !current.is_some_and(|current| self.tables.has_hot(current) || is_wanted()) || !leads() {
            self.tier.filling.1 = None;
            return;
        }
        self.tier.filling.1.get_or_insert(now.mono_us);
        if self.next_flush_us().is_some_and(|at_us| now.mono_us >= at_us) && self.leave_segment(now, effects) {
            self.tier.backlog_flushes += u32::from(has_backlog);
        }
    }

    /// Closes the current segment early, so that it is uploaded. Returns false if no other segment is ready.
    fn leave_segment(&mut self, now: Now, effects: &mut Effects) -> bool {
        let current = self.space.current();
        if !self.writer.leave(&mut self.space) {
            return false;
        }
        // Flush the segment even if it has no records, because it may contain control operations.
        current.into_iter().for_each(|left| self.tables.expect_rows(left));
        self.tier.answers.left_segment(&self.state);
        self.seal(now, effects);
        true
    }

    /// Describes each group's upload progress for the simulator's diagnostics.
    pub(crate) fn tier_doing(&self) -> String {
        let Self { tier, state, .. } = self;
        let next = SegmentNo(tier.through.0 + 1);
        let groups = state.groups.iter().enumerate().map(|(at, group)| {
            let stored = group.lead.as_ref().map(|lead| lead.stored_to.0);
            let (end, up_to) = (state.ends.of(next, at), group.agreed.tiered.up_to);
            format!("group {at} tiered to {up_to}, segment end {end:?}, applied {}, uploaded through {stored:?}", group.applied_index)
        });
        let groups: Vec<_> = groups.collect();
        format!("uploaded through segment {}: {}; {:?}", tier.through.0, groups.join(", "), tier.works)
    }

    /// Returns the time at which the current segment is due to be closed early.
    fn next_flush_us(&self) -> Option<u64> {
        let is_ready = self.space.has_ready() && self.writer.may_seal();
        let is_wanted = || self.tier.answers.wants_segment(&self.state);
        let since_us = self.tier.filling.1.filter(|_| is_ready)?;
        if !self.has_tier_backlog() {
            return Some(if is_wanted() { since_us } else { since_us + self.config.tier_flush_us });
        }
        // Each flush uses up a segment, however empty, and none is freed while any group's leader cannot upload.
        let left = self.tables.left();
        let mut leads = self.state.groups.iter().filter_map(|group| group.lead.as_ref());
        if leads.any(|lead| lead.stored_to.max(self.tier.through) < left) {
            return None;
        }
        // The backlog belongs to other leaders, whose own backlog may be waiting for this segment. Back off instead of
        // stopping, so that two nodes never wait for each other forever.
        let factor = BACKLOG_BACKOFF.checked_pow(self.tier.backlog_flushes + 1)?;
        since_us.checked_add(self.config.tier_flush_us.checked_mul(factor)?)
    }

    fn has_tier_backlog(&self) -> bool {
        self.space.current().is_some_and(|current| current.0.saturating_sub(self.tier.through.0) > LEFT_EARLY_MAX)
    }

    /// Returns the time at which [`Shard::poll_tier`] next has work.
    pub(crate) fn next_for_tier_us(&self) -> Option<u64> {
        if !self.config.has_tier {
            return None;
        }
        earliest(&[self.tier.next_us(&self.state, self.is_draining), self.next_flush_us()])
    }

    /// Advances the last segment up to which the log is completely in the tier.
    fn pass_tiered(&mut self) {
        let Self { tier, state, tables, space, .. } = self;
        if let Some(current) = space.current() {
            // Idle groups need a recorded end too.
            for at in 0..state.groups.len() {
                let group = &state.groups[at];
                if group.is_exact() && state.ends.whole(current, at).is_none() {
                    state.ends.note(current, at, Some(group.applied_index));
                }
            }
        }
        while tier.through < tables.left() {
            let next = SegmentNo(tier.through.0 + 1);
            let has_all = |(at, group): (usize, &Group)| {
                let end = state.ends.of(next, at);
                planted!(end.is_some_and(|end| end <= group.agreed.tiered.up_to), RecycledBeforeStored => true)
            };
            if !state.groups.iter().enumerate().all(has_all) {
                break;
            }
            tier.through = next;
        }
        tier.waiting_us.retain(|segment, _| *segment > tier.through);
        state.ends.bounds.retain(|_, (before, _)| before.0 > tier.through.0 + 1);
        state.ends.segments = state.ends.segments.split_off(&SegmentNo(tier.through.0 + 1));
    }

    /// Starts uploading a group's rows of a segment that follow `after`. `repaired` replaces a corrupt row with frames
    /// from another replica.
    fn store(
        &mut self,
        (at, segment): (usize, SegmentNo),
        after: Option<Key>,
        lent: Option<(Key, Lent)>,
        effects: &mut Effects,
    ) {
        let group = &mut self.state.groups[at];
        let id = group.name_chunks(NAMES).expect("only the leader uploads");
        let tables = self.tables.speaking_for(segment);
        let cut =
            Cut { group: group.id, segment, geometry: self.geometry, after, id, names_count: NAMES, tables, lent };
        self.tier.works.insert(at, Work::Storing(Storing { segment, id, after }));
        effects.push(Effect::Tier(TierJob::Store(cut)));
    }

    /// Returns the group and segment of the oldest pending upload. A segment can be freed only when all groups have
    /// uploaded it.
    fn next_to_store(&mut self) -> Option<(usize, SegmentNo)> {
        let Self { tier, state, tables, space, .. } = self;
        let mut next = None;
        for (at, group) in state.groups.iter_mut().enumerate() {
            // An applied entry of this term shows that the term is durable, so no other leader can use the same chunk
            // IDs.
            let is_sure = group.applied_term == group.replica.term();
            let Some(lead) = &mut group.lead else { continue };
            if tier.works.contains_key(&at) {
                continue;
            }
            if !is_sure {
                tier.is_untidy = true;
                continue;
            }
            lead.stored_to = lead.stored_to.max(tier.through);
            while lead.stored_to < tables.left() {
                let segment = SegmentNo(lead.stored_to.0 + 1);
                let lacks = state.ends.of(segment, at).is_none_or(|end| end > group.agreed.tiered.up_to);
                // A segment that was recycled before the tier was configured had no live records.
                if lacks && space.has(segment) {
                    next = next.filter(|(_, oldest)| *oldest <= segment).or(Some((at, segment)));
                    break;
                }
                lead.stored_to = segment;
            }
        }
        next
    }

    /// Handles the completion or failure of a tier job.
    pub(crate) fn tier_done(&mut self, now: Now, done: TierDone, effects: &mut Effects) {
        match done {
            TierDone::Stored(group, result) => self.stored(now, group, result, effects),
            TierDone::Probed(access) => return self.peers.health.record_probe(access),
            TierDone::Read(id, result) => return self.tier_read(id, result, effects),
            TierDone::Looked(result) => self.looked(now, result, effects),
            TierDone::Listed(result) => self.listed(now, result, effects),
            TierDone::Written(result) => self.catalog_written(now, result, effects),
            TierDone::Merged(result) => self.merged(now, result, effects),
            TierDone::WrittenThrough(group, id, result) => self.written_through(group, id, result.is_ok()),
        }
        self.go_on(now, effects);
    }

    /// Returns true if this node still leads a group in the given term and is not draining.
    fn leads_in(&self, at: usize, term: u64) -> bool {
        let group = &self.state.groups[at];
        group.lead.is_some() && group.replica.term() == term && !self.is_draining
    }

    /// Handles the result of an upload job.
    fn stored(&mut self, now: Now, group: GroupId, result: Result<Vec<Stored>, String>, effects: &mut Effects) {
        let at = self.state.group(group).expect("the upload belongs to a group of this shard");
        let Some(Work::Storing(storing)) = self.tier.works.remove(&at) else {
            unreachable!("an upload completed, but none was in progress")
        };
        // A job without chunks has not touched the bucket.
        if result.as_ref().map_or(true, |all| all.iter().any(|stored| stored.chunk.is_some())) {
            self.peers.health.record_upload(now.mono_us, result.is_ok());
        }
        match result {
            // A draining shard ignores the result.
            Ok(_) if self.is_draining => {}
            Ok(all) => {
                self.tier.answers.heard();
                for stored in &all {
                    self.stats.tier_lost_rows_total += u64::from(stored.lacks_damaged);
                    self.stats.tier_chunks_total += u64::from(stored.chunk.is_some());
                    self.stats.tier_bytes_total += stored.chunk.map_or(0, |chunk| chunk.bytes);
                }
                self.tier.works.insert(at, Work::Stored(storing, all.into()));
                self.tell_stored(now, at, effects);
            }
            Err(_) => {
                // Resume at the same row, or some records would be uploaded twice.
                if let (Some(lead), Some(after)) = (&mut self.state.groups[at].lead, storing.after) {
                    lead.stored_part = Some((storing.segment, after));
                }
                self.tier.is_untidy = true;
                self.tier.retry_at_us = Some(now.mono_us + RETRY_US);
            }
        }
    }

    /// Records a group's uploaded chunks in its log, one entry at a time, and then continues the upload.
    fn tell_stored(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let (storing, mut all, told) = match self.tier.works.remove(&at) {
            Some(Work::Stored(storing, all)) => (storing, all, None),
            Some(Work::Telling(storing, all, index)) => (storing, all, Some(index)),
            None | Some(Work::Storing(_) | Work::Mending(..) | Work::Stuck(..)) => unreachable!("the group has no uploaded chunks to record"),
        };
        let (Storing { segment, id, .. }, stored) = (storing, all[0]);
        if !self.leads_in(at, id.term) {
            // The current leader uploads the data again. These objects are orphans.
            if Mutation::ZombieChunkCounted.is_on() && told.is_none() {
                self.state.groups[at].change_chunks(stored.chunk, 0, &[]);
            }
            self.tier.is_untidy = true;
            return;
        }
        let group = &self.state.groups[at];
        let is_all = stored.next.is_none() && stored.damaged.is_none();
        let up_to = self.state.ends.whole(segment, at).filter(|_| is_all);
        let up_to = up_to.map_or(group.agreed.tiered.up_to, |end| end.max(group.agreed.tiered.up_to));
        let is_news = stored.chunk.is_some() || up_to > group.agreed.tiered.up_to;
        match told {
            Some(index) if group.applied_index < index => {
                self.tier.works.insert(at, Work::Telling(storing, all, index));
            }
            None if is_news => {
                if !self.make_room(now, CONTROL_BYTES_MAX, effects) {
                    self.tier.works.insert(at, Work::Stored(storing, all));
                    return;
                }
                let index = self.state.groups[at].next_index();
                self.stage_control(at, ControlOp::ChangeChunks { put: stored.chunk, up_to, gone: Vec::new() }, None);
                self.tier.works.insert(at, Work::Telling(storing, all, index));
                self.flush(now, effects);
            }
            Some(_) | None if all.len() > 1 => {
                all.pop_front();
                self.tier.works.insert(at, Work::Stored(storing, all));
                self.tell_stored(now, at, effects);
            }
            Some(_) | None => {
                if let Some(row) = stored.damaged {
                    self.tier.works.insert(at, Work::Mending(storing, stored.next));
                    return self.borrow_row(row, Mender::Tier, effects);
                }
                if let Some(key) = stored.next {
                    return self.store((at, segment), Some(key), None, effects);
                }
                self.state.groups[at].lead().stored_to = segment;
                self.tier.is_untidy = true;
            }
        }
    }

    /// Receives a corrupt row's frames from another replica. `frames` is empty if all replicas confirmed that they lack
    /// them, and `None` if one may have them.
    pub(crate) fn lend_to_tier(&mut self, row: &Row, frames: Option<Vec<(FrameHeader, Bytes)>>, effects: &mut Effects) {
        let at = self.state.group(row.key.group).expect("the fetch belongs to a group of this shard");
        let Some(Work::Mending(storing, after)) = self.tier.works.remove(&at) else { unreachable!("the upload is not waiting for a row") };
        let Storing { segment, id, .. } = storing;
        if !self.leads_in(at, id.term) {
            self.tier.is_untidy = true;
            return;
        }
        let is_lost = frames.as_ref().is_some_and(Vec::is_empty);
        let Some(frames) = frames.filter(|_| !is_lost) else {
            self.tier.works.insert(at, Work::Stuck(storing, after, is_lost.then_some(row.key)));
            return;
        };
        self.stats.mended_rows_total += 1;
        let frames = frames.iter().map(|(header, payload)| {
            let frame = [&header.encode()[..], payload].concat();
            (row_of(header), frame.into())
        });
        self.store((at, segment), after, Some((row.key, Arc::new(frames.collect()))), effects);
    }

    /// Retries blocked uploads. When space is low, an upload continues without the row that is lost on all replicas.
    fn unstick(&mut self, now: Now, effects: &mut Effects) {
        if !self.tier.works.values().any(|work| matches!(work, Work::Stuck(..))) {
            self.tier.unstick_us = None;
            return;
        }
        let is_due = now.mono_us >= *self.tier.unstick_us.get_or_insert(now.mono_us + UNSTICK_US);
        let is_short = self.must_hurry();
        let has_turn = |work: &Work| matches!(work, Work::Stuck(.., lost) if is_due || (is_short && lost.is_some()));
        if is_due {
            self.tier.unstick_us = None;
        }
        let turns: Vec<_> = self.tier.works.extract_if(.., |_, work| has_turn(work)).collect();
        for (at, work) in turns {
            let Work::Stuck(Storing { segment, id, .. }, after, lost) = work else { unreachable!("only blocked uploads were selected") };
            if self.leads_in(at, id.term) {
                let without = lost.filter(|_| is_short).map(|lost| (lost, Lent::default()));
                self.store((at, segment), after, without, effects);
            } else {
                self.tier.is_untidy = true;
            }
        }
    }

    /// Evicts the oldest uploaded segments when space is low.
    fn let_go_of_tiered(&mut self) {
        let segment_bytes = self.geometry.segment_bytes;
        let wanted = full_bytes(segment_bytes) + (KEPT_FREE * segment_bytes).max(self.half_bytes() / KEPT_FREE_PART);
        let coming = |shard: &Self| shard.space.frees_by_checkpoint(true) * segment_bytes;
        let room = self.space.room_bytes(self.writer.end());
        if room + coming(self) >= wanted || self.tier.let_go_to >= self.tier.through {
            return;
        }
        // Evict enough to justify a checkpoint.
        while room + coming(self) < wanted + self.config.checkpoint_log_bytes {
            let Some(next) = self.space.next_in_use(self.tier.let_go_to).filter(|next| *next <= self.tier.through)
            else {
                break;
            };
            if !self.space.let_go(next) {
                break;
            }
            self.tier.let_go_to = next;
        }
    }

    /// Returns the bytes of indexed segments that are not completely in the tier.
    pub(crate) fn tier_waiting_bytes(&self) -> u64 {
        let segments = self.tables.left().0.saturating_sub(self.tier.through.0);
        if self.config.has_tier { segments * self.geometry.segment_bytes } else { 0 }
    }
}

/// The marker for an unknown entry index. See [`SegmentEnds`].
pub(crate) const UNKNOWN: u64 = u64::MAX;
/// The number of segments kept free beyond the "log full" threshold, because freeing more takes a checkpoint.
const KEPT_FREE: u64 = 5;
/// Half of the log's capacity divided by this is kept free, if that is more.
const KEPT_FREE_PART: u64 = 4;
/// The number of groups that upload concurrently. Object storage has high latency and high parallelism.
const WORKS_MAX: usize = 4;
/// The number of chunks that one job may upload concurrently. With one at a time, a busy stream would outpace its
/// uploads.
const NAMES: u32 = 16;
/// The interval at which a blocked upload checks whether its corrupt row has become available.
const UNSTICK_US: u64 = 10_000_000;
/// More segments than this waiting for the tier, including the current one, are a backlog.
const LEFT_EARLY_MAX: u64 = 3;
/// The factor by which the flush interval grows with each flush during a backlog.
const BACKLOG_BACKOFF: u64 = 16;
/// The delay after a failed upload.
const RETRY_US: u64 = 1_000_000;
