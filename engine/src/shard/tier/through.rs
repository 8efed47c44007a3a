//! What is written through: whoever asks hears of it when the tier has it, too. So nothing that was acknowledged is lost, though all disks be. That is
//! so of the claims of names (`model::claim`), and of streams that had the class Standard or Express before it had a shard: they stay where they are.
//!
//! ```text
//! applied, as anywhere -> its frame and its answer gather -> one object for many of them -> it is there -> answers, in order
//!   -> the tier has all of their segment -> the object is deleted
//! ```
//! No record goes there before all that came before it in its stream: a restore ends a stream at the first gap. So there is one
//! object under way, and the first append to a stream that was there when this node began to lead waits until the tier has the log of that time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use model::config::{BasinConfig, MeteredClass, ResolvedStreamConfig};
use model::mutation::planted;
use model::{BasinId, BasinInfo, BasinName, GroupId, StreamId, Unavailable};
use smallvec::SmallVec;
use table::Row;
use tiering::ChunkId;

use crate::event::{Effect, Effects, Note, Now, Reply, ReplyTo, Target, TierJob, WriteThrough};
use crate::format::catalog;
use crate::format::checkpoint::{PieceKind, Pieces};
use crate::format::codec::Writer;
use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::read::cut::row_of;
use crate::shard::append::Place;
use crate::shard::fate::unheard;
use crate::shard::group::Group;
use crate::shard::state::State;
use crate::shard::{Shard, ShardConfig};
use crate::stream::op::{BatchOp, ControlOp, basins_payload};
use crate::stream::row::put_row_to_copy;

/// What waits for the tier, by the position of the group and the class.
#[derive(Debug, Default)]
pub(crate) struct Through {
    flows: BTreeMap<Flowing, Flow>,
    /// Bytes of all frames that are here.
    bytes: usize,
    /// Somebody waited in vain, and nothing has come there since.
    is_away: bool,
}

pub(crate) type Flowing = (usize, MeteredClass);

/// When whoever asked for something hears of it, once it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hears {
    Now,
    /// When the tier has it.
    Later(Flowing),
    /// That another node leads by now, and tells the tier: it does not know who waits here.
    Never,
}

#[derive(Debug, Default)]
struct Flow {
    gathered: Gathered,
    /// The tier must have all up to this entry first.
    needs: u64,
    /// The next object is made no earlier.
    next_us: u64,
    under_way: Option<UnderWay>,
    /// Objects that are there until the tier has all up to these entries anyway.
    there: VecDeque<(u64, ChunkId)>,
    /// For those who wait, a segment was left with the entries up to this one.
    left_at: u64,
}

#[derive(Debug, Default)]
struct Gathered {
    frames: Vec<(Row, Bytes)>,
    /// Bytes of them.
    bytes: usize,
    /// Streams that the tier does not know, or not as they are.
    streams: BTreeSet<StreamId>,
    answers: Answers,
}

#[derive(Debug, Default)]
struct Answers {
    list: Vec<(ReplyTo, Reply)>,
    /// Since when the first of them waits.
    since_us: u64,
}

#[derive(Debug)]
struct UnderWay {
    id: ChunkId,
    /// Bytes of its frames.
    bytes: usize,
    /// The last entry that had been applied.
    index: u64,
    streams: BTreeSet<StreamId>,
    answers: Answers,
    is_there: bool,
}

/// What the leader of a group knows of its streams of these classes.
#[derive(Debug)]
pub(crate) struct Seen {
    /// What was there when it began to lead ends with this entry.
    from: u64,
    /// Streams that it has told the tier of, each with its class and the entry up to which the tier must have all of it first.
    streams: BTreeMap<StreamId, (MeteredClass, u64)>,
    basins: BTreeMap<BasinId, BasinName>,
}

impl Seen {
    pub(crate) const fn new(applied_index: u64) -> Self {
        Self { from: applied_index, streams: BTreeMap::new(), basins: BTreeMap::new() }
    }

    /// The last entry of whoever led before.
    pub(super) const fn from(&self) -> u64 {
        self.from
    }
}

impl Answers {
    fn take_late(&mut self, before_us: u64) -> Vec<(ReplyTo, Reply)> {
        if self.since_us <= before_us { std::mem::take(&mut self.list) } else { Vec::new() }
    }
}

impl Gathered {
    fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.streams.is_empty() && self.answers.list.is_empty()
    }
}

