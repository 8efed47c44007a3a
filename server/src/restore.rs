//! `millrace restore`: disaster recovery. Rebuilds a data directory from the tier after all disks are lost.

mod report;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::value_parser;
use engine::driver::{NodeConfig, StartError, check_has_no_log, count, restore_directory};
use engine::format::catalog;
use engine::shard::{SKIPPED_MAX, TieredGroup};
use model::GroupId;
use model::config::MeteredClass;
use tiering::bucket::Bucket;
use tiering::inventory::load;
use tiering::journal::JOURNALS;
use tiering::{ChunkId, Sink as _, create};

use crate::node::{EXIT_DAMAGED, EXIT_SETTINGS, EXIT_SYSTEM, refuse};
use crate::size::ByteSize;
use crate::tier::contents::{
    BucketStore, GroupListing, WHOLE, classes, for_each, has_been_left, prove, prove_journals, told,
};
use crate::tier::{Claim, open_express};
use crate::tier_tool::open;

/// Arguments of `millrace restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// URL of the tier to restore from, as given to `millrace serve --tier`
    #[arg(long, value_name = "URL")]
    from: String,
    /// Data directory to create. It must not exist yet
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Comma-separated URLs of the Express buckets, as given to `millrace serve --tier-express`
    #[arg(long, value_name = "URLS", default_value = "")]
    from_express: String,
    /// Restore a tier with Express streams although their buckets are lost; see `millrace tier rebuild`
    #[arg(long, conflicts_with = "from_express")]
    without_express: bool,
    /// Number of shards in the new data directory. 0 means half the number of cores
    #[arg(long, default_value_t = 0)]
    shards: u16,
    /// Size of a log segment, in bytes or with a unit [default: the size that the original server used]
    #[arg(long, value_name = "SIZE")]
    segment_bytes: Option<ByteSize>,
    /// Restore even if a server wrote to the tier very recently. That server must never be started again
    #[arg(long)]
    force: bool,
    /// Number of sequence numbers that each stream skips after its restored records. To avoid reusing numbers that
    /// clients have seen, choose more than any stream can have received since its last upload
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    skip_seq_nums: u32,
    /// List every stream that has lost records
    #[arg(long)]
    streams: bool,
    /// Skip the verification of checksums, which reads all records. Records are still verified when a client reads
    /// them, and by `millrace tier verify`
    #[arg(long)]
    no_verify: bool,
}

/// Creates the data directory, and reports the recovery point.
#[must_use]
pub(crate) fn restore(args: &RestoreArgs) -> ExitCode {
    let (bucket, runtime) = match open(&args.from) {
        Ok(opened) => opened,
        Err(status) => return status,
    };
    let express = match open_express(&args.from_express) {
        Ok(express) => express,
        Err(why) => return refuse(EXIT_SETTINGS, &why),
    };
    if let Err(why) = check_has_no_log(&args.data) {
        return refuse_start(&why);
    }
    let classes = match runtime.block_on(classes(&bucket)) {
        Ok(classes) => classes,
        Err(why) => return refuse(EXIT_DAMAGED, &why),
    };
    if classes.iter().any(|id| id.class() == MeteredClass::Express) && express.is_empty() && !args.without_express {
        let why = "this tier has Express streams: pass their buckets with --from-express, or pass --without-express \
                   if those buckets are lost";
        return refuse(EXIT_SETTINGS, why);
    }
    let loaded = runtime.block_on(async {
        if !args.force {
            has_been_left(&bucket).await?;
        }
        let owner = bucket.owner().await.map_err(told)?;
        bring_home(&bucket, &express, args.force).await?;
        load(&BucketStore(&bucket), catalog::summarize).await.map_err(told).map(|groups| (groups, owner))
    });
    let (groups, owner) = match loaded {
        Ok(loaded) => loaded,
        Err(why) => return refuse(EXIT_DAMAGED, &why),
    };
    let chunks = groups.iter().flat_map(|group| group.chunks.iter().map(|(chunk, _)| (group.id, chunk.id)));
    let chunks: Vec<_> = chunks.collect();
    let mut config = NodeConfig::new(args.data.clone());
    config.shards = (args.shards > 0).then_some(args.shards);
    let recorded_bytes = || groups.iter().find_map(|group| group.summary(catalog::summarize)?.segment_bytes);
    match args.segment_bytes.map(|size| size.0).or_else(recorded_bytes) {
        Some(bytes) => config.segment_bytes = bytes,
        None => println!(
            "the tier does not record a segment size: using {} MiB; --segment-bytes selects another",
            config.segment_bytes >> 20
        ),
    }
    let losses: Vec<_> = groups.iter().flat_map(TieredGroup::losses).collect();
    let catalog_ages: Vec<_> = groups.iter().map(|group| group.catalog_age).collect();
    config.groups_count = u32::try_from(groups.len() - 1).ok();
    let streams = match restore_directory(&config, groups, args.skip_seq_nums) {
        Ok(streams) => streams,
        Err(why) => return refuse_start(&why),
    };
    // This lets the restored node take over the tier when it starts.
    if let Some((_, owner)) = owner
        && let Err(why) = Claim::note(&args.data, &owner)
    {
        return refuse(EXIT_SYSTEM, &format!("cannot record the tier's previous owner in the data directory: {why}"));
    }
    println!(
        "restored {} and {} from the tier into {}",
        count(streams.len() as u64, "stream"),
        count(chunks.len() as u64, "chunk"),
        args.data.display()
    );
    report::print_recovery_point(&streams, &catalog_ages);
    report::print_streams(&streams, args.streams);
    if args.skip_seq_nums > 0 {
        println!(
            "each stream skips {} after its last known record",
            count(args.skip_seq_nums.into(), "sequence number")
        );
    }
    let shards_count = GroupId::shards_count(classes.clone());
    if args.without_express {
        println!("Express streams are unavailable until `millrace tier rebuild` has given them a new journal");
    } else if shards_count > 0 {
        println!("streams of the classes Standard and Express continue from their journals");
    }
    let zones = if express.is_empty() { String::new() } else { format!(" --tier-express {}", args.from_express) };
    let shards = if shards_count > 1 { format!(" --class-shards {shards_count}") } else { String::new() };
    println!("start the server with `millrace serve --data {} --tier {}{zones}{shards}`", args.data.display(), args.from);
    println!(
        "existing objects are not deleted yet; after checking the data, run `millrace tier confirm-restore {}`",
        args.from
    );
    losses.iter().for_each(|loss| eprintln!("{loss}"));
    let verified = runtime.block_on(async {
        let mut lost_count = losses.len();
        let mut chunks = chunks;
        for id in classes {
            let group = GroupListing::read(&bucket, id).await?;
            // The journal is the authority for a class, and its next owner writes a new catalog.
            lost_count += if group.catalog.is_some() { group.report_missing() } else { 0 };
            chunks.extend(group.objects.iter().map(|(chunk, _)| (id, *chunk)));
        }
        if !args.no_verify {
            verify(&bucket, &express, chunks).await?;
        }
        match lost_count {
            0 if streams.iter().any(|stream| stream.lost > 0) => {
                Err("the restore is incomplete: no chunk contains some records that a catalog lists".to_owned())
            }
            0 => Ok(()),
            _ => Err(format!("the restore is incomplete: {} missing or corrupt", count(lost_count as u64, "object"))),
        }
    });
    match verified {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => refuse(EXIT_DAMAGED, &format!("{why}. The data directory can still be started")),
    }
}

