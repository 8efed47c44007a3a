//! Cluster configurations, and the rule for which nodes may exchange votes and acknowledgements.
//!
//! The configuration is stored beside the Raft log, not in it. It changes in steps that add or remove at most one vote,
//! so the quorums of two consecutive configurations intersect (Ongaro's dissertation, section 4.1). A node first
//! *records* the next configuration, and *activates* it at its next restart.
//!
//! Two interrupted commands can record different successors of one configuration, and the quorums of those need not
//! intersect. Two rules ensure that at most one of the successors ever gets a quorum (ADR 0036):
//!
//! - [`Configuration::recording_order`]: a step is recorded on a majority of the voters, in a fixed order.
//! - [`PeerFilter::admit`]: a node is counted in a configuration only after it has recorded that configuration.

use std::fmt;

use model::planted_bugs::{Mutation, planted};

use crate::replica::ReplicaId;

/// The members of a cluster after a number of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configuration {
    /// The number of changes since the cluster was created.
    pub number: u32,
    /// Voters and learners, in the same order on every node.
    pub members: Vec<ReplicaId>,
    /// The members that have no vote.
    pub learners: Vec<ReplicaId>,
}

/// The identity of a [`Configuration`] in the peer handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfigurationId {
    /// See [`Configuration::number`].
    pub number: u32,
    /// A hash of the members and their votes, which distinguishes conflicting configurations with the same number.
    pub hash: u64,
}

/// The configurations that a node has accepted. It sends them to its peers in the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptedConfigurations {
    /// The configuration in which the node counts quorums.
    pub active: ConfigurationId,
    /// The configuration that the node has recorded and activates at its next restart.
    pub next: Option<ConfigurationId>,
}

/// A node's decision on which peers it receives messages from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerFilter {
    accepted: AcceptedConfigurations,
    /// The members of the active configuration.
    members: Vec<ReplicaId>,
    /// The members that the next configuration removes or replaces.
    fenced: Vec<ReplicaId>,
}

/// The reason why a [`PeerFilter`] rejects a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRejection {
    /// The peer was removed or replaced, or was added and this node has not restarted yet.
    NotMember,
    /// Neither node has accepted the other's active configuration.
    Conflict {
        /// The active configuration of this node.
        local: ConfigurationId,
        /// The active configuration of the peer.
        peer: ConfigurationId,
    },
}

impl Configuration {
    /// Returns its identity. The hash is exchanged between versions, so its definition must not change.
    #[must_use]
    pub fn id(&self) -> ConfigurationId {
        let bytes = self.members.iter().flat_map(|id| {
            let is_learner = u8::from(self.learners.contains(id));
            id.0.to_le_bytes().into_iter().chain([is_learner])
        });
        let hash = bytes.fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
        ConfigurationId { number: self.number, hash }
    }

    /// Returns the order in which the participating members must record a successor of this configuration, or `None` if
    /// they do not include a majority of the voters.
    ///
    /// The caller must stop at the first member that fails or refuses. Two commands then have a voter in common, and
    /// only one of them gets past that voter.
    #[must_use]
    pub fn recording_order(&self, participates: impl Fn(ReplicaId) -> bool) -> Option<Vec<ReplicaId>> {
        let (learners, voters): (Vec<ReplicaId>, Vec<ReplicaId>) =
            self.members.iter().partition(|id| self.learners.contains(id));
        let has_majority = 2 * voters.iter().filter(|id| participates(**id)).count() > voters.len();
        has_majority.then(|| voters.into_iter().chain(learners).filter(|id| participates(*id)).collect())
    }
}

impl PeerFilter {
    /// Returns the filter of a node that has just started with the configuration `active`.
    #[must_use]
    pub fn new(active: &Configuration) -> Self {
        let accepted = AcceptedConfigurations { active: active.id(), next: None };
        Self { accepted, members: active.members.clone(), fenced: Vec::new() }
    }

    /// Notes that the node has durably recorded `next`, and fences the members that `next` does not contain.
    pub fn record(&mut self, next: &Configuration) {
        self.accepted.next = Some(next.id());
        self.fenced = self.members.iter().copied().filter(|id| !next.members.contains(id)).collect();
    }

    /// Returns the value to send in the handshake.
    #[must_use]
    pub const fn accepted(&self) -> AcceptedConfigurations {
        self.accepted
    }

