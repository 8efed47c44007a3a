//! The requests that restore one stream from a backup into a running shard, and their result
//! (docs/contributors/design/backups.md).

use std::sync::Arc;

use bytes::Bytes;
use model::key_check::KeyRule;
use model::{Epoch, Position, ResolvedStreamConfig, StreamId};

use crate::event::target::{StreamSpec, Target};
use crate::format::frame::FrameHeader;
use crate::stream::lease::Lease;

/// One step of a stream's restore. Every step is idempotent.
#[derive(Debug, Clone)]
pub struct RestoreRequest {
    /// The new stream.
    pub target: Target,
    /// Identifies the backup and the stream in it. It becomes the idempotency key of the new stream's creation.
    pub id: u64,
    /// The step.
    pub action: RestoreAction,
}

/// The steps of a restore, in their order.
#[derive(Debug, Clone)]
pub enum RestoreAction {
    /// Creates the stream, unless this restore has already done so. Replies with `Reply::Restoring`.
    ///
    /// Of the configuration, only the storage class and the partition binding take effect.
    Begin(StreamSpec),
    /// Appends frames at the tail. Replies with `Reply::Appended`, or with `Reply::Done` if the stream has them.
    Append {
        /// The ID from the reply to `Begin`.
        stream: StreamId,
        /// True if the data records are encrypted.
        is_encrypted: bool,
        /// Consecutive sparse frames that have passed `stream_restore::ReceivedFrames`.
        frames: Vec<(FrameHeader, Bytes)>,
    },
    /// Gives the stream the state that keeps wrong writers out. Replies with `Reply::Done`. It needs feature level 5.
    Protect {
        /// The ID from the reply to `Begin`.
        stream: StreamId,
        /// The keys with which the stream accepts records.
        key_rule: KeyRule,
        /// The lease, which has no token.
        lease: Lease,
        /// The epoch of the original stream.
        epoch: Option<Epoch>,
    },
    /// Makes the stream available to clients. Replies with `Reply::Done`.
    Finish {
        /// The ID from the reply to `Begin`.
        stream: StreamId,
        /// The first sequence number that the original stream had not trimmed.
        first_seq_num: u64,
        /// The tail of the original stream, which the new one must have reached.
        end_seq_num: u64,
        /// The remaining settings.
        config: Arc<ResolvedStreamConfig>,
    },
}

/// The durable state of a stream's restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreProgress {
    /// The ID of the new stream.
    pub stream: StreamId,
    /// The position at which the restore continues.
    pub tail: Position,
    /// True if the restore has finished.
    pub is_complete: bool,
}
