//! Both sides of setting a stream aside (`model::lost_found`): a Raft group reports which claims it has, and a class
//! shard moves a stream that has none. `storage_class::ClaimCheck` sends these requests.

use std::sync::Arc;

use model::lost_found::{self, FormerName};
use model::planted_bugs::planted;
use model::{BasinId, Feature, GroupId, StreamId, StreamInfo, StreamName, Unavailable};

use crate::event::{Provision, Reply, ReplyTo};
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::ApplyEffects;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::step_budget::LIST_COST;
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::state::Stream;
use crate::stream::table::generation_of;

/// The maximum size of the operations that set one stream aside, with all parts of its base.
pub(crate) const SET_ASIDE_BYTES_MAX: usize = 8 * CONTROL_BYTES_MAX;

impl Step<'_> {
    /// Returns the rows among `names` that are claims for `class`.
    pub(crate) fn find_claims(
        &mut self,
        group: GroupId,
        class: GroupId,
        basin: BasinId,
        names: &[StreamName],
    ) -> Result<Reply, Unavailable> {
        self.cx.work.add((1 + names.len() as u64) * LIST_COST);
        let streams = &self.group_with_all_names(group)?.applied.streams;
        let rows = names.iter().filter_map(|name| streams.get(streams.find(basin, name)?));
        let claims = rows.filter(|row| row.config.claimed_by() == Some(class));
        Ok(Reply::Streams(claims.map(Stream::info).collect(), false))
    }

    /// Returns the basin with this ID, or `Reply::Done` if there is none.
    pub(crate) fn find_basin(&self, group: GroupId, id: BasinId) -> Result<Reply, Unavailable> {
        let metadata = &self.group_with_all_names(group)?.applied.metadata;
        let basin = metadata.name_of(id).and_then(|name| metadata.get(name));
        Ok(basin.map_or(Reply::Done, |basin| Reply::Basin((*basin.info).clone(), Provision::Noop)))
    }

    /// Returns a group if it has every claim or basin that it will ever take from the tier. An old copy lacks some
    /// until its operator has chosen a history, and a rewound group until it has adopted them.
    fn group_with_all_names(&self, id: GroupId) -> Result<&Group, Unavailable> {
        let led = self.groups.slot(id).map(|slot| &self.groups[slot]).filter(|group| group.leader_state.is_some());
        let group = led.ok_or(Unavailable::NotLeader)?;
        let is_settled = group.may_upload() && group.applied.lineage.rewind.is_none() && self.cx.halt.is_none();
        if planted!(is_settled, ClaimsReportedEarly => true) { Ok(group) } else { Err(Unavailable::Rewinding) }
    }

    /// Moves the stream that was created at `created_ms` to the lost-and-found basin. Replies with its new row, or with
    /// none if it no longer has this name.
    ///
    /// It needs no free space, because it is a precondition for deleting the stream.
    pub(super) fn stage_set_aside(&mut self, slot: GroupSlot, to: ReplyTo, former: &FormerName, created_ms: u64) {
        let group = &self.groups[slot];
        let index = group.next_index();
        let found = group.find(former.basin_id, &former.stream).and_then(|id| group.view(id));
        let Some(view) =
            found.filter(|it| it.applied.created_ms == created_ms && it.status() != PendingStatus::Deleting)
        else {
            return self.effects.reply(to, Reply::Streams(Vec::new(), false));
        };
        let id = view.applied.id;
        let name = former.set_aside(group.id, generation_of(id));
        let row = StreamInfo { name: name.clone(), ..view.applied.info() };
        let parts: Vec<_> = view.applied.base_parts().filter(|part| group.view(*part).is_some()).collect();
        let has_pending_change = view.last_index() > 0;
        let group = &mut self.groups[slot];
        let is_switching = group.applied.streams.get(id).is_some_and(|stream| stream.config.compaction.is_some())
            && group.progress(id).switch_index > group.applied_index;
        // The level of a class shard follows that of the tier.
        if !self.cx.feature_level.enables(Feature::LostAndFound) {
            return self.effects.reply(to, Reply::Failed(Unavailable::TierUnreachable.into()));
        } else if has_pending_change || is_switching {
            return self.effects.reply(to, Reply::Failed(Unavailable::Conflict.into()));
        }
        let (pending, applied) = group.pending_and_applied();
        // Until the entry is applied, the stream must refuse requests under its former name.
        pending.streams.delete(&applied.streams, id, index);
        for part in parts {
            self.stage_control(slot, ControlOp::SetAside { id: part, name: None }, None);
        }
        let reply = Reply::Streams(vec![row], false);
        self.stage_control(slot, ControlOp::SetAside { id, name: Some(name) }, Some((to, reply)));
    }
}

impl Group {
    /// Applies [`ControlOp::SetAside`]. The stream leaves its sessions, its consumers and its topic behind.
    pub(super) fn set_aside(&mut self, id: StreamId, name: Option<StreamName>, change: &mut ApplyEffects) {
        change.unread_count = self.drop_positions(id);
        let streams = &mut self.applied.streams;
        if streams.get(id).is_some_and(|stream| stream.config.partition.is_some()) {
            streams.rebind_producers(id);
        }
        let Some(mut stream) = streams.remove(id) else { return };
        stream.basin = lost_found::BASIN_ID;
        if let Some(name) = name {
            stream.name = name;
        }
        Arc::make_mut(&mut stream.config).partition = None;
        streams.insert(stream);
        change.closed.push(id);
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.passes.forget(id);
        }
    }
}
