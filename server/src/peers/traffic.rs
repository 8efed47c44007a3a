//! How much this node has sent to each of the others, for `/metrics`. Each front counts for itself.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use replication::ReplicaId;

use super::membership::NodeId;
use crate::metrics::Counter;

/// What one front has sent, by node.
#[derive(Debug, Default)]
pub(crate) struct Traffic(BTreeMap<ReplicaId, Arc<Sent>>);

/// Bytes of messages to one node.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// How many they were.
    pub(super) count: Counter,
    /// As they went.
    pub(super) bytes: Counter,
    /// As they were before they were made smaller.
    pub(super) plain_bytes: Counter,
}

impl Traffic {
    /// To these nodes, and nothing yet.
    #[must_use]
    pub(crate) fn to(nodes: impl Iterator<Item = ReplicaId>) -> Self {
        Self(nodes.map(|node| (node, Arc::default())).collect())
    }

    /// Where what goes to a node is counted.
    #[must_use]
    pub(super) fn of(&self, node: ReplicaId) -> Arc<Sent> {
        self.0.get(&node).cloned().unwrap_or_default()
    }
}

/// Adds what all fronts have sent to the page of `/metrics`. A node without others has nothing to say.
pub(crate) fn render(page: &mut String, fronts: &[Arc<Traffic>]) {
    let Some(first) = fronts.first() else { return };
    for (name, help, get) in ROWS {
        let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} counter");
        for node in first.0.keys() {
            let sum: u64 = fronts.iter().filter_map(|front| front.0.get(node)).map(|sent| get(sent).get()).sum();
            let _ = writeln!(page, "{name}{{node=\"{}\"}} {sum}", NodeId(node.0));
        }
    }
}

type Row = (&'static str, &'static str, fn(&Sent) -> &Counter);

const ROWS: [Row; 3] = [
    ("millrace_peer_sent_messages_total", "Messages to another node.", |sent| &sent.count),
    ("millrace_peer_sent_bytes_total", "Bytes of messages to another node, as they went.", |sent| &sent.bytes),
    (
        "millrace_peer_plain_bytes_total",
        "Bytes of the same messages before they were made terse, or compressed.",
        |sent| &sent.plain_bytes,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_adds_up_the_fronts() {
        let fronts = [(); 2].map(|()| Arc::new(Traffic::to([ReplicaId(10), ReplicaId(11)].into_iter())));
        fronts[0].of(ReplicaId(10)).bytes.add(3);
        fronts[1].of(ReplicaId(10)).bytes.add(4);
        fronts[1].of(ReplicaId(11)).plain_bytes.add(5);
        let mut page = String::new();
        render(&mut page, &fronts);
        for line in [
            "# TYPE millrace_peer_sent_bytes_total counter",
            "millrace_peer_sent_bytes_total{node=\"000000000000000a\"} 7",
            "millrace_peer_plain_bytes_total{node=\"000000000000000b\"} 5",
        ] {
            assert!(page.lines().any(|found| found == line), "{page}");
        }
        let mut alone = String::new();
        render(&mut alone, &[]);
        assert_eq!(alone, "");
    }
}
