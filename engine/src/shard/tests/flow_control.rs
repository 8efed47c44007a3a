//! Tests of the receive windows of followers.

use super::replication::Pair;
use crate::event::{Op, Reply};
use crate::shard::test_harness::*;

#[test]
#[ignore = "slow"]
fn a_burst_that_a_paused_follower_cannot_store_does_not_block_a_trim() {
    let mut pair = Pair::unequal(&[]);
    pair.advance_time(5);
    let body = vec![7; 900_000];
    let follower_bytes = config().segments_max * config().segment_bytes;
    let leader = &mut pair.0[0];
    for _ in 0..=follower_bytes / body.len() as u64 {
        leader.send(Op::Append(append_op("s", batch(&[&body]))));
        leader.settle();
    }
    pair.deliver_messages();
    pair.advance_time(20);
    let reply = pair.request(Op::Append(append_op("s", command("trim", &10u64.to_be_bytes()))));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}
