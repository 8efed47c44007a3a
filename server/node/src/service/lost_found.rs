//! The tasks that fill the lost-and-found basin, and that report its streams
//! (docs/contributors/design/recovery.md#streams-without-a-claim).

use std::time::Duration;

use engine::storage_class::ClaimSweep;
use engine::tasks::rewinds::current_rewinds;
use futures_util::future::join_all;
use model::{Feature, GroupId, NamePrefix, Unavailable, lost_found};

use super::Services;
use super::listing::{ListingSource, PageRange};
use crate::auth::Access;
use crate::health::Health;
use crate::shard_client::class::report_set_aside;

impl Services {
    /// Sweeps the class shards whenever this node has begun to lead group 0, and after each rewind. Never returns.
    pub async fn sweep_classes(&self) {
        let mut swept = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(occasion) = self.sweep_occasion().filter(|occasion| swept.as_ref() != Some(occasion)) else {
                continue;
            };
            let classes = self.shard_client.authorized(&Access::INTERNAL).known_classes();
            let sweeps = classes.into_iter().map(|class| self.sweep_class(class, &occasion));
            swept = join_all(sweeps).await.into_iter().all(|is_complete| is_complete).then_some(occasion);
        }
    }

    /// Names the streams of the lost-and-found basin in the status, while a class shard of this node has some. Never
    /// returns.
    pub async fn report_lost_found(&self, health: &Health) {
        let mut polls_count: u32 = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !health.classes().iter().any(|(_, stats)| stats.has_set_aside_streams) {
                health.set_lost_found_condition(None);
                polls_count = 0;
                continue;
            }
            if polls_count == 0 {
                health.set_lost_found_condition(Some(self.describe_lost_found().await));
            }
            polls_count = (polls_count + 1) % POLLS_PER_LISTING;
        }
    }

    /// Returns true if the feature level allows streams to be set aside.
    pub(super) fn has_lost_found(&self) -> bool {
        self.router.cluster_directory().feature_level().enables(Feature::LostAndFound)
    }

    /// Returns this node's term as the leader of group 0, and the rewinds that have happened.
    fn sweep_occasion(&self) -> Option<(u64, Vec<u64>)> {
        let term = self.router.leaders().term_if_local(GroupId::METADATA).filter(|_| self.has_lost_found())?;
        Some((term, current_rewinds(term, &self.router.cached_map())?))
    }

    /// Makes one pass over a class shard. Returns false if another occasion has ended it.
    async fn sweep_class(&self, class: GroupId, occasion: &(u64, Vec<u64>)) -> bool {
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let mut sweep = ClaimSweep::new(class, self.router.routes().clone());
        while let Some(op) = sweep.next_op() {
            let result = tokio::time::timeout(REQUEST_TIME_MAX, client.request_leader(op)).await;
            match result.unwrap_or(Err(Unavailable::LeaderUnreachable.into())) {
                Ok(reply) => sweep.on_reply(reply).iter().for_each(report_set_aside),
                Err(failure) => {
                    tracing::debug!(error = %failure, "cannot look for streams without a claim; will retry");
                    tokio::time::sleep(POLL_INTERVAL).await;
                    if self.sweep_occasion().as_ref() != Some(occasion) {
                        return false;
                    }
                }
            }
        }
        true
    }

    async fn describe_lost_found(&self) -> String {
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let all = NamePrefix::empty();
        let range = PageRange { prefix: &all, start_after: &all, limit: NAMES_MAX };
        let listing = self.list_rows(client, ListingSource::Classes, lost_found::BASIN_ID, range);
        let page = tokio::time::timeout(REQUEST_TIME_MAX, listing).await.ok().and_then(Result::ok).unwrap_or_default();
        let names: String = page.rows.iter().map(|row| format!(" {:?}", row.name)).collect();
        format!(
            "streams have lost their names in a restore or a recovery, and are in the basin {}:{names}{}. Copy the \
             records that you need, and delete these streams",
            self.router.lost_found_name(),
            if page.has_more { " and others" } else { "" }
        )
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// In a cluster, each listing costs a request to the bucket.
const POLLS_PER_LISTING: u32 = 30;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);
/// The number of streams that the status names.
const NAMES_MAX: usize = 3;
