//! The manifest of a backup. It is written last, and a backup without it is incomplete.

use anyhow::{Context as _, ensure};
use engine::shard::backup::{Backup, BackupGroup};
use model::GroupId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use telemetry::version;

/// The contents of `manifest.json` (docs/reference/formats.md).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    format: u32,
    /// The version of the command that took the backup.
    version: String,
    /// The URL of the server.
    pub(crate) source: String,
    /// The recovery point, in RFC 3339 format.
    pub(crate) started_at: String,
    finished_at: String,
    /// The total size of the other objects.
    pub(crate) bytes: u64,
    pub(crate) segment_bytes: u64,
    /// The metadata group and the data groups, in order.
    groups: Vec<GroupEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct GroupEntry {
    catalogs: u32,
    chunks: u32,
    streams: u64,
}

impl Manifest {
    pub(super) fn new(backup: &Backup, source: String, started_at: String, finished_at: String, bytes: u64) -> Self {
        let entry = |group: &BackupGroup| GroupEntry {
            catalogs: group.catalogs_count,
            chunks: group.chunks_count,
            streams: group.streams_count,
        };
        let (version, groups) = (version::VERSION.to_owned(), backup.groups.iter().map(entry).collect());
        let segment_bytes = backup.segment_bytes;
        Self { format: FORMAT, version, source, started_at, finished_at, bytes, segment_bytes, groups }
    }

    pub(super) fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        let value: Value = serde_json::from_slice(bytes).context("it is corrupt")?;
        let is_newer = value["format"].as_u64().is_some_and(|format| format > FORMAT.into());
        ensure!(!is_newer, "it has a newer format; use Millrace {}", value["version"].as_str().unwrap_or("(unknown)"));
        let manifest: Self = serde_json::from_value(value).context("it is corrupt")?;
        ensure!(manifest.groups.len() >= 2, "it is corrupt: it lists no data group");
        Ok(manifest)
    }

    pub(crate) fn groups(&self) -> Vec<BackupGroup> {
        let group = |(id, entry): (u32, &GroupEntry)| BackupGroup {
            id: GroupId(id),
            catalogs_count: entry.catalogs,
            chunks_count: entry.chunks,
            streams_count: entry.streams,
        };
        (0..).zip(&self.groups).map(group).collect()
    }

    pub(crate) fn data_groups_count(&self) -> u32 {
        u32::try_from(self.groups.len() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the start and the end of the backup, as an ISO 8601 interval.
    pub(crate) fn interval(&self) -> String {
        format!("{}/{}", self.started_at, self.finished_at)
    }

    pub(crate) fn streams_count(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.saturating_add(group.streams))
    }

    /// Returns the description of the backup that `--json` prints.
    pub(crate) fn summary(&self, name: &str) -> Value {
        json!({
            "name": name, "is_complete": true, "source": self.source, "started_at": self.started_at,
            "finished_at": self.finished_at, "streams_count": self.streams_count(), "bytes": self.bytes,
        })
    }

    /// Returns the same keys as [`Self::summary`], for a backup without a manifest.
    pub(super) fn incomplete_summary(name: &str) -> Value {
        json!({
            "name": name, "is_complete": false, "source": null, "started_at": null, "finished_at": null,
            "streams_count": null, "bytes": null,
        })
    }
}

const FORMAT: u32 = 1;
