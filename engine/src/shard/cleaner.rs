//! The cleaner: what is live in segments that hold little else is written again, so that their space comes free.
//!
//! A sweep counts what is live in each segment. The next one hands over the rows of those that hold little; their frames are
//! read, proved, and put behind the log's end as *moved frames*. These change nothing: no entry covers them and no replay applies
//! them. Only the table of the segment that they were moved to names them, by rows that are newer than those of before, and only the
//! sweep behind that finds the old segment empty. So a crash at any time costs no more than the work.
//!
//! ```text
//! sweep counts -> victims -> sweep gathers rows -> todo -> piece of the log -> moved frames in the open extent -> sealed
//!              -> rows in the table of that segment -> sweep counts: the victim is empty -> checkpoint -> free
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::{Key, Place, Row};

use crate::event::{Effect, Effects, LogReadId, Now, ReadFailure};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::read::whole::frames_of;
use crate::shard::Shard;
use crate::shard::append::Purpose;
use crate::shard::borrow::Mender;
use crate::shard::read::Waiting;
use crate::shard::work::{COPIED_BYTES, LEFT, STAGED};
use crate::stream::index::IndexEntry;

/// What is live in a segment, as a sweep counted it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Live {
    pub(crate) rows_count: u64,
    /// Of frames.
    pub(crate) bytes: u64,
    /// Some of it must not be moved yet.
    pub(crate) is_held: bool,
}

/// How much room the log has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// Half of it or more.
    Plenty,
    Some,
    /// Appends will soon be refused.
    Tight,
}

/// Live rows that are to be moved, gathered by a sweep: a portion at a time, in the order of their keys.
#[derive(Debug, Clone, Default)]
pub(crate) struct Gathering {
    /// What they are gathered of.
    victims: BTreeSet<SegmentNo>,
    /// Those up to here came in earlier portions.
    after: Option<Key>,
    rows: Vec<Row>,
    portion_rows: usize,
    /// There are more than go into this portion.
    has_more: bool,
}

impl Gathering {
    /// A sweep has come by a live row.
    pub(crate) fn pass(&mut self, row: &Row) {
        if !self.victims.contains(&SegmentNo(row.place.file.0)) || self.after.is_some_and(|after| row.key <= after) {
            return;
        }
        if self.rows.len() < self.portion_rows {
            self.rows.push(*row);
        } else {
            self.has_more = true;
        }
    }

    pub(crate) fn has_victims(&self) -> bool {
        !self.victims.is_empty()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

/// What is being moved, and what was.
#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    /// What the next sweep gathers.
    wanted: Gathering,
    /// Rows whose frames are moved, those that lie first last.
    todo: Vec<Row>,
    /// Where the piece of the log that is here begins, and its bytes.
    piece: Option<(Lsn, Bytes)>,
    is_reading: bool,
    /// Nothing is read before this time, after a failure.
    retry_at_us: Option<u64>,
    /// Rows of moved frames in the open extent, whose places count from its beginning.
    open: Vec<Row>,
    /// Where those were before.
    open_sources: BTreeSet<SegmentNo>,
    /// By segment whose table is not in force: the rows of what was moved to it.
    moved: BTreeMap<SegmentNo, Moved>,
    moved_count: usize,
    /// Bytes that may be moved, and when they were counted. Below 0 after a long row.
    credit: (i64, u64),
    /// When an extent was sealed last, and when one with moved frames.
    sealed_us: u64,
    moved_us: u64,
    /// Segments with rows that cannot be moved: they stay as they are.
    stuck: BTreeSet<SegmentNo>,
    /// The same until the next sweep: see [`Live::is_held`].
    held: BTreeSet<SegmentNo>,
    /// Segments with damage: what is in them is moved, whatever room there is. What is damaged comes from another replica.
    damaged: BTreeSet<SegmentNo>,
    /// The same, but they have no table yet.
    suspects: BTreeSet<SegmentNo>,
    /// The frames of a row that have come from there.
    lent: Option<(Row, Vec<(FrameHeader, Bytes)>)>,
}

/// What was moved to one segment.
#[derive(Debug)]
struct Moved {
    rows: Vec<Row>,
    /// Where it was before.
    sources: BTreeSet<SegmentNo>,
    /// Held in the segment, so that it stays until its table is in force.
    held: Lsn,
}

impl Cleaner {
    /// What is wanted of the next sweep. Nothing is while there is something to do.
    pub(crate) fn wanted(&self) -> Option<&Gathering> {
        Some(&self.wanted).filter(|wanted| !wanted.victims.is_empty() && self.todo.is_empty())
    }

