//! The driver of the production [`RewindTask`], which ends Kafka's open transactions after a rewind.

use std::collections::BTreeMap;

use engine::event::{HOME_NODE, Reply};
use engine::tasks::rewinds::{
    CHECK_INTERVAL_MS, RETRY_INTERVAL_MS, RewindRequest, RewindTask, RewindTicket, current_rewinds,
};
use model::{GroupId, Unavailable};

use super::Cluster;
use super::worker::Destination;
use crate::kafka::KafkaWorkload;

/// The task of one process.
pub(super) struct RewindDriver {
    incarnation: u32,
    task: RewindTask,
    /// The time of the next check, or `None` during an attempt.
    check_at_us: Option<u64>,
    /// The requests in flight by token, each with its deadline.
    in_flight: BTreeMap<u64, (RewindTicket, u64)>,
}

impl Cluster {
    pub(super) fn drive_rewind_tasks(&mut self) {
        for node in self.running_nodes() {
            let incarnation = self.nodes[node].incarnation;
            let running = self.rewind_drivers.remove(&node).filter(|driver| driver.incarnation == incarnation);
            let mut driver = running.unwrap_or_else(|| RewindDriver {
                incarnation,
                task: RewindTask::new(self.routes.clone()),
                check_at_us: Some(0),
                in_flight: BTreeMap::new(),
            });
            match driver.check_at_us {
                Some(at_us) if self.now_us < at_us => {}
                Some(_) => self.check_for_rewinds(node, &mut driver),
                None => self.continue_attempt(node, &mut driver),
            }
            self.rewind_drivers.insert(node, driver);
        }
    }

    /// Returns true if the registry has recorded all rewinds, or if the run has no transactions.
    pub(super) fn are_rewinds_handled(&self) -> bool {
        let is_handled = |node: usize| {
            let rewinds = current_rewinds(self.metadata_term(node)?, &self.oracle.map)?;
            Some(self.nodes[node].process.as_ref()?.registry.rewind_report().rewinds == rewinds)
        };
        self.kafka.is_none() || self.leader_of(GroupId::METADATA).and_then(is_handled) == Some(true)
    }

    /// Returns the term in which a node serves group 0. It has then published the rows of all earlier terms.
    fn metadata_term(&self, node: usize) -> Option<u64> {
        self.replica(node, GroupId::METADATA).filter(|replica| replica.is_serving).map(|replica| replica.term)
    }

    fn check_for_rewinds(&mut self, node: usize, driver: &mut RewindDriver) {
        driver.check_at_us = Some(self.now_us + CHECK_INTERVAL_MS * 1000);
        let term = self.metadata_term(node);
        let Some(process) = &self.nodes[node].process else { return };
        let handled = process.registry.rewind_report();
        let rewinds = driver.task.observe(self.now(node).wall_ms, term, &process.worker.routing.map, handled);
        let Some(rewinds) = rewinds else { return };
        driver.task.begin(handled, self.kafka.iter().map(KafkaWorkload::transactional_partitions).collect());
        driver.check_at_us = None;
        self.note(node, format_args!("starts to end the transactions after the rewinds {rewinds:?}"));
    }

    fn continue_attempt(&mut self, node: usize, driver: &mut RewindDriver) {
        let has_ended = |token: &u64, request: &mut (RewindTicket, u64)| {
            self.replies.contains_key(token) || self.now_us >= request.1
        };
        for (token, (ticket, _)) in driver.in_flight.extract_if(.., has_ended).collect::<Vec<_>>() {
            let reply = self.replies.remove(&token).unwrap_or(Reply::Failed(Unavailable::LeaderUnreachable.into()));
            let result = if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) };
            for part in driver.task.on_reply(ticket, result) {
                self.counts.aborted_parts += 1;
                self.note(node, format_args!("aborts {part:?}"));
            }
        }
        while let Some(RewindRequest { ticket, op, is_local }) = driver.task.next_request() {
            let token = self.next_token(node);
            let destination = if is_local { Destination::Local(Some(HOME_NODE)) } else { Destination::Leader };
            driver.in_flight.insert(token, (ticket, self.now_us + REQUEST_US_MAX));
            self.submit_to(node, destination, token, op);
        }
        if driver.in_flight.is_empty() {
            let failure = driver.task.failure();
            let pause_ms = if failure.is_some() { RETRY_INTERVAL_MS } else { CHECK_INTERVAL_MS };
            driver.check_at_us = Some(self.now_us + pause_ms * 1000);
            self.note(node, format_args!("has tried to end the transactions; its failure: {failure:?}"));
        }
    }
}

const REQUEST_US_MAX: u64 = 20_000_000;
