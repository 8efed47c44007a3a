//! `millrace tier`: what is in a tier, whether it is sound, what nobody needs, and what it costs; and a new journal for a storage class.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::value_parser;
use engine::shard::SKIPPED_MAX;
use model::GroupId;
use tiering::bucket::Bucket;
use tiering::lineage::{awaits_confirmation, restores_between};
use tiering::{ChunkId, Failure, name};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::rustls::crypto::ring::default_provider;

use crate::node::{EXIT_DAMAGED, EXIT_SETTINGS, EXIT_SYSTEM, refuse};
use crate::tier::contents::{GroupListing, WHOLE, classes, for_each, journals, prove, prove_journals, told};
use crate::tier::open_express;
use crate::tier::rebuild::rebuild;

/// The flags of `tier`.
#[derive(Debug, clap::Args)]
pub(crate) struct TierArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Lists what each group has there
    Ls(Of),
    /// Reads everything and proves it. Takes as long as reading it takes, and costs as much
    Verify(Of),
    /// Shows objects that nobody needs. Servers delete them by themselves
    Gc(GcArgs),
    /// Estimates what a day costs, from what is there and the /metrics of all nodes: `curl …/metrics | millrace tier cost URL`
    Cost(CostArgs),
    /// Gives a storage class whose journal is lost a new one, of what the tier has. Its last seconds are LOST. Stop all servers first
    Rebuild(RebuildArgs),
    /// Allows a restored server to delete the objects that the restore or rebuild did not adopt. This cannot be undone
    ConfirmRestore(Of),
}

#[derive(Debug, clap::Args)]
struct Of {
    /// The tier, as `serve --tier` has it
    #[arg(value_name = "URL")]
    url: String,
}

#[derive(Debug, clap::Args)]
struct GcArgs {
    #[command(flatten)]
    of: Of,
    /// Needed: nothing is deleted from here, since only the servers know what is on its way
    #[arg(long, required = true)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct RebuildArgs {
    #[command(flatten)]
    of: Of,
    /// Which: standard or express; with `--class-shards` each is rebuilt by itself, the others as standard-1, standard-2 and so on
    #[arg(long, value_name = "NAME", value_parser = |name: &str| GroupId::named(name).ok_or("no class or shard of one is called so"))]
    class: GroupId,
    /// The buckets that Express has from now on, as `serve --tier-express` has them
    #[arg(long, value_name = "URLS", default_value = "")]
    express: String,
    /// Numbers that each stream leaves out behind its records, as with `millrace restore`
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    skip_seq_nums: u32,
    /// Needed: whatever the journal has and the tier has not is lost, though the journal be whole
    #[arg(long, required = true)]
    accept_data_loss: bool,
}

#[derive(Debug, clap::Args)]
struct CostArgs {
    #[command(flatten)]
    of: Of,
    /// Price of a GiB for a month. The prices are those of S3 Standard in us-east-1, in dollars
    #[arg(long, default_value_t = 0.023)]
    gib_month: f64,
    /// Price of a thousand requests that create or list objects
    #[arg(long, default_value_t = 0.005)]
    thousand_writes: f64,
    /// Price of a thousand requests that read
    #[arg(long, default_value_t = 0.0004)]
    thousand_reads: f64,
}

/// Does it.
#[must_use]
pub(crate) fn tier(args: &TierArgs) -> ExitCode {
    let (What::Ls(of)
    | What::Verify(of)
    | What::ConfirmRestore(of)
    | What::Gc(GcArgs { of, .. })
    | What::Cost(CostArgs { of, .. })
    | What::Rebuild(RebuildArgs { of, .. })) = &args.what;
    let (bucket, runtime) = match open(&of.url) {
        Ok(opened) => opened,
        Err(status) => return status,
    };
    let done = runtime.block_on(async {
        if bucket.groups().await.map_err(told)?.is_empty() {
            return Err("nothing was stored here: say it as `serve --tier` has it".to_owned());
        }
        match &args.what {
            What::Ls(_) => list(&bucket).await,
            What::Verify(_) => verify(&bucket).await,
            What::ConfirmRestore(_) => confirm_restore(&bucket).await,
            What::Gc(_) => show_garbage(&bucket).await,
            What::Cost(args) => estimate(&bucket, args).await,
            What::Rebuild(RebuildArgs { class, express, skip_seq_nums, .. }) => {
                rebuild(&bucket, &open_express(express)?, *class, *skip_seq_nums).await
            }
        }
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => refuse(EXIT_DAMAGED, &why),
    }
}

/// Opens a tier that no server of this process uses, with threads to speak to it.
///
/// # Errors
/// When that cannot be: the reason is told, and the process ends with this status.
pub(crate) fn open(url: &str) -> Result<(Arc<Bucket>, Runtime), ExitCode> {
    let _ = default_provider().install_default();
    if let Some(dir) = Bucket::directory(url).filter(|dir| !dir.is_dir()) {
        return Err(refuse(EXIT_SETTINGS, &format!("there is no directory {}", dir.display())));
    }
    let bucket = Bucket::open(url).map_err(|why| refuse(EXIT_SETTINGS, &why))?;
    let runtime = Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| refuse(EXIT_SYSTEM, &format!("cannot start threads: {error}")))?;
    Ok((Arc::new(bucket), runtime))
}

