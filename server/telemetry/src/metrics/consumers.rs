//! The lag metrics of named consumers. The reconciler publishes samples, and a scrape writes the latest one.
//!
//! The limit on consumers bounds the number of series.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use model::BasinName;
use model::consumer::{ConsumerLag, ConsumerName};

use super::catalog;
use super::page::MetricsPage;

/// The latest sample of a worker. It is empty except on the first worker of the metadata group's leader.
#[derive(Debug, Default)]
pub struct LatestConsumers(Mutex<Arc<Vec<ConsumerSample>>>);

/// One named consumer.
#[derive(Debug)]
pub struct ConsumerSample {
    /// The consumer's basin.
    pub basin: BasinName,
    /// The consumer's full name.
    pub name: ConsumerName,
    /// Its lag in all groups.
    pub lag: ConsumerLag,
}

impl LatestConsumers {
    /// Replaces the sample.
    pub fn publish(&self, sample: Vec<ConsumerSample>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(sample);
    }

    pub(super) fn get(&self) -> Arc<Vec<ConsumerSample>> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Writes the samples of all workers.
pub(super) fn collect(page: &mut MetricsPage<'_>, samples: &[Arc<Vec<ConsumerSample>>]) -> fmt::Result {
    let consumers = samples.iter().flat_map(|sample| sample.iter());
    let series = |value: fn(&ConsumerLag) -> u64| {
        consumers.clone().map(move |it| ([it.basin.as_str(), it.name.as_str()], value(&it.lag)))
    };
    page.family(&catalog::CONSUMER_STREAMS_BEHIND, series(|lag| lag.streams_behind))?;
    page.family(&catalog::CONSUMER_FAILING_STREAMS, series(|lag| lag.failing_streams))?;
    page.family(&catalog::CONSUMER_RECORDS_BEHIND, series(|lag| lag.records_behind))?;
    page.family(&catalog::CONSUMER_OLDEST_AGE_SECONDS, series(|lag| u64::from(lag.oldest_age_s)))?;
    page.family(&catalog::CONSUMER_MEMBERS, series(|lag| u64::from(lag.members_count)))?;
    page.family(&catalog::CONSUMER_LAG_PARTIAL, series(|lag| u64::from(lag.is_partial)))?;
    // A partial sum would look like a reset of the counter.
    let complete = consumers.clone().filter(|consumer| !consumer.lag.is_partial);
    let trimmed = complete.clone().map(|it| ([it.basin.as_str(), it.name.as_str()], it.lag.trimmed_records));
    page.family(&catalog::CONSUMER_TRIMMED_RECORDS_TOTAL, trimmed)?;
    let deleted = complete.map(|it| ([it.basin.as_str(), it.name.as_str()], it.lag.deleted_records));
    page.family(&catalog::CONSUMER_DELETED_RECORDS_TOTAL, deleted)
}
