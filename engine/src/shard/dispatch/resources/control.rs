//! Control-plane operations on streams and basins: create, ensure, reconfigure and delete, including the removal of a
//! deleted basin's streams.
//!
//! See `docs/reference/s2-compatibility.md` for their semantics.

use std::sync::Arc;

use model::config::{BasinConfig, BasinReconfiguration, StreamConfig, StreamReconfiguration};
use model::omitted_limits::OmittedLimits;
use model::planted_bugs::planted;
use model::pool::Occupancy;
use model::{BasinName, Failure, GroupId, Holder, Pool, Rejected};

use crate::event::{BasinInfo, GroupMessage, Losses, Provision, Reply, ReplyTo, StreamSpec, Target};
use crate::metadata::Basin;
use crate::shard::Dispatcher;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::not_found;
use crate::shard::groups::step::Step;
use crate::shard::groups::tasks::BackgroundTask;
use crate::shard::log::space::WritePurpose;
use crate::stream::pending::PendingStatus;

impl Dispatcher {
    pub(crate) fn create_stream(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
    ) {
        let existing = match step.groups.find_live_stream(step.cx, target) {
            Ok(existing) => existing,
            Err(failure) => return step.fail(to, failure),
        };
        let Some(stream_ref) = existing else {
            if let Err(failure) = self.stage_create(step, target, spec, request_key, Some(to)) {
                step.fail(to, failure);
            }
            return;
        };
        let stream = step.groups.stream(stream_ref);
        let reply = if request_key.is_some() && stream.applied.request_key == request_key {
            Reply::Stream(stream.applied.info(), Provision::Noop)
        } else {
            Reply::Failed(Rejected::StreamExists(target.basin.clone(), target.stream.clone()).into())
        };
        let apply_point = planted!(step.groups.apply_point(stream_ref), CreateRepeatedEarly => ApplyPoint::Immediate);
        step.reply_after(apply_point, to, reply);
    }

    pub(crate) fn ensure_stream(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        mut spec: StreamSpec,
        omitted: OmittedLimits,
    ) {
        match step.groups.find_live_stream(step.cx, target) {
            Err(failure) => step.fail(to, failure),
            Ok(None) => {
                if let Err(failure) = self.stage_create(step, target, spec, None, Some(to)) {
                    step.fail(to, failure);
                }
            }
            Ok(Some(stream_ref)) => {
                let stream = step.groups.stream(stream_ref);
                let info = stream.applied.info();
                let apply_point = step.groups.apply_point(stream_ref);
                let config = Arc::make_mut(&mut spec.config);
                omitted.keep_records(stream.config(), config);
                config.partition = stream.config().partition.or(config.partition);
                let purpose = WritePurpose::of_reconfiguration(stream.config(), &spec.config);
                let updated = Provision::Updated(Losses::of_stream(stream.config(), &spec.config));
                if *stream.config() == spec.config {
                    step.reply_after(apply_point, to, Reply::Stream(info, Provision::Noop));
                } else if let Err(failure) = step.groups.check_new_config(&step.cx.config, stream_ref, &spec.config) {
                    step.fail(to, failure);
                } else if self.may_use_space(step, target.group, purpose, to) {
                    step.stage_configure(stream_ref, spec.config, Some((to, Reply::Stream(info, updated))));
                }
            }
        }
    }

    pub(crate) fn reconfigure_stream(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        change: StreamReconfiguration,
        defaults: &StreamConfig,
    ) {
        match step.groups.require_stream(step.cx, target) {
            Err(failure) => step.fail(to, failure),
            Ok(stream_ref) => {
                let stream = step.groups.stream(stream_ref);
                let config = Arc::new(change.apply_to_resolved(stream.config(), defaults));
                let purpose = WritePurpose::of_reconfiguration(stream.config(), &config);
                if let Err(failure) = step.groups.check_new_config(&step.cx.config, stream_ref, &config) {
                    step.fail(to, failure);
                } else if self.may_use_space(step, target.group, purpose, to) {
                    step.stage_configure(stream_ref, Arc::clone(&config), Some((to, Reply::StreamConfig(config))));
                }
            }
        }
    }

