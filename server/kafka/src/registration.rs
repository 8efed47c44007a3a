//! The registration of this node's Kafka listeners, from which every node learns their addresses
//! (docs/contributors/design/kafka.md#listeners).

use std::sync::Arc;
use std::time::Duration;

use model::{Failure, Rejected};
use node::service::Services;
use node::settings::kafka_listeners::BoundListener;
use registry::{Broker, DEFAULT_LISTENER, ListenerAddress, RegistryRequest, RegistryResponse};

use super::context::KafkaWorker;

/// Keeps this node's addresses registered. Never returns.
pub(crate) async fn run_registration(kafka: &KafkaWorker, listeners: &[Arc<BoundListener>]) {
    let services = &kafka.worker.services;
    let own = own_broker(kafka, listeners);
    let mut last_reason = None;
    loop {
        services.router.await_registry_view(|| !is_registered(services, &own)).await;
        match register(services, &own).await {
            Ok(()) => last_reason = None,
            Err(Failure::Rejected(reason)) if last_reason.as_ref() != Some(&reason) => {
                tracing::warn!(error = %reason, "cannot serve Kafka clients yet; will retry");
                last_reason = Some(reason);
            }
            Err(error) => tracing::debug!(%error, "cannot register as a Kafka broker; will retry"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the broker that this node should be, apart from its ID, which the registry assigns.
fn own_broker(kafka: &KafkaWorker, listeners: &[Arc<BoundListener>]) -> Broker {
    let addresses = listeners.iter().map(|listener| ListenerAddress {
        name: listener.name.clone(),
        host: listener.advertised.host.clone(),
        port: listener.advertised.port,
    });
    let (mut default, named_listeners): (Vec<_>, Vec<_>) = addresses.partition(|it| it.name == DEFAULT_LISTENER);
    let (host, port) = default.pop().map(|it| (it.host, it.port)).unwrap_or_default();
    let rack = Some(kafka.settings.zone.clone()).filter(|zone| !zone.is_empty());
    Broker { node: kafka.worker.services.router.leaders().local_id().0, id: 0, host, port, rack, named_listeners }
}

async fn register(services: &Services, own: &Broker) -> Result<(), Failure> {
    let Broker { node, host, port, rack, named_listeners, .. } = own.clone();
    let request = RegistryRequest::RegisterListeners { node, host, port, rack, named_listeners };
    if let RegistryResponse::Refused(refusal) = services.registry_request(request).await? {
        return Err(Rejected::Invalid(refusal.message).into());
    }
    Ok(())
}

fn is_registered(services: &Services, own: &Broker) -> bool {
    let view = services.router.registry_view();
    view.broker(own.node).is_some_and(|stored| stored.rack == own.rack && stored.listeners() == own.listeners())
}

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
