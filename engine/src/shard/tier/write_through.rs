//! Write-through: delays an acknowledgement until the tier has the data too, so that it survives the loss of all disks.
//!
//! This applies to storage-class claims (`model::claim`), and to streams that were Standard or Express before their
//! class had its own shard and therefore stay in their group.
//!
//! ```text
//! applied as usual -> frames and replies accumulate -> one object for many of them -> uploaded -> replies sent in
//! order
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
use model::config::MeteredClass;
use model::planted_bugs::planted;
use model::{BasinInfo, GroupId, StreamId, Unavailable};
use smallvec::SmallVec;
use table::Row;
use tiering::ChunkId;

use crate::event::{CatalogNote, Effect, Now, Reply, ReplyTo, TierJob, WriteThrough};
use crate::format::catalog;
use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::codec::Writer;
use crate::log::Lsn;
use crate::read::chunk_writer::row_for_encoded_frame;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, outcome_unknown};
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;
use crate::shard::tier::Tier;
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::op::{BatchOp, ControlOp, basins_payload};

/// The data and replies that wait for write-through, by group and storage class.
#[derive(Debug, Default)]
pub(crate) struct WriteThroughState {
    flows: BTreeMap<FlowKey, WriteThroughFlow>,
    /// The total bytes of buffered frames.
    bytes: usize,
    /// True if a reply has timed out and no upload has succeeded since.
    is_tier_down: bool,
}

pub(crate) type FlowKey = (GroupSlot, MeteredClass);

/// The time at which the reply to an applied operation is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckTiming {
    Now,
    /// Once the tier has the operation.
    AfterUpload(FlowKey),
    /// The outcome is reported as unknown. Another node now leads and uploads, and it does not know about this request.
    OutcomeUnknown,
}

#[derive(Debug, Default)]
struct WriteThroughFlow {
    buffered: WriteThroughBuffer,
    /// The entry up to which the tier must have the log before the next object is uploaded.
    required_index: u64,
    /// The earliest time for the next object.
    next_us: u64,
    in_flight: Option<InFlightObject>,
    /// The uploaded objects, each kept until the regular chunks cover its entry index.
    uploaded: VecDeque<(u64, ChunkId)>,
    /// The applied index when a segment was last closed early for the waiting replies.
    closed_at: u64,
}

#[derive(Debug, Default)]
struct WriteThroughBuffer {
    frames: Vec<(Row, Bytes)>,
    /// The total bytes of `frames`.
    bytes: usize,
    /// The streams whose current metadata the tier does not have.
    streams: BTreeSet<StreamId>,
    replies: WaitingReplies,
}

#[derive(Debug, Default)]
struct WaitingReplies {
    list: Vec<(ReplyTo, Reply)>,
    /// The time since which the oldest reply has waited.
    since_us: u64,
}

#[derive(Debug)]
struct InFlightObject {
    id: ChunkId,
    /// The total bytes of the object's frames.
    bytes: usize,
    /// The applied index when the object was built.
    index: u64,
    streams: BTreeSet<StreamId>,
    replies: WaitingReplies,
    is_uploaded: bool,
}

impl WaitingReplies {
    fn take_timed_out(&mut self, before_us: u64) -> Vec<(ReplyTo, Reply)> {
        if self.since_us <= before_us { std::mem::take(&mut self.list) } else { Vec::new() }
    }
}

impl WriteThroughBuffer {
    fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.streams.is_empty() && self.replies.list.is_empty()
    }
}

impl WriteThroughFlow {
    /// Returns the bytes of the frames that are buffered or in flight.
    fn bytes(&self) -> usize {
        self.buffered.bytes + self.in_flight.as_ref().map_or(0, |object| object.bytes)
    }

    /// Returns the non-empty sets of waiting replies, oldest first.
    fn replies(&self) -> impl Iterator<Item = &WaitingReplies> {
        let in_flight = self.in_flight.iter().map(|in_flight| &in_flight.replies);
        in_flight.chain([&self.buffered.replies]).filter(|replies| !replies.list.is_empty())
    }

    /// Drops the buffered frames, which will be uploaded with their segment instead. `index` is the last entry that
    /// they belong to. Returns the bytes freed.
    fn drop_frames(&mut self, index: u64) -> usize {
        self.buffered.frames = Vec::new();
        self.required_index = index;
        std::mem::take(&mut self.buffered.bytes)
    }

