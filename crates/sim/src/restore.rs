//! The restore scenario: concurrent uploads, crashes between them, incomplete listings and repeated restores.
//!
//! One shard receives appends and trims while its chunks reach the bucket in any order. Each round ends with a crash.
//! The node then restarts from its disk, or loses the disk and is restored by the real inventory and restore code.
//! The scenario continues on the restored node, so later rounds meet the leftovers of earlier ones. The rules:
//!
//! - Every untrimmed record in a chunk that the newest catalog lists is restored.
//! - Every restored record is the one that was last acknowledged at its sequence number.
//! - A loss is reported if and only if a catalog or a listed chunk was removed from the bucket.
//! - Base catalogs and deltas are complete, survive a bad copy, and lose the name of a deleted stream within two days.
//! - A restore promises no recovery point whose objects it lacks, and a pass of the scrubber repairs the catalogs.
//! - A restored node deletes no object that predates the restore until the restore is confirmed.
//! - No Standard stream is hidden or loses a record. Even seeds have such streams, unless they have Kafka or consumers.

mod catalogs;
mod compaction;
mod consumer;
mod kafka;
mod keyed;
pub(crate) mod node;
mod recovery_point;
mod transactions;

use std::collections::BTreeMap;
use std::fs::File;
use std::process::ExitCode;
use std::sync::Mutex;

use engine::event::{Append, Op, Read, ReadLimits, ReadStart, Reply, StreamPosition, StreamSpec, Target};
use engine::shard::{CATALOG_FORMAT, ShardConfig, Skip, TieredGroup, load_recent_batches, noted_basins, restore};
use model::claim::CreateToken;
use model::config::BasinConfig;
use model::placement::Placement;
use model::stored::StoredRecords;
use model::{BasinId, BasinName, Failure, GroupId, Holder, Routes, Slot, StreamId, StreamName};
use tiering::{expect_ready, inventory};

use self::compaction::RestoreCompaction;
use self::consumer::RestoreConsumer;
use self::kafka::RestoreProducer;
use self::node::RestoreNode;
use self::recovery_point::Promise;
use self::transactions::RestoreTransactions;
use crate::bucket::{Bucket, RestoreView};
use crate::cluster::classes::SequentialStandardStreams;
use crate::cluster::scenario::Scenario;
use crate::cluster::{SEGMENT_BYTES, SeedOutcome, SeedRange, small_shard};
use crate::disk::Disk;
use crate::kafka::transactions::TransactionCounts;
use crate::keyed::{KeyLimits, KeyedCounts, KeyedWorkload};
use crate::payload::{self, Attempt, RecordSpec};
use crate::rng::Rng;
use crate::run::catch;
use crate::violation::{ScenarioViolation, violation};

/// The clients that run beside the plain appends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoreClients {
    pub(crate) has_kafka: bool,
    pub(crate) has_consumers: bool,
    pub(crate) has_keys: bool,
}

/// The result of one seed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RestoreRunResult {
    pub(crate) simulated_us: u64,
    /// The rule that was violated, if any.
    pub(crate) violation: Option<ScenarioViolation>,
    counts: RestoreCounts,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct RestoreCounts {
    restores: u64,
    /// Streams that a restore ended at a gap.
    unfinished: u64,
    /// Restores from a bucket that had lost objects.
    losses: u64,
    /// Deltas that were written, and those that were read from a bucket with bad objects.
    deltas: u64,
    corrupt_deltas: u64,
    /// Restores without an object of the recovery point, and bad catalogs and notes that a running node has repaired.
    broken_promises: u64,
    repairs: u64,
    /// Restored records that were compared with the model.
    records: u64,
    /// Acknowledged appends to Standard streams.
    standard_acks: u64,
    transactions: TransactionCounts,
    keyed: KeyedCounts,
}

/// The acknowledged contents of a stream.
#[derive(Debug, Clone, Default)]
struct StreamModel {
    id: Option<StreamId>,
    /// The append that wrote each record, or `None` for a trim command.
    records: BTreeMap<u64, Option<Attempt>>,
    trim_point: u64,
}

