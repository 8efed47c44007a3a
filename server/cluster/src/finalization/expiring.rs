//! The basins and topics whose records expire, which `millrace cluster finalize` lists. Those of earlier versions keep
//! their retention of seven days, which may be only the former default.

use model::{NamePrefix, RetentionPolicy};
use node::shard_client::router::Router;
use serde::{Deserialize, Serialize};

/// The basins and topics with a finite retention.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Expiring {
    /// The first ones, by basin. Each basin precedes its topics.
    pub listed: Vec<ExpiringResource>,
    /// The number of further ones.
    pub more_count: u64,
}

/// A basin whose new streams have a finite retention, or a topic that has one.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExpiringResource {
    /// The name of the basin.
    pub basin: String,
    /// The name of the topic, or `None` for the basin itself.
    pub topic: Option<String>,
    /// The retention in seconds.
    pub retention_secs: u64,
}

impl Expiring {
    /// Collects them from this node's copy of the metadata.
    pub(super) fn find(router: &Router) -> Self {
        let (basins, _) = router.basins().list(&NamePrefix::empty(), &NamePrefix::empty(), usize::MAX);
        let registry = router.registry_view();
        let mut topics: Vec<_> = registry.all_topics().filter(|topic| topic.is_visible()).collect();
        topics.sort_by_key(|topic| (topic.basin, &topic.name));
        let mut expiring = Self::default();
        for basin in basins.iter().filter(|basin| basin.deleted_at_ms.is_none()) {
            if let Some(retention_secs) = basin.config.new_stream_config().retention_age_secs {
                expiring.add(ExpiringResource { basin: basin.name.to_string(), topic: None, retention_secs });
            }
            let first = topics.partition_point(|topic| topic.basin < basin.id);
            // A topic that exposes a stream has the retention of that stream.
            let own = topics[first..].iter().take_while(|topic| topic.basin == basin.id);
            for topic in own.filter(|topic| topic.config.exposed_stream.is_none()) {
                if let RetentionPolicy::AgeSecs(retention_secs) = topic.config.retention() {
                    let topic = Some(topic.name.to_string());
                    expiring.add(ExpiringResource { basin: basin.name.to_string(), topic, retention_secs });
                }
            }
        }
        expiring
    }

    fn add(&mut self, resource: ExpiringResource) {
        if self.listed.len() < LISTED_MAX {
            self.listed.push(resource);
        } else {
            self.more_count += 1;
        }
    }
}

/// The maximum number of listed basins and topics. The others are only counted.
const LISTED_MAX: usize = 1000;
