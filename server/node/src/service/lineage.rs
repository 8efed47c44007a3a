//! Queries the leaders of all Raft groups for their progress with the tier: for the recovery point that `millrace
//! restore` prints (docs/contributors/design/recovery.md#the-recovery-point), and for the result of `millrace cluster
//! recover`.

use std::time::Duration;

use engine::call::DescribeLineage;
use engine::event::LineageStatus;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use model::{Failure, GroupId, Unavailable};
use registry::TrimmedStreams;
use telemetry::clock::now_ms;
use telemetry::tier_health::TierHealth;

use super::Services;
use crate::auth::Access;

impl Services {
    /// Returns the trimmed streams of these groups, or `None` until all of them have completed their rewinds.
    pub async fn trimmed_by_rewinds(&self, groups: Vec<GroupId>) -> Option<TrimmedStreams> {
        let statuses = self.describe_lineages(groups).await.ok()?;
        let trimmed = statuses.iter().flat_map(|status| &status.trimmed);
        let names = trimmed.filter_map(|(basin, stream)| {
            self.router.basins().get_by_id(*basin).map(|basin| format!("{}/{stream}", basin.name))
        });
        let names = names.take(NAMES_MAX).collect();
        let count = statuses.iter().map(|status| status.trimmed_count).sum();
        statuses.iter().all(|status| !status.is_rewinding).then_some(TrimmedStreams { names, count })
    }

    /// Publishes the recovery point in `tier` at each `interval`, while this node leads group 0. Never returns.
    ///
    /// An idle deployment publishes nothing, because each value costs a request to the bucket.
    pub async fn publish_recovery_points(&self, tier: &TierHealth, interval: Duration) {
        // The sum of the applied indexes and the objects at the last recovery point, if the tier then had all changes.
        let mut saved = None;
        loop {
            tokio::time::sleep(interval).await;
            if self.router.leaders().term_if_local(GroupId::METADATA).is_none() {
                saved = None;
                continue;
            }
            let queried_ms = now_ms();
            let Ok(statuses) = self.describe_lineages(self.router.leaders().groups().collect()).await else { continue };
            let Some(point) = LineageStatus::recovery_point(&statuses, queried_ms) else { continue };
            let state = Some((statuses.iter().map(|status| status.applied_index).sum::<u64>(), point.groups.clone()));
            let has_all_changes = point.time_ms == queried_ms;
            if state != saved {
                tier.set_recovery_point(point);
            }
            saved = state.filter(|_| has_all_changes);
        }
    }

    async fn describe_lineages(&self, groups: Vec<GroupId>) -> Result<Vec<LineageStatus>, Failure> {
        let describe = async |group| {
            let reply = self.shard_client.authorized(&Access::INTERNAL).request_leader(DescribeLineage(group));
            tokio::time::timeout(REQUEST_TIME_MAX, reply).await.unwrap_or(Err(Unavailable::LeaderUnreachable.into()))
        };
        stream::iter(groups).map(describe).buffer_unordered(REQUESTS_MAX).try_collect().await
    }
}

/// The names must fit into a message on the peer port.
const NAMES_MAX: usize = 50;
const REQUESTS_MAX: usize = 32;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(2);
