//! Control-plane operations on streams and basins: create, ensure, reconfigure and delete, including the removal of a
//! deleted basin's streams.
//!
//! See `docs/reference/s2-compatibility.md` for their semantics.

use std::sync::Arc;

use model::config::{BasinConfig, BasinReconfiguration, StreamConfig, StreamReconfiguration};
use model::planted_bugs::planted;
use model::{BasinName, Failure, GroupId, Rejected};

use crate::event::{BasinInfo, Effects, GroupMessage, Now, Provision, Reply, ReplyTo, StreamSpec, Target};
use crate::metadata::Basin;
use crate::shard::Shard;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::not_found;
use crate::shard::groups::tasks::BackgroundTask;
use crate::shard::log::space::WritePurpose;
use crate::stream::pending::PendingStatus;

impl Shard {
    pub(super) fn create_stream(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        let existing = match self.groups.find_live_stream(&self.cx, target) {
            Ok(existing) => existing,
            Err(failure) => return self.groups.fail(to, failure, effects),
        };
        let Some(stream_ref) = existing else {
            if let Err(failure) = self.stage_create(now, target, spec, request_key, Some(to)) {
                self.groups.fail(to, failure, effects);
            }
            return;
        };
        let stream = self.groups.stream(stream_ref);
        let reply = if request_key.is_some() && stream.applied.request_key == request_key {
            Reply::Stream(stream.applied.info(), Provision::Noop)
        } else {
            Reply::Failed(Rejected::StreamExists(target.basin.clone(), target.stream.clone()).into())
        };
        let apply_point = planted!(self.groups.apply_point(stream_ref), CreateRepeatedEarly => ApplyPoint::Immediate);
        self.groups.reply_after(apply_point, to, reply, effects);
    }

