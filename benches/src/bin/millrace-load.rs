//! A standalone build of `millrace bench`, for developing the load generator and for benchmarking other servers.

use std::process::ExitCode;

use clap::Parser;

#[derive(Debug, Parser)]
#[command(name = "millrace-load", about = "The load generator behind `millrace bench`")]
struct Cli {
    #[command(flatten)]
    bench: benches::BenchArgs,
}

fn main() -> ExitCode {
    let program =
        benches::Program { version: env!("CARGO_PKG_VERSION"), commit: "unknown", optimised: !cfg!(debug_assertions) };
    let mut args = Cli::parse().bench;
    // This program contains no server, so the default is the one in `PATH`.
    args.server_bin.get_or_insert_with(|| "millrace".into());
    benches::run(program, args)
}