    /// A segment does not give back what was written to it, and another replica may. Those up to `left` have tables.
    pub(crate) fn suspect(&mut self, segment: SegmentNo, left: SegmentNo) {
        let of = if segment <= left { &mut self.damaged } else { &mut self.suspects };
        of.insert(segment);
    }

    /// Whether a sweep is wanted, since something is damaged that can be moved.
    pub(crate) fn has_damage(&self) -> bool {
        self.todo.is_empty() && self.damaged.iter().any(|segment| self.wants_mending(*segment))
    }

    /// Whether a segment is damaged, and was not moved yet as far as it can be. That shows in tables only later.
    fn wants_mending(&self, segment: SegmentNo) -> bool {
        self.damaged.contains(&segment) && self.may_move(segment)
    }

    /// Not what was moved already: it would be moved once more.
    fn may_move(&self, segment: SegmentNo) -> bool {
        !self.stuck.contains(&segment) && !self.held.contains(&segment) && !self.was_moved(segment)
    }

    /// Whether something was moved out of a segment, which tables do not show yet.
    fn was_moved(&self, segment: SegmentNo) -> bool {
        let mut sources = self.moved.values().map(|moved| &moved.sources).chain([&self.open_sources]);
        sources.any(|sources| sources.contains(&segment))
    }

    /// Another replica has answered for the row that is moved next: with nothing where it has none of it.
    pub(crate) fn lend(&mut self, row: Row, frames: Vec<(FrameHeader, Bytes)>) {
        self.is_reading = false;
        self.lent = Some((row, frames));
    }

    /// Chooses by what is live in each segment that has a table, and by the room that the log has. Rows of what was moved are to be no
    /// more than `rows_max`, if that is possible.
    pub(crate) fn choose(&mut self, live: &BTreeMap<SegmentNo, Live>, segment_bytes: u64, room: Room, rows_max: usize) {
        self.wanted = Gathering { portion_rows: rows_max.min(TODO_MAX), ..Gathering::default() };
        if !self.todo.is_empty() || self.moved_count >= rows_max {
            return;
        }
        let held: Vec<_> = live.iter().filter(|(_, live)| live.rows_count > 0).collect();
        let (live_bytes, all_bytes) =
            (held.iter().map(|(_, l)| l.bytes).sum::<u64>(), held.len() as u64 * segment_bytes);
        // A log that is mostly live, or has room in plenty, is left alone, but for what costs next to nothing: what is moved lies
        // among what is appended meanwhile, and would be moved again as soon as that is dead.
        let part_max = match room {
            Room::Tight if live_bytes < all_bytes / PART * ENOUGH_LIVE => TIGHT_LIVE_MAX,
            Room::Some if live_bytes < all_bytes / PART * ENOUGH_LIVE => LIVE_MAX,
            Room::Tight | Room::Some | Room::Plenty => ALWAYS_LIVE_MAX,
        };
        self.held = live.iter().filter(|(_, live)| live.is_held).map(|(segment, _)| *segment).collect();
        self.stuck.retain(|segment| live.contains_key(segment));
        self.damaged.retain(|segment| live.get(segment).is_some_and(|live| live.rows_count > 0));
        let is_damaged = |segment: &SegmentNo| self.wants_mending(*segment);
        let is_sparse = |live: &Live| live.bytes < segment_bytes / PART * part_max;
        let mut sparse: Vec<_> =
            held.into_iter().filter(|(s, l)| (is_sparse(l) || is_damaged(s)) && self.may_move(**s)).collect();
        sparse.sort_unstable_by_key(|(segment, live)| (!is_damaged(segment), live.bytes, **segment));
        let (mut rows_count, mut gained, mut victims) = (0, 0, BTreeSet::new());
        for (segment, live) in sparse {
            rows_count += live.rows_count;
            // With less than two a full log would gain nothing.
            let rows_max = if victims.len() < 2 {
                rows_max.saturating_mul(PAIR_PARTS).max(PAIR_ROWS_MIN)
            } else {
                rows_max.min(TODO_MAX)
            };
            if rows_count > rows_max as u64 && !victims.is_empty() {
                break;
            }
            gained += segment_bytes - live.bytes;
            victims.insert(*segment);
        }
        // In a log that is full, the segment that they are moved to may have to be left before it is: still one is gained.
        let mends = victims.iter().any(|segment| self.damaged.contains(segment));
        if mends || gained >= if room == Room::Tight { segment_bytes } else { segment_bytes / 2 } {
            self.wanted.victims = victims;
        }
    }

