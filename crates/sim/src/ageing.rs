//! The ageing scenario: after a year, a shard with a tier costs about as much as after three months.
//!
//! Each day has the same load: streams that are deleted after two days, streams that keep a week of records, and one
//! stream that keeps everything. That stream has a record in every segment and in many chunks, but adds little live
//! data. The clock skips the idle rest of each day, and the shard crashes once a month.

use std::sync::Arc;

use engine::event::{Append, Op, Reply, StreamSpec, Target};
use engine::shard::{CheckpointCopy, LogImage, Shard, ShardConfig};
use model::claim::CreateToken;
use model::config::{BasinConfig, RetentionPolicy};
use model::placement::Placement;
use model::record::{BatchBuilder, Span};
use model::stored::StoredRecords;
use model::{BasinId, BasinName, Holder, Routes, Slot, StreamConfig, StreamName};
use table::{Manifest, TableInfo};

use crate::bucket::Bucket;
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::Disk;
use crate::recovered_shard::{is_at_end, read_from};
use crate::restore::node::RestoreNode;
use crate::violation::{ScenarioViolation, violation};

#[test]
#[ignore = "very slow"]
fn costs_follow_the_live_data_for_a_year() -> Result<(), ScenarioViolation> {
    let mut scenario = AgeingScenario::new()?;
    let quarters = (0..4).map(|_| scenario.run_quarter()).collect::<Result<Vec<_>, _>>()?;
    for (at, name) in COSTS.iter().enumerate() {
        let peaks: Vec<_> = quarters.iter().map(|costs| costs[at]).collect();
        println!("{name}, by quarter: {peaks:?}");
    }
    // A cost that follows the history has grown fourfold.
    let has_grown = |at: &usize| 2 * quarters[3][*at] > 3 * quarters[0][*at];
    let grown: Vec<_> = (0..COSTS.len()).filter(has_grown).map(|at| COSTS[at]).collect();
    assert!(grown.is_empty(), "these costs have grown by more than half: {grown:?}");
    Ok(())
}

const COSTS: [&str; 5] = [
    "bytes of memory for the index",
    "bytes of index tables and checkpoints on disk",
    "work units of the longest step",
    "bytes that a restart reads",
    "bytes uploaded in a day",
];

/// A value for each of [`COSTS`].
type Costs = [u64; COSTS.len()];

struct AgeingScenario {
    config: ShardConfig,
    node: RestoreNode,
    basin_id: BasinId,
    day: u64,
    /// The most index tables on any day. Merges keep it logarithmic in the age.
    tables_count_max: u64,
}

