//! The full-log scenario: from a full log whose live data is at most half of it, writes resume without an operator.
//!
//! One real shard without a tier has up to 40 compacted streams, which are written in random order. The compactor is
//! paused until the log is full, as it is by an open transaction. It then runs, sometimes with a crash during a pass.
//! Appends must succeed again, and the log is filled several times.

use std::sync::Arc;

use engine::compaction::{Compactor, Progress};
use engine::event::{Op, PassFilter, Produce, Reply, StreamSpec, Target};
use engine::shard::ShardConfig;
use model::claim::CreateToken;
use model::config::{BasinConfig, CompactionConfig, PartitionBinding};
use model::kafka::{Compression, TopicId};
use model::omitted_limits::OmittedLimits;
use model::placement::Placement;
use model::{BasinName, Failure, Holder, Routes, Slot, StreamConfig, StreamName};
use records::{NewRecord, Rules, build_batch, validate};

use crate::bucket::Bucket;
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::Disk;
use crate::kafka::compaction::advance;
use crate::restore::node::RestoreNode;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

#[test]
#[ignore = "very slow"]
fn writes_resume_from_a_full_log_whose_live_data_is_at_most_half_of_it() {
    let run = |seed| FullLogScenario::new(seed)?.run();
    let failures: Vec<_> = (0..SEEDS).filter_map(|seed| Some(format!("seed {seed}: {}", run(seed).err()?))).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

struct FullLogScenario {
    rng: Rng,
    node: RestoreNode,
    targets: Vec<Target>,
    /// The number of keys in all streams together.
    keys_count: u64,
    /// The number of accepted records. The first ones write every key once.
    written_count: u64,
}

impl FullLogScenario {
    fn new(seed: u64) -> Result<Self, ScenarioViolation> {
        let mut rng = Rng::new(seed);
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 });
        let config = ShardConfig { segments_max: SEGMENTS, ..small_shard(routes, false) };
        let mut node = RestoreNode::start(config.clone(), Disk::new(SEGMENT_BYTES), Bucket::default(), 0, seed)?;
        let basin = BasinName::try_from("full-log-basin").expect("the name is valid");
        let reply = node.request(Op::CreateBasin {
            basin: basin.clone(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("the basin cannot be created: {reply:?}")) };
        let mut targets = Vec::new();
        for index in 0..rng.pick(&[1, 1, 3, 40]) {
            let stream = StreamName::try_from(format!("s{index}").as_str()).expect("the name is valid");
            let group = config.routes.group(Slot::of(&basin, &stream));
            let target = Target {
                group,
                basin_id: info.id,
                basin: basin.clone(),
                stream,
                stream_id: None,
                create_token: CreateToken::default(),
                holder: Holder::ANONYMOUS,
            };
            node.request(Op::EnsureStream {
                target: target.clone(),
                spec: partition_spec(),
                omitted: OmittedLimits::NONE,
            })?;
            targets.push(target);
        }
        let live_bytes = node.shard().stats().log_bytes_max * rng.pick(&[1, 30, 50, 50]) / 100;
        Ok(Self { rng, node, targets, keys_count: live_bytes / VALUE_BYTES as u64, written_count: 0 })
    }

    fn run(mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..3 {
            while self.write()? {}
            if self.rng.one_in(2) {
                let requests_max = self.rng.below(200);
                self.compact(requests_max)?;
                self.node.crash();
                self.node.restart()?;
            }
            self.wait_until_writable()?;
        }
        Ok(())
    }

    fn wait_until_writable(&mut self) -> Result<(), ScenarioViolation> {
        let deadline_us = self.node.now_us + RESUME_US_MAX;
        while self.node.now_us < deadline_us {
            self.compact(u64::MAX)?;
            self.node.run_for(1_000_000)?;
            if self.write()? {
                return Ok(());
            }
        }
        let streams = self.targets.len();
        let keys = self.keys_count;
        let shard = self.node.shard();
        let reserve = shard.stats().compaction_reserve_bytes;
        let state = shard.debug_state();
        Err(violation!("the log stays full with {keys} keys in {streams} streams, reserve {reserve} B; {state}"))
    }

    /// Runs one round of the compactor, or its first requests.
    fn compact(&mut self, requests_max: u64) -> Result<(), ScenarioViolation> {
        let mut compactor = Compactor::new([3; 16], 1 << 20, PassFilter::All);
        compactor.allow_parts(SEGMENT_BYTES / 4);
        for _ in 0..requests_max {
            let reply = self.node.request(compactor.request())?;
            match advance(&mut compactor, reply)?.0 {
                Progress::Continue => {}
                Progress::RetryAfterMs(delay_ms) => self.node.run_for(u64::from(delay_ms) * 1000)?,
                Progress::Done => break,
            }
        }
        Ok(())
    }

    /// Writes one record. Returns false if there is no space for it.
    fn write(&mut self) -> Result<bool, ScenarioViolation> {
        let is_new = self.written_count < self.keys_count;
        let key = if is_new { self.written_count } else { self.rng.below(self.keys_count) };
        let target = self.targets[usize::try_from(key).expect("there are few keys") % self.targets.len()].clone();
        let key = key.to_be_bytes();
        let value = vec![7; VALUE_BYTES];
        let record = NewRecord { key: Some(&key), value: Some(&value), ..NewRecord::default() };
        let batch = validate(build_batch(&[record], Compression::None, None), &Rules::default()).expect("valid");
        let produce = Produce {
            target,
            topic_id: TOPIC_ID,
            batch,
            leader_epoch: 0,
            guard: None,
            follows_unacknowledged: false,
            connection: 0,
        };
        let reply = self.node.request(Op::Produce(Box::new(produce)))?;
        let is_accepted = matches!(reply, Reply::Appended(_));
        if !is_accepted && !matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            return Err(violation!("a record is rejected: {reply:?}"));
        }
        self.written_count += u64::from(is_accepted);
        Ok(is_accepted)
    }
}

/// Returns a partition with Kafka's `segment.bytes`, so that only the lack of space starts a pass.
fn partition_spec() -> StreamSpec {
    let compaction = Some(Arc::new(CompactionConfig { min_dirty_bytes: 1 << 30, ..CompactionConfig::default() }));
    let mut config = StreamConfig { compaction, ..StreamConfig::default() }.resolve(&StreamConfig::default());
    config.partition =
        Some(PartitionBinding { topic_id: TOPIC_ID, revision: 1, new_producer_id_min: 0, is_adopted: false });
    StreamSpec { config: Arc::new(config), cipher: None }
}

const SEEDS: u64 = 12;
const SEGMENTS: u64 = 48;
const VALUE_BYTES: usize = 120_000;
/// The time within which appends must be accepted again.
const RESUME_US_MAX: u64 = 120_000_000;
const TOPIC_ID: TopicId = TopicId(2);