async fn list(bucket: &Bucket) -> Result<(), String> {
    if let Some((_, owner)) = bucket.owner().await.map_err(told)? {
        println!("it belongs to {owner}");
    }
    println!("{:>8} {:>8} {:>12} {:>22} {:>10}", "group", "objects", "bytes", "records from … ago", "catalog");
    let (mut count, mut bytes) = (0, 0);
    for id in bucket.groups().await.map_err(told)? {
        let group = GroupListing::read(bucket, id).await?;
        let (listed, objects, age) = (group.listed(), &group.objects, group.catalog.as_ref().map(|(it, _)| it.age));
        let group_bytes: u64 = objects.iter().map(|(_, bytes)| bytes).sum();
        let first = listed.iter().map(|chunk| chunk.arrived_s.0).min();
        let last = listed.iter().map(|chunk| chunk.arrived_s.1).max();
        let span = first.zip(last).map(|(first, last)| format!("{} to {}", since(first), since(last)));
        println!(
            "{:>8} {:>8} {:>12} {:>22} {:>10}",
            id.class_name().map_or_else(|| id.0.to_string(), str::to_owned),
            objects.len(),
            mib(group_bytes),
            span.as_deref().unwrap_or("-"),
            age.map_or_else(|| "none".to_owned(), short)
        );
        (count, bytes) = (count + objects.len(), bytes + group_bytes);
    }
    println!("{count} objects, {}", mib(bytes));
    let journals = journals(bucket).await?;
    if !journals.is_empty() {
        let bytes = journals.iter().map(|(_, bytes)| bytes).sum();
        println!("and {} of the journals of storage classes, {}", journals.len(), mib(bytes));
    }
    Ok(())
}

async fn verify(bucket: &Arc<Bucket>) -> Result<(), String> {
    let (mut count, mut lost) = prove_journals(bucket).await?;
    for id in expected_groups(bucket).await? {
        let group = GroupListing::read(bucket, id).await?;
        lost += group.report_missing();
        let read = |(chunk, _)| {
            let bucket = Arc::clone(bucket);
            async move {
                match prove(&bucket, id, chunk).await {
                    // A server that runs deletes what nobody needs any more.
                    Err(Failure::Lost(_)) if is_gone(&bucket, id, chunk).await => Ok(0),
                    proved => proved.map(|()| 1),
                }
            }
        };
        let (whole, damaged) = for_each(group.objects, WHOLE, read).await?;
        (count, lost) = (count + whole.iter().sum::<usize>(), lost + damaged);
    }
    println!("{count} objects are whole");
    if lost == 0 { Ok(()) } else { Err(format!("{lost} are damaged or missing")) }
}

/// Returns the groups that must have a catalog: all that any catalog counts, and the shards of storage classes.
async fn expected_groups(bucket: &Bucket) -> Result<BTreeSet<GroupId>, String> {
    let mut groups: BTreeSet<_> = bucket.groups().await.map_err(told)?.into_iter().collect();
    let mut groups_count = 0;
    for id in groups.iter().filter(|id| !id.is_of_class()) {
        if let Some((_, summary)) = GroupListing::read(bucket, *id).await?.catalog {
            groups_count = summary.groups_count;
            break;
        }
    }
    groups.extend((0..=groups_count).map(GroupId).chain(classes(bucket).await?));
    Ok(groups)
}

/// Whether a chunk is not there, and in no list.
async fn is_gone(bucket: &Bucket, group: GroupId, id: ChunkId) -> bool {
    GroupListing::read(bucket, group).await.is_ok_and(|now| {
        !now.listed().iter().any(|chunk| chunk.id == id) && !now.objects.iter().any(|(there, _)| *there == id)
    })
}