    /// Returns whether `peer` belongs to the active configuration and is not fenced.
    #[must_use]
    pub fn is_member(&self, peer: ReplicaId) -> bool {
        self.members.contains(&peer) && planted!(!self.fenced.contains(&peer), RemovedNodeNotFenced => true)
    }

    /// Decides whether to accept a connection from `peer`, whose handshake contained `theirs`.
    ///
    /// The decision can later change only through fencing, so an open connection needs only [`PeerFilter::is_member`].
    ///
    /// # Errors
    ///
    /// A [`PeerRejection`] if the peer's votes and acknowledgements must not be counted.
    pub fn admit(&self, peer: ReplicaId, theirs: AcceptedConfigurations) -> Result<(), PeerRejection> {
        if !self.is_member(peer) {
            return Err(PeerRejection::NotMember);
        }
        if Mutation::ConfigurationsNotCompared.is_on() || Mutation::RemovedNodeNotFenced.is_on() {
            return Ok(());
        }
        let ours = self.accepted;
        if ours.active == theirs.active || ours.next == Some(theirs.active) || theirs.next == Some(ours.active) {
            Ok(())
        } else {
            Err(PeerRejection::Conflict { local: ours.active, peer: theirs.active })
        }
    }
}

impl fmt::Display for ConfigurationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:016x})", self.number, self.hash)
    }
}

/// Parameters of the 64-bit FNV-1a hash. Peers are authenticated, so the hash only has to detect accidents.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(number: u32, members: &[u64]) -> Configuration {
        Configuration { number, members: members.iter().copied().map(ReplicaId).collect(), learners: Vec::new() }
    }

    fn filter(active: &Configuration, next: Option<&Configuration>) -> PeerFilter {
        let mut filter = PeerFilter::new(active);
        next.into_iter().for_each(|next| filter.record(next));
        filter
    }

    /// Whether nodes 2 and 3 accept each other's connections.
    fn connects(second: &PeerFilter, third: &PeerFilter) -> bool {
        let inbound = second.admit(ReplicaId(3), third.accepted()).is_ok();
        assert_eq!(inbound, third.admit(ReplicaId(2), second.accepted()).is_ok(), "the rule is symmetric");
        inbound
    }

    #[test]
    fn a_node_is_counted_only_in_a_configuration_that_it_has_recorded() {
        let base = configuration(0, &[1, 2, 3, 4]);
        let (next, rival) = (configuration(1, &[1, 2, 3]), configuration(1, &[2, 3, 4]));
        let restarted = filter(&next, None);
        assert!(connects(&restarted, &filter(&base, Some(&next))));
        assert!(connects(&filter(&base, Some(&next)), &filter(&base, Some(&rival))), "both count in the base");
        assert!(!connects(&restarted, &filter(&base, None)));
        assert!(!connects(&restarted, &filter(&base, Some(&rival))));
        assert!(!connects(&restarted, &filter(&rival, None)));
        assert!(!connects(&filter(&configuration(2, &[1, 2, 3, 5]), None), &filter(&base, Some(&next))));
    }

    #[test]
    fn recording_a_removal_fences_the_node() {
        let base = configuration(0, &[1, 2, 3, 4]);
        let theirs = filter(&base, None).accepted();
        assert_eq!(filter(&base, None).admit(ReplicaId(4), theirs), Ok(()));
        let recorded = filter(&base, Some(&configuration(1, &[1, 2, 3])));
        assert_eq!(recorded.admit(ReplicaId(4), theirs), Err(PeerRejection::NotMember));
    }

    #[test]
    fn a_step_is_recorded_on_a_majority_of_the_voters_and_on_voters_first() {
        let base = Configuration { learners: vec![ReplicaId(1)], ..configuration(0, &[1, 2, 3, 4, 5]) };
        assert_eq!(base.recording_order(|id| id.0 != 3), Some([2, 4, 5, 1].map(ReplicaId).to_vec()));
        assert_eq!(base.recording_order(|id| id.0 <= 3), None);
    }

    #[test]
    fn the_hash_is_stable_and_covers_votes() {
        let voters = configuration(7, &[1, 2, 3]);
        assert_eq!(voters.id().to_string(), "7 (0c13957a34c8a24b)");
        assert_ne!(Configuration { learners: vec![ReplicaId(3)], ..voters.clone() }.id(), voters.id());
    }
}
