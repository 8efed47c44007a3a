//! The start of the append path: resolves the stream, checks free space and the append's conditions, and stages the
//! batch.
//!
//! This module also stages stream creation, which an append can trigger, and defines how much log space each kind of
//! write must leave free.

use model::mutation::{Mutation, planted};
use model::record::Command;
use model::{Batch, Failure, FencingToken, Rejected, StreamId, Unavailable};

use crate::event::{Append, Effects, Now, Origin, Reply, ReplyTo, StreamSpec, Target};
use crate::shard::Shard;
use crate::shard::group::Ticket;
use crate::shard::stage::Answer;
use crate::stream::admit::{Conditions, admit};
use crate::stream::ahead::{Outlook, View};
use crate::stream::op::ControlOp;
use crate::stream::state::Stream;

/// A failure, and the apply point at which the state that caused it is durable. The reply waits for that point.
pub(crate) type Refusal = (Failure, Ticket);

/// The kind of a log write, which determines how much free space the write must leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Records, streams, basins and access tokens, which occupy space indefinitely.
    Data,
    /// Configuration changes, fences and leases. They are small, but clients can send any number of them.
    Change,
    /// Frames replicated from a leader, which had space for them. The space that they leave is for votes.
    Following,
    /// Replicated frames that cannot reach a quorum without this replica. They may use half of a spare segment.
    Needed,
    /// Frames that the log cleaner relocates to free their segments.
    Moving,
    /// Trims, deletions and revocations. Their number is bounded, so they may use all remaining space.
    Room,
}

impl Purpose {
    const fn leaves_bytes(self, segment_bytes: u64) -> u64 {
        match self {
            Self::Data => RESERVE_BYTES + moving_bytes(segment_bytes),
            Self::Change => LAST_BYTES + moving_bytes(segment_bytes),
            Self::Following | Self::Moving => LAST_BYTES,
            Self::Needed => moving_bytes(segment_bytes) - segment_bytes / 2,
            Self::Room => 0,
        }
    }
}

/// Returns the log space reserved for the cleaner: one segment to relocate frames into and one to continue in, because
/// relocated frames take effect only after the writer has left their segment. Without this reserve, a log full of dead
/// records could never be cleaned.
pub(crate) const fn moving_bytes(segment_bytes: u64) -> u64 {
    2 * segment_bytes
}

/// Returns the amount of free space below which appends are rejected.
pub(crate) const fn full_bytes(segment_bytes: u64) -> u64 {
    MARGIN_BYTES + Purpose::Data.leaves_bytes(segment_bytes)
}

/// A stream on this shard: the index of its group and the ID of its incarnation.
pub(crate) type Place = (usize, StreamId);

impl Shard {
    pub(crate) fn append(&mut self, now: Now, to: ReplyTo, arrived_us: u64, append: Append, effects: &mut Effects) {
        if append.session.is_some_and(|s| self.poisoned.contains(&s)) {
            effects.reply(to, Reply::Failed(Unavailable::SessionPoisoned.into()));
            return;
        }
        let session = append.session;
        let target = Mutation::SeqNumReused.is_on().then(|| append.target.clone());
        let tried = self.try_append(now, to, arrived_us, append);
        if let Ok(Some(place)) = tried {
            if let Some(session) = session {
                self.poisoned.insert(session);
            }
            let reply = Reply::OtherCipher(place.1, self.stream(place).agreed.cipher);
            self.reply_after(self.ticket_of_existence(place), to, reply, effects);
        }
        if let Err(refusal) = tried {
            if let Some(Ok(Some((group, id)))) = target.map(|target| self.find(&target)) {
                let (ahead, agreed) = self.state.groups[group].faces();
                ahead.streams.rewind(&agreed.catalog, id);
            }
            if let Some(session) = session.filter(|_| !Mutation::SessionNotPoisoned.is_on()) {
                self.poisoned.insert(session);
            }
            self.fail(to, refusal, effects);
        }
    }

