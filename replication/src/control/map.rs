//! The cluster map: the settings, the nodes, and the target and report of every group.
//!
//! Every row has a version, and a row replaces only an older one. Maps from the local replica of group 0, from a peer
//! and from the cache on disk can therefore be merged in any order, and no part of a map ever moves backwards.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use model::placement::GROUPS_COUNT_MAX;
use model::{GroupId, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

pub use self::health::Outage;
pub(super) use self::health::ZoneSizes;
use super::group::Group;
use super::node::{InitialMember, Node, Removal};
use super::part::Part;
use super::rows::{self, Key, Origin, Record, Row, Undecodable, Version};
use super::settings::Settings;

/// A node's view of the cluster. A clone shares all data with the original.
///
/// The default map is empty: it has no nodes and no groups until rows are applied or another map is merged.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClusterMap {
    origin: Option<(Version, Arc<Origin>)>,
    settings: (Version, Settings),
    nodes: Arc<BTreeMap<NodeId, (Version, Arc<Node>)>>,
    removed: Arc<BTreeMap<NodeId, (Version, Removal)>>,
    /// Indexed by group ID. Only the groups that `origin` lists are visible.
    groups: Arc<Vec<Arc<GroupRows>>>,
    /// The inverse of [`Group::nodes`]. No set is empty.
    by_node: Arc<BTreeMap<NodeId, Arc<BTreeSet<GroupId>>>>,
    /// The sum of the hashes of all versions.
    versions_hash: u64,
    latest: Version,
}

#[derive(PartialEq, Eq)]
struct GroupRows {
    group: Group,
    assignment_version: Version,
    report_version: Version,
}

impl ClusterMap {
    /// Returns the map with which a cluster starts. All initial members must pass the same arguments, and list the
    /// members in the same order.
    ///
    /// # Panics
    ///
    /// If there is no initial member, or if there are more than [`GROUPS_COUNT_MAX`] data groups.
    #[must_use]
    pub fn initial(initial_members: &[InitialMember], groups_count: u32) -> Self {
        Self::initial_in_parts(initial_members, groups_count, 1)
    }

    /// Like [`Self::initial`], but the initial members have only the first of `parts_count` parts of a restore. Each
    /// other group has no members until its leader reports it.
    ///
    /// # Panics
    ///
    /// See [`Self::initial`].
    #[must_use]
    pub fn initial_in_parts(initial_members: &[InitialMember], groups_count: u32, parts_count: u32) -> Self {
        assert!(
            !initial_members.is_empty() && groups_count <= GROUPS_COUNT_MAX,
            "a cluster needs an initial member and few enough groups"
        );
        let mut map = Self::default();
        let later_parts = (1..parts_count).map(|_| None).collect();
        let origin = Origin {
            initial_members: initial_members.iter().map(|initial_member| initial_member.id).collect(),
            groups_count,
            later_parts,
        };
        map.put(Version::default(), Record::Origin(origin));
        initial_members.iter().for_each(|initial_member| {
            map.put(Version::default(), Record::Node(Node::of_initial_member(initial_member)))
        });
        map
    }

    /// Applies a committed row, unless the map has a later version of it. The controller never deletes a row.
    ///
    /// # Errors
    ///
    /// If the row cannot be decoded. The map is then unchanged.
    pub fn apply(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        if let Some((version, record)) = Record::from_row(key, value)? {
            self.put(version, record);
        }
        Ok(())
    }

    /// Takes every row of `other` that is newer than this map's. Both must belong to the same cluster.
    pub fn merge(&mut self, other: &Self) {
        if self.origin.is_none() && self.versions_hash == 0 {
            return self.clone_from(other);
        }
        for key in other.keys() {
            if other.version(key) > self.version(key)
                && let Some((version, record)) = other.record(key)
            {
                self.put(version, record);
            }
        }
    }