    /// Takes a portion of rows. If there are more, the next sweep gathers them.
    pub(crate) fn take(&mut self, portion: Gathering) {
        assert!(self.todo.is_empty(), "rows are gathered for a cleaner that has none");
        let Gathering { victims, mut rows, portion_rows, has_more, .. } = portion;
        self.wanted = match rows.last() {
            Some(last) if has_more => {
                Gathering { victims, after: Some(last.key), portion_rows, ..Gathering::default() }
            }
            Some(_) | None => Gathering::default(),
        };
        rows.sort_unstable_by_key(|row| std::cmp::Reverse(row.place));
        self.todo = rows;
    }

    /// Nothing more of this stream is moved of what was gathered.
    pub(crate) fn forget(&mut self, (group, stream): (GroupId, StreamId)) {
        self.todo.retain(|row| !row.key.is_of(group, stream));
    }

    /// Rows of what was moved to a segment.
    pub(crate) fn moved_to(&self, segment: SegmentNo) -> &[Row] {
        self.moved.get(&segment).map_or(&[], |moved| &moved.rows)
    }

    /// The table of a segment is in force. Returns what was held in it, if anything was moved to it.
    pub(crate) fn let_go(&mut self, segment: SegmentNo) -> Option<Lsn> {
        self.damaged.extend(self.suspects.take(&segment));
        let moved = self.moved.remove(&segment)?;
        self.moved_count -= moved.rows.len();
        Some(moved.held)
    }

    /// Memory of all rows.
    pub(crate) fn memory_bytes(&self) -> usize {
        (self.todo.capacity() + self.moved_count) * size_of::<Row>()
    }

    fn earn(&mut self, now: Now, bytes_per_s: u64) {
        let earned = now.mono_us.saturating_sub(self.credit.1).min(1_000_000) * bytes_per_s / 1_000_000;
        self.credit = ((self.credit.0 + earned.cast_signed()).min(CREDIT_BYTES_MAX), now.mono_us);
    }

    /// Whether it has something to do, and nothing to wait for.
    fn is_ready(&self, now: Now) -> bool {
        !self.todo.is_empty() && !self.is_reading && self.retry_at_us.is_none_or(|at| at <= now.mono_us)
    }

    /// What it is at, in words for the simulator.
    pub(crate) fn doing(&self) -> String {
        let Self { wanted, todo, is_reading, retry_at_us, moved, credit, stuck, .. } = self;
        let moved: Vec<_> = moved.iter().map(|(segment, moved)| (segment.0, moved.rows.len())).collect();
        format!(
            "cleaning {wanted:?}, {} rows of {} B to move, reading {is_reading}, again at {retry_at_us:?}, moved {moved:?}, credit \
             {credit:?}, stuck {stuck:?}",
            todo.len(),
            todo.iter().map(|row| u64::from(row.frames_bytes)).sum::<u64>()
        )
    }

