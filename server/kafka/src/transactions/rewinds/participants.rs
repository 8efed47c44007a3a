//! The requests to the partitions and consumer groups of one basin with which open transactions are found and ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coordinators::consumer_groups::{GroupRequest, GroupResponse, GroupTransaction, Page, ReplicaRead};
use coordinators::producers::ProducerStatus;
use coordinators::transactions::{OpenPart, Participant};
use engine::call::{self, Call};
use engine::event::{BasinInfo, Op, ProducersAction, Target};
use futures_util::{StreamExt as _, stream};
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TopicId, TransactionOutcome};
use model::{Failure, GroupId, Slot, Unavailable};
use node::auth::Access;
use node::service::Services;
use registry::Topic;

use crate::topics::locate_partition;
use crate::transactions::markers::write_to_group;

/// The partitions and consumer groups of a basin.
pub(super) struct Participants<'a> {
    services: &'a Services,
    basin: &'a BasinInfo,
    topics: BTreeMap<TopicId, Arc<Topic>>,
    /// The latest failure of a search. The participants that have responded do not wait for the others.
    failure: Option<ErrorCode>,
}

/// An open part of a transaction.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Found {
    pub(super) part: OpenPart,
    /// The offset of its first record, if it is in a partition.
    pub(super) first_offset: Option<u64>,
}

impl<'a> Participants<'a> {
    pub(super) fn new(services: &'a Services, basin: &'a BasinInfo, topics: Vec<Arc<Topic>>) -> Self {
        Self { services, basin, topics: topics.into_iter().map(|topic| (topic.id, topic)).collect(), failure: None }
    }

    pub(super) const fn basin(&self) -> &BasinInfo {
        self.basin
    }

    /// Returns the open parts in all participants that respond.
    pub(super) async fn find_open(&mut self) -> BTreeSet<Found> {
        let partitions =
            self.topics.values().flat_map(|topic| (0..topic.partitions_count).map(|index| (topic.id, index)));
        let in_partitions = stream::iter(partitions).map(|(topic_id, index)| self.find_in_partition(topic_id, index));
        let in_groups =
            stream::iter(self.services.router.data_groups()).map(|group| self.find_in_consumer_groups(group));
        let results = in_partitions.buffer_unordered(REQUESTS_MAX).chain(in_groups.buffer_unordered(REQUESTS_MAX));
        let mut open = BTreeSet::new();
        for result in results.collect::<Vec<_>>().await {
            match result {
                Ok(found) => open.extend(found),
                Err(failure) => self.failure = Some(ErrorCode::for_coordinator(&failure)),
            }
        }
        open
    }

    /// Fails if a search has missed a participant.
    pub(super) fn check_reached_all(&self) -> Result<(), ErrorCode> {
        self.failure.map_or(Ok(()), Err)
    }

    /// Commits a part that is in doubt. Only a partition has such parts.
    pub(super) async fn commit(&self, found: &Found) -> Result<(), ErrorCode> {
        let Participant::Partition { topic_id, index } = found.part.participant else { return Ok(()) };
        let Some(first_offset) = found.first_offset else { return Ok(()) };
        let action = ProducersAction::CommitInDoubt { producer_id: found.part.producer.id, first_offset };
        let commit = Op::producers(self.target(topic_id, index), topic_id, action);
        self.request(commit).await.map(drop).map_err(|failure| ErrorCode::for_coordinator(&failure))
    }

    /// Aborts a part with a marker of `producer`. That has no effect on a later transaction.
    pub(super) async fn abort(&self, found: &Found, producer: ProducerEpoch) -> Result<(), ErrorCode> {
        let result = match &found.part.participant {
            Participant::Partition { topic_id, index } => {
                let opened_before = found.first_offset.map_or(0, |offset| offset + 1);
                let action = ProducersAction::Abort { producer, opened_before };
                self.request(Op::producers(self.target(*topic_id, *index), *topic_id, action)).await.map(drop)
            }
            Participant::Group(id) => {
                let transaction_number = found.part.last_transaction_number + 1;
                let marker = Marker { producer, outcome: TransactionOutcome::Abort, transaction_number };
                within_timeout(write_to_group(self.services, self.basin, id, marker)).await
            }
        };
        result.map_err(|failure| ErrorCode::for_coordinator(&failure))
    }

