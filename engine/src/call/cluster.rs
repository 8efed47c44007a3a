//! The calls that go to the registry or the controller, or query the progress of a Raft group.

use coordinators::CoordinatorResponse;
use model::GroupId;
use registry::{RegistryRequest, RegistryResponse};
use replication::control::{ClusterRequest, ClusterResponse};

use super::Call;
use crate::event::{GroupQuery, LineageStatus, Op, Reply};

impl Call for RegistryRequest {
    type Output = RegistryResponse;

    fn into_op(self) -> Op {
        Op::registry(self)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        let Reply::Coordinator(response) = reply else { return Err(reply.into()) };
        if let CoordinatorResponse::Registry(response) = *response {
            Ok(response)
        } else {
            Err(Reply::Coordinator(response).into())
        }
    }
}

impl Call for ClusterRequest {
    type Output = ClusterResponse;

    fn into_op(self) -> Op {
        Op::Cluster(Box::new(self))
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Cluster(response) = reply { Ok(*response) } else { Err(reply.into()) }
    }
}

/// Returns the leader's applied index. It covers everything that any client has observed in the group.
#[derive(Debug, Clone)]
pub struct AppliedIndex {
    /// The Raft group.
    pub group: GroupId,
}

impl Call for AppliedIndex {
    type Output = u64;

    fn into_op(self) -> Op {
        let Self { group } = self;
        Op::AppliedIndex { group }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Applied(index) = reply { Ok(index) } else { Err(reply.into()) }
    }
}

/// Returns a Raft group's relation to the tier, on its leader.
#[derive(Debug, Clone, Copy)]
pub struct DescribeLineage(pub GroupId);

impl Call for DescribeLineage {
    type Output = LineageStatus;

    fn into_op(self) -> Op {
        Op::QueryGroup { group: self.0, query: GroupQuery::Lineage }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Lineage(status) = reply { Ok(*status) } else { Err(reply.into()) }
    }
}
