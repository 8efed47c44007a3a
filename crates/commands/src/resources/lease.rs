//! `millrace lease`: manages the lease of a stream (docs/guides/leases.md).

use std::time::Duration;

use client::Request;
use serde_json::{Value, json};

use super::manager::{Manager, ManagerArgs, cell};
use crate::address::StreamAddress;
use crate::output::{escape, fields};

/// The arguments of `lease`.
#[derive(Debug, clap::Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum LeaseCommand {
    /// Acquire the lease of a stream, and print the fencing token to append with
    Acquire {
        /// The stream of the lease
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        /// A name for the holder, of up to 64 bytes
        #[arg(long, value_name = "NAME")]
        holder: String,
        /// Time until the lease expires without renewal, from `1s` to `1h`
        #[arg(long, default_value = "30s", value_parser = parse_ms)]
        duration: u64,
        /// Time to wait if the lease is held, up to `60s`
        #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_ms)]
        wait: u64,
    },
    /// Extend a lease that has not expired
    Renew {
        /// The stream of the lease
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        /// The token that `lease acquire` printed
        fencing_token: String,
        /// A new duration, from `1s` to `1h`
        #[arg(long, value_parser = parse_ms)]
        duration: Option<u64>,
    },
    /// Release a lease, so that another writer can acquire it at once
    Release {
        /// The stream of the lease
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        /// The token that `lease acquire` printed
        fencing_token: String,
    },
    /// Show the holder and expiry of a lease
    Describe {
        /// The stream of the lease
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
    },
}

pub(crate) async fn run(args: LeaseArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        LeaseCommand::Acquire { stream, holder, duration, wait } => {
            let body = json!({ "holder": holder, "duration_ms": duration, "wait_ms": wait });
            let request = stream.request(Request::post, "/lease").json(&body).timeout(ACQUIRE_TIMEOUT);
            let lease = manager.call(&format!("acquire the lease of {stream}"), &request).await?;
            manager.output.print(&lease, || escape(&cell(&lease["token"])))
        }
        LeaseCommand::Renew { stream, fencing_token, duration } => {
            let body = json!({ "token": fencing_token, "duration_ms": duration });
            let request = stream.request(Request::put, "/lease").json(&body);
            let lease = manager.call(&format!("renew the lease of {stream}"), &request).await?;
            manager.output.print(&lease, || text(&lease))
        }
        LeaseCommand::Release { stream, fencing_token } => {
            let request = stream.request(Request::delete, "/lease").query("token", fencing_token);
            manager.call(&format!("release the lease of {stream}"), &request).await?;
            manager.output.print(&json!({ "released": true }), || format!("released the lease of {stream}"))
        }
        LeaseCommand::Describe { stream } => {
            let request = stream.request(Request::get, "/lease");
            let status = manager.call(&format!("describe the lease of {stream}"), &request).await?;
            let lease = &status["lease"];
            manager.output.print(lease, || if lease.is_null() { format!("{stream} has no lease") } else { text(lease) })
        }
    }
}

fn text(lease: &Value) -> String {
    let time = |ms: &Value| humantime::format_duration(Duration::from_millis(ms.as_u64().unwrap_or(0))).to_string();
    fields(&[
        ("Holder", cell(&lease["holder"])),
        ("Generation", cell(&lease["generation"])),
        ("Duration", time(&lease["duration_ms"])),
        ("Expires in", time(&lease["expires_in_ms"])),
    ])
}

fn parse_ms(text: &str) -> Result<u64, humantime::DurationError> {
    Ok(u64::try_from(humantime::parse_duration(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// Longer than the longest wait for a lease.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(90);
