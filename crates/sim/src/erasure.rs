//! The erasure scenario: for weeks, users of one shard come and go, and their bytes must disappear in time.
//!
//! The shard crashes, recycles its segments, and is restored from its tier. Some seeds have no tier, and some are
//! finalized during the run. One record becomes corrupt. The clock skips most of the time. The rules:
//!
//! - After the deadline, no segment, checkpoint or chunk has a deleted record or the name of a deleted stream.
//! - Every other record stays readable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::event::{Append, Op, Reply, StreamSpec, Target};
use engine::shard::{CheckpointCopy, ErasureDeadline, LogImage, ShardConfig, Skip, noted_basins, restore};
use model::claim::CreateToken;
use model::config::{BasinConfig, RetentionPolicy};
use model::placement::Placement;
use model::record::{BatchBuilder, Span};
use model::stored::StoredRecords;
use model::{BasinId, BasinName, Batch, FeatureLevel, GroupId, Holder, Routes, Slot, StreamConfig, StreamName};

use crate::bucket::Bucket;
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::Disk;
use crate::payload::{self, RecordSpec};
use crate::recovered_shard::{is_at_end, read_from};
use crate::restore::node::RestoreNode;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// A number that occurs in the name of one stream or the body of one record, and nowhere else.
type Tag = u32;

struct ErasureScenario {
    rng: Rng,
    config: ShardConfig,
    node: RestoreNode,
    /// For each stream, the tags of its live records by their sequence numbers.
    streams: BTreeMap<Tag, BTreeMap<u64, Tag>>,
    /// The time of each deletion.
    deleted_us: BTreeMap<Tag, u64>,
    /// The time from which the deadline covers the disk.
    finalized_us: Option<u64>,
    last_tag: Tag,
}

/// Runs one seed.
pub(crate) fn run(seed: u64) -> Result<(), ScenarioViolation> {
    let mut scenario = ErasureScenario::new(seed)?;
    for day in 0..DAYS {
        // The last deletions must be erased without the help of later ones.
        let is_active = day + DEADLINE_DAYS < DAYS && !scenario.rng.one_in(3);
        for _ in 0..TICKS_PER_DAY {
            if is_active && scenario.rng.one_in(8) {
                scenario.act()?;
            }
            scenario.tick()?;
        }
        scenario.check_erased()?;
        scenario.disturb()?;
        if day == CORRUPTION_DAY && scenario.finalized_us.is_some() {
            scenario.corrupt_neighbour()?;
        }
    }
    scenario.erase_replayed_trim()?;
    scenario.check_live()
}

