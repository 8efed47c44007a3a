//! `millrace inspect`: prints the contents of a data directory and checks whether it can be recovered.

mod json;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use commands::output::{self, OutputArgs};
use commands::progress;
use engine::driver::{Inspection, StartError, inspect_directory, pluralize};
use engine::shard::{MemberReport, SegmentReport, ShardReport};
use peers::cluster_file::ClusterFile;

use crate::exit::{EXIT_CORRUPT, EXIT_IN_USE, EXIT_SETTINGS, exit_with_error};

/// Arguments of `millrace inspect`.
#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Data directory to inspect. It must not be in use by a server
    dir: PathBuf,
    /// Comma-separated directories of the node's drives [default: where the server last found them]
    #[arg(long, value_name = "DIRECTORIES", value_delimiter = ',')]
    drives: Vec<PathBuf>,
    /// List every extent (one write to the log)
    #[arg(long)]
    extents: bool,
    /// List every replica of a Raft group, with the index of its last entry and the voters of its Raft group
    #[arg(long)]
    replicas: bool,
    /// List every stream with its range of sequence numbers
    #[arg(long)]
    streams: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints the contents of a data directory. Fails if a server could not start on it.
pub fn inspect(args: &InspectArgs) -> ExitCode {
    let initial_members = match ClusterFile::load(&args.dir) {
        Ok(file) => file.map_or_else(Vec::new, |file| file.initial_cluster.ids().collect()),
        Err(error) => return exit_with_error(EXIT_CORRUPT, &error),
    };
    let progress = progress::spinner("reading the logs");
    let inspected = inspect_directory(&args.dir, &args.drives, &initial_members);
    drop(progress);
    let inspection = match inspected {
        Ok(inspection) => inspection,
        Err(error @ StartError::InUse { .. }) => {
            return exit_with_error(EXIT_IN_USE, &format!("{error}. Stop the server first"));
        }
        Err(error @ (StartError::UnsupportedVersion { .. } | StartError::Corrupt { .. })) => {
            return exit_with_error(EXIT_CORRUPT, &error);
        }
        Err(error) => return exit_with_error(EXIT_SETTINGS, &error),
    };
    let basins: BTreeMap<u64, &str> =
        inspection.shards.iter().flat_map(|s| &s.basins).map(|b| (b.id, b.name.as_str())).collect();
    inspection.drive_errors.iter().for_each(|error| output::warn(&error.to_string()));
    let is_recoverable = inspection.drive_errors.is_empty() && inspection.shards.iter().all(|it| it.recovery.is_ok());
    if !args.output.json {
        print_text(&inspection, &basins, args);
    } else if let Err(error) = output::print_json(&json::directory(&inspection, &basins, args, is_recoverable)) {
        return output::report(&error);
    }
    if is_recoverable { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_text(inspection: &Inspection, basins: &BTreeMap<u64, &str>, args: &InspectArgs) {
    print_summary(inspection);
    for shard in &inspection.shards {
        print_shard(shard, args);
        if args.replicas {
            shard.replicas.iter().for_each(print_replica);
        }
        if args.streams {
            print_streams(shard, basins);
        }
    }
}

fn print_summary(inspection: &Inspection) {
    let recorded = &inspection.superblock;
    println!(
        "data directory {:032x}: {}, {}, segments of {} MiB",
        recorded.directory_id,
        pluralize(recorded.placement.shards_count.into(), "shard"),
        pluralize(recorded.placement.groups_count.into(), "Raft group"),
        recorded.segment_bytes >> 20
    );
}

fn print_shard(report: &ShardReport, args: &InspectArgs) {
    println!("shard {}", report.shard.0);
    match report.checkpoint_bytes {
        Some(bytes) => println!("  checkpoint of {bytes} bytes"),
        None => println!("  no checkpoint yet: the whole log is replayed"),
    }
    for segment in &report.segments {
        print_segment(segment, args.extents);
    }
    match &report.recovery {
        Ok(recovered) => {
            println!(
                "  recovery would replay {} ({} KiB), truncate {}, and find {} and {}",
                pluralize(recovered.extents_count, "extent"),
                recovered.replayed_bytes >> 10,
                pluralize(recovered.torn_count, "torn extent"),
                pluralize(report.basins.len() as u64, "basin"),
                pluralize(report.streams.len() as u64, "stream")
            );
            println!("  {}", pluralize(report.replicas.len() as u64, "replica"));
            for (kind, count) in &report.keyed_rows {
                println!("  {} of kind {kind:?}", pluralize(*count as u64, "keyed row"));
            }
        }
        Err(error) => println!("  recovery would FAIL: {error}"),
    }
}

fn print_segment(report: &SegmentReport, list_extents: bool) {
    let corrupt_count = report.extents.iter().filter(|e| !e.is_intact).count();
    let bytes: usize = report.extents.iter().map(|e| e.header.extent_bytes()).sum();
    let state = match (report.format, corrupt_count) {
        (None, _) => "header is corrupt or belongs to another log".to_owned(),
        (Some(format), 0) => format!("format {format}, checksums valid"),
        (Some(format), corrupt_count) => {
            format!("format {format}, {} CORRUPT or torn", pluralize(corrupt_count as u64, "extent"))
        }
    };
    let extents = pluralize(report.extents.len() as u64, "extent");
    println!("  {:016x}.seg  {extents}, {} KiB, {state}", report.segment.0, bytes >> 10);
    if !list_extents {
        return;
    }
    for extent in &report.extents {
        let header = &extent.header;
        println!(
            "    extent at offset {}: lsn {}, {} bytes, {} frames, epoch {}, durable before {}, {}",
            extent.offset,
            header.lsn.0,
            header.extent_bytes(),
            header.frames_count,
            header.epoch,
            header.durable_lsn.0,
            if extent.is_intact { "valid" } else { "CORRUPT or torn" }
        );
    }
}

fn print_replica(MemberReport { group, state, is_partial, last_index, .. }: &MemberReport) {
    let voters: Vec<_> = state.configuration.voters().map(|node| node.to_string()).collect();
    let partial = if *is_partial { ", needs a snapshot" } else { "" };
    println!("  Raft group {}: last index {last_index}{partial}, voters {}", group.0, voters.join(" "));
}

fn print_streams(report: &ShardReport, basins: &BTreeMap<u64, &str>) {
    for stream in &report.streams {
        // The basin was deleted, or this node's replica of group 0 does not have it yet.
        let basin = basins.get(&stream.basin_id).copied().unwrap_or("(unknown basin)");
        let deleting = if stream.is_deleting { ", being deleted" } else { "" };
        println!("  stream {basin} {:?}: records {}..{}{deleting}", stream.name, stream.trim_point, stream.tail);
    }
}
