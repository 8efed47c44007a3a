//! The `millrace-sim` binary. It is a tool for contributors, and no package contains it.

use std::process::ExitCode;

use clap::Parser;

/// Every commit allocates and frees extents of varying sizes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run real shards on simulated disks, clocks and clients.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(flatten)]
    sim: sim::SimArgs,
    #[cfg(feature = "mutations")]
    #[command(flatten)]
    mutants: sim::MutantArgs,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    #[cfg(feature = "mutations")]
    if let Some(code) = sim::mutants_command(&sim::MutantArgs { jobs: cli.sim.jobs, ..cli.mutants }) {
        return code;
    }
    sim::run_command(&cli.sim)
}
