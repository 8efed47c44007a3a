//! Streams and basins: create, ensure, reconfigure, delete, and the deletion of what is in a basin (s2-wire.md 1.8, 4.9).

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
        // New appends follow it at once.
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
        // Whoever is answered lets go of the claim, which may be a later one than this stream had.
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

    /// The stream if there is one; being deleted is a refusal.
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

    /// The basin if there is one; being deleted is a refusal.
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
            // Deleting it again is as good as deleting it.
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

    /// Makes a basin under a name that is free, unless there are as many as may be.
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

    /// The metadata group: tells all data groups to drop the streams of basins whose deletion is durable and has been seen; and
    /// those again that have not said for a while that they did.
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
        // Who is not answered says it again, to whoever leads the group then.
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

    /// The drop of a basin is applied in a group: whoever waits for records of its streams hears of it at once.
    pub(crate) fn close_readers_of(&mut self, group: GroupId, basin: BasinId, effects: &mut Effects) {
        let at = self.state.group(group).expect("what is applied is of a group of this shard");
        let catalog = &self.state.groups[at].agreed.catalog;
        let waited_on = self.waiters.streams_of(group);
        let closed: Vec<_> = waited_on.filter(|id| catalog.get(*id).is_some_and(|s| s.basin == basin)).collect();
        for id in closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.work.add(1);
            self.close_readers((group, id), effects);
        }
    }

    /// Takes some streams out of a basin that is gone.
    pub(crate) fn take_out_streams(&mut self, now: Now, effects: &mut Effects) {
        let streams_max = planted!(TAKE_OUT_MAX, DropInOneStep => usize::MAX);
        let Some((group, basin, change)) = self.state.take_out(streams_max) else { return };
        self.carry(self.state.groups[group].id, change, now.mono_us, effects);
        self.tell_dropped(group, basin, effects);
    }

    /// Tells the metadata group when a group has dropped a basin and has none of its streams left.
    pub(crate) fn tell_dropped(&self, group: usize, basin: BasinId, effects: &mut Effects) {
        if self.state.has_dropped(group, basin) {
            let message = GroupMessage::BasinDropped(basin, self.state.groups[group].id);
            effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        }
    }
}

/// The ticket of an entry of the metadata group.
pub(crate) const fn in_metadata(index: u64) -> Ticket {
    Ticket { group: METADATA, index }
}

/// One page out of what several groups have in order of name, and whether there is more.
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

/// Basins that groups are told of in one step; the next go on with the timer.
const DROPS_MAX: usize = 64;
/// The position of the metadata group on the shard that has it: it has the lowest number.
pub(crate) const METADATA: usize = 0;
/// Streams taken out in one go: a few hundred microseconds of work, for which appends and reads wait.
const TAKE_OUT_MAX: usize = 128;
