//! Tests of storage usage accounting across appends, trims, restarts and deletions.

use model::BasinId;

use crate::event::{Effect, Op, Reply, ReplyTo, UsageScope};
use crate::shard::test_harness::{Rig, append_op, batch, command, target};

/// The metered size of a record with a four-byte body. `TRIM` is that of a trim command.
const RECORD: u64 = 8 + 4;
const TRIM: u64 = 8 + 2 + 4 + 8;

fn stored(rig: &mut Rig, scope: UsageScope) -> u64 {
    match rig.request(Op::MeterStorage(scope)) {
        Reply::StorageUsage(stored) => stored.iter().map(|(_, bytes)| bytes).sum(),
        other => panic!("{other:?}"),
    }
}

/// Checks the usage of the stream, of its basin, and of all basins.
#[track_caller]
fn check(rig: &mut Rig, expected: u64) {
    let basin = target("s").basin_id;
    let scopes = [UsageScope::Stream(target("s")), UsageScope::Basin(basin), UsageScope::BasinsAfter(BasinId(0))];
    assert_eq!(scopes.map(|scope| stored(rig, scope)), [expected; 3]);
}

fn trim(rig: &mut Rig, up_to: u64) {
    let trim = command("trim", &up_to.to_be_bytes());
    assert!(matches!(rig.request(Op::Append(append_op("s", trim))), Reply::Appended(_)));
}

#[test]
fn appended_records_count_until_they_are_trimmed() {
    let mut rig = Rig::new();
    for _ in 0..3 {
        assert!(matches!(rig.append("s", &[b"four", b"four"]), Reply::Appended(_)));
    }
    check(&mut rig, 6 * RECORD);
    trim(&mut rig, 5);
    // The trimmed records share an index entry with a live record, so they still count.
    check(&mut rig, 6 * RECORD + TRIM);
    trim(&mut rig, 8);
    check(&mut rig, 0);
    assert!(matches!(rig.append("s", &[b"four"]), Reply::Appended(_)));
    check(&mut rig, RECORD);
}

#[test]
fn usage_is_unchanged_by_a_restart() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append("s", &[b"four" as &[u8]; 5]), Reply::Appended(_)));
    for _ in 0..3 {
        rig = Rig::recover(rig.disk).expect("the log is intact").0;
        check(&mut rig, 5 * RECORD);
    }
}

#[test]
fn deleted_stream_no_longer_counts_towards_its_basin() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append("s", &[b"four"]), Reply::Appended(_)));
    assert!(matches!(rig.request(Op::Append(append_op("t", batch(&[b"four"])))), Reply::Appended(_)));
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
    assert!(matches!(rig.request(Op::MeterStorage(UsageScope::Stream(target("s")))), Reply::Failed(_)));
    rig.advance_time(120_000);
    assert_eq!(stored(&mut rig, UsageScope::Basin(target("s").basin_id)), RECORD);
    assert_eq!(stored(&mut rig, UsageScope::BasinsAfter(BasinId(0))), RECORD);
    assert_eq!(stored(&mut rig, UsageScope::BasinsAfter(target("s").basin_id)), 0);
}

#[test]
fn basin_usage_is_paged_without_duplicates() {
    let mut rig = Rig::new();
    let basins = 1300;
    for basin in 1..=basins {
        for group in [1, 2] {
            // Not every group has every basin.
            if basin % 3 != group {
                let slot = rig.slot(u32::try_from(group).expect("small"));
                rig.shard.groups[slot].applied.streams.usage.add(BasinId(basin), basin);
            }
        }
    }
    let mut reported = Vec::new();
    let mut after = BasinId(0);
    loop {
        // Call the method directly, because a step would check invariants and these basins have no streams.
        let to = ReplyTo { worker: 0, token: 1 };
        let mut effects = rig.with_step(|_, step| step.meter_storage(to, UsageScope::BasinsAfter(after), None));
        let page = effects.drain().find_map(|effect| match effect {
            Effect::Reply { reply: Reply::StorageUsage(page), .. } => Some(page),
            _ => None,
        });
        let page = page.expect("the reply is immediate");
        assert!(page.len() <= 512);
        let Some((last, _)) = page.last() else { break };
        after = *last;
        reported.extend(page);
    }
    let expected = (1..=basins).map(|basin| (BasinId(basin), if basin % 3 == 0 { 2 * basin } else { basin }));
    assert_eq!(reported, expected.collect::<Vec<_>>());
}