impl Flow {
    /// All that wait, the first ones first.
    fn answers(&self) -> impl Iterator<Item = &Answers> {
        let under_way = self.under_way.iter().map(|under_way| &under_way.answers);
        under_way.chain([&self.gathered.answers]).filter(|answers| !answers.list.is_empty())
    }

    /// What has gathered comes with its segment, the last entry of which is this one.
    fn leave_frames(&mut self, index: u64) -> usize {
        self.gathered.frames = Vec::new();
        self.needs = index;
        std::mem::take(&mut self.gathered.bytes)
    }

    /// Whether the next object can be made, but for the time.
    fn is_ready(&self, up_to: u64) -> bool {
        !self.gathered.is_empty() && self.under_way.is_none() && self.needs <= up_to
    }
}

impl Through {
    /// Nobody waits.
    pub(crate) fn is_quiet(&self) -> bool {
        self.flows.values().all(|flow| flow.answers().next().is_none())
    }

    /// Bytes of frames that wait here.
    #[cfg(test)]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Something was stored: the tier is there.
    pub(super) const fn heard(&mut self) {
        self.is_away = false;
    }

    /// When [`Shard::write_through`] has something to do.
    pub(super) fn next_us(&self, state: &State, is_draining: bool) -> Option<u64> {
        let next = self.flows.iter().flat_map(|((at, _), flow)| {
            let late_us = flow.answers().next().map(|first| first.since_us + wait_us(is_draining));
            [flow.is_ready(state.groups[*at].agreed.tiered.up_to).then_some(flow.next_us), late_us]
        });
        next.flatten().min()
    }

    /// Groups that make objects of a class just now.
    fn busy_count(&self, now: Now, class: MeteredClass) -> u64 {
        let is_busy = |flow: &Flow| !flow.gathered.is_empty() || flow.under_way.is_some() || now.mono_us < flow.next_us;
        self.flows.iter().filter(|((_, of), flow)| *of == class && is_busy(flow)).count() as u64
    }

    /// Objects of a group that are in no list of chunks.
    pub(super) fn objects(&self, group: usize) -> impl Iterator<Item = ChunkId> {
        let flows = self.flows.iter().filter(move |((at, _), _)| *at == group);
        flows.flat_map(|(_, flow)| {
            flow.there.iter().map(|(_, id)| *id).chain(flow.under_way.iter().map(|under_way| under_way.id))
        })
    }

    /// Whether somebody waits for what is in the segment that is written.
    pub(super) fn wants_segment(&self, state: &State) -> bool {
        self.flows.iter().any(|((at, _), flow)| {
            flow.needs > state.groups[*at].agreed.tiered.up_to.max(flow.left_at) && flow.answers().next().is_some()
        })
    }

    /// A segment was left.
    pub(super) fn left_segment(&mut self, state: &State) {
        for ((at, _), flow) in &mut self.flows {
            flow.left_at = state.groups[*at].applied_index;
        }
    }
}

impl ShardConfig {
    /// The class that a stream has, or that all have who were given none.
    pub(crate) fn class_of(&self, config: &ResolvedStreamConfig) -> MeteredClass {
        let class = config.storage_class.as_deref();
        class.map_or(self.default_class, MeteredClass::named)
    }

    /// The class of a stream, if it is one that is written through.
    pub(crate) fn writes_through(&self, config: &ResolvedStreamConfig) -> Option<MeteredClass> {
        if self.class().is_some() {
            return None;
        }
        let class = if config.claimed_by().is_some() { MeteredClass::Standard } else { self.class_of(config) };
        let is_here = match class {
            MeteredClass::Native => false,
            MeteredClass::Standard => true,
            MeteredClass::Express => self.has_express,
        };
        (self.has_tier && is_here).then_some(class)
    }
}

impl Shard {
    /// A stream in this basin is written to, or created. Its group does not know the names of basins, and the tier may hear of the stream first.
    pub(crate) fn meet_basin(&mut self, place: Place, target: &Target) {
        if self.config.writes_through(self.stream(place).config()).is_some() {
            let basins = &mut self.state.groups[place.0].lead().seen.basins;
            basins.entry(target.basin_id).or_insert_with(|| target.basin.clone());
        }
    }

