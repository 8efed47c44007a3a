//! The process `millrace`: serves the S2 API over the engine's shards; stops, measures or verifies a server; looks
//! into a data directory.

mod access;
mod admission;
mod certificates;
mod clock;
mod cluster;
mod descriptors;
mod drain;
mod encryption;
mod fill;
mod front;
mod grpc;
mod health;
mod host;
mod http;
mod inspect;
mod limited;
mod listen_address;
mod log;
mod memory;
mod meters;
mod metrics;
mod node;
mod openapi;
mod peers;
mod phase;
mod pipe;
mod process;
mod purpose;
mod reload;
mod resource;
mod restore;
mod route;
mod router;
mod settings;
mod signals;
mod size;
mod sizing;
mod start;
mod store;
mod tier;
mod tier_tool;
mod tls;
mod trouble;
mod verify;
mod version;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Extents of all sizes come and go with every commit; the system's allocator asks the kernel for each (docs/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A durable stream store that speaks the S2 API.
#[derive(Debug, Parser)]
#[command(name = "millrace", version = version::FULL, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs the server
    Serve(Box<settings::ServeArgs>),
    /// Asks a running server to stop, and waits until it has
    Drain(drain::DrainArgs),
    /// Shows what a data directory holds
    Inspect(inspect::InspectArgs),
    /// Lets real shards live through simulated crashes, damage and full disks
    Sim(Box<sim::SimArgs>),
    /// Measures a running server beside the floors of its machine
    Bench(Box<benches::BenchArgs>),
    /// Makes a data directory out of a tier, when nothing else is left
    Restore(restore::RestoreArgs),
    /// Shows what is in a tier, proves it, and estimates what it costs
    Tier(tier_tool::TierArgs),
    /// Makes a cluster of nodes, and shows how it is
    Cluster(cluster::command::ClusterArgs),
    /// Drives a running server with concurrent clients and proves its answers consistent
    Verify(verify::VerifyArgs),
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    match &command {
        // It goes on serving whoever reads its log, or does not.
        Command::Serve(_) => {}
        Command::Drain(_)
        | Command::Inspect(_)
        | Command::Restore(_)
        | Command::Tier(_)
        | Command::Sim(_)
        | Command::Bench(_)
        | Command::Cluster(_)
        | Command::Verify(_) => {
            pipe::end_quietly_when_closed();
        }
    }
    match command {
        Command::Serve(args) => match args.load().and_then(sizing::apply) {
            Ok(loaded) => node::serve(&loaded),
            Err(why) => node::refuse(node::EXIT_SETTINGS, &why),
        },
        Command::Drain(args) => drain::drain(&args),
        Command::Inspect(args) => inspect::inspect(&args),
        Command::Restore(args) => restore::restore(&args),
        Command::Tier(args) => tier_tool::tier(&args),
        Command::Bench(args) => {
            benches::run(benches::Program { version: version::VERSION, commit: version::COMMIT }, *args)
        }
        Command::Sim(args) => sim::run_command(&args),
        Command::Cluster(args) => cluster::command::run(&args),
        Command::Verify(args) => verify::verify(args),
    }
}
