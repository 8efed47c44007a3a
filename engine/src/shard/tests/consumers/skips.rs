//! Skipped sequence numbers are neither lag nor a loss.

use super::*;
use crate::shard::tests::skips::{SKIP, skip};

/// Returns a shard whose consumer is behind by two records before a skip, and by three after it.
fn behind_across_a_skip() -> Rig {
    let mut rig = with_consumer();
    append(&mut rig, "s", 2);
    skip(&mut rig, SKIP);
    append(&mut rig, "s", 3);
    rig
}

#[test]
fn a_skip_alone_leaves_no_consumer_behind() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 2);
    skip(&mut rig, SKIP);
    assert_eq!(lag(&mut rig), (1, 2));
    commit(&mut rig, "s", 2);
    assert_eq!(lag(&mut rig), (0, 0));
    skip(&mut rig, SKIP);
    assert_eq!(lag(&mut rig), (0, 0));
}

#[test]
fn a_position_moves_past_a_skip() {
    let mut rig = behind_across_a_skip();
    assert_eq!(lag(&mut rig), (1, 5));
    commit(&mut rig, "s", 2);
    assert_eq!((position(&rig, "s"), lag(&mut rig)), (Some(SKIP + 2), (1, 3)));
}

#[test]
fn only_records_are_lost_with_a_deleted_stream() {
    let mut rig = behind_across_a_skip();
    rig.request(Op::DeleteStream { target: target("s") });
    assert_eq!(rig.shard.cx.stats.unread_records_deleted_total, 5);
}

#[test]
fn a_read_of_trimmed_records_ends_at_a_skip() {
    let mut rig = behind_across_a_skip();
    appended(rig.request(Op::Append(append_op("s", command("trim", &(SKIP + 3).to_be_bytes())))));
    let limits = ReadLimits { reports_trim_point: true, ..ReadLimits::default() };
    let reply = rig.request(Op::Follow(Follow { target: target("s"), from_seq_num: 0, limits }));
    let Reply::Read(read) = reply else { panic!("{reply:?}") };
    assert_eq!((read.batches.len(), read.next_seq_num, read.trim_point), (0, 2, SKIP + 3));
}

#[test]
fn a_plain_read_misses_nothing_if_only_skipped_numbers_are_trimmed() {
    let mut rig = behind_across_a_skip();
    appended(rig.request(Op::Append(append_op("s", command("trim", &(SKIP + 2).to_be_bytes())))));
    for (from_seq_num, expected) in [(1, SKIP + 2), (2, 0), (SKIP, 0)] {
        let read = Read::new(target("s"), ReadStart::SeqNum(from_seq_num), ReadLimits::default());
        let reply = rig.request(Op::Read(read));
        let Reply::Read(read) = reply else { panic!("{reply:?}") };
        assert_eq!((read.trim_point, read.next_seq_num), (expected, SKIP + 6));
    }
}