    /// Whether appends to a stream are turned away: others of its class wait, and the tier does not answer.
    pub(crate) fn is_through_stuck(&self, place: Place) -> bool {
        let through = &self.tier.answers;
        let waits = |class| through.flows.get(&(place.0, class)).is_some_and(|flow| flow.answers().next().is_some());
        through.is_away && self.config.writes_through(self.stream(place).config()).is_some_and(waits)
    }

    /// Whether appends to a stream are acknowledged when the tier has them. One that is gone may have been such a stream.
    pub(crate) fn is_through(&self, (at, stream): Place) -> bool {
        let stream = self.state.groups[at].agreed.catalog.get(stream);
        self.config.has_tier && stream.is_none_or(|stream| self.config.writes_through(&stream.config).is_some())
    }

    /// A batch was applied. If its stream is written through and its group led here, its frame goes to the tier.
    pub(crate) fn gather_batch(&mut self, (at, index): (usize, u64), op: &BatchOp, lsn: Lsn) -> Hears {
        if !self.config.has_tier {
            return Hears::Now;
        }
        let stream = self.state.groups[at].agreed.catalog.get(op.stream);
        let Some(class) = stream.and_then(|stream| self.config.writes_through(&stream.config)) else {
            return Hears::Now;
        };
        let is_changed = !op.commands.is_empty();
        if self.see((at, index), class, op.stream, None, is_changed).is_none() {
            return Hears::Never;
        }
        let frame = self.cache.at(lsn, usize::MAX).and_then(|cached| {
            let start = usize::try_from(lsn.0 - cached.start.0).ok()?;
            let frame = Bytes::copy_from_slice(cached.extent.get(start..start + op.frame_bytes as usize)?);
            Some((row_of(&FrameHeader::decode(&frame).ok()?), frame))
        });
        let Through { flows, bytes, .. } = &mut self.tier.answers;
        let flow = flows.entry((at, class)).or_default();
        match frame.filter(|(_, frame)| *bytes + frame.len() <= BYTES_MAX) {
            Some(frame) => {
                (flow.gathered.bytes, *bytes) = (flow.gathered.bytes + frame.1.len(), *bytes + frame.1.len());
                flow.gathered.frames.push(frame);
            }
            // It has left memory, or there is no more for it.
            None => *bytes -= flow.leave_frames(index),
        }
        Hears::Later((at, class))
    }

    /// The same of another operation: the tier hears of what it has changed.
    pub(crate) fn gather_change(&mut self, (at, index): (usize, u64), op: &ControlOp) -> Hears {
        if let ControlOp::TrimStream { id, .. } = op
            && let Some((class, _)) = self.state.groups[at].lead.as_ref().and_then(|lead| lead.seen.streams.get(id))
        {
            // Records that expire before they are uploaded leave a gap. The next note must record the trim, or a
            // restore would end the stream there.
            self.tier.answers.flows.entry((at, *class)).or_default().gathered.streams.insert(*id);
        }
        let (creates, configures) =
            (matches!(op, ControlOp::CreateStream { .. }), matches!(op, ControlOp::ConfigureStream { .. }));
        let is_told = creates || configures || matches!(op, ControlOp::DeleteStream { .. });
        let id = op.stream().filter(|_| self.config.has_tier && is_told);
        let Some(stream) = id.and_then(|id| self.state.groups[at].agreed.catalog.get(id)) else { return Hears::Now };
        if !creates && stream.config.claimed_by().is_some() {
            // One that comes back has no stream, and goes again.
            return Hears::Now;
        }
        let (id, class) = (stream.id, self.config.writes_through(&stream.config));
        let Some(lead) = &mut self.state.groups[at].lead else {
            return class.map_or(Hears::Now, |_| Hears::Never);
        };
        let seen = &mut lead.seen.streams;
        let needs = if creates {
            Some(0)
        } else if configures && seen.get(&id).map(|(was, _)| *was) != class {
            // What it got in another class went another way, and may not be there.
            seen.remove(&id);
            Some(index)
        } else {
            None
        };
        let Some(class) = class else { return Hears::Now };
        self.see((at, index), class, id, needs, true).map_or(Hears::Never, |()| Hears::Later((at, class)))
    }

