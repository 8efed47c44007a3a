//! The `millrace` binary. It parses the command line, and assembles a server from the libraries in `server/`.

mod compaction;
mod ports;
#[cfg(test)]
mod reference;
mod serve;
mod worker;

use std::process::ExitCode;

use archive::{backup, restore, restore_into};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use cli::{broken_pipe, exit, inspect, sizing, stop, verify};
use node::settings::ServeArgs;
use telemetry::version;

/// Every commit allocates and frees extents of varying sizes, for which the system allocator would call the kernel each
/// time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A durable stream store that implements the S2 API.
#[derive(Debug, Parser)]
#[command(name = "millrace", version = version::full(), arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the server
    #[command(after_help = "These are the common settings. `millrace serve --help` lists all.", after_long_help = "")]
    Serve(Box<ServeArgs>),
    #[command(flatten)]
    Client(Box<commands::ClientCommand>),
    /// Stop a server on this machine gracefully, and wait until it has exited
    ///
    /// The command sends a signal to the server's process, and ignores `S2_ACCOUNT_ENDPOINT`.
    ///
    /// To move leadership off a node that keeps running, use `millrace cluster drain`.
    Stop(stop::StopArgs),
    /// Add, list and remove the drives of a node
    ///
    /// Accepts every setting of `millrace serve` as a flag, a variable or a key in the settings file. Run it as the
    /// server's user. Except for `list`, the server must be stopped.
    Drive(cli::drive::DriveArgs),
    /// Check that a server is live, ready or caught up
    ///
    /// The exit status is 0 if the check passes, and 1 if it fails. The check needs no access token. It works with and
    /// without TLS, and does not verify the server's certificate.
    Health(cli::health::HealthArgs),
    /// Show the contents of a data directory, and check its checksums
    Inspect(inspect::InspectArgs),
    /// Benchmark a server against raw disk and loopback baselines
    Bench(Box<benches::BenchArgs>),
    /// Back up a running server or cluster, or list or delete backups
    ///
    /// The backup has every record that was acknowledged before it started, including those in the tier, and all or
    /// none of each Kafka transaction. It copies only the records that the previous backup in the destination lacks.
    Backup(backup::BackupArgs),
    /// Rebuild a data directory from a backup or from the tier
    Restore(restore::RestoreArgs),
    /// Copy one stream from a backup into a running server
    ///
    /// The new stream has the sequence numbers, timestamps and settings of the original. Clients can use it once it is
    /// complete. If the command is interrupted, run it again.
    RestoreStream(Box<restore_into::RestoreStreamArgs>),
    /// Copy one Kafka topic from a backup into a running server
    ///
    /// The new topic has the offsets, timestamps and settings of the original, and only its committed records. Clients
    /// can use it once all partitions are complete. If the command is interrupted, run it again.
    RestoreTopic(Box<restore_into::RestoreTopicArgs>),
    /// List, verify and estimate the cost of the data in object storage
    Tier(archive::tier::TierArgs),
    /// Create, change and inspect a cluster
    Cluster(cli::cluster::command::ClusterArgs),
    /// Check that a server's responses to concurrent clients are linearizable
    Verify(verify::VerifyArgs),
    /// Check whether this machine can run a server, without changing anything
    ///
    /// Checks the settings, io_uring, the clock, the file system and disk, resource limits, ports, certificates and
    /// buckets. Accepts every setting of `millrace serve` as a flag, a variable or a key in the settings file. Run it
    /// as the server's user. It is safe beside a running server. Without flags of its own, it uses the flags of a
    /// server that runs in the same working directory, as in a container.
    ///
    /// The exit status is 0 if no check failed, 1 if one did, and 2 if the settings cannot be loaded.
    Doctor(cli::doctor::DoctorArgs),
    /// Collect information for a bug report
    Debug(cli::debug::DebugArgs),
    /// Print a shell completion script
    ///
    /// To enable completions in Bash, add `source <(millrace completions bash)` to ~/.bashrc.
    Completions(cli::manual::CompletionsArgs),
    /// Write man pages for all commands to a directory
    Man(cli::manual::ManArgs),
}

fn main() -> ExitCode {
    version::set_build(version::Build {
        commit: env!("MILLRACE_COMMIT"),
        opt_level: env!("OPT_LEVEL"),
        has_debug_assertions: cfg!(debug_assertions),
    });
    let matches = cli::arguments::parse(cli::help::with_groups(Cli::command()));
    let command = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command;
    // The server keeps running even if the reader of its output exits.
    if !matches!(command, Command::Serve(_)) {
        broken_pipe::exit_on_broken_pipe();
    }
    // These commands write records to a `file:` tier through object_store, which has no option for the files' modes.
    if matches!(command, Command::Serve(_) | Command::Restore(_)) {
        rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    }
    match command {
        Command::Serve(args) => match args.load().and_then(sizing::apply) {
            Ok(loaded) => serve::serve(&loaded),
            Err(error) => exit::exit_with_error(exit::EXIT_SETTINGS, &error),
        },
        Command::Client(command) => command.run(),
        Command::Stop(args) => stop::stop(&args),
        Command::Drive(args) => cli::drive::drive(&args),
        Command::Health(args) => cli::health::health(&args),
        Command::Inspect(args) => inspect::inspect(&args),
        Command::Backup(args) => backup::backup(&args),
        Command::Restore(args) => restore::restore(&args),
        Command::RestoreStream(args) => restore_into::restore_stream(&args),
        Command::RestoreTopic(args) => restore_into::restore_topic(&args),
        Command::Tier(args) => archive::tier::tier(&args),
        Command::Bench(args) => {
            let program = benches::Program {
                version: version::VERSION,
                commit: version::commit(),
                optimised: version::is_optimised(),
            };
            benches::run(program, *args)
        }
        Command::Cluster(args) => cli::cluster::command::run(&args),
        Command::Verify(args) => verify::verify(args),
        Command::Doctor(args) => cli::doctor::doctor(&args),
        Command::Debug(args) => cli::debug::debug(&args),
        Command::Completions(args) => commands::run(async { cli::manual::completions(&args, Cli::command()) }),
        Command::Man(args) => commands::run(async { cli::manual::man(&args, Cli::command()) }),
    }
}
