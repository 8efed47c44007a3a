//! The endpoint through which `millrace restore-stream` and `millrace restore-topic` write to a server
//! (docs/contributors/design/backups.md).
//!
//! A request body is one line of JSON. For an append, a newline and the frames follow. Every request is idempotent.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::config::Cipher;
use model::key_check::KeyRule;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::{bad_json, cipher_name};
use crate::status::{ApiError, Code};

/// The path of the endpoint.
pub const RESTORE_PATH: &str = "/v1/restore";
/// The maximum size of the JSON in a request, in bytes.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

/// One step of a restore, in the basin that the request names.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// Identifies the backup, and the stream or topic in it. A restore continues only one with the same source.
    pub source: String,
    /// The step.
    pub step: RestoreStep,
}

/// The steps of a restore. A topic is reserved, then each partition is restored, and then the topic is published.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RestoreStep {
    /// Changes nothing. The response is the ID of the deployment.
    Identify,
    /// Creates a topic that clients cannot use yet. The response is a [`TopicProgress`].
    ReserveTopic {
        /// The new topic.
        topic: String,
        /// The number of partitions.
        partitions_count: u32,
        /// The explicit settings of the original. `log.retention.ms` is its default retention, unless that is 7 days.
        settings: BTreeMap<String, String>,
    },
    /// Makes a topic available. The response is a [`TopicProgress`].
    PublishTopic {
        /// The new topic.
        topic: String,
    },
    /// Creates a stream that clients cannot use yet. The response is a [`StreamProgress`].
    Begin {
        /// The new stream.
        destination: Destination,
        /// A `StreamConfig`, of which only the storage class takes effect.
        config: Value,
        /// The name of the stream's cipher, if it has one.
        cipher: Option<String>,
    },
    /// Appends the frames that follow the JSON. The response is empty.
    Append {
        /// The new stream.
        destination: Destination,
        /// See [`StreamProgress::stream_id`].
        stream_id: u64,
        /// True if the data records are encrypted.
        is_encrypted: bool,
    },
    /// Gives a stream the state that keeps wrong writers out. It needs [`StreamProgress::can_protect`]. The response is
    /// empty.
    Protect {
        /// The new stream.
        destination: Destination,
        /// See [`StreamProgress::stream_id`].
        stream_id: u64,
        /// The keys with which the stream accepts records.
        key_rule: KeyRule,
        /// A number that the generations of the stream's later leases exceed.
        lease_generation: u64,
        /// The holder and the duration in milliseconds of a lease whose expiry the next holder must await.
        lease: Option<(String, u64)>,
        /// The epoch of the original stream, or 0 if it has none.
        #[serde(default)]
        epoch: u64,
    },
    /// Makes a stream available. The response is empty.
    Finish {
        /// The new stream.
        destination: Destination,
        /// See [`StreamProgress::stream_id`].
        stream_id: u64,
        /// The first sequence number that is not trimmed.
        first_seq_num: u64,
        /// The tail that the stream must have.
        end_seq_num: u64,
        /// The `StreamConfig` of the original stream.
        config: Value,
    },
}

/// The stream that a restore creates.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    /// The stream with this name.
    Stream(String),
    /// A partition of a reserved topic.
    Partition(String, u32),
}

/// The state of a topic's restore.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct TopicProgress {
    /// True if all partitions are restored, and the topic has been published.
    pub is_published: bool,
    /// True if clients can use the topic.
    pub is_visible: bool,
}

/// The state of a stream's restore. An encrypted record is bound to the stream's full name and to both IDs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamProgress {
    /// The stream's name, including the prefix of the client's token.
    pub name: String,
    /// The ID of the basin.
    pub basin_id: u64,
    /// The ID of the stream. A later stream with the same name has another.
    pub stream_id: u64,
    /// The sequence number at which the restore continues.
    pub seq_num: u64,
    /// The timestamp of the stream's tail, in Unix milliseconds.
    pub timestamp: u64,
    /// True if the restore has finished.
    pub is_complete: bool,
    /// True if the server has [`RestoreStep::Protect`], which needs feature level 5.
    #[serde(default)]
    pub can_protect: bool,
}

impl RestoreRequest {
    /// Returns the start of a request body, to which an append adds its frames.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut body = serde_json::to_vec(self).expect("all keys are strings");
        body.push(b'\n');
        body
    }

    /// Decodes a request body. Also returns the bytes that follow the JSON.
    ///
    /// # Errors
    ///
    /// 400 `bad_json`.
    pub fn decode(body: &Bytes) -> Result<(Self, Bytes), ApiError> {
        let head = &body[..body.len().min(HEAD_BYTES_MAX)];
        let head_bytes = head.iter().position(|byte| *byte == b'\n').map_or(head.len(), |at| at + 1);
        Ok((serde_json::from_slice(&head[..head_bytes]).map_err(bad_json)?, body.slice(head_bytes..)))
    }
}

/// Returns the cipher with this name.
///
/// # Errors
///
/// 422 `invalid` if there is none.
pub fn parse_cipher(name: &str) -> Result<Cipher, ApiError> {
    let found = [Cipher::Aegis256, Cipher::Aes256Gcm].into_iter().find(|cipher| cipher_name(*cipher) == name);
    found.ok_or_else(|| ApiError::new(Code::Invalid, "the cipher is unknown"))
}
