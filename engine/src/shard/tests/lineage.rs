//! A server on an old copy of its disk, and the age of the changes that its tier lacks.

use model::lineage::RESTORE_TERM_STEP;
use model::{Failure, Halt, Unavailable};
use registry::RegistryRequest;

use super::replication::Pair;
use super::tier::{rig, tiered};
use crate::event::{Abandonment, GroupQuery, Op, Reply};
use crate::format::lineage::{Conflict, LineageOp};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, spec, target};

const FLUSH_MS: u64 = 10_000;

pub(super) fn start(disk: MemoryDisk) -> Rig {
    let mut rig = Rig::recover_with(tiered(), disk).expect("the log is intact").0;
    rig.settle();
    rig.advance_time(1000);
    rig
}

/// Returns a copy with one record, and the bucket of a later time.
pub(super) fn old_copy() -> MemoryDisk {
    let mut rig = rig();
    rig.append("s", &[b"kept"]);
    let copy = rig.disk.clone();
    rig.append("s", &[b"abandoned"]);
    rig.advance_time(FLUSH_MS);
    MemoryDisk { tier: rig.disk.tier, catalogs: rig.disk.catalogs, ..copy }
}

fn is_halted(rig: &mut Rig) -> bool {
    matches!(rig.append("s", &[b"new"]), Reply::Failed(Failure::Unavailable(Unavailable::Halted(Halt::Diverged))))
}

fn unsaved_age_ms(rig: &mut Rig) -> Option<u64> {
    let reply = rig.request(Op::QueryGroup { group: target("s").group, query: GroupQuery::Lineage });
    let Reply::Lineage(status) = reply else { panic!("{reply:?}") };
    status.unsaved_age_ms
}

#[test]
fn an_old_copy_stays_halted_across_a_restart_and_writes_nothing() {
    let disk = old_copy();
    let catalog = disk.catalogs[&target("s").group].clone();
    let mut rig = start(start(disk).disk);
    assert!(is_halted(&mut rig));
    rig.advance_time(FLUSH_MS);
    assert_eq!(rig.disk.catalogs[&target("s").group], catalog);
}

#[test]
fn an_old_copy_that_abandons_the_other_history_skips_its_numbers() {
    let mut rig = start(old_copy());
    rig.disk.abandonment = Some(Abandonment { term: RESTORE_TERM_STEP + 1, skipped_count: 100 });
    rig.advance_time(20_000);
    assert!(!is_halted(&mut rig));
    let records: Vec<_> = start(rig.disk).read_all("s", 0).into_iter().map(|(at, body)| (at.seq_num, body)).collect();
    assert_eq!(records, [(0, b"kept".to_vec()), (101, b"new".to_vec())]);
}

#[test]
fn a_restart_of_a_follower_undoes_neither_the_start_nor_the_end_of_a_halt() {
    let mut pair = Pair::with_config(&tiered());
    pair.advance_time(10);
    // The leader must reach no verdict of its own.
    pair.0[0].is_tier_down = true;
    let group = pair.0[0].shard.groups.metadata();
    // The rewind stays in this term, because a new one would also write the commit index.
    let term = group.replica.term();
    let order = Abandonment { term, skipped_count: 100 };
    let abandon = LineageOp::Abandon { order, term, generation: group.applied.streams.generation() };
    for (op, halt) in [(LineageOp::SetConflict(Conflict::Diverged(term)), Some(Halt::Diverged)), (abandon, None)] {
        let shard = &mut pair.0[0].shard;
        let group = shard.groups.metadata_mut();
        let applied_index = group.applied_index;
        assert!(group.leader_state().lineage.try_queue(applied_index, op));
        shard.dispatcher.lineage.wake();
        pair.advance_time(5);
        let Rig { shard, disk, now, .. } = &pair.0[1];
        assert_eq!(shard.cx.halt, halt);
        let restarted = Rig::recover_at(shard.cx.config.clone(), disk.clone(), *now).expect("the log is intact").0;
        assert_eq!(restarted.shard.cx.halt, halt, "after a restart");
    }
}

