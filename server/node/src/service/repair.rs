//! The requests of `millrace cluster scrub` and `millrace cluster mark-lost`.

use std::ops::Range;

use engine::event::{MarkLost, Op};
use model::{BasinName, Failure, Feature, NodeId, Rejected, StreamName};

use super::Services;
use crate::auth::Access;

impl Services {
    /// Starts a pass of the scrubber on each shard of this node, including those of storage classes.
    ///
    /// # Errors
    /// Fails if the queue of a shard is full.
    pub async fn start_scrub(&self) -> Result<(), Failure> {
        for shard in self.router.online_shards() {
            self.shard_client.authorized(&Access::INTERNAL).request_shard(shard, Op::StartScrub).await?;
        }
        for (_, shard) in self.router.classes() {
            // The shard rejects this unless it is open on this node.
            let _ = self.shard_client.authorized(&Access::INTERNAL).request_shard(*shard, Op::StartScrub).await;
        }
        Ok(())
    }

    /// Gives up records without an intact copy. The caller must have checked that `access` is an administrator's.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] explains why the records may still have an intact copy. Also fails if the stream does not
    /// exist, or if its Raft group or the tier is unavailable.
    pub async fn mark_lost(
        &self,
        access: &Access,
        basin: &BasinName,
        stream: StreamName,
        seq_nums: Range<u64>,
        gone: Vec<NodeId>,
    ) -> Result<(), Failure> {
        self.require_feature(Feature::LostRecords).await?;
        self.refresh_metadata(Some(basin)).await?;
        let missing = || Rejected::Invalid(format!("basin `{basin}` does not exist"));
        let target = self.router.target(&*self.router.basin(basin).ok_or_else(missing)?, stream.clone());
        let first_seq_num = seq_nums.start;
        let last_seq_num = seq_nums.end.saturating_sub(1);
        let request = Op::MarkLost(Box::new(MarkLost { target, seq_nums, gone }));
        self.shard_client.authorized(access).request(request).await?;
        let basin = basin.as_str();
        let stream = stream.as_str();
        tracing::warn!(basin, stream, first_seq_num, last_seq_num, "marked records as lost");
        Ok(())
    }
}
