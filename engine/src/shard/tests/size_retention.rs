//! Retention by size.

use model::StreamConfig;
use model::omitted_limits::OmittedLimits;

use crate::event::{Op, StreamSpec};
use crate::shard::test_harness::{Rig, target};

fn set_limit(rig: &mut Rig, bytes: u64) {
    let config = StreamConfig { retention_bytes: Some(bytes), ..StreamConfig::default() };
    let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None };
    rig.request(Op::EnsureStream { target: target("s"), spec, omitted: OmittedLimits::NONE });
}

/// Appends records that each get an index entry of their own.
fn append(rig: &mut Rig, sizes_kb: &[usize]) {
    for kb in sizes_kb {
        rig.append("s", &[&vec![b'x'; kb * 1000]]);
        rig.append("other", &[&vec![b'x'; 300_000]]);
    }
}

fn first_seq_num(rig: &mut Rig) -> u64 {
    rig.advance_time(5_000);
    rig.read_all("s", 0)[0].0.seq_num
}

#[test]
fn the_oldest_records_are_trimmed_while_the_rest_reaches_the_limit() {
    let mut rig = Rig::new();
    set_limit(&mut rig, 250_000);
    append(&mut rig, &[100, 100]);
    assert_eq!(first_seq_num(&mut rig), 0);
    append(&mut rig, &[100, 100, 100]);
    assert_eq!(first_seq_num(&mut rig), 2);
}

#[test]
fn constant_appends_do_not_postpone_the_trim() {
    let mut rig = Rig::new();
    set_limit(&mut rig, 1);
    for _ in 0..8 {
        append(&mut rig, &[1]);
        rig.advance_time(500);
    }
    assert!(rig.read_all("s", 0)[0].0.seq_num > 0);
}

#[test]
fn records_in_tables_are_trimmed_by_their_real_sizes() {
    let mut rig = Rig::new();
    set_limit(&mut rig, u64::MAX);
    append(&mut rig, &[900, 500, 10, 10, 10, 10]);
    rig.fill_segment();
    append(&mut rig, &[10]);
    set_limit(&mut rig, 60_000);
    assert_eq!(first_seq_num(&mut rig), 1, "the small records alone do not reach the limit");
    rig.held_reads = Some(Vec::new());
    rig.advance_time(10_000);
    assert_eq!(rig.held_reads.take().map(|reads| reads.len()), Some(0), "an idle stream is not searched again");
    set_limit(&mut rig, 25_000);
    assert_eq!(first_seq_num(&mut rig), 4);
}
