//! `millrace lease`: manages the lease of a stream (docs/guides/leases.md).

use std::time::Duration;

use anyhow::Context;
use client::proto::lease_service_client::LeaseServiceClient;
use client::proto::{GetLeaseRequest, Lease, ReleaseLeaseRequest, RenewLeaseRequest};
use client::{Client, ErrorCode, Idempotency, LeaseOptions, Outcome};
use serde_json::{Value, json};

use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::duration::{InvalidDuration, Period};
use crate::endpoint::RETRY_TIME;
use crate::output::{OutputArgs, escape, fields, note};

/// The arguments of `lease`.
#[derive(Debug, clap::Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, clap::Subcommand)]
enum LeaseCommand {
    /// Acquire the lease of a stream, and print the fencing token to append with
    ///
    /// The lease's generation goes to standard error, and is a field of the JSON output. As the --epoch of `append`, it
    /// guards other streams with the same lease.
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
        /// Time to wait if the lease is held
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
    /// Show the holder, generation and expiry of a lease
    Describe {
        /// The stream of the lease
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
    },
}

pub(crate) async fn run(args: LeaseArgs) -> anyhow::Result<()> {
    let (verb, address) = match &args.command {
        LeaseCommand::Acquire { stream, .. } => ("acquire", stream.clone()),
        LeaseCommand::Renew { stream, .. } => ("renew", stream.clone()),
        LeaseCommand::Release { stream, .. } => ("release", stream.clone()),
        LeaseCommand::Describe { stream } => ("describe", stream.clone()),
    };
    let notes_generation = matches!(args.command, LeaseCommand::Acquire { .. }) && !args.output.json;
    let endpoint = args.connection.endpoint()?;
    let result = async { execute(&endpoint.connect(RETRY_TIME).await?, &address, args.command).await };
    let (value, text) = result.await.with_context(|| format!("cannot {verb} the lease of {address}"))?;
    if notes_generation {
        note(&format!("acquired the lease of {address} with generation {}", value["generation"]));
    }
    args.output.print(&value, || text)
}

/// Returns the result of a command as JSON and as text.
async fn execute(client: &Client, address: &StreamAddress, command: LeaseCommand) -> client::Result<(Value, String)> {
    let basin = address.basin.as_str().to_owned();
    let stream = address.stream.as_str().to_owned();
    match command {
        LeaseCommand::Acquire { holder, duration, wait, .. } => acquire(client, address, holder, duration, wait).await,
        LeaseCommand::Renew { fencing_token: token, duration: duration_ms, .. } => {
            let request = RenewLeaseRequest { basin, stream, token, duration_ms };
            let rpc = |channel, request| async move { LeaseServiceClient::new(channel).renew_lease(request).await };
            let lease = client.call(Idempotency::Idempotent, request, rpc).await?.lease.unwrap_or_default();
            Ok((to_json(&lease), text(&lease)))
        }
        LeaseCommand::Release { fencing_token: token, .. } => {
            let rpc = |channel, request| async move { LeaseServiceClient::new(channel).release_lease(request).await };
            match client.call(Idempotency::Idempotent, ReleaseLeaseRequest { basin, stream, token }, rpc).await {
                // An earlier attempt may have released the lease.
                Err(error) if error.code() == ErrorCode::LeaseLost && error.outcome() == Outcome::Unknown => {}
                result => _ = result?,
            }
            Ok((json!({ "released": true }), format!("released the lease of {address}")))
        }
        LeaseCommand::Describe { .. } => {
            let rpc = |channel, request| async move { LeaseServiceClient::new(channel).get_lease(request).await };
            Ok(match client.call(Idempotency::ReadOnly, GetLeaseRequest { basin, stream }, rpc).await?.lease {
                Some(lease) => (to_json(&lease), text(&lease)),
                None => (Value::Null, format!("{address} has no lease")),
            })
        }
    }
}

async fn acquire(
    client: &Client,
    address: &StreamAddress,
    holder: String,
    duration_ms: u64,
    wait_ms: u64,
) -> client::Result<(Value, String)> {
    let duration = Duration::from_millis(duration_ms);
    let options = LeaseOptions::new(&holder, duration).with_wait(Duration::from_millis(wait_ms));
    // Dropping the lease stops its renewals, and does not release it.
    let held = address.handle(client).acquire_lease(options).await?;
    let expires_in_ms = u64::try_from(held.expires_in().as_millis()).unwrap_or(duration_ms);
    let mut value = to_json(&Lease { holder, generation: held.generation(), duration_ms, expires_in_ms });
    value["token"] = held.token().into();
    Ok((value, escape(held.token())))
}

/// Returns a lease with the fields of the HTTP API.
fn to_json(lease: &Lease) -> Value {
    json!({
        "holder": lease.holder,
        "generation": lease.generation,
        "duration_ms": lease.duration_ms,
        "expires_in_ms": lease.expires_in_ms,
    })
}

fn text(lease: &Lease) -> String {
    let time = |ms| humantime::format_duration(Duration::from_millis(ms)).to_string();
    fields(&[
        ("Holder", lease.holder.clone()),
        ("Generation", lease.generation.to_string()),
        ("Duration", time(lease.duration_ms)),
        ("Expires in", time(lease.expires_in_ms)),
    ])
}

fn parse_ms(text: &str) -> Result<u64, InvalidDuration> {
    text.parse().map(Period::as_millis)
}
