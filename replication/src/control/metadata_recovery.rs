//! The decision to recover group 0 from a lost quorum.
//!
//! Without group 0 there is no controller to give the order, so the node that the operator has chosen decides itself.
//! Every node has a replica of group 0, but the one with the newest log loses the least.

use model::{GroupId, NodeId};

use super::group::Recovery;
use super::map::ClusterMap;
use super::shard::{ReplicaPhase, ReplicaStatus};
use crate::membership::Store;

/// The replica of group 0 on another node that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataPeer {
    /// The node.
    pub node: NodeId,
    /// True if it leads group 0.
    pub is_leader: bool,
    /// The term and the index of its last entry, if the replica is complete.
    pub position: Option<(u64, u64)>,
}

/// The reason why a node must not recover group 0.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataRecoveryError {
    /// The node's replica is missing, partial or empty.
    #[error("this node has no complete replica")]
    NoReplica,
    /// The node's map has no groups.
    #[error("this node has no cluster map")]
    NoMap,
    /// The node's replica leads, or follows a leader.
    #[error("Raft group 0 has a leader")]
    HasLeader,
    /// The node with this name leads.
    #[error("Raft group 0 has a leader, node {0}, so it needs no recovery")]
    PeerLeads(String),
    /// The node with this name would lose less.
    #[error("node {0} has a newer log of Raft group 0. Start this node again, and recover on that one")]
    PeerIsAhead(String),
}

/// Checks that no running node leads group 0, or has a log that is newer than the term and index in `position`.
///
/// The other nodes keep their applied state, so it must not be ahead of the survivor's log.
///
/// # Errors
///
/// If one does.
pub fn check_metadata_survivor(
    map: &ClusterMap,
    position: (u64, u64),
    peers: &[MetadataPeer],
) -> Result<(), MetadataRecoveryError> {
    if let Some(leader) = peers.iter().find(|peer| peer.is_leader) {
        return Err(MetadataRecoveryError::PeerLeads(map.node_name(leader.node)));
    }
    let best = peers.iter().filter(|peer| peer.position > Some(position)).max_by_key(|peer| peer.position);
    best.map_or(Ok(()), |best| Err(MetadataRecoveryError::PeerIsAhead(map.node_name(best.node))))
}

/// Returns the order that makes the replica `own` on `store` the only voter of group 0.
///
/// It repeats the operator's checks, because those may be old, and because this node may have been all that the quorum
/// lacked. The node must have run for [`METADATA_ELECTION_WAIT_MS`].
///
/// # Errors
///
/// If the recovery is not needed, or if another node must perform it.
pub fn order_metadata_recovery(
    map: &ClusterMap,
    store: Store,
    own: Option<&ReplicaStatus>,
    peers: &[MetadataPeer],
) -> Result<Recovery, MetadataRecoveryError> {
    let own = own.filter(|own| own.state.phase == ReplicaPhase::Complete && own.state.last_index > 0);
    let ReplicaStatus { state, has_leader, .. } = own.ok_or(MetadataRecoveryError::NoReplica)?;
    if *has_leader {
        return Err(MetadataRecoveryError::HasLeader);
    }
    check_metadata_survivor(map, (state.last_term, state.last_index), peers)?;
    let group = map.group(GroupId::METADATA).ok_or(MetadataRecoveryError::NoMap)?;
    let term = state.term.max(group.report.term);
    let index = state.last_index.max(group.configuration().index);
    let revision = state.configuration.revision.max(group.target().revision);
    Ok(Recovery::after(store, Some(state.id), term, index, revision))
}

/// The time that group 0 gets to elect a leader after the chosen node has started.
pub const METADATA_ELECTION_WAIT_MS: u64 = 5_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(id: u64, position: Option<(u64, u64)>) -> MetadataPeer {
        MetadataPeer { node: NodeId(id), is_leader: false, position }
    }

    #[test]
    fn only_the_newest_log_may_recover_a_group_without_a_leader() {
        let check = |peers: &[MetadataPeer]| check_metadata_survivor(&ClusterMap::default(), (3, 10), peers);
        check(&[peer(1, Some((3, 10))), peer(2, Some((2, 99))), peer(3, None)]).unwrap();
        let error = check(&[peer(1, Some((3, 11))), peer(2, Some((4, 9)))]).unwrap_err();
        assert!(error.to_string().contains("node 0000000000000002 has a newer log"));
        assert!(check(&[MetadataPeer { is_leader: true, ..peer(1, Some((3, 10))) }]).is_err());
    }
}
