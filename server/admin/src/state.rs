//! The state behind the admin API, which all workers of a node share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::admin::{History, Setting};
use bytes::Bytes;
use model::{BasinName, NodeLevel};
use node::service::consumers::health::ConsumerSurvey;
use node::settings::Settings;
use telemetry::metrics::history::MetricHistory;
use telemetry::task;
use tokio::sync::{Mutex, Semaphore};

use super::schemas::SchemaRegistry;

/// The facts about this node that only the admin API needs, and the limits on its work.
pub struct AdminState {
    /// The address of the client listener.
    pub(crate) address: SocketAddr,
    /// The settings at start-up, without secrets.
    pub(crate) settings: Vec<Setting>,
    /// The settings that the handlers of Kafka requests use, also on a node without a Kafka listener.
    pub(crate) kafka_settings: Settings,
    /// The default basin of Kafka clients, if this node has a Kafka listener.
    pub(crate) kafka_basin: Option<BasinName>,
    /// The client of the schema registry, if one is configured.
    pub(crate) schema_registry: Option<SchemaRegistry>,
    /// This node's samples.
    pub history: Arc<MetricHistory>,
    /// The encoded cluster status.
    pub(crate) cluster_status: SharedResult<Bytes>,
    /// This node's feature levels before that status was built.
    status_level: Mutex<NodeLevel>,
    /// The merged history of all nodes.
    pub(crate) cluster_history: SharedResult<Arc<History>>,
    /// The lag of all named consumers.
    pub(crate) consumer_survey: SharedResult<Arc<ConsumerSurvey>>,
    /// Limits the concurrent listings and descriptions of Kafka resources. Further requests wait.
    pub(crate) kafka_permits: Semaphore,
}

impl AdminState {
    /// Creates the state of a node.
    ///
    /// # Errors
    ///
    /// If the client of the schema registry cannot be created.
    pub fn new(
        address: SocketAddr,
        settings: Vec<Setting>,
        kafka_settings: Settings,
        kafka_basin: Option<BasinName>,
        history: MetricHistory,
    ) -> std::io::Result<Self> {
        let schema_registry = kafka_settings.schema_registry_url.0.clone().map(SchemaRegistry::new).transpose()?;
        Ok(Self {
            address,
            settings,
            kafka_settings,
            kafka_basin,
            schema_registry,
            history: Arc::new(history),
            cluster_status: SharedResult::new(Duration::from_secs(1)),
            status_level: Mutex::default(),
            cluster_history: SharedResult::new(Duration::from_secs(2)),
            consumer_survey: SharedResult::new(Duration::from_secs(5)),
            kafka_permits: Semaphore::new(4),
        })
    }

    /// Discards a cluster status from before this node reached `level`, because it may still offer a rollback.
    pub(crate) async fn discard_status_below(&self, level: NodeLevel) {
        let mut status_level = self.status_level.lock().await;
        if *status_level != level {
            self.cluster_status.invalidate().await;
            *status_level = level;
        }
    }
}

/// The result of a query to other nodes. At most one query runs at a time, and its result is reused for a while, so
/// the number of callers does not affect the load on the other nodes.
pub(crate) struct SharedResult<T> {
    age_max: Duration,
    /// The latest result with its completion time. Locked while a query runs.
    latest: Arc<Mutex<Option<(Instant, T)>>>,
}

impl<T: Clone + 'static> SharedResult<T> {
    fn new(age_max: Duration) -> Self {
        Self { age_max, latest: Arc::default() }
    }

    /// Returns the latest result, however old it is.
    pub(crate) async fn latest(&self) -> Option<T> {
        self.latest.lock().await.as_ref().map(|(_, result)| result.clone())
    }

    /// Discards the latest result, and that of a query in progress.
    async fn invalidate(&self) {
        *self.latest.lock().await = None;
    }

    /// Returns the latest result if it is recent, and otherwise the result of `query`.
    pub(crate) async fn get(&self, query: impl Future<Output = T> + 'static) -> T {
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        if let Some((completed_at, result)) = &*latest
            && completed_at.elapsed() < self.age_max
        {
            return result.clone();
        }
        // The query has its own task, so that callers who disconnect cannot make it start again and again.
        let task = task::spawn("cluster query", async move {
            let result = query.await;
            *latest = Some((Instant::now(), result.clone()));
            result
        });
        task.await.expect("the query does not panic")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_query_even_if_its_first_caller_leaves() {
        let shared = SharedResult::new(Duration::from_secs(3600));
        let started_count = Rc::new(Cell::new(0));
        let query = || {
            let started_count = Rc::clone(&started_count);
            async move {
                started_count.set(started_count.get() + 1);
                sleep(Duration::from_secs(2)).await;
                started_count.get()
            }
        };
        let calls = async {
            assert!(timeout(Duration::from_secs(1), shared.get(query())).await.is_err());
            assert_eq!((shared.get(query()).await, shared.get(query()).await), (1, 1));
        };
        tokio::task::LocalSet::new().run_until(calls).await;
    }
}