#[test]
fn an_order_from_before_the_halt_has_no_effect() {
    let abandonment = Some(Abandonment { term: RESTORE_TERM_STEP + 1, skipped_count: 100 });
    let mut rig = start(MemoryDisk { abandonment, ..old_copy() });
    rig.advance_time(20_000);
    assert!(is_halted(&mut rig));
}

#[test]
fn a_rewind_accepts_no_append_before_the_tier_has_its_skip() {
    let mut rig = rig();
    rig.append("s", &[b"kept"]);
    let config = ShardConfig { accept_data_loss: true, ..tiered() };
    let mut rig = Rig::recover_with(config, rig.disk).expect("the log is intact").0;
    let catalog_before = rig.disk.catalogs.get(&target("s").group).cloned();
    let mut tokens = Vec::new();
    while !tokens.iter().any(|token| matches!(rig.replies.get(token), Some(Reply::Appended(_)))) {
        assert!(tokens.len() < 5000, "the rewind has not ended");
        tokens.push(rig.send(Op::Append(append_op("s", batch(&[b"new"])))));
        rig.settle();
        rig.advance_time(2);
    }
    assert_ne!(rig.disk.catalogs.get(&target("s").group).cloned(), catalog_before);
}

/// Returns a log of five segments without records, which was written without a tier.
fn untiered_log_without_records() -> MemoryDisk {
    let mut rig = Rig::new();
    for _ in 0..4 {
        let mut effects = rig.with_step(|_, step| assert!(step.log.roll_segment()));
        rig.execute(&mut effects);
        rig.request(Op::registry(RegistryRequest::AllocateProducerId));
        rig.advance_time(1000);
    }
    rig.disk
}

#[test]
fn a_log_that_has_gained_a_tier_and_has_no_records_has_a_recovery_point() {
    let mut rig = start(untiered_log_without_records());
    rig.advance_time(2 * FLUSH_MS);
    assert_eq!(unsaved_age_ms(&mut rig), Some(0));
}

#[test]
fn a_rewind_ends_in_a_log_that_has_gained_a_tier_and_has_no_records() {
    let config = ShardConfig { accept_data_loss: true, ..tiered() };
    let mut rig = Rig::recover_with(config, untiered_log_without_records()).expect("the log is intact").0;
    rig.settle();
    rig.advance_time(2 * FLUSH_MS);
    let reply = rig.append("s", &[b"new"]);
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

#[test]
fn a_record_and_a_new_stream_each_count_until_the_tier_has_them() {
    let changes: [fn(&mut Rig) -> Reply; 2] = [
        |rig| rig.request(Op::CreateStream { target: target("s"), spec: spec(), request_key: None }),
        |rig| rig.append("s", &[b"record"]),
    ];
    let mut rig = rig();
    rig.advance_time(1000);
    for change in changes {
        assert_eq!(unsaved_age_ms(&mut rig), Some(0));
        change(&mut rig);
        rig.advance_time(2000);
        assert!(matches!(unsaved_age_ms(&mut rig), Some(1990..=2010)));
        rig.advance_time(FLUSH_MS);
    }
    assert_eq!(unsaved_age_ms(&mut rig), Some(0));
}

#[test]
fn the_age_of_a_long_outage_survives_a_restart() {
    let mut rig = rig();
    rig.advance_time(1000);
    rig.held_uploads = Some(Vec::new());
    rig.append("s", &[b"unsaved"]);
    let appended_ms = rig.now.wall_ms;
    rig.advance_time(3 * FLUSH_MS);
    let restarted = Rig::recover_at(tiered(), rig.disk, rig.now).expect("the log is intact").0;
    let since_ms = restarted.shard.stats().tier_unsaved_since_ms.expect("the record is not in the tier");
    assert!(since_ms.abs_diff(appended_ms) < 1000, "{since_ms} instead of {appended_ms}");
}
