//! Write-through: delays an acknowledgement until the tier has the data too, so that it survives the loss of all disks.
//!
//! This applies to storage-class claims (`model::claim`), and to streams that were Standard or Express before their
//! class had its own shard and therefore stay in their group.
//!
//! ```text
//! applied as usual -> frames and replies accumulate -> one object for many of them -> uploaded -> replies sent in order
//!   -> their segment is uploaded -> the object is deleted
//! ```
//!
//! A restore ends a stream at its first gap, so no record may reach the tier before its predecessors. Only one object
//! per group and class is therefore in flight. Also, the first append to a stream that existed when this node became
//! the leader waits until the tier has the log up to that point.
//!
//! See ADR 0024.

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

/// The data and replies that wait for write-through, by group index and storage class.
#[derive(Debug, Default)]
pub(crate) struct Through {
    flows: BTreeMap<Flowing, Flow>,
    /// The total bytes of buffered frames.
    bytes: usize,
    /// True if a reply has timed out and no upload has succeeded since.
    is_away: bool,
}

pub(crate) type Flowing = (usize, MeteredClass);

/// The time at which the reply to an applied operation is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hears {
    Now,
    /// Once the tier has the operation.
    Later(Flowing),
    /// The outcome is reported as unknown. Another node now leads and uploads, and it does not know about this request.
    Never,
}

#[derive(Debug, Default)]
struct Flow {
    gathered: Gathered,
    /// The entry up to which the tier must have the log before the next object is uploaded.
    needs: u64,
    /// The earliest time for the next object.
    next_us: u64,
    under_way: Option<UnderWay>,
    /// The uploaded objects, each kept until the regular chunks cover its entry index.
    there: VecDeque<(u64, ChunkId)>,
    /// The applied index when a segment was last closed early for the waiting replies.
    left_at: u64,
}

#[derive(Debug, Default)]
struct Gathered {
    frames: Vec<(Row, Bytes)>,
    /// The total bytes of `frames`.
    bytes: usize,
    /// The streams whose current metadata the tier does not have.
    streams: BTreeSet<StreamId>,
    answers: Answers,
}

#[derive(Debug, Default)]
struct Answers {
    list: Vec<(ReplyTo, Reply)>,
    /// The time since which the oldest reply has waited.
    since_us: u64,
}

#[derive(Debug)]
struct UnderWay {
    id: ChunkId,
    /// The total bytes of the object's frames.
    bytes: usize,
    /// The applied index when the object was built.
    index: u64,
    streams: BTreeSet<StreamId>,
    answers: Answers,
    is_there: bool,
}

/// A leader's record of the write-through streams of its group.
#[derive(Debug)]
pub(crate) struct Seen {
    /// The applied index when this node became the leader, or when `streams` was last reset.
    from: u64,
    /// The streams that this leader has described to the tier, each with its class and the entry up to which the tier
    /// must first have the log.
    streams: BTreeMap<StreamId, (MeteredClass, u64)>,
    basins: BTreeMap<BasinId, BasinName>,
}

impl Seen {
    pub(crate) const fn new(applied_index: u64) -> Self {
        Self { from: applied_index, streams: BTreeMap::new(), basins: BTreeMap::new() }
    }

    /// Returns the last entry from before this leader's tracking started.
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
    /// Returns the non-empty sets of waiting replies, oldest first.
    fn answers(&self) -> impl Iterator<Item = &Answers> {
        let under_way = self.under_way.iter().map(|under_way| &under_way.answers);
        under_way.chain([&self.gathered.answers]).filter(|answers| !answers.list.is_empty())
    }

    /// Drops the buffered frames, which will be uploaded with their segment instead. `index` is the last entry that
    /// they belong to. Returns the bytes freed.
    fn leave_frames(&mut self, index: u64) -> usize {
        self.gathered.frames = Vec::new();
        self.needs = index;
        std::mem::take(&mut self.gathered.bytes)
    }

