//! Topic names and IDs, and the names of the streams that hold partitions.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{InvalidName, StreamName};

/// A valid topic name: 1 to 249 ASCII letters, digits, `.`, `_` and `-`, and neither `.` nor `..`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName(Arc<str>);

/// The UUID of a topic (KIP-516). A topic that is deleted and created again gets a new ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicId(pub u128);

impl TopicName {
    /// The maximum length in bytes.
    pub const BYTES_MAX: usize = 249;

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the stream that holds a partition, `TOPIC/PARTITION`.
    #[must_use]
    pub fn partition_stream(&self, partition: u32) -> StreamName {
        StreamName::try_from(format!("{self}/{partition}").as_str()).expect("a topic name is a valid stream name")
    }
}

impl Serialize for TopicName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for TopicName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::try_from(String::deserialize(deserializer)?.as_str()).map_err(|invalid| de::Error::custom(invalid.0))
    }
}

impl TryFrom<&str> for TopicName {
    type Error = InvalidName;

    fn try_from(name: &str) -> Result<Self, InvalidName> {
        if name.is_empty() || name.len() > Self::BYTES_MAX {
            return Err(InvalidName("topic name must have 1 to 249 characters"));
        }
        if name == "." || name == ".." {
            return Err(InvalidName("topic name must not be \".\" or \"..\""));
        }
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')) {
            return Err(InvalidName("topic name may contain only ASCII letters, digits, '.', '_' and '-'"));
        }
        Ok(Self(name.into()))
    }
}

impl Borrow<str> for TopicName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
