//! The state that the handlers of Kafka requests can use: that of the request, the connection and the worker.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use engine::event::BasinInfo;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::{BudgetClient, MemoryCategory};
use node::service::{Caller, Services};
use node::settings::Settings;
use node::settings::kafka_listeners::BoundListener;
use node::shard_client::{AuthorizedClient, SharedQueue};
use node::usage::worker::MeteredMinutes;
use node::worker::Worker;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::limits::{RESPONSE_BYTES_MIN, SMALL_RESPONSE_ELEMENTS_MAX};

/// The context of one request from an authenticated client.
#[derive(Clone)]
pub(crate) struct RequestContext {
    /// The version of the request and of its response.
    pub(crate) version: i16,
    /// The name that the client gives itself. Empty if it sent none.
    pub(crate) client_id: Rc<str>,
    /// The client's permissions. They follow changes of its grants, and do not prefix stream names.
    pub(crate) access: Access,
    /// The basin that the client uses as its Kafka cluster. It was not being deleted when the request started.
    pub(crate) basin: Arc<BasinInfo>,
    /// The memory budget of this connection, token and basin.
    pub(crate) budget: Rc<BudgetClient>,
    /// The worker that serves the request.
    pub(crate) kafka: Rc<KafkaWorker>,
    /// The connection on which the request arrived.
    pub(crate) connection: Rc<ConnectionState>,
    /// Set while this request is the one for which the worker builds a large response.
    pub(crate) large_response_turn: OnceCell<Rc<OwnedMutexGuard<()>>>,
}

/// The state that the Kafka connections of one worker share.
pub struct KafkaWorker {
    /// The state that all protocols share.
    pub(crate) worker: Rc<Worker>,
    /// The server's settings.
    pub(crate) settings: Settings,
    handler_states: HandlerStates,
    /// The lock behind [`RequestContext::wait_for_response_space`].
    large_response: Arc<Mutex<()>>,
    /// The second of the last warning about a connection.
    warned_at: Cell<Option<u32>>,
}

/// The state of one connection that outlives its requests.
pub(crate) struct ConnectionState {
    pub(crate) client: Rc<ClientConnection>,
    pub(crate) peer: SocketAddr,
    /// The listener that accepted the connection. Responses contain only the addresses of listeners with its name.
    pub(crate) listener: Arc<BoundListener>,
    /// True for a client of the admin API. Its requests are forwarded, because it cannot find a leader itself.
    pub(crate) is_gateway: bool,
    handler_states: HandlerStates,
}

/// At most one value of each type. It lets a handler keep state without this module depending on the handler.
#[derive(Default)]
struct HandlerStates(RefCell<Vec<Rc<dyn Any>>>);

impl RequestContext {
    /// Returns the state that all protocols of this worker share.
    pub(crate) fn worker(&self) -> &Rc<Worker> {
        &self.kafka.worker
    }

    /// Returns the worker's services.
    pub(crate) fn services(&self) -> &Services {
        &self.kafka.worker.services
    }

    /// Returns the client, bound to the worker's services.
    pub(crate) fn caller(&self) -> Caller<'_> {
        Caller { services: self.services(), access: &self.access }
    }

    /// Returns a shard client with the client's permissions.
    pub(crate) fn shard_client(&self) -> AuthorizedClient<'_> {
        self.caller().shard_client()
    }

    /// Returns a number that changes whenever a stored grant does. After a wait, a handler must authorize its client
    /// again if the number has changed.
    pub(crate) fn grants_version(&self) -> u64 {
        self.services().router.cluster_directory().grants_version()
    }

    /// Waits until the pool for responses has space. A handler whose response can be much larger than its request
    /// calls this after its last wait for a shard, because concurrent responses may have filled the pool.
    ///
    /// A response is charged only once it is encoded. A worker therefore builds one at a time of those whose
    /// `elements_count` is high.
    pub(crate) async fn wait_for_response_space(&self, elements_count: usize) {
        loop {
            drop(self.budget.charge(MemoryCategory::Responses, RESPONSE_BYTES_MIN).await);
            if elements_count <= SMALL_RESPONSE_ELEMENTS_MAX {
                return;
            }
            let _place = self.services().shard_client.place_in(SharedQueue::KafkaResponses, self.budget.holder()).await;
            let turn = Arc::clone(&self.kafka.large_response).lock_owned().await;
            // A client that must wait for memory gives up its turn, so that it does not block other clients.
            if self.budget.can_charge(MemoryCategory::Responses, RESPONSE_BYTES_MIN) {
                self.large_response_turn.get_or_init(|| Rc::new(turn));
                return;
            }
        }
    }

    /// Returns the client's IP address.
    pub(crate) fn client_ip(&self) -> IpAddr {
        self.connection.peer.ip().to_canonical()
    }

    /// Returns the minutes of appends that have been metered for this connection.
    pub(crate) fn metered_minutes(&self) -> &MeteredMinutes {
        &self.connection.client.metered_minutes
    }

    /// Returns the connection's value of type `T`, and creates it on first use. The connection releases it when it
    /// closes, or authenticates as another client.
    pub(crate) fn connection_state<T: Default + 'static>(&self) -> Rc<T> {
        self.connection.handler_states.get()
    }

    /// Returns the worker's value of type `T`, and creates it on first use.
    pub(crate) fn worker_state<T: Default + 'static>(&self) -> Rc<T> {
        self.kafka.handler_states.get()
    }
}

impl KafkaWorker {
    /// Creates the state, which all Kafka listeners share.
    pub fn new(worker: &Rc<Worker>, settings: &Settings) -> Self {
        Self {
            worker: Rc::clone(worker),
            settings: settings.clone(),
            handler_states: HandlerStates::default(),
            large_response: Arc::default(),
            warned_at: Cell::new(None),
        }
    }

    /// Returns true at most once per second, so that clients cannot flood the log with warnings.
    pub(crate) fn should_warn(&self) -> bool {
        let now = Some(self.worker.connections.seconds());
        self.warned_at.replace(now) != now
    }
}

impl ConnectionState {
    pub(crate) fn new(client: Rc<ClientConnection>, peer: SocketAddr, listener: Arc<BoundListener>) -> Self {
        Self { client, peer, listener, is_gateway: false, handler_states: HandlerStates::default() }
    }

    /// Creates the state for one request of the admin API.
    pub(crate) fn for_gateway(client: Rc<ClientConnection>, source: Option<IpAddr>) -> Self {
        let peer = SocketAddr::new(source.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), 0);
        Self { is_gateway: true, ..Self::new(client, peer, Arc::new(BoundListener::none())) }
    }

    /// Releases the values of [`RequestContext::connection_state`].
    pub(crate) fn clear(&self) {
        drop(self.handler_states.0.take());
    }
}

impl HandlerStates {
    fn get<T: Default + 'static>(&self) -> Rc<T> {
        let existing = self.0.borrow().iter().find_map(|state| Rc::clone(state).downcast().ok());
        existing.unwrap_or_else(|| {
            let state = Rc::new(T::default());
            self.0.borrow_mut().push(Rc::<T>::clone(&state));
            state
        })
    }
}
