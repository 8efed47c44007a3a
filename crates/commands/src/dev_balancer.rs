//! A minimal TCP load balancer for development clusters. For production, see `deploy/haproxy.cfg`.
//!
//! Each connection goes to the first node whose `/readyz` succeeds. A paused or partitioned node does not close its
//! connections, so the balancer closes them once the node has been in worse health than another for a second.
//!
//! Records pass through it, so it is not in `cli` with the rest of `millrace cluster dev`
//! (docs/contributors/design/runtime.md#build-profiles).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The tasks of a load balancer, which end when it is dropped.
#[derive(Default)]
pub struct Balancer {
    /// A removed node stays in the list, as unreachable.
    backends: watch::Sender<Vec<Backend>>,
    tasks: JoinSet<()>,
}

/// The result of a node's health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Backend {
    address: SocketAddr,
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
    /// Starts health checks of the node with this HTTP address, unless an earlier node had the address.
    pub fn add(&mut self, address: SocketAddr) {
        if self.backends.borrow().iter().any(|backend| backend.address == address) {
            return;
        }
        let index = self.backends.borrow().len();
        self.backends.send_modify(|all| all.push(Backend { address, health: Health::Unreachable, is_evicted: false }));
        self.tasks.spawn(monitor(index, address, self.backends.clone()));
    }

    /// Forwards the connections of `listener` to `port` of the nodes, or else to their HTTP ports.
    pub fn forward(&mut self, listener: TcpListener, port: Option<u16>) {
        self.tasks.spawn(accept(listener, port, self.backends.subscribe()));
    }

    /// Returns true if the node with this HTTP address is ready.
    pub fn is_ready(&self, address: SocketAddr) -> bool {
        self.backends.borrow().iter().any(|backend| backend.address == address && backend.health == Health::Ready)
    }

    /// Closes the listeners and all connections.
    pub async fn stop(&mut self) {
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

async fn accept(listener: TcpListener, port: Option<u16>, backends: watch::Receiver<Vec<Backend>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => drop(connections.spawn(proxy(client, port, backends.clone()))),
                // The process may be out of file descriptors.
                Err(_) => sleep(CHECK_INTERVAL).await,
            },
        }
    }
}

async fn proxy(mut client: TcpStream, port: Option<u16>, mut backends: watch::Receiver<Vec<Backend>>) {
    let mut order: Vec<_> = backends.borrow().iter().copied().enumerate().collect();
    order.sort_by_key(|(_, backend)| backend.health);
    for (index, Backend { address, .. }) in order {
        let target = SocketAddr::new(address.ip(), port.unwrap_or(address.port()));
        let Ok(Ok(mut node)) = timeout(UNREADY_TIME_MAX, TcpStream::connect(target)).await else { continue };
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