    /// Proves what holds between two steps.
    pub(crate) fn check(&self, has: impl Fn(SegmentNo) -> bool) {
        assert_eq!(self.moved_count, self.moved.values().map(|moved| moved.rows.len()).sum::<usize>());
        for (segment, moved) in &self.moved {
            assert!(has(*segment), "segment {} is gone before its table names what was moved to it", segment.0);
            assert!(
                moved.rows.iter().all(|row| row.place.file.0 == segment.0),
                "a row is of the segment it is kept for"
            );
        }
        assert!(self.todo.is_sorted_by_key(|row| std::cmp::Reverse(row.place)));
    }
}

impl Shard {
    /// Puts moved frames into the open extent, as many as may go with it. When something else is in it, it goes anyway.
    pub(crate) fn move_frames(&mut self, now: Now, effects: &mut Effects) {
        if !self.cleaner.is_ready(now) || self.is_draining {
            return;
        }
        self.cleaner.retry_at_us = None;
        self.cleaner.earn(now, self.bytes_to_move_per_s());
        if self.tables_wait_for_others() {
            // What is moved would take room and make none.
            self.cleaner.retry_at_us = Some(now.mono_us + PAUSE_US);
            return;
        }
        let (mut left_bytes, mut left_looks) = (PORTION_BYTES, LOOKS_MAX);
        while let Some(row) = self.cleaner.todo.last().copied() {
            if self.cleaner.credit.0 < CREDIT_BYTES_MIN || left_bytes == 0 || left_looks == 0 {
                return;
            }
            self.work.add(LEFT);
            left_looks = left_looks.saturating_sub(1);
            let lent = self.cleaner.lent.as_ref().filter(|(of, _)| *of == row).map(|(_, frames)| frames);
            let bytes = lent.map_or(row.frames_bytes as usize, |frames| {
                frames.iter().map(|(_, payload)| FRAME_HEADER_BYTES + payload.len()).sum()
            });
            let room = self.space.room_bytes(self.writer.end());
            if !self.is_there(&row) {
                self.cleaner.todo.pop();
                continue;
            }
            if bytes > self.writer.frames_bytes_max() || row.span_bytes > SPAN_BYTES_MAX {
                self.give_up(&row);
                continue;
            }
            if !self.writer.has_room_for(bytes) || !self.has_space(room.saturating_sub(bytes as u64), Purpose::Moving) {
                return;
            }
            if let Some((_, frames)) = self.cleaner.lent.take_if(|(of, _)| *of == row) {
                if frames.is_empty() {
                    self.give_up(&row);
                } else {
                    self.cleaner.todo.pop();
                    self.stats.mended_rows_total += 1;
                    left_bytes = left_bytes.saturating_sub(bytes);
                    self.move_row(row, &frames);
                }
                continue;
            }
            let Some((base, piece)) =
                self.cleaner.piece.clone().filter(|(base, piece)| holds(*base, piece, &row, self.geometry))
            else {
                return self.read_to_move(&row, effects);
            };
            match frames_of(&row, (base, piece), self.geometry, &mut left_looks) {
                Some(frames) => {
                    self.cleaner.todo.pop();
                    left_bytes = left_bytes.saturating_sub(bytes);
                    self.move_row(row, &frames);
                }
                // The segment was used again meanwhile, or is damaged.
                None => return self.borrow_to_move(row, effects),
            }
        }
        self.cleaner.todo = Vec::new();
        self.cleaner.piece = None;
    }

    /// Whether a segment that was left has an entry which is durable here and not decided: neither it nor any behind it gets a table until then.
    fn tables_wait_for_others(&self) -> bool {
        self.geometry.segment(self.applied_to()) < self.geometry.segment(self.applied_end)
    }

    /// Twice as much whenever half of the room is gone: who has room in plenty must not see in his appends that any is made.
    fn bytes_to_move_per_s(&self) -> u64 {
        if self.is_tight() {
            return TIGHT_BYTES_PER_S;
        }
        let room_mib = (self.space.room_bytes(self.writer.end()) >> 20).max(1);
        (BYTES_PER_S * (self.half_bytes() >> 20) / room_mib).clamp(BYTES_PER_S, TIGHT_BYTES_PER_S)
    }