    /// Notes a stream that has changed. `None` when its group is not led here.
    fn see(
        &mut self,
        (at, index): (usize, u64),
        class: MeteredClass,
        stream: StreamId,
        needs: Option<u64>,
        is_changed: bool,
    ) -> Option<()> {
        let seen = &mut self.state.groups[at].lead.as_mut()?.seen;
        if seen.streams.len() >= SEEN_MAX {
            seen.streams.clear();
            seen.from = index;
        }
        let is_new = !seen.streams.contains_key(&stream);
        let (_, needed) = seen.streams.entry(stream).or_insert((class, seen.from));
        *needed = needs.unwrap_or(*needed);
        let flow = self.tier.answers.flows.entry((at, class)).or_default();
        flow.needs = flow.needs.max(*needed);
        if is_new || is_changed {
            flow.gathered.streams.insert(stream);
        }
        Some(())
    }

    /// Answers what an entry has done that is applied, or has the answer wait for the tier.
    pub(crate) fn answer_applied(
        &mut self,
        now: Now,
        hears: Hears,
        (to, reply): (ReplyTo, Reply),
        effects: &mut Effects,
    ) {
        let flowing = match planted!(hears, AnsweredBeforeThrough => Hears::Now) {
            Hears::Now => return self.answer_done(to, reply, effects),
            Hears::Never => return self.answer_done(to, unheard(), effects),
            Hears::Later(flowing) => flowing,
        };
        let answers = &mut self.tier.answers.flows.entry(flowing).or_default().gathered.answers;
        if answers.list.is_empty() {
            answers.since_us = now.mono_us;
        }
        answers.list.push((to, reply));
    }

    /// Answers those whose records are there, and sends what has gathered.
    pub(super) fn write_through(&mut self, now: Now, effects: &mut Effects) {
        if self.tier.answers.flows.is_empty() {
            return;
        }
        let flowing: SmallVec<[Flowing; 8]> = self.tier.answers.flows.keys().copied().collect();
        for flowing in flowing {
            self.answer_through(now, flowing, effects);
            self.send_through(now, flowing, effects);
        }
    }

    fn answer_through(&mut self, now: Now, flowing: Flowing, effects: &mut Effects) {
        let Group { agreed, applied_index, .. } = &self.state.groups[flowing.0];
        let up_to = agreed.tiered.up_to;
        let before_us = now.mono_us.checked_sub(wait_us(self.is_draining));
        let Through { flows, is_away, bytes } = &mut self.tier.answers;
        let flow = flows.get_mut(&flowing).expect("it was just there");
        let there = flow.under_way.take_if(|under_way| under_way.is_there);
        flow.there.extend(there.iter().map(|under_way| (under_way.index, under_way.id)));
        *bytes -= there.as_ref().map_or(0, |under_way| under_way.bytes);
        let covered = flow.there.iter().take_while(|(index, _)| *index <= up_to).count();
        if covered > 0 {
            let objects = flow.there.drain(..covered).map(|(_, id)| id).collect();
            self.tier.garbage.drop_objects(flowing.0, *applied_index, objects);
        }
        let mut late = Vec::new();
        if let Some(before_us) = before_us {
            let waiting = flow.under_way.iter_mut().map(|under_way| &mut under_way.answers);
            late.extend(waiting.chain([&mut flow.gathered.answers]).flat_map(|answers| answers.take_late(before_us)));
        }
        if !late.is_empty() {
            *is_away = true;
            *bytes -= flow.leave_frames(*applied_index);
        }
        for (to, reply) in there.into_iter().flat_map(|under_way| under_way.answers.list) {
            self.answer_done(to, reply, effects);
        }
        for (to, _) in late {
            // It is in the log, and will be in the tier. Nobody can say so yet.
            self.answer_done(to, Reply::Failed(Unavailable::TierLate.into()), effects);
        }
    }

    fn send_through(&mut self, now: Now, flowing: Flowing, effects: &mut Effects) {
        let (at, class) = flowing;
        let (flow, up_to) = (&self.tier.answers.flows[&flowing], self.state.groups[at].agreed.tiered.up_to);
        if !flow.is_ready(up_to) || (now.mono_us < flow.next_us && !self.is_draining) {
            return;
        }
        let busy_count = self.tier.answers.busy_count(now, class);
        let flow = self.tier.answers.flows.get_mut(&flowing).expect("it was just there");
        let Gathered { frames, bytes, streams, answers } = std::mem::take(&mut flow.gathered);
        flow.next_us = now.mono_us + pause_us(class, busy_count);
        let Some(id) = self.state.groups[at].name_chunk() else {
            self.tier.answers.bytes -= bytes;
            // Another node leads, and does not know who waits here.
            for (to, _) in answers.list {
                self.answer_done(to, unheard(), effects);
            }
            return;
        };
        let index = self.state.groups[at].applied_index;
        let note = (!streams.is_empty()).then(|| self.note_of(at, &streams));
        let group = self.state.groups[at].id;
        self.stats.tier_through_total += 1;
        effects.push(Effect::Tier(TierJob::WriteThrough(WriteThrough {
            group,
            id,
            class,
            frames: Arc::new(frames),
            note,
        })));
        let under_way = UnderWay { id, bytes, index, streams, answers, is_there: false };
        self.tier.answers.flows.entry(flowing).or_default().under_way = Some(under_way);
    }

