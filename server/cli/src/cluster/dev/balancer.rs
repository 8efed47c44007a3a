//! A minimal TCP load balancer for development clusters. For production, see `deploy/haproxy.cfg`.
//!
//! Each connection goes to the first node whose `/readyz` succeeds. A paused or partitioned node does not close its
//! connections, so the balancer closes them once the node has been in worse health than another for a second.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The tasks of a load balancer, which end when it is dropped.
pub(super) struct Balancer {
    backends: watch::Receiver<Vec<Backend>>,
    tasks: JoinSet<()>,
}

/// The result of a node's health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Backend {
    health: Health,
    /// True if the node's clients should reconnect to another node.
    is_evicted: bool,
}

/// Ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Ready,
    /// The node responds, so it can hold a request until a leader is elected, and can serve the console.
    Unready,
    Unreachable,
}

impl Balancer {
    /// Starts health checks of the nodes with these HTTP addresses.
    pub(super) fn new(nodes: Vec<SocketAddr>) -> Self {
        let unknown = Backend { health: Health::Unreachable, is_evicted: false };
        let (sender, backends) = watch::channel(vec![unknown; nodes.len()]);
        let mut tasks = JoinSet::new();
        for (index, address) in nodes.into_iter().enumerate() {
            tasks.spawn(monitor(index, address, sender.clone()));
        }
        Self { backends, tasks }
    }

    /// Forwards the connections of `listener` to `targets`, which has one address for each node.
    pub(super) fn forward(&mut self, listener: TcpListener, targets: Vec<SocketAddr>) {
        self.tasks.spawn(accept(listener, targets, self.backends.clone()));
    }

    /// Returns the index of the first node that is not ready.
    pub(super) fn first_unready(&self) -> Option<usize> {
        self.backends.borrow().iter().position(|backend| backend.health != Health::Ready)
    }

    /// Closes the listeners and all connections.
    pub(super) async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}

async fn monitor(index: usize, address: SocketAddr, backends: watch::Sender<Vec<Backend>>) {
    let mut was_best_at = Instant::now();
    loop {
        let checked = timeout(UNREADY_TIME_MAX, check_health(address)).await;
        let health = checked.ok().and_then(Result::ok).unwrap_or(Health::Unreachable);
        backends.send_if_modified(|backends| {
            let previous = backends[index];
            backends[index].health = health;
            if backends.iter().all(|other| health <= other.health) {
                was_best_at = Instant::now();
            }
            backends[index].is_evicted = was_best_at.elapsed() > UNREADY_TIME_MAX;
            backends[index] != previous
        });
        sleep(CHECK_INTERVAL).await;
    }
}

async fn check_health(address: SocketAddr) -> std::io::Result<Health> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(match response.as_slice() {
        [] => Health::Unreachable,
        response if response.starts_with(b"HTTP/1.1 200") => Health::Ready,
        _ => Health::Unready,
    })
}

async fn accept(listener: TcpListener, targets: Vec<SocketAddr>, backends: watch::Receiver<Vec<Backend>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => drop(connections.spawn(proxy(client, targets.clone(), backends.clone()))),
                // The process may be out of file descriptors.
                Err(_) => sleep(CHECK_INTERVAL).await,
            },
        }
    }
}

async fn proxy(mut client: TcpStream, targets: Vec<SocketAddr>, mut backends: watch::Receiver<Vec<Backend>>) {
    let mut order: Vec<usize> = (0..targets.len()).collect();
    order.sort_by_key(|index| backends.borrow()[*index].health);
    for index in order {
        let Ok(Ok(mut node)) = timeout(UNREADY_TIME_MAX, TcpStream::connect(targets[index])).await else { continue };
        let _ = client.set_nodelay(true).and_then(|()| node.set_nodelay(true));
        tokio::select! {
            _ = copy_bidirectional_with_sizes(&mut client, &mut node, BUFFER_BYTES, BUFFER_BYTES) => {}
            () = async { drop(backends.wait_for(|backends| backends[index].is_evicted).await) } => {}
        }
        return;
    }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const UNREADY_TIME_MAX: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: u64 = 16 << 10;
/// Further connections to a port wait in its backlog.
const CONNECTIONS_MAX: usize = 4096;
/// Size of the buffer for each direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;