    /// Half of what the log may have.
    pub(crate) const fn half_bytes(&self) -> u64 {
        self.config.segments_max * self.geometry.segment_bytes / 2
    }

    /// Chooses what is moved next, by what a sweep has found to be live.
    pub(crate) fn choose_to_move(&mut self, live: &BTreeMap<SegmentNo, Live>) {
        if self.config.has_tier {
            // What is in the tier is let go of instead. What is not must stay where its entries were written: so it is known when it is.
            self.cleaner.damaged.clear();
            return;
        }
        let segment_bytes = self.geometry.segment_bytes;
        let has_plenty = self.space.room_bytes(self.writer.end()) >= self.half_bytes();
        let room = match self.is_tight() {
            true => Room::Tight,
            false if has_plenty => Room::Plenty,
            false => Room::Some,
        };
        let rows_max = (self.config.index_bytes_max / MOVED_PART / size_of::<Row>()).max(MOVED_MIN);
        self.cleaner.choose(live, segment_bytes, room, rows_max);
    }

    /// When to leave the segment that frames were moved to, though there be room in it: what they came from stays in use until it
    /// has its table. So it would for ever in a full log, since nothing is appended that would fill the segment, and for long in one
    /// that few write to. The rest of the segment is lost until it is cleaned itself, so several have to come free for it.
    fn leaves_segment_us(&self) -> Option<u64> {
        let moved = self.cleaner.moved.get(&self.space.current()?)?;
        if !self.cleaner.todo.is_empty() || self.cleaner.wanted.after.is_some() || !self.space.has_ready() {
            return None;
        }
        if self.tables_wait_for_others() {
            return None;
        }
        let room = self.space.room_bytes(self.writer.end());
        if !self.has_space(room, Purpose::Data) {
            return Some(self.next_turn_us());
        }
        let emptied = moved.sources.difference(&self.cleaner.stuck).count();
        let mends = !moved.sources.is_disjoint(&self.cleaner.damaged);
        let can_spare = self.has_space(room.saturating_sub(self.geometry.segment_bytes), Purpose::Data);
        ((emptied >= SOURCES_MIN || mends) && can_spare).then_some(self.cleaner.moved_us + LEAVE_US)
    }

    /// Whether nothing can be moved for want of log, or what was moved cannot come to count, and nothing else makes room. What is kept for
    /// moving is enough for one process. But what a crash interrupts is dead weight, and several in a row use all of it up.
    pub(crate) fn is_stuck(&self) -> bool {
        if self.cleaner.todo.is_empty() && self.cleaner.moved.is_empty() {
            return false;
        }
        let room = self.space.room_bytes(self.writer.end());
        let lacks_room = match self.cleaner.todo.last() {
            Some(row) => !self.has_space(room.saturating_sub(row.frames_bytes.into()), Purpose::Moving),
            None => !self.space.has_ready() && !self.has_space(room, Purpose::Data),
        };
        lacks_room && !self.is_being_emptied()
    }

    /// Whether the records of a row are still there.
    fn is_there(&self, row: &Row) -> bool {
        let whose = (row.key.group, row.key.stream);
        let stream = self.state.group(whose.0).and_then(|at| self.state.groups[at].agreed.catalog.get(whose.1));
        let floor = stream.map(|stream| self.trimmed.floor(whose, stream.trim_point));
        self.space.has(SegmentNo(row.place.file.0)) && floor.is_some_and(|floor| row.end_seq_num > floor)
    }

    /// The next row cannot be moved: what its segment holds stays where it is.
    fn give_up(&mut self, row: &Row) {
        self.cleaner.todo.pop();
        self.cleaner.stuck.insert(SegmentNo(row.place.file.0));
        self.stats.unmovable_rows_total += 1;
    }

