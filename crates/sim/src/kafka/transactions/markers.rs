//! The task that takes markers from the transaction coordinator of one data group, delivers them, and reports back.

use coordinators::consumer_groups::{GroupRequest, GroupResponse};
use coordinators::transactions::{MarkerDelivery, Participant, TransactionRequest, TransactionResponse};
use engine::event::{Op, Reply};
use model::kafka::ErrorCode;
use model::{Failure, GroupId, Rejected};

use super::histories::Histories;
use super::transaction_response;
use crate::kafka::group::group_response;
use crate::kafka::{Connection, transient_failure};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct MarkerTask {
    group: GroupId,
    /// The number of the latest poll.
    last_poll: u64,
    /// The time of the next poll. A poll is repeated, because its node may have been deposed without noticing.
    poll_at_us: u64,
    /// The requests that follow from replies.
    due: Vec<(MarkerCall, Op)>,
}

/// The context of a request. Each has the number of the poll that it belongs to.
#[derive(Debug, Clone)]
pub(crate) enum MarkerCall {
    Take(u64),
    Write(u64, Box<MarkerDelivery>),
    Report(u64),
}

impl MarkerTask {
    pub(super) const fn new(group: GroupId) -> Self {
        Self { group, last_poll: 0, poll_at_us: 0, due: Vec::new() }
    }

    pub(super) fn poll(&mut self, now_us: u64) -> Vec<(MarkerCall, Op)> {
        if now_us >= self.poll_at_us {
            self.last_poll += 1;
            self.poll_at_us = now_us + POLL_TIMEOUT_US;
            let op = Op::transaction(self.group, TransactionRequest::TakeMarkers);
            self.due.push((MarkerCall::Take(self.last_poll), op));
        }
        std::mem::take(&mut self.due)
    }

    pub(super) fn on_reply(
        &mut self,
        call: MarkerCall,
        reply: Reply,
        histories: &Histories,
    ) -> Result<(), ScenarioViolation> {
        match call {
            MarkerCall::Take(poll) => {
                let is_failed = transient_failure(&reply).is_some();
                if poll == self.last_poll {
                    self.poll_at_us = histories.now_us + if is_failed { RETRY_US } else { 0 };
                }
                if !is_failed {
                    self.on_taken(poll, transaction_response(reply)?, histories)?;
                }
            }
            MarkerCall::Write(poll, delivery) => {
                let in_doubt = Rejected::Kafka(ErrorCode::ConcurrentTransactions);
                let is_in_doubt = matches!(&reply, Reply::Failed(Failure::Rejected(it)) if *it == in_doubt);
                let must_retry = transient_failure(&reply).is_some() || (is_in_doubt && histories.is_rewinding);
                let is_done = !must_retry && is_written(reply)?;
                let request = TransactionRequest::ReportMarker { delivery: *delivery, is_done };
                self.due.push((MarkerCall::Report(poll), Op::transaction(self.group, request)));
            }
            MarkerCall::Report(_) => {}
        }
        Ok(())
    }

    fn on_taken(
        &mut self,
        poll: u64,
        response: TransactionResponse,
        histories: &Histories,
    ) -> Result<(), ScenarioViolation> {
        let TransactionResponse::Markers(deliveries) = response else {
            return Err(violation!("unexpected response to a poll for markers: {response:?}"));
        };
        for delivery in deliveries {
            let op = match &delivery.participant {
                Participant::Partition { topic_id, index } => {
                    let target = histories.partition_with_index(*index).history.target().clone();
                    Op::write_marker(target, *topic_id, delivery.marker)
                }
                Participant::Group(_) => histories.offsets.op(|key| GroupRequest::WriteMarker(key, delivery.marker)),
            };
            self.due.push((MarkerCall::Write(poll, Box::new(delivery)), op));
        }
        Ok(())
    }
}

impl MarkerCall {
    /// Returns the connection of a request to the coordinator. The task reports to the node that it has polled.
    pub(super) const fn connection(&self, task: usize) -> Option<Connection> {
        match self {
            Self::Take(poll) | Self::Report(poll) => Some(Connection::Markers { poll: *poll, task }),
            Self::Write(..) => None,
        }
    }
}

fn is_written(reply: Reply) -> Result<bool, ScenarioViolation> {
    Ok(matches!(reply, Reply::Done) || group_response(reply)? == GroupResponse::Done)
}

const POLL_TIMEOUT_US: u64 = 500_000;
const RETRY_US: u64 = 20_000;
