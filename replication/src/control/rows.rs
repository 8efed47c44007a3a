//! The stored form of the cluster map, as keyed rows of group 0.
//!
//! A key is a kind, followed by a big-endian node or group ID where the kind has several rows. A value is a format
//! byte, followed by the row's [`Version`] and its [`Record`] in postcard. Readers ignore unknown kinds and trailing
//! bytes, so a later version can add rows and append fields. Any other change needs a new format and feature level.

use bytes::Bytes;
use model::placement::GROUPS_COUNT_MAX;
use model::{GroupId, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::group::{Assignment, Report};
use super::node::{Node, Removal};
use super::part::Part;
use super::settings::Settings;
use super::{GroupIdForm, INITIAL_MEMBERS_MAX};

/// The key and the value of a row. The engine prefixes the key with its own row kind.
pub type Row = (Bytes, Bytes);

/// Bytes that are corrupt, or that a later version wrote in a format that this version cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode data of the control plane: it is corrupt, or from a later version of Millrace")]
pub struct Undecodable;

/// The position of a write among all writes of all controllers. The default marks a row that was never written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Version {
    /// The controller's term in group 0.
    pub(super) term: u64,
    pub(super) sequence: u64,
}

/// The facts from which every group's initial target and configuration follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) initial_members: Vec<NodeId>,
    pub(super) groups_count: u32,
    /// For each part of a restore after the first, the node that was admitted with it. Empty in any other cluster.
    pub(super) later_parts: Vec<Option<NodeId>>,
}

/// The identity of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Origin,
    Settings,
    Node(NodeId),
    Assignment(GroupId),
    Report(GroupId),
}

/// The content of a row. The order of the variants is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Record {
    Origin(Origin),
    Settings(Settings),
    Node(Node),
    Removed(NodeId, Removal),
    Assignment(#[serde(with = "GroupIdForm")] GroupId, Assignment),
    Report(#[serde(with = "GroupIdForm")] GroupId, Report),
}

impl Origin {
    /// Returns the number of parts in which the cluster was restored, or else 1.
    pub(super) fn parts_count(&self) -> u32 {
        u32::try_from(self.later_parts.len() + 1).expect("a row has a bounded number of parts")
    }
}

impl Version {
    /// Returns a hash, which is 0 for the default.
    pub(super) const fn hash(self) -> u64 {
        let mixed = (self.term.rotate_left(40) ^ self.sequence).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ (mixed >> 32)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }
}

impl Record {
    pub(super) const fn key(&self) -> Key {
        match self {
            Self::Origin(_) => Key::Origin,
            Self::Settings(_) => Key::Settings,
            Self::Node(node) => Key::Node(node.facts.id),
            Self::Removed(node, _) => Key::Node(*node),
            Self::Assignment(group, _) => Key::Assignment(*group),
            Self::Report(group, _) => Key::Report(*group),
        }
    }

    pub(super) fn to_row(&self, version: Version) -> Row {
        (self.key().encode().into(), encode(&(version, self)).into())
    }

    /// Decodes a row. Returns `None` for a kind that only a later version knows.
    pub(super) fn from_row(key: &[u8], value: &[u8]) -> Result<Option<(Version, Self)>, Undecodable> {
        if key.first().is_some_and(|kind| *kind > REPORT_KIND) {
            return Ok(None);
        }
        let (version, record): (Version, Self) = decode(value)?;
        let is_in_range = match &record {
            Self::Origin(Origin { initial_members, groups_count, later_parts }) => {
                (1..=INITIAL_MEMBERS_MAX).contains(&initial_members.len())
                    && *groups_count <= GROUPS_COUNT_MAX
                    && later_parts.len() < Part::COUNT_MAX as usize
            }
            Self::Assignment(group, _) | Self::Report(group, _) => group.0 <= GROUPS_COUNT_MAX,
            Self::Settings(_) | Self::Node(_) | Self::Removed(..) => true,
        };
        if is_in_range && record.key().encode() == key { Ok(Some((version, record))) } else { Err(Undecodable) }
    }
}

impl Key {
    fn encode(self) -> Vec<u8> {
        match self {
            Self::Origin => vec![0],
            Self::Settings => vec![1],
            Self::Node(node) => [&[2][..], &node.0.to_be_bytes()].concat(),
            Self::Assignment(group) => [&[3][..], &group.0.to_be_bytes()].concat(),
            Self::Report(group) => [&[REPORT_KIND][..], &group.0.to_be_bytes()].concat(),
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(&(FORMAT, value)).expect("all sequences have a known length")
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Undecodable> {
    let body = bytes.strip_prefix(&[FORMAT]).ok_or(Undecodable)?;
    postcard::take_from_bytes(body).map(|(value, _later_fields)| value).map_err(|_| Undecodable)
}

const FORMAT: u8 = 1;
/// The highest kind of key.
const REPORT_KIND: u8 = 4;