    fn move_row(&mut self, row: Row, frames: &[(FrameHeader, Bytes)]) {
        let mut start = None;
        let mut end = 0;
        for (header, payload) in frames {
            let put = self.writer.open().put_bytes(FrameHeader { kind: FrameKind::Moved, ..*header }, payload);
            start.get_or_insert(put.offset);
            end = put.offset + u32::try_from(put.header.frame_bytes()).expect("an extent is a few MiB");
        }
        let start = start.expect("a row has a frame");
        let bytes = end - start;
        self.work.add(frames.len() as u64 * STAGED + bytes as u64 / COPIED_BYTES as u64);
        self.cleaner.credit.0 -= i64::from(bytes);
        self.stats.moved_bytes_total += u64::from(bytes);
        let place = Place { offset: u64::from(start), ..row.place };
        let frames_count = u32::try_from(frames.len()).expect("an extent has few frames");
        self.cleaner.open.push(Row { place, span_bytes: bytes, frames_bytes: bytes, frames_count, ..row });
        self.cleaner.open_sources.insert(SegmentNo(row.place.file.0));
    }

    /// The open extent goes to `lsn`: so it is known where the moved frames in it are.
    pub(crate) fn place_moved(&mut self, now: Now, lsn: Lsn) {
        self.cleaner.sealed_us = now.mono_us;
        if self.cleaner.open.is_empty() {
            return;
        }
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        let file = table::FileId(segment.0);
        let rows = std::mem::take(&mut self.cleaner.open).into_iter();
        let rows = rows.map(|row| Row { place: Place { file, offset: offset + row.place.offset }, ..row });
        let Self { cleaner, space, tables, .. } = self;
        let moved = cleaner.moved.entry(segment).or_insert_with(|| {
            space.retain(lsn);
            tables.expect_rows(segment);
            Moved { rows: Vec::new(), sources: BTreeSet::new(), held: lsn }
        });
        moved.sources.append(&mut cleaner.open_sources);
        cleaner.moved_us = now.mono_us;
        let before = moved.rows.len();
        moved.rows.extend(rows);
        cleaner.moved_count += moved.rows.len() - before;
    }

    /// A search for what a stream has in segments that have left memory now begins in those that frames were moved to, too.
    pub(crate) fn widen_cold(&mut self, (group, stream): (GroupId, StreamId), segment: SegmentNo) {
        let Some(at) = self.state.group(group) else { return };
        if let Some(stream) = self.state.groups[at].agreed.catalog.get_mut(stream) {
            stream.index.widen_cold(segment);
        }
    }

    /// The next row is damaged here: another replica may have it.
    fn borrow_to_move(&mut self, row: Row, effects: &mut Effects) {
        self.cleaner.is_reading = true;
        self.cleaner.piece = None;
        self.borrow_row(row, Mender::Cleaner, effects);
    }

    fn read_to_move(&mut self, row: &Row, effects: &mut Effects) {
        let first = IndexEntry::of_row(row, self.geometry).lsn;
        let segment = self.geometry.segment(first);
        let base = Lsn(first.0 - first.0 % BLOCK_BYTES as u64);
        // Rows that lie close behind come with it.
        let wanted = (first.0 - base.0 + u64::from(row.span_bytes)).max(PIECE_BYTES);
        let len = wanted.next_multiple_of(BLOCK_BYTES as u64).min(self.geometry.end(segment).0 - base.0);
        self.last_read += 1;
        let id = LogReadId(self.last_read);
        self.reads.insert(id, Waiting::Mover(base));
        self.cleaner.is_reading = true;
        self.stats.log_reads_total += 1;
        let (offset, len) = (self.geometry.offset(base), u32::try_from(len).expect("a piece is a few MiB"));
        effects.push(Effect::ReadLog { id, segment, offset, len });
    }

    /// A piece of the log that frames are moved out of has come.
    pub(crate) fn piece_to_move(
        &mut self,
        now: Now,
        base: Lsn,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        self.cleaner.is_reading = false;
        match result {
            Ok(bytes) => self.cleaner.piece = Some((base, bytes)),
            Err(ReadFailure::NotNow(_)) => self.cleaner.retry_at_us = Some(now.mono_us + RETRY_US),
            Err(ReadFailure::Device(_)) => {
                if let Some(row) = self.cleaner.todo.last().copied() {
                    self.borrow_to_move(row, effects);
                }
            }
        }
    }

