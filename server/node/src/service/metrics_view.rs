//! The series of `/metrics` that a client may see.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::grant::AccessTarget;
use model::{BasinName, Operation};
use registry::Consumer;

use super::Services;
use crate::auth::Access;
use crate::auth::reach::Reach;

/// A client's filter for one scrape.
pub struct MetricsView {
    access: Access,
    reach: Reach,
    /// The named consumers, by the name of their basin.
    consumers: BTreeMap<BasinName, Vec<Arc<Consumer>>>,
}

impl Services {
    /// Returns a function that builds the client's filter. It can be slow, so it may run on another thread.
    pub fn metrics_view(&self, access: Access) -> impl FnOnce() -> MetricsView + Send + use<> {
        let mut consumers = BTreeMap::<_, Vec<_>>::new();
        for consumer in self.router.registry_view().all_consumers() {
            if let Some(basin) = self.router.basins().get_by_id(consumer.basin) {
                consumers.entry(basin.name.clone()).or_default().push(Arc::clone(consumer));
            }
        }
        move || MetricsView { reach: Reach::of(&access, &[Operation::AccountMetrics]), access, consumers }
    }
}

impl MetricsView {
    /// Returns true if the client may see a series with these names and values of labels.
    #[must_use]
    pub fn shows(&self, labels: &[(&str, String)]) -> bool {
        let label = |name| labels.iter().find(|(label, _)| *label == name).map(|(_, value)| value.as_str());
        let Some(basin) = label("basin") else { return true };
        let Ok(basin) = BasinName::try_from(basin) else { return false };
        if !self.access.permits(Operation::AccountMetrics, AccessTarget::basin(&basin)) {
            return false;
        }
        self.reach.covers(&basin, "")
            || (label("stream").is_none_or(|stream| self.reach.covers(&basin, stream))
                && label("topic").is_none_or(|topic| self.reach.covers(&basin, &format!("{topic}/")))
                && label("consumer").is_none_or(|name| self.shows_consumer(&basin, name))
                && label("consumer_group").is_none_or(|id| self.shows_group(&basin, id)))
    }

    fn shows_consumer(&self, basin: &BasinName, name: &str) -> bool {
        let mut consumers = self.consumers.get(basin).into_iter().flatten();
        let consumer = consumers.find(|consumer| consumer.name.as_str() == name && !consumer.is_deleting());
        consumer.is_some_and(|consumer| self.reach.covers(basin, consumer.prefix.as_str()))
    }

    /// A Kafka consumer group has no fixed streams, so the client needs a permission on the group itself.
    fn shows_group(&self, basin: &BasinName, id: &str) -> bool {
        !self.access.operations_on(AccessTarget::group(basin, id)).is_empty()
    }
}
