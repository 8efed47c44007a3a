//! Control-plane operations on streams and basins: create, ensure, reconfigure and delete, including the removal of a
//! deleted basin's streams.
//!
//! See `docs/reference/s2-compatibility.md` for their semantics.

use std::sync::Arc;

use model::config::{BasinConfig, BasinReconfiguration, ResolvedStreamConfig, StreamConfig, StreamReconfiguration};
use model::mutation::{Mutation, planted};
use model::{BasinId, BasinName, Failure, GroupId, Rejected};

use crate::event::{
    BasinInfo, Effect, Effects, GroupMessage, Now, Provision, Reply, ReplyTo, StreamInfo, StreamSpec, Target,
};
use crate::metadata::Basin;
use crate::shard::Shard;
use crate::shard::append::{Place, Purpose, Refusal, deleting, not_found};
use crate::shard::group::Ticket;
use crate::shard::state::now_s;
use crate::shard::timer::Chore;
use crate::stream::ahead::Outlook;
use crate::stream::op::ControlOp;
use crate::stream::state::Stream;

impl Shard {
    pub(crate) fn create_stream(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        let existing = match self.live_place(target) {
            Ok(existing) => existing,
            Err(refusal) => return self.fail(to, refusal, effects),
        };
        let Some(place) = existing else {
            if let Err(refusal) = self.stage_create(now, target, spec, request_key, Some(to)) {
                self.fail(to, refusal, effects);
            }
            return;
        };
        let stream = self.stream(place);
        let reply = if request_key.is_some() && stream.agreed.request_key == request_key {
            Reply::Stream(stream.agreed.info(), Provision::Noop)
        } else {
            Reply::Failed(Rejected::StreamExists(target.basin.clone(), target.stream.clone()).into())
        };
        let ticket = planted!(self.ticket(place), CreateRepeatedEarly => Ticket::AT_ONCE);
        self.reply_after(ticket, to, reply, effects);
    }