    /// Returns the Raft group that stores a participant, unless its topic is deleted.
    pub(super) fn group_of(&self, participant: &Participant) -> Option<GroupId> {
        let router = &self.services.router;
        match participant {
            Participant::Partition { topic_id, index } => {
                locate_partition(router, self.basin, self.topics.get(topic_id)?, *index).map(|target| target.group)
            }
            Participant::Group(id) => Some(router.group(Slot::of_consumer_group(&self.basin.name, id))),
        }
    }

    pub(super) fn name_of(&self, participant: &Participant) -> String {
        match participant {
            Participant::Partition { topic_id, index } => {
                format!("{}-{index}", self.topics.get(topic_id).map_or("", |topic| topic.name.as_str()))
            }
            Participant::Group(id) => format!("consumer group {id}"),
        }
    }

    async fn find_in_partition(&self, topic_id: TopicId, index: u32) -> Result<Vec<Found>, Failure> {
        let describe = call::DescribeProducers { target: self.target(topic_id, index), topic_id };
        let producers = match self.request(describe).await {
            Ok(producers) => producers,
            // The partition has no stream, so it has no transactions.
            Err(Failure::Rejected(_)) => Vec::new(),
            Err(failure) => return Err(failure),
        };
        let found =
            |ProducerStatus { producer, open_offset, is_in_doubt, last_transaction_number, started_s, .. }| {
                let participant = Participant::Partition { topic_id, index };
                let part = OpenPart { producer, participant, last_transaction_number, started_s, is_in_doubt };
                Found { part, first_offset: open_offset }
            };
        Ok(producers.into_iter().filter(|status| status.open_offset.is_some()).map(found).collect())
    }

    async fn find_in_consumer_groups(&self, data_group: GroupId) -> Result<Vec<Found>, Failure> {
        let mut open = Vec::new();
        let mut after = None;
        loop {
            let Page { items, has_more } =
                self.list(data_group, ReplicaRead::Transactions { basin: self.basin.id, after }).await?;
            after = items.last().map(|last| (last.key.clone(), last.producer.id));
            for GroupTransaction { key, producer, last_transaction_number } in items {
                let participant = Participant::Group(key.id().to_owned());
                let part =
                    OpenPart { producer, participant, last_transaction_number, started_s: 0, is_in_doubt: false };
                open.push(Found { part, first_offset: None });
            }
            if !has_more {
                return Ok(open);
            }
        }
    }

    async fn list(&self, data_group: GroupId, read: ReplicaRead) -> Result<Page<GroupTransaction>, Failure> {
        let list = call::GroupCoordinator { group: data_group, request: GroupRequest::ReadReplica(read) };
        let reply =
            within_timeout(self.services.shard_client.authorized(&Access::INTERNAL).request_leader(list)).await?;
        if let GroupResponse::Transactions(page) = reply {
            return Ok(page);
        }
        Err(Unavailable::Conflict.into())
    }

    async fn request<C: Call>(&self, call: C) -> Result<C::Output, Failure> {
        within_timeout(self.services.shard_client.authorized(&Access::INTERNAL).request(call)).await
    }

    fn target(&self, topic_id: TopicId, index: u32) -> Target {
        self.services.router.target(self.basin, self.topics[&topic_id].stream(index))
    }
}

async fn within_timeout<T>(request: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::time::timeout(REQUEST_TIME_MAX, request).await.unwrap_or(Err(Unavailable::LeaderUnreachable.into()))
}

/// The number of requests in flight. A reply can describe 65,536 producers.
const REQUESTS_MAX: usize = 16;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);
