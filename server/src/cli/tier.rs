//! `millrace tier`: lists and verifies a tier, shows its orphaned objects, estimates its cost, rebuilds a storage-class
//! journal, and confirms a restore.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, bail};
use clap::value_parser;
use engine::driver::pluralize;
use engine::shard::SKIPPED_MAX;
use model::GroupId;
use tiering::bucket::Bucket;
use tiering::lineage::{awaits_confirmation, restores_between};
use tiering::{ChunkId, TierError, chunk_name};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::rustls::crypto::ring::default_provider;

use crate::cli::serve::{EXIT_CORRUPT, EXIT_SETTINGS, EXIT_SYSTEM, exit_with_error};
use crate::tier::listing::{
    CHUNK_READ_CONCURRENCY, GroupListing, class_groups, for_each_concurrently, journal_objects, verify_chunk,
    verify_journals,
};
use crate::tier::open_express;
use crate::tier::rebuild::rebuild;

/// Arguments of `millrace tier`.
#[derive(Debug, clap::Args)]
pub(crate) struct TierArgs {
    #[command(subcommand)]
    command: TierCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TierCommand {
    /// List the objects, size and age of each group's data
    Ls(TierUrl),
    /// Download all objects and verify their checksums. Takes as long, and costs as much, as reading the whole tier
    Verify(TierUrl),
    /// List orphaned objects, which running servers delete automatically
    Gc(GcArgs),
    /// Estimate the daily cost from the stored objects and the metrics of all nodes on stdin
    ///
    /// Example: `curl -s SERVER/metrics | millrace tier cost URL`. The default prices are those of S3 Standard in
    /// us-east-1, in US dollars.
    Cost(CostArgs),
    /// Rebuild the lost or corrupt journal of a storage class from the tier. The last seconds of its records are LOST.
    /// Stop all servers first
    Rebuild(RebuildArgs),
    /// Allow a restored server to delete the objects that the restore or rebuild did not adopt. This cannot be undone
    ConfirmRestore(TierUrl),
}

#[derive(Debug, clap::Args)]
struct TierUrl {
    /// URL of the tier, as given to `millrace serve --tier`
    #[arg(value_name = "URL")]
    url: String,
}

#[derive(Debug, clap::Args)]
struct GcArgs {
    #[command(flatten)]
    tier_url: TierUrl,
    /// Only list the objects. Required, because only the servers know which uploads are still in progress
    #[arg(long, required = true)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct RebuildArgs {
    #[command(flatten)]
    tier_url: TierUrl,
    /// Storage class to rebuild: standard or express. With --class-shards above 1, rebuild each further shard
    /// separately as standard-1, standard-2 and so on
    #[arg(long, value_name = "NAME", value_parser = |name: &str| GroupId::from_class_name(name).ok_or("expected standard, express, or a shard name such as standard-1"))]
    class: GroupId,
    /// Comma-separated URLs of the Express buckets to use from now on, as given to `millrace serve --tier-express`
    #[arg(long, value_name = "URLS", default_value = "")]
    express: String,
    /// Number of sequence numbers that each stream skips after its restored records, to avoid reusing numbers that
    /// clients have seen
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    skip_seq_nums: u32,
    /// Confirm that all records that are in the journal but not yet in the tier will be lost, even if the journal is
    /// intact. Required
    #[arg(long, required = true)]
    accept_data_loss: bool,
}

#[derive(Debug, clap::Args)]
struct CostArgs {
    #[command(flatten)]
    tier_url: TierUrl,
    /// Storage price per GiB and month, in US dollars
    #[arg(long, default_value_t = 0.023)]
    gib_month: f64,
    /// Price of 1,000 requests that create or list objects, in US dollars
    #[arg(long, default_value_t = 0.005)]
    thousand_writes: f64,
    /// Price of 1,000 requests that read objects, in US dollars
    #[arg(long, default_value_t = 0.0004)]
    thousand_reads: f64,
}

/// Runs a `millrace tier` subcommand.
#[must_use]
pub(crate) fn tier(args: &TierArgs) -> ExitCode {
    let (TierCommand::Ls(tier_url)
    | TierCommand::Verify(tier_url)
    | TierCommand::ConfirmRestore(tier_url)
    | TierCommand::Gc(GcArgs { tier_url, .. })
    | TierCommand::Cost(CostArgs { tier_url, .. })
    | TierCommand::Rebuild(RebuildArgs { tier_url, .. })) = &args.command;
    let (bucket, runtime) = match open_tier(&tier_url.url) {
        Ok(opened) => opened,
        Err(status) => return status,
    };
    let result = runtime.block_on(async {
        if bucket.list_groups().await?.is_empty() {
            bail!("this tier is empty. Pass the same URL as `millrace serve --tier`");
        }
        match &args.command {
            TierCommand::Ls(_) => list(&bucket).await,
            TierCommand::Verify(_) => verify(&bucket).await,
            TierCommand::ConfirmRestore(_) => confirm_restore(&bucket).await,
            TierCommand::Gc(_) => list_orphans(&bucket).await,
            TierCommand::Cost(args) => estimate_cost(&bucket, args).await,
            TierCommand::Rebuild(RebuildArgs { class, express, skip_seq_nums, .. }) => {
                rebuild(&bucket, &open_express(express)?, *class, *skip_seq_nums).await
            }
        }
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => exit_with_error(EXIT_CORRUPT, &reason),
    }
}

/// Opens a tier for a command-line tool, with a runtime for its requests.
///
/// # Errors
///
/// Prints the reason, and returns the status with which the process should exit.
pub(crate) fn open_tier(url: &str) -> Result<(Arc<Bucket>, Runtime), ExitCode> {
    let _ = default_provider().install_default();
    if let Some(dir) = Bucket::directory(url).filter(|dir| !dir.is_dir()) {
        return Err(exit_with_error(EXIT_SETTINGS, &format!("tier directory {} does not exist", dir.display())));
    }
    let bucket = Bucket::open(url).map_err(|reason| exit_with_error(EXIT_SETTINGS, &reason))?;
    let runtime = Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| exit_with_error(EXIT_SYSTEM, &format!("cannot start threads: {error}")))?;
    Ok((Arc::new(bucket), runtime))
}

async fn list(bucket: &Bucket) -> anyhow::Result<()> {
    if let Some((_, owner)) = bucket.owner().await? {
        println!("owner: {owner}");
    }
    println!("{:>8} {:>8} {:>12} {:>22} {:>11}", "group", "objects", "bytes", "record age", "catalog age");
    let (mut count, mut bytes) = (0, 0);
    for id in bucket.list_groups().await? {
        let group = GroupListing::read(bucket, id).await?;
        let (listed, objects, age) =
            (group.listed(), &group.objects, group.catalog.as_ref().map(|(dated, _)| dated.age));
        let group_bytes: u64 = objects.iter().map(|(_, bytes)| bytes).sum();
        let first = listed.iter().map(|chunk| chunk.arrived_s.0).min();
        let last = listed.iter().map(|chunk| chunk.arrived_s.1).max();
        let span =
            first.zip(last).map(|(first, last)| format!("{} to {}", format_age_since(first), format_age_since(last)));
        println!(
            "{:>8} {:>8} {:>12} {:>22} {:>11}",
            id.class_name().map_or_else(|| id.0.to_string(), str::to_owned),
            objects.len(),
            format_mib(group_bytes),
            span.as_deref().unwrap_or("-"),
            age.map_or_else(|| "none".to_owned(), format_age)
        );
        (count, bytes) = (count + objects.len(), bytes + group_bytes);
    }
    println!("{}, {}", pluralize(count as u64, "object"), format_mib(bytes));
    let journals = journal_objects(bucket).await?;
    if !journals.is_empty() {
        let bytes = journals.iter().map(|(_, bytes)| bytes).sum();
        println!("{}, {}", pluralize(journals.len() as u64, "storage-class journal object"), format_mib(bytes));
    }
    Ok(())
}

async fn verify(bucket: &Arc<Bucket>) -> anyhow::Result<()> {
    let (mut count, mut lost) = verify_journals(bucket).await?;
    for id in expected_groups(bucket).await? {
        let group = GroupListing::read(bucket, id).await?;
        lost += group.report_missing();
        let read = |(chunk, _)| {
            let bucket = Arc::clone(bucket);
            async move {
                match verify_chunk(&bucket, id, chunk).await {
                    // A running server may have deleted the chunk because it is no longer needed.
                    Err(TierError::Lost(_)) if was_deleted(&bucket, id, chunk).await => Ok(0),
                    verified => verified.map(|()| 1),
                }
            }
        };
        let (valid, corrupt) = for_each_concurrently(group.objects, CHUNK_READ_CONCURRENCY, read).await?;
        (count, lost) = (count + valid.iter().sum::<usize>(), lost + corrupt);
    }
    println!("{} verified", pluralize(count as u64, "object"));
    match lost {
        0 => Ok(()),
        1 => Err(anyhow!("1 object is corrupt or missing")),
        _ => Err(anyhow!("{lost} objects are corrupt or missing")),
    }
}

/// Returns the groups that must have a catalog: all that any catalog counts, and the shards of storage classes.
async fn expected_groups(bucket: &Bucket) -> anyhow::Result<BTreeSet<GroupId>> {
    let mut groups: BTreeSet<_> = bucket.list_groups().await?.into_iter().collect();
    let mut groups_count = 0;
    for id in groups.iter().filter(|id| !id.is_class_group()) {
        if let Some((_, summary)) = GroupListing::read(bucket, *id).await?.catalog {
            groups_count = summary.groups_count;
            break;
        }
    }
    groups.extend((0..=groups_count).map(GroupId).chain(class_groups(bucket).await?));
    Ok(groups)
}

/// Returns whether a chunk is neither in the bucket nor in the group's catalog.
async fn was_deleted(bucket: &Bucket, group: GroupId, id: ChunkId) -> bool {
    GroupListing::read(bucket, group).await.is_ok_and(|listing| {
        !listing.listed().iter().any(|chunk| chunk.id == id)
            && !listing.objects.iter().any(|(existing, _)| *existing == id)
    })
}

async fn list_orphans(bucket: &Bucket) -> anyhow::Result<()> {
    let (mut count, mut held_count) = (0, 0);
    for id in bucket.list_groups().await? {
        let group = GroupListing::read(bucket, id).await?;
        let Some((catalog, summary)) = group.catalog else { continue };
        let listed: BTreeSet<_> = summary.chunks.iter().map(|chunk| chunk.id).collect();
        let confirmed_term = bucket.confirmed_term(id).await?;
        let old: BTreeSet<_> = bucket.list_chunks_older_than(id, ORPHAN_AGE).await?.into_iter().collect();
        for (chunk, _) in group.objects.into_iter().filter(|(chunk, _)| !listed.contains(chunk)) {
            if awaits_confirmation(chunk.term, catalog.term, confirmed_term) {
                println!("{} (not adopted by a restore)", chunk_name(id, chunk));
                held_count += 1;
            } else if old.contains(&chunk) {
                println!("{}", chunk_name(id, chunk));
                count += 1;
            }
        }
    }
    if count == 0 {
        println!("no objects to delete: 0 orphaned objects are older than a day");
    } else {
        println!(
            "found {} older than a day and in no catalog. A server deletes such objects within an hour of its start",
            pluralize(count, "orphaned object")
        );
    }
    if held_count > 0 {
        println!(
            "keeping {} from before a restore until `millrace tier confirm-restore` is run",
            pluralize(held_count, "object")
        );
    }
    Ok(())
}

/// Releases the objects from before the restore that each group's newest catalog descends from.
async fn confirm_restore(bucket: &Bucket) -> anyhow::Result<()> {
    let mut restored_count = 0;
    for id in bucket.list_groups().await? {
        let (catalogs, _) = bucket.list_catalogs(id).await?;
        if let Some(newest) = catalogs.first().filter(|newest| restores_between(0, newest.term) > 0) {
            bucket.confirm_restore(id, newest.term).await?;
            restored_count += 1;
        }
    }
    if restored_count == 0 {
        bail!("no restored server has written to this tier: start it and check its data first");
    }
    println!("confirmed the restore of {restored_count} groups: servers now delete the objects that it did not adopt");
    Ok(())
}

async fn estimate_cost(bucket: &Bucket, prices: &CostArgs) -> anyhow::Result<()> {
    let mut metrics = String::new();
    if std::io::stdin().is_terminal() {
        bail!("no metrics on stdin. Run `curl -s SERVER/metrics | millrace tier cost URL`");
    }
    std::io::stdin().read_to_string(&mut metrics)?;
    let mut bytes: u64 = journal_objects(bucket).await?.iter().map(|(_, bytes)| bytes).sum();
    for id in bucket.list_groups().await? {
        bytes += bucket.list_chunk_objects(id).await?.iter().map(|(_, bytes)| bytes).sum::<u64>();
    }
    let now_s = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let (writes, reads) =
        requests_per_day(&metrics, now_s).context("the input contains no metrics of a server with a tier")?;
    let gib = bytes as f64 / f64::from(1 << 30);
    let costs =
        [gib * prices.gib_month / 30., writes / 1000. * prices.thousand_writes, reads / 1000. * prices.thousand_reads];
    println!("storage: {:.4} per day for {gib:.1} GiB", costs[0]);
    println!("writes:  {:.4} per day for {writes:.0} create and list requests", costs[1]);
    println!("reads:   {:.4} per day for {reads:.0} read requests", costs[2]);
    println!("total:   {:.4} per day, {:.2} per month", costs.iter().sum::<f64>(), 30. * costs.iter().sum::<f64>());
    println!("amounts are in US dollars, unless you passed prices in another currency");
    println!(
        "requests are extrapolated from an uptime of {}; use at least an hour, because startup requests inflate the \
         estimate",
        format_age(shortest_uptime(&metrics, now_s))
    );
    Ok(())
}

/// Returns the uptime of the most recently started server in the concatenated metrics.
fn shortest_uptime(metrics: &str, now_s: f64) -> Duration {
    let starts = metrics.lines().filter_map(|line| line.strip_prefix("process_start_time_seconds ")?.parse().ok());
    Duration::try_from_secs_f64(now_s - starts.fold(0., f64::max)).unwrap_or_default()
}

/// Extrapolates the write (create or list) and read requests per day from the concatenated metrics of all servers.
fn requests_per_day(metrics: &str, now_s: f64) -> Option<(f64, f64)> {
    let (mut up_s, mut per_day) = (None, None);
    for line in metrics.lines() {
        let Some((name, value)) = line.rsplit_once(' ') else { continue };
        let Ok(value) = value.parse::<f64>() else { continue };
        // Each server's page has its start time before its request counters.
        if name == "process_start_time_seconds" {
            up_s = Some((now_s - value).max(1.));
        }
        let is_write = name == "millrace_tier_writes_total";
        if is_write || name == "millrace_tier_reads_total" {
            let (writes, reads) = per_day.get_or_insert((0., 0.));
            *(if is_write { writes } else { reads }) += value * DAY_S / up_s?;
        }
    }
    per_day
}

fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

fn format_age_since(arrived_s: u32) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format_age(now.saturating_sub(Duration::from_secs(arrived_s.into())))
}

fn format_age(age: Duration) -> String {
    match age.as_secs() {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}

/// The default of `--tier-orphan-age-secs`.
const ORPHAN_AGE: Duration = Duration::from_secs(86_400);
const DAY_S: f64 = 86_400.;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_rates_use_the_uptime_of_each_server() {
        let page = |start: u32, writes: u32| {
            format!(
                "# TYPE x\nprocess_start_time_seconds {start}\nother{{a=\"b\"}} 7\n\
                 millrace_tier_writes_total {writes}\nmillrace_tier_reads_total 1\n"
            )
        };
        let metrics = page(900, 5) + &page(0, 100);
        assert_eq!(requests_per_day(&metrics, 1000.), Some((864. * 5. + 86.4 * 100., 864. + 86.4)));
        assert_eq!(shortest_uptime(&metrics, 1000.), Duration::from_secs(100));
        assert_eq!(requests_per_day("process_start_time_seconds 7\n", 1000.), None);
    }
}
