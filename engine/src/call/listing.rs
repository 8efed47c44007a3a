//! The calls that list the streams of a basin.

use model::{BasinId, GroupId, NamePrefix, StreamInfo, StreamName};

use super::Call;
use crate::event::{ClassRequest, Op, Reply};

/// Streams in the order of their names.
#[derive(Debug, Clone)]
pub struct ListedStreams {
    /// The streams.
    pub streams: Vec<StreamInfo>,
    /// True if more streams follow.
    pub has_more: bool,
}

/// Lists the streams of a basin that are on one shard.
#[derive(Debug, Clone)]
pub struct ListStreams {
    /// The basin.
    pub basin_id: BasinId,
    /// The prefix that names must have.
    pub prefix: NamePrefix,
    /// Only names that sort after this one are listed.
    pub start_after: NamePrefix,
    /// Maximum number of streams.
    pub limit: usize,
}

impl Call for ListStreams {
    type Output = ListedStreams;

    fn into_op(self) -> Op {
        let Self { basin_id, prefix, start_after, limit } = self;
        Op::ListStreams { basin_id, prefix, start_after, limit }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Streams(streams, has_more) = reply {
            Ok(ListedStreams { streams, has_more })
        } else {
            Err(reply.into())
        }
    }
}

/// Lists the streams of a basin in one Raft group, on its leader.
#[derive(Debug, Clone)]
pub struct ListGroupStreams {
    /// The Raft group.
    pub group: GroupId,
    /// The basin.
    pub basin_id: BasinId,
    /// The prefix that names must have.
    pub prefix: NamePrefix,
    /// Only names that sort after this one are listed.
    pub start_after: NamePrefix,
    /// Maximum number of streams.
    pub limit: usize,
}

impl Call for ListGroupStreams {
    type Output = ListedStreams;

    fn into_op(self) -> Op {
        let Self { group, basin_id, prefix, start_after, limit } = self;
        Op::ListGroupStreams { group, basin_id, prefix, start_after, limit }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        let Reply::GroupStreams(rows, has_more) = reply else { return Err(reply.into()) };
        let streams = rows.into_iter().map(|(row, claimed_by)| StreamInfo { claimed_by, ..row }).collect();
        Ok(ListedStreams { streams, has_more })
    }
}

/// Looks up at most one page of streams in a class shard, and returns those that exist.
#[derive(Debug, Clone)]
pub struct FindClassStreams {
    /// The group of the class shard.
    pub group: GroupId,
    /// The basin.
    pub basin_id: BasinId,
    /// The stream names, in order.
    pub names: Vec<StreamName>,
}

impl Call for FindClassStreams {
    type Output = Vec<StreamInfo>;

    fn into_op(self) -> Op {
        let Self { group, basin_id, names } = self;
        Op::Class { group, request: ClassRequest::Streams { basin_id, names } }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Streams(streams, _) = reply { Ok(streams) } else { Err(reply.into()) }
    }
}