    /// Stages the batch, or returns the stream if the stream's cipher differs from the batch's.
    ///
    /// This is the only place that enforces that every record is encrypted with its stream's cipher, or is plaintext if
    /// the stream has none.
    fn try_append(&mut self, now: Now, to: ReplyTo, arrived_us: u64, append: Append) -> Result<Option<Place>, Refusal> {
        let Append { target, batch, match_seq_num, fencing_token, create, session: _, origin } = append;
        if let Err(full) = self.check_space(self.purpose(&target, &batch)) {
            // A stream on a storage-class shard needs no space here, so prefer the redirect.
            return Err(self
                .find(&target)
                .err()
                .filter(|(why, _)| matches!(why, Failure::Elsewhere(_)))
                .unwrap_or(full));
        }
        let place = self.resolve_to_write(now, &target, create)?;
        if self.is_through_stuck(place) {
            return Err((Unavailable::TierBehind.into(), self.ticket(place)));
        }
        self.meet_basin(place, &target);
        let stream = self.state.groups[place.0].view(place.1).expect("just resolved");
        let (ticket, cipher) = (Ticket { group: place.0, index: stream.touched() }, stream.agreed.cipher);
        if planted!(batch.cipher() != cipher, CipherIgnored => false) {
            return Ok(Some(place));
        }
        let fencing_token: Option<&FencingToken> = fencing_token.as_ref();
        let conditions = Conditions { match_seq_num, fencing_token };
        let admitted = admit(stream, &batch, conditions, now.wall_ms, &mut self.timestamps);
        let admitted = admitted.map_err(|rejected| {
            let early = (Mutation::SeqNumMismatchEarly.is_on() && matches!(rejected, Rejected::SeqNumMismatch(_)))
                || (Mutation::TokenMismatchEarly.is_on() && matches!(rejected, Rejected::FencingTokenMismatch(_)));
            (Failure::Rejected(rejected), if early { Ticket::AT_ONCE } else { ticket })
        })?;
        self.stage_batch(now, place, &batch, admitted, (Answer::Ack(to), arrived_us));
        if let Some(Origin { node, number, .. }) = origin.map(|origin| *origin) {
            self.stage_control(place.0, ControlOp::Origin { node, number }, None);
        }
        Ok(None)
    }

    /// Classifies a batch by its effect on log space.
    fn purpose(&self, target: &Target, batch: &Batch) -> Purpose {
        if !batch.has_commands() || !batch.records().iter().all(|r| r.is_command) {
            return Purpose::Data;
        }
        let trims = batch.records().iter().filter_map(|r| match r.command(batch.bytes()) {
            Some(Command::Trim(up_to)) => Some(up_to),
            Some(Command::Fence(_)) | None => None,
        });
        let up_to = trims.max().unwrap_or(0);
        let makes_room = |place| {
            let stream = self.stream(place);
            stream.agreed.trim_point < up_to.min(stream.next().seq_num)
        };
        match self.find(target) {
            Ok(Some(place)) if makes_room(place) => Purpose::Room,
            Ok(Some(_)) => Purpose::Change,
            Ok(None) | Err(_) => Purpose::Data,
        }
    }

    pub(crate) fn open_session(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        effects: &mut Effects,
    ) {
        match self.resolve_to_write(now, target, create) {
            Ok(place) => {
                let reply = Reply::Opened(place.1, self.stream(place).agreed.cipher);
                self.reply_after(self.ticket_of_existence(place), to, reply, effects);
            }
            Err(refusal) => self.fail(to, refusal, effects),
        }
    }

    /// Rejects a write if only reserved log space is left, or if there is no memory to index it.
    pub(crate) fn check_space(&mut self, purpose: Purpose) -> Result<(), Refusal> {
        let room = self.space.room_bytes(self.writer.end());
        if self.has_space(room, purpose) && self.peers.shortages.allow(purpose) {
            return Ok(());
        }
        if self.hasten_trims() {
            return self.check_space(purpose);
        }
        self.stats.rejected_full_total += 1;
        // A failure to open a segment, table or checkpoint does not mean that the log is full, and trimming would not
        // help.
        let lacks_checkpoint = self.checkpoint.is_short_of_means && self.space.waits_for_checkpoint();
        let is_short_of_means = lacks_checkpoint
            || self.space.is_short_of_means()
            || self.tables.is_short_of_means()
            || self.is_index_full();
        let unavailable = if is_short_of_means {
            Unavailable::Busy { retry_after_ms: SHORTAGE_RETRY_MS }
        } else if self.is_being_emptied() {
            Unavailable::Busy { retry_after_ms: EMPTIED_RETRY_MS }
        } else if self.config.has_tier {
            Unavailable::TierBehind
        } else {
            Unavailable::LogFull
        };
        Err((unavailable.into(), Ticket::AT_ONCE))
    }

