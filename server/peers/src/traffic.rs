//! Metrics of the traffic that this node sends to each peer. Each worker has its own counters.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::NodeId;
use telemetry::metrics::page::MetricsPage;
use telemetry::metrics::{Counter, catalog};

/// The traffic counters, by peer and worker.
#[derive(Debug, Default)]
pub struct Traffic(Mutex<BTreeMap<NodeId, ByWorker>>);

type ByWorker = BTreeMap<u16, Arc<SentCounters>>;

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
    /// Returns a worker's counters for a peer.
    pub(crate) fn counters(&self, node: NodeId, worker: u16) -> Arc<SentCounters> {
        Arc::clone(self.lock().entry(node).or_default().entry(worker).or_default())
    }

    /// Forgets the counters of all peers but those that `keep` accepts, and those with a connection.
    pub(crate) fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.lock().retain(|node, workers| keep(*node) || workers.values().any(|sent| Arc::strong_count(sent) > 1));
    }

    /// Writes the totals of all workers.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let peers = self.lock();
        let totals = |get: fn(&SentCounters) -> &Counter| {
            peers.iter().map(move |(node, workers)| ([node], workers.values().map(|sent| get(sent).get()).sum::<u64>()))
        };
        page.family(&catalog::PEER_SENT_MESSAGES_TOTAL, totals(|sent| &sent.count))?;
        page.family(&catalog::PEER_SENT_BYTES_TOTAL, totals(|sent| &sent.bytes))?;
        page.family(&catalog::PEER_UNCOMPRESSED_BYTES_TOTAL, totals(|sent| &sent.uncompressed_bytes))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, ByWorker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use telemetry::metrics::page::Exporter;

    use super::*;

    #[test]
    fn page_sums_the_traffic_of_all_workers_to_the_current_peers() {
        let traffic = Traffic::default();
        traffic.counters(NodeId(10), 0).bytes.add(3);
        traffic.counters(NodeId(10), 1).bytes.add(4);
        traffic.counters(NodeId(11), 1).uncompressed_bytes.add(5);
        traffic.counters(NodeId(12), 0).bytes.add(6);
        traffic.retain(|node| node != NodeId(12));
        let page = Exporter::new(move |page| traffic.collect(page)).render();
        for line in [
            "# TYPE millrace_peer_sent_bytes counter",
            "millrace_peer_sent_bytes_total{node=\"000000000000000a\"} 7",
            "millrace_peer_uncompressed_bytes_total{node=\"000000000000000b\"} 5",
        ] {
            assert!(page.lines().any(|found| found == line), "{page}");
        }
        assert!(!page.contains("000000000000000c"), "{page}");
    }
}
