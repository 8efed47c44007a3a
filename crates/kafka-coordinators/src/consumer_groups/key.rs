//! The identities of groups and partitions, and the keys of their rows. See docs/contributors/formats.md.

use std::sync::Arc;

use bytes::Bytes;
use model::BasinId;
use model::kafka::{ErrorCode, TopicName};
use registry::store::{RowKind, RowStore};
use serde::{Deserialize, Serialize};

use super::limits::{GROUP_ID_BYTES_MAX, MEMBERS_MAX};
use crate::serde_remote::BasinIdDef;

/// The identity of a consumer group: its basin, and the group ID that clients use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "ForwardedKey", try_from = "ForwardedKey")]
pub struct GroupKey {
    basin: BasinId,
    id: Arc<str>,
}

/// A partition of a topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TopicPartition {
    /// The name of the topic.
    pub topic: TopicName,
    /// The zero-based index of the partition.
    pub index: u32,
}

#[derive(Serialize, Deserialize)]
struct ForwardedKey(#[serde(with = "BasinIdDef")] BasinId, String);

impl From<GroupKey> for ForwardedKey {
    fn from(key: GroupKey) -> Self {
        Self(key.basin, key.id().to_owned())
    }
}

impl TryFrom<ForwardedKey> for GroupKey {
    type Error = ErrorCode;

    fn try_from(ForwardedKey(basin, id): ForwardedKey) -> Result<Self, ErrorCode> {
        Self::new(basin, &id)
    }
}

impl TopicPartition {
    /// Returns the part of a row's key that names the partition. It is not a prefix of that of another partition.
    pub(super) fn key_suffix(&self) -> Vec<u8> {
        [self.topic.as_str().as_bytes(), &[0], &self.index.to_be_bytes()].concat()
    }

    /// Parses the result of [`Self::key_suffix`].
    pub(super) fn of_key_suffix(suffix: &[u8]) -> Option<Self> {
        let (topic, index) = suffix.split_last_chunk()?;
        let topic = TopicName::try_from(str::from_utf8(topic.strip_suffix(&[0])?).ok()?).ok()?;
        Some(Self { topic, index: u32::from_be_bytes(*index) })
    }
}

impl GroupKey {
    /// Returns the key of a group. As in Kafka, the empty ID can have offsets but no members.
    ///
    /// # Errors
    ///
    /// `INVALID_GROUP_ID` if the ID is too long.
    pub fn new(basin: BasinId, id: &str) -> Result<Self, ErrorCode> {
        if id.len() > GROUP_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidGroupId);
        }
        Ok(Self { basin, id: id.into() })
    }

    /// Returns the basin of the group.
    #[must_use]
    pub const fn basin(&self) -> BasinId {
        self.basin
    }

    /// Returns the group ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the prefix of the group's rows of one kind. The length keeps it from being a prefix of another group.
    pub(super) fn prefix(&self, kind: RowKind) -> Vec<u8> {
        let length = u16::try_from(self.id.len()).expect("checked on construction");
        [&kind.prefix(self.basin)[..], &length.to_be_bytes(), self.id.as_bytes()].concat()
    }

    pub(super) fn group_row(&self) -> Bytes {
        self.prefix(RowKind::ConsumerGroup).into()
    }

    pub(super) fn member_row(&self, member_id: &str) -> Bytes {
        [&self.prefix(RowKind::GroupMember)[..], member_id.as_bytes()].concat().into()
    }

    /// Reads the rows of the group's members.
    pub(super) fn member_rows(&self, store: &dyn RowStore) -> Vec<(Bytes, Bytes)> {
        store.scan(&self.prefix(RowKind::GroupMember), None, MEMBERS_MAX)
    }

    pub(super) fn offset_row(&self, partition: &TopicPartition) -> Bytes {
        [self.prefix(RowKind::CommittedOffset), partition.key_suffix()].concat().into()
    }

    pub(super) fn transaction_row(&self, producer_id: u64) -> Bytes {
        [&self.prefix(RowKind::GroupTransaction)[..], &producer_id.to_be_bytes()].concat().into()
    }

    pub(super) fn pending_offsets_prefix(&self, partition: &TopicPartition) -> Vec<u8> {
        [self.prefix(RowKind::PendingOffset), partition.key_suffix()].concat()
    }

    pub(super) fn pending_offset_row(&self, partition: &TopicPartition, producer_id: u64) -> Bytes {
        [&self.pending_offsets_prefix(partition)[..], &producer_id.to_be_bytes()].concat().into()
    }

    /// Returns the length of the group's prefixes in bytes.
    pub(super) fn prefix_len(&self) -> usize {
        1 + 8 + 2 + self.id.len()
    }

    /// Parses the key of a group row.
    pub(super) fn of_group_row(key: &[u8]) -> Option<Self> {
        let (basin, rest) = key.get(1..)?.split_first_chunk()?;
        let (length, id) = rest.split_first_chunk()?;
        let id = str::from_utf8(id).ok().filter(|id| id.len() == usize::from(u16::from_be_bytes(*length)))?;
        Self::new(BasinId(u64::from_be_bytes(*basin)), id).ok()
    }

    /// Parses the key of a transaction row. Returns the group and the producer ID.
    pub(super) fn of_transaction_row(key: &[u8]) -> Option<(Self, u64)> {
        let (prefix, producer_id) = key.split_last_chunk()?;
        Some((Self::of_group_row(prefix)?, u64::from_be_bytes(*producer_id)))
    }

    /// Parses the key of one of this group's member rows.
    pub(super) fn member_of<'a>(&self, key: &'a [u8]) -> Option<&'a str> {
        str::from_utf8(key.get(self.prefix_len()..)?).ok()
    }

    /// Parses the key of one of this group's offset rows.
    pub(super) fn partition_of(&self, key: &[u8]) -> Option<TopicPartition> {
        TopicPartition::of_key_suffix(key.get(self.prefix_len()..)?)
    }
}
