//! `millrace restore`: makes a data directory out of a tier, when nothing else is left of a node or a cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::value_parser;
use engine::driver::{NodeConfig, StartError, check_has_no_log, count, restore_directory};
use engine::shard::SKIPPED_MAX;
use model::GroupId;
use tiering::bucket::Bucket;
use tiering::journal::JOURNALS;
use tiering::{ChunkId, Sink as _, create};

use crate::node::{EXIT_DAMAGED, EXIT_SETTINGS, EXIT_SYSTEM, refuse};
use crate::size::ByteSize;
use crate::tier::contents::{
    WHOLE, class_shards_count, classes, for_each, has_been_left, load, prove, prove_journals, told,
};
use crate::tier::{Claim, open_express};
use crate::tier_tool::open;

/// The flags of `restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The tier, as `serve --tier` had it
    #[arg(long, value_name = "URL")]
    from: String,
    /// The data directory to make; it must not be there yet
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The buckets of the class Express, as `serve --tier-express` had them
    #[arg(long, value_name = "URLS", default_value = "")]
    from_express: String,
    /// Shards of it. 0: half the cores
    #[arg(long, default_value_t = 0)]
    shards: u16,
    /// Size of a log segment
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    segment_bytes: ByteSize,
    /// Though somebody has written to the tier a moment ago. Whoever that is must never start again
    #[arg(long)]
    force: bool,
    /// Numbers that each stream leaves out behind its records: more than it can have got since the tier heard of it last. Then none is given again that
    /// a client may know
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    skip_seq_nums: u32,
    /// Every stream that has lost records on a line of its own
    #[arg(long)]
    streams: bool,
    /// Do not read all records to see whether they are whole: that takes as long as reading them takes. They are proved when a client reads
    /// them, and by `millrace tier verify`
    #[arg(long)]
    no_verify: bool,
}

/// Makes the directory, and says how far back it reaches.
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
    let loaded = runtime.block_on(async {
        if !args.force {
            has_been_left(&bucket).await?;
        }
        let owner = bucket.owner().await.map_err(told)?;
        bring_home(&bucket, &express, args.force).await?;
        load(&bucket).await.map(|groups| (groups, owner))
    });
    let (groups, owner) = match loaded {
        Ok(loaded) => loaded,
        Err(why) => return refuse(EXIT_DAMAGED, &why),
    };
    let chunks = groups.iter().flat_map(|group| group.chunks.iter().map(|(chunk, _)| (group.id, chunk.id)));
    let chunks: Vec<_> = chunks.collect();
    let mut config = NodeConfig::new(args.data.clone());
    config.shards = (args.shards > 0).then_some(args.shards);
    config.segment_bytes = args.segment_bytes.0;
    config.groups_count = u32::try_from(groups.len() - 1).ok();
    let streams = match restore_directory(&config, groups, args.skip_seq_nums) {
        Ok(streams) => streams,
        Err(why) => return refuse_start(&why),
    };
    // Started with its tier, it takes that over.
    if let Some((_, owner)) = owner
        && let Err(why) = Claim::note(&args.data, &owner)
    {
        return refuse(EXIT_SYSTEM, &format!("cannot note whose the tier was: {why}"));
    }
    let short: Vec<_> = streams.iter().filter(|stream| stream.tail.seq_num < stream.was).collect();
    println!(
        "a data directory with {} and {} of the tier is in {}",
        count(streams.len() as u64, "stream"),
        count(chunks.len() as u64, "chunk"),
        args.data.display()
    );
    let lost: u64 = short.iter().map(|stream| stream.was - stream.tail.seq_num).sum();
    if short.is_empty() {
        println!("every stream ends where it ended when its catalog was written");
    } else {
        println!(
            "{} had not reached the tier: they are missing at the end of {}",
            count(lost, "record"),
            count(short.len() as u64, "stream")
        );
    }
    let absent: u64 = streams.iter().map(|stream| stream.absent).sum();
    if absent > 0 {
        let of = streams.iter().filter(|stream| stream.absent > 0).count();
        println!(
            "{} has nothing there, of up to {}: they had expired, or had not reached the tier",
            count(of as u64, "stream"),
            count(absent, "record")
        );
    }
    let damaged: Vec<_> = streams.iter().filter(|stream| stream.lost > 0).collect();
    if !damaged.is_empty() {
        let lost: u64 = damaged.iter().map(|stream| stream.lost).sum();
        println!(
            "{} of {} are LOST with objects that are missing or damaged: reading them fails",
            count(lost, "record"),
            count(damaged.len() as u64, "stream")
        );
    }
    for stream in damaged.iter().filter(|_| args.streams) {
        println!("  {} lacks {} before {}", stream.name, count(stream.lost, "record"), stream.tail.seq_num);
    }
    for stream in short.iter().filter(|_| args.streams) {
        println!("  {} ends at {} and had come to {}", stream.name, stream.tail.seq_num, stream.was);
    }
    if args.skip_seq_nums > 0 {
        println!(
            "each stream goes on {} behind the last that it is known to have had",
            count(args.skip_seq_nums.into(), "number")
        );
    }
    let shards_count = runtime.block_on(class_shards_count(&bucket)).unwrap_or(0);
    if shards_count > 0 {
        println!(
            "streams of the classes Standard and Express go on from their journals, and have lost nothing. If the buckets of Express are lost as well, see `millrace tier rebuild`"
        );
    }
    let zones = if express.is_empty() { String::new() } else { format!(" --tier-express {}", args.from_express) };
    let shards = if shards_count > 1 { format!(" --class-shards {shards_count}") } else { String::new() };
    println!("start it with `millrace serve --data {} --tier {}{zones}{shards}`", args.data.display(), args.from);
    if args.no_verify {
        return ExitCode::SUCCESS;
    }
    match runtime.block_on(verify(&bucket, &express, chunks)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => refuse(EXIT_DAMAGED, &format!("{why}. The directory can be started all the same")),
    }
}

/// It comes last: who has lost a cluster need not wait for it.
async fn verify(bucket: &Arc<Bucket>, express: &[Bucket], mut chunks: Vec<(GroupId, ChunkId)>) -> Result<(), String> {
    println!("all records are read now, to see whether they are whole; that may be cut short");
    for group in classes(bucket).await? {
        chunks.extend(bucket.objects(group).await.map_err(told)?.into_iter().map(|(id, _)| (group, id)));
    }
    if prove_journals(bucket).await?.1 > 0 {
        return Err("a journal of a storage class is damaged: if a server says that it cannot do without that, see `millrace tier rebuild`".to_owned());
    }
    for zone in express {
        // What is damaged is told, and one that is away is no reason to stop: other zones have the same.
        let _ = prove_journals(zone).await;
    }
    let read = |(group, id)| {
        let bucket = Arc::clone(bucket);
        async move { prove(&bucket, group, id).await }
    };
    match for_each(chunks, WHOLE, read).await? {
        (_, 0) => println!("they are"),
        (_, lost) => return Err(format!("reading some records of {} will fail", count(lost as u64, "chunk"))),
    }
    Ok(())
}

fn refuse_start(why: &StartError) -> ExitCode {
    let is_asked_for = matches!(why, StartError::Directory { .. } | StartError::Settings(_));
    refuse(if is_asked_for { EXIT_SETTINGS } else { EXIT_SYSTEM }, &why.to_string())
}

/// Puts what only buckets of the class Express have into the tier, where it is looked for. Two of three have all that was acknowledged.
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
            "too few buckets of the class Express answer, and some records may be in the others only: {silent}"
        ))
    }
}
