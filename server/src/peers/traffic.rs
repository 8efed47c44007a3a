//! Metrics of the traffic that this node sends to each peer. Each worker has its own counters.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use replication::ReplicaId;

use super::membership::NodeId;
use crate::telemetry::metrics::Counter;

/// One worker's traffic counters, by peer.
#[derive(Debug, Default)]
pub(crate) struct Traffic(BTreeMap<ReplicaId, Arc<SentCounters>>);

/// Counters of the messages sent to one peer.
#[derive(Debug, Default)]
pub(crate) struct SentCounters {
    /// Number of messages.
    pub(super) count: Counter,
    /// Bytes after compression and delta encoding.
    pub(super) bytes: Counter,
    /// Bytes before compression and delta encoding.
    pub(super) uncompressed_bytes: Counter,
}

impl Traffic {
    /// Creates zeroed counters for these peers.
    #[must_use]
    pub(crate) fn new(nodes: impl Iterator<Item = ReplicaId>) -> Self {
        Self(nodes.map(|node| (node, Arc::default())).collect())
    }

    /// Returns the counters for a peer.
    #[must_use]
    pub(super) fn counters(&self, node: ReplicaId) -> Arc<SentCounters> {
        self.0.get(&node).cloned().unwrap_or_default()
    }
}

/// Appends the totals of all workers to a Prometheus page. Appends nothing on a standalone node.
pub(crate) fn render(page: &mut String, workers: &[Arc<Traffic>]) {
    let Some(first) = workers.first() else { return };
    for (name, help, get) in ROWS {
        let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} counter");
        for node in first.0.keys() {
            let sum: u64 = workers.iter().filter_map(|worker| worker.0.get(node)).map(|sent| get(sent).get()).sum();
            let _ = writeln!(page, "{name}{{node=\"{}\"}} {sum}", NodeId(node.0));
        }
    }
}

type Row = (&'static str, &'static str, fn(&SentCounters) -> &Counter);

const ROWS: [Row; 3] = [
    ("millrace_peer_sent_messages_total", "Messages sent to the peer.", |sent| &sent.count),
    (
        "millrace_peer_sent_bytes_total",
        "Size of the messages sent to the peer, after compression and delta encoding, in bytes.",
        |sent| &sent.bytes,
    ),
    (
        "millrace_peer_uncompressed_bytes_total",
        "Size of the messages sent to the peer, before compression and delta encoding, in bytes.",
        |sent| &sent.uncompressed_bytes,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_sums_the_traffic_of_all_workers() {
        let workers = [(); 2].map(|()| Arc::new(Traffic::new([ReplicaId(10), ReplicaId(11)].into_iter())));
        workers[0].counters(ReplicaId(10)).bytes.add(3);
        workers[1].counters(ReplicaId(10)).bytes.add(4);
        workers[1].counters(ReplicaId(11)).uncompressed_bytes.add(5);
        let mut page = String::new();
        render(&mut page, &workers);
        for line in [
            "# TYPE millrace_peer_sent_bytes_total counter",
            "millrace_peer_sent_bytes_total{node=\"000000000000000a\"} 7",
            "millrace_peer_uncompressed_bytes_total{node=\"000000000000000b\"} 5",
        ] {
            assert!(page.lines().any(|found| found == line), "{page}");
        }
        let mut standalone = String::new();
        render(&mut standalone, &[]);
        assert_eq!(standalone, "");
    }
}
