//! Connects the Kafka workload to a cluster (`millrace-sim --kafka`). Without that option, nothing here has any effect.

use engine::event::{HOME_NODE, Op, Reply};
use model::config::BasinConfig;
use model::{BasinName, Failure, GroupId, Holder, Unavailable};

use super::bit_rot::WantedRecord;
use super::layout::NODE_SHARDS_MAX;
use super::worker::{ClientRequest, Destination};
use super::{Actor, Cluster, NodeEvent, PendingClusterRequest};
use crate::kafka::{Call, Connection, KafkaWorkload, POLL_US, WorkloadPhase};
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Creates the topic and starts the Kafka clients, if the run has any.
    pub(super) fn start_kafka(&mut self) -> Result<(), ScenarioViolation> {
        if !self.scenario.has_kafka {
            return Ok(());
        }
        let basin = BasinName::try_from(BASIN).expect("valid");
        let reply = self.send_with_retries(&Op::EnsureBasin {
            basin,
            config: BasinConfig::default(),
            holder: Holder::ANONYMOUS,
        })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("unexpected reply to EnsureBasin: {reply:?}")) };
        let mut workload = KafkaWorkload::new(self.rng.below(u64::MAX), &self.routes, &info);
        if self.scenario.has_rewinds() {
            workload.abort_in_compacted_partition();
        }
        for op in workload.setup_ops() {
            self.send_with_retries(&op)?;
        }
        self.kafka = Some(workload);
        self.schedule_actor(Actor::Kafka, POLL_US);
        Ok(())
    }

    pub(super) fn drive_kafka(&mut self) {
        self.schedule_actor(Actor::Kafka, POLL_US);
        if !self.is_compaction_paused() {
            self.drive_compactors();
        }
        self.drive_rewind_tasks();
        let Some(workload) = &mut self.kafka else { return };
        for (call, op) in workload.poll(self.now_us) {
            let node = self.connect(call.connection(), op.replica_group().expect("a Kafka request belongs to a group"));
            if !self.is_running(node) {
                self.on_kafka_reply_lost(call);
                continue;
            }
            let token = self.next_token(node);
            let destination = Destination::Local(Some(HOME_NODE));
            self.pending.insert(token, PendingClusterRequest::Kafka(call, WantedRecord::of(&op)));
            if self.has_faults && self.rng.one_in(50) {
                // The client gives up on a slow connection, whose request still arrives.
                let request = ClientRequest { token, destination, op };
                let after_us = self.rng.delay_us(LATE_US);
                self.schedule_on(node, after_us, NodeEvent::LateRequest(Box::new(request)));
            } else {
                self.submit_to(node, destination, token, op);
            }
        }
    }

    /// Delivers the requests of each shard's compactor, which runs in the same process.
    fn drive_compactors(&mut self) {
        for node in 0..self.nodes.len() {
            for shard in self.running_shards(node).map(|(shard, _)| shard).collect::<Vec<_>>() {
                let compactor = node * NODE_SHARDS_MAX + shard;
                let request = self.kafka.as_mut().and_then(|workload| workload.poll_compactor(self.now_us, compactor));
                let Some((call, op)) = request else { continue };
                let token = self.next_token(node);
                self.pending.insert(token, PendingClusterRequest::Kafka(call, WantedRecord::of(&op)));
                self.send_to_shard(node, shard, token, None, op);
            }
        }
    }

    pub(super) fn on_kafka_reply(
        &mut self,
        call: Call,
        wanted: Option<WantedRecord>,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        if matches!(reply, Reply::Failed(Failure::Corrupt(_))) && wanted.is_some_and(|it| self.may_fail_for_rot(it)) {
            // The client retries, as after any other failure.
            self.on_kafka_reply_lost(call);
            return Ok(());
        }
        self.kafka.as_mut().map_or(Ok(()), |workload| workload.on_reply(call, reply))
    }

    pub(super) fn on_kafka_reply_lost(&mut self, call: Call) {
        let reply = Reply::Failed(Unavailable::LeaderUnreachable.into());
        self.on_kafka_reply(call, None, reply).expect("an unknown outcome violates no rule");
    }

    /// Verifies that the clients finish their work once the faults have ended, and then stops them.
    pub(super) fn finish_kafka(&mut self) -> Result<(), ScenarioViolation> {
        let Some(workload) = &mut self.kafka else { return Ok(()) };
        workload.set_phase(WorkloadPhase::Settling);
        let until_us = self.now_us + SETTLE_US_MAX;
        while let Some(work) = self.kafka.as_ref().and_then(KafkaWorkload::unfinished_work) {
            if self.now_us >= until_us {
                return Err(violation!("after the faults have ended, {work}"));
            }
            self.run_for(100_000)?;
        }
        self.kafka.iter_mut().for_each(|workload| workload.set_phase(WorkloadPhase::Stopped));
        self.run_for(SESSIONS_END_US)
    }

    /// Verifies the partitions and offsets through their leaders.
    pub(super) fn verify_kafka(&mut self) -> Result<(), ScenarioViolation> {
        let Some(mut workload) = self.kafka.take() else { return Ok(()) };
        let result = workload.verify(|op| self.send_with_retries(&op));
        self.kafka = Some(workload);
        result
    }

    /// Returns the node for a request to `group`, which is the same for all requests of a connection.
    fn connect(&mut self, connection: Option<Connection>, group: GroupId) -> usize {
        let Some(connection) = connection else { return self.choose_broker(group) };
        if let Some((_, node)) = self.kafka_connections.iter().rfind(|(known, _)| *known == connection) {
            return *node;
        }
        let node = self.choose_broker(group);
        self.kafka_connections.drain(..self.kafka_connections.len().saturating_sub(CONNECTIONS_MAX));
        self.kafka_connections.push_back((connection, node));
        node
    }

    /// Returns a node that considers itself the leader of `group`, which may be a deposed one, or rarely any node.
    fn choose_broker(&mut self, group: GroupId) -> usize {
        let leaders: Vec<_> = (0..self.nodes.len()).filter(|node| self.leads(*node, group)).collect();
        if leaders.is_empty() || self.rng.one_in(20) {
            self.rng.index(self.nodes.len())
        } else {
            self.rng.pick(&leaders)
        }
    }
}

/// The name of the basin that has the partitions.
pub(super) const BASIN: &str = "kafka-basin";

/// The number of connections that are remembered. No fetch lasts long enough to be forgotten.
const CONNECTIONS_MAX: usize = 1_024;

/// The mean delivery delay of a request on a slow connection.
const LATE_US: u64 = 300_000;

/// The time in which the clients must finish after the faults. A stalled consumer takes up to 12 s to notice, and
/// compaction reads one chunk of the tier at a time.
const SETTLE_US_MAX: u64 = 90_000_000;

/// The time after which every member of a consumer group has expired.
const SESSIONS_END_US: u64 = 10_000_000;
