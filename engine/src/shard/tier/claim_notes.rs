//! Uploads pending claims (`model::claim`) to the tier, so that they can become ready.
//!
//! A Standard or Express stream must survive the loss of all disks, but requests find it only through its claim, which
//! is a row of a Raft group. That group's catalog in the tier can be a minute old. On `Op::NoteClaim`, the leader
//! therefore uploads a *note*: a small catalog with only the requested claims and the names of their basins. Each
//! request then continues as a change of its claim's configuration, which makes the claim ready.
//!
//! A failed request, a restart or a new leader leaves the claim pending, and the next request starts again.
//!
//! The deletion of a claim needs no note. If a restore brings the claim back, it has no stream and is removed again.
//!
//! See docs/contributors/design/tier.md#storage-classes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use model::omitted_limits::OmittedLimits;
use model::planted_bugs::planted;
use model::{BasinInfo, BasinName, GroupId, StreamId, Unavailable};
use tiering::ChunkId;

use crate::event::{CatalogNote, Effect, Now, Op, Reply, ReplyTo, Request, StreamSpec, Target, TierJob};
use crate::format::catalog;
use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::codec::Writer;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::op::basins_payload;

/// The requests that wait until their claims are in the tier.
#[derive(Debug, Default)]
pub(crate) struct ClaimNotes {
    groups: BTreeMap<GroupSlot, GroupNotes>,
}

/// A group uploads one note at a time, with the claims of all waiting requests.
#[derive(Debug, Default)]
struct GroupNotes {
    /// The ID and the claims of the note that is being uploaded.
    in_flight: Option<(ChunkId, BTreeSet<StreamId>)>,
    /// The earliest time for the next note.
    next_us: u64,
    /// The requests, oldest first. Each fails after [`WAIT_US`] at the latest.
    waiting: VecDeque<WaitingRequest>,
}

#[derive(Debug)]
struct WaitingRequest {
    claim: StreamId,
    since_us: u64,
    to: ReplyTo,
    /// The claim's row. It also has the name of the basin, which a data group does not know.
    target: Target,
    /// The configuration of the ready claim.
    ready: StreamSpec,
}

impl ClaimNotes {
    /// Holds a request until its claim is in the tier. `target` addresses the claim by its ID.
    pub(crate) fn enqueue(&mut self, now: Now, claim: StreamRef, to: ReplyTo, target: Target, ready: StreamSpec) {
        let request = WaitingRequest { claim: claim.id, since_us: now.mono_us, to, target, ready };
        self.groups.entry(claim.slot).or_default().waiting.push_back(request);
    }

    /// Fails the requests that cannot wait any longer, and starts the uploads that are due.
    pub(crate) fn poll(&mut self, step: &mut Step<'_>) {
        self.groups.retain(|slot, notes| {
            notes.fail_late_requests(step, *slot);
            if notes.needs_upload() && step.now.mono_us >= notes.next_us {
                notes.next_us = step.now.mono_us + PAUSE_US;
                let group = &step.groups[*slot];
                if group.may_upload() && group.applied.lineage.rewind.is_none() && step.cx.halt.is_none() {
                    notes.start_upload(step, *slot);
                }
            }
            step.now.mono_us < notes.next_us || notes.in_flight.is_some()
        });
    }

    /// Handles the end of an upload. Returns the requests that make its claims ready, which the caller must serve.
    ///
    /// `id` contains the term, so it cannot match a note of a later replica of the group.
    pub(crate) fn on_upload_done(
        &mut self,
        step: &Step<'_>,
        group: GroupId,
        id: ChunkId,
        is_uploaded: bool,
    ) -> Vec<Request> {
        let Some(notes) = step.groups.slot(group).and_then(|slot| self.groups.get_mut(&slot)) else {
            return Vec::new();
        };
        let Some((_, claims)) = notes.in_flight.take_if(|(in_flight, _)| *in_flight == id) else { return Vec::new() };
        if !is_uploaded {
            notes.next_us = step.now.mono_us + RETRY_US;
        }
        let mut noted = Vec::new();
        for request in std::mem::take(&mut notes.waiting) {
            let is_noted = planted!(is_uploaded && claims.contains(&request.claim), RetryOvertakesNote =>
                (is_uploaded && claims.contains(&request.claim))
                    || notes.waiting.iter().any(|earlier| earlier.claim == request.claim));
            if is_noted {
                noted.push(request.into_ready_request());
            } else {
                notes.waiting.push_back(request);
            }
        }
        noted
    }

