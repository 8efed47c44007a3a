//! New replicas of a group that has records without an intact copy.

use model::NodeId;

use super::nodes::Nodes;
use crate::event::{MarkLost, Op, Reply};
use crate::shard::test_harness::{config, target};
use crate::shard::tests::read_repair::{BODY, corrupt_body};
use crate::shard::tests::snapshot::with_large_stack;
use crate::shard::{RepairState, ShardConfig};

#[test]
#[ignore = "slow"]
fn learners_that_wait_at_a_hole_let_it_be_named_and_marked_as_lost() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&ShardConfig { cache_bytes_max: 0, ..config() }, 3);
        for body in [b"before", BODY, b"after"] {
            assert!(nodes.append(body));
        }
        super::write_segment(&mut nodes);
        corrupt_body(nodes.rig(1));
        for node in [2, 3] {
            nodes.add_learner(node, &[1, 2, 3]);
        }
        nodes.run(5000);
        assert_eq!(nodes.configuration().voters().collect::<Vec<_>>(), [NodeId(1)]);
        let named = nodes.rig(1).shard.corrupt_ranges().remove(0);
        assert_eq!((named.state, &named.holes[..]), (RepairState::NoCopy, std::slice::from_ref(&(1..2))));
        let request = MarkLost { target: target("s"), seq_nums: 1..2, gone: Vec::new() };
        let token = nodes.rig(1).send(Op::MarkLost(Box::new(request)));
        nodes.run(5000);
        assert!(matches!(nodes.rig(1).replies.remove(&token), Some(Reply::Done)));
        nodes.move_to(&[1, 2, 3]);
    });
}
