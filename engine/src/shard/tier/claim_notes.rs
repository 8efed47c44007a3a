//! Uploads each new claim (`model::claim`) to the tier before its creation is acknowledged.
//!
//! A Standard or Express stream must survive the loss of all disks, but requests find it only through its claim, which
//! is a row of a Raft group. That group's catalog in the tier can be a minute old. The leader therefore uploads a
//! *note*: a small catalog with only the new claims and the names of their basins.
//!
//! The deletion of a claim needs no note. If a restore brings the claim back, it has no stream and is removed again.
//!
//! See ADR 0031.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{BasinInfo, GroupId, StreamId, Unavailable};
use tiering::ChunkId;

use crate::event::{CatalogNote, Effect, Reply, ReplyTo, TierJob};
use crate::format::catalog;
use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::codec::Writer;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, outcome_unknown};
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::op::{ControlOp, basins_payload};

/// The claims that are not in the tier yet, and the replies that wait for them.
#[derive(Debug, Default)]
pub(crate) struct ClaimNotes {
    groups: BTreeMap<GroupSlot, GroupNotes>,
}

/// A group uploads one note at a time.
#[derive(Debug, Default)]
struct GroupNotes {
    /// The claims for the next note.
    queued: BTreeSet<StreamId>,
    /// The ID and the claims of the note that is being uploaded.
    in_flight: Option<(ChunkId, BTreeSet<StreamId>)>,
    /// The earliest time for the next note.
    next_us: u64,
    /// The replies, oldest first. Each fails after [`WAIT_US`] at the latest.
    replies: VecDeque<WaitingReply>,
}

#[derive(Debug)]
struct WaitingReply {
    claim: StreamId,
    since_us: u64,
    to: ReplyTo,
    reply: Reply,
}

impl ClaimNotes {
    /// Queues a note if the applied operation has created a claim. Returns the reply unless it must wait for the note.
    pub(crate) fn on_control_applied(
        &mut self,
        step: &Step<'_>,
        slot: GroupSlot,
        op: &ControlOp,
        reply: Option<(ReplyTo, Reply)>,
    ) -> Option<(ReplyTo, Reply)> {
        let ControlOp::CreateStream { id, config, .. } = op else { return reply };
        if !step.cx.config.has_tier || planted!(config.claimed_by().is_none(), ClaimNotUploaded => true) {
            return reply;
        }
        if step.groups[slot].leader_state.is_none() {
            return reply.map(|(to, _)| (to, outcome_unknown()));
        }
        let notes = self.groups.entry(slot).or_default();
        notes.queued.insert(*id);
        notes.replies.extend(reply.map(|(to, reply)| WaitingReply {
            claim: *id,
            since_us: step.now.mono_us,
            to,
            reply,
        }));
        None
    }

    /// Fails the replies that have waited too long, and starts the uploads that are due.
    pub(crate) fn poll(&mut self, step: &mut Step<'_>, replicator: &mut Replicator) {
        self.groups.retain(|slot, notes| {
            notes.fail_late_replies(step, replicator, *slot);
            let is_paused = step.now.mono_us < notes.next_us;
            if notes.is_ready() && !is_paused {
                notes.start_upload(step, replicator, *slot);
            }
            is_paused || notes.in_flight.is_some()
        });
    }

    /// Sends the replies for an uploaded note, or queues the claims of a failed one again. `id` contains the term, so
    /// it cannot match a note of a later replica of the group.
    pub(crate) fn on_upload_done(
        &mut self,
        step: &mut Step<'_>,
        replicator: &mut Replicator,
        group: GroupId,
        id: ChunkId,
        is_uploaded: bool,
    ) {
        let Some(slot) = step.groups.slot(group) else { return };
        let Some(notes) = self.groups.get_mut(&slot) else { return };
        let Some((_, mut claims)) = notes.in_flight.take_if(|(in_flight, _)| *in_flight == id) else { return };
        if !is_uploaded {
            // Without this, the queue would grow for as long as the tier is unavailable.
            let awaited: BTreeSet<_> = notes.replies.iter().map(|waiting| waiting.claim).collect();
            claims.retain(|claim| awaited.contains(claim) || step.groups[slot].applied.streams.get(*claim).is_some());
            notes.queued.append(&mut claims);
            notes.next_us = step.now.mono_us + RETRY_US;
            return;
        }
        let count = notes.replies.iter().take_while(|waiting| claims.contains(&waiting.claim)).count();
        for WaitingReply { to, reply, .. } in notes.replies.drain(..count) {
            replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        }
    }

