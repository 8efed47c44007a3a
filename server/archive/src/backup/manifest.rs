//! The manifest of a backup. It is written last, and a backup without it is incomplete.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use api::json::parse_rfc3339;
use commands::output::escape;
use engine::driver::name_records;
use engine::shard::backup::{Backup, BackupChunk, BackupGroup, BackupHole};
use model::{FeatureLevel, GroupId, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use telemetry::version;

/// The contents of `manifest.json` (docs/contributors/formats.md).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    format: u32,
    /// The level whose formats the backup has. Version 0.7.0 omits and ignores it.
    #[serde(default)]
    pub(crate) feature_level: FeatureLevel,
    /// The version of the command that took the backup.
    version: String,
    /// The URL of the server.
    pub(crate) source: String,
    /// The ID of the deployment. Versions before 0.9.0 omit and ignore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deployment: Option<NodeId>,
    /// The recovery point, in RFC 3339 format.
    pub(crate) started_at: String,
    finished_at: String,
    /// The total size of the objects that a restore reads, including the chunks of earlier backups.
    pub(crate) bytes: u64,
    /// The total size of the objects that this backup has written.
    pub(super) copied_bytes: u64,
    pub(crate) segment_bytes: u64,
    /// The metadata group and the data groups, in order.
    groups: Vec<GroupEntry>,
    /// The records that the backup lacks, because they were unreadable. Such a backup is restored only by its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) holes: Vec<HoleEntry>,
}

/// Consecutive records that a backup lacks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HoleEntry {
    basin: String,
    stream: String,
    first_seq_num: u64,
    last_seq_num: u64,
}

impl fmt::Display for HoleEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { basin, stream, first_seq_num, last_seq_num } = self;
        let is_whole_stream = (*first_seq_num..last_seq_num.saturating_add(1)) == BackupHole::WHOLE_STREAM;
        let records = if is_whole_stream { "all".to_owned() } else { name_records(*first_seq_num..=*last_seq_num) };
        write!(f, "{records} of {}/{}", escape(basin), escape(stream))
    }
}

/// The error for a backup in format 1. Such a backup shares no chunks with others.
#[derive(Debug)]
pub(super) struct OutdatedBackup;

impl fmt::Display for OutdatedBackup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "version 0.4.0 took this backup, and this version cannot read it. Restore it with version 0.5.0, whose \
             data directories and backups this version reads",
        )
    }
}

impl std::error::Error for OutdatedBackup {}