    /// Returns true if the next object can be uploaded, apart from the rate limit.
    fn is_ready(&self, up_to: u64) -> bool {
        !self.buffered.is_empty() && self.in_flight.is_none() && self.required_index <= up_to
    }
}

impl WriteThroughState {
    /// Returns true if no reply is waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.flows.values().all(|flow| flow.replies().next().is_none())
    }

    /// Drops the buffers of a group. Returns the requests that waited for them.
    pub(super) fn remove_group(&mut self, slot: GroupSlot) -> Vec<ReplyTo> {
        let mut waiting = Vec::new();
        for (_, flow) in self.flows.extract_if(.., |(other, _), _| *other == slot) {
            self.bytes -= flow.bytes();
            waiting.extend(flow.replies().flat_map(|replies| &replies.list).map(|(to, _)| *to));
        }
        waiting
    }

    /// Records a successful upload, which shows that the tier is available.
    pub(super) const fn on_upload_succeeded(&mut self) {
        self.is_tier_down = false;
    }

    /// Returns the time at which [`Tier::poll_write_through`] next has work.
    pub(super) fn next_us(&self, groups: &Groups, is_draining: bool) -> Option<u64> {
        let next = self.flows.iter().flat_map(|((slot, _), flow)| {
            let late_us = flow.replies().next().map(|first| first.since_us + wait_us(&groups[*slot], is_draining));
            [flow.is_ready(groups[*slot].applied.tiered.up_to).then_some(flow.next_us), late_us]
        });
        next.flatten().min()
    }

    /// Returns the number of groups that are currently uploading objects of a class.
    fn busy_count(&self, now: Now, class: MeteredClass) -> u64 {
        let is_busy = |flow: &WriteThroughFlow| {
            !flow.buffered.is_empty() || flow.in_flight.is_some() || now.mono_us < flow.next_us
        };
        self.flows.iter().filter(|((_, flow_class), flow)| *flow_class == class && is_busy(flow)).count() as u64
    }

    /// Returns a group's write-through objects, which are in no chunk list.
    pub(super) fn objects(&self, slot: GroupSlot) -> impl Iterator<Item = ChunkId> {
        let flows = self.flows.iter().filter(move |((other, _), _)| *other == slot);
        flows.flat_map(|(_, flow)| {
            flow.uploaded.iter().map(|(_, id)| *id).chain(flow.in_flight.iter().map(|in_flight| in_flight.id))
        })
    }

    /// Returns true if a reply is waiting for the current segment to be uploaded.
    pub(super) fn wants_segment(&self, groups: &Groups) -> bool {
        self.flows.iter().any(|((slot, _), flow)| {
            flow.required_index > groups[*slot].applied.tiered.up_to.max(flow.closed_at)
                && flow.replies().next().is_some()
        })
    }

    /// Records that a segment was closed early.
    pub(super) fn on_segment_closed(&mut self, groups: &Groups) {
        for ((slot, _), flow) in &mut self.flows {
            flow.closed_at = groups[*slot].applied_index;
        }
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(
            self.bytes,
            self.flows.values().map(WriteThroughFlow::bytes).sum::<usize>(),
            "buffered frames must be counted"
        );
        assert!(self.bytes <= BYTES_MAX, "buffered frames must stay within their limit");
    }
}

impl Tier {
    #[cfg(test)]
    pub(crate) const fn write_through_bytes(&self) -> usize {
        self.write_through.bytes
    }

    /// Returns true if appends to a stream must be rejected, because the tier is unavailable and earlier appends of its
    /// class are still waiting.
    pub(crate) fn is_write_through_blocked(
        &self,
        config: &ShardConfig,
        groups: &Groups,
        stream_ref: StreamRef,
    ) -> bool {
        let through = &self.write_through;
        let waits =
            |class| through.flows.get(&(stream_ref.slot, class)).is_some_and(|flow| flow.replies().next().is_some());
        through.is_tier_down && config.writes_through(groups.stream(stream_ref).config()).is_some_and(waits)
    }

