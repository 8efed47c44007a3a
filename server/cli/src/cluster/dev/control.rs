//! The protocol between the subcommands of `millrace cluster dev` and the supervisor.
//!
//! A connection to the Unix socket in the cluster's directory carries one JSON request and one JSON reply.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::directory::{Directory, NODES_MAX, host};

/// A request to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Subcommand, Serialize, Deserialize)]
pub(super) enum Request {
    /// Show the health of the cluster, as `millrace cluster status` does
    Status,
    /// Start another node, which joins the cluster and receives its share of the replicas
    Add,
    /// Stop a node that the cluster has removed, and delete its data. `remove` sends this request
    #[command(skip)]
    Forget(Target),
    /// Kill a node with SIGKILL, to simulate a crash
    Kill(Target),
    /// Shut a node down gracefully, as for an upgrade
    Stop(Target),
    /// Freeze a node, so that its connections stay open but it does not respond
    Pause(Target),
    /// Start a node again after `kill`, `stop` or `pause`
    Start(Target),
    /// Drop all traffic between a node and its peers. Requires a build with fault injection
    #[command(hide = true)]
    Cut(Target),
    /// Add 8 ms to each sync of a node's log. Requires a build with fault injection
    #[command(hide = true)]
    SlowDisk(Target),
    /// Block each sync of a node's log for 20 s. Requires a build with fault injection
    #[command(hide = true)]
    StallDisk(Target),
    /// Undo `cut`, `slow-disk` and `stall-disk` on all nodes
    #[command(hide = true)]
    Heal,
    /// Stop the cluster, and keep its data
    Down,
}

/// The node to which a request applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub(super) struct Target {
    /// Peer address of the node, such as 127.0.0.11:7070. The port is optional
    #[arg(value_parser = parse_node_number)]
    pub(super) node: u8,
}

impl Target {
    /// Returns the error for a number that no node has.
    pub(super) fn not_found(self) -> anyhow::Error {
        anyhow!("there is no node {}; `millrace cluster dev status` lists the nodes", host(self.node))
    }
}

/// Returns the N of the address 127.0.0.1N.
fn parse_node_number(text: &str) -> Result<u8, String> {
    let name = text.parse::<SocketAddr>().map_or_else(|_| text.to_owned(), |address| address.ip().to_string());
    let number = (1..=NODES_MAX).find(|number| name == host(*number).to_string());
    number.ok_or_else(|| format!("expected an address from {} to {}", host(1), host(NODES_MAX)))
}

/// The result of a successful request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    pub(super) message: String,
    /// The cluster after the request.
    pub(super) cluster: Description,
}

/// The addresses and processes of the cluster, as `--json` prints them.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Description {
    /// Process ID of the supervisor.
    pub(super) pid: u32,
    pub(super) endpoint: String,
    pub(super) kafka: SocketAddr,
    pub(super) console: String,
    pub(super) nodes: Vec<NodeDescription>,
}

/// The addresses and process of one node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeDescription {
    pub(super) number: u8,
    pub(super) zone: String,
    pub(super) state: NodeState,
    pub(super) pid: Option<u32>,
    /// Names of the active faults.
    pub(super) faults: Vec<String>,
    pub(super) endpoint: String,
    pub(super) kafka: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) data: PathBuf,
    /// The node's directory on each drive.
    pub(super) drives: Vec<PathBuf>,
    pub(super) log: PathBuf,
}

/// The state of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeState {
    Running,
    Paused,
    Stopped,
}

/// Sends a request to the supervisor of the cluster in `dir`, and waits for the reply.
pub(super) async fn send(dir: &Path, request: Request) -> anyhow::Result<Reply> {
    let connect = async {
        let directory = Directory::open(dir)?;
        UnixStream::connect(directory.control_socket()).await
    };
    let mut stream = match connect.await {
        Ok(stream) => stream,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => bail!(
            "no cluster is running in {}. Start it with `millrace cluster dev`, or pass its directory with --dir",
            dir.display()
        ),
        Err(error) => bail!("cannot reach the cluster in {}: {error}", dir.display()),
    };
    let exchange = async {
        write(&mut stream, &request).await?;
        read::<Result<Reply, String>>(&mut stream, REPLY_TIMEOUT).await
    };
    let reply = exchange.await.with_context(|| format!("no reply from the cluster in {}", dir.display()))?;
    reply.map_err(|reason| anyhow!(reason))
}

/// Reads the request on a new connection.
pub(super) async fn receive(stream: &mut UnixStream) -> anyhow::Result<Request> {
    read(stream, REQUEST_TIMEOUT).await
}

/// Sends the result of a request.
pub(super) async fn reply(mut stream: UnixStream, result: anyhow::Result<Reply>) {
    // The client may have been interrupted.
    let _ = write(&mut stream, &result.map_err(|error| format!("{error:#}"))).await;
}

async fn write(stream: &mut UnixStream, message: &impl Serialize) -> anyhow::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    Ok(stream.shutdown().await?)
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream, time_max: Duration) -> anyhow::Result<T> {
    let mut bytes = Vec::new();
    timeout(time_max, stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes)).await??;
    if bytes.is_empty() {
        bail!("the connection was closed");
    }
    Ok(serde_json::from_slice(&bytes)?)
}

/// A longer message is truncated, and then fails to parse.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Covers the start of the cluster, during which requests wait, and the slowest request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(180);