    /// Sends an extent of moved frames on its way when nothing else has come for a while.
    pub(crate) fn move_alone(&mut self, now: Now, effects: &mut Effects) {
        if self.next_move_us(now).is_none_or(|at| at > now.mono_us) {
            return;
        }
        self.move_frames(now, effects);
        let is_due = self.leaves_segment_us().is_some_and(|at| at <= now.mono_us) && self.writer.may_seal();
        if is_due && self.writer.leave(&mut self.space) {
            self.seal(now, effects);
        }
    }

    /// When an extent of moved frames is due, if nothing else goes before.
    pub(crate) fn next_move_us(&self, now: Now) -> Option<u64> {
        if self.is_draining {
            return None;
        }
        if let Some(retry_at_us) = self.cleaner.retry_at_us.filter(|_| !self.cleaner.todo.is_empty()) {
            return Some(retry_at_us);
        }
        if !self.writer.may_seal() {
            // Whatever is on its way has us asked again.
            return None;
        }
        let moves_us = self.cleaner.is_ready(now).then(|| self.next_turn_us());
        moves_us.into_iter().chain(self.leaves_segment_us()).min()
    }

    /// When nothing else has been written for long enough.
    fn next_turn_us(&self) -> u64 {
        let pause_us = if self.is_tight() { TIGHT_PAUSE_US } else { PAUSE_US };
        (self.cleaner.sealed_us + pause_us).max(self.cleaner.credit.1 + TIGHT_PAUSE_US)
    }
}

fn holds(base: Lsn, piece: &Bytes, row: &Row, geometry: Geometry) -> bool {
    let entry = IndexEntry::of_row(row, geometry);
    entry.lsn >= base && entry.end().0 <= base.0 + piece.len() as u64
}

/// In so many parts a segment is measured.
const PART: u64 = 16;
/// Segments with less than this live are moved when half of the log is used,
const LIVE_MAX: u64 = 8;
/// or with less than this when it is short of room,
const TIGHT_LIVE_MAX: u64 = 12;
/// as long as less than this of all of them is live;
const ENOUGH_LIVE: u64 = 10;
/// those with less than this are moved in any case.
const ALWAYS_LIVE_MAX: u64 = 2;
/// Rows that are moved in one go.
const TODO_MAX: usize = 128 << 10;
/// Two segments may have so many times the rows that are to be moved at most, and so many in any case, as a full log needs both.
const PAIR_PARTS: usize = 2;
const PAIR_ROWS_MIN: usize = 2 * TODO_MAX;
/// Part of the memory for the index that rows of moved frames may take until they are in a table; but so many may in any case.
const MOVED_PART: usize = 4;
const MOVED_MIN: usize = 256;
/// Moved with one extent; a row more than that is not begun.
const PORTION_BYTES: usize = 64 << 10;
/// Frames looked at in one go, and those of a row.
const LOOKS_MAX: u32 = 2048;
/// Bytes moved in a second while half of the log is free, and when it is short of room. A device that syncs 400 MiB/s is busy with the
/// lesser of them, read and written, for one part in a hundred of the time.
const BYTES_PER_S: u64 = 2 << 20;
const TIGHT_BYTES_PER_S: u64 = 64 << 20;
/// What may be saved up, and what is worth to be begun.
const CREDIT_BYTES_MAX: i64 = 256 << 10;
const CREDIT_BYTES_MIN: i64 = 8 << 10;
/// Longer rows stay where they are.
const SPAN_BYTES_MAX: u32 = 4 << 20;
/// Read at once.
const PIECE_BYTES: u64 = 256 << 10;
/// So long after the last extent one is written for moved frames alone: whoever appends now and then seldom meets it.
const PAUSE_US: u64 = 50_000;
const TIGHT_PAUSE_US: u64 = 2_000;
/// A segment is left early when so many come free by it,
const SOURCES_MIN: usize = 3;
/// and nothing was moved to it for so long.
const LEAVE_US: u64 = 5_000_000;
/// Pause after a failed read.
const RETRY_US: u64 = 1_000_000;

#[cfg(test)]
#[path = "cleaner_tests.rs"]
mod tests;
