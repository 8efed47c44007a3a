//! Collection of the server, worker, shard and replication metrics at scrape time.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::shard::{LatencyHistogram, ReplicationLatencies, ReplicationStatus, ShardStats, StepKind};
use tiering::bucket::REQUESTS;
use tiering::failures::Operation;

use super::appends::Stage;
use super::page::{MetricsPage, Sample, seconds};
use super::shard_catalog::SHARD_METRICS;
use super::{ByLimit, Counter, STATUSES, WorkerMetrics, catalog, consumers, kafka};
use crate::limit_exceeded::{KINDS, SCOPES};
use crate::memory_category::MemoryCategory;
use crate::metrics::routes::ROUTE_NAMES;
use crate::{log, version};

/// Writes the metric that names the running version.
pub fn build_info(page: &mut MetricsPage<'_>) -> fmt::Result {
    page.family(&catalog::BUILD_INFO, [([version::VERSION, version::commit()], 1_u64)])
}

/// Writes the process-wide metrics of recovery, logging, deletions and object storage.
pub fn server(page: &mut MetricsPage<'_>, recovery_time: Duration) -> fmt::Result {
    page.single(&catalog::RECOVERY_SECONDS, recovery_time.as_secs_f64())?;
    page.single(&catalog::LOG_LINES_DROPPED_TOTAL, log::dropped_total())?;
    let skipped_total = engine::driver::skipped_deletions_total() + tiering::failures::skipped_deletions_total();
    page.single(&catalog::SKIPPED_DELETIONS_TOTAL, skipped_total)?;
    page.single(&catalog::TIER_WRITES_TOTAL, REQUESTS.writes.load(Ordering::Relaxed))?;
    page.single(&catalog::TIER_READS_TOTAL, REQUESTS.reads.load(Ordering::Relaxed))?;
    page.single(&catalog::TIER_DISK_CACHE_HITS_TOTAL, REQUESTS.cache_hits.load(Ordering::Relaxed))?;
    let failures = Operation::ALL.map(|operation| ([operation.label()], operation.failures_total()));
    page.family(&catalog::TIER_FAILURES_TOTAL, failures)
}

/// Writes the sums over all workers.
pub fn workers(page: &mut MetricsPage<'_>, workers: &[Arc<WorkerMetrics>]) -> fmt::Result {
    requests(page, workers)?;
    kafka::collect(page, &workers.iter().map(|worker| &worker.kafka).collect::<Vec<_>>())?;
    consumers::collect(page, &workers.iter().map(|worker| worker.consumers.get()).collect::<Vec<_>>())?;
    append_latency(page, workers)?;
    page.single(&catalog::WORKER_POLL_SECONDS, workers.iter().map(|w| w.poll_times.get()).collect::<Sample>())?;
    page.single(&catalog::CONNECTIONS, sum(workers, |w| &w.connections))?;
    page.single(&catalog::CONNECTIONS_TOTAL, sum(workers, |w| &w.connections_total))?;
    page.single(&catalog::CONNECTIONS_REJECTED_TOTAL, sum(workers, |w| &w.connections_rejected_total))?;
    page.single(&catalog::WORKER_HINTS_TOTAL, sum(workers, |w| &w.worker_hints_total))?;
    page.single(&catalog::CONNECTIONS_STALLED_TOTAL, sum(workers, |w| &w.connections_stalled_total))?;
    page.single(&catalog::CONNECTIONS_FLOODING_TOTAL, sum(workers, |w| &w.connections_flooding_total))?;
    page.single(&catalog::CONNECTIONS_EVICTED_TOTAL, sum(workers, |w| &w.connections_evicted_total))?;
    page.single(&catalog::ACCEPT_FAILURES_TOTAL, sum(workers, |w| &w.accept_failures_total))?;
    page.single(&catalog::SESSIONS, sum(workers, |w| &w.sessions))?;
    page.single(&catalog::REQUESTS_OPEN, sum(workers, |w| &w.requests_open))?;
    page.single(&catalog::EPOCH_MISMATCHES_TOTAL, sum(workers, |w| &w.epoch_mismatches_total))?;
    page.single(&catalog::PANICS_TOTAL, sum(workers, |w| &w.panics_total))?;
    let buffered =
        MemoryCategory::ALL.map(|category| ([category.as_str()], sum(workers, |w| w.buffered_bytes(category))));
    page.family(&catalog::WORKER_BUFFERED_BYTES, buffered)?;
    page.family(&catalog::RATE_LIMITED_TOTAL, by_limit(workers, |w| &w.rate_limited_total))?;
    page.family(&catalog::RATE_LIMIT_WAITS_TOTAL, by_limit(workers, |w| &w.rate_limit_waits_total))
}

/// Writes the per-shard metrics. A class shard is labelled with its name instead of a number.
pub fn shards(page: &mut MetricsPage<'_>, shards: &[ShardStats], classes: &[(&str, ShardStats)]) -> fmt::Result {
    let numbered = || shards.iter().enumerate().map(|(shard, stats)| (shard.to_string(), stats));
    let all: Vec<_> = numbered().chain(classes.iter().map(|(class, stats)| ((*class).to_owned(), stats))).collect();
    for (metric, get) in SHARD_METRICS.into_iter().flat_map(|(_, metrics)| metrics) {
        page.family(metric, all.iter().map(|(shard, stats)| ([shard], get(stats))))?;
    }
    let mut work = Vec::new();
    let mut cpu_seconds = Vec::new();
    for kind in StepKind::ALL {
        for (shard, stats) in numbered() {
            let labels = [shard, kind.name().to_owned()];
            work.push((labels.clone(), stats.longest_steps.work[kind as usize]));
            cpu_seconds.push((labels, seconds(stats.longest_steps.cpu_ns[kind as usize] / 1000)));
        }
    }
    page.family(&catalog::SHARD_LONGEST_STEP_WORK, work)?;
    page.family(&catalog::SHARD_LONGEST_STEP_CPU_SECONDS, cpu_seconds)
}

