//! The background tasks of the Kafka API. Those whose work grows with the load are spread over the workers. The others
//! run on a node's first worker.

use std::rc::Rc;
use std::sync::Arc;

use node::settings::kafka_listeners::BoundListener;
use node::worker::{Worker, spawn_essential};

use crate::consumer_groups::{lag, revocation};
use crate::context::KafkaWorker;
use crate::transactions::{markers, rewinds};
use crate::{reconciler, registration};

/// Starts the tasks that a node needs even without a Kafka listener, because it may lead the metadata group.
pub fn start_for_node(worker: &Rc<Worker>) {
    spawn_essential("topic reconciler", reconciler::run_reconciler(Rc::clone(worker)));
    spawn_essential("transactions after a rewind", rewinds::end_after_each_rewind(Rc::clone(worker)));
}

/// Starts the tasks of worker number `index`. It delivers markers even without a Kafka listener, because its node may
/// lead the Raft group of a coordinator.
pub fn start_for_worker(worker: &Rc<Worker>, index: u16, workers_count: u16) {
    spawn_essential("transaction markers", markers::run_marker_delivery(Rc::clone(worker), index, workers_count));
    if worker.services.has_kafka_listener {
        for shard in worker.services.router.shards().filter(|shard| shard.0 % workers_count == index) {
            spawn_essential("group member revocation", revocation::remove_revoked_members(Rc::clone(worker), shard));
        }
    }
}

/// Starts the tasks of a node that accepts Kafka clients.
pub fn start_for_listeners(kafka: Rc<KafkaWorker>, listeners: Vec<Arc<BoundListener>>) {
    let worker = &kafka.worker;
    let settings = &kafka.settings;
    if let Some(interval) = settings.kafka_lag_interval.nonzero() {
        spawn_essential("consumer lag sampler", lag::sample_periodically(Rc::clone(worker), interval));
    }
    for listener in &listeners {
        tracing::info!(advertised = %listener.advertised, listener = %listener.name, "accepting Kafka clients");
    }
    spawn_essential("broker registration", async move { registration::run_registration(&kafka, &listeners).await });
}
