//! Metrics of the traffic that this node sends to each peer. Each worker has its own counters.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use replication::ReplicaId;
use telemetry::metrics::page::MetricsPage;
use telemetry::metrics::{Counter, catalog};

use super::membership::NodeId;

/// One worker's traffic counters, by peer.
#[derive(Debug, Default)]
pub struct Traffic(BTreeMap<ReplicaId, Arc<SentCounters>>);

/// Counters of the messages sent to one peer.
#[derive(Debug, Default)]
pub(crate) struct SentCounters {
    /// Number of messages.
    pub(crate) count: Counter,
    /// Bytes after compression and delta encoding.
    pub(crate) bytes: Counter,
    /// Bytes before compression and delta encoding.
    pub(crate) uncompressed_bytes: Counter,
}

impl Traffic {
    /// Creates zeroed counters for these peers.
    #[must_use]
    pub fn new(nodes: impl Iterator<Item = ReplicaId>) -> Self {
        Self(nodes.map(|node| (node, Arc::default())).collect())
    }

    /// Returns the counters for a peer.
    #[must_use]
    pub(crate) fn counters(&self, node: ReplicaId) -> Arc<SentCounters> {
        self.0.get(&node).cloned().unwrap_or_default()
    }
}

/// Writes the totals of all workers. Writes nothing on a standalone node.
pub fn collect(page: &mut MetricsPage<'_>, workers: &[Arc<Traffic>]) -> fmt::Result {
    let Some(first) = workers.first() else { return Ok(()) };
    let totals = |get: fn(&SentCounters) -> &Counter| {
        first.0.keys().map(move |node| {
            let counters = workers.iter().filter_map(|worker| worker.0.get(node));
            ([NodeId(node.0)], counters.map(|sent| get(sent).get()).sum::<u64>())
        })
    };
    page.family(&catalog::PEER_SENT_MESSAGES_TOTAL, totals(|sent| &sent.count))?;
    page.family(&catalog::PEER_SENT_BYTES_TOTAL, totals(|sent| &sent.bytes))?;
    page.family(&catalog::PEER_UNCOMPRESSED_BYTES_TOTAL, totals(|sent| &sent.uncompressed_bytes))
}

#[cfg(test)]
mod tests {
    use telemetry::metrics::page::Exporter;

    use super::*;

    #[test]
    fn page_sums_the_traffic_of_all_workers() {
        let workers = [(); 2].map(|()| Arc::new(Traffic::new([ReplicaId(10), ReplicaId(11)].into_iter())));
        workers[0].counters(ReplicaId(10)).bytes.add(3);
        workers[1].counters(ReplicaId(10)).bytes.add(4);
        workers[1].counters(ReplicaId(11)).uncompressed_bytes.add(5);
        let page = Exporter::new(move |page| collect(page, &workers)).render();
        for line in [
            "# TYPE millrace_peer_sent_bytes counter",
            "millrace_peer_sent_bytes_total{node=\"000000000000000a\"} 7",
            "millrace_peer_uncompressed_bytes_total{node=\"000000000000000b\"} 5",
        ] {
            assert!(page.lines().any(|found| found == line), "{page}");
        }
        assert_eq!(Exporter::new(|page| collect(page, &[])).render(), "# EOF\n", "a standalone node");
    }
}