/// Writes the replication metrics, which only cluster members have.
pub fn replication(page: &mut MetricsPage<'_>, shards: &[ReplicationStatus]) -> fmt::Result {
    let stages = REPLICATION_STAGES
        .map(|(stage, get)| ([stage], shards.iter().map(|shard| get(&shard.latencies).clone()).collect::<Sample>()));
    page.family(&catalog::REPLICATION_SECONDS, stages)?;
    let mut acknowledgements = BTreeMap::<_, Vec<_>>::new();
    for (node, histogram) in shards.iter().flat_map(|shard| &shard.latencies.acknowledgements) {
        acknowledgements.entry(node).or_default().push(histogram.clone());
    }
    let peers = acknowledgements.into_iter().map(|(node, all)| ([node], all.into_iter().collect::<Sample>()));
    page.family(&catalog::PEER_ACKNOWLEDGEMENT_SECONDS, peers)?;
    let groups = || shards.iter().flat_map(|shard| &shard.led);
    page.family(&catalog::GROUP_TERM, groups().map(|group| ([group.id.0], group.term)))?;
    page.family(&catalog::GROUP_LAG_ENTRIES, groups().map(|group| ([group.id.0], group.lag_entries)))?;
    page.family(&catalog::GROUP_LAG_SECONDS, groups().map(|group| ([group.id.0], seconds(group.lag_us))))?;
    page.family(&catalog::GROUP_IN_SYNC_REPLICAS, groups().map(|group| ([group.id.0], group.in_sync_count)))?;
    page.single(&catalog::SNAPSHOTS_INSTALLING, shards.iter().filter_map(|shard| shard.installing).count() as u64)
}

type ReplicationStage = (&'static str, fn(&ReplicationLatencies) -> &LatencyHistogram);

/// The stages of replication, each with its label value and its histogram.
pub(super) const REPLICATION_STAGES: [ReplicationStage; 3] =
    [("local_sync", |l| &l.local_sync), ("quorum", |l| &l.quorum), ("read_index", |l| &l.read_index)];

/// Writes the stages of appends, the counts against the latency goal, and the delay of each worker.
fn append_latency(page: &mut MetricsPage<'_>, workers: &[Arc<WorkerMetrics>]) -> fmt::Result {
    let appends = || workers.iter().map(|worker| &worker.append_latency);
    let stages = Stage::ALL
        .map(|stage| ([stage.name()], appends().map(|it| it.stages[stage as usize].get()).collect::<Sample>()));
    let total = (["total"], appends().map(|it| it.total.get()).collect());
    page.family(&catalog::APPEND_SECONDS, stages.into_iter().chain([total]))?;
    page.single(&catalog::TIMELY_APPENDS_TOTAL, sum(workers, |w| &w.append_latency.timely_total))?;
    let slow = Stage::ALL.map(|stage| ([stage.name()], sum(workers, |w| &w.append_latency.slow_total[stage as usize])));
    page.family(&catalog::SLOW_APPENDS_TOTAL, slow)?;
    let delays = workers.iter().map(|worker| Sample::from_iter([worker.scheduling_delays.get()]));
    page.family(&catalog::WORKER_SCHEDULING_DELAY_SECONDS, delays.enumerate().map(|(worker, it)| ([worker], it)))
}

/// Writes the request counts and latencies of the routes that have been used.
fn requests(page: &mut MetricsPage<'_>, workers: &[Arc<WorkerMetrics>]) -> fmt::Result {
    let mut counts = Vec::new();
    let mut latencies = Vec::new();
    for (row, route) in ROUTE_NAMES.into_iter().enumerate() {
        let series_before = counts.len();
        for (column, status) in STATUSES.into_iter().enumerate() {
            let count = sum(workers, |w| &w.requests[row][column]);
            counts.extend((count > 0).then(|| ([route.to_owned(), status.to_string()], count)));
        }
        if counts.len() > series_before {
            latencies.push(([route], workers.iter().map(|worker| worker.request_times[row].get()).collect::<Sample>()));
        }
    }
    page.family(&catalog::REQUESTS_TOTAL, counts)?;
    page.family(&catalog::REQUEST_SECONDS, latencies)
}

/// Returns the counts by scope and kind that are not 0.
fn by_limit(workers: &[Arc<WorkerMetrics>], get: fn(&WorkerMetrics) -> &ByLimit) -> Vec<([&'static str; 2], u64)> {
    let limits = SCOPES.into_iter().flat_map(|scope| KINDS.map(|kind| (scope, kind)));
    let counts = limits.map(|(scope, kind)| {
        ([scope.as_str(), kind.as_str()], sum(workers, |w| &get(w)[scope as usize][kind as usize]))
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

fn sum(workers: &[Arc<WorkerMetrics>], get: impl Fn(&WorkerMetrics) -> &Counter) -> u64 {
    workers.iter().map(|worker| get(worker).get()).sum()
}
