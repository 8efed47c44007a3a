//! The output of `millrace inspect --json`. The lists of extents, replicas and streams are null unless requested.

use std::collections::BTreeMap;

use engine::driver::Inspection;
use engine::shard::{ExtentReport, MemberReport, RecoverySummary, SegmentReport, ShardReport, StreamReport};
use serde_json::{Value, json};

use super::InspectArgs;

/// Describes a data directory. `basins` maps the ID of each basin to its name.
pub(super) fn directory(
    inspection: &Inspection,
    basins: &BTreeMap<u64, &str>,
    args: &InspectArgs,
    is_recoverable: bool,
) -> Value {
    let superblock = &inspection.superblock;
    json!({
        "directory_id": format!("{:032x}", superblock.directory_id),
        "groups_count": superblock.placement.groups_count,
        "segment_bytes": superblock.segment_bytes,
        "is_recoverable": is_recoverable,
        "drive_errors": inspection.drive_errors.iter().map(ToString::to_string).collect::<Value>(),
        "shards": inspection.shards.iter().map(|report| shard(report, basins, args)).collect::<Value>(),
    })
}

fn shard(report: &ShardReport, basins: &BTreeMap<u64, &str>, args: &InspectArgs) -> Value {
    let keyed_rows: Value = report.keyed_rows.iter().map(|(kind, count)| (format!("{kind:?}"), *count)).collect();
    let recovery = |recovered: &RecoverySummary| {
        json!({
            "replayed_extents": recovered.extents_count,
            "replayed_bytes": recovered.replayed_bytes,
            "torn_extents": recovered.torn_count,
            "basins_count": report.basins.len(),
            "replicas_count": report.replicas.len(),
            "streams_count": report.streams.len(),
            "keyed_rows": keyed_rows,
        })
    };
    let stream = |stream: &StreamReport| {
        json!({
            "basin": basins.get(&stream.basin_id),
            "stream": stream.name,
            "first_seq_num": stream.trim_point,
            "tail": stream.tail,
            "is_deleting": stream.is_deleting,
        })
    };
    json!({
        "shard": report.shard.0,
        "checkpoint_bytes": report.checkpoint_bytes,
        "segments": report.segments.iter().map(|report| segment(report, args.extents)).collect::<Value>(),
        "recovery": report.recovery.as_ref().ok().map(recovery),
        "error": report.recovery.as_ref().err().map(ToString::to_string),
        "replicas": args.replicas.then(|| report.replicas.iter().map(replica).collect::<Value>()),
        "streams": args.streams.then(|| report.streams.iter().map(stream).collect::<Value>()),
    })
}

fn replica(MemberReport { group, state, is_partial, last_index, .. }: &MemberReport) -> Value {
    json!({
        "group": group.0,
        "is_partial": is_partial,
        "last_index": last_index,
        "voters": state.configuration.voters().collect::<Vec<_>>(),
    })
}

fn segment(report: &SegmentReport, with_extents: bool) -> Value {
    json!({
        "file": format!("{:016x}.seg", report.segment.0),
        "format": report.format,
        "bytes": report.extents.iter().map(|extent| extent.header.extent_bytes()).sum::<usize>(),
        "extents_count": report.extents.len(),
        "corrupt_or_torn_extents": report.extents.iter().filter(|extent| !extent.is_intact).count(),
        "extents": with_extents.then(|| report.extents.iter().map(extent).collect::<Value>()),
    })
}

fn extent(ExtentReport { header, offset, is_intact }: &ExtentReport) -> Value {
    json!({
        "offset": offset,
        "lsn": header.lsn.0,
        "bytes": header.extent_bytes(),
        "frames_count": header.frames_count,
        "epoch": header.epoch,
        "durable_lsn": header.durable_lsn.0,
        "is_intact": is_intact,
    })
}