    /// Streams as they are now, with the names of their basins.
    fn note_of(&self, at: usize, streams: &BTreeSet<StreamId>) -> Note {
        let group = &self.state.groups[at];
        let mut pieces = Pieces::default();
        let mut basins = BTreeMap::new();
        for stream in streams.iter().filter_map(|id| group.agreed.catalog.get(*id)) {
            let mut w = Writer::new();
            w.u32(group.id.0).u64(group.age_of(stream)).u32(1);
            put_row_to_copy(&mut w, stream);
            pieces.push(PieceKind::Rows, w);
            let name = group.lead.as_ref().and_then(|lead| lead.seen.basins.get(&stream.basin));
            if let Some(name) = name {
                basins.entry(stream.basin).or_insert_with(|| BasinInfo {
                    id: stream.basin,
                    name: name.clone(),
                    config: BasinConfig::default(),
                    created_at_ms: stream.created_ms,
                    deleted_at_ms: None,
                });
            }
        }
        pieces.push(PieceKind::Basins, basins_payload((0, 0), basins.values()));
        let begin = catalog::begin(self.config.routes.data_groups().len());
        let end = catalog::end(group.id, group.applied_index, self.config.segment_bytes);
        let bytes = [begin, pieces.finish().to_vec(), end.to_vec()].concat();
        Note { index: group.applied_index, bytes: bytes.into() }
    }

    /// An object is there, or could not be stored.
    pub(super) fn written_through(&mut self, group: GroupId, id: ChunkId, is_there: bool) {
        let at = self.state.group(group).expect("what is stored is of a group of this shard");
        let Through { flows, is_away, bytes } = &mut self.tier.answers;
        for (_, flow) in flows.range_mut((at, MeteredClass::Native)..(at + 1, MeteredClass::Native)) {
            let Some(mut under_way) = flow.under_way.take_if(|under_way| under_way.id == id) else { continue };
            if is_there {
                *is_away = false;
                flow.under_way = Some(UnderWay { is_there, ..under_way });
                continue;
            }
            *bytes -= under_way.bytes;
            // Its records come with their segment, and what it said of streams is said again then. It may be there all the same.
            flow.there.push_back((under_way.index, id));
            flow.needs = flow.needs.max(under_way.index);
            let Gathered { streams, answers, .. } = &mut flow.gathered;
            streams.append(&mut under_way.streams);
            if !under_way.answers.list.is_empty() {
                under_way.answers.list.append(&mut answers.list);
                *answers = under_way.answers;
            }
        }
    }
}

const fn wait_us(is_draining: bool) -> u64 {
    if is_draining { WAIT_DRAINING_US } else { WAIT_US }
}

/// Between two objects of a group. They cost money and processor time each, so where many groups make them, each makes fewer: a shard 80 a second of
/// Standard, and 400 of Express, which pays for being early. With more than eight groups they are more, or answers would be late.
fn pause_us(class: MeteredClass, busy_count: u64) -> u64 {
    match class {
        MeteredClass::Native | MeteredClass::Standard => (12_500 * busy_count).clamp(50_000, 100_000),
        MeteredClass::Express => (2_500 * busy_count).clamp(5_000, 20_000),
    }
}

/// Nobody waits longer than this for the tier.
const WAIT_US: u64 = 10_000_000;
/// And not so long when the node stops.
const WAIT_DRAINING_US: u64 = 2_000_000;
/// Frames of a shard that are kept to be stored at once. What is more comes with its segment, which takes longer.
const BYTES_MAX: usize = 64 << 20;
/// Streams that a leader remembers having told the tier of. It tells of more again.
const SEEN_MAX: usize = 1 << 16;
