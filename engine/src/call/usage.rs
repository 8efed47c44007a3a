//! The calls that return the stored metered bytes of each basin, in the order of the basins.

use model::{BasinId, GroupId};

use super::Call;
use crate::event::{ClassRequest, GroupQuery, Op, Reply, UsageScope};

/// Returns the storage usage of one shard.
#[derive(Debug, Clone)]
pub struct MeterStorage {
    /// The basins or the stream to measure.
    pub scope: UsageScope,
}

impl Call for MeterStorage {
    type Output = Vec<(BasinId, u64)>;

    fn into_op(self) -> Op {
        let Self { scope } = self;
        Op::MeterStorage(scope)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::StorageUsage(usage) = reply { Ok(usage) } else { Err(reply.into()) }
    }
}

/// Returns the storage usage of one Raft group, on its leader.
#[derive(Debug, Clone)]
pub struct MeterGroupStorage {
    /// The Raft group.
    pub group: GroupId,
    /// The basins or the stream to measure.
    pub scope: UsageScope,
}

impl Call for MeterGroupStorage {
    type Output = Vec<(BasinId, u64)>;

    fn into_op(self) -> Op {
        let Self { group, scope } = self;
        Op::QueryGroup { group, query: GroupQuery::Storage(scope) }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::StorageUsage(usage) = reply { Ok(usage) } else { Err(reply.into()) }
    }
}

/// Returns the storage usage of one class shard.
#[derive(Debug, Clone)]
pub struct MeterClassStorage {
    /// The group of the class shard.
    pub group: GroupId,
    /// The basins or the stream to measure.
    pub scope: UsageScope,
}

impl Call for MeterClassStorage {
    type Output = Vec<(BasinId, u64)>;

    fn into_op(self) -> Op {
        let Self { group, scope } = self;
        Op::Class { group, request: ClassRequest::Storage(scope) }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::StorageUsage(usage) = reply { Ok(usage) } else { Err(reply.into()) }
    }
}