impl ErasureScenario {
    fn new(seed: u64) -> Result<Self, ScenarioViolation> {
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 });
        let is_old = seed.is_multiple_of(3);
        let config = ShardConfig {
            erasure_deadline: Some(ErasureDeadline::from_days(DEADLINE_DAYS)),
            feature_level: if is_old { FeatureLevel::BASE } else { FeatureLevel::LATEST },
            checkpoint_log_bytes: SEGMENT_BYTES,
            segments_max: 16,
            ..small_shard(routes, seed.is_multiple_of(2))
        };
        let mut node = RestoreNode::start(config.clone(), Disk::new(SEGMENT_BYTES), Bucket::default(), 0, seed)?;
        let basin_config = BasinConfig::default();
        node.request(Op::CreateBasin {
            basin: basin(),
            config: basin_config,
            request_key: None,
            holder: Holder::ANONYMOUS,
        })?;
        Ok(Self {
            rng: Rng::new(!seed),
            config,
            node,
            streams: BTreeMap::new(),
            deleted_us: BTreeMap::new(),
            finalized_us: (!is_old).then_some(0),
            last_tag: 0,
        })
    }

    fn tick(&mut self) -> Result<(), ScenarioViolation> {
        self.node.skip(DAY_US / TICKS_PER_DAY - TICK_RUN_US)?;
        self.node.run_for(TICK_RUN_US)
    }

    /// Lets a user come, write, trim or leave.
    fn act(&mut self) -> Result<(), ScenarioViolation> {
        let existing = self.streams.keys().nth(self.rng.index(STREAMS_MAX)).copied();
        match (existing, self.rng.below(10)) {
            (Some(stream), 0) => self.delete(stream),
            (Some(stream), 1) => self.trim_first_record(stream),
            (_, 2) => self.write_and_trim_bulk(),
            _ => {
                let stream = existing.unwrap_or_else(|| self.next_tag());
                // Frames with several records stand for those in which a copy has joined appends.
                let sizes: &[usize] = if stream.is_multiple_of(2) { &[3] } else { &[1, 1, 1] };
                sizes.iter().try_for_each(|count| self.append_records(stream, *count))
            }
        }
    }

    fn append_records(&mut self, stream: Tag, count: usize) -> Result<(), ScenarioViolation> {
        let tags: Vec<_> = (0..count).map(|_| self.next_tag()).collect();
        let bodies: String = tags.iter().copied().map(text).collect();
        let first_seq_num = self.append(&text(stream), records(bodies.into_bytes(), count))?;
        self.streams.entry(stream).or_default().extend((first_seq_num..).zip(tags));
        Ok(())
    }

    /// Trims a record, and flips a bit in the next one on the disk. Without a tier, that one has no other copy.
    fn corrupt_neighbour(&mut self) -> Result<(), ScenarioViolation> {
        let stream = self.next_tag();
        (0..2).try_for_each(|_| self.append_records(stream, 1))?;
        let body = text(self.last_tag);
        self.trim_first_record(stream)?;
        self.streams.remove(&stream);
        // A single server cannot replay a corrupt extent, so a checkpoint must cover it first.
        (0..6).try_for_each(|_| self.tick())?;
        let disk = self.node.disk_mut();
        for segment in disk.segments() {
            let file = disk.bytes_mut(segment).expect("the segment exists");
            let found = tag_offsets(file).find(|(_, tag)| text(*tag) == body);
            found.into_iter().for_each(|(at, _)| file[at] ^= 1);
        }
        Ok(())
    }

    fn delete(&mut self, stream: Tag) -> Result<(), ScenarioViolation> {
        self.node.request(Op::DeleteStream { target: self.target(&text(stream)) })?;
        let records = self.streams.remove(&stream).unwrap_or_default();
        self.deleted_us.extend(records.into_values().chain([stream]).map(|tag| (tag, self.node.now_us)));
        Ok(())
    }

    fn trim_first_record(&mut self, stream: Tag) -> Result<(), ScenarioViolation> {
        let Some((seq_num, tag)) = self.streams.entry(stream).or_default().pop_first() else { return Ok(()) };
        self.append(&text(stream), payload::batch(0, &[RecordSpec::Trim(seq_num + 1)], None))?;
        self.deleted_us.insert(tag, self.node.now_us);
        Ok(())
    }

    /// Writes records that die at once, so that the log moves on and recycles its files.
    fn write_and_trim_bulk(&mut self) -> Result<(), ScenarioViolation> {
        let mut last = 0;
        for _ in 0..self.rng.between(1, 8) {
            last = self.append("bulk", records(vec![0; 900_000], 1))?;
        }
        self.append("bulk", payload::batch(0, &[RecordSpec::Trim(last + 2)], None)).map(drop)
    }

    /// May crash, finalize or restore the shard.
    fn disturb(&mut self) -> Result<(), ScenarioViolation> {
        if self.finalized_us.is_none() && self.rng.one_in(4) {
            self.config.feature_level = FeatureLevel::LATEST;
            self.finalized_us = Some(self.node.now_us);
            self.node.finalize()
        } else if self.config.has_tier && self.rng.one_in(10) {
            self.restore()
        } else if self.rng.one_in(3) {
            // The crash may interrupt a step of an erasure.
            self.node.skip(DAY_US / TICKS_PER_DAY)?;
            self.node.run_for(self.rng.below(2000))?;
            self.crash_for(0)
        } else {
            Ok(())
        }
    }

    /// Crashes before a checkpoint covers a trim, and stays down for days. No other deletion is pending, which would
    /// erase the same segment.
    fn erase_replayed_trim(&mut self) -> Result<(), ScenarioViolation> {
        let stream = self.next_tag();
        self.append_records(stream, 1)?;
        self.trim_first_record(stream)?;
        self.crash_for(DOWN_DAYS * DAY_US)?;
        for _ in 0..=(u64::from(DEADLINE_DAYS) - DOWN_DAYS) * TICKS_PER_DAY {
            self.tick()?;
        }
        self.check_erased()
    }

    fn crash_for(&mut self, down_us: u64) -> Result<(), ScenarioViolation> {
        self.node.crash();
        self.node.now_us += down_us;
        self.node.restart()?;
        self.node.run_for(SETTLE_US)
    }

    /// Replaces the disk with one that is restored from a complete tier, and confirms the restore.
    fn restore(&mut self) -> Result<(), ScenarioViolation> {
        self.node.run_for(SETTLE_US)?;
        let bucket = self.node.bucket.clone();
        let groups: Vec<_> = GROUPS.into_iter().map(|group| bucket.group(group)).collect();
        let basins = noted_basins(&groups).map_err(ScenarioViolation)?;
        let (log, _) = restore(&self.config, groups, &basins, Skip::NONE).map_err(ScenarioViolation)?;
        let disk = Disk::restored(SEGMENT_BYTES, Bucket::default(), log);
        self.node = RestoreNode::start(self.config.clone(), disk, bucket, self.node.now_us, self.rng.below(u64::MAX))?;
        self.node.wait_for_catalogs()?;
        self.node.confirm_restore();
        self.check_live()
    }

    fn check_erased(&self) -> Result<(), ScenarioViolation> {
        let disk = self.node.disk();
        if let Some(finalized_us) = self.finalized_us {
            for segment in disk.segments() {
                self.check_file(&format!("segment {}", segment.0), disk.bytes(segment), finalized_us)?;
            }
            for checkpoint in CheckpointCopy::ALL.into_iter().filter_map(|copy| disk.checkpoint(copy)) {
                self.check_file("a checkpoint", checkpoint, finalized_us)?;
            }
        }
        let chunks = &self.node.bucket.chunks;
        for group in GROUPS {
            for (chunk, _) in chunks.load_chunks(group)? {
                self.check_file(&format!("chunk {:?}", chunk.id), &chunks.read_frames(group, &chunk)?, 0)?;
            }
        }
        Ok(())
    }

    /// Checks a file that the deadline has covered since `since_us`.
    fn check_file(&self, name: &str, bytes: &[u8], since_us: u64) -> Result<(), ScenarioViolation> {
        let age_us = |tag: &Tag| self.deleted_us.get(tag).map_or(0, |at_us| self.node.now_us - since_us.max(*at_us));
        match tags_in(bytes).into_iter().find(|tag| age_us(tag) > u64::from(DEADLINE_DAYS) * DAY_US) {
            Some(tag) => Err(violation!(
                "{name} has {} after {} hours: {}",
                text(tag),
                age_us(&tag) * 24 / DAY_US,
                self.node.shard().debug_state()
            )),
            None => Ok(()),
        }
    }

    fn check_live(&mut self) -> Result<(), ScenarioViolation> {
        for (stream, records) in self.streams.clone() {
            let mut found = BTreeMap::new();
            let mut next = 0;
            loop {
                let reply = self.node.request(read_from(self.target(&text(stream)), next))?;
                let Reply::Read(read) = reply else { return Err(violation!("reading {}: {reply:?}", text(stream))) };
                for bytes in read.batches.iter().map(|batch| batch.runs.concat()) {
                    for record in StoredRecords::new(&bytes).map(|record| record.expect("it is intact")) {
                        found.extend(tags_in(record.body).into_iter().map(|tag| (record.position.seq_num, tag)));
                    }
                }
                next = read.next_seq_num;
                if is_at_end(&read) {
                    break;
                }
            }
            if found != records {
                return Err(violation!("{} has {found:?} instead of {records:?}", text(stream)));
            }
        }
        Ok(())
    }

    /// Appends a batch, and returns its first sequence number.
    fn append(&mut self, stream: &str, batch: Batch) -> Result<u64, ScenarioViolation> {
        let config = StreamConfig { retention: Some(RetentionPolicy::Infinite), ..StreamConfig::default() };
        let create = Some(StreamSpec { config: Arc::new(config.resolve(&StreamConfig::default())), cipher: None });
        let reply = self.node.request(Op::Append(Append { create, ..Append::new(self.target(stream), batch) }))?;
        let Reply::Appended(appended) = reply else { return Err(violation!("an append to {stream}: {reply:?}")) };
        Ok(appended.start.seq_num)
    }

    const fn next_tag(&mut self) -> Tag {
        self.last_tag += 1;
        self.last_tag
    }

    fn target(&self, stream: &str) -> Target {
        let stream = StreamName::try_from(stream).expect("the name is valid");
        let group = self.config.routes.group(Slot::of(&basin(), &stream));
        let create_token = CreateToken::default();
        Target {
            group,
            basin_id: BasinId(1),
            basin: basin(),
            stream,
            stream_id: None,
            create_token,
            holder: Holder::ANONYMOUS,
        }
    }
}