/// The result of copying a server.
#[derive(Debug)]
pub(super) struct Copied {
    pub(super) backup: Backup,
    /// The ID of the deployment, unless the server is too old to have one.
    pub(super) deployment: Option<NodeId>,
    /// The total size of the objects that were written.
    pub(super) bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct GroupEntry {
    catalogs: u32,
    chunk_list: Vec<ChunkEntry>,
    streams: u64,
    records_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct ChunkEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<String>,
    number: u32,
    bytes: u64,
    frames_bytes: u32,
}

impl Manifest {
    pub(super) fn new(copied: &Copied, source: String, started_at: String, finished_at: String) -> Self {
        let Copied { ref backup, deployment, bytes: copied_bytes } = *copied;
        let chunk = |BackupChunk { backup, number, bytes, frames_bytes }: BackupChunk| ChunkEntry {
            backup,
            number,
            bytes,
            frames_bytes,
        };
        let entry = |group: &BackupGroup| GroupEntry {
            catalogs: group.catalogs_count,
            chunk_list: group.chunks.iter().cloned().map(chunk).collect(),
            streams: group.streams_count,
            records_bytes: group.records_bytes,
        };
        let version = version::VERSION.to_owned();
        let groups = backup.groups.iter().map(entry).collect();
        let bytes = backup.bytes;
        let segment_bytes = backup.segment_bytes;
        let feature_level = backup.feature_level;
        let hole = |BackupHole { basin, stream, seq_nums }| HoleEntry {
            basin,
            stream,
            first_seq_num: seq_nums.start,
            last_seq_num: seq_nums.end - 1,
        };
        let holes: Vec<_> = backup.holes.iter().cloned().map(hole).collect();
        let format = if feature_level > FeatureLevel::BASE || !holes.is_empty() { FORMAT } else { BASE_FORMAT };
        Self {
            format,
            feature_level,
            version,
            source,
            deployment,
            started_at,
            finished_at,
            bytes,
            copied_bytes,
            segment_bytes,
            groups,
            holes,
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        let value: Value = serde_json::from_slice(bytes).context("it is corrupt")?;
        FeatureLevel::LATEST.check_supports(FeatureLevel::deserialize(&value["feature_level"]).unwrap_or_default())?;
        let is_newer = value["format"].as_u64().is_some_and(|format| format > FORMAT.into());
        ensure!(!is_newer, "it has a newer format; use Millrace {}", value["version"].as_str().unwrap_or("(unknown)"));
        ensure!(value["format"] != 1, OutdatedBackup);
        let manifest: Self = serde_json::from_value(value).context("it is corrupt")?;
        ensure!(manifest.groups.len() >= 2, "it is corrupt: it lists no Raft group with streams");
        let is_valid = manifest.earlier_backups().iter().all(|name| is_backup_name(name));
        ensure!(is_valid, "it is corrupt: its list of chunks is invalid");
        Ok(manifest)
    }

    pub(crate) fn groups(&self) -> Vec<BackupGroup> {
        let listed = |it: &ChunkEntry| BackupChunk {
            backup: it.backup.clone(),
            number: it.number,
            bytes: it.bytes,
            frames_bytes: it.frames_bytes,
        };
        let group = |(id, entry): (u32, &GroupEntry)| BackupGroup {
            id: GroupId(id),
            catalogs_count: entry.catalogs,
            chunks: entry.chunk_list.iter().map(listed).collect(),
            streams_count: entry.streams,
            records_bytes: entry.records_bytes,
        };
        (0..).zip(&self.groups).map(group).collect()
    }

    /// Returns the names of the other backups whose folders have chunks of this one.
    pub(super) fn earlier_backups(&self) -> BTreeSet<String> {
        self.groups.iter().flat_map(|group| &group.chunk_list).filter_map(|chunk| chunk.backup.clone()).collect()
    }

    pub(crate) fn data_groups_count(&self) -> u32 {
        u32::try_from(self.groups.len() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the start and the end of the backup, as an ISO 8601 interval.
    pub(crate) fn interval(&self) -> String {
        format!("{}/{}", self.started_at, self.finished_at)
    }

    /// Returns the time since the recovery point, or `None` if that is invalid or in the future.
    pub(crate) fn age(&self) -> Option<Duration> {
        let (started_ms, _) = parse_rfc3339(&self.started_at)?;
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + Duration::from_millis(started_ms)).ok()
    }

    /// Lists the first holes, one in each line.
    pub(crate) fn describe_holes(&self) -> String {
        let mut lines: Vec<_> = self.holes.iter().take(NAMED_HOLES_MAX).map(|hole| format!("  {hole}")).collect();
        if self.holes.len() > lines.len() {
            lines.push(format!("  and {} more, which the manifest lists", self.holes.len() - lines.len()));
        }
        lines.join("\n")
    }

    pub(crate) fn streams_count(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.saturating_add(group.streams))
    }

    /// Returns the description of the backup that `--json` prints.
    pub(crate) fn summary(&self, name: &str) -> Value {
        json!({
            "name": name, "is_complete": self.holes.is_empty(), "source": self.source, "started_at": self.started_at,
            "finished_at": self.finished_at, "streams_count": self.streams_count(), "bytes": self.bytes,
            "copied_bytes": self.copied_bytes, "holes": self.holes, "deployment": self.deployment,
        })
    }

    /// Returns the same keys as [`Self::summary`], for a backup that cannot be restored.
    pub(super) fn incomplete_summary(name: &str) -> Value {
        json!({
            "name": name, "is_complete": false, "source": null, "started_at": null, "finished_at": null,
            "streams_count": null, "bytes": null, "copied_bytes": null, "holes": null, "deployment": null,
        })
    }
}

/// Returns true if `name` has the shape of the name of a backup.
pub(super) fn is_backup_name(name: &str) -> bool {
    let pattern = b"00000000T000000.000Z-00000000";
    let matches = |(byte, wanted): (u8, &u8)| if *wanted == b'0' { byte.is_ascii_hexdigit() } else { byte == *wanted };
    name.len() == pattern.len() && name.bytes().zip(pattern).all(matches)
}

const NAMED_HOLES_MAX: usize = 20;
/// The format of a backup above the base level, or with holes. Version 0.7.0 refuses it, which is its only purpose.
const FORMAT: u32 = 3;
const BASE_FORMAT: u32 = 2;