struct RestoreScenario {
    rng: Rng,
    node: RestoreNode,
    streams: Vec<StreamModel>,
    producer: Option<RestoreProducer>,
    compaction: Option<RestoreCompaction>,
    transactions: Option<RestoreTransactions>,
    consumer: Option<RestoreConsumer>,
    standard: Option<SequentialStandardStreams>,
    keyed: Option<KeyedWorkload>,
    /// The configuration of the first node, and of each restored one.
    node_config: ShardConfig,
    /// The last recovery point. Like the bucket, it survives restores.
    promise: Option<Promise>,
    last_attempt: Attempt,
    counts: RestoreCounts,
}

/// Runs one seed. Call [`crate::run::catch_panics`] first.
pub(crate) fn run(seed: u64, minutes: u64, clients: RestoreClients) -> RestoreRunResult {
    let mut simulated_us = 0;
    let mut counts = RestoreCounts::default();
    let violation = catch(|| {
        let mut scenario = RestoreScenario::new(seed, clients)?;
        while simulated_us < minutes * 60_000_000 {
            let result = scenario.run_round();
            simulated_us = scenario.node.now_us;
            counts = scenario.counts;
            result?;
        }
        scenario.finish_keyed()?;
        counts.keyed = scenario.counts.keyed;
        counts.deltas = scenario.node.bucket.counts.deltas;
        counts.transactions = scenario.finish_transactions()?;
        if clients.has_kafka { Ok(()) } else { scenario.check_erasure() }
    });
    RestoreRunResult { simulated_us, violation: violation.err(), counts }
}

/// Runs many seeds and prints a summary. Each thread calls `init_thread` first. The scenario writes no trace.
pub(crate) fn run_seeds(all: &SeedRange, trace: Option<File>, init_thread: impl Fn() + Sync) -> ExitCode {
    let outcomes = Mutex::new(Vec::new());
    let Scenario { minutes, has_kafka, has_consumers, has_keys, .. } = all.scenario;
    let code = all.for_each(trace, init_thread, |seed, _| {
        let run_seed = || run(seed, minutes, RestoreClients { has_kafka, has_consumers, has_keys });
        let outcome = run_seed();
        let differs = || (all.twice && run_seed() != outcome).then(|| violation!("two runs differ"));
        let violation = outcome.violation.clone().or_else(differs);
        if let Some(message) = &violation {
            println!(
                "seed {seed} of restore, after {} ms: INVARIANT VIOLATED\n  {message}",
                outcome.simulated_us / 1000
            );
            let flags = [(has_kafka, " --kafka"), (has_consumers, " --consumers"), (has_keys, " --keys")];
            let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
            println!("\nto reproduce:\n  millrace-sim --restore --seed {seed} --minutes {minutes}{flags}\n");
        }
        outcomes.lock().expect("the lock is not poisoned").push(outcome.counts);
        SeedOutcome { simulated_us: outcome.simulated_us, has_violation: violation.is_some() }
    });
    let counts = outcomes.into_inner().expect("the lock is not poisoned");
    let sum = |field: fn(&RestoreCounts) -> u64| counts.iter().map(field).sum::<u64>();
    println!(
        "{} restores, {} with lost objects; {} streams ended at an unfinished upload; {} records checked",
        sum(|counts| counts.restores),
        sum(|counts| counts.losses),
        sum(|counts| counts.unfinished),
        sum(|counts| counts.records)
    );
    println!("{} deltas, {} read with bad objects", sum(|counts| counts.deltas), sum(|counts| counts.corrupt_deltas));
    println!(
        "{} restores without an object of the recovery point; {} bad catalogs and notes repaired",
        sum(|counts| counts.broken_promises),
        sum(|counts| counts.repairs)
    );
    println!("{} appends to Standard streams acknowledged", sum(|counts| counts.standard_acks));
    if has_keys {
        println!("{}", counts.iter().map(|counts| counts.keyed).sum::<KeyedCounts>());
    }
    if has_kafka {
        let mut transactions = TransactionCounts::default();
        counts.iter().for_each(|counts| transactions.add(counts.transactions));
        println!("{transactions}");
    }
    code
}

