//! Named consumers, which follow all streams under a prefix and store their progress on the server
//! (docs/contributors/design/subscriptions.md).

use std::fmt;
use std::sync::Arc;

use crate::name::{InvalidName, StreamName, shown_as_text};
use crate::placement::{BasinId, StreamId};

/// Maximum length of a consumer's name in bytes.
pub const CONSUMER_NAME_BYTES_MAX: usize = 128;
/// Maximum number of consumers in one basin.
pub const CONSUMERS_PER_BASIN_MAX: usize = 100;
/// Maximum number of consumers whose prefixes match one stream name. It bounds the positions of a stream.
pub const CONSUMERS_PER_STREAM_MAX: usize = 64;
/// Maximum number of members of one consumer.
pub const MEMBERS_PER_CONSUMER_MAX: usize = 256;
/// Maximum length of a member's name in bytes.
pub const MEMBER_NAME_BYTES_MAX: usize = 128;
/// The time in seconds after which a member that has sent no request is gone, if its consumer has another member.
pub const MEMBER_SILENCE_SECS_MAX: u32 = 10;
/// Maximum number of events that a member may declare to handle at once, and of the long jobs in its report.
pub const MEMBER_CONCURRENCY_MAX: u32 = 1000;
/// Maximum delay in milliseconds that a member may request for the retry of a stream.
pub const RETRY_DELAY_MS_MAX: u32 = 3_600_000;
/// Maximum length in bytes of the reason for a failure. A longer one is cut.
pub const FAILURE_REASON_BYTES_MAX: usize = 256;

/// A consumer's name: 1 to 128 bytes of UTF-8 without control characters, and neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerName(Arc<str>);
shown_as_text!(ConsumerName);

impl TryFrom<&str> for ConsumerName {
    type Error = InvalidName;

    fn try_from(name: &str) -> Result<Self, InvalidName> {
        if name.is_empty() || name.len() > CONSUMER_NAME_BYTES_MAX {
            return Err(InvalidName("consumer name must be between 1 and 128 bytes in length"));
        }
        if name == "." || name == ".." {
            return Err(InvalidName("consumer name must not be \".\" or \"..\""));
        }
        if name.chars().any(char::is_control) {
            return Err(InvalidName("consumer name must not contain control characters"));
        }
        Ok(Self(name.into()))
    }
}

/// ID of a consumer. It is unique among all basins, and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub u64);

impl ConsumerId {
    /// The IDs of named consumers are below this one.
    pub const TEMPORARY_MIN: Self = Self(1 << 63);

    /// Returns the ID of a temporary consumer, which holds the positions of an unnamed subscription in one group.
    #[must_use]
    pub const fn temporary(random: u64) -> Self {
        Self(random | Self::TEMPORARY_MIN.0)
    }

    /// Returns true for the ID of a temporary consumer.
    #[must_use]
    pub const fn is_temporary(self) -> bool {
        self.0 >= Self::TEMPORARY_MIN.0
    }
}

/// The random ID of a member of a consumer. A member keeps it when it reconnects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A member of a consumer, in one group or merged from several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: MemberId,
    /// The name that the member has given itself. It may be empty.
    pub name: Arc<str>,
    /// The number of streams of which it has received records that are not committed.
    pub uncommitted_streams: u64,
}

impl MemberStatus {
    /// Adds the member's status in another group.
    pub const fn merge(&mut self, other: &Self) {
        self.uncommitted_streams = self.uncommitted_streams.saturating_add(other.uncommitted_streams);
    }
}

/// The address of a consumer in a data group or class shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerKey {
    /// The consumer's basin.
    pub basin: BasinId,
    /// The consumer's ID.
    pub id: ConsumerId,
}

impl ConsumerKey {
    /// The key that sorts first.
    pub const MIN: Self = Self { basin: BasinId(0), id: ConsumerId(0) };
}

/// The starting point of a new consumer in existing streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConsumerStart {
    /// At the tail.
    Now,
    /// At the first retained record.
    #[default]
    Earliest,
}

/// From this attempt on, an event has only one record.
pub const SINGLE_RECORD_ATTEMPT: u32 = 3;

