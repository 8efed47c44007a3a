//! The delivery of one stream to the members of a consumer, as the leader of its group sees it.
//!
//! The session of a member keeps a *poll* waiting in each group. The leader replies with *turns*: streams to read, each
//! with a position. A member *holds* a stream from the grant of a turn until it has committed what it has received.
//! No other member gets a turn meanwhile, which keeps the stream in order.
//!
//! ```text
//!                     +--> Delivered  -- an append ------------------------------+
//!                     +--> Delayed    -- the end of the delay, or a commit ------+
//!                     +--> Withheld   -- a handover, or a change of the members -+
//!                     +--> Dropped    -- a commit or a seek ---------------------+
//!                     |                                                          |
//!   +--------> Tracked::refresh <------------------------------------------------+
//!   |                 |      ^
//!   |                 v      | a poll has room
//!   |                Due --> Queued
//!   |                 |
//!   |                 | a waiting poll gets the turn
//!   |                 v
//!   +------------- InTurn
//!     the session has sent records, or gives the turn back
//! ```
//!
//! A failure, a timeout and the return of an event can happen in any state. They *rewind* the stream: its next turn
//! starts at the committed position, and the hold ends as soon as no turn is open.
//!
//! | Part | Decides |
//! |---|---|
//! | [`Assignment`] | Which member gets a stream, and which one holds it |
//! | [`Failures`] | When a failed stream continues, and with which limits |
//! | [`Attachment`](super::attachment::Attachment) | The order of the turns of one session |
//! | [`Members`](super::members::Members) | When a member is gone, and when its events time out |

use model::consumer::ConsumerId;
use model::planted_bugs::planted;

use super::assignment::{Assignment, Tenure};
use super::failures::Failures;
use crate::event::Retry;
use crate::stream::state::Stream;

/// The state of a stream for the session of one member. See the diagram above.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryState {
    /// It has records for the session, and its next turn has these rules.
    Due(Retry),
    /// It waits for a poll that has room.
    Queued,
    /// The session has a turn of it.
    InTurn,
    /// The session has sent all of its records. The member may not have committed them yet.
    Delivered,
    /// It waits for the end of a delay, for the commit of earlier records, or for the end of its restore.
    Delayed,
    /// Another member is its assignee, or still holds it.
    Withheld,
    /// The session has given up on it.
    Dropped,
}

/// The state of a consumer's streams that all of its members in one group share.
#[derive(Debug)]
pub(super) struct SharedStreams {
    pub(super) assignment: Assignment,
    pub(super) failures: Failures,
}

/// The part of a stream's state that a session's attachment stores. Most streams need none.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tracked {
    /// The first sequence number that has not been delivered.
    pub(super) next_seq_num: u64,
    /// The generation of the position from which the delivery has started.
    pub(super) generation: u32,
    pub(super) state: TurnState,
    pub(super) route: Route,
}

/// The progress of a stream's current turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TurnState {
    /// There is none. The stream's row, its assignee and its failures determine its [`DeliveryState`].
    #[default]
    Idle,
    Queued,
    Open,
    /// A turn is open, but the stream has been rewound since its grant. Whatever it delivers does not count.
    Obsolete,
    /// The session has dropped the stream.
    Dropped,
}

/// The way to its next turn for a stream whose next record may be in the tier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Route {
    /// The record must be looked up first.
    #[default]
    Lookup,
    /// The record is still on disk, so the turn is in the fast lane.
    Local,
    /// The last turn has delivered nothing. At the front of its sweep, the stream might take every turn.
    Unordered,
}

impl Tracked {
    /// Follows the stream's commits and seeks, unless it has a turn or waits for one. Returns its state for the member
    /// with `tenure`.
    pub(super) fn refresh(
        &mut self,
        consumer: ConsumerId,
        tenure: Tenure,
        stream: &Stream,
        shared: &SharedStreams,
    ) -> DeliveryState {
        if self.state == TurnState::Queued {
            return DeliveryState::Queued;
        }
        if planted!(self.state.has_open_turn(), TurnsOverlap => false) {
            return DeliveryState::InTurn;
        }
        if let Some(position) = stream.position_of(consumer).filter(|it| it.invalidates(self.generation)) {
            *self = Self { generation: position.generation, ..Self::default() };
        }
        let committed = stream.committed_by(consumer);
        // A commit or a seek can pass the records that could not be read.
        if self.state == TurnState::Dropped && committed <= self.next_seq_num {
            return DeliveryState::Dropped;
        }
        self.state = TurnState::Idle;
        self.next_seq_num = stream.skipped.next_unskipped(self.next_seq_num.max(committed));
        // The session may have read beyond the tail, from a replica that is further along.
        if self.next_seq_num >= stream.tail.seq_num {
            return DeliveryState::Delivered;
        }
        if !shared.assignment.permits(tenure, stream.id, self.next_seq_num) {
            return DeliveryState::Withheld;
        }
        let retry = shared.failures.retry_of(stream, self.next_seq_num).filter(|_| !stream.config.is_restoring);
        retry.map_or(DeliveryState::Delayed, DeliveryState::Due)
    }
}

impl TurnState {
    pub(super) const fn has_open_turn(self) -> bool {
        matches!(self, Self::Open | Self::Obsolete)
    }
}
