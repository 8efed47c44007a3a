//! The startup report, which shows the effective configuration and the result of recovery.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use model::NodeId;
use model::placement::Placement;

use super::io::probe::{DeviceProbe, DurabilityOp};
use crate::shard::RecoverySummary;

/// The driver that runs the shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriverKind {
    /// Shards run on worker threads.
    Inline,
    /// Each shard has its own glommio executor and io_uring.
    Glommio,
}

impl fmt::Display for DriverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inline => "inline (shards run on worker threads)",
            Self::Glommio => "glommio (one thread per shard, io_uring)",
        })
    }
}

/// The memory limits of a node in bytes, summed over its shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemoryBudget {
    /// The cache of recent extents.
    pub cache_bytes: u64,
    /// The in-memory log indexes.
    pub index_bytes: u64,
    /// Write buffers for batches that are not yet durable.
    pub pending_bytes: u64,
    /// Buffers for reads of the log.
    pub read_bytes: u64,
    /// The queues between workers and shards, the records of appends that other nodes have forwarded, and the
    /// replicated entries that wait for the disk.
    pub queue_bytes: u64,
}

impl MemoryBudget {
    /// Returns the sum of all parts.
    #[must_use]
    pub const fn total_bytes(&self) -> u64 {
        self.cache_bytes + self.index_bytes + self.pending_bytes + self.read_bytes + self.queue_bytes
    }
}

/// The effective configuration of a node, and the result of its recovery.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The driver in use.
    pub driver: DriverKind,
    /// One line that explains the choice of the driver or its I/O backend.
    pub driver_reason: String,
    /// The method by which extents in the data directory are made durable.
    pub durability: DurabilityOp,
    /// The result of the device probe in the data directory.
    pub device: DeviceProbe,
    /// One line that describes each drive.
    pub drives: Vec<String>,
    /// The data directory.
    pub dir: PathBuf,
    /// The ID of the data directory.
    pub directory_id: u128,
    /// The ID that the node has in a cluster, or would have as a single server that becomes one.
    pub directory_node_id: NodeId,
    /// The numbers of groups and shards.
    pub placement: Placement,
    /// Size of a segment file in bytes.
    pub segment_bytes: u64,
    /// Maximum number of segments in the logs of all running shards that can hold data groups.
    pub segments_max: u64,
    /// The result of recovery for each shard. It is empty for a shard whose drive is missing.
    pub recovered: Vec<RecoverySummary>,
    /// True if the operator has allowed recovery to discard acknowledged records.
    pub accepts_data_loss: bool,
    /// Duration of recovery, which runs for all shards in parallel.
    pub recovery_duration: Duration,
    /// The memory limits.
    pub memory: MemoryBudget,
}

impl fmt::Display for NodeReport {
    /// Formats the lines that the server prints at startup.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes >> 20;
        writeln!(f, "driver: {}; {}", self.driver, self.driver_reason)?;
        writeln!(f, "durability: {} ({})", self.durability, self.device)?;
        writeln!(
            f,
            "data directory: {} ({}, {}, up to {} of {} MiB)",
            self.dir.display(),
            pluralize(self.placement.shards_count.into(), "shard"),
            pluralize(self.placement.groups_count.into(), "Raft group"),
            pluralize(self.segments_max, "segment"),
            mib(self.segment_bytes),
        )?;
        self.drives.iter().try_for_each(|drive| writeln!(f, "{drive}"))?;
        for (shard, recovered) in self.recovered.iter().enumerate() {
            writeln!(
                f,
                "shard {shard}: recovered {}, replayed {} ({} KiB), discarded {}",
                pluralize(recovered.streams_count, "stream"),
                pluralize(recovered.extents_count, "extent"),
                recovered.replayed_bytes >> 10,
                pluralize(recovered.torn_count, "torn extent"),
            )?;
            if let Some(detail) = &recovered.checkpoint_corruption {
                writeln!(f, "warning: {detail}")?;
            }
            match &recovered.discarded_corruption {
                Some(lost) if self.accepts_data_loss => {
                    writeln!(f, "DATA LOST (allowed by --accept-data-loss): {lost}")?;
                }
                Some(lost) => writeln!(f, "warning: {lost}. This node copies the records from the other nodes")?,
                None => {}
            }
        }
        write!(
            f,
            "shard memory limit: {} MiB (cache {} MiB, index {} MiB, write buffers {} MiB, read buffers {} MiB, \
             queues {} MiB)",
            mib(self.memory.total_bytes()),
            mib(self.memory.cache_bytes),
            mib(self.memory.index_bytes),
            mib(self.memory.pending_bytes),
            mib(self.memory.read_bytes),
            mib(self.memory.queue_bytes),
        )
    }
}

/// Names records for a message, such as `record 7` or `records 7-9`.
#[must_use]
pub fn name_records(seq_nums: std::ops::RangeInclusive<u64>) -> String {
    let (first, last) = seq_nums.into_inner();
    if first == last { format!("record {first}") } else { format!("records {first}-{last}") }
}

/// Formats a count with a singular or plural noun, such as `1 shard` or `2 shards`.
#[must_use]
pub fn pluralize(n: u64, noun: &str) -> String {
    format!("{n} {noun}{}", if n == 1 { "" } else { "s" })
}
