//! The calls that append and read the records of a stream.

use model::config::StreamCipher;
use model::{Epoch, Failure, GroupId, Position, StreamId};

use super::Call;
use crate::event::{
    Append, Appended, Follow, GroupQuery, Op, Read, ReadReply, Reply, StreamSpec, StreamStatus, Target, Watch,
};

/// The reply to an [`Append`] that has not failed.
#[derive(Debug, Clone, Copy)]
pub enum AppendOutcome {
    /// The batch is durable.
    Appended(Appended),
    /// The batch was not appended, because the stream with this ID requires the given cipher.
    CipherMismatch(StreamId, Option<StreamCipher>),
}

impl Call for Append {
    type Output = AppendOutcome;

    fn into_op(self) -> Op {
        Op::Append(self)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Appended(appended) => Ok(AppendOutcome::Appended(appended)),
            Reply::CipherMismatch(stream, cipher) => Ok(AppendOutcome::CipherMismatch(stream, cipher)),
            other => Err(other.into()),
        }
    }
}

impl Call for Read {
    type Output = ReadReply;

    fn into_op(self) -> Op {
        Op::Read(self)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Read(read) = reply { Ok(read) } else { Err(reply.into()) }
    }
}

impl Call for Follow {
    type Output = ReadReply;

    fn into_op(self) -> Op {
        Op::Follow(self)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Read(read) = reply { Ok(read) } else { Err(reply.into()) }
    }
}

impl Call for Watch {
    type Output = Vec<Result<StreamStatus, Failure>>;

    fn into_op(self) -> Op {
        Op::Watch(self)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Watched(statuses) = reply { Ok(statuses) } else { Err(reply.into()) }
    }
}

/// Returns the ID of a stream, and its cipher if it is encrypted.
#[derive(Debug, Clone)]
pub struct OpenSession {
    /// The stream.
    pub target: Target,
    /// Present if a missing stream is to be created.
    pub create: Option<StreamSpec>,
}

impl Call for OpenSession {
    type Output = (StreamId, Option<StreamCipher>);

    fn into_op(self) -> Op {
        let Self { target, create } = self;
        Op::OpenSession { target, create }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::SessionOpened(stream, cipher) = reply { Ok((stream, cipher)) } else { Err(reply.into()) }
    }
}

/// Removes the epoch of a stream. Succeeds also if the stream has none.
#[derive(Debug, Clone)]
pub struct ClearEpoch {
    /// The stream.
    pub target: Target,
    /// The epoch that the stream must have.
    pub epoch: Epoch,
}

impl Call for ClearEpoch {
    type Output = ();

    fn into_op(self) -> Op {
        let Self { target, epoch } = self;
        Op::ClearEpoch { target, epoch }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if matches!(reply, Reply::Done) { Ok(()) } else { Err(reply.into()) }
    }
}

/// Returns the ID and the durable tail of a stream.
#[derive(Debug, Clone)]
pub struct Locate {
    /// The stream.
    pub target: Target,
    /// Present if a missing stream is to be created.
    pub create: Option<StreamSpec>,
}

impl Call for Locate {
    type Output = (StreamId, Position);

    fn into_op(self) -> Op {
        let Self { target, create } = self;
        Op::Locate { target, create }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Located(stream, tail) = reply { Ok((stream, tail)) } else { Err(reply.into()) }
    }
}

/// Returns the durable tail of a stream.
#[derive(Debug, Clone)]
pub struct CheckTail {
    /// The stream.
    pub target: Target,
    /// Present if a missing stream is to be created.
    pub create: Option<StreamSpec>,
}

impl Call for CheckTail {
    type Output = Position;

    fn into_op(self) -> Op {
        let Self { target, create } = self;
        Op::CheckTail { target, create }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Tail(tail) = reply { Ok(tail) } else { Err(reply.into()) }
    }
}

/// Returns the statuses of streams of one Raft group. Unlike a watch, the reply is confirmed by a quorum.
#[derive(Debug, Clone)]
pub struct QueryStatuses {
    /// The Raft group.
    pub group: GroupId,
    /// At most [`Watch::STREAMS_MAX`] streams.
    pub streams: Vec<Target>,
    /// If present, each status includes the aborted ranges that end at or after this sequence number.
    pub aborted_from: Option<u64>,
}

impl Call for QueryStatuses {
    type Output = Vec<Result<StreamStatus, Failure>>;

    fn into_op(self) -> Op {
        let Self { group, streams, aborted_from } = self;
        Op::QueryGroup { group, query: GroupQuery::Statuses { streams, aborted_from } }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Watched(statuses) = reply { Ok(statuses) } else { Err(reply.into()) }
    }
}
