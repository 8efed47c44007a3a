//! Connection steering: a client or a peer chooses the worker of its connection with its source port
//! (docs/contributors/design/runtime.md#connection-steering).
//!
//! `SO_REUSEPORT` puts a connection on a random worker, so most requests change threads twice to reach their shard. As
//! with ScyllaDB's shard-aware port, an odd source port therefore selects worker `port / 2 % workers`. Even ports
//! select none. Linux assigns those to ordinary connections, which therefore stay where the kernel has put them.
//!
//! The accepting worker offers the socket to the selected one, and serves it itself unless that takes it soon. Any
//! worker can serve any connection, so the only cost of a refusal, or of a port that NAT has changed, is latency.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// One of the workers of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerId {
    /// The worker's number. Invariant: it is less than `workers_count`.
    pub index: u16,
    /// The number of workers of the node.
    pub workers_count: u16,
}

/// One worker's channels to the listeners of all workers on the same port.
pub struct Steering {
    worker: WorkerId,
    received: mpsc::Receiver<Offer>,
    workers: Arc<[mpsc::Sender<Offer>]>,
}

/// A worker's listener, which exchanges connections with the other workers.
pub struct SteeredListener {
    listener: TcpListener,
    steering: Steering,
    /// Each task ends when its offer was taken, was refused or has expired.
    offered: JoinSet<OfferedSocket>,
}

/// The connections of a worker that count towards a limit.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLoad {
    /// The number of open connections.
    pub count: usize,
    /// The limit.
    pub count_max: usize,
}

/// An accepted socket, and the address of its other end.
pub type Connection = (TcpStream, SocketAddr);

struct Offer {
    socket: OfferedSocket,
    /// The number of connections of the offering worker.
    sender_count: usize,
    /// Dropping it wakes the offering worker.
    _wake: oneshot::Sender<()>,
}

/// A socket that belongs to the first of two workers that takes it.
#[derive(Clone)]
struct OfferedSocket {
    stream: Arc<Mutex<Option<std::net::TcpStream>>>,
    peer: SocketAddr,
}

impl Steering {
    /// Returns the channels of each worker, in order.
    #[must_use]
    pub fn for_workers(workers_count: u16) -> Vec<Self> {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..workers_count).map(|_| mpsc::channel(OFFERS_MAX)).unzip();
        let workers: Arc<[_]> = senders.into();
        let new = |(received, index)| Self {
            worker: WorkerId { index, workers_count },
            received,
            workers: Arc::clone(&workers),
        };
        receivers.into_iter().zip(0..).map(new).collect()
    }

    /// Returns channels with which a listener keeps all its connections.
    #[must_use]
    pub fn none() -> Self {
        let (sender, received) = mpsc::channel(1);
        Self { worker: WorkerId { index: 0, workers_count: 1 }, received, workers: Arc::new([sender]) }
    }
}

impl SteeredListener {
    /// Wraps one worker's socket of a port.
    #[must_use]
    pub fn new(listener: TcpListener, steering: Steering) -> Self {
        Self { listener, steering, offered: JoinSet::new() }
    }

    /// Returns the next connection that this worker must serve. The caller still enforces its limit. Cancel-safe.
    ///
    /// # Errors
    ///
    /// If the process lacks file descriptors or memory.
    pub async fn accept(&mut self, load: impl Fn() -> ConnectionLoad) -> io::Result<Connection> {
        loop {
            let kept = tokio::select! {
                accepted = self.listener.accept() => self.offer(accepted?, load())?,
                Some(offer) = self.steering.received.recv() => offer.decide(load())?,
                Some(Ok(socket)) = self.offered.join_next() => socket.take()?,
            };
            if let Some(connection) = kept {
                return Ok(connection);
            }
        }
    }

    /// Stops steering. Returns the socket, and the offered connections that no other worker has taken.
    pub async fn finish(self) -> (TcpListener, Vec<Connection>) {
        let Self { listener, steering, offered } = self;
        drop(steering);
        let sockets = offered.join_all().await;
        (listener, sockets.iter().filter_map(|socket| socket.take().ok()?).collect())
    }

    /// Offers a connection to the worker that its port selects. Returns the connection if it stays here.
    fn offer(&mut self, (stream, peer): Connection, load: ConnectionLoad) -> io::Result<Option<Connection>> {
        let Steering { worker, workers, .. } = &self.steering;
        let selected = selected_worker(peer.port(), worker.workers_count);
        let other = selected.filter(|index| *index != worker.index && load.allows_steering());
        let Some(permit) = other.and_then(|index| workers[usize::from(index)].try_reserve().ok()) else {
            return Ok(Some((stream, peer)));
        };
        let socket = OfferedSocket { stream: Arc::new(Mutex::new(Some(stream.into_std()?))), peer };
        let (wake, woken) = oneshot::channel();
        permit.send(Offer { socket: socket.clone(), sender_count: load.count, _wake: wake });
        self.offered.spawn(async move {
            let _ = tokio::time::timeout(OFFER_TIME_MAX, woken).await;
            socket
        });
        Ok(None)
    }
}

impl ConnectionLoad {
    /// Returns false from half of the limit, so that steering never causes a connection to be rejected.
    #[must_use]
    pub const fn allows_steering(self) -> bool {
        self.count < self.count_max / 2
    }
}

impl Offer {
    /// Takes the connection, unless this worker has many more than the sender. No choice of ports can thus fill it.
    fn decide(self, load: ConnectionLoad) -> io::Result<Option<Connection>> {
        let is_balanced = load.count < self.sender_count + self.sender_count / 8 + IMBALANCE_CONNECTIONS;
        if is_balanced && load.allows_steering() { self.socket.take() } else { Ok(None) }
    }
}

impl OfferedSocket {
    fn take(&self) -> io::Result<Option<Connection>> {
        let stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner).take();
        stream.map(|stream| Ok((TcpStream::from_std(stream)?, self.peer))).transpose()
    }
}

/// Connects from a port that selects `worker`, or from any port if the system offers none.
pub(crate) async fn connect(address: SocketAddr, worker: Option<WorkerId>) -> io::Result<TcpStream> {
    match worker.filter(|worker| worker.workers_count > 1).and_then(|worker| bind_source_port(address, worker)) {
        Some(socket) => socket.connect(address).await,
        None => TcpStream::connect(address).await,
    }
}

/// Lets the system assign ports until one fits. That respects its range of ports, and those that it has reserved.
fn bind_source_port(remote: SocketAddr, worker: WorkerId) -> Option<TcpSocket> {
    let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    for _ in 0..PORT_TRIES_PER_WORKER * usize::from(worker.workers_count) {
        let socket = if remote.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.ok()?;
        socket.bind(SocketAddr::new(any, 0)).ok()?;
        if selected_worker(socket.local_addr().ok()?.port(), worker.workers_count) == Some(worker.index) {
            return Some(socket);
        }
    }
    None
}

fn selected_worker(source_port: u16, workers_count: u16) -> Option<u16> {
    (source_port % 2 == 1).then_some(source_port / 2 % workers_count)
}

/// Maximum number of offers that wait for one worker. Further connections stay where they were accepted.
const OFFERS_MAX: usize = 16;
/// Time after which a worker takes back a connection that it has offered.
const OFFER_TIME_MAX: Duration = Duration::from_millis(200);
/// A worker takes connections until it has this many, and an eighth, more than the worker that offers them.
const IMBALANCE_CONNECTIONS: usize = 16;
/// With random odd ports, one search in nine million fails.
const PORT_TRIES_PER_WORKER: usize = 16;

#[cfg(test)]
#[path = "steering_tests.rs"]
mod tests;