fn text(tag: Tag) -> String {
    format!("{TAG_PREFIX}{tag:0TAG_DIGITS$}")
}

/// Returns the tags whose text occurs in a file.
fn tags_in(file: &[u8]) -> BTreeSet<Tag> {
    tag_offsets(file).map(|(_, tag)| tag).collect()
}

/// Returns each occurrence of a tag's text, with its offset.
fn tag_offsets(file: &[u8]) -> impl Iterator<Item = (usize, Tag)> {
    const BLOCK_BYTES: usize = 512;
    let blocks = file.chunks(BLOCK_BYTES).enumerate().filter(|(_, block)| block.contains(&TAG_PREFIX.as_bytes()[0]));
    let offsets = blocks.flat_map(|(number, block)| number * BLOCK_BYTES..number * BLOCK_BYTES + block.len());
    offsets.filter_map(|offset| {
        let digits = file[offset..].strip_prefix(TAG_PREFIX.as_bytes())?.get(..TAG_DIGITS)?;
        Some((offset, str::from_utf8(digits).ok()?.parse().ok()?))
    })
}

/// Splits `bodies` into `count` records of equal size.
fn records(bodies: Vec<u8>, count: usize) -> Batch {
    let body_bytes = bodies.len() / count;
    let mut batch = BatchBuilder::new(bodies.into());
    for number in 0..count {
        let span = Span::new(number * body_bytes, body_bytes).expect("the body is small");
        batch.push(None, Span::default(), span).expect("the record is valid");
    }
    batch.finish().expect("it has a record")
}

