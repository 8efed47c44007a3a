//! Tests of removing a group's replica and creating another in its slot.

use model::{BasinId, Failure, GroupId, Unavailable};
use slotmap::Key;

use super::{appended, tier};
use crate::event::{Event, Op, Reply, TierDone};
use crate::shard::group_slot::GroupSlot;
use crate::shard::test_harness::{Rig, append_op, basin, batch, target};

/// Removes the group of stream `s`, and adds the group `successor`. Returns the new slot.
fn replace_group(rig: &mut Rig, successor: GroupId) -> GroupSlot {
    let old = rig.slot(target("s").group.0);
    let mut effects = rig.with_step(|dispatcher, step| {
        dispatcher.remove_group(step, old);
        dispatcher.add_group(step, successor);
    });
    let new = rig.slot(successor.0);
    rig.shard.check_invariants();
    rig.execute(&mut effects);
    let index_of = |slot: GroupSlot| slot.data().as_ffi() as u32;
    assert_eq!(index_of(new), index_of(old), "the slot is reused");
    assert!(new != old && rig.shard.groups.get(old).is_none(), "its generation has changed");
    new
}

#[test]
fn a_late_write_of_a_removed_group_does_not_reach_its_successor() {
    for successor in [target("s").group, GroupId(7)] {
        let mut rig = Rig::new();
        let token = rig.send(Op::Append(append_op("s", batch(&[b"old"]))));
        rig.step(Event::BurstEnd);
        let new = replace_group(&mut rig, successor);
        let reply = rig.replies.remove(&token);
        assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable)))));

        rig.complete_write(0);
        assert_eq!(rig.shard.groups[new].applied_index, 0, "only the write of the old group is durable");
        rig.settle();
        assert_eq!((rig.shard.groups[new].applied_index, rig.shard.groups.streams_count()), (1, 0));
        assert!(rig.replies.is_empty(), "the old append is never acknowledged");
        match rig.append("s", &[b"new"]) {
            Reply::Failed(Failure::Unavailable(Unavailable::NotLeader)) => assert_ne!(successor, target("s").group),
            reply => assert_eq!(appended(reply).start.seq_num, 0),
        }
    }
}

#[test]
fn a_late_upload_of_a_removed_group_does_not_reach_its_successor() {
    let (mut rig, group) = (tier::rig(), target("s").group);
    rig.held_uploads = Some(Vec::new());
    rig.append("s", &[b"old"]);
    rig.fill_segment();
    rig.request(Op::DeleteStream { target: target("s") });
    rig.advance_time(120_000);
    let held = rig.held_uploads.take().unwrap_or_default();
    let has_chunk =
        |done: &TierDone| matches!(done, TierDone::Uploaded(id, Ok(all)) if *id == group && all[0].chunk.is_some());
    assert!(held.iter().any(has_chunk), "the old group has an upload in flight");

    // Both groups are in term 1, so only the generation distinguishes them.
    let new = replace_group(&mut rig, group);
    rig.settle();
    held.into_iter().for_each(|done| rig.step(Event::Tier(done)));
    rig.settle();
    assert_eq!(rig.shard.groups[new].applied.tiered.chunks.len(), 0);
}

#[test]
fn a_new_replica_does_not_inherit_the_basins_that_other_groups_have_dropped() {
    let mut rig = Rig::new();
    rig.request(Op::DeleteBasin { basin: basin() });
    rig.advance_time(5000);
    let new = replace_group(&mut rig, GroupId(7));
    let other = rig.slot(target("bulk").group.0);
    assert_eq!([new, other].map(|slot| rig.shard.groups.has_dropped(slot, BasinId(1))), [false, true]);
}

#[test]
fn requests_to_a_removed_group_are_redirected() {
    let mut rig = Rig::new();
    rig.with_step(|dispatcher, step| {
        let slot = step.groups.slot(GroupId::METADATA).expect("the shard has the metadata group");
        dispatcher.remove_group(step, slot);
    });
    let reply = rig.request(Op::DeleteBasin { basin: basin() });
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::NotLeader))), "{reply:?}");
}
