//! The `millrace cluster` subcommands: arguments and dispatch.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use commands::ConnectionArgs;
use commands::output::{self, EXIT_PIPE, EXIT_USAGE, OutputArgs};
use peers::mtls::PeerCertificates;
use serde_json::json;

use super::leave::leave;
use crate::cluster::dev::{self, DevArgs};
use crate::cluster::finalize::finalize;
use crate::cluster::kubernetes;
use crate::cluster::leadership::{drain, move_leader};
use crate::cluster::mark_lost::{MarkLostArgs, mark_lost};
use crate::cluster::placement::{self, Balancing, MoveReplicaArgs, SettingName};
use crate::cluster::recover::{RecoverArgs, recover};
use crate::cluster::remove::{self, RemoveArgs};
use crate::cluster::scrub::{ScrubArgs, scrub};
use crate::cluster::status::{StatusArgs, status};

/// Arguments of `millrace cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: OutputArgs,
    /// PEM certificate chain for the peer port of nodes that run with --peer-ca. Not needed with --endpoint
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
    /// Starts the nodes in three zones behind a load balancer, and runs until Ctrl-C. The load balancer listens on
    /// 127.0.0.1, and node N on 127.0.0.1N. Run the command again to continue with the same data. The subcommands
    /// control the running cluster from another terminal.
    Dev(Box<DevArgs>),
    /// Move all replicas off some nodes, and remove the nodes from the cluster
    ///
    /// The nodes may be up or down. One that is up serves until it is empty, and then exits. It clears its data
    /// directory only at a later start with --join. The removal is refused if the other nodes are too few or too small.
    /// It continues if this command is interrupted; run the command again to watch it, or with --cancel to stop it.
    Remove {
        #[command(flatten)]
        connection: ConnectionArgs,
        #[command(flatten)]
        args: RemoveArgs,
    },
    /// Remove the node on this machine from its cluster, as a hook before it is shut down
    ///
    /// The command waits until the node is empty. Unlike `remove`, it succeeds without a change if too few nodes would
    /// remain, so that the whole cluster can be stopped.
    Leave {
        /// Data directory of the node
        #[arg(long, env = "MILLRACE_DATA", value_name = "DIRECTORY")]
        data: PathBuf,
        /// Number of nodes that will remain, if others are being stopped too
        #[arg(long, value_name = "N")]
        remaining: Option<usize>,
        /// For a Kubernetes `preStop` hook: leave only if the StatefulSet has been scaled to a size without this pod.
        /// The pod's service account must be allowed to get `statefulsets/scale`, and the ordinals must start at 0
        #[arg(long, conflicts_with = "remaining")]
        if_scaled_down: bool,
    },
    /// Move one replica of a Raft group to another node
    ///
    /// Balancing then leaves the Raft group's replicas alone for an hour. The move continues if this command is
    /// interrupted.
    MoveReplica {
        #[command(flatten)]
        connection: ConnectionArgs,
        #[command(flatten)]
        args: MoveReplicaArgs,
    },
    /// Pause or resume the moves that balance the load of the nodes
    ///
    /// Moves that have started finish. Repairs and removals are never paused.
    Balance {
        #[command(flatten)]
        connection: ConnectionArgs,
        /// Whether to pause or resume balancing
        action: Balancing,
    },
    /// Change a setting of the whole cluster
    ///
    /// `millrace cluster status` shows the current values.
    Set {
        #[command(flatten)]
        connection: ConnectionArgs,
        /// Name of the setting
        name: SettingName,
        /// New value
        value: String,
    },
    /// Make Raft groups that have lost their quorum for good available again, at the risk of losing data
    ///
    /// Use this command only if most replicas of a Raft group can never return. It removes the lost nodes, which can
    /// never rejoin, and continues each Raft group from its newest surviving replica. Acknowledged records that this
    /// replica lacks are lost, so its streams skip sequence numbers. The command first prints what it would do, and
    /// prompts for confirmation. Safe to rerun if interrupted.
    ///
    /// If Raft group 0 has no quorum either, recover it first: stop one surviving node, run this command with
    /// --metadata on its data directory, and start it again.
    Recover {
        /// Data directory of any cluster member on this machine
        #[arg(long, env = "MILLRACE_DATA", value_name = "DIRECTORY")]
        data: PathBuf,
        #[command(flatten)]
        args: RecoverArgs,
    },
    /// Transfer all leadership away from a node, so that it can stop without disruption
    ///
    /// The node forwards its clients' requests to the new leaders. It stays drained until it restarts or you pass
    /// --undo.
    Drain {
        #[command(flatten)]
        connection: ConnectionArgs,
        /// Peer address of the node to drain, as shown by `millrace cluster status`
        node: String,
        /// Undo the drain, so that the node can lead Raft groups again
        #[arg(long)]
        undo: bool,
    },
    /// Transfer the leadership of one Raft group to a node, and pin it there for ten minutes
    ///
    /// After ten minutes, automatic placement resumes and leadership follows the Raft group's clients.
    MoveLeader {
        #[command(flatten)]
        connection: ConnectionArgs,
        /// Raft group number, as shown by `millrace cluster status` with --raft-groups or --stream
        #[arg(value_name = "RAFT_GROUP")]
        group: u32,
        /// Peer address of the new leader, which must have a replica of the Raft group
        node: String,
    },
    /// Complete an upgrade: enable the formats of the new version, which makes a rollback impossible
    ///
    /// Until then, a new version writes nothing that the previous one cannot use. All nodes must be running the new
    /// version. The command first prints what becomes impossible, and prompts for confirmation. It works on a single
    /// server too. Safe to rerun if interrupted.
    Finalize {
        #[command(flatten)]
        connection: ConnectionArgs,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Verify the checksums of all records, index tables and chunks now, and repair what is corrupt
    ///
    /// Each node does this by itself every --scrub-interval. A pass reads slowly and yields to appends. It
    /// continues if this command is interrupted or the node restarts. With --wait, the exit status is 1 if something
    /// could not be repaired. The command works on a single server too.
    ///
    /// Unlike a scheduled pass, this one also verifies the tier. Each node DOWNLOADS ALL CHUNKS of the Raft groups that
    /// it leads, and repairs the corrupt and missing ones from the disks. A restart ends that part.
    Scrub(ScrubArgs),
    /// Give up corrupt records that have no intact copy, so that readers, backups and new replicas can pass them
    ///
    /// `millrace cluster status` names such records. The command changes nothing if any of them has an intact copy, or
    /// if a replica or the tier has not responded. Readers then find a gap, and consumers count the records like
    /// trimmed ones. It cannot be undone, and is recorded in the audit log. It works on a single server too. Safe to
    /// rerun if interrupted.
    MarkLost(MarkLostArgs),
    /// Show the health of the cluster, its nodes, and the replicas that are moving
    ///
    /// Without an address, the command requests the status from the server at --endpoint, which may be a single server.
    /// The output begins with HEALTHY, DEGRADED or UNAVAILABLE. The exit status is 0 if the cluster is healthy, 1 if it
    /// is not, and 2 if the status could not be determined.
    Status(StatusArgs),
}

