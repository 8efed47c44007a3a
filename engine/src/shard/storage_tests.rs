//! Tests of storage usage accounting across appends, trims, restarts and deletions.

use model::BasinId;

use super::rig::{Rig, append_op, batch, command, target};
use crate::event::{Effect, Effects, Op, Reply, ReplyTo, StorageOf};

/// The metered size of a record with a four-byte body. `TRIM` is that of a trim command.
const RECORD: u64 = 8 + 4;
const TRIM: u64 = 8 + 2 + 4 + 8;

fn stored(rig: &mut Rig, of: StorageOf) -> u64 {
    match rig.ask(Op::MeterStorage(of)) {
        Reply::Stored(stored) => stored.iter().map(|(_, bytes)| bytes).sum(),
        other => panic!("{other:?}"),
    }
}

/// Checks the usage of the stream, of its basin, and of all basins.
#[track_caller]
fn check(rig: &mut Rig, expected: u64) {
    let basin = target("s").basin_id;
    let of = [StorageOf::Stream(target("s")), StorageOf::Basin(basin), StorageOf::BasinsAfter(BasinId(0))];
    assert_eq!(of.map(|of| stored(rig, of)), [expected; 3]);
}

fn trim(rig: &mut Rig, up_to: u64) {
    let trim = command("trim", &up_to.to_be_bytes());
    assert!(matches!(rig.ask(Op::Append(append_op("s", trim))), Reply::Appended(_)));
}

#[test]
fn what_is_appended_counts_until_it_is_gone() {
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
fn a_restart_counts_the_same() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append("s", &[b"four" as &[u8]; 5]), Reply::Appended(_)));
    for _ in 0..3 {
        rig = Rig::recover(rig.disk).expect("the log is intact").0;
        check(&mut rig, 5 * RECORD);
    }
}

#[test]
fn a_deleted_stream_has_nothing_and_gives_it_back_to_its_basin() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append("s", &[b"four"]), Reply::Appended(_)));
    assert!(matches!(rig.ask(Op::Append(append_op("t", batch(&[b"four"])))), Reply::Appended(_)));
    assert!(matches!(rig.ask(Op::DeleteStream { target: target("s") }), Reply::Done));
    assert!(matches!(rig.ask(Op::MeterStorage(StorageOf::Stream(target("s")))), Reply::Failed(_)));
    rig.pass(120_000);
    assert_eq!(stored(&mut rig, StorageOf::Basin(target("s").basin_id)), RECORD);
    assert_eq!(stored(&mut rig, StorageOf::BasinsAfter(BasinId(0))), RECORD);
    assert_eq!(stored(&mut rig, StorageOf::BasinsAfter(target("s").basin_id)), 0);
}

#[test]
fn many_basins_are_told_a_page_at_a_time_and_each_once() {
    let mut rig = Rig::new();
    let basins = 1300;
    for basin in 1..=basins {
        for group in [1, 2] {
            // Not every group has every basin.
            if basin % 3 != group {
                let group = &mut rig.shard.state.groups[usize::try_from(group).expect("small")];
                group.agreed.catalog.stored.add(BasinId(basin), basin);
            }
        }
    }
    let (mut told, mut after) = (Vec::new(), BasinId(0));
    loop {
        let mut effects = Effects::default();
        // Call the method directly, because a step would check invariants and these basins have no streams.
        rig.shard.meter_storage(ReplyTo { front: 0, token: 1 }, StorageOf::BasinsAfter(after), &mut effects);
        let page = effects.drain().find_map(|effect| match effect {
            Effect::Reply { reply: Reply::Stored(page), .. } => Some(page),
            _ => None,
        });
        let page = page.expect("the reply is immediate");
        assert!(page.len() <= 512);
        let Some((last, _)) = page.last() else { break };
        after = *last;
        told.extend(page);
    }
    let expected = (1..=basins).map(|basin| (BasinId(basin), if basin % 3 == 0 { 2 * basin } else { basin }));
    assert_eq!(told, expected.collect::<Vec<_>>());
}
