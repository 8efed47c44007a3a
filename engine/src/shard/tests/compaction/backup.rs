//! Tests of backups that race with key compaction.

use super::*;
use crate::format::peer::SnapshotMessage;
use crate::shard::backup::BackupError;
use crate::shard::tests::backup::{back_up_while, create_topic, row_bytes, stream};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Debug, Clone, Copy)]
enum Change {
    Append(usize),
    Produce(usize),
    Delete(usize),
    /// Trims this many sequence numbers.
    Trim(u64),
    Compact,
    /// Runs at most this many steps of a pass, which may leave it unfinished.
    CompactInParts(usize),
    /// Lets the leader trim and purge bases.
    Wait,
}

fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        3 => (0..KEYS.len()).prop_map(Change::Append),
        3 => (0..KEYS.len()).prop_map(Change::Produce),
        1 => (0..KEYS.len()).prop_map(Change::Delete),
        1 => (1..4u64).prop_map(Change::Trim),
        3 => Just(Change::Compact),
        3 => (3..20usize).prop_map(Change::CompactInParts),
        3 => Just(Change::Wait),
    ]
}

fn apply(rig: &mut Rig, change: Change) {
    let row = stream(rig, "s").unwrap();
    let first = row.first_seq_num();
    let value = row.tail.seq_num.to_string();
    match change {
        Change::Append(key) => append(rig, &[(KEYS[key], Some(&value)), (KEYS[key / 2], Some(&value))]),
        Change::Produce(key) => {
            produce_as(rig, None, &[(KEYS[key], Some(&value)), (KEYS[key / 2], Some(&value))]);
        }
        Change::Delete(key) => append(rig, &[(KEYS[key], None)]),
        Change::Trim(count) => trim(rig, first + count),
        Change::Compact => _ = compact(rig),
        Change::CompactInParts(steps_max) => {
            let mut compactor = dividing_compactor(1 << 20);
            let _ = (0..steps_max).all(|_| step(rig, &mut compactor));
        }
        Change::Wait => rig.advance_time(2500),
    }
}

fn state(rig: &mut Rig) -> (Vec<u8>, Vec<(Position, String)>) {
    (row_bytes(rig, "s"), read_from(rig, ReadStart::SeqNum(0)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "slow"]
    fn a_backup_has_a_state_that_the_stream_had_while_it_ran(
        before in prop::collection::vec(any_change(), 1..20),
        races in prop::collection::vec(prop::collection::vec(any_change(), 0..8), 0..4),
    ) {
        let mut rig = compacted(Rig::new(), eager());
        create_topic(&mut rig);
        before.into_iter().for_each(|change| apply(&mut rig, change));
        let mut states = vec![state(&mut rig)];
        let mut races = races.into_iter();
        let stored = back_up_while(&mut rig, |rig, message| {
            if matches!(message, SnapshotMessage::FetchRanges(_)) {
                races.next().into_iter().flatten().for_each(|change| apply(rig, change));
                states.push(state(rig));
            }
        });
        let mut restored = stored.unwrap().restore();
        prop_assert!(states.contains(&state(&mut restored)));
        restored.now = rig.now;
        for change in [Change::Wait, Change::Compact, Change::Append(0), Change::Compact, Change::Wait] {
            apply(&mut restored, change);
        }
        prop_assert_eq!(streams_count(&restored), 2, "the stream and one base");
    }
}

#[test]
fn a_backup_fails_if_compaction_overtakes_every_attempt() {
    let mut rig = compacted(Rig::new(), eager());
    apply(&mut rig, Change::Append(1));
    let stored = back_up_while(&mut rig, |rig, message| {
        if matches!(message, SnapshotMessage::FetchRanges(_)) {
            [Change::Append(1), Change::Compact, Change::Wait].into_iter().for_each(|change| apply(rig, change));
        }
    });
    assert_eq!(stored.unwrap_err(), BackupError::Overtaken("s".to_owned()));
}