/// Runs a `millrace cluster` subcommand and prints its result.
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
    let outcome = match &args.command {
        Command::Dev(_) => unreachable!("`dev` has its own runtime"),
        Command::Remove { connection, args } => remove::run(connection, args).await?,
        Command::MoveReplica { connection, args } => placement::move_replica(connection, args).await?,
        Command::Balance { connection, action } => placement::balance(connection, *action).await?,
        Command::Set { connection, name, value } => placement::set(connection, *name, value).await?,
        Command::Drain { connection, node, undo } => drain(connection, node, *undo).await?,
        Command::MoveLeader { connection, group, node } => move_leader(connection, *group, node).await?,
        Command::Leave { data, remaining, if_scaled_down } => {
            let message =
                if *if_scaled_down { leave_if_scaled_down(data).await? } else { leave(data, *remaining).await? };
            return args.output.print(&json!({ "message": message }), || message.clone()).map(|()| ExitCode::SUCCESS);
        }
        Command::Recover { data, args: recover_args } => {
            return recover(data, recover_args, args.output).await.map(|()| ExitCode::SUCCESS);
        }
        Command::Finalize { connection, yes } => {
            return finalize(connection, *yes, args.output).await.map(|()| ExitCode::SUCCESS);
        }
        Command::Scrub(scrub_args) => {
            return Ok(if scrub(scrub_args, args.output).await? { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::MarkLost(mark_args) => return mark_lost(mark_args, args.output).await.map(|()| ExitCode::SUCCESS),
        Command::Status(status_args) => {
            return Ok(if status(status_args, args.output).await? { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
    };
    args.output.print(&outcome, || outcome.to_string())?;
    Ok(ExitCode::SUCCESS)
}

/// Kubernetes stops the pod as soon as its hook ends, even with an error. Several surplus pods that still have replicas
/// would take the quorum of some groups with them, so a failed removal is repeated for as long as the pod is surplus.
async fn leave_if_scaled_down(data: &Path) -> anyhow::Result<String> {
    while let Some(remaining_count) = kubernetes::scale_without_this_pod().await? {
        match leave(data, Some(remaining_count)).await {
            Ok(message) => return Ok(message),
            Err(error) => _ = output::report(&error),
        }
        tokio::time::sleep(LEAVE_RETRY_INTERVAL).await;
    }
    Ok("the StatefulSet was not scaled down to exclude this pod, so the node stays in its cluster".to_owned())
}

const LEAVE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