    pub(super) fn ensure_stream(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        mut spec: StreamSpec,
        effects: &mut Effects,
    ) {
        match self.groups.find_live_stream(&self.cx, target) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(None) => {
                if let Err(failure) = self.stage_create(now, target, spec, None, Some(to)) {
                    self.groups.fail(to, failure, effects);
                }
            }
            Ok(Some(stream_ref)) => {
                let stream = self.groups.stream(stream_ref);
                let (info, apply_point) = (stream.applied.info(), self.groups.apply_point(stream_ref));
                if let Some(binding) = stream.config().partition {
                    Arc::make_mut(&mut spec.config).partition = Some(binding);
                }
                let purpose = WritePurpose::of_reconfiguration(stream.config(), &spec.config);
                if *stream.config() == spec.config {
                    self.groups.reply_after(apply_point, to, Reply::Stream(info, Provision::Noop), effects);
                } else if let Err(failure) = self.groups.check_new_config(&self.cx.config, stream_ref, &spec.config) {
                    self.groups.fail(to, failure, effects);
                } else if self.may_use_space(purpose, to, effects) {
                    self.groups.stage_configure(
                        &mut self.cx,
                        &mut self.log,
                        stream_ref,
                        spec.config,
                        Some((to, Reply::Stream(info, Provision::Updated))),
                    );
                }
            }
        }
    }

    pub(super) fn reconfigure_stream(
        &mut self,
        to: ReplyTo,
        target: &Target,
        change: StreamReconfiguration,
        defaults: &StreamConfig,
        effects: &mut Effects,
    ) {
        match self.groups.require_stream(&self.cx, target) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(stream_ref) => {
                let stream = self.groups.stream(stream_ref);
                let config = Arc::new(change.apply_to_resolved(stream.config(), defaults));
                let purpose = WritePurpose::of_reconfiguration(stream.config(), &config);
                if let Err(failure) = self.groups.check_new_config(&self.cx.config, stream_ref, &config) {
                    self.groups.fail(to, failure, effects);
                } else if self.may_use_space(purpose, to, effects) {
                    self.groups.stage_configure(
                        &mut self.cx,
                        &mut self.log,
                        stream_ref,
                        Arc::clone(&config),
                        Some((to, Reply::StreamConfig(config))),
                    );
                }
            }
        }
    }

    pub(super) fn delete_stream(&mut self, now: Now, to: ReplyTo, target: &Target, effects: &mut Effects) {
        let stream_ref = match self.groups.find_stream(&self.cx, target) {
            Ok(Some(stream_ref)) => stream_ref,
            Ok(None) => return self.groups.fail(to, (not_found(target), ApplyPoint::Immediate), effects),
            Err(failure) => return self.groups.fail(to, failure, effects),
        };
        let stream = self.groups.stream(stream_ref);
        let is_live = matches!(stream.status(), PendingStatus::Creating | PendingStatus::Active);
        if is_live && stream.config().partition.is_some() {
            let reason = "the stream is a partition of a Kafka topic; delete the topic instead";
            let failure = (Rejected::Invalid(reason.to_owned()).into(), self.groups.apply_point(stream_ref));
            return self.groups.fail(to, failure, effects);
        }
        // Storage-class shards only: after this reply, the group that owns the name releases its claim, which may be
        // newer than the one this stream was created for. A delayed create must not use that claim's token.
        self.groups.consume_create_token(target);
        match self.groups.stream(stream_ref).status() {
            PendingStatus::Creating | PendingStatus::Active => {
                if self.may_use_space(WritePurpose::Reclaim, to, effects) {
                    self.groups.stage_delete(&mut self.cx, &mut self.log, now, stream_ref, Some((to, Reply::Done)));
                }
            }
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                let apply_point =
                    planted!(self.groups.apply_point(stream_ref), DeleteRepeatedEarly => ApplyPoint::Immediate);
                self.groups.reply_after(apply_point, to, Reply::Done, effects)
            }
        }
    }

    pub(super) fn create_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        effects: &mut Effects,
    ) {
        match self.groups.find_live_basin(&self.cx, &name) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(None) => self.create_new_basin(now, to, name, config, request_key, effects),
            Ok(Some((basin, apply_point))) => {
                let reply = if request_key.is_some() && basin.request_key == request_key {
                    Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop)
                } else {
                    Reply::Failed(Failure::Rejected(Rejected::BasinExists(name)))
                };
                self.groups.reply_after(apply_point, to, reply, effects);
            }
        }
    }

    pub(super) fn ensure_basin(
        &mut self,
        now: Now,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        effects: &mut Effects,
    ) {
        match self.groups.find_live_basin(&self.cx, &name) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(None) => self.create_new_basin(now, to, name, config, None, effects),
            Ok(Some((basin, apply_point))) if basin.info.config == config => {
                let reply = Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop);
                self.groups.reply_after(apply_point, to, reply, effects);
            }
            Ok(Some((basin, _))) => {
                let (info, key) = (BasinInfo { config, ..BasinInfo::clone(&basin.info) }, basin.request_key);
                if self.may_use_space(WritePurpose::Control, to, effects) {
                    self.groups.stage_basin(&mut self.cx, &mut self.log, info, key, to, Provision::Updated);
                }
            }
        }
    }

    pub(super) fn reconfigure_basin(
        &mut self,
        to: ReplyTo,
        name: &BasinName,
        change: BasinReconfiguration,
        effects: &mut Effects,
    ) {
        match self.groups.find_live_basin(&self.cx, name) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(None) => {
                self.groups.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::Immediate), effects)
            }
            Ok(Some((basin, _))) => {
                let (mut info, key) = (BasinInfo::clone(&basin.info), basin.request_key);
                change.apply(&mut info.config);
                if self.may_use_space(WritePurpose::Control, to, effects) {
                    self.groups.stage_basin(&mut self.cx, &mut self.log, info, key, to, Provision::Updated);
                }
            }
        }
    }

    pub(super) fn delete_basin(&mut self, now: Now, to: ReplyTo, name: &BasinName, effects: &mut Effects) {
        match self.groups.find_live_basin(&self.cx, name) {
            // Deletion is idempotent.
            Err((Failure::Rejected(_), apply_point)) => self.groups.reply_after(apply_point, to, Reply::Done, effects),
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(None) => {
                self.groups.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::Immediate), effects)
            }
            Ok(Some((basin, _))) => {
                let info = BasinInfo { deleted_at_ms: Some(now.wall_ms), ..BasinInfo::clone(&basin.info) };
                let basin = Basin { info: Arc::new(info), request_key: basin.request_key };
                if self.may_use_space(WritePurpose::Reclaim, to, effects) {
                    self.groups.stage_put_basin(&mut self.cx, &mut self.log, basin, Some((to, Reply::Done)));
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
        let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
        let (count, index) = pending.basins.count(&applied.metadata);
        let basins_max = self.cx.config.basins_max;
        if count >= basins_max {
            return self.groups.fail(
                to,
                (Rejected::TooManyBasins { basins_max }.into(), self.groups.metadata_apply_point(index)),
                effects,
            );
        }
        if !self.may_use_space(WritePurpose::Data, to, effects) {
            return;
        }
        let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
        let id = pending.basins.allocate(&applied.metadata);
        let info = BasinInfo { id, name, config, created_at_ms: now.wall_ms, deleted_at_ms: None };
        self.groups.stage_basin(&mut self.cx, &mut self.log, info, request_key, to, Provision::Created);
    }

    pub(super) fn on_group_message(&mut self, now: Now, to: GroupId, message: GroupMessage, effects: &mut Effects) {
        // The message can be dropped: its sender retries with the group's current leader.
        let Some(slot) = self.groups.slot(to) else { return };
        if self.groups[slot].leader_state.is_none() {
            return;
        }
        match message {
            GroupMessage::DropBasin(basin) if self.groups.has_dropped(slot, basin) => {
                self.groups.notify_basin_dropped(slot, basin, effects);
            }
            GroupMessage::DropBasin(basin) => self.groups.queue_task(BackgroundTask::DropBasin(slot, basin)),
            GroupMessage::BasinDropped(basin, group) => {
                if let Some(name) = self.groups[slot].leader_state().basin_deletions.on_group_confirmed(basin, group) {
                    self.groups.queue_task(BackgroundTask::PurgeBasin(name));
                    self.groups.drop_basins(&mut self.cx, now, effects);
                }
            }
        }
        self.run_background_tasks(now, effects);
    }

    /// Removes a bounded number of streams of a deleted basin.
    pub(super) fn remove_dropped_streams(&mut self, now: Now, effects: &mut Effects) {
        let streams_max = planted!(REMOVED_STREAMS_MAX, DropInOneStep => usize::MAX);
        let Some((slot, basin, change)) = self.groups.remove_dropped_streams(streams_max) else { return };
        self.propagate_change(self.groups[slot].id, change, now.mono_us, effects);
        self.groups.notify_basin_dropped(slot, basin, effects);
    }
}

/// The maximum number of streams removed per step. That blocks appends and reads for a few hundred microseconds.
const REMOVED_STREAMS_MAX: usize = 128;
