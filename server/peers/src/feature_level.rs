//! The rejection of a node that is too old for its cluster.
//!
//! Each node states its highest feature level in its status, and in the handshake of a peer connection.

use model::{FeatureLevel, NodeId};

/// Returns the reason to reject a node whose highest level is `supported`, if that is below `required`.
pub fn rejection_reason(node: NodeId, supported: FeatureLevel, required: FeatureLevel) -> Option<String> {
    (supported < required).then(|| {
        format!(
            "node {node} supports only feature level {supported}, but the cluster's data may need level {required}. \
             Upgrade that node"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_version_0_7_is_rejected_only_above_the_base_level() {
        let reason = |required| rejection_reason(NodeId(7), FeatureLevel(3), required);
        assert_eq!(reason(FeatureLevel::BASE), None);
        assert!(reason(FeatureLevel(4)).is_some_and(|reason| reason.contains("0000000000000007")));
    }
}