    /// Buffers the frame of an applied batch, if its stream is written through and this node leads its group. Returns
    /// when to reply.
    pub(crate) fn buffer_write_through_batch(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        index: u64,
        op: &BatchOp,
        lsn: Lsn,
    ) -> AckTiming {
        if !step.cx.config.has_tier {
            return AckTiming::Now;
        }
        let stream = step.groups[slot].applied.streams.get(op.stream);
        let Some(class) = stream.and_then(|stream| step.cx.config.writes_through(&stream.config)) else {
            return AckTiming::Now;
        };
        let is_changed = !op.commands.is_empty();
        if self.track_write_through_stream(&mut step.groups[slot], index, class, op.stream, None, is_changed).is_none()
        {
            return AckTiming::OutcomeUnknown;
        }
        let frame = step.log.cache().at(lsn, usize::MAX).and_then(|cached| {
            let start = usize::try_from(lsn.0 - cached.start.0).ok()?;
            let frame = Bytes::copy_from_slice(cached.extent.get(start..start + op.frame_bytes as usize)?);
            Some((row_for_encoded_frame(&frame)?, frame))
        });
        let WriteThroughState { flows, bytes, .. } = &mut self.write_through;
        let flow = flows.entry((slot, class)).or_default();
        let bytes_max = write_through_bytes_max(step.cx.config.routes.shards_count());
        match frame.filter(|(_, frame)| *bytes + frame.len() <= bytes_max) {
            Some(frame) => {
                flow.buffered.bytes += frame.1.len();
                *bytes += frame.1.len();
                flow.buffered.frames.push(frame);
            }
            // The frame is no longer in the tail cache, or the buffer is full.
            None => *bytes -= flow.drop_frames(index),
        }
        AckTiming::AfterUpload((slot, class))
    }

    /// Buffers the stream metadata that an applied control operation changed. Returns when to reply.
    pub(crate) fn buffer_write_through_change(
        &mut self,
        config: &ShardConfig,
        groups: &mut Groups,
        slot: GroupSlot,
        index: u64,
        op: &ControlOp,
    ) -> AckTiming {
        if let ControlOp::TrimStream { id, .. } = op
            && let Some((class, _)) =
                groups[slot].leader_state.as_ref().and_then(|leader_state| leader_state.write_through.streams.get(id))
        {
            // Records that expire before they are uploaded leave a gap. The next note must record the trim, or a
            // restore would end the stream there.
            self.write_through.flows.entry((slot, *class)).or_default().buffered.streams.insert(*id);
        }
        let creates = matches!(op, ControlOp::CreateStream { .. });
        let configures = matches!(op, ControlOp::ConfigureStream { .. });
        let needs_note = creates || configures || matches!(op, ControlOp::DeleteStream { .. });
        let id = op.stream().filter(|_| config.has_tier && needs_note);
        let Some(stream) = id.and_then(|id| groups[slot].applied.streams.get(id)) else {
            return AckTiming::Now;
        };
        if !creates && stream.config.claimed_by().is_some() {
            // If a restore brings the claim back, it has no stream and is removed again.
            return AckTiming::Now;
        }
        let id = stream.id;
        let class = config.writes_through(&stream.config);
        let Some(leader_state) = &mut groups[slot].leader_state else {
            return class.map_or(AckTiming::Now, |_| AckTiming::OutcomeUnknown);
        };
        let tracked = &mut leader_state.write_through.streams;
        let required_index = if creates {
            Some(0)
        } else if configures && tracked.get(&id).map(|(previous, _)| *previous) != class {
            // Records written under the previous class took another path and may not be in the tier yet.
            tracked.remove(&id);
            Some(index)
        } else {
            None
        };
        let Some(class) = class else { return AckTiming::Now };
        self.track_write_through_stream(&mut groups[slot], index, class, id, required_index, true)
            .map_or(AckTiming::OutcomeUnknown, |()| AckTiming::AfterUpload((slot, class)))
    }

    /// Tracks a write-through stream that was written to or changed. Returns `None` if this node does not lead its
    /// group.
    fn track_write_through_stream(
        &mut self,
        group: &mut Group,
        index: u64,
        class: MeteredClass,
        stream: StreamId,
        required_index: Option<u64>,
        is_changed: bool,
    ) -> Option<()> {
        let tracked = &mut group.leader_state.as_mut()?.write_through;
        if tracked.streams.len() >= TRACKED_STREAMS_MAX {
            tracked.streams.clear();
            tracked.start_index = index;
        }
        let is_new = !tracked.streams.contains_key(&stream);
        let (_, needed) = tracked.streams.entry(stream).or_insert((class, tracked.start_index));
        *needed = required_index.unwrap_or(*needed);
        let flow = self.write_through.flows.entry((group.slot, class)).or_default();
        flow.required_index = flow.required_index.max(*needed);
        if is_new || is_changed {
            flow.buffered.streams.insert(stream);
        }
        Some(())
    }

