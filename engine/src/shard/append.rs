//! Appends: resolve, admit, stage; and how a missing stream comes to be.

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

/// Why not, and when the state that says so is durable.
pub(crate) type Refusal = (Failure, Ticket);

/// What the log is used for, and so how much of it has to stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Records, streams, basins, tokens: they take room for good.
    Data,
    /// Configurations, fences, leases: little, but as often as somebody likes.
    Change,
    /// Frames of other replicas, which a leader has had room for. What they leave is for votes.
    Following,
    /// Those of them that no quorum takes without this replica. They may have half a spare segment.
    Needed,
    /// Frames that are moved so that the segments they lie in come free.
    Moving,
    /// Trims, deletions, revocations: they end.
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

/// Log kept for what the cleaner moves: a segment to move to, and one to go on in, since what was moved counts only once its segment
/// has been left. Without it a log that is full of dead records would stay so.
pub(crate) const fn moving_bytes(segment_bytes: u64) -> u64 {
    2 * segment_bytes
}

/// With less room than this, appends are refused.
pub(crate) const fn full_bytes(segment_bytes: u64) -> u64 {
    MARGIN_BYTES + Purpose::Data.leaves_bytes(segment_bytes)
}

/// A stream on this shard: the position of its group, and its incarnation.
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

    /// Stages the batch, or names the stream that wants another cipher than the batch has. The one place that holds: no
    /// clear record in a stream with a cipher, no sealed one in a stream without, none under another cipher.
    fn try_append(&mut self, now: Now, to: ReplyTo, arrived_us: u64, append: Append) -> Result<Option<Place>, Refusal> {
        let Append { target, batch, match_seq_num, fencing_token, create, session: _, origin } = append;
        if let Err(full) = self.check_space(self.purpose(&target, &batch)) {
            // A stream of a class needs no room here.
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

    /// What a batch would use the log for.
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

    /// Refuses what takes log when there is none but the reserve, or no memory to index it.
    pub(crate) fn check_space(&mut self, purpose: Purpose) -> Result<(), Refusal> {
        let room = self.space.room_bytes(self.writer.end());
        if self.has_space(room, purpose) && self.peers.shortages.allow(purpose) {
            return Ok(());
        }
        if self.hasten_trims() {
            return self.check_space(purpose);
        }
        self.stats.rejected_full_total += 1;
        // That no segment, table or checkpoint can be opened now is not the log's fault, and nothing that a trim would help.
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

    /// Whether segments come free by themselves: something in them was trimmed, has expired or is moved elsewhere, and it takes a
    /// while until that is known and in a checkpoint.
    pub(crate) fn is_being_emptied(&self) -> bool {
        self.tables.is_emptying() || (self.space.waits_for_checkpoint() && !self.checkpoint.has_failed())
    }

    /// The same; false when the refusal is on its way.
    pub(crate) fn may_use_space(&mut self, purpose: Purpose, to: ReplyTo, effects: &mut Effects) -> bool {
        match self.check_space(purpose) {
            Ok(()) => true,
            Err(refusal) => {
                self.fail(to, refusal, effects);
                false
            }
        }
    }

    /// Whether there is log for it, and memory to index it, with `room` bytes to write.
    pub(crate) fn has_space(&self, room: u64, purpose: Purpose) -> bool {
        self.has_log(room, purpose) && !(purpose == Purpose::Data && self.is_index_full())
    }

    /// Whether there is log for it.
    pub(crate) fn has_log(&self, room: u64, purpose: Purpose) -> bool {
        let mut leaves_bytes = purpose.leaves_bytes(self.geometry.segment_bytes);
        if purpose == Purpose::Moving && self.space.cannot_make() {
            // What is moved gains nothing before its segment is left for another one: what is left is for trims and deletions.
            leaves_bytes = RESERVE_BYTES;
        }
        if matches!(purpose, Purpose::Data | Purpose::Change) && self.space.cannot_make() {
            // What is not to be had cannot be kept, and comes back without our doing.
            leaves_bytes -= moving_bytes(self.geometry.segment_bytes);
        }
        if matches!(purpose, Purpose::Data | Purpose::Change | Purpose::Following) {
            leaves_bytes += self.space.spare_bytes();
        }
        let needed = self.writer.pending_bytes() + MARGIN_BYTES + leaves_bytes;
        // A log that is still getting its first segment is not full: the request waits in the open extent.
        room >= needed || (self.space.current().is_none() && room > 0)
    }

    /// Whether the index has all the memory that it may have, and tables do not take its entries: they cannot be written.
    pub(crate) fn is_index_full(&self) -> bool {
        self.index_bytes >= self.config.index_bytes_max && self.tables.is_behind()
    }

    /// The stream to append to, created if it is missing and may be.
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

    /// The stream of this name (and incarnation, if the target has one), in whatever state.
    pub(crate) fn find(&self, target: &Target) -> Result<Option<Place>, Refusal> {
        if self.is_draining {
            return Err((Unavailable::Draining.into(), Ticket::AT_ONCE));
        }
        let group = self.state.group(target.group).expect("the router sends a stream to the shard of its group");
        if let Some(id) = target.incarnation {
            // The number alone is no proof: a leader that lost what it had given a number to has it given again.
            let is_meant = |stream: &Stream| stream.basin == target.basin_id && stream.name == target.stream;
            return match self.state.groups[group].view(id) {
                Some(view) if is_meant(view.agreed) => Ok(Some((group, id))),
                Some(_) | None => Err((not_found(target), Ticket::AT_ONCE)),
            };
        }
        let found = self.state.groups[group].find(target.basin_id, &target.stream);
        self.unless_elsewhere(target, found.map(|id| (group, id)))
    }

    /// A stream as its leader sees it: with what is on its way.
    pub(crate) fn stream(&self, (group, id): Place) -> View<'_> {
        self.state.groups[group].view(id).expect("a place that was just found")
    }

    /// When all that is seen of a stream now is agreed on.
    pub(crate) fn ticket(&self, place: Place) -> Ticket {
        Ticket { group: place.0, index: self.stream(place).touched() }
    }

    /// When a stream may be told of: at once, but for one that is being created. Until that is durable its number may yet become
    /// another's.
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

    /// Stages a creation; the stream takes appends at once.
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
        let group = self.state.group(target.group).expect("the router sends a stream to the shard of its group");
        if self.state.refuses(group, target.basin_id) {
            return Err((Rejected::BasinDeleting(target.basin.clone()).into(), Ticket::AT_ONCE));
        }
        self.take_in(target, &spec)?;
        let index = self.state.groups[group].next_index();
        let (ahead, agreed) = self.state.groups[group].faces();
        let Some(id) = ahead.streams.allocate(&agreed.catalog) else {
            let why =
                "four billion streams were made beside this one, and there is no number left for it: take another name";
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

/// What is told to whoever found no room since descriptors or memory are short: segments are tried again as often.
const SHORTAGE_RETRY_MS: u32 = 1000;
/// What is told to whoever found no room while some is being made: a checkpoint takes some milliseconds.
const EMPTIED_RETRY_MS: u32 = 100;
/// Log kept for what is not data.
const RESERVE_BYTES: u64 = 4 << 20;
/// The last of it is for what makes room only: else a thousand changes of a configuration close a full log for good.
const LAST_BYTES: u64 = 256 << 10;
/// Log that the extents on their way may need beside their frames: ends of segments.
const MARGIN_BYTES: u64 = 3 << 20;
