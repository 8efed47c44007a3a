//! Tests of the costs that must not grow with the history of a shard, or with the streams that do not change.

use crate::event::Reply;
use crate::shard::test_harness::Rig;

fn append(rig: &mut Rig, stream: &str, body: &[u8]) {
    let reply = rig.append(stream, &[body]);
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

/// Creates 1,000 streams whose rows take more than 400 kB.
fn create_idle_streams(rig: &mut Rig) {
    (0..1000).for_each(|number| append(rig, &format!("{number:0400}"), b"x"));
}

#[test]
fn large_checkpoints_are_further_apart() {
    let mut rig = Rig::new();
    create_idle_streams(&mut rig);
    let before = rig.shard.stats().checkpoints_total;
    (0..200).for_each(|_| append(&mut rig, "bulk", &[0; 100_000]));
    let count = rig.shard.stats().checkpoints_total - before;
    assert!((3..=7).contains(&count), "{count} checkpoints for 20 MB of log");
}