    /// Returns true if the next object can be uploaded, apart from the rate limit.
    fn is_ready(&self, up_to: u64) -> bool {
        !self.gathered.is_empty() && self.under_way.is_none() && self.needs <= up_to
    }
}

impl Through {
    /// Returns true if no reply is waiting.
    pub(crate) fn is_quiet(&self) -> bool {
        self.flows.values().all(|flow| flow.answers().next().is_none())
    }

    /// Returns the total bytes of buffered frames.
    #[cfg(test)]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a successful upload, which shows that the tier is available.
    pub(super) const fn heard(&mut self) {
        self.is_away = false;
    }

    /// Returns the time at which [`Shard::poll_write_through`] next has work.
    pub(super) fn next_us(&self, state: &State, is_draining: bool) -> Option<u64> {
        let next = self.flows.iter().flat_map(|((at, _), flow)| {
            let late_us = flow.answers().next().map(|first| first.since_us + wait_us(is_draining));
            [flow.is_ready(state.groups[*at].agreed.tiered.up_to).then_some(flow.next_us), late_us]
        });
        next.flatten().min()
    }

    /// Returns the number of groups that are currently uploading objects of a class.
    fn busy_count(&self, now: Now, class: MeteredClass) -> u64 {
        let is_busy = |flow: &Flow| !flow.gathered.is_empty() || flow.under_way.is_some() || now.mono_us < flow.next_us;
        self.flows.iter().filter(|((_, of), flow)| *of == class && is_busy(flow)).count() as u64
    }

    /// Returns a group's write-through objects, which are in no chunk list.
    pub(super) fn objects(&self, group: usize) -> impl Iterator<Item = ChunkId> {
        let flows = self.flows.iter().filter(move |((at, _), _)| *at == group);
        flows.flat_map(|(_, flow)| {
            flow.there.iter().map(|(_, id)| *id).chain(flow.under_way.iter().map(|under_way| under_way.id))
        })
    }

    /// Returns true if a reply is waiting for the current segment to be uploaded.
    pub(super) fn wants_segment(&self, state: &State) -> bool {
        self.flows.iter().any(|((at, _), flow)| {
            flow.needs > state.groups[*at].agreed.tiered.up_to.max(flow.left_at) && flow.answers().next().is_some()
        })
    }

    /// Records that a segment was closed early.
    pub(super) fn left_segment(&mut self, state: &State) {
        for ((at, _), flow) in &mut self.flows {
            flow.left_at = state.groups[*at].applied_index;
        }
    }
}

impl ShardConfig {
    /// Returns a stream's storage class, or the default class if it has none.
    pub(crate) fn class_of(&self, config: &ResolvedStreamConfig) -> MeteredClass {
        let class = config.storage_class.as_deref();
        class.map_or(self.default_class, MeteredClass::named)
    }

    /// Returns a stream's storage class if its appends are written through.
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
    /// Remembers the name of a write-through stream's basin. A data group does not know basin names, and the stream may
    /// reach the tier before the metadata catalog does.
    pub(crate) fn meet_basin(&mut self, place: Place, target: &Target) {
        if self.config.writes_through(self.stream(place).config()).is_some() {
            let basins = &mut self.state.groups[place.0].lead().seen.basins;
            basins.entry(target.basin_id).or_insert_with(|| target.basin.clone());
        }
    }

    /// Returns true if appends to a stream must be rejected, because the tier is unavailable and earlier appends of its
    /// class are still waiting.
    pub(crate) fn is_through_stuck(&self, place: Place) -> bool {
        let through = &self.tier.answers;
        let waits = |class| through.flows.get(&(place.0, class)).is_some_and(|flow| flow.answers().next().is_some());
        through.is_away && self.config.writes_through(self.stream(place).config()).is_some_and(waits)
    }