    /// Returns a hash that changes with every row. A node need not fetch a map that has the same digest as its own.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.versions_hash.wrapping_add(u64::from(self.origin.is_some()))
    }

    /// Encodes the map for a peer. It takes about 250 bytes for each group and 150 for each node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        rows::encode(self)
    }

    /// Decodes the result of [`Self::encode`] or [`Self::encode_cache`].
    ///
    /// # Errors
    ///
    /// If the bytes are malformed. They have no checksum of their own.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        rows::decode(bytes)
    }

    /// Encodes the rows that a node needs to reach the cluster after a restart: all but those of the data groups.
    #[must_use]
    pub fn encode_cache(&self) -> Vec<u8> {
        let is_cached = |key: &Key| !matches!(key, Key::Assignment(GroupId(1..)) | Key::Report(GroupId(1..)));
        rows::encode(&self.to_rows(self.keys().filter(is_cached)))
    }

    /// Returns true if a cache that was written from `cached` lacks a change of the nodes or of group 0's members.
    #[must_use]
    pub fn outdates_cache(&self, cached: &Self) -> bool {
        let members = |map: &Self| map.group(GroupId::METADATA).map(|group| group.configuration().index);
        members(self) != members(cached)
            || self.removed.len() != cached.removed.len()
            || !self.nodes().map(|node| &node.facts).eq(cached.nodes().map(|node| &node.facts))
    }

    /// Returns the settings.
    #[must_use]
    pub const fn settings(&self) -> &Settings {
        &self.settings.1
    }

    /// Returns the nodes with which the cluster started, including those that have been removed.
    #[must_use]
    pub fn initial_members(&self) -> &[NodeId] {
        self.origin.as_ref().map_or(&[], |(_, origin)| &origin.initial_members)
    }

    /// Returns the number of data groups.
    #[must_use]
    pub fn groups_count(&self) -> u32 {
        self.origin.as_ref().map_or(0, |(_, origin)| origin.groups_count)
    }

    /// Returns a node, unless it is unknown or removed.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).map(|(_, node)| &**node)
    }

    /// Returns the nodes that have not been removed, ordered by ID.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> + Clone {
        self.nodes.values().map(|(_, node)| &**node)
    }

    /// Returns the tombstone of a node, if it has been removed.
    #[must_use]
    pub fn removal(&self, id: NodeId) -> Option<Removal> {
        self.removed.get(&id).map(|(_, removal)| *removal)
    }

    /// Returns true if any node has ever been removed.
    #[must_use]
    pub fn has_removed_nodes(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Returns a group, if the cluster has it.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        self.origin.as_ref().filter(|(_, origin)| id.0 <= origin.groups_count)?;
        self.groups.get(id.0 as usize).map(|rows| &rows.group)
    }

    /// Returns all groups in order, starting with group 0.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        (0..=self.groups_count()).filter_map(|id| self.group(GroupId(id)))
    }

    /// Returns the groups whose target or reported configuration has `node`, in order.
    pub fn groups_of(&self, node: NodeId) -> impl Iterator<Item = &Group> {
        self.by_node.get(&node).into_iter().flat_map(|groups| groups.iter()).filter_map(|id| self.group(*id))
    }

    /// Returns the number of [`Self::groups_of`] a node.
    #[must_use]
    pub fn replicas_count(&self, node: NodeId) -> usize {
        self.by_node.get(&node).map_or(0, |groups| groups.len())
    }

    /// Returns the parts of a restore that have groups which no leader has reported yet.
    pub fn missing_parts(&self) -> impl Iterator<Item = Part> + '_ {
        let awaited: Vec<_> = self.groups().filter(|group| group.awaits_part()).map(|group| group.id).collect();
        let count = self.origin().map_or(0, Origin::parts_count);
        let parts = (1..=count).map(move |number| Part { number, count });
        parts.filter(move |part| awaited.iter().any(|id| part.contains(*id, self.groups_count())))
    }

    pub(super) fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref().map(|(_, origin)| &**origin)
    }

    /// Returns the highest version of any row.
    pub(super) const fn latest_version(&self) -> Version {
        self.latest
    }

    /// Returns the version of a row. The settings and the rows of groups exist even if they were never written.
    pub(super) fn version(&self, key: Key) -> Option<Version> {
        let of_group = |id: GroupId, version: fn(&GroupRows) -> Version| {
            Some(self.groups.get(id.0 as usize).map(|rows| version(rows)).unwrap_or_default())
        };
        match key {
            Key::Origin => self.origin.as_ref().map(|(version, _)| *version),
            Key::Settings => Some(self.settings.0),
            Key::Node(id) => self.nodes.get(&id).map(|row| row.0).or_else(|| self.removed.get(&id).map(|row| row.0)),
            Key::Assignment(id) => of_group(id, |rows| rows.assignment_version),
            Key::Report(id) => of_group(id, |rows| rows.report_version),
        }
    }

    pub(super) fn record(&self, key: Key) -> Option<(Version, Record)> {
        let group = |id: GroupId| self.groups.get(id.0 as usize).map(|rows| &rows.group);
        let record = match key {
            Key::Origin => Record::Origin(Origin::clone(&self.origin.as_ref()?.1)),
            Key::Settings => Record::Settings(*self.settings()),
            Key::Node(id) => match self.node(id) {
                Some(node) => Record::Node(node.clone()),
                None => Record::Removed(id, self.removal(id)?),
            },
            Key::Assignment(id) => Record::Assignment(id, group(id)?.assignment.clone()),
            Key::Report(id) => Record::Report(id, group(id)?.report.clone()),
        };
        Some((self.version(key)?, record))
    }

    pub(super) fn row(&self, key: Key) -> Option<Row> {
        self.record(key).map(|(version, record)| record.to_row(version))
    }

    /// Stores a row, unless the map has the same or a later version of it.
    pub(super) fn put(&mut self, version: Version, record: Record) {
        let before = self.version(record.key());
        if before >= Some(version) {
            return;
        }
        let replaced_hash = before.unwrap_or_default().hash();
        self.versions_hash = self.versions_hash.wrapping_sub(replaced_hash).wrapping_add(version.hash());
        self.latest = self.latest.max(version);
        match record {
            Record::Origin(origin) => self.put_origin(version, origin),
            Record::Settings(settings) => self.settings = (version, settings),
            Record::Node(node) => {
                // Only the recovery of group 0 can undo a removal.
                if self.removed.contains_key(&node.facts.id) {
                    Arc::make_mut(&mut self.removed).remove(&node.facts.id);
                }
                Arc::make_mut(&mut self.nodes).insert(node.facts.id, (version, Arc::new(node)));
            }
            Record::Removed(id, removal) => {
                Arc::make_mut(&mut self.nodes).remove(&id);
                Arc::make_mut(&mut self.removed).insert(id, (version, removal));
            }
            Record::Assignment(id, assignment) => self.update_group(id, |old| GroupRows {
                group: Group::new(id, assignment, old.group.report.clone()),
                assignment_version: version,
                report_version: old.report_version,
            }),
            Record::Report(id, report) => self.update_group(id, |old| GroupRows {
                group: Group::new(id, old.group.assignment.clone(), report),
                assignment_version: old.assignment_version,
                report_version: version,
            }),
        }
    }

    /// Stores the origin. The first time, it also derives the rows that were never written.
    fn put_origin(&mut self, version: Version, origin: Origin) {
        let origin = Arc::new(origin);
        let unwritten = Version::default();
        if self.origin.replace((version, Arc::clone(&origin))).is_some() {
            return;
        }
        if self.settings.0 == unwritten && origin.initial_members.len() > 3 {
            self.settings.1.replication_factor = 5;
        }
        let first_part = Part { number: 1, count: origin.parts_count() };
        for id in (0..=origin.groups_count).map(GroupId) {
            let initial_members: &[NodeId] =
                if first_part.contains(id, origin.groups_count) { &origin.initial_members } else { &[] };
            let first = Group::of_initial_members(id, initial_members, origin.groups_count);
            self.update_group(id, |old| {
                let assignment = if old.assignment_version == unwritten { &first } else { &old.group };
                let report = if old.report_version == unwritten { &first } else { &old.group };
                GroupRows { group: Group::new(id, assignment.assignment.clone(), report.report.clone()), ..*old }
            });
        }
    }

    fn update_group(&mut self, id: GroupId, update: impl FnOnce(&GroupRows) -> GroupRows) {
        let groups = Arc::make_mut(&mut self.groups);
        for missing in (0..=id.0).skip(groups.len()) {
            let group = Group::of_initial_members(GroupId(missing), &[], 0);
            let version = Version::default();
            groups.push(Arc::new(GroupRows { group, assignment_version: version, report_version: version }));
        }
        let rows = &mut groups[id.0 as usize];
        let before = rows.group.nodes();
        *rows = Arc::new(update(rows));
        let after = rows.group.nodes();
        for node in before.symmetric_difference(&after) {
            let by_node = Arc::make_mut(&mut self.by_node);
            let of_node = Arc::make_mut(by_node.entry(*node).or_default());
            if after.contains(node) {
                of_node.insert(id);
            } else if of_node.remove(&id) && of_node.is_empty() {
                by_node.remove(node);
            }
        }
    }

    /// Returns the keys of all rows that do not follow from the origin.
    fn keys(&self) -> impl Iterator<Item = Key> + '_ {
        let nodes = self.nodes.keys().chain(self.removed.keys()).map(|id| Key::Node(*id));
        let groups = self.groups.iter().flat_map(|rows| [Key::Assignment(rows.group.id), Key::Report(rows.group.id)]);
        let written = groups.chain([Key::Settings]).filter(|key| self.version(*key) > Some(Version::default()));
        std::iter::once(Key::Origin).chain(nodes).chain(written)
    }

    fn to_rows(&self, keys: impl Iterator<Item = Key>) -> Vec<(Vec<u8>, Vec<u8>)> {
        keys.filter_map(|key| self.row(key)).map(|(key, value)| (key.into(), value.into())).collect()
    }
}

/// A map is serialized as its rows, so that it is as extensible as they are.
impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_rows(self.keys()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ClusterMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = Self::default();
        // The sender may be anyone. Each row of a group copies the group, so repeated keys would take quadratic time.
        let rows: BTreeMap<_, _> = Vec::<(Vec<u8>, Vec<u8>)>::deserialize(deserializer)?.into_iter().collect();
        for (key, value) in rows {
            map.apply(&key, &value).map_err(de::Error::custom)?;
        }
        Ok(map)
    }
}

impl fmt::Debug for ClusterMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterMap")
            .field("nodes_count", &self.nodes.len())
            .field("groups_count", &self.groups_count())
            .field("latest", &self.latest)
            .finish_non_exhaustive()
    }
}