    pub(crate) fn ensure_stream(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        spec: StreamSpec,
        effects: &mut Effects,
    ) {
        match self.live_place(target) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(None) => {
                if let Err(refusal) = self.stage_create(now, target, spec, None, Some(to)) {
                    self.fail(to, refusal, effects);
                }
            }
            Ok(Some(place)) => {
                let stream = self.stream(place);
                let (info, ticket) = (stream.agreed.info(), self.ticket(place));
                if *stream.config() == spec.config {
                    self.reply_after(ticket, to, Reply::Stream(info, Provision::Noop), effects);
                } else if let Err(refusal) = self.keeps_class(place, &spec.config) {
                    self.fail(to, refusal, effects);
                } else if self.may_use_space(Purpose::Change, to, effects) {
                    self.stage_configure(place, spec.config, Some((to, Reply::Stream(info, Provision::Updated))));
                }
            }
        }
    }

    pub(crate) fn reconfigure_stream(
        &mut self,
        to: ReplyTo,
        target: &Target,
        change: StreamReconfiguration,
        defaults: &StreamConfig,
        effects: &mut Effects,
    ) {
        match self.existing_place(target) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(place) => {
                let config = Arc::new(change.of_stream(self.stream(place).config(), defaults));
                if let Err(refusal) = self.keeps_class(place, &config) {
                    self.fail(to, refusal, effects);
                } else if self.may_use_space(Purpose::Change, to, effects) {
                    self.stage_configure(place, Arc::clone(&config), Some((to, Reply::StreamConfig(config))));
                }
            }
        }
    }

    fn stage_configure(
        &mut self,
        (group, id): Place,
        config: Arc<ResolvedStreamConfig>,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        let index = self.state.groups[group].next_index();
        // New appends use the new configuration immediately.
        let (ahead, agreed) = self.state.groups[group].faces();
        ahead.streams.configure(&agreed.catalog, id, Arc::clone(&config), index);
        self.stage_control(group, ControlOp::ConfigureStream { id, config }, reply);
    }

    pub(crate) fn get_stream_config(&mut self, to: ReplyTo, target: &Target, effects: &mut Effects) {
        match self.existing_place(target) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(place) => {
                let stream = self.stream(place);
                let (config, ticket) = (Arc::clone(stream.config()), self.ticket(place));
                let ticket = planted!(ticket, ConfigToldEarly => Ticket::AT_ONCE);
                self.reply_after(ticket, to, Reply::StreamConfig(config), effects);
            }
        }
    }

    pub(crate) fn delete_stream(&mut self, now: Now, to: ReplyTo, target: &Target, effects: &mut Effects) {
        let place = match self.find(target) {
            Ok(Some(place)) => place,
            Ok(None) => return self.fail(to, (not_found(target), Ticket::AT_ONCE), effects),
            Err(refusal) => return self.fail(to, refusal, effects),
        };
        // After this reply the requester releases its claim, which may be newer than the one this stream was created
        // for.
        self.spend_ticket(target);
        match self.stream(place).outlook() {
            Outlook::Creating | Outlook::Active => {
                if self.may_use_space(Purpose::Room, to, effects) {
                    self.stage_delete(now, place, Some((to, Reply::Done)));
                }
            }
            Outlook::DeletingSoon | Outlook::DeletingUnseen | Outlook::Deleting => {
                let ticket = planted!(self.ticket(place), DeleteRepeatedEarly => Ticket::AT_ONCE);
                self.reply_after(ticket, to, Reply::Done, effects)
            }
        }
    }

    pub(crate) fn stage_delete(&mut self, now: Now, (group, id): Place, reply: Option<(ReplyTo, Reply)>) {
        let index = self.state.groups[group].next_index();
        let (ahead, agreed) = self.state.groups[group].faces();
        ahead.streams.delete(&agreed.catalog, id, index);
        self.stage_control(group, ControlOp::DeleteStream { id, at_ms: now.wall_ms }, reply);
    }

    /// Returns the stream if it exists. Fails if it is being deleted.
    fn live_place(&self, target: &Target) -> Result<Option<Place>, Refusal> {
        let Some(place) = self.find(target)? else { return Ok(None) };
        match self.stream(place).outlook() {
            Outlook::Creating | Outlook::Active => Ok(Some(place)),
            Outlook::DeletingSoon | Outlook::DeletingUnseen | Outlook::Deleting => {
                Err((deleting(target), self.ticket(place)))
            }
        }
    }

    pub(crate) fn existing_place(&self, target: &Target) -> Result<Place, Refusal> {
        self.live_place(target)?.ok_or_else(|| (not_found(target), Ticket::AT_ONCE))
    }

    /// Returns the basin if it exists. Fails if it is being deleted.
    fn live_basin(&self, name: &BasinName) -> Result<Option<(&Basin, Ticket)>, Refusal> {
        if self.is_draining {
            return Err((model::Unavailable::Draining.into(), Ticket::AT_ONCE));
        }
        match self.state.groups[METADATA].basin(name) {
            Some((basin, touched)) if basin.info.deleted_at_ms.is_some() => {
                Err((Rejected::BasinDeleting(name.clone()).into(), in_metadata(touched)))
            }
            other => Ok(other.map(|(basin, touched)| (basin, in_metadata(touched)))),
        }
    }

    pub(crate) fn create_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        match self.live_basin(&name) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(None) => self.make_basin(now, to, name, config, request_key, effects),
            Ok(Some((basin, ticket))) => {
                let reply = if request_key.is_some() && basin.request_key == request_key {
                    Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop)
                } else {
                    Reply::Failed(Failure::Rejected(Rejected::BasinExists(name)))
                };
                self.reply_after(ticket, to, reply, effects);
            }
        }
    }

    pub(crate) fn ensure_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        effects: &mut Effects,
    ) {
        match self.live_basin(&name) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(None) => self.make_basin(now, to, name, config, None, effects),
            Ok(Some((basin, ticket))) if basin.info.config == config => {
                let reply = Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop);
                self.reply_after(ticket, to, reply, effects);
            }
            Ok(Some((basin, _))) => {
                let (info, key) = (BasinInfo { config, ..BasinInfo::clone(&basin.info) }, basin.request_key);
                if self.may_use_space(Purpose::Change, to, effects) {
                    self.stage_basin(info, key, to, Provision::Updated);
                }
            }
        }
    }

    pub(crate) fn reconfigure_basin(
        &mut self,
        to: ReplyTo,
        name: &BasinName,
        change: BasinReconfiguration,
        effects: &mut Effects,
    ) {
        match self.live_basin(name) {
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(None) => self.fail(to, (Rejected::BasinNotFound(name.clone()).into(), Ticket::AT_ONCE), effects),
            Ok(Some((basin, _))) => {
                let (mut info, key) = (BasinInfo::clone(&basin.info), basin.request_key);
                change.apply(&mut info.config);
                if self.may_use_space(Purpose::Change, to, effects) {
                    self.stage_basin(info, key, to, Provision::Updated);
                }
            }
        }
    }

    pub(crate) fn delete_basin(&mut self, now: Now, to: ReplyTo, name: &BasinName, effects: &mut Effects) {
        match self.live_basin(name) {
            // Deletion is idempotent.
            Err((Failure::Rejected(_), ticket)) => self.reply_after(ticket, to, Reply::Done, effects),
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(None) => self.fail(to, (Rejected::BasinNotFound(name.clone()).into(), Ticket::AT_ONCE), effects),
            Ok(Some((basin, _))) => {
                let info = BasinInfo { deleted_at_ms: Some(now.wall_ms), ..BasinInfo::clone(&basin.info) };
                let basin = Basin { info: Arc::new(info), request_key: basin.request_key };
                if self.may_use_space(Purpose::Room, to, effects) {
                    self.stage_put_basin(basin, Some((to, Reply::Done)));
                }
            }
        }
    }

    /// Creates a basin with an unused name, unless the basin limit has been reached.
    fn make_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        let (count, index) = ahead.basins.count(&agreed.metadata);
        let basins_max = self.config.basins_max;
        if count >= basins_max {
            return self.fail(to, (Rejected::TooManyBasins { basins_max }.into(), in_metadata(index)), effects);
        }
        if !self.may_use_space(Purpose::Data, to, effects) {
            return;
        }
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        let id = ahead.basins.allocate(&agreed.metadata);
        let info = BasinInfo { id, name, config, created_at_ms: now.wall_ms, deleted_at_ms: None };
        self.stage_basin(info, request_key, to, Provision::Created);
    }

    fn stage_basin(&mut self, info: BasinInfo, request_key: Option<u64>, to: ReplyTo, provision: Provision) {
        let reply = Reply::Basin(info.clone(), provision);
        self.stage_put_basin(Basin { info: Arc::new(info), request_key }, Some((to, reply)));
    }

    fn stage_put_basin(&mut self, basin: Basin, reply: Option<(ReplyTo, Reply)>) {
        let op = ControlOp::PutBasin { info: Arc::clone(&basin.info), request_key: basin.request_key };
        let group = &mut self.state.groups[METADATA];
        let index = group.next_index();
        if Mutation::DropBeforeDurable.is_on() {
            group.lead().drops.list(&basin);
        }
        let (ahead, agreed) = group.faces();
        ahead.basins.put(&agreed.metadata, basin, index);
        self.stage_control(METADATA, op, reply);
    }

    /// On the metadata leader, requests all data groups to drop the streams of basins whose deletion is durable and
    /// visible. Repeats the request to groups that have not confirmed it for a while.
    pub(crate) fn drop_basins(&mut self, now: Now, effects: &mut Effects) {
        let Some(metadata) = self.state.group(GroupId::METADATA) else { return };
        let Some(lead) = &mut self.state.groups[metadata].lead else { return };
        let now_s = now_s(now);
        if lead.drops.next_s().is_none_or(|at_s| at_s > now_s) {
            return;
        }
        let routes = &self.config.routes;
        let all: Vec<_> =
            routes.data_groups().iter().chain(routes.classes().iter().map(|(it, _)| it)).copied().collect();
        for _ in 0..DROPS_MAX {
            let Some((basin, groups)) = lead.drops.start(now_s, &all) else { return };
            self.work.add(groups.len() as u64);
            for to in groups {
                effects.push(Effect::SendGroup { to: *to, message: GroupMessage::DropBasin(basin) });
            }
        }
    }

    pub(crate) fn group_message(&mut self, now: Now, to: GroupId, message: GroupMessage, effects: &mut Effects) {
        // The message can be dropped: its sender retries with the group's current leader.
        let Some(at) = self.state.group(to) else { return };
        if self.state.groups[at].lead.is_none() {
            return;
        }
        match message {
            GroupMessage::DropBasin(basin) if self.state.has_dropped(at, basin) => {
                self.tell_dropped(at, basin, effects);
            }
            GroupMessage::DropBasin(basin) => self.chores.push_back(Chore::DropBasin(at, basin)),
            GroupMessage::BasinDropped(basin, group) => {
                if let Some(name) = self.state.groups[at].lead().drops.dropped(basin, group) {
                    self.chores.push_back(Chore::PurgeBasin(name));
                }
            }
        }
        self.do_chores(now, effects);
    }

    /// Immediately fails the readers that wait on a basin's streams, after a group has applied the basin's drop.
    pub(crate) fn close_readers_of(&mut self, group: GroupId, basin: BasinId, effects: &mut Effects) {
        let at = self.state.group(group).expect("applied entries belong to a group of this shard");
        let catalog = &self.state.groups[at].agreed.catalog;
        let waited_on = self.waiters.streams_of(group);
        let closed: Vec<_> = waited_on.filter(|id| catalog.get(*id).is_some_and(|s| s.basin == basin)).collect();
        for id in closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.work.add(1);
            self.close_readers((group, id), effects);
        }
    }

    /// Removes a bounded number of streams of a deleted basin.
    pub(crate) fn take_out_streams(&mut self, now: Now, effects: &mut Effects) {
        let streams_max = planted!(TAKE_OUT_MAX, DropInOneStep => usize::MAX);
        let Some((group, basin, change)) = self.state.take_out(streams_max) else { return };
        self.carry(self.state.groups[group].id, change, now.mono_us, effects);
        self.tell_dropped(group, basin, effects);
    }

    /// Notifies the metadata group once a group has dropped a basin and removed all of its streams.
    pub(crate) fn tell_dropped(&self, group: usize, basin: BasinId, effects: &mut Effects) {
        if self.state.has_dropped(group, basin) {
            let message = GroupMessage::BasinDropped(basin, self.state.groups[group].id);
            effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        }
    }
}

