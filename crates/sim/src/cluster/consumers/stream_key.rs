//! The identity of a stream in the oracles of consumers.

use engine::tasks::subscription::TurnRead;
use model::{GroupId, StreamId};

/// Identifies a stream among all basins, and among the streams that have had its name.
pub(super) type StreamKey = (GroupId, StreamId);

pub(super) fn key_of(read: &TurnRead) -> StreamKey {
    (read.target.group, read.target.stream_id.expect("a turn has the ID of its stream"))
}
