//! The calls that operate on a Kafka partition, or go to a Kafka coordinator.

use coordinators::CoordinatorResponse;
use coordinators::consumer_groups::{GroupRequest, GroupResponse};
use coordinators::producers::{Guard, ProducerStatus};
use coordinators::transactions::{TransactionRequest, TransactionResponse};
use model::kafka::{ProducerEpoch, TopicId};
use model::{GroupId, Position};

use super::Call;
use crate::event::{Appended, Op, Produce, ProducersAction, Reply, Target};

impl Call for Produce {
    type Output = Appended;

    fn into_op(self) -> Op {
        Op::Produce(Box::new(self))
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Appended(appended) = reply { Ok(appended) } else { Err(reply.into()) }
    }
}

/// Trims a partition without appending a command record. Returns the first sequence number that is kept.
#[derive(Debug, Clone)]
pub struct TrimStream {
    /// The stream.
    pub target: Target,
    /// The topic to which the stream must be bound.
    pub topic_id: TopicId,
    /// The first sequence number to keep, or `None` to keep no record.
    pub up_to: Option<u64>,
}

impl Call for TrimStream {
    type Output = u64;

    fn into_op(self) -> Op {
        let Self { target, topic_id, up_to } = self;
        Op::TrimStream { target, topic_id: Box::new(topic_id), up_to }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Trimmed(seq_num) = reply { Ok(seq_num) } else { Err(reply.into()) }
    }
}

/// Returns the applied state of all producers of a partition.
#[derive(Debug, Clone)]
pub struct DescribeProducers {
    /// The stream.
    pub target: Target,
    /// The topic to which the stream must be bound.
    pub topic_id: TopicId,
}

impl Call for DescribeProducers {
    type Output = Vec<ProducerStatus>;

    fn into_op(self) -> Op {
        let Self { target, topic_id } = self;
        Op::producers(target, topic_id, ProducersAction::Describe)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Producers(producers) = reply { Ok(producers) } else { Err(reply.into()) }
    }
}

/// Prepares a transactional batch. Returns the tail if the coordinator must confirm the transaction first.
#[derive(Debug, Clone)]
pub struct CheckTransaction {
    /// The stream.
    pub target: Target,
    /// The topic to which the stream must be bound.
    pub topic_id: TopicId,
    /// The producer of the batch.
    pub producer: ProducerEpoch,
    /// The guard from an earlier check. See [`ProducersAction::Check`].
    pub guard: Option<Guard>,
}

impl Call for CheckTransaction {
    type Output = Option<Position>;

    fn into_op(self) -> Op {
        let Self { target, topic_id, producer, guard } = self;
        Op::producers(target, topic_id, ProducersAction::Check { producer, guard })
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Tail(tail) => Ok(Some(tail)),
            Reply::Done => Ok(None),
            other => Err(other.into()),
        }
    }
}

/// Sends a request to the coordinator of the consumer groups in a Raft group.
#[derive(Debug, Clone)]
pub struct GroupCoordinator {
    /// The Raft group.
    pub group: GroupId,
    /// The request.
    pub request: GroupRequest,
}

impl Call for GroupCoordinator {
    type Output = GroupResponse;

    fn into_op(self) -> Op {
        let Self { group, request } = self;
        Op::consumer_group(group, request)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        let Reply::Coordinator(response) = reply else { return Err(reply.into()) };
        if let CoordinatorResponse::Groups(response) = *response {
            Ok(response)
        } else {
            Err(Reply::Coordinator(response).into())
        }
    }
}

/// Sends a request to the coordinator of the transactions in a Raft group.
#[derive(Debug, Clone)]
pub struct TransactionCoordinator {
    /// The Raft group.
    pub group: GroupId,
    /// The request.
    pub request: TransactionRequest,
}

impl Call for TransactionCoordinator {
    type Output = TransactionResponse;

    fn into_op(self) -> Op {
        let Self { group, request } = self;
        Op::transaction(group, request)
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        let Reply::Coordinator(response) = reply else { return Err(reply.into()) };
        if let CoordinatorResponse::Transactions(response) = *response {
            Ok(response)
        } else {
            Err(Reply::Coordinator(response).into())
        }
    }
}