    /// Sends the reply to an applied operation, or holds it until the tier has the operation.
    pub(crate) fn reply_applied(
        &mut self,
        step: &mut Step<'_>,
        replicator: &mut Replicator,
        timing: AckTiming,
        to: ReplyTo,
        reply: Reply,
    ) {
        let key = match planted!(timing, AckBeforeWriteThrough => AckTiming::Now) {
            AckTiming::Now => return replicator.reply_committed(&step.cx.config, to, reply, step.effects),
            AckTiming::OutcomeUnknown => {
                return replicator.reply_committed(&step.cx.config, to, outcome_unknown(), step.effects);
            }
            AckTiming::AfterUpload(key) => key,
        };
        let replies = &mut self.write_through.flows.entry(key).or_default().buffered.replies;
        if replies.list.is_empty() {
            replies.since_us = step.now.mono_us;
        }
        replies.list.push((to, reply));
    }

    /// Sends the replies whose records are uploaded, and starts uploading the buffered data.
    pub(crate) fn poll_write_through(&mut self, step: &mut Step<'_>, replicator: &mut Replicator) {
        if self.write_through.flows.is_empty() {
            return;
        }
        let keys: SmallVec<[FlowKey; 8]> = self.write_through.flows.keys().copied().collect();
        for key in keys {
            self.release_write_through_replies(step, replicator, key);
            self.start_write_through(step, replicator, key);
        }
    }

    fn release_write_through_replies(&mut self, step: &mut Step<'_>, replicator: &mut Replicator, key: FlowKey) {
        let Group { applied, applied_index, .. } = &step.groups[key.0];
        let up_to = applied.tiered.up_to;
        let before_us = step.now.mono_us.checked_sub(wait_us(&step.groups[key.0], step.cx.is_draining));
        let WriteThroughState { flows, is_tier_down, bytes } = &mut self.write_through;
        let flow = flows.get_mut(&key).expect("the key was just listed");
        let uploaded = flow.in_flight.take_if(|in_flight| in_flight.is_uploaded);
        flow.uploaded.extend(uploaded.iter().map(|in_flight| (in_flight.index, in_flight.id)));
        *bytes -= uploaded.as_ref().map_or(0, |in_flight| in_flight.bytes);
        let covered = flow.uploaded.iter().take_while(|(index, _)| *index <= up_to).count();
        if covered > 0 {
            let objects = flow.uploaded.drain(..covered).map(|(_, id)| id).collect();
            self.garbage.drop_objects(key.0, *applied_index, objects);
        }
        let mut late = Vec::new();
        if let Some(before_us) = before_us {
            let waiting = flow.in_flight.iter_mut().map(|in_flight| &mut in_flight.replies);
            late.extend(
                waiting.chain([&mut flow.buffered.replies]).flat_map(|replies| replies.take_timed_out(before_us)),
            );
        }
        if !late.is_empty() {
            *is_tier_down = true;
            *bytes -= flow.drop_frames(*applied_index);
        }
        for (to, reply) in uploaded.into_iter().flat_map(|in_flight| in_flight.replies.list) {
            replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        }
        for (to, _) in late {
            // The write is in the log and will reach the tier, but that cannot be confirmed yet.
            replicator.reply_committed(
                &step.cx.config,
                to,
                Reply::Failed(Unavailable::TierTimeout.into()),
                step.effects,
            );
        }
    }

    fn start_write_through(&mut self, step: &mut Step<'_>, replicator: &mut Replicator, key: FlowKey) {
        let (slot, class) = key;
        let flow = &self.write_through.flows[&key];
        let up_to = step.groups[slot].applied.tiered.up_to;
        if !flow.is_ready(up_to) || (step.now.mono_us < flow.next_us && !step.cx.is_draining) {
            return;
        }
        let busy_count = self.write_through.busy_count(step.now, class);
        let flow = self.write_through.flows.get_mut(&key).expect("the key was just looked up");
        let WriteThroughBuffer { frames, bytes, streams, replies } = std::mem::take(&mut flow.buffered);
        flow.next_us = step.now.mono_us + pause_us(class, busy_count);
        let Some(id) = step.groups[slot].allocate_chunk_id() else {
            self.write_through.bytes -= bytes;
            // Another node now leads, and it does not know about these requests.
            for (to, _) in replies.list {
                replicator.reply_committed(&step.cx.config, to, outcome_unknown(), step.effects);
            }
            return;
        };
        let index = step.groups[slot].applied_index;
        let note = (!streams.is_empty()).then(|| encode_note(step.cx, step.groups, slot, &streams));
        let group = step.groups[slot].id;
        step.cx.stats.tier_write_through_total += 1;
        step.effects.push(Effect::Tier(TierJob::WriteThrough(WriteThrough {
            group,
            id,
            class,
            frames: Arc::new(frames),
            note,
        })));
        let in_flight = InFlightObject { id, bytes, index, streams, replies, is_uploaded: false };
        self.write_through.flows.entry(key).or_default().in_flight = Some(in_flight);
    }

