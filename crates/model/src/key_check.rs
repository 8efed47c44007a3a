//! Key check values, with which an encrypted stream recognizes its key.

use serde::{Deserialize, Serialize};

/// A key check value: a truncated hash of a key, salted with the identity of one stream.
///
/// It detects mistakes, and is no credential. Its 40 bits fit in the padding of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCheck(pub [u8; 5]);

/// The keys with which a stream accepts records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRule {
    /// Every key.
    #[default]
    Any,
    /// The key of the next record, which then becomes the only one.
    First,
    /// The key with this check value.
    Only(KeyCheck),
}
