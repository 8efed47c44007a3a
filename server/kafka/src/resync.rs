//! Syncing topics again, after a restore or a recovery has separated them from their streams.

use std::sync::Arc;

use futures_util::future::join_all;
use model::Failure;
use node::service::Services;
use registry::{Topic, TopicChange};

/// The maximum number of requests to the registry in flight.
const REQUESTS_MAX: usize = 128;

/// Gives each stale topic a new revision, so that the reconciler visits all of its partitions again.
///
/// Returns false if the call must be repeated.
pub(crate) async fn resync_topics(services: &Services, is_stale: impl Fn(&Topic) -> bool) -> bool {
    let stale: Vec<_> = services.router.registry_view().all_topics().filter(|topic| is_stale(topic)).cloned().collect();
    for topics in stale.chunks(REQUESTS_MAX) {
        let resync = |topic: &Arc<Topic>| services.registry_request(topic.request(TopicChange::Resync, false));
        // A rejection means that the topic's basin is deleted.
        let results = join_all(topics.iter().map(resync)).await;
        if results.iter().any(|result| matches!(result, Err(Failure::Unavailable(_)))) {
            return false;
        }
    }
    true
}
