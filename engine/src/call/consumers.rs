//! The calls that read and change the positions of a consumer in one Raft group.

use model::consumer::{ConsumerKey, StreamPosition};
use model::{GroupId, NamePrefix};

use super::Call;
use crate::event::{ConsumerAction, ConsumerReply, Op, Reply, StreamRange, StreamSelection};

/// Lists streams of a consumer in preparation of a seek. Returns `None` if the consumer is not installed.
#[derive(Debug, Clone)]
pub struct ListRanges {
    /// The Raft group.
    pub group: GroupId,
    /// The consumer.
    pub consumer: ConsumerKey,
    /// The streams to list.
    pub selection: StreamSelection,
}

impl Call for ListRanges {
    type Output = Option<RangePage>;

    fn into_op(self) -> Op {
        let Self { group, consumer, selection } = self;
        Op::consumer(group, ConsumerAction::Ranges(consumer, selection))
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Consumer(ConsumerReply::Ranges { streams, next }) => Ok(Some(RangePage { streams, next })),
            Reply::Consumer(ConsumerReply::UnusedClass) => Ok(Some(RangePage::default())),
            Reply::Consumer(ConsumerReply::NotInstalled) => Ok(None),
            other => Err(other.into()),
        }
    }
}

/// One page of the streams of a consumer.
#[derive(Debug, Clone, Default)]
pub struct RangePage {
    /// The streams, ordered by name.
    pub streams: Vec<StreamRange>,
    /// The name after which the next page starts, if there may be one.
    pub next: Option<NamePrefix>,
}

/// Raises positions. Returns `None` if the consumer is not installed.
#[derive(Debug, Clone)]
pub struct CommitPositions {
    /// The Raft group.
    pub group: GroupId,
    /// The consumer.
    pub consumer: ConsumerKey,
    /// At most [`StreamPosition::PER_COMMIT_MAX`] positions.
    pub positions: Vec<StreamPosition>,
    /// The lowest term of their cursors.
    pub term: u32,
}

impl Call for CommitPositions {
    type Output = Option<Committed>;

    fn into_op(self) -> Op {
        let Self { group, consumer, positions, term } = self;
        Op::consumer(group, ConsumerAction::Commit { consumer, positions, term })
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Consumer(ConsumerReply::Committed { deleted, stale, refused }) => {
                Ok(Some(Committed { deleted, stale, refused }))
            }
            Reply::Consumer(ConsumerReply::NotInstalled | ConsumerReply::UnusedClass) => Ok(None),
            other => Err(other.into()),
        }
    }
}

/// The positions that a durable commit has ignored, as indexes into the request.
#[derive(Debug, Clone)]
pub struct Committed {
    /// The positions whose streams no longer exist.
    pub deleted: Vec<u32>,
    /// The positions that a seek has invalidated.
    pub stale: Vec<u32>,
    /// The positions that lie beyond a failed event.
    pub refused: Vec<u32>,
}

/// Executes any action on a consumer. Returns `None` if it has succeeded and has nothing to report.
#[derive(Debug, Clone)]
pub struct ConsumerCall {
    /// The Raft group.
    pub group: GroupId,
    /// The action.
    pub action: ConsumerAction,
}

impl Call for ConsumerCall {
    type Output = Option<ConsumerReply>;

    fn into_op(self) -> Op {
        let Self { group, action } = self;
        Op::consumer(group, action)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Consumer(reply) => Ok(Some(reply)),
            Reply::Done => Ok(None),
            other => Err(other.into()),
        }
    }
}
