//! The feature level on a peer connection: the rejection of a node that is too old, and the announcement of a rise.
//!
//! Each node states its highest feature level in its status, and in the handshake of a peer connection. The handshake
//! also has the caller's current level, which the other node stores before it accepts any message.

use std::sync::Arc;

use engine::driver::ClusterDirectory;
use engine::peer_codec::{EncodedFrame, PeerFrame};
use model::{FeatureLevel, NodeId};

/// Announces a level that this node has reached after the handshake, ahead of any message that may have its formats.
pub struct LevelAnnouncer {
    directory: Arc<ClusterDirectory>,
    announced: FeatureLevel,
}

impl LevelAnnouncer {
    /// Returns the announcer of a connection whose handshake will state at least the current level.
    pub(crate) fn before_handshake(directory: Arc<ClusterDirectory>) -> Self {
        // The previous release cannot decode an announcement, and opens every directory up to its own level.
        Self { announced: directory.feature_level().max(FeatureLevel::PREVIOUS), directory }
    }

    /// Returns the frame that must precede the next message, if the level has risen.
    pub(crate) fn next_announcement(&mut self) -> Option<EncodedFrame> {
        let level = self.directory.feature_level();
        if level <= self.announced {
            return None;
        }
        self.announced = level;
        Some(PeerFrame::Level(level).encode())
    }
}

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
    use engine::peer_codec::DeltaCodec;

    use super::*;
    use crate::compression::PeerCompression;
    use crate::inbox::Inbox;
    use crate::outbox::Outbox;

    #[test]
    fn a_node_of_the_previous_release_is_rejected_only_above_its_level() {
        let reason = |required| rejection_reason(NodeId(7), FeatureLevel::PREVIOUS, required);
        assert_eq!(reason(FeatureLevel::PREVIOUS), None);
        assert!(reason(FeatureLevel::LATEST).is_some_and(|reason| reason.contains("0000000000000007")));
    }

    #[tokio::test]
    async fn only_a_new_level_is_announced_and_it_precedes_the_next_message() {
        let directory = Arc::new(ClusterDirectory::default());
        let outbox = Outbox::new(PeerCompression::Never, Arc::default(), Arc::default());
        let (near, far) = tokio::io::duplex(4096);
        let levels = LevelAnnouncer::before_handshake(Arc::clone(&directory));
        let exchange = async {
            let mut inbox = Inbox::new(far);
            let mut received = Vec::new();
            for (id, level) in [(1, FeatureLevel::PREVIOUS), (2, FeatureLevel::LATEST), (3, FeatureLevel::LATEST)] {
                outbox.enqueue(PeerFrame::Cancel(id).encode());
                directory.learn_level(level);
                while received.last() != Some(&format!("Cancel({id})")) {
                    let bytes = inbox.next().await.unwrap().unwrap();
                    received.push(format!("{:?}", PeerFrame::decode(&bytes).unwrap()));
                }
            }
            received
        };
        let received = tokio::select! {
            received = exchange => received,
            written = outbox.write_to(near, Some(DeltaCodec::default()), Some(levels)) => panic!("ended: {written:?}"),
        };
        let announcement = format!("Level({:?})", FeatureLevel::LATEST);
        assert_eq!(received, ["Cancel(1)", &announcement, "Cancel(2)", "Cancel(3)"]);
    }
}