impl AgeingScenario {
    fn new() -> Result<Self, ScenarioViolation> {
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 });
        let config = ShardConfig { checkpoint_log_bytes: SEGMENT_BYTES, ..small_shard(routes, true) };
        let mut node = RestoreNode::start(config.clone(), Disk::new(SEGMENT_BYTES), Bucket::default(), 0, 1)?;
        let reply = node.request(Op::CreateBasin {
            basin: basin(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("the basin cannot be created: {reply:?}")) };
        Ok(Self { config, node, basin_id: info.id, day: 0, tables_count_max: 0 })
    }

    /// Runs three months, and returns the highest value that each cost had on any day.
    fn run_quarter(&mut self) -> Result<Costs, ScenarioViolation> {
        let mut peaks = Costs::default();
        for _ in 0..3 {
            for _ in 0..MONTH_DAYS {
                let costs = self.run_day()?;
                peaks = std::array::from_fn(|at| peaks[at].max(costs[at]));
            }
            self.node.crash();
            self.node.restart()?;
            self.node.run_for(SEGMENT_US)?;
            self.check_records("forever", 0)?;
            self.check_records("week-0", self.day - 6)?;
        }
        Ok(peaks)
    }

    fn run_day(&mut self) -> Result<Costs, ScenarioViolation> {
        let day = self.day;
        let started_us = self.node.now_us;
        let uploaded_before = self.node.uploaded_bytes();
        for seq_num in day * DAY_SEGMENTS..(day + 1) * DAY_SEGMENTS {
            self.append("forever", RetentionPolicy::Infinite, seq_num)?;
            for number in 0..STREAMS {
                self.append(&format!("week-{number}"), RetentionPolicy::AgeSecs(7 * DAY_S), seq_num)?;
                self.append(&format!("day-{day}-{number}"), RetentionPolicy::Infinite, seq_num)?;
            }
            self.node.run_for(SEGMENT_US)?;
        }
        for number in (0..STREAMS).filter(|_| day >= 2) {
            self.node.request(Op::DeleteStream { target: self.target(&format!("day-{}-{number}", day - 2)) })?;
        }
        self.node.run_for(SEGMENT_US)?;
        self.node.skip(started_us + DAY_S * 1_000_000 - self.node.now_us)?;
        self.day += 1;
        self.measure(self.node.uploaded_bytes() - uploaded_before)
    }

    fn measure(&mut self, uploaded_bytes: u64) -> Result<Costs, ScenarioViolation> {
        let stats = self.node.shard().stats();
        let disk = self.node.disk();
        let manifest =
            disk.tables().map(|list| Manifest::decode(list).expect("the list is intact")).unwrap_or_default();
        // Steps visit the evicted segments. Each table keeps one as its anchor, until the scan after its next merge.
        let evicted_count = stats.tier_only_bytes / SEGMENT_BYTES;
        let tables_count = self.tables_count_max.max(manifest.tables().len() as u64);
        self.tables_count_max = tables_count;
        if evicted_count > tables_count + DAY_SEGMENTS {
            return Err(violation!("day {} has {evicted_count} evicted segments, but {tables_count} tables", self.day));
        }
        let tables_bytes: u64 = manifest.tables().iter().map(TableInfo::image_bytes).sum();
        let tails_bytes: u64 = manifest.tables().iter().map(|info| disk.table_tail(info).len() as u64).sum();
        let checkpoint_bytes = disk.checkpoint(CheckpointCopy::First).map_or(0, <[u8]>::len) as u64;
        let (_, recovered) = Shard::recover(self.config.clone(), disk)?;
        Ok([
            stats.index_bytes + stats.tables_bytes,
            tables_bytes + 2 * checkpoint_bytes,
            stats.longest_steps.work.into_iter().max().unwrap_or(0),
            checkpoint_bytes + tails_bytes + recovered.replayed_bytes,
            uploaded_bytes,
        ])
    }

    /// Appends a record that holds `number`, and creates the stream if necessary.
    fn append(&mut self, stream: &str, retention: RetentionPolicy, number: u64) -> Result<(), ScenarioViolation> {
        let mut batch = BatchBuilder::new(number.to_le_bytes().to_vec().into());
        batch.push(None, Span::default(), Span::new(0, 8).expect("the body is small")).expect("the record is valid");
        let config = StreamConfig { retention: Some(retention), ..StreamConfig::default() };
        let create = Some(StreamSpec { config: Arc::new(config.resolve(&StreamConfig::default())), cipher: None });
        let append = Append { create, ..Append::new(self.target(stream), batch.finish().expect("it has a record")) };
        let reply = self.node.request(Op::Append(append))?;
        if matches!(reply, Reply::Appended(_)) { Ok(()) } else { Err(violation!("day {}: {reply:?}", self.day)) }
    }

    /// Checks that a stream has all records from `first_day` on, and at most two days more.
    fn check_records(&mut self, stream: &str, first_day: u64) -> Result<(), ScenarioViolation> {
        let mut bodies = Vec::new();
        let mut next = 0;
        loop {
            let reply = self.node.request(read_from(self.target(stream), next))?;
            let Reply::Read(read) = reply else { return Err(violation!("day {}: {reply:?}", self.day)) };
            for bytes in read.batches.iter().map(|batch| batch.runs.concat()) {
                bodies.extend(StoredRecords::new(&bytes).map(|record| record.expect("it is intact").body.to_vec()));
            }
            next = read.next_seq_num;
            if is_at_end(&read) {
                break;
            }
        }
        let end = self.day * DAY_SEGMENTS;
        let first = end.saturating_sub(bodies.len() as u64);
        let has_expired_in_time =
            (first_day.saturating_sub(2) * DAY_SEGMENTS..=first_day * DAY_SEGMENTS).contains(&first);
        if has_expired_in_time && bodies.iter().cloned().eq((first..end).map(|number| number.to_le_bytes().to_vec())) {
            return Ok(());
        }
        Err(violation!("day {}: stream `{stream}` has {bodies:?}", self.day))
    }

    fn target(&self, stream: &str) -> Target {
        let stream = StreamName::try_from(stream).expect("the name is valid");
        let group = self.config.routes.group(Slot::of(&basin(), &stream));
        Target {
            group,
            basin_id: self.basin_id,
            basin: basin(),
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    }
}

fn basin() -> BasinName {
    BasinName::try_from("ageing-basin").expect("the name is valid")
}

/// The number of streams that keep a week of records, and of those that are created each day.
const STREAMS: u64 = 40;
/// The number of segments that are written each day. Each stream has one record in each.
const DAY_SEGMENTS: u64 = 3;
/// The time in which a round of appends is uploaded.
const SEGMENT_US: u64 = 10_000_000;
const DAY_S: u64 = 86_400;
const MONTH_DAYS: u64 = 31;
