//! The `millrace cluster` subcommands: arguments and dispatch.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::init::init;
use cluster::leadership::{drain, move_leader};
use cluster::node_address::NodeAddress;
use cluster::outcome::Outcome;
use cluster::replace::{load_member, replace};
use cluster::resize::{add, remove};
use commands::output::{self, EXIT_PIPE, EXIT_USAGE, OutputArgs};
use peers::mtls::PeerCertificates;

use crate::cluster::dev::{self, DevArgs};
use crate::cluster::status::{StatusArgs, status};

/// Arguments of `millrace cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: OutputArgs,
    /// PEM certificate chain to present to nodes that run with --peer-ca
    #[arg(long, global = true, env = "MILLRACE_PEER_CERT", value_name = "FILE", help_heading = "TLS")]
    peer_cert: Option<PathBuf>,
    /// PEM private key for --peer-cert
    #[arg(long, global = true, env = "MILLRACE_PEER_KEY", value_name = "FILE", help_heading = "TLS")]
    peer_key: Option<PathBuf>,
    /// PEM certificates of the authorities that sign node certificates
    #[arg(long, global = true, env = "MILLRACE_PEER_CA", value_name = "FILE", help_heading = "TLS")]
    peer_ca: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster on this machine, to evaluate Millrace or to try a failover
    ///
    /// Starts three nodes and a load balancer, and runs until Ctrl-C. The load balancer listens on 127.0.0.1, and node
    /// N on 127.0.0.1N. Run the command again to continue with the same data. The subcommands control the running
    /// cluster from another terminal.
    Dev(Box<DevArgs>),
    /// Create a cluster from nodes that were started with `millrace serve --peer-listen`
    ///
    /// At most one node may already have data. That node keeps serving, and the others become voters once they have
    /// replicated its data. Safe to rerun if interrupted.
    Init {
        /// Peer addresses of the three or five nodes, as the other nodes reach them. Prefix each address with the join
        /// code that the node prints, unless the node listens on loopback
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<NodeAddress>,
        /// Encrypt peer connections even if all nodes are on this machine
        #[arg(long)]
        encrypt: bool,
    },
    /// Replace a permanently lost node with a new one
    ///
    /// Run this command on the machine of a surviving node. All surviving nodes must be up, and they restart one at a
    /// time. Safe to rerun if interrupted.
    Replace {
        /// Data directory of a surviving node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// ID or address of the lost node, as shown by `millrace cluster status`
        lost: String,
        /// ID or address of another permanently lost node, which cannot take part in the change. Replace it next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
        /// Peer address of the new node, prefixed with the join code that it prints
        #[arg(value_name = "[CODE@]ADDRESS:PORT")]
        successor: NodeAddress,
        /// File with the join secret of a new node that runs with --join. Makes the join code unnecessary
        #[arg(long, env = "MILLRACE_JOIN_SECRET_FILE", value_name = "FILE")]
        join_secret_file: Option<PathBuf>,
    },
    /// Add nodes to a running cluster, for example to grow from three to five
    ///
    /// The new nodes join as learners and become voters once they have caught up. Run this command on the machine of an
    /// existing node. All existing nodes must be up, and they restart one at a time. Safe to rerun if interrupted.
    Add {
        /// Data directory of a cluster member on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// Peer addresses of the new nodes, each prefixed with the join code that the node prints
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<NodeAddress>,
    },
    /// Permanently remove a node from the cluster, whether it is up or down
    ///
    /// Run this command on the machine of another node. All remaining nodes must be up, and they restart one at a time.
    /// Safe to rerun if interrupted.
    Remove {
        /// Data directory of a remaining node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// ID or address of the node to remove, as shown by `millrace cluster status`
        node: String,
        /// ID or address of another permanently lost node, which cannot take part in the change. Replace or remove it
        /// next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
    },
    /// Transfer all leadership away from a node, so that it can stop without disruption
    ///
    /// The node forwards its clients' requests to the new leaders. It stays drained until it restarts or you pass
    /// --undo.
    Drain {
        /// Data directory of any cluster member on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// ID or address of the node to drain, as shown by `millrace cluster status`
        node: String,
        /// Undo the drain, so that the node can lead groups again
        #[arg(long)]
        undo: bool,
    },
    /// Transfer the leadership of one group to a node, and pin it there for ten minutes
    ///
    /// After ten minutes, automatic placement resumes and leadership follows the group's clients.
    MoveLeader {
        /// Data directory of any cluster member on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// Group number, as shown by `millrace cluster status` with --groups or --stream
        group: u32,
        /// ID or address of the new leader
        node: String,
    },
    /// Show the health of the cluster, its nodes and the groups that they lead
    ///
    /// Without an address, the command requests the status from the server at --endpoint, which may be a single server.
    /// The output begins with HEALTHY, DEGRADED or UNAVAILABLE. The exit status is 0 if the cluster is healthy, 1 if it
    /// is not, and 2 if the status could not be determined.
    Status(StatusArgs),
}

/// Runs a `millrace cluster` subcommand and prints its result.
#[must_use]
pub fn run(args: &ClusterArgs) -> ExitCode {
    if let Command::Dev(args) = &args.command {
        return dev::run(args);
    }
    commands::block_on(execute(args)).unwrap_or_else(|error| {
        let status = output::report(&error);
        // Status 1 is reserved for an unhealthy cluster.
        if status == ExitCode::from(EXIT_PIPE) { status } else { ExitCode::from(EXIT_USAGE) }
    })
}

async fn execute(args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let files = [&args.peer_cert, &args.peer_key, &args.peer_ca].map(|file| file.as_deref().unwrap_or(Path::new("")));
    PeerCertificates::load(files)?;
    let outcome = |message, data: &Path| load_member(data).map(|(_, membership)| Outcome::new(message, membership));
    let outcome = match &args.command {
        Command::Dev(_) => unreachable!("`dev` has its own runtime"),
        Command::Init { nodes, encrypt } => init(nodes, *encrypt).await?,
        Command::Replace { data, lost, also_lost, successor, join_secret_file } => {
            successor.wait_for_dns().await;
            let successor = &successor.with_secret_file(join_secret_file.as_deref()).await?;
            outcome(replace(data, lost, also_lost, successor).await?, data)?
        }
        Command::Add { data, nodes } => outcome(add(data, nodes).await?, data)?,
        Command::Remove { data, node, also_lost } => outcome(remove(data, node, also_lost).await?, data)?,
        Command::Drain { data, node, undo } => outcome(drain(data, node, *undo).await?, data)?,
        Command::MoveLeader { data, group, node } => outcome(move_leader(data, *group, node).await?, data)?,
        Command::Status(status_args) => {
            return Ok(if status(status_args, args.output).await? { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
    };
    args.output.print(&outcome, || outcome.to_string())?;
    Ok(ExitCode::SUCCESS)
}