/// Returns the apply point of an entry of the metadata group.
pub(crate) const fn in_metadata(index: u64) -> Ticket {
    Ticket { group: METADATA, index }
}

/// Merges the name-ordered stream lists of several groups into one page. Also returns whether more streams follow.
pub(crate) fn merge_lists<'a>(
    lists: impl Iterator<Item = impl Iterator<Item = &'a Stream>>,
    limit: usize,
) -> (Vec<StreamInfo>, bool) {
    let mut lists: Vec<_> = lists.map(Iterator::peekable).collect();
    let mut page = Vec::new();
    while page.len() < limit {
        let heads = lists.iter_mut().enumerate().filter_map(|(at, list)| Some((list.peek()?.name.as_str(), at)));
        let Some((_, first)) = heads.min() else { return (page, false) };
        page.extend(lists[first].next().map(Stream::info));
    }
    let has_more = lists.iter_mut().any(|list| list.peek().is_some());
    (page, has_more)
}

/// The maximum number of basin drops announced per step. The timer continues with the rest.
const DROPS_MAX: usize = 64;
/// The index of the metadata group on its shard. It comes first because it has the lowest group ID.
pub(crate) const METADATA: usize = 0;
/// The maximum number of streams removed per step. That blocks appends and reads for a few hundred microseconds.
const TAKE_OUT_MAX: usize = 128;