fn basin() -> BasinName {
    BasinName::try_from("erasure-basin").expect("the name is valid")
}

const GROUPS: [GroupId; 3] = [GroupId::METADATA, GroupId(1), GroupId(2)];
const STREAMS_MAX: usize = 12;
const TAG_PREFIX: &str = "#tag-";
const TAG_DIGITS: usize = 6;
const DEADLINE_DAYS: u32 = 6;
const DAYS: u32 = 30;
const CORRUPTION_DAY: u32 = 15;
/// The longest outage after a deletion that leaves the two days which an erasure may take.
const DOWN_DAYS: u64 = 4;
const DAY_US: u64 = 86_400_000_000;
/// Periodic work runs once in a tick. The tier lists its orphans in one tick out of 60, which must be within a day.
const TICKS_PER_DAY: u64 = 72;
const TICK_RUN_US: u64 = 1_000_000;
/// The time in which uploads, catalogs and the first round of garbage collection complete.
const SETTLE_US: u64 = 40_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn deleted_bytes_are_gone_at_the_deadline_with_and_without_a_tier() -> Result<(), ScenarioViolation> {
        [1, 6].into_iter().try_for_each(run)
    }

    #[test]
    #[ignore = "very slow"]
    fn deleted_bytes_are_gone_at_the_deadline_in_many_seeds() {
        let violations: Vec<_> = (1..=60).filter_map(|seed| Some((seed, run(seed).err()?))).collect();
        assert!(violations.is_empty(), "{violations:?}");
    }
}