    /// Returns true if no reply is waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.groups.values().all(|notes| notes.replies.is_empty())
    }

    /// Drops the state of a group. Returns the requests that waited for its notes.
    pub(super) fn remove_group(&mut self, slot: GroupSlot) -> Vec<ReplyTo> {
        self.groups.remove(&slot).into_iter().flat_map(|notes| notes.replies).map(|waiting| waiting.to).collect()
    }

    /// Returns the time at which [`Self::poll`] next has work.
    pub(super) fn next_us(&self, groups: &Groups, is_draining: bool) -> Option<u64> {
        let deadlines = self.groups.iter().flat_map(|(slot, notes)| {
            let late_us = notes.replies.front().map(|oldest| oldest.since_us + wait_us(&groups[*slot], is_draining));
            [notes.is_ready().then_some(notes.next_us), late_us]
        });
        deadlines.flatten().min()
    }

    pub(super) fn check_invariants(&self) {
        for notes in self.groups.values() {
            let is_in_flight = |claim| notes.in_flight.as_ref().is_some_and(|(_, claims)| claims.contains(&claim));
            assert!(
                notes
                    .replies
                    .iter()
                    .all(|waiting| notes.queued.contains(&waiting.claim) || is_in_flight(waiting.claim)),
                "a reply must wait for a claim that will be uploaded"
            );
        }
    }
}

impl GroupNotes {
    /// Returns true if a note can be uploaded at `next_us`.
    fn is_ready(&self) -> bool {
        !self.queued.is_empty() && self.in_flight.is_none()
    }

    /// Reports an unknown outcome for claims that exist, but whose upload takes too long. The upload continues.
    fn fail_late_replies(&mut self, step: &mut Step<'_>, replicator: &mut Replicator, slot: GroupSlot) {
        let wait_us = wait_us(&step.groups[slot], step.cx.is_draining);
        let count = self.replies.partition_point(|waiting| waiting.since_us + wait_us <= step.now.mono_us);
        for waiting in self.replies.drain(..count) {
            let reply = Reply::Failed(Unavailable::TierTimeout.into());
            replicator.reply_committed(&step.cx.config, waiting.to, reply, step.effects);
        }
    }

    fn start_upload(&mut self, step: &mut Step<'_>, replicator: &mut Replicator, slot: GroupSlot) {
        if step.cx.halt.is_some() {
            return;
        }
        let claims = std::mem::take(&mut self.queued);
        let Some(id) = step.groups[slot].allocate_chunk_id() else {
            // Another node now leads, and it does not know about these requests.
            for waiting in self.replies.drain(..) {
                replicator.reply_committed(&step.cx.config, waiting.to, outcome_unknown(), step.effects);
            }
            return;
        };
        let bytes = encode_note(step.cx, step.groups, slot, &claims);
        let group = &step.groups[slot];
        let note = CatalogNote { group: group.id, id, index: group.applied_index, bytes };
        step.effects.push(Effect::Tier(TierJob::Note(note)));
        step.cx.stats.tier_notes_total += 1;
        self.in_flight = Some((id, claims));
        self.next_us = step.now.mono_us + PAUSE_US;
    }
}

/// Encodes a note with the current rows of these claims and the names of their basins.
fn encode_note(cx: &Context, groups: &Groups, slot: GroupSlot, claims: &BTreeSet<StreamId>) -> Bytes {
    let group = &groups[slot];
    let mut pieces = PieceWriter::default();
    let mut basins = BTreeMap::new();
    for stream in claims.iter().filter_map(|id| group.applied.streams.get(*id)) {
        let mut w = Writer::new();
        w.u32(group.id.0).u64(group.row_as_of(stream)).u32(1);
        put_row_without_index(&mut w, stream);
        pieces.push(PieceKind::Rows, w);
        let name = group.leader_state.as_ref().and_then(|leader_state| leader_state.claim_basins.get(&stream.basin));
        if let Some(name) = name {
            basins.entry(stream.basin).or_insert_with(|| BasinInfo::new(stream.basin, name.clone(), stream.created_ms));
        }
    }
    pieces.push(PieceKind::Basins, basins_payload(0, 0, basins.values()));
    let begin = catalog::begin(cx.config.routes.data_groups().len());
    let end = catalog::end(group.id, group.applied_index, cx.config.segment_bytes);
    [begin, pieces.finish().to_vec(), end.to_vec()].concat().into()
}

/// Returns the time for which a reply of `group` waits for the tier.
const fn wait_us(group: &Group, is_draining: bool) -> u64 {
    if is_draining || group.leader_state.is_none() { WAIT_SHORT_US } else { WAIT_US }
}

/// The minimum time between two notes of a group, because each object costs money.
const PAUSE_US: u64 = 50_000;
/// The delay after a failed upload.
const RETRY_US: u64 = 500_000;
/// The maximum time that a reply waits for the tier.
const WAIT_US: u64 = 10_000_000;
/// The same limit while the node is shutting down or no longer leads, so that the client can soon try the new leader.
const WAIT_SHORT_US: u64 = 2_000_000;