async fn show_garbage(bucket: &Bucket) -> Result<(), String> {
    let (mut count, mut held_count) = (0, 0);
    for id in bucket.groups().await.map_err(told)? {
        let group = GroupListing::read(bucket, id).await?;
        let Some((catalog, summary)) = group.catalog else { continue };
        let listed: BTreeSet<_> = summary.chunks.iter().map(|chunk| chunk.id).collect();
        let confirmed_term = bucket.confirmed_term(id).await.map_err(told)?;
        let old: BTreeSet<_> = bucket.chunks(id, STRAY).await.map_err(told)?.into_iter().collect();
        for (chunk, _) in group.objects.into_iter().filter(|(chunk, _)| !listed.contains(chunk)) {
            if awaits_confirmation(chunk.term, catalog.term, confirmed_term) {
                println!("{} (not adopted by a restore)", name(id, chunk));
                held_count += 1;
            } else if old.contains(&chunk) {
                println!("{}", name(id, chunk));
                count += 1;
            }
        }
    }
    println!("{count} objects are older than a day and in no list. A server deletes them within an hour of its start");
    if held_count > 0 {
        println!("{held_count} objects predate a restore and are kept until `millrace tier confirm-restore` is run");
    }
    Ok(())
}

/// Releases the objects from before the restore that each group's newest catalog descends from.
async fn confirm_restore(bucket: &Bucket) -> Result<(), String> {
    let mut restored_count = 0;
    for id in bucket.groups().await.map_err(told)? {
        let (catalogs, _) = bucket.catalogs(id).await.map_err(told)?;
        if let Some(newest) = catalogs.first().filter(|newest| restores_between(0, newest.term) > 0) {
            bucket.confirm_restore(id, newest.term).await.map_err(told)?;
            restored_count += 1;
        }
    }
    if restored_count == 0 {
        return Err("no restored server has written to this tier: start it and check its data first".to_owned());
    }
    println!("confirmed the restore of {restored_count} groups: servers now delete the objects that it did not adopt");
    Ok(())
}

async fn estimate(bucket: &Bucket, prices: &CostArgs) -> Result<(), String> {
    let mut metrics = String::new();
    if std::io::stdin().is_terminal() {
        return Err(
            "the metrics of the servers are missing: `curl -s SERVER/metrics | millrace tier cost URL`".to_owned()
        );
    }
    std::io::stdin().read_to_string(&mut metrics).map_err(|error| error.to_string())?;
    let mut bytes: u64 = journals(bucket).await?.iter().map(|(_, bytes)| bytes).sum();
    for id in bucket.groups().await.map_err(told)? {
        bytes += bucket.objects(id).await.map_err(told)?.iter().map(|(_, bytes)| bytes).sum::<u64>();
    }
    let now_s = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let (writes, reads) =
        requests_a_day(&metrics, now_s).ok_or("there are no metrics of a server with a tier in what was given")?;
    let gib = bytes as f64 / f64::from(1 << 30);
    let costs =
        [gib * prices.gib_month / 30., writes / 1000. * prices.thousand_writes, reads / 1000. * prices.thousand_reads];
    println!("{gib:.1} GiB are there:            {:.4} a day", costs[0]);
    println!("{writes:.0} creates and lists a day: {:.4}", costs[1]);
    println!("{reads:.0} reads a day:              {:.4}", costs[2]);
    println!(
        "together                      {:.4} a day, {:.2} a month",
        costs.iter().sum::<f64>(),
        30. * costs.iter().sum::<f64>()
    );
    Ok(())
}

/// Requests that create or list, and that read, of all servers whose metrics these are, as many as they would make in a day.
fn requests_a_day(metrics: &str, now_s: f64) -> Option<(f64, f64)> {
    let (mut up_s, mut a_day) = (None, None);
    for line in metrics.lines() {
        let Some((name, value)) = line.rsplit_once(' ') else { continue };
        let Ok(value) = value.parse::<f64>() else { continue };
        // Each server says first since when it runs.
        if name == "process_start_time_seconds" {
            up_s = Some((now_s - value).max(1.));
        }
        let is_write = name == "millrace_tier_writes_total";
        if is_write || name == "millrace_tier_reads_total" {
            let (writes, reads) = a_day.get_or_insert((0., 0.));
            *(if is_write { writes } else { reads }) += value * DAY_S / up_s?;
        }
    }
    a_day
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

fn since(arrived_s: u32) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    short(now.saturating_sub(Duration::from_secs(arrived_s.into())))
}

fn short(age: Duration) -> String {
    match age.as_secs() {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}

/// As long as servers let such an object be, unless told otherwise.
const STRAY: Duration = Duration::from_secs(86_400);
const DAY_S: f64 = 86_400.;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_several_servers_are_counted_by_the_time_they_run() {
        let page = |start: u32, writes: u32| {
            format!(
                "# TYPE x\nprocess_start_time_seconds {start}\nother{{a=\"b\"}} 7\n\
                 millrace_tier_writes_total {writes}\nmillrace_tier_reads_total 1\n"
            )
        };
        let metrics = page(900, 5) + &page(0, 100);
        assert_eq!(requests_a_day(&metrics, 1000.), Some((864. * 5. + 86.4 * 100., 864. + 86.4)));
        assert_eq!(requests_a_day("process_start_time_seconds 7\n", 1000.), None);
    }
}
