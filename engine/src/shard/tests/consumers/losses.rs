//! The records that a consumer loses to trims.

use super::*;
use crate::shard::tests::skips::{SKIP, skip};

/// Appends a trim command to the stream `s`.
fn trim(rig: &mut Rig, up_to: u64) {
    appended(rig.request(Op::Append(append_op("s", command("trim", &up_to.to_be_bytes())))));
}

/// Returns the trimmed and the deleted records, once they are logged.
fn losses(rig: &mut Rig) -> (u64, u64) {
    rig.advance_time(1000);
    let lag = described(rig);
    (lag.trimmed_records, lag.deleted_records)
}

#[test]
fn each_uncommitted_record_is_lost_only_once() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 10);
    commit(&mut rig, "s", 2);
    trim(&mut rig, 5);
    trim(&mut rig, 6);
    assert_eq!(losses(&mut rig), (4, 0));
    rig.request(Op::DeleteStream { target: target("s") });
    assert_eq!(losses(&mut rig), (4, 6), "four records and the two trim commands were left");
    assert_eq!(losses(&mut Rig::recover(rig.disk.clone()).unwrap().0), (4, 6));
}

#[test]
fn records_from_before_the_start_and_the_trim_command_are_not_lost() {
    let mut rig = Rig::new();
    append(&mut rig, "s", 5);
    install(&mut rig, "", ConsumerStart::Now);
    append(&mut rig, "s", 2);
    trim(&mut rig, u64::MAX);
    assert_eq!(losses(&mut rig), (2, 0));
}

#[test]
fn skipped_sequence_numbers_are_not_lost() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 2);
    skip(&mut rig, SKIP);
    append(&mut rig, "s", 3);
    trim(&mut rig, SKIP + 3);
    assert_eq!(losses(&mut rig), (3, 0));
}

#[test]
fn records_that_a_member_has_received_are_not_lost_before_their_commit() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    rig.request(attach(1));
    assert_eq!(turns(rig.request(poll(0, &[], 8))), ["s@0"]);
    rig.send(poll(1, &[(0, 3)], 0));
    trim(&mut rig, 4);
    assert_eq!(losses(&mut rig), (1, 0));
}
