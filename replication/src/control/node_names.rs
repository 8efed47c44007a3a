//! The name of a node in commands, the console and logs, which is its peer address.
//!
//! Stored state, peer messages and JSON fields use the node's ID, because an address can change. The ID is also the
//! name of a node that has been removed, and of nodes that share an address because one has replaced the other.

use model::NodeId;

use super::map::ClusterMap;

impl ClusterMap {
    /// Returns the peer address of a node, or its ID if no address identifies it.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        self.unique_address(id).map_or_else(|| id.to_string(), str::to_owned)
    }

    /// Replaces the node IDs in a message with names. The message may come from a peer, or from code without a map.
    #[must_use]
    pub fn with_node_names(&self, message: &str) -> String {
        let name_word = |word: &str| {
            let text = word.trim_matches(|character: char| !character.is_ascii_alphanumeric());
            let id = text.parse().ok().filter(|id: &NodeId| id.to_string() == text);
            let address = id.and_then(|id| self.unique_address(id));
            address.map_or_else(|| word.to_owned(), |address| word.replace(text, address))
        };
        message.split_inclusive(char::is_whitespace).map(name_word).collect()
    }

    fn unique_address(&self, id: NodeId) -> Option<&str> {
        let address = self.node(id)?.facts.address.as_str();
        let is_shared = self.nodes().any(|other| other.facts.id != id && other.facts.address == address);
        (!is_shared).then_some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::InitialMember;

    fn map() -> ClusterMap {
        let member = |id, address: &str| InitialMember { id: NodeId(id), key: [0; 32], address: address.into() };
        ClusterMap::initial(&[member(1, "a:1"), member(2, "b:1"), member(3, "b:1")], 1)
    }

    #[test]
    fn a_node_is_named_by_its_address_unless_that_is_shared_or_unknown() {
        assert_eq!([1, 2, 4].map(|id| map().node_name(NodeId(id))), ["a:1", "0000000000000002", "0000000000000004"]);
    }

    #[test]
    fn only_node_ids_are_replaced_in_a_message() {
        let id = NodeId(1);
        assert_eq!(map().with_node_names(&format!("node {id}: 1 µs from {id}")), "node a:1: 1 µs from a:1");
        let unchanged = format!("segment {id}.seg, table {id}.tbl, audit/{id}, cluster {id}{id}");
        assert_eq!(map().with_node_names(&unchanged), unchanged);
    }
}