    pub(crate) fn delete_stream(&mut self, step: &mut Step<'_>, to: ReplyTo, target: &Target) {
        let stream_ref = match step.groups.find_any_stream(step.cx, target) {
            Ok(Some(stream_ref)) => stream_ref,
            Ok(None) => return step.fail(to, (not_found(target), ApplyPoint::Immediate)),
            Err(failure) => return step.fail(to, failure),
        };
        let stream = step.groups.stream(stream_ref);
        let is_live = matches!(stream.status(), PendingStatus::Creating | PendingStatus::Active);
        if is_live && stream.config().partition.is_some() && !stream.config().is_restoring {
            let reason = "the stream is a partition of a Kafka topic; delete the topic instead";
            let failure = (Rejected::Invalid(reason.to_owned()).into(), step.groups.apply_point(stream_ref));
            return step.fail(to, failure);
        }
        // Storage-class shards only: after this reply, the group that owns the name releases its claim, which may be
        // newer than the one this stream was created for. A delayed create must not use that claim's token.
        step.groups.consume_create_token(target);
        match step.groups.stream(stream_ref).status() {
            PendingStatus::Creating | PendingStatus::Active => {
                if self.may_use_space(step, target.group, WritePurpose::Reclaim, to) {
                    step.stage_delete(stream_ref, Some((to, Reply::Done)));
                }
            }
            PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                let apply_point =
                    planted!(step.groups.apply_point(stream_ref), DeleteRepeatedEarly => ApplyPoint::Immediate);
                step.reply_after(apply_point, to, Reply::Done)
            }
        }
    }

    pub(crate) fn create_basin(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        holder: Holder,
    ) {
        match step.groups.find_live_basin(step.cx, &name) {
            Err(failure) => step.fail(to, failure),
            Ok(None) => self.create_new_basin(step, to, name, config, request_key, holder),
            Ok(Some((basin, apply_point))) => {
                let reply = if request_key.is_some() && basin.request_key == request_key {
                    Reply::Basin(BasinInfo::clone(&basin.info), Provision::Noop)
                } else {
                    Reply::Failed(Failure::Rejected(Rejected::BasinExists(name)))
                };
                step.reply_after(apply_point, to, reply);
            }
        }
    }

    pub(crate) fn ensure_basin(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        holder: Holder,
    ) {
        match step.groups.find_live_basin(step.cx, &name) {
            Err(failure) => step.fail(to, failure),
            Ok(None) => self.create_new_basin(step, to, name, config, None, holder),
            Ok(Some((basin, apply_point))) => {
                let info = basin.info.with_replaced_config(config);
                let request_key = basin.request_key;
                let updated = Provision::Updated(Losses::of_basin(&basin.info.config, &info.config));
                if info.config == basin.info.config {
                    step.reply_after(apply_point, to, Reply::Basin(info, Provision::Noop));
                } else if self.may_use_space(step, GroupId::METADATA, WritePurpose::Control, to) {
                    step.stage_basin(info, request_key, to, updated);
                }
            }
        }
    }

    pub(crate) fn reconfigure_basin(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        name: &BasinName,
        change: BasinReconfiguration,
    ) {
        match step.groups.find_live_basin(step.cx, name) {
            Err(failure) => step.fail(to, failure),
            Ok(None) => step.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::Immediate)),
            Ok(Some((basin, _))) => {
                let mut config = basin.info.config.clone();
                change.apply(&mut config);
                let info = basin.info.with_config(config);
                let request_key = basin.request_key;
                let updated = Provision::Updated(Losses::of_basin(&basin.info.config, &info.config));
                if self.may_use_space(step, GroupId::METADATA, WritePurpose::Control, to) {
                    step.stage_basin(info, request_key, to, updated);
                }
            }
        }
    }

    pub(crate) fn delete_basin(&mut self, step: &mut Step<'_>, to: ReplyTo, name: &BasinName) {
        match step.groups.find_live_basin(step.cx, name) {
            // Deletion is idempotent.
            Err((Failure::Rejected(_), apply_point)) => step.reply_after(apply_point, to, Reply::Done),
            Err(failure) => step.fail(to, failure),
            Ok(None) => step.fail(to, (Rejected::BasinNotFound(name.clone()).into(), ApplyPoint::Immediate)),
            Ok(Some((basin, _))) => {
                let info = BasinInfo { deleted_at_ms: Some(step.now.wall_ms), ..BasinInfo::clone(&basin.info) };
                let basin = Basin { info: Arc::new(info), request_key: basin.request_key };
                if self.may_use_space(step, GroupId::METADATA, WritePurpose::Reclaim, to) {
                    step.stage_put_basin(basin, Some((to, Reply::Done)));
                }
            }
        }
    }

    /// Creates a basin with an unused name, unless the holder has used up its share of the basins.
    fn create_new_basin(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        name: BasinName,
        config: BasinConfig,
        request_key: Option<u64>,
        holder: Holder,
    ) {
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        let (count, index) = pending.basins.count(&applied.metadata);
        let basins_max = step.cx.config.basins_max;
        // Any of the pending basins may be this holder's.
        let held = applied.metadata.counts().held(holder) + count.saturating_sub(applied.metadata.len());
        if Pool::Basins.room(holder, Occupancy { capacity: basins_max, used: count, held }) == 0 {
            return step
                .fail(to, (Rejected::TooManyBasins { basins_max }.into(), step.groups.metadata_apply_point(index)));
        }
        if !self.may_use_space(step, GroupId::METADATA, WritePurpose::Data, to) {
            return;
        }
        let may_be_old_copy = step.cx.config.has_tier && !step.groups.metadata().may_upload();
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        if may_be_old_copy {
            pending.basins.avoid_ids_of_other_history(&applied.metadata, step.now.wall_ms);
        }
        let id = pending.basins.allocate(&applied.metadata);
        let default_retention = step.cx.config.default_retention_at(step.groups.metadata().feature_level(step.cx));
        let info = BasinInfo { default_retention, holder, ..BasinInfo::new(id, name, step.now.wall_ms) };
        step.stage_basin(info.with_config(config), request_key, to, Provision::Created);
    }

    pub(crate) fn on_group_message(&mut self, step: &mut Step<'_>, to: GroupId, message: GroupMessage) {
        // The message can be dropped: its sender retries with the group's current leader.
        let Some(slot) = step.groups.slot(to) else { return };
        if step.groups[slot].leader_state.is_none() {
            return;
        }
        match message {
            GroupMessage::DropBasin(basin) if step.groups.has_dropped(slot, basin) => {
                step.groups.notify_basin_dropped(slot, basin, step.effects);
            }
            GroupMessage::DropBasin(basin) => step.groups.queue_task(BackgroundTask::DropBasin(slot, basin)),
            GroupMessage::BasinDropped(basin, group) => {
                if let Some(name) = step.groups[slot].leader_state().basin_deletions.on_group_confirmed(basin, group) {
                    step.groups.queue_task(BackgroundTask::PurgeBasin(name));
                    step.groups.drop_basins(step.cx, step.now, step.effects);
                }
            }
            GroupMessage::Abandon(order) => self.on_abandon_order(step, slot, order),
            GroupMessage::Diverged(..) | GroupMessage::Abandoned(..) if to != GroupId::METADATA => {}
            GroupMessage::Diverged(reporter, foreign_term) => self.on_divergence_reported(step, reporter, foreign_term),
            GroupMessage::Abandoned(order, group) => Self::on_group_rewound(step, order, group),
        }
        self.run_background_tasks(step);
    }

    /// Removes a bounded number of streams of a deleted basin.
    pub(crate) fn remove_dropped_streams(&mut self, step: &mut Step<'_>) {
        let streams_max = planted!(REMOVED_STREAMS_MAX, DropInOneStep => usize::MAX);
        let Some((slot, basin, change)) = step.groups.remove_dropped_streams(streams_max) else { return };
        self.propagate_change(step, step.groups[slot].id, change);
        step.groups.notify_basin_dropped(slot, basin, step.effects);
    }
}

/// The maximum number of streams removed per step. That blocks appends and reads for a few hundred microseconds.
const REMOVED_STREAMS_MAX: usize = 128;