/// Verifies the checksums of all journals and chunks. This runs last, so that the operator need not wait for it.
async fn verify(bucket: &Arc<Bucket>, express: &[Bucket], chunks: Vec<(GroupId, ChunkId)>) -> Result<(), String> {
    println!("verifying all records; the restore is complete, and this step is safe to interrupt");
    if prove_journals(bucket).await?.1 > 0 {
        return Err("a storage-class journal is corrupt. If the server cannot open that class, see `millrace tier rebuild`".to_owned());
    }
    for zone in express {
        // Corruption is printed, and an unreachable bucket is not fatal, because the other zones have the same data.
        let _ = prove_journals(zone).await;
    }
    let read = |(group, id)| {
        let bucket = Arc::clone(bucket);
        async move { prove(&bucket, group, id).await }
    };
    match for_each(chunks, WHOLE, read).await? {
        (_, 0) => println!("all records verified"),
        (_, lost) => return Err(format!("verification failed for {}; reads of the affected records will fail", count(lost as u64, "chunk"))),
    }
    Ok(())
}

fn refuse_start(why: &StartError) -> ExitCode {
    let is_asked_for = matches!(why, StartError::Directory { .. } | StartError::Settings(_));
    refuse(if is_asked_for { EXIT_SETTINGS } else { EXIT_SYSTEM }, &why.to_string())
}

/// Copies objects that exist only in the Express buckets to the tier, where a restored node looks for them.
///
/// Any two of the three buckets together have every acknowledged record.
async fn bring_home(tier: &Arc<Bucket>, express: &[Bucket], is_forced: bool) -> Result<(), String> {
    let (mut answered, mut silent) = (0, String::new());
    for bucket in express {
        match bucket.all().await {
            Ok(mut names) => {
                if !is_forced {
                    has_been_left(bucket).await?;
                }
                answered += 1;
                names.retain(|name| !name.starts_with("probe/") && !name.starts_with(JOURNALS));
                let bring = |name: String| {
                    let (bucket, tier) = (bucket.clone(), Arc::clone(tier));
                    async move { create(tier.as_ref(), &name, bucket.whole(&name).await?).await }
                };
                for_each(names, WHOLE, bring).await?;
            }
            Err(failure) => silent = failure.to_string(),
        }
    }
    if 2 * answered > express.len() || express.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "too few Express buckets are reachable, and some records may exist only in the others: {silent}"
        ))
    }
}
