//! Tests of a halted shard.

use model::{Failure, Halt, Unavailable};

use super::tier::rig;
use crate::event::{Event, Follow, Op, ReadLimits, Reply, Watch, WatchMode, WatchedStream};
use crate::shard::test_harness::{Rig, target};

/// Several flush intervals.
const FLUSHED_MS: u64 = 30_000;

#[test]
fn a_halted_shard_serves_reads_and_rejects_writes_until_it_resumes() {
    let mut rig = rig();
    assert!(matches!(rig.append("s", &[b"before"]), Reply::Appended(_)));
    rig.step(Event::Halt(Some(Halt::Superseded)));
    for reply in [rig.append("s", &[b"halted"]), rig.request(Op::DeleteStream { target: target("s") })] {
        let is_halted = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Halted(Halt::Superseded))));
        assert!(is_halted, "{reply:?}");
    }
    assert_eq!(rig.read_all("s", 0).len(), 1);
    rig.step(Event::Halt(None));
    assert!(matches!(rig.append("s", &[b"after"]), Reply::Appended(_)));
}

#[test]
fn a_halt_ends_the_reads_that_wait_at_the_tail() {
    let mut rig = rig();
    assert!(matches!(rig.append("s", &[b"before"]), Reply::Appended(_)));
    let follow = |from_seq_num| Op::Follow(Follow { target: target("s"), from_seq_num, limits: ReadLimits::default() });
    let streams = vec![WatchedStream { target: target("s"), tail_seq_num: 1 }];
    let watch = Op::Watch(Watch { streams, mode: WatchMode::Wait });
    let [following, watching] = [follow(1), watch.clone()].map(|op| rig.send(op));
    rig.settle();
    assert!(rig.replies.is_empty());
    rig.step(Event::Halt(Some(Halt::Superseded)));
    rig.advance_time(1);
    let halted = Failure::from(Unavailable::Halted(Halt::Superseded));
    assert!(matches!(rig.replies.remove(&following), Some(Reply::Failed(failure)) if failure == halted));
    assert!(matches!(rig.replies.remove(&watching), Some(Reply::Watched(_))));
    assert!(matches!(rig.request(watch), Reply::Watched(statuses) if statuses[0].as_ref().err() == Some(&halted)));
    assert!(matches!(rig.request(follow(0)), Reply::Read(_)), "the stored records are still served");
}

#[test]
fn a_halted_shard_uploads_nothing_until_it_resumes() {
    let mut rig = rig();
    let chunks_count = |rig: &Rig| rig.disk.tier.chunk_ids(target("s").group).count();
    assert!(matches!(rig.append("s", &[b"local"]), Reply::Appended(_)));
    rig.step(Event::Halt(Some(Halt::Diverged)));
    rig.advance_time(FLUSHED_MS);
    assert_eq!(chunks_count(&rig), 0);
    rig.step(Event::Halt(None));
    rig.advance_time(FLUSHED_MS);
    assert!(chunks_count(&rig) > 0);
}
