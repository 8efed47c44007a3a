//! Queries about the health of the placement, for status pages, routing and the controller.

use std::collections::BTreeMap;

use model::{GroupId, NodeId};

use super::ClusterMap;
use crate::control::group::{Group, Move, future_voters};
use crate::control::node::Node;
use crate::membership::{Member, Role, Store};

/// A failure so large that the controller waits for the nodes, because repairs would fill the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outage {
    /// At least four fifths of the nodes in this zone are down.
    Zone(String),
    /// At least a third of the nodes are down.
    Nodes {
        /// The number of nodes that are down.
        down_count: usize,
        /// The number of active nodes.
        nodes_count: usize,
    },
}

/// The number of nodes in each zone.
#[derive(Debug, Default)]
pub(in crate::control) struct ZoneSizes(BTreeMap<String, usize>);

impl ZoneSizes {
    pub(in crate::control) fn of<'a>(nodes: impl Iterator<Item = &'a Node>) -> Self {
        let mut sizes = BTreeMap::new();
        nodes.for_each(|node| *sizes.entry(node.facts.zone.clone()).or_default() += 1);
        Self(sizes)
    }
}

impl ClusterMap {
    /// Returns true if the member's node has lost neither the member nor its own state. The node may be down.
    #[must_use]
    pub fn is_intact(&self, group: &Group, member: &Member) -> bool {
        let node = self.node(member.store.node);
        node.is_some_and(|node| node.facts.intact_store().covers(member.store)) && !group.is_lost(member)
    }

    /// Returns true if the member is intact, and its node is up.
    #[must_use]
    pub fn is_available(&self, group: &Group, member: &Member) -> bool {
        self.is_intact(group, member) && self.node(member.store.node).is_some_and(|node| !node.is_down())
    }

    /// Returns the number of members that `node` has lost with its drives, and that are not replaced yet.
    #[must_use]
    pub fn lost_count(&self, node: NodeId) -> usize {
        self.groups_of(node).filter(|group| group.has_lost(node)).count()
    }

    /// Returns true if `node` has a voter that balancing may replace while the other voters, all in sync, are a quorum.
    pub(in crate::control) fn can_spare(&self, group: &Group, node: NodeId, wall_ms: u64) -> bool {
        let is_active = |id: &NodeId| self.node(*id).is_some_and(Node::is_active);
        let others_count = self.in_sync_voters(group).filter(|id| *id != node && is_active(id)).count();
        let is_redundant = others_count >= 2 && others_count + 1 == group.target().voters.len();
        group.is_settled() && group.wants_voter(node) && is_redundant && !group.is_pinned(wall_ms)
    }

    /// Returns the voters of a group that are available and were in sync at its latest report.
    pub fn in_sync_voters<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = NodeId> + 'a {
        let voters = group.configuration().members.iter().filter(|member| member.role != Role::Learner);
        let in_sync = voters.filter(|member| group.report.in_sync.contains(&member.store.node));
        in_sync.filter(|member| self.is_available(group, member)).map(|member| member.store.node)
    }

    /// Returns an in-sync voter in `zone`, if there is one. The leader is preferred.
    #[must_use]
    pub fn replica_in_zone(&self, group: GroupId, zone: &str) -> Option<NodeId> {
        let group = self.group(group)?;
        let in_zone = self.in_sync_voters(group).filter(|node| self.zone_of(*node) == Some(zone));
        in_zone.min_by_key(|node| *node != group.report.leader)
    }

    /// Returns the groups that have fewer in-sync voters than they should have.
    pub fn under_replicated(&self) -> impl Iterator<Item = &Group> {
        let settings = self.settings();
        let nodes_count = self.active_count();
        self.groups().filter(move |group| {
            let kept_count = group.target().voters.len().min(settings.voters_max(group.id, nodes_count));
            self.in_sync_voters(group).count() < kept_count.max(settings.voters_min(group.id, nodes_count))
        })
    }

    /// Returns the groups whose available voters are too few to elect a leader.
    pub fn without_quorum(&self) -> impl Iterator<Item = &Group> {
        self.groups().filter(|group| !group.configuration().has_quorum_of(|member| self.is_available(group, member)))
    }

    /// Returns the changes of members that are in progress.
    pub fn moves(&self) -> impl Iterator<Item = Move> + '_ {
        self.groups().filter_map(Group::current_move)
    }

    /// Returns the groups whose voters could be spread more evenly over the zones of the active nodes.
    pub fn zone_violations(&self) -> impl Iterator<Item = &Group> {
        let zones = ZoneSizes::of(self.nodes().filter(|node| node.is_active()));
        self.groups().filter(move |group| {
            let voters: Vec<_> = future_voters(group.configuration()).collect();
            self.can_spread(&voters, &zones)
        })
    }

    /// Returns the outage for which repairs wait, if there is one.
    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        // A dead node whose data has been rebuilt does not count, or forgotten nodes would add up to an outage.
        let has_data = |node: &Node| self.groups_of(node.facts.id).any(|group| group.id != GroupId::METADATA);
        let nodes = self.nodes().filter(|node| node.is_active() && (!node.is_down() || has_data(node)));
        let all = ZoneSizes::of(nodes.clone()).0;
        let down = ZoneSizes::of(nodes.filter(|node| node.is_down())).0;
        // A zone of one node is only a node, provided that the other zones suffice for every replica.
        let has_spare_zone = all.len() > usize::from(self.settings().replication_factor);
        let is_lost = |zone: &String, count: usize| 5 * count >= 4 * all[zone] && (count > 1 || !has_spare_zone);
        if let Some((zone, _)) = down.iter().find(|(zone, count)| is_lost(zone, **count)) {
            return Some(Outage::Zone(zone.clone()));
        }
        let down_count: usize = down.values().sum();
        let nodes_count: usize = all.values().sum();
        (down_count > 0 && 3 * down_count >= nodes_count).then_some(Outage::Nodes { down_count, nodes_count })
    }

    /// Returns the number of nodes that are not leaving, including those that are down.
    #[must_use]
    pub fn active_count(&self) -> usize {
        self.nodes().filter(|node| node.is_active()).count()
    }

    /// Returns the number of `voters` that are in the zone of `node`, not counting `node` itself.
    pub(in crate::control) fn crowding(&self, node: NodeId, voters: &[Store]) -> usize {
        let Some(zone) = self.zone_of(node) else { return 0 };
        voters.iter().filter(|voter| voter.node != node && self.zone_of(voter.node) == Some(zone)).count()
    }

    /// Returns true if a voter could move to a zone in which it has fewer neighbours.
    pub(in crate::control) fn can_spread(&self, voters: &[Store], zones: &ZoneSizes) -> bool {
        let crowding = voters.iter().map(|voter| self.crowding(voter.node, voters)).max().unwrap_or(0);
        let count_in = |zone: &str| voters.iter().filter(|voter| self.zone_of(voter.node) == Some(zone)).count();
        crowding > 0 && zones.0.iter().any(|(zone, size)| count_in(zone) < crowding.min(*size))
    }

    fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.node(node).map(|node| node.facts.zone.as_str())
    }
}