/// The secret with which a consumer's cursors are authenticated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CursorKey(pub [u8; 32]);

impl fmt::Debug for CursorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CursorKey(..)")
    }
}

/// A stream, and the first sequence number that a consumer has not processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamPosition {
    /// The stream.
    pub stream: StreamId,
    /// The sequence number.
    pub seq_num: u64,
    /// Identifies the seek from which the position descends, or 0 for none. A seek invalidates other generations.
    pub generation: u32,
    /// A time at or before the arrival of the record `seq_num`, in Unix seconds. 0 means unknown.
    pub since_s: u32,
}

impl StreamPosition {
    /// Returns a position that descends from no seek, and whose time is unknown.
    #[must_use]
    pub const fn new(stream: StreamId, seq_num: u64) -> Self {
        Self { stream, seq_num, generation: 0, since_s: 0 }
    }

    /// Maximum positions in one commit. The shard rejects a larger one.
    pub const PER_COMMIT_MAX: usize = 256;
}

/// The delivery of one event, as its member sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery {
    /// 1, plus the number of earlier deliveries of the event's first record that have not succeeded.
    pub attempt: u32,
    /// The number of those in which that record itself has failed. Postponements, timeouts, the failures of larger
    /// events and the crashes that other records may have caused do not count.
    pub failures_count: u32,
    /// The reason why the previous attempt has failed, if that is known.
    pub retry_cause: Option<RetryCause>,
    /// True if the member may return the event unstarted while it is busy.
    pub may_return: bool,
    /// The work that the event counts as: its number of records, but at least 1.
    pub weight: u32,
    /// The finished weight after which the member should report early.
    pub report_after: u32,
    /// True if the event starts at the stream's committed position.
    pub is_at_position: bool,
    /// True if the member should commit the event at once.
    pub is_urgent: bool,
    /// See [`StreamPosition::generation`].
    pub generation: u32,
}

/// The facts about a delivery that its cursor brings back to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventOrigin {
    /// The member that has received the event.
    pub member: MemberId,
    /// The ID of that member's session.
    pub session: u64,
    /// The weight of all events of the session, up to and including this one.
    pub offset: u64,
    /// The first sequence number that the event covers.
    pub start_seq_num: u64,
    /// See [`Delivery::attempt`].
    pub attempt: u32,
    /// True if the event is a *probe*: its stream is suspected of killing members.
    pub is_probe: bool,
}

/// The state of a consumer in one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallState {
    /// Appends are tracked, and the leader is logging the positions of existing streams. Polls wait.
    Scanning,
    /// Records are delivered.
    Active,
    /// The leader is removing the positions. Afterwards the consumer is no longer listed.
    Removing,
}

/// The work that a consumer has not committed, in one group or summed over several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConsumerLag {
    /// The number of streams with uncommitted records.
    pub streams_behind: u64,
    /// The number of sequence numbers between the committed positions and the tails.
    pub records_behind: u64,
    /// An upper bound for the age of the oldest uncommitted record, in seconds. It is 0 if there is none.
    pub oldest_age_s: u32,
    /// The number of uncommitted records that were deleted with their streams, since the consumer's creation.
    pub deleted_records: u64,
    /// The number of records that were trimmed or expired before a member had received them, since then.
    pub trimmed_records: u64,
    /// The number of streams whose delivery has failed, and has not succeeded since.
    pub failing_streams: u64,
    /// The number of members.
    pub members_count: u32,
    /// True if a group did not respond. The other fields do not include its streams.
    pub is_partial: bool,
}

impl ConsumerLag {
    /// The lag in one group that did not respond.
    pub const UNAVAILABLE: Self = Self {
        streams_behind: 0,
        records_behind: 0,
        oldest_age_s: 0,
        deleted_records: 0,
        trimmed_records: 0,
        failing_streams: 0,
        members_count: 0,
        is_partial: true,
    };