    /// Returns true if no request is waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.groups.values().all(|notes| notes.waiting.is_empty())
    }

    /// Drops the state of a group. Returns the requests that waited for its notes.
    pub(super) fn remove_group(&mut self, slot: GroupSlot) -> Vec<ReplyTo> {
        self.groups.remove(&slot).into_iter().flat_map(|notes| notes.waiting).map(|request| request.to).collect()
    }

    /// Returns the time at which [`Self::poll`] next has work.
    pub(super) fn next_us(&self, groups: &Groups, is_draining: bool) -> Option<u64> {
        let deadlines = self.groups.iter().flat_map(|(slot, notes)| {
            let late_us = notes.waiting.front().map(|oldest| oldest.since_us + patience(&groups[*slot], is_draining).0);
            [notes.needs_upload().then_some(notes.next_us), late_us]
        });
        deadlines.flatten().min()
    }
}

impl GroupNotes {
    /// Returns true if a note must be uploaded at `next_us`.
    fn needs_upload(&self) -> bool {
        !self.waiting.is_empty() && self.in_flight.is_none()
    }

    fn fail_late_requests(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let (wait_us, reason) = patience(&step.groups[slot], step.cx.is_draining);
        let count = self.waiting.partition_point(|request| request.since_us + wait_us <= step.now.mono_us);
        for request in self.waiting.drain(..count) {
            step.effects.reply(request.to, Reply::Failed(reason.clone().into()));
        }
    }

    fn start_upload(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let id = step.groups[slot].allocate_chunk_id().expect("requests wait only on the leader");
        let claims: BTreeMap<_, _> =
            self.waiting.iter().map(|request| (request.claim, &request.target.basin)).collect();
        let group = &step.groups[slot];
        let bytes = encode_note(step.cx, group, &claims);
        let note = CatalogNote { group: group.id, id, index: group.applied_index, bytes };
        step.effects.push(Effect::Tier(TierJob::Note(note)));
        step.cx.stats.tier_notes_total += 1;
        self.in_flight = Some((id, claims.into_keys().collect()));
    }
}

impl WaitingRequest {
    fn into_ready_request(self) -> Request {
        let op = Op::EnsureStream { target: self.target, spec: self.ready, omitted: OmittedLimits::NONE };
        Request { reply_to: self.to, arrived_us: self.since_us, forwarded_by: None, op }
    }
}

/// Encodes a note with the current rows of these claims, each of which comes with the name of its basin.
///
/// A restore needs those names, because the note may reach the tier before the metadata catalog that has the basin.
fn encode_note(cx: &Context, group: &Group, claims: &BTreeMap<StreamId, &BasinName>) -> Bytes {
    let level = group.feature_level(cx);
    let mut pieces = PieceWriter::default();
    let mut basins = BTreeMap::new();
    for (id, &basin_name) in claims {
        let Some(stream) = group.applied.streams.get(*id) else { continue };
        let mut w = Writer::new();
        w.u32(group.id.0).u64(group.row_as_of(stream)).u32(1);
        put_row_without_index(&mut w, stream, level);
        pieces.push(PieceKind::Rows, w);
        basins
            .entry(stream.basin)
            .or_insert_with(|| BasinInfo::new(stream.basin, basin_name.clone(), stream.created_ms));
    }
    pieces.push(PieceKind::Basins, basins_payload(0, 0, basins.values()));
    catalog::wrap(&pieces.finish(), cx.config.deployment(level), group.id, group.applied_index)
}

/// Returns the time for which a request of `group` waits for the tier, in microseconds, and the reason of its failure
/// after that time.
const fn patience(group: &Group, is_draining: bool) -> (u64, Unavailable) {
    if group.leader_state.is_none() {
        (0, Unavailable::NotLeader)
    } else if is_draining {
        (0, Unavailable::Draining)
    } else {
        (WAIT_US, Unavailable::TierUnreachable)
    }
}

/// The minimum time between two notes of a group, because each object costs money.
const PAUSE_US: u64 = 50_000;
/// The delay after a failed upload.
const RETRY_US: u64 = 500_000;
/// The maximum time that a request waits for the tier.
const WAIT_US: u64 = 10_000_000;