    /// Handles the completion or failure of a write-through upload. `id` contains the term, so it cannot match an
    /// object of a later replica of the group.
    pub(crate) fn on_write_through_done(&mut self, groups: &Groups, group: GroupId, id: ChunkId, is_uploaded: bool) {
        let Some(slot) = groups.slot(group) else { return };
        let WriteThroughState { flows, is_tier_down, bytes } = &mut self.write_through;
        for (_, flow) in flows.iter_mut().filter(|((other, _), _)| *other == slot) {
            let Some(mut in_flight) = flow.in_flight.take_if(|in_flight| in_flight.id == id) else { continue };
            if is_uploaded {
                *is_tier_down = false;
                flow.in_flight = Some(InFlightObject { is_uploaded, ..in_flight });
                continue;
            }
            *bytes -= in_flight.bytes;
            // The records are uploaded with their segment instead, and the stream metadata is sent again afterwards.
            // The object may exist despite the error.
            flow.uploaded.push_back((in_flight.index, id));
            flow.required_index = flow.required_index.max(in_flight.index);
            let WriteThroughBuffer { streams, replies, .. } = &mut flow.buffered;
            streams.append(&mut in_flight.streams);
            if !in_flight.replies.list.is_empty() {
                in_flight.replies.list.append(&mut replies.list);
                *replies = in_flight.replies;
            }
        }
    }
}

/// Encodes a note with the current rows of these streams and the names of their basins.
fn encode_note(cx: &Context, groups: &Groups, slot: GroupSlot, streams: &BTreeSet<StreamId>) -> CatalogNote {
    let group = &groups[slot];
    let mut pieces = PieceWriter::default();
    let mut basins = BTreeMap::new();
    for stream in streams.iter().filter_map(|id| group.applied.streams.get(*id)) {
        let mut w = Writer::new();
        w.u32(group.id.0).u64(group.row_as_of(stream)).u32(1);
        put_row_without_index(&mut w, stream);
        pieces.push(PieceKind::Rows, w);
        let name =
            group.leader_state.as_ref().and_then(|leader_state| leader_state.write_through.basins.get(&stream.basin));
        if let Some(name) = name {
            basins.entry(stream.basin).or_insert_with(|| BasinInfo::new(stream.basin, name.clone(), stream.created_ms));
        }
    }
    pieces.push(PieceKind::Basins, basins_payload(0, 0, basins.values()));
    let begin = catalog::begin(cx.config.routes.data_groups().len());
    let end = catalog::end(group.id, group.applied_index, cx.config.segment_bytes);
    let bytes = [begin, pieces.finish().to_vec(), end.to_vec()].concat();
    CatalogNote { index: group.applied_index, bytes: bytes.into() }
}

/// Returns the time for which a reply of `group` waits for the tier.
const fn wait_us(group: &Group, is_draining: bool) -> u64 {
    if is_draining || group.leader_state.is_none() { WAIT_SHORT_US } else { WAIT_US }
}

/// Returns the bytes of frames that each shard of a node buffers for write-through, at most. Further frames are
/// uploaded with their segment, which takes longer.
#[must_use]
pub fn write_through_bytes_max(shards_count: u16) -> usize {
    (NODE_BYTES_MAX / usize::from(shards_count.max(1))).min(BYTES_MAX)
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
/// The same limit while the node is shutting down or no longer leads, so that the client can soon try the new leader.
const WAIT_SHORT_US: u64 = 2_000_000;
/// The maximum bytes of buffered frames in one shard, and in all regular shards of a node.
const BYTES_MAX: usize = 64 << 20;
const NODE_BYTES_MAX: usize = 512 << 20;
/// The maximum number of streams that a leader tracks. Beyond it, the leader forgets them and describes them to the
/// tier again.
const TRACKED_STREAMS_MAX: usize = 1 << 16;