    /// Returns true if segments are about to become free without client action. After records are trimmed, expire or
    /// are relocated, it takes a while to detect that and to record it in a checkpoint.
    pub(crate) fn is_being_emptied(&self) -> bool {
        self.tables.is_emptying() || (self.space.waits_for_checkpoint() && !self.checkpoint.has_failed())
    }

    /// Like [`Self::check_space`], but sends the rejection to `to` and returns false on failure.
    pub(crate) fn may_use_space(&mut self, purpose: Purpose, to: ReplyTo, effects: &mut Effects) -> bool {
        match self.check_space(purpose) {
            Ok(()) => true,
            Err(refusal) => {
                self.fail(to, refusal, effects);
                false
            }
        }
    }

    /// Returns true if there is enough log space and index memory for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_space(&self, room: u64, purpose: Purpose) -> bool {
        self.has_log(room, purpose) && !(purpose == Purpose::Data && self.is_index_full())
    }

    /// Returns true if there is enough log space for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_log(&self, room: u64, purpose: Purpose) -> bool {
        let mut leaves_bytes = purpose.leaves_bytes(self.geometry.segment_bytes);
        if purpose == Purpose::Moving && self.space.cannot_make() {
            // Relocation frees nothing until the writer moves to another segment, so keep the rest for trims and
            // deletions.
            leaves_bytes = RESERVE_BYTES;
        }
        if matches!(purpose, Purpose::Data | Purpose::Change) && self.space.cannot_make() {
            // Segments that cannot be created cannot be reserved, and that space returns without the cleaner's help.
            leaves_bytes -= moving_bytes(self.geometry.segment_bytes);
        }
        if matches!(purpose, Purpose::Data | Purpose::Change | Purpose::Following) {
            leaves_bytes += self.space.spare_bytes();
        }
        let needed = self.writer.pending_bytes() + MARGIN_BYTES + leaves_bytes;
        // A log that is still preparing its first segment is not full: the request waits in the open extent.
        room >= needed || (self.space.current().is_none() && room > 0)
    }

    /// Returns true if the index is at its memory limit and its entries cannot be flushed to tables.
    pub(crate) fn is_index_full(&self) -> bool {
        self.index_bytes >= self.config.index_bytes_max && self.tables.is_behind()
    }

    /// Returns the stream to append to. Creates a missing stream if `create` is given.
    pub(crate) fn resolve_to_write(
        &mut self,
        now: Now,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<Place, Refusal> {
        match self.find(target)? {
            Some(place) => match self.stream(place).outlook() {
                Outlook::Creating | Outlook::Active => Ok(place),
                Outlook::DeletingSoon | Outlook::DeletingUnseen | Outlook::Deleting => {
                    Err((deleting(target), self.ticket(place)))
                }
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), Ticket::AT_ONCE)),
            },
        }
    }

    /// Finds the stream with the target's name, and its incarnation if specified, in any lifecycle state.
    pub(crate) fn find(&self, target: &Target) -> Result<Option<Place>, Refusal> {
        if self.is_draining {
            return Err((Unavailable::Draining.into(), Ticket::AT_ONCE));
        }
        let group = self.state.group(target.group).expect("the router sends requests to the shard that hosts their group");
        if let Some(id) = target.incarnation {
            // The ID alone is not enough: if a leader's uncommitted creation is lost, its ID is assigned again.
            let is_meant = |stream: &Stream| stream.basin == target.basin_id && stream.name == target.stream;
            return match self.state.groups[group].view(id) {
                Some(view) if is_meant(view.agreed) => Ok(Some((group, id))),
                Some(_) | None => Err((not_found(target), Ticket::AT_ONCE)),
            };
        }
        let found = self.state.groups[group].find(target.basin_id, &target.stream);
        self.unless_elsewhere(target, found.map(|id| (group, id)))
    }

    /// Returns the leader's view of a stream, which includes pending changes.
    pub(crate) fn stream(&self, (group, id): Place) -> View<'_> {
        self.state.groups[group].view(id).expect("the stream was just resolved")
    }

    /// Returns the apply point of all currently pending changes to a stream.
    pub(crate) fn ticket(&self, place: Place) -> Ticket {
        Ticket { group: place.0, index: self.stream(place).touched() }
    }

    /// Returns the apply point after which the stream's ID may be sent to a client. Only a pending creation has to
    /// wait: until it is durable, its ID may still be assigned to another stream.
    fn ticket_of_existence(&self, place: Place) -> Ticket {
        match self.stream(place).outlook() {
            Outlook::Creating if !Mutation::OpenedEarly.is_on() => self.ticket(place),
            Outlook::Creating
            | Outlook::Active
            | Outlook::DeletingSoon
            | Outlook::DeletingUnseen
            | Outlook::Deleting => Ticket::AT_ONCE,
        }
    }

    /// Stages the creation of a stream, which accepts appends immediately.
    pub(crate) fn stage_create(
        &mut self,
        now: Now,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        to: Option<ReplyTo>,
    ) -> Result<Place, Refusal> {
        self.check_space(Purpose::Data)?;
        if self.state.streams_count() >= self.config.streams_max {
            return Err((Rejected::TooManyStreams.into(), Ticket::AT_ONCE));
        }
        let group = self.state.group(target.group).expect("the router sends requests to the shard that hosts their group");
        if self.state.refuses(group, target.basin_id) {
            return Err((Rejected::BasinDeleting(target.basin.clone()).into(), Ticket::AT_ONCE));
        }
        self.take_in(target, &spec)?;
        let index = self.state.groups[group].next_index();
        let (ahead, agreed) = self.state.groups[group].faces();
        let Some(id) = ahead.streams.allocate(&agreed.catalog) else {
            let why =
                "the group that this name maps to has used all of its four billion stream IDs; choose another \
                 stream name";
            return Err((Rejected::Invalid(why.to_owned()).into(), Ticket::AT_ONCE));
        };
        let mut stream = Stream::new(id, target.basin_id, target.stream.clone(), spec.config, now.wall_ms);
        (stream.cipher, stream.request_key) = (spec.cipher, request_key);
        let info = stream.info();
        let op = ControlOp::CreateStream {
            id,
            basin: target.basin_id,
            name: target.stream.clone(),
            config: stream.config.clone(),
            cipher: stream.cipher,
            created_ms: stream.created_ms,
            request_key,
        };
        ahead.streams.create(stream, index);
        self.meet_basin((group, id), target);
        let reply = to.map(|to| (to, Reply::Stream(info, crate::event::Provision::Created)));
        self.stage_control(group, op, reply);
        Ok((group, id))
    }
}

pub(crate) fn not_found(target: &Target) -> Failure {
    Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into()
}

pub(crate) fn deleting(target: &Target) -> Failure {
    Rejected::StreamDeleting(target.basin.clone(), target.stream.clone()).into()
}

/// The retry delay when file descriptors or memory are exhausted. Segment preparation is retried at the same interval.
const SHORTAGE_RETRY_MS: u32 = 1000;
/// The retry delay while space is being reclaimed. A checkpoint takes a few milliseconds.
const EMPTIED_RETRY_MS: u32 = 100;
/// Log space reserved for writes other than data.
const RESERVE_BYTES: u64 = 4 << 20;
/// The part of the reserve that only space-reclaiming writes may use. Otherwise, repeated configuration changes could
/// block a full log permanently.
const LAST_BYTES: u64 = 256 << 10;
/// Log space that in-flight extents may need in addition to their frames, for the unused ends of segments.
const MARGIN_BYTES: u64 = 3 << 20;
