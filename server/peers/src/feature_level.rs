//! The feature levels that peers support, and the rejection of nodes that are too old for their cluster.
//!
//! A feature level names a set of stored formats. Data that version 0.4.0 created starts at level 0, and
//! [`FeatureLevel`] lists the later ones. A node shows its support through the peer protocol version of its handshake.

use anyhow::bail;
use model::NodeId;

use super::handshake::{NodeStatus, ProtocolVersions};

/// The highest feature level that this version supports.
pub const FEATURE_LEVEL: u32 = ProtocolVersions::SUPPORTED.feature_level();

/// A set of features whose stored formats older versions cannot read. Each level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeatureLevel {
    /// Network policies, the Kafka API, key compaction and retention by size.
    Kafka = 1,
    /// Kafka transactions and the `consumer` group protocol.
    Transactions = 2,
    /// The formats of version 0.5.0: those that bound the cost of large and old streams, and the cluster map.
    Scale = 3,
}

impl FeatureLevel {
    /// Returns the features that this level adds, for use in messages.
    const fn features(self) -> &'static str {
        match self {
            Self::Kafka => "network policies, the Kafka API, key compaction and retention by size",
            Self::Transactions => "Kafka transactions and the `consumer` group protocol",
            Self::Scale => "the storage formats of version 0.5.0",
        }
    }
}

/// A member that prevents the feature level from being raised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UnsupportedPeer {
    #[error("node {} runs a version of Millrace without {}; upgrade that node first", .0, .1.features())]
    Outdated(NodeId, FeatureLevel),
    #[error(
        "node {} is unreachable, so it is unknown whether its version supports {}; start that node, upgrade it if \
         necessary, and retry",
        .0,
        .1.features()
    )]
    Unreachable(NodeId, FeatureLevel),
}

impl UnsupportedPeer {
    /// Judges a peer by the protocol version of its open connection, or 0 if it has none.
    pub(crate) const fn of(node: NodeId, protocol: u16, level: FeatureLevel) -> Option<Self> {
        match protocol {
            0 => Some(Self::Unreachable(node, level)),
            _ if ProtocolVersions::feature_level_of(protocol) < level as u32 => Some(Self::Outdated(node, level)),
            _ => None,
        }
    }
}

/// Returns the reason to reject a node that supports only the level `supported` in a cluster at the level `active`.
pub fn rejection_reason(node: NodeId, supported: u32, active: u32) -> Option<String> {
    (supported < active).then(|| {
        format!(
            "node {node} supports only feature level {supported}, but the cluster's data may need level {active}. \
             Upgrade that node"
        )
    })
}

/// Checks that each of `nodes` can read the data of all others, which it must do to form a cluster with them.
///
/// # Errors
///
/// A message for the operator, if a node is too old.
pub fn require_feature_support<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> anyhow::Result<()> {
    let nodes: Vec<_> = nodes.into_iter().collect();
    // Version 0.4.0 is the first with this level.
    if let Some(old) = nodes.iter().find(|node| node.feature_level_max < FeatureLevel::Transactions as u32) {
        bail!("node {} runs version {}, but versions before 0.4.0 are not supported", old.id, old.version);
    }
    let active = nodes.iter().map(|node| node.feature_level).max().unwrap_or(0);
    if let Some(reason) = nodes.iter().find_map(|node| rejection_reason(node.id, node.feature_level_max, active)) {
        bail!(reason);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_allows_only_the_levels_that_its_protocol_supports() {
        let (node, kafka, transactions) = (NodeId(7), FeatureLevel::Kafka, FeatureLevel::Transactions);
        assert_eq!(UnsupportedPeer::of(node, 0, kafka), Some(UnsupportedPeer::Unreachable(node, kafka)));
        assert_eq!(UnsupportedPeer::of(node, 8, transactions), Some(UnsupportedPeer::Outdated(node, transactions)));
        assert_eq!(UnsupportedPeer::of(node, ProtocolVersions::FEATURE_LEVEL_2, transactions), None);
        let scale = FeatureLevel::Scale;
        assert_eq!(UnsupportedPeer::of(node, 9, scale), Some(UnsupportedPeer::Outdated(node, scale)));
        assert_eq!(UnsupportedPeer::of(node, 10, scale), None);
    }

    #[test]
    fn an_old_node_is_rejected_only_after_the_level_was_raised() {
        assert_eq!((rejection_reason(NodeId(7), 0, 0), rejection_reason(NodeId(7), 1, 1)), (None, None));
        assert!(rejection_reason(NodeId(7), 0, 1).is_some_and(|reason| reason.contains("0000000000000007")));
    }
}
