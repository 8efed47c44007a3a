//! Property tests that run a random script of requests, and then crash the shard or flip a bit of its log.

use std::collections::{BTreeMap, BTreeSet};

use model::Failure;
use proptest::prelude::*;

use crate::event::{Event, Now, Op, ReadStart, Reply};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, command, records_of, target};

/// An action of a randomized test script.
#[derive(Debug, Clone)]
enum Action {
    Append(u8, u8, u16),
    Trim(u8, u8),
    Delete(u8),
    EndWrite(u8),
    Pass(u16),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => (0..4u8, 1..6u8, 0..3000u16).prop_map(|(s, n, len)| Action::Append(s, n, len)),
        1 => (0..4u8, 0..30u8).prop_map(|(s, to)| Action::Trim(s, to)),
        1 => (0..4u8).prop_map(Action::Delete),
        6 => any::<u8>().prop_map(Action::EndWrite),
        1 => (0..2000u16).prop_map(Action::Pass),
    ]
}

/// Runs a script; returns the rig, and for each stream that was never deleted its acknowledged records.
fn run(actions: &[Action]) -> (Rig, BTreeMap<String, BTreeMap<u64, Vec<u8>>>) {
    let mut rig = Rig::new();
    rig.shard.cx.config.checkpoint_log_bytes = 64 << 10;
    let mut sent: BTreeMap<u64, (String, Vec<Vec<u8>>)> = BTreeMap::new();
    let mut acked: BTreeMap<String, BTreeMap<u64, Vec<u8>>> = BTreeMap::new();
    let mut deleted = BTreeSet::new();
    let mut counter = 0u64;
    for action in actions {
        match action {
            Action::Append(stream, count, len) => {
                let stream = format!("s{stream}");
                let bodies: Vec<Vec<u8>> = (0..*count)
                    .map(|_| {
                        counter += 1;
                        let mut body = counter.to_be_bytes().to_vec();
                        body.resize(8 + usize::from(*len), counter as u8);
                        body
                    })
                    .collect();
                let refs: Vec<&[u8]> = bodies.iter().map(|b| &b[..]).collect();
                let token = rig.send(Op::Append(append_op(&stream, batch(&refs))));
                sent.insert(token, (stream, bodies));
                rig.step(Event::BurstEnd);
            }
            Action::Trim(stream, up_to) => {
                rig.send(Op::Append(append_op(
                    &format!("t{stream}"),
                    command("trim", &u64::from(*up_to).to_be_bytes()),
                )));
            }
            Action::Delete(stream) => {
                rig.send(Op::DeleteStream { target: target(&format!("s{stream}")) });
                deleted.insert(format!("s{stream}"));
            }
            Action::EndWrite(at) if !rig.writes.is_empty() => rig.complete_write(usize::from(*at) % rig.writes.len()),
            Action::EndWrite(_) => {}
            Action::Pass(ms) => {
                rig.now =
                    Now { mono_us: rig.now.mono_us + u64::from(*ms) * 1000, wall_ms: rig.now.wall_ms + u64::from(*ms) }
            }
        }
        for (token, reply) in std::mem::take(&mut rig.replies) {
            if let (Reply::Appended(a), Some((stream, bodies))) = (reply, sent.remove(&token)) {
                acked.entry(stream).or_default().extend((a.start.seq_num..).zip(bodies));
            }
        }
    }
    acked.retain(|stream, _| !deleted.contains(stream));
    (rig, acked)
}

/// Returns the disk after a crash that persists an arbitrary subset of the 512-byte sectors of each write in flight.
fn crash(rig: &Rig, keep: &[bool]) -> MemoryDisk {
    let mut disk = rig.disk.clone();
    let mut keep = keep.iter().cycle();
    for write in &rig.writes {
        let file = disk.segments.get_mut(&write.segment).expect("prepared");
        for (i, sector) in write.bytes.chunks(512).enumerate() {
            if *keep.next().expect("endless") {
                file[write.offset + i * 512..][..512].copy_from_slice(sector);
            }
        }
    }
    disk
}

fn check_all(rig: &mut Rig, acked: &BTreeMap<String, BTreeMap<u64, Vec<u8>>>) {
    for (stream, records) in acked {
        let found = rig.read_all(stream, 0);
        for (i, (position, body)) in found.iter().enumerate() {
            assert_eq!(position.seq_num, i as u64, "dense");
            if let Some(expected) = records.get(&position.seq_num) {
                assert_eq!(body, expected, "{stream} {}", position.seq_num);
            }
        }
        assert!(found.len() >= records.len(), "{stream}: {} of {}", found.len(), records.len());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    #[ignore = "slow"]
    fn acknowledged_records_survive_any_crash(
        actions in prop::collection::vec(action(), 1..60),
        keep in prop::collection::vec(any::<bool>(), 1..64),
        more in prop::collection::vec(any::<u8>(), 0..4),
    ) {
        let (rig, acked) = run(&actions);
        let (mut rig, _) = Rig::recover(crash(&rig, &keep)).expect("a crash is not corruption");
        check_all(&mut rig, &acked);
        // Append more, then crash again immediately.
        for i in &more {
            rig.append(&format!("s{}", i % 4), &[&[*i]]);
        }
        let (mut rig, _) = Rig::recover(crash(&rig, &keep)).expect("a crash is not corruption");
        check_all(&mut rig, &acked);
    }

    #[test]
    #[ignore = "slow"]
    fn flipped_bit_is_harmless_or_detected(
        actions in prop::collection::vec(action(), 1..40),
        position_index in any::<prop::sample::Index>(),
        bit in 0..8u8,
    ) {
        let (mut rig, acked) = run(&actions);
        rig.settle();
        // The idle extent records that the last data extent is durable.
        rig.advance_time(50);
        let mut disk = rig.disk.clone();
        let end = rig.shard.log.geometry().offset(rig.shard.log.writer().end()) as usize;
        let current = rig.shard.log.segments().current().expect("written");
        disk.segments.get_mut(&current).expect("exists")[4096 + position_index.index(end - 4096)] ^= 1 << bit;
        if let Ok((mut rig, _)) = Rig::recover(disk) {
            for (stream, records) in &acked {
                // Corruption before the checkpoint is found only by reads.
                let mut next = 0;
                while next < records.len() as u64 {
                    match rig.read(stream, ReadStart::SeqNum(next)) {
                        Reply::Read(reply) => {
                            for (position, body) in records_of(&reply) {
                                if let Some(expected) = records.get(&position.seq_num) {
                                    prop_assert_eq!(&body, expected);
                                }
                            }
                            prop_assert!(reply.next_seq_num > next, "records are never silently missing");
                            next = reply.next_seq_num;
                        }
                        Reply::Failed(Failure::Corrupt(_)) => break,
                        other => prop_assert!(false, "{:?}", other),
                    }
                }
            }
        }
    }
}
