//! Finds the named consumers that need an operator's attention, for the console's overview.
//!
//! One survey covers all basins with one listing in each group. The limit on consumers bounds its work and its size,
//! whatever the number of basins. A survey does not depend on the client, so that clients can share it.

use std::sync::Arc;

use api::admin::{UnhealthyConsumer, UnhealthyConsumers};
use model::Operation;
use model::consumer::ConsumerLag;
use registry::{Consumer, ConsumerState};

use crate::auth::Access;
use crate::auth::reach::Reach;
use crate::service::{Caller, Services};

/// The active consumers of all basins, with their lag.
pub struct ConsumerSurvey(Vec<(Arc<Consumer>, ConsumerLag)>);

impl Services {
    /// Queries the lag of every consumer.
    pub async fn survey_consumers(&self) -> ConsumerSurvey {
        let mut consumers: Vec<_> = self.router.registry_view().all_consumers().cloned().collect();
        consumers.retain(|consumer| consumer.state == ConsumerState::Active);
        let keys: Vec<_> = consumers.iter().map(|consumer| consumer.key()).collect();
        let lags = Caller { services: self, access: &Access::INTERNAL }.consumer_lags(&keys).await;
        ConsumerSurvey(consumers.into_iter().zip(keys.iter().map(|key| lags[key])).collect())
    }
}

impl Caller<'_> {
    /// Returns the unhealthy consumers of the streams whose metrics the client may see.
    #[must_use]
    pub fn unhealthy_consumers(&self, survey: &ConsumerSurvey) -> UnhealthyConsumers {
        let mut consumers = Vec::new();
        let mut partial = false;
        let reach = Reach::of(self.access, &[Operation::AccountMetrics]);
        for (consumer, lag) in &survey.0 {
            let basin = self.services.router.basins().get_by_id(consumer.basin);
            let Some(basin) = basin.filter(|basin| basin.deleted_at_ms.is_none()) else { continue };
            let Some((name, _)) = self.relative_names(consumer) else { continue };
            if !reach.covers(&basin.name, consumer.prefix.as_str()) {
                continue;
            }
            partial |= lag.is_partial;
            if lag.failing_streams > 0 || (lag.streams_behind > 0 && lag.members_count == 0) {
                consumers.push(UnhealthyConsumer {
                    basin: basin.name.to_string(),
                    name: name.to_owned(),
                    failing_streams: lag.failing_streams,
                    member_count: lag.members_count,
                    records_behind: lag.records_behind,
                    oldest_age_secs: lag.oldest_age_s,
                });
            }
        }
        consumers.sort_by_cached_key(|it| (it.failing_streams == 0, it.basin.clone(), it.name.clone()));
        UnhealthyConsumers { consumers, partial }
    }
}
