//! The result of a `millrace cluster` command that changes the cluster, as text and as JSON.

use std::fmt;

use peers::membership::{ClusterId, Membership, NodeId};
use serde::Serialize;

/// The message for the operator, and the members after the change. Displays as the message.
#[derive(Debug, Serialize)]
pub struct Outcome {
    message: String,
    cluster: ClusterId,
    nodes: Vec<OutcomeNode>,
}

#[derive(Debug, Serialize)]
struct OutcomeNode {
    id: NodeId,
    address: String,
    is_learner: bool,
}

impl Outcome {
    /// Creates the outcome of a change that has resulted in `membership`.
    pub fn new(message: String, membership: Membership) -> Self {
        let nodes = membership.nodes.into_iter();
        let nodes = nodes.map(|node| OutcomeNode { id: node.id, address: node.address, is_learner: node.is_learner });
        Self { message, cluster: membership.cluster, nodes: nodes.collect() }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