impl RestoreScenario {
    fn new(seed: u64, clients: RestoreClients) -> Result<Self, ScenarioViolation> {
        let RestoreClients { has_kafka, has_consumers, has_keys } = clients;
        let mut node_config = config();
        if has_keys {
            KeyLimits::of_seed(seed).apply(&mut node_config);
        }
        let spec = StreamSpec { config: std::sync::Arc::default(), cipher: None };
        let mut node = RestoreNode::start(node_config.clone(), Disk::new(SEGMENT_BYTES), Bucket::default(), 0, seed)?;
        let reply = node.request(Op::CreateBasin {
            basin: basin(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("the basin cannot be created: {reply:?}")) };
        // The producer waits until a catalog lists all partitions.
        let transactions = (has_kafka && has_transactions(seed))
            .then(|| RestoreTransactions::start(seed, &mut node, &config().routes, &info))
            .transpose()?;
        let compaction =
            has_kafka.then(|| RestoreCompaction::start(seed, &mut node, &config().routes, &info)).transpose()?;
        let producer =
            has_kafka.then(|| RestoreProducer::start(seed, &mut node, &config().routes, &info)).transpose()?;
        let consumer =
            has_consumers.then(|| RestoreConsumer::start(seed, &mut node, info.id, &GROUPS[1..])).transpose()?;
        let standard = (!has_kafka && !has_consumers && seed.is_multiple_of(2))
            .then(|| SequentialStandardStreams::start(seed, config().routes, &mut |op| node.request(op)))
            .transpose()?;
        node.wait_for_catalogs()?;
        let streams = vec![StreamModel::default(); STREAMS];
        Ok(Self {
            rng: Rng::new(!seed),
            node,
            streams,
            producer,
            compaction,
            transactions,
            consumer,
            standard,
            keyed: has_keys.then(|| KeyedWorkload::new(seed, vec![spec], named_target)),
            node_config,
            promise: None,
            last_attempt: 0,
            counts: RestoreCounts::default(),
        })
    }

    fn run_round(&mut self) -> Result<(), ScenarioViolation> {
        // Garbage collection starts ten seconds after a start, so some rounds are longer than that.
        let duration_us = self.rng.between(500_000, 6_000_000) + if self.rng.one_in(3) { 12_000_000 } else { 0 };
        let end_us = self.node.now_us + duration_us;
        while self.node.now_us < end_us {
            self.append()?;
            self.act_keyed()?;
            self.create_or_delete_stream()?;
            self.producer.iter_mut().try_for_each(|producer| producer.produce(&mut self.node))?;
            self.compaction.iter_mut().try_for_each(|compaction| compaction.step(&mut self.node))?;
            if let Some(standard) = &mut self.standard {
                standard.act(&mut |op| self.node.request(op))?;
                self.counts.standard_acks = standard.acks_count();
            }
            let pause_us = self.rng.delay_us(duration_us / 50);
            match &mut self.transactions {
                Some(transactions) => transactions.run_for(&mut self.node, pause_us)?,
                None => self.node.run_for(pause_us)?,
            }
            if self.rng.one_in(300) {
                self.node.confirm_restore();
            }
            if self.rng.one_in(10) {
                self.store_recovery_point()?;
            }
        }
        // The client of transactions must not pause for that long.
        if self.transactions.is_none() && self.rng.one_in(6) {
            self.check_repair()?;
        }
        self.node.crash();
        self.transactions.iter_mut().try_for_each(RestoreTransactions::on_crash)?;
        self.check_corrupt_deltas()?;
        self.check_recovery_point()?;
        if self.rng.one_in(4) {
            return self.node.restart();
        }
        if self.rng.one_in(3) {
            self.restore_with_lost_objects()?;
        }
        self.restore_and_continue()
    }

    /// Verifies that the transactions complete, if the run has any.
    fn finish_transactions(&mut self) -> Result<TransactionCounts, ScenarioViolation> {
        let Some(transactions) = &mut self.transactions else {
            return Ok(TransactionCounts::default());
        };
        let Some(compaction) = &mut self.compaction else {
            return Ok(TransactionCounts::default());
        };
        transactions.finish(&mut self.node, |node| compaction.step_compactor(node))?;
        Ok(transactions.counts())
    }

    /// Appends to a stream. The first two streams fill several chunks per segment, and the last two are often trimmed.
    fn append(&mut self) -> Result<(), ScenarioViolation> {
        let index = if self.rng.percent(60) { self.rng.index(2) } else { self.rng.index(STREAMS) };
        let stream = &mut self.streams[index];
        let tail = stream.records.last_key_value().map_or(0, |(seq_num, _)| seq_num + 1);
        let is_trim = self.rng.one_in(if index >= STREAMS - 2 { 3 } else { 100 });
        let bytes = if index < 2 { 20_000 + self.rng.index(20_000) } else { 16 + self.rng.index(100) };
        let part = if is_trim { RecordSpec::Trim(tail) } else { RecordSpec::Data(bytes, None) };
        self.last_attempt += 1;
        let reply = self.node.request(Op::Append(Append {
            create: Some(StreamSpec { config: std::sync::Arc::default(), cipher: None }),
            ..Append::new(target(index), payload::batch(self.last_attempt, &[part], None))
        }))?;
        // An append is rejected while the log is full.
        if let Reply::Appended(appended) = reply {
            stream.id = Some(appended.stream);
            stream.records.insert(appended.start.seq_num, (!is_trim).then_some(self.last_attempt));
            stream.trim_point = stream.trim_point.max(if is_trim { tail } else { 0 });
            let group = target(index).group;
            let end = StreamPosition::new(appended.stream, appended.end.seq_num);
            self.consumer.iter_mut().try_for_each(|consumer| consumer.on_appended(&mut self.node, group, end))?;
        }
        Ok(())
    }

    /// Restores from the intact bucket, possibly with incomplete listings, and continues on the restored node.
    fn restore_and_continue(&mut self) -> Result<(), ScenarioViolation> {
        let bucket = self.node.bucket.clone();
        let required = self.listed_records(&bucket)?;
        let omissions = self.rng.one_in(3).then(|| self.rng.below(u64::MAX));
        let (mut node, losses) = self.restore(bucket, omissions)?;
        self.streams = self.check_records(&mut node, &required, false)?;
        if let Some(loss) = losses.first() {
            return Err(violation!("restore reports a loss in an intact bucket: {loss}"));
        }
        // Until its first catalogs exist, the bucket does not record which unlisted chunks this restore found.
        if omissions.is_some() || self.rng.percent(70) {
            node.wait_for_catalogs()?;
        }
        for (index, stream) in self.streams.iter().enumerate() {
            let Some(consumer) = &mut self.consumer else { continue };
            let Some(id) = stream.id else { continue };
            consumer.check_stream(&mut node, target(index).group, id, stream.records.keys().copied())?;
        }
        self.producer.iter_mut().try_for_each(|producer| producer.retry_after_restore(&mut node))?;
        self.compaction.iter_mut().try_for_each(|compaction| compaction.reload(&mut node, omissions.is_some()))?;
        self.transactions.iter_mut().try_for_each(|transactions| transactions.reload(&mut node))?;
        self.standard.iter_mut().try_for_each(|standard| standard.verify(&mut |op| node.request(op)))?;
        self.node = node;
        self.rewind_keyed()
    }

    /// Restores from a copy of the bucket that has lost a listed chunk or the catalogs of a group.
    fn restore_with_lost_objects(&mut self) -> Result<(), ScenarioViolation> {
        let mut bucket = self.node.bucket.clone();
        let group = self.rng.pick(&GROUPS);
        let listed = bucket.listed_chunks(group);
        if listed.is_empty() || self.rng.one_in(3) {
            bucket.delete_catalogs(group);
        } else {
            bucket.delete(group, &[self.rng.pick(&listed).id]);
        }
        let required = self.listed_records(&bucket)?;
        let (mut node, losses) = self.restore(bucket, None)?;
        self.counts.losses += 1;
        if losses.is_empty() {
            return Err(violation!("restore does not report that group {} has lost an object", group.0));
        }
        self.check_records(&mut node, &required, true)?;
        node.run_for(15_000_000)
    }

    /// Returns the restored node and the losses that the restore reported.
    fn restore(
        &mut self,
        bucket: Bucket,
        omissions: Option<u64>,
    ) -> Result<(RestoreNode, Vec<String>), ScenarioViolation> {
        let view = RestoreView { bucket: &bucket, omissions };
        // A restore cannot open a chunk without its size, so it rightly reports one that a listing omits.
        let point = self.promise.as_ref().filter(|_| omissions.is_none()).map(|promise| &promise.point);
        let mut groups = expect_ready(inventory::load_up_to(&view, CATALOG_FORMAT, point))?;
        for group in &mut groups {
            expect_ready(load_recent_batches(&view, group))?;
        }
        let losses = groups.iter().flat_map(TieredGroup::losses).collect();
        let basins = noted_basins(&groups).map_err(ScenarioViolation)?;
        let (log, streams) = restore(&config(), groups, &basins, Skip::NONE).map_err(ScenarioViolation)?;
        self.counts.restores += 1;
        self.counts.unfinished += streams.iter().filter(|stream| stream.abandoned_end.is_some()).count() as u64;
        let disk = Disk::restored(SEGMENT_BYTES, Bucket::default(), log);
        let mut node =
            RestoreNode::start(self.node_config.clone(), disk, bucket, self.node.now_us, self.rng.below(u64::MAX))?;
        // Skipped sequence numbers look like a loss to a second restore unless it finds the upload of the skip. With
        // incomplete listings, that is certain only once a catalog lists the upload.
        for stream in streams.iter().filter(|stream| stream.abandoned_end.is_some()) {
            let partitions = self.producer.iter().map(RestoreProducer::target);
            let partitions = partitions.chain(self.compaction.iter().map(RestoreCompaction::target));
            let partitions = partitions.chain(self.transactions.iter().flat_map(RestoreTransactions::targets));
            let partitions = partitions.chain(self.keyed.iter().flat_map(KeyedWorkload::targets));
            let target =
                (0..STREAMS).map(target).chain(partitions).find(|target| target.stream.as_str() == stream.name);
            // The report on a base has another name, and a base skips no sequence numbers.
            let Some(target) = target else { continue };
            let tail = node.request(Op::CheckTail { target: target.clone(), create: None })?;
            if let Reply::Tail(tail) = tail
                && tail.seq_num > stream.tail.seq_num
            {
                node.wait_for_catalogs()?;
                // A stream without records skips by a trim, which needs no upload.
                if stream.arrived_s > 0 {
                    node.wait_until_gap_is_listed(target.group, tail.seq_num)?;
                }
            }
        }
        Ok((node, losses))
    }

    /// Returns, for each stream, the untrimmed sequence numbers in existing chunks that the newest catalog lists.
    fn listed_records(&self, bucket: &Bucket) -> Result<Vec<Vec<u64>>, ScenarioViolation> {
        let mut required = vec![Vec::new(); STREAMS];
        for group in GROUPS {
            for chunk in bucket.listed_chunks(group).iter().filter(|chunk| bucket.chunks.contains(group, chunk.id)) {
                for row in bucket.chunks.read_rows(group, chunk)? {
                    let is_owner =
                        |at: &usize| target(*at).group == group && self.streams[*at].id == Some(row.key.stream);
                    let Some(index) = (0..STREAMS).find(is_owner) else { continue };
                    let stream = &self.streams[index];
                    let seq_nums = stream.records.range(row.key.first_seq_num..row.end_seq_num).map(|(at, _)| *at);
                    required[index].extend(seq_nums.filter(|seq_num| *seq_num >= stream.trim_point));
                }
            }
        }
        Ok(required)
    }

    /// Compares every stream of a restored node with the model, and returns the model of the restored history.
    fn check_records(
        &mut self,
        node: &mut RestoreNode,
        required: &[Vec<u64>],
        has_losses: bool,
    ) -> Result<Vec<StreamModel>, ScenarioViolation> {
        let mut restored = Vec::new();
        for (index, (model, required)) in self.streams.iter().zip(required).enumerate() {
            let mut found = read_stream(node, index, has_losses)?;
            if let Some(seq_num) = required.iter().find(|seq_num| !found.records.contains_key(seq_num)) {
                return Err(violation!("record {seq_num} of s{index} is listed in a catalog but was not restored"));
            }
            // A trim that was not restored also brings back records that an earlier restore did not show.
            let mut untrimmed = found.records.range(model.trim_point..);
            if let Some((seq_num, _)) = untrimmed.find(|(at, record)| model.records.get(at) != Some(record)) {
                return Err(violation!("restored record {seq_num} of s{index} is not the acknowledged one"));
            }
            self.counts.records += found.records.len() as u64;
            found.trim_point = found.records.first_key_value().map_or(found.trim_point, |(seq_num, _)| *seq_num);
            restored.push(found);
        }
        Ok(restored)
    }
}

/// Reads a whole stream. Unreadable records are skipped if `has_losses`, and are a violation otherwise.
fn read_stream(node: &mut RestoreNode, index: usize, has_losses: bool) -> Result<StreamModel, ScenarioViolation> {
    let mut found = StreamModel::default();
    let mut next = 0;
    let Reply::Tail(tail) = node.request(Op::CheckTail { target: target(index), create: None })? else {
        return Ok(found);
    };
    while next < tail.seq_num {
        let start = ReadStart::SeqNum(next);
        let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
        let read = Read::new(target(index), start, limits);
        let reply = node.request(Op::Read(read))?;
        if has_losses && matches!(reply, Reply::Failed(Failure::Corrupt(_))) {
            next += 1;
            continue;
        }
        let Reply::Read(read) = reply else { return Err(violation!("reading s{index} at {next} fails: {reply:?}")) };
        for record in read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run)) {
            let record = record.map_err(|error| violation!("s{index}: {error:?}"))?;
            found.records.insert(record.position.seq_num, payload::identify(&record, None).map(|(attempt, _)| attempt));
        }
        found.id = Some(read.stream);
        next = read.next_seq_num.max(next + 1);
    }
    Ok(found)
}

/// Returns false for every fourth seed, so that those runs keep the formats of a cluster without transactions.
const fn has_transactions(seed: u64) -> bool {
    seed % 4 != 3
}

fn config() -> ShardConfig {
    let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 });
    let routes = routes.with_classes(&[GroupId::STANDARD]);
    ShardConfig { tier_flush_us: 2_000_000, ..small_shard(routes, true) }
}

fn basin() -> BasinName {
    BasinName::try_from("restore-basin").expect("the name is valid")
}

fn target(index: usize) -> Target {
    named_target(&format!("s{index}"))
}

fn named_target(name: &str) -> Target {
    let basin = basin();
    let stream = StreamName::try_from(name).expect("the name is valid");
    let group = config().routes.group(Slot::of(&basin, &stream));
    Target {
        group,
        basin_id: BasinId(1),
        basin,
        stream,
        stream_id: None,
        create_token: CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

const GROUPS: [GroupId; 3] = [GroupId::METADATA, GroupId(1), GroupId(2)];
const STREAMS: usize = 7;
