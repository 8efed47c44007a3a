//! `millrace cluster`: founds a cluster, and shows how it is.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::init::init;
use super::lead::{drain, move_leader};
use super::replace::replace;
use super::resize::{add, remove};
use super::seat::Seat;
use super::status::{StatusArgs, status};
use crate::peers::certified::Certified;

/// Arguments of `millrace cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
    /// Certificate chain in PEM to show to nodes that have --peer-ca
    #[arg(long, global = true, env = "MILLRACE_PEER_CERT", value_name = "FILE", help_heading = "TLS")]
    peer_cert: Option<PathBuf>,
    /// Its private key in PEM
    #[arg(long, global = true, env = "MILLRACE_PEER_KEY", value_name = "FILE", help_heading = "TLS")]
    peer_key: Option<PathBuf>,
    /// Certificates in PEM of those who may sign for nodes
    #[arg(long, global = true, env = "MILLRACE_PEER_CA", value_name = "FILE", help_heading = "TLS")]
    peer_ca: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Makes a cluster of nodes that wait for one (`millrace serve --peer-listen …`). One of them may have data and serve: the others get
    /// it, and then have their say. It can be said again when it was interrupted
    Init {
        /// The address of each node's --peer-listen, as the other nodes reach it: three or five. Before it the code that the node shows, unless it
        /// listens on loopback
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<Seat>,
        /// Encrypt links also when all nodes are on this machine
        #[arg(long)]
        encrypt: bool,
    },
    /// Lets a new node take the place of one that is lost for good. Run it beside a node that is left; all of those have to be up, and begin
    /// again one after the other. It can be said again when it was interrupted
    Replace {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node that is lost: its id or its address, as `millrace cluster status` shows them
        lost: String,
        /// Another one that is lost for good, and cannot take part. Replace it next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
        /// Where the new one waits, with the code that it shows
        #[arg(value_name = "[CODE@]ADDRESS:PORT")]
        successor: Seat,
    },
    /// Adds new nodes while the cluster serves: three become five. They get what there is, and then their votes. Run it beside a node of the cluster;
    /// all of them have to be up, and begin again one after the other. It can be said again when it was interrupted
    Add {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// Where the new ones wait, with the codes that they show
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<Seat>,
    },
    /// Takes a node out of the cluster for good, whether it is up or not. Run it beside another one; all of the others have to be up, and begin
    /// again one after the other. It can be said again when it was interrupted
    Remove {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node that goes: its id or its address, as `millrace cluster status` shows them
        node: String,
        /// Another one that is lost for good, and cannot take part. Replace or remove it next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
    },
    /// Lets a node lead nothing, so that nobody notices when it stops: others lead instead, and its clients are served through them. Until its next
    /// start
    Drain {
        /// The data directory of a node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node: its id or its address, as `millrace cluster status` shows them
        node: String,
        /// It leads again
        #[arg(long)]
        undo: bool,
    },
    /// Lets a node lead a group for ten minutes. After that the group goes where its clients are, as ever
    MoveLeader {
        /// The data directory of a node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The group, as `millrace cluster status --groups` or `--stream` shows it
        group: u32,
        /// The node: its id or its address
        node: String,
    },
    /// Shows the nodes of a cluster, and what each leads. Exits with 1 when something is missing
    Status(StatusArgs),
}

/// Runs it.
#[must_use]
pub(crate) fn run(args: &ClusterArgs) -> ExitCode {
    let files = [&args.peer_cert, &args.peer_key, &args.peer_ca].map(|file| file.as_deref().unwrap_or(Path::new("")));
    if let Err(why) = Certified::load(files) {
        return failed(&why);
    }
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.to_string()),
    };
    let done = runtime.block_on(async {
        match &args.command {
            Command::Init { nodes, encrypt } => init(nodes, *encrypt).await.map(|text| (text, true)),
            Command::Replace { data, lost, also_lost, successor } => {
                replace(data, (lost, also_lost), successor).await.map(|text| (text, true))
            }
            Command::Add { data, nodes } => add(data, nodes).await.map(|text| (text, true)),
            Command::Remove { data, node, also_lost } => remove(data, (node, also_lost)).await.map(|text| (text, true)),
            Command::Drain { data, node, undo } => drain(data, node, *undo).await.map(|text| (text, true)),
            Command::MoveLeader { data, group, node } => move_leader(data, *group, node).await.map(|text| (text, true)),
            Command::Status(args) => status(args).await,
        }
    });
    match done {
        Ok((text, is_well)) => {
            println!("{text}");
            if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(why) => failed(&why),
    }
}

fn failed(why: &str) -> ExitCode {
    eprintln!("millrace cluster: {why}");
    ExitCode::from(2)
}