    /// Returns true if appends to a stream are acknowledged only once the tier has them. A deleted stream may have been
    /// such a stream.
    pub(crate) fn is_through(&self, (at, stream): Place) -> bool {
        let stream = self.state.groups[at].agreed.catalog.get(stream);
        self.config.has_tier && stream.is_none_or(|stream| self.config.writes_through(&stream.config).is_some())
    }

    /// Buffers the frame of an applied batch, if its stream is written through and this node leads its group. Returns
    /// when to reply.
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
            // The frame is no longer in the tail cache, or the buffer is full.
            None => *bytes -= flow.leave_frames(index),
        }
        Hears::Later((at, class))
    }

    /// Buffers the stream metadata that an applied control operation changed. Returns when to reply.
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
            // If a restore brings the claim back, it has no stream and is removed again.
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
            // Records written under the previous class took another path and may not be in the tier yet.
            seen.remove(&id);
            Some(index)
        } else {
            None
        };
        let Some(class) = class else { return Hears::Now };
        self.see((at, index), class, id, needs, true).map_or(Hears::Never, |()| Hears::Later((at, class)))
    }

    /// Tracks a write-through stream that was written to or changed. Returns `None` if this node does not lead its
    /// group.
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

    /// Sends the reply to an applied operation, or holds it until the tier has the operation.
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

    /// Sends the replies whose records are uploaded, and starts uploading the buffered data.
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
        let flow = flows.get_mut(&flowing).expect("the key was just listed");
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
            // The write is in the log and will reach the tier, but that cannot be confirmed yet.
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
        let flow = self.tier.answers.flows.get_mut(&flowing).expect("the key was just looked up");
        let Gathered { frames, bytes, streams, answers } = std::mem::take(&mut flow.gathered);
        flow.next_us = now.mono_us + pause_us(class, busy_count);
        let Some(id) = self.state.groups[at].name_chunk() else {
            self.tier.answers.bytes -= bytes;
            // Another node now leads, and it does not know about these requests.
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

    /// Encodes a note with the current rows of these streams and the names of their basins.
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

    /// Handles the completion or failure of a write-through upload.
    pub(super) fn written_through(&mut self, group: GroupId, id: ChunkId, is_there: bool) {
        let at = self.state.group(group).expect("the upload belongs to a group of this shard");
        let Through { flows, is_away, bytes } = &mut self.tier.answers;
        for (_, flow) in flows.range_mut((at, MeteredClass::Native)..(at + 1, MeteredClass::Native)) {
            let Some(mut under_way) = flow.under_way.take_if(|under_way| under_way.id == id) else { continue };
            if is_there {
                *is_away = false;
                flow.under_way = Some(UnderWay { is_there, ..under_way });
                continue;
            }
            *bytes -= under_way.bytes;
            // The records are uploaded with their segment instead, and the stream metadata is sent again afterwards.
            // The object may exist despite the error.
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

/// Returns the minimum pause between two objects of a group.
///
/// Each object costs money and CPU time, so the pause grows with the number of busy groups. A shard uploads up to 80
/// objects per second for Standard, and 400 for Express, which pays for lower latency. With more than eight busy groups
/// the rate is higher, or replies would be late.
fn pause_us(class: MeteredClass, busy_count: u64) -> u64 {
    match class {
        MeteredClass::Native | MeteredClass::Standard => (12_500 * busy_count).clamp(50_000, 100_000),
        MeteredClass::Express => (2_500 * busy_count).clamp(5_000, 20_000),
    }
}

/// The maximum time that a reply waits for the tier.
const WAIT_US: u64 = 10_000_000;
/// The same limit while the node is shutting down.
const WAIT_DRAINING_US: u64 = 2_000_000;
/// The maximum bytes of frames that a shard buffers for write-through. Further frames are uploaded with their segment,
/// which takes longer.
const BYTES_MAX: usize = 64 << 20;
/// The maximum number of streams that a leader tracks. Beyond it, the leader forgets them and describes them to the
/// tier again.
const SEEN_MAX: usize = 1 << 16;
