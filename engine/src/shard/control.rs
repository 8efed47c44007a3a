//! Control-plane operations on streams and basins: create, ensure, reconfigure and delete, including the removal of a
//! deleted basin's streams.
//!
//! See `docs/reference/s2-compatibility.md` for their semantics.

pub(crate) mod claims;
pub(crate) mod lease;
pub(crate) mod tokens;
pub(crate) mod usage;

use std::sync::Arc;

use model::config::{BasinConfig, BasinReconfiguration, ResolvedStreamConfig, StreamConfig, StreamReconfiguration};
use model::planted_bugs::{Mutation, planted};
use model::{BasinId, BasinName, Failure, GroupId, Rejected};

use crate::event::{
    BasinInfo, Effect, Effects, GroupMessage, Now, Provision, Reply, ReplyTo, StreamInfo, StreamSpec, Target,
};
use crate::metadata::Basin;
use crate::shard::Shard;
use crate::shard::state::group::ApplyPoint;
use crate::shard::state::now_s;
use crate::shard::timer::BackgroundTask;
use crate::shard::write::append::{PendingFailure, StreamRef, WritePurpose, not_found, stream_deleting};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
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
        let existing = match self.find_live_stream(target) {
            Ok(existing) => existing,
            Err(failure) => return self.fail(to, failure, effects),
        };
        let Some(stream_ref) = existing else {
            if let Err(failure) = self.stage_create(now, target, spec, request_key, Some(to)) {
                self.fail(to, failure, effects);
            }
            return;
        };
        let stream = self.stream(stream_ref);
        let reply = if request_key.is_some() && stream.applied.request_key == request_key {
            Reply::Stream(stream.applied.info(), Provision::Noop)
        } else {
            Reply::Failed(Rejected::StreamExists(target.basin.clone(), target.stream.clone()).into())
        };
        let apply_point = planted!(self.apply_point(stream_ref), CreateRepeatedEarly => ApplyPoint::IMMEDIATE);
        self.reply_after(apply_point, to, reply, effects);
    }

    pub(crate) fn ensure_stream(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        spec: StreamSpec,
        effects: &mut Effects,
    ) {
        match self.find_live_stream(target) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(None) => {
                if let Err(failure) = self.stage_create(now, target, spec, None, Some(to)) {
                    self.fail(to, failure, effects);
                }
            }
            Ok(Some(stream_ref)) => {
                let stream = self.stream(stream_ref);
                let (info, apply_point) = (stream.applied.info(), self.apply_point(stream_ref));
                if *stream.config() == spec.config {
                    self.reply_after(apply_point, to, Reply::Stream(info, Provision::Noop), effects);
                } else if let Err(failure) = self.check_class_unchanged(stream_ref, &spec.config) {
                    self.fail(to, failure, effects);
                } else if self.may_use_space(WritePurpose::Control, to, effects) {
                    self.stage_configure(stream_ref, spec.config, Some((to, Reply::Stream(info, Provision::Updated))));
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
        match self.require_stream(target) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(stream_ref) => {
                let config = Arc::new(change.apply_to_resolved(self.stream(stream_ref).config(), defaults));
                if let Err(failure) = self.check_class_unchanged(stream_ref, &config) {
                    self.fail(to, failure, effects);
                } else if self.may_use_space(WritePurpose::Control, to, effects) {
                    self.stage_configure(stream_ref, Arc::clone(&config), Some((to, Reply::StreamConfig(config))));
                }
            }
        }
    }

    fn stage_configure(
        &mut self,
        (group, id): StreamRef,
        config: Arc<ResolvedStreamConfig>,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        let index = self.state.groups[group].next_index();
        // New appends use the new configuration immediately.
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        pending.streams.configure(&applied.catalog, id, Arc::clone(&config), index);
        self.stage_control(group, ControlOp::ConfigureStream { id, config }, reply);
    }

    pub(crate) fn get_stream_config(&mut self, to: ReplyTo, target: &Target, effects: &mut Effects) {
        match self.require_stream(target) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(stream_ref) => {
                let stream = self.stream(stream_ref);
                let (config, apply_point) = (Arc::clone(stream.config()), self.apply_point(stream_ref));
                let apply_point = planted!(apply_point, ConfigReturnedEarly => ApplyPoint::IMMEDIATE);
                self.reply_after(apply_point, to, Reply::StreamConfig(config), effects);
            }
        }
    }

    pub(crate) fn delete_stream(&mut self, now: Now, to: ReplyTo, target: &Target, effects: &mut Effects) {
        let stream_ref = match self.find_stream(target) {
            Ok(Some(stream_ref)) => stream_ref,
            Ok(None) => return self.fail(to, (not_found(target), ApplyPoint::IMMEDIATE), effects),
            Err(failure) => return self.fail(to, failure, effects),
        };
        // After this reply the requester releases its claim, which may be newer than the one this stream was created
        // for.
        self.consume_create_token(target);
        match self.stream(stream_ref).status() {
            PendingStatus::Creating | PendingStatus::Active => {
                if self.may_use_space(WritePurpose::Reclaim, to, effects) {
                    self.stage_delete(now, stream_ref, Some((to, Reply::Done)));
                }
            }
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                let apply_point = planted!(self.apply_point(stream_ref), DeleteRepeatedEarly => ApplyPoint::IMMEDIATE);
                self.reply_after(apply_point, to, Reply::Done, effects)
            }
        }
    }

    pub(crate) fn stage_delete(&mut self, now: Now, (group, id): StreamRef, reply: Option<(ReplyTo, Reply)>) {
        let index = self.state.groups[group].next_index();
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        pending.streams.delete(&applied.catalog, id, index);
        self.stage_control(group, ControlOp::DeleteStream { id, at_ms: now.wall_ms }, reply);
    }

    /// Returns the stream if it exists. Fails if it is being deleted.
    fn find_live_stream(&self, target: &Target) -> Result<Option<StreamRef>, PendingFailure> {
        let Some(stream_ref) = self.find_stream(target)? else { return Ok(None) };
        match self.stream(stream_ref).status() {
            PendingStatus::Creating | PendingStatus::Active => Ok(Some(stream_ref)),
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                Err((stream_deleting(target), self.apply_point(stream_ref)))
            }
        }
    }

    pub(crate) fn require_stream(&self, target: &Target) -> Result<StreamRef, PendingFailure> {
        self.find_live_stream(target)?.ok_or_else(|| (not_found(target), ApplyPoint::IMMEDIATE))
    }

    /// Returns the basin if it exists. Fails if it is being deleted.
    fn find_live_basin(&self, name: &BasinName) -> Result<Option<(&Basin, ApplyPoint)>, PendingFailure> {
        if self.is_draining {
            return Err((model::Unavailable::Draining.into(), ApplyPoint::IMMEDIATE));
        }
        match self.state.groups[METADATA].basin(name) {
            Some((basin, last_change_index)) if basin.info.deleted_at_ms.is_some() => {
                Err((Rejected::BasinDeleting(name.clone()).into(), metadata_apply_point(last_change_index)))
            }
            other => Ok(other.map(|(basin, last_change_index)| (basin, metadata_apply_point(last_change_index)))),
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
        match self.find_live_basin(&name) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(None) => self.create_new_basin(now, to, name, config, request_key, effects),
            Ok(Some((basin, apply_point))) => {
                let reply = if request_key.is_some() && basin.request_key == request_key {
                    Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop)
                } else {
                    Reply::Failed(Failure::Rejected(Rejected::BasinExists(name)))
                };
                self.reply_after(apply_point, to, reply, effects);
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
        match self.find_live_basin(&name) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(None) => self.create_new_basin(now, to, name, config, None, effects),
            Ok(Some((basin, apply_point))) if basin.info.config == config => {
                let reply = Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop);
                self.reply_after(apply_point, to, reply, effects);
            }
            Ok(Some((basin, _))) => {
                let (info, key) = (BasinInfo { config, ..BasinInfo::clone(&basin.info) }, basin.request_key);
                if self.may_use_space(WritePurpose::Control, to, effects) {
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
        match self.find_live_basin(name) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(None) => self.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::IMMEDIATE), effects),
            Ok(Some((basin, _))) => {
                let (mut info, key) = (BasinInfo::clone(&basin.info), basin.request_key);
                change.apply(&mut info.config);
                if self.may_use_space(WritePurpose::Control, to, effects) {
                    self.stage_basin(info, key, to, Provision::Updated);
                }
            }
        }
    }

    pub(crate) fn delete_basin(&mut self, now: Now, to: ReplyTo, name: &BasinName, effects: &mut Effects) {
        match self.find_live_basin(name) {
            // Deletion is idempotent.
            Err((Failure::Rejected(_), apply_point)) => self.reply_after(apply_point, to, Reply::Done, effects),
            Err(failure) => self.fail(to, failure, effects),
            Ok(None) => self.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::IMMEDIATE), effects),
            Ok(Some((basin, _))) => {
                let info = BasinInfo { deleted_at_ms: Some(now.wall_ms), ..BasinInfo::clone(&basin.info) };
                let basin = Basin { info: Arc::new(info), request_key: basin.request_key };
                if self.may_use_space(WritePurpose::Reclaim, to, effects) {
                    self.stage_put_basin(basin, Some((to, Reply::Done)));
                }
            }
        }
    }

    /// Creates a basin with an unused name, unless the basin limit has been reached.
    fn create_new_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        let (pending, applied) = self.state.groups[METADATA].pending_and_applied();
        let (count, index) = pending.basins.count(&applied.metadata);
        let basins_max = self.config.basins_max;
        if count >= basins_max {
            return self.fail(
                to,
                (Rejected::TooManyBasins { basins_max }.into(), metadata_apply_point(index)),
                effects,
            );
        }
        if !self.may_use_space(WritePurpose::Data, to, effects) {
            return;
        }
        let (pending, applied) = self.state.groups[METADATA].pending_and_applied();
        let id = pending.basins.allocate(&applied.metadata);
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
            group.leader_state().basin_deletions.add(&basin);
        }
        let (pending, applied) = group.pending_and_applied();
        pending.basins.put(&applied.metadata, basin, index);
        self.stage_control(METADATA, op, reply);
    }

    /// On the metadata leader, requests all data groups to drop the streams of basins whose deletion is durable and
    /// visible. Repeats the request to groups that have not confirmed it for a while.
    pub(crate) fn drop_basins(&mut self, now: Now, effects: &mut Effects) {
        let Some(metadata) = self.state.group_index(GroupId::METADATA) else { return };
        let Some(lead) = &mut self.state.groups[metadata].leader_state else { return };
        let now_s = now_s(now);
        if lead.basin_deletions.next_s().is_none_or(|at_s| at_s > now_s) {
            return;
        }
        let routes = &self.config.routes;
        let all: Vec<_> =
            routes.data_groups().iter().chain(routes.classes().iter().map(|(it, _)| it)).copied().collect();
        for _ in 0..DROPS_MAX {
            let Some((basin, groups)) = lead.basin_deletions.next_due(now_s, &all) else { return };
            self.work.add(groups.len() as u64);
            for to in groups {
                effects.push(Effect::SendGroup { to: *to, message: GroupMessage::DropBasin(basin) });
            }
        }
    }

    pub(crate) fn on_group_message(&mut self, now: Now, to: GroupId, message: GroupMessage, effects: &mut Effects) {
        // The message can be dropped: its sender retries with the group's current leader.
        let Some(at) = self.state.group_index(to) else { return };
        if self.state.groups[at].leader_state.is_none() {
            return;
        }
        match message {
            GroupMessage::DropBasin(basin) if self.state.has_dropped(at, basin) => {
                self.notify_basin_dropped(at, basin, effects);
            }
            GroupMessage::DropBasin(basin) => self.background_tasks.push_back(BackgroundTask::DropBasin(at, basin)),
            GroupMessage::BasinDropped(basin, group) => {
                if let Some(name) =
                    self.state.groups[at].leader_state().basin_deletions.on_group_confirmed(basin, group)
                {
                    self.background_tasks.push_back(BackgroundTask::PurgeBasin(name));
                }
            }
        }
        self.run_background_tasks(now, effects);
    }

    /// Immediately fails the readers that wait on a basin's streams, after a group has applied the basin's drop.
    pub(crate) fn close_basin_readers(&mut self, group: GroupId, basin: BasinId, effects: &mut Effects) {
        let at = self.state.group_index(group).expect("applied entries belong to a group of this shard");
        let catalog = &self.state.groups[at].applied.catalog;
        let waited_on = self.waiters.streams_of(group);
        let closed: Vec<_> = waited_on.filter(|id| catalog.get(*id).is_some_and(|s| s.basin == basin)).collect();
        for id in closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.work.add(1);
            self.close_readers((group, id), effects);
        }
    }

    /// Removes a bounded number of streams of a deleted basin.
    pub(crate) fn remove_dropped_streams(&mut self, now: Now, effects: &mut Effects) {
        let streams_max = planted!(REMOVED_STREAMS_MAX, DropInOneStep => usize::MAX);
        let Some((group, basin, change)) = self.state.remove_dropped_streams(streams_max) else { return };
        self.propagate_change(self.state.groups[group].id, change, now.mono_us, effects);
        self.notify_basin_dropped(group, basin, effects);
    }

    /// Notifies the metadata group once a group has dropped a basin and removed all of its streams.
    pub(crate) fn notify_basin_dropped(&self, group: usize, basin: BasinId, effects: &mut Effects) {
        if self.state.has_dropped(group, basin) {
            let message = GroupMessage::BasinDropped(basin, self.state.groups[group].id);
            effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        }
    }
}

/// Returns the apply point of an entry of the metadata group.
pub(crate) const fn metadata_apply_point(index: u64) -> ApplyPoint {
    ApplyPoint { group: METADATA, index }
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
const REMOVED_STREAMS_MAX: usize = 128;
