//! The rules for the index rows of a removed replica, whose successor on the same shard has the same stream IDs:
//!
//! - the table of the segment in which a replica was created has no row of its group from before that moment;
//! - a merge keeps no such row, from any segment.

use engine::event::{MergeJob, TableJob};
use engine::log::{Geometry, SegmentNo};
use replication::control::ShardReplicas;
use table::Row;

use crate::cluster::node::ShardFiles;
use crate::cluster::{Cluster, SEGMENT_BYTES};
use crate::violation::{ScenarioViolation, violation};

impl ShardFiles {
    /// Records the end of the log for each group that has appeared since the shard's previous status.
    pub(in crate::cluster) fn observe_creations(&mut self, before: &ShardReplicas, status: &ShardReplicas) {
        let has = |status: &ShardReplicas, group| status.replicas.iter().any(|it| it.state.group == group);
        self.created_at.retain(|group, _| has(status, *group));
        let new = status.replicas.iter().map(|it| it.state.group).filter(|group| !has(before, *group));
        self.created_at.extend(new.map(|group| (group, self.durable_log.end())));
    }
}

impl Cluster {
    /// Verifies the rows that a job is about to write to a table.
    pub(in crate::cluster) fn check_table_job(
        &self,
        node: usize,
        shard: usize,
        job: &TableJob,
    ) -> Result<(), ScenarioViolation> {
        let ShardFiles { disk, created_at, .. } = &self.nodes[node].directory.shards[shard];
        let geometry = Geometry { segment_bytes: SEGMENT_BYTES };
        let segment = |row: &Row| SegmentNo(row.location.file.0);
        let is_earlier = |row: &Row| {
            let lsn = geometry.start(segment(row)).plus(row.location.offset);
            !row.is_coalesced() && created_at.get(&row.key.group).is_some_and(|created_at| lsn < *created_at)
        };
        let inherited = if let TableJob::AddRows(rows) = job {
            let is_in_first_segment = |row: &Row| segment(row) == geometry.segment(created_at[&row.key.group]);
            rows.iter().copied().filter(is_earlier).find(is_in_first_segment)
        } else if let TableJob::Merge(job) = job {
            // A coalesced row no longer shows where its frames were written.
            disk.merged_rows(&MergeJob { tiered: None, ..job.clone() }).into_iter().find(is_earlier)
        } else {
            None
        };
        inherited.map_or(Ok(()), |row| Err(violation!("node {node} indexes a row of a removed replica: {row:?}")))
    }
}
