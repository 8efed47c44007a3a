//! Seeks in one group: the fence against superseded seeks, and the positions that a seek sets
//! (docs/contributors/design/subscriptions.md#seeks).
//!
//! Both are decided against the applied state. While a staged change could alter the decision, the leader replies that
//! it is busy, and the worker repeats the request.

use model::consumer::ConsumerKey;
use model::planted_bugs::planted;

use crate::consumers::Installation;
use crate::event::{ConsumerReply, InstallState, Reply, ReplyTo, SeekPage};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::read::reply::busy_reply;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::positions::ConsumerOp;

impl Dispatcher {
    pub(super) fn fence_seeks(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        slot: GroupSlot,
        consumer: ConsumerKey,
        claim: u64,
    ) {
        let group = step.groups[slot].id;
        let Some(installation) = admit_seek(step, to, slot, consumer, claim) else { return };
        if claim <= installation.seek_claim {
            step.effects.reply(to, Reply::Done);
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            let change = ConsumerOp::Update(Some(Installation { seek_claim: claim, ..installation }));
            step.stage_consumer_change(slot, consumer, change, Some((to, Reply::Done)));
        }
    }

    pub(super) fn seek_positions(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        slot: GroupSlot,
        consumer: ConsumerKey,
        mut page: SeekPage,
    ) {
        let group = step.groups[slot].id;
        if admit_seek(step, to, slot, consumer, page.claim).is_none() {
            return;
        }
        step.cx.work.add(page.targets.len() as u64 * POSITION_COST);
        page.targets.retain(|target| step.groups[slot].is_valid_seek(consumer, target));
        if let Some(refusal) = check_condition(&step.groups[slot], consumer, &page) {
            step.effects.reply(to, refusal);
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            step.stage_consumer_change(slot, consumer, ConsumerOp::Seek(page.targets), Some((to, Reply::Done)));
        }
    }
}

/// Returns the consumer's installation if a seek with this claim may change it now. Otherwise it replies.
fn admit_seek(
    step: &mut Step<'_>,
    to: ReplyTo,
    slot: GroupSlot,
    consumer: ConsumerKey,
    claim: u64,
) -> Option<Installation> {
    let (index, state) = step.groups[slot].consumer_state(consumer);
    if matches!(state, Some(InstallState::Removing) | None) || step.groups.rejects_basin(slot, consumer.basin) {
        step.groups[slot].reply_after(index, to, Reply::Consumer(ConsumerReply::NotInstalled), step.effects);
        return None;
    }
    // The rest of a scan would undo the seek, and a staged change may be the fence of a later one.
    let is_settled = state == Some(InstallState::Active) && index == 0;
    let refusal = match step.groups[slot].applied.keyed_rows.consumers().get(consumer).filter(|_| is_settled) {
        Some(installation) if planted!(claim >= installation.seek_claim, OldSeekRuns => true) => {
            return Some(installation.clone());
        }
        Some(installation) => Reply::Consumer(ConsumerReply::Superseded(installation.seek_claim)),
        None => busy_reply(),
    };
    step.effects.reply(to, refusal);
    None
}

/// Returns the refusal of a conditional seek, unless the consumer is certain to have the required positions.
fn check_condition(group: &Group, consumer: ConsumerKey, page: &SeekPage) -> Option<Reply> {
    let required = page.if_position?;
    page.targets.iter().find_map(|target| {
        if group.has_staged_move(consumer.id, target.stream) {
            return Some(busy_reply());
        }
        let position = group.applied.streams.get(target.stream)?.committed_by(consumer.id);
        (position != required).then_some(Reply::Consumer(ConsumerReply::PositionDiffers(position)))
    })
}
