//! Tests of two shards that share the limits of a node through allowances.

use coordinators::consumer_groups::GroupResponse;
use model::config::BasinConfig;
use model::kafka::ErrorCode;
use model::{Holder, Rejected, ShardId};

use super::keyed_rows::{commit_op, group_response, start};
use super::tier::tiered;
use super::{appended, rejected, tail};
use crate::allowances::{Ledger, Resources};
use crate::event::{Event, Op, Reply};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, command, config};
use crate::shard::{ShardConfig, segments_min};

const LIMITS: Resources =
    Resources { segments: 24, streams: 10, keyed_rows_bytes: 1 << 20, idempotency_keys_bytes: 1 << 20 };

/// Two shards, each with the groups of a whole node, and the part of a driver that renews their allowances.
struct SharedNode {
    rigs: Vec<Rig>,
    ledger: Ledger,
}

impl SharedNode {
    fn new(config: &ShardConfig) -> Self {
        let mut node = Self::recover(config, vec![MemoryDisk::default(); 2]);
        for rig in &mut node.rigs {
            rig.request(Op::CreateBasin {
                basin: basin(),
                config: BasinConfig::default(),
                request_key: None,
                holder: Holder::ANONYMOUS,
            });
        }
        node
    }

    fn recover(config: &ShardConfig, disks: Vec<MemoryDisk>) -> Self {
        let files_counts: Vec<_> = disks.iter().map(|disk| disk.segments.len() as u64).collect();
        let ledger = Ledger::new(LIMITS, segments_min(config.segment_bytes), &files_counts);
        let mut node = Self { rigs: Vec::new(), ledger };
        for (shard, disk) in (0..).map(ShardId).zip(disks) {
            let initial_segments_max = Some(node.ledger.initial_segments_max(shard));
            let config = ShardConfig { segments_max: LIMITS.segments / 2, initial_segments_max, ..config.clone() };
            let rig = Rig::recover_with(config, disk).expect("the log is intact").0;
            node.ledger.register(shard, rig.shard.usage());
            node.rigs.push(rig);
        }
        node.advance_time(0);
        node
    }

    fn crash(self, config: &ShardConfig) -> Self {
        Self::recover(config, self.rigs.into_iter().map(|rig| rig.disk).collect())
    }

    /// Advances the time, and renews the allowances often enough for space to move from one shard to the other.
    fn advance_time(&mut self, ms: u64) {
        self.rigs.iter_mut().for_each(|rig| rig.advance_time(ms));
        for shard in [0, 1, 0, 1, 0, 1] {
            let rig = &mut self.rigs[usize::from(shard)];
            if let Some(allowance) = self.ledger.renew(ShardId(shard), rig.shard.usage()) {
                rig.step(Event::Allowance(allowance));
                rig.settle();
            }
            let held = |rig: &Rig| rig.shard.stats().segments_max.max(rig.disk.segments.len() as u64);
            assert!(self.rigs.iter().map(held).sum::<u64>() <= LIMITS.segments, "the node exceeds its limit");
        }
    }

    /// Appends records of 1 MB to one shard until one is not acknowledged at once, and returns their number.
    fn fill(&mut self, shard: usize, count_max: usize) -> usize {
        let body = vec![7; 1_000_000];
        let is_acknowledged = |_: &usize| {
            let rig = &mut self.rigs[shard];
            let token = rig.send(Op::Append(append_op("s", batch(&[&body]))));
            rig.settle();
            let reply = rig.replies.remove(&token);
            self.advance_time(100);
            matches!(reply, Some(Reply::Appended(_)))
        };
        (0..count_max).take_while(is_acknowledged).count()
    }

    fn trim_all(&mut self, shard: usize) {
        let rig = &mut self.rigs[shard];
        let up_to = tail(rig, "s").to_be_bytes();
        appended(rig.request(Op::Append(append_op("s", command("trim", &up_to)))));
        // The readers' grace period, the liveness scan and the checkpoint follow each other.
        (0..30).for_each(|_| self.advance_time(1_000));
    }
}

/// An equal part of the node holds fewer records than this: 12 segments of 8 MiB, less the reserves.
const EQUAL_PART_RECORDS: usize = 80;
/// The node's 24 segments hold more records than this, less the reserves of both shards.
const WHOLE_NODE_RECORDS: usize = 115;

#[test]
#[ignore = "slow"]
fn each_shard_in_turn_can_use_nearly_the_whole_log() {
    let mut node = SharedNode::new(&config());
    for shard in [0, 1, 0] {
        let count = node.fill(shard, 1_000);
        assert!((WHOLE_NODE_RECORDS..200).contains(&count), "shard {shard} has stored {count} records");
        node.trim_all(shard);
    }
}

#[test]
#[ignore = "slow"]
fn a_shard_keeps_its_reserves_when_another_has_filled_the_node() {
    let mut node = SharedNode::new(&config());
    assert_eq!(node.fill(1, 20), 20);
    node.fill(0, 1_000);
    let mut node = node.crash(&config());
    assert!(node.fill(1, 1_000) < 20, "the node is still full");
    node.trim_all(1);
    assert_eq!(node.fill(1, 5), 5);
}

#[test]
#[ignore = "slow"]
fn space_moves_only_after_its_files_are_deleted_even_across_a_crash() {
    let mut node = SharedNode::new(&config());
    node.fill(0, 1_000);
    node.rigs[0].no_removals = true;
    node.trim_all(0);
    let count = node.fill(1, 1_000);
    assert!(count < 40, "shard 1 has stored {count} records");
    let mut node = node.crash(&config());
    node.advance_time(1_000);
    assert!(count + node.fill(1, 1_000) > EQUAL_PART_RECORDS);
    assert_eq!(node.rigs[1].read_all("s", 0).len() as u64, tail(&mut node.rigs[1], "s"));
}

#[test]
#[ignore = "slow"]
fn a_backlog_of_uploads_displaces_the_cache_of_another_shard() {
    let mut node = SharedNode::new(&tiered());
    assert_eq!(node.fill(1, 120), 120);
    let cached_count = node.rigs[1].disk.segments.len();
    node.rigs[0].is_tier_down = true;
    assert_eq!(node.fill(0, 100), 100, "backpressure starts only when the node is nearly full");
    assert!(node.rigs[1].disk.segments.len() < cached_count);
    assert_eq!(node.rigs[1].read_all("s", 0).len(), 120);
    node.fill(0, 1_000);
    assert!(node.rigs[0].shard.stats().tier_throttled_appends_total > 0);
}

#[test]
fn one_shard_can_have_nearly_all_streams() {
    let mut node = SharedNode::new(&config());
    for number in 0..LIMITS.streams {
        appended(node.rigs[0].append(&format!("s{number}"), &[b"x"]));
        node.advance_time(0);
    }
    for rig in &mut node.rigs {
        assert!(matches!(rejected(rig.append("another", &[b"x"])), Rejected::TooManyStreams));
    }
}

#[test]
fn an_allowance_changes_the_memory_for_the_rows_of_data_groups() {
    let mut rig = start(config());
    for (keyed_rows_bytes, code) in [(0, ErrorCode::InvalidCommitOffsetSize), (1 << 20, ErrorCode::None)] {
        rig.step(Event::Allowance(Resources { keyed_rows_bytes, ..LIMITS }));
        assert_eq!(group_response(rig.request(commit_op("g", 1, 1))), GroupResponse::PerItem(vec![code]));
    }
    assert!(rig.shard.usage().used.keyed_rows_bytes > 0);
}