    /// Adds the lag in other groups.
    pub fn merge(&mut self, other: Self) {
        self.streams_behind = self.streams_behind.saturating_add(other.streams_behind);
        self.records_behind = self.records_behind.saturating_add(other.records_behind);
        self.oldest_age_s = self.oldest_age_s.max(other.oldest_age_s);
        self.deleted_records = self.deleted_records.saturating_add(other.deleted_records);
        self.trimmed_records = self.trimmed_records.saturating_add(other.trimmed_records);
        self.failing_streams = self.failing_streams.saturating_add(other.failing_streams);
        self.members_count = self.members_count.max(other.members_count);
        self.is_partial |= other.is_partial;
    }
}

/// A stream on which a consumer is behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamLag {
    /// The stream's name.
    pub name: StreamName,
    /// The first sequence number that the consumer has not committed.
    pub position: u64,
    /// The count of sequence numbers between the position and the tail, without the skipped ones.
    pub records_behind: u64,
    /// An upper bound for the age of the record at `position`, in seconds.
    pub age_s: u32,
    /// The member that has the stream, if the consumer has any.
    pub member: Option<MemberId>,
    /// The state of the stream's retries, if it is failing.
    pub failure: Option<StreamFailure>,
}

/// A stream whose delivery has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamFailure {
    /// The cause of the latest failure.
    pub cause: FailureCause,
    /// The number of deliveries of the record at the position that have not succeeded.
    pub attempts: u32,
    /// True if a member has failed or postponed an event that had only that record.
    pub was_reported_alone: bool,
    /// The time until the next attempt in milliseconds. It is 0 if that attempt is due or running.
    pub retry_in_ms: u32,
    /// The member's reason, or the error of the read. It may be empty.
    pub reason: FailureReason,
}

impl StreamFailure {
    /// Returns true if the record at the position has failed in an event of its own. Until then, the cause may be a
    /// later record.
    #[must_use]
    pub const fn is_isolated(&self) -> bool {
        self.was_reported_alone || self.attempts >= SINGLE_RECORD_ATTEMPT
    }
}

/// The reason why the delivery of a stream has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// A member has reported the failure.
    Reported,
    /// An event was not committed within the commit timeout.
    TimedOut,
    /// Members have died or expired while they had the event.
    MemberLost,
    /// The stream cannot be read.
    Unreadable,
}

/// The reason why the previous attempt of a record has failed, as its handler sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryCause {
    /// A member has reported the failure.
    Reported,
    /// The record was not committed within the commit timeout.
    TimedOut,
    /// A member has died or expired with the record. Another record may have caused that.
    MemberLost,
    /// A member has died or expired while the record was its only suspect.
    Crashed,
}

impl RetryCause {
    /// Returns the name that clients receive.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Reported => "reported",
            Self::TimedOut => "timed_out",
            Self::MemberLost => "member_lost",
            Self::Crashed => "crashed",
        }
    }
}

impl From<RetryCause> for FailureCause {
    fn from(cause: RetryCause) -> Self {
        match cause {
            RetryCause::Reported => Self::Reported,
            RetryCause::TimedOut => Self::TimedOut,
            RetryCause::MemberLost | RetryCause::Crashed => Self::MemberLost,
        }
    }
}

/// The description of a failure: untrusted text of at most [`FAILURE_REASON_BYTES_MAX`] bytes, on one line.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureReason(Arc<str>);

impl FailureReason {
    /// Cuts `text` to the limit. Replaces the characters that could control a terminal, or reorder the text around it.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let is_unsafe = |it: char| it.is_control() || matches!(it, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let kept = &text[..text.floor_char_boundary(FAILURE_REASON_BYTES_MAX)];
        Self(kept.replace(is_unsafe, " ").into())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if another value shares the text of this one.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_cut_between_characters_and_cannot_control_a_terminal() {
        assert_eq!(FailureReason::new("a\x1b[2J\nb\u{202e}").as_str(), "a [2J b ");
        assert_eq!(FailureReason::new(&"日".repeat(1000)).as_str(), "日".repeat(85));
    }

    #[test]
    fn consumer_names_are_short_printable_text() {
        for good in ["a", "team/indexer 2", "日本", &"x".repeat(128)] {
            assert!(ConsumerName::try_from(good).is_ok(), "{good:?}");
        }
        for bad in ["", ".", "..", "a\0b", "a\nb", &"x".repeat(129)] {
            assert!(ConsumerName::try_from(bad).is_err(), "{bad:?}");
        }
    }
}
