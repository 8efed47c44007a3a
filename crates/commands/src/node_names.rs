//! The names of nodes in the output of commands. The API has IDs, and users see peer addresses.

use std::collections::BTreeMap;

use api::admin::ClusterNode;

/// The addresses that identify a node, by its ID.
#[derive(Debug)]
pub struct NodeNames<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> NodeNames<'a> {
    /// Collects the names of the nodes in a cluster status.
    #[must_use]
    pub fn new(nodes: &'a [ClusterNode]) -> Self {
        let is_unique = |node: &&ClusterNode| nodes.iter().filter(|other| other.address == node.address).count() == 1;
        Self(nodes.iter().filter(is_unique).map(|node| (node.id.as_str(), node.address.as_str())).collect())
    }

    /// Returns the address of a node, or its ID if it has been removed or shares its address.
    #[must_use]
    pub fn of(&self, id: &str) -> String {
        self.0.get(id).copied().unwrap_or(id).to_owned()
    }
}
