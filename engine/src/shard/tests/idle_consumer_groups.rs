//! Tests of the offsets of idle consumer groups, which stay until the memory for rows is full.

use coordinators::consumer_groups::{GroupOp, GroupResponse};
use model::FeatureLevel;
use model::kafka::ErrorCode;

use super::keyed_rows::{commit, commit_op, group_op, group_response, start};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{Rig, config};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Moves the wall clock, and waits for the next scan of the groups.
fn skip_days(rig: &mut Rig, days: u64) {
    rig.now.wall_ms += days * DAY_MS;
    rig.advance_time(11 * 60 * 1000);
}

fn exists(rig: &mut Rig, name: &str) -> bool {
    matches!(group_response(rig.request(group_op(name, GroupOp::Describe))), GroupResponse::Described(_))
}

fn try_commit(rig: &mut Rig, name: &str, count: u32) -> ErrorCode {
    let GroupResponse::PerItem(codes) = group_response(rig.request(commit_op(name, count, 1))) else { panic!() };
    *codes.last().unwrap()
}

#[test]
fn offsets_expire_only_before_the_finalization() {
    for (feature_level, stays) in [(FeatureLevel::PREVIOUS, false), (FeatureLevel::LATEST, true)] {
        let mut rig = start(ShardConfig { feature_level, ..config() });
        commit(&mut rig, "g", 1, 1);
        skip_days(&mut rig, 400);
        assert_eq!(exists(&mut rig, "g"), stays);
    }
}

#[test]
fn a_full_pool_evicts_the_group_that_has_been_idle_longest_after_seven_days() {
    let mut rig = start(ShardConfig { keyed_rows_bytes_max: 40_000, ..config() });
    let names = ["z", "a", "m"];
    for name in names {
        commit(&mut rig, name, 40, 1);
        rig.advance_time(10);
    }
    assert_eq!(try_commit(&mut rig, "new", 40), ErrorCode::InvalidCommitOffsetSize);
    skip_days(&mut rig, 6);
    assert_eq!(names.map(|name| exists(&mut rig, name)), [true; 3]);
    commit(&mut rig, "new", 1, 2);

    skip_days(&mut rig, 1);
    assert_eq!(names.map(|name| exists(&mut rig, name)), [false, true, true]);

    // A commit that needs more than is free is retried until the next group has been evicted.
    assert_eq!(try_commit(&mut rig, "new", 80), ErrorCode::CoordinatorLoadInProgress);
    rig.advance_time(100);
    assert_eq!(try_commit(&mut rig, "new", 80), ErrorCode::None);
    assert_eq!(names.map(|name| exists(&mut rig, name)), [false, false, true]);
}
