//! The driver of the production [`ConsumerReconciler`], which runs on the leader of group 0.

use coordinators::CoordinatorRequest;
use engine::event::{ConsumerAction, Op, Reply};
use engine::tasks::consumer_reconciler::ConsumerReconciler;
use model::GroupId;
use model::consumer::ConsumerKey;
use registry::{ConsumerChange, RegistryRequest};

use super::{Caller, ConsumerWorkload};
use crate::cluster::worker::{ClientRequest, Destination};
use crate::cluster::{Cluster, NodeEvent};

pub(super) struct ReconcilerTask {
    term: u64,
    machine: ConsumerReconciler,
}

/// The context of a reconciler's request.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReconcilerCall {
    term: u64,
    lane: GroupId,
}

impl ConsumerWorkload {
    /// Starts, stops or polls the reconciler of a node.
    pub(super) fn drive_reconciler(&mut self, cluster: &mut Cluster, node: usize) {
        // A leader that serves has published the rows of all earlier terms.
        let replicas = cluster.machines(node).flat_map(|machine| machine.replica_reports());
        let term = replicas.filter(|it| it.group == GroupId::METADATA && it.is_serving).map(|it| it.term).max();
        self.reconcilers.retain(|other, task| *other != node || Some(task.term) == term);
        let Some(term) = term else { return };
        let start = || ReconcilerTask { term, machine: ConsumerReconciler::new(term) };
        let task = self.reconcilers.entry(node).or_insert_with(start);
        let now_ms = cluster.now_us / 1000;
        let groups = cluster.routes.data_groups().to_vec();
        let requests = task.machine.poll(now_ms, &cluster.process(node).registry, &groups);
        for (lane, op) in requests {
            if let Some(key) = uninstalled_by(&op).filter(|_| cluster.has_faults && self.rng.one_in(2)) {
                self.send_late_installation(cluster, node, key);
            }
            cluster.submit_for(node, Destination::Leader, Caller::Reconciler(ReconcilerCall { term, lane }), op);
        }
    }

    pub(super) fn on_reconciler_reply(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        call: ReconcilerCall,
        reply: Reply,
    ) {
        let Some(task) = self.reconcilers.get_mut(&node).filter(|task| task.term == call.term) else { return };
        let result = if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) };
        let now_ms = cluster.now_us / 1000;
        task.machine.on_reply(now_ms, &cluster.process(node).registry, call.lane, result);
        self.drive_reconciler(cluster, node);
    }

    /// Delivers an installation that has timed out long ago, just after the groups have removed its consumer.
    fn send_late_installation(&mut self, cluster: &mut Cluster, node: usize, key: ConsumerKey) {
        let Some(consumer) = cluster.process(node).registry.consumer(key).cloned() else { return };
        let action = ConsumerAction::Install { consumer: key, prefix: consumer.prefix.clone(), start: consumer.start };
        let op = Op::consumer(self.rng.pick(cluster.routes.data_groups()), action);
        let request = ClientRequest { token: cluster.next_token(node), destination: Destination::Leader, op };
        cluster.schedule_on(node, self.rng.delay_us(LATE_US), NodeEvent::LateRequest(Box::new(request)));
        cluster.counts.late_installations += 1;
    }
}

/// Returns the consumer that `op` reports as removed from all groups, if it is such a report.
fn uninstalled_by(op: &Op) -> Option<ConsumerKey> {
    if let Op::Coordinator { request, .. } = op
        && let CoordinatorRequest::Registry(RegistryRequest::Consumer { basin, change }) = &**request
        && let ConsumerChange::MarkUninstalled(id) = change
    {
        return Some(ConsumerKey { basin: *basin, id: *id });
    }
    None
}

/// The mean time from that report to the late installation.
const LATE_US: u64 = 50_000;
