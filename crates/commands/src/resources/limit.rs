//! `millrace limit`: manages the rate limits of single principals and basins.

use std::error::Error;
use std::str::FromStr;

use anyhow::ensure;
use api::rate_limit::PATH;
use serde_json::{Value, json};

use super::listing::{Listing, PageArgs};
use super::manager::{Manager, ManagerArgs, cell};
use crate::duration::Period;
use crate::http::Request;
use crate::output::escape;
use crate::size::ByteSize;

/// The arguments of `limit`.
#[derive(Debug, clap::Args)]
pub struct LimitArgs {
    #[command(subcommand)]
    command: LimitCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum LimitCommand {
    /// Replace all limits of a principal or basin, including those from the server's settings. Each node applies them
    /// separately, to open connections too
    Set {
        #[command(flatten)]
        subject: Subject,
        #[command(flatten)]
        limits: Limits,
        /// Burst size of both rates, as the time in which they refill it, such as 500ms. The default is 1s
        #[arg(long, value_name = "DURATION")]
        burst: Option<Period>,
    },
    /// List the limits that were set with this command
    List,
    /// Return a principal or basin to the limits in the server's settings
    Remove {
        #[command(flatten)]
        subject: Subject,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Subject {
    /// The principal, such as the ID of an access token or `oidc:alice`
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// The basin
    #[arg(long, value_name = "NAME")]
    basin: Option<String>,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Limits {
    /// Batches per second. `off`, the default, means no limit
    #[arg(long, value_name = "COUNT", value_parser = parse_limit::<u64>)]
    appends_per_second: Option<u64>,
    /// Metered bytes of appends per second, such as `10MiB`. `off`, the default, means no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_limit::<ByteSize>)]
    bytes_per_second: Option<ByteSize>,
    /// Open sessions and Kafka consumer connections. `off`, the default, means no limit
    #[arg(long, value_name = "COUNT", value_parser = parse_limit::<u64>)]
    sessions: Option<u64>,
}

impl Subject {
    fn label(&self) -> String {
        match &self.principal {
            Some(principal) => format!("the limits of principal {}", escape(principal)),
            None => format!("the limits of basin {}", escape(self.basin.as_deref().unwrap_or_default())),
        }
    }

    fn add_to(self, request: Request) -> Request {
        request.query_opt("principal", self.principal).query_opt("basin", self.basin)
    }
}

pub(crate) async fn run(args: LimitArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        LimitCommand::Set { subject, limits, burst } => {
            let body = json!({
                "appends_per_second": limits.appends_per_second,
                "bytes_per_second": limits.bytes_per_second.map(|size| size.0),
                "burst_ms": burst.map(Period::as_millis),
                "sessions": limits.sessions,
            });
            let label = subject.label();
            let set = manager.call(&format!("set {label}"), &subject.add_to(Request::put(PATH).json(&body))).await?;
            manager.output.print(&set, || format!("set {label}"))
        }
        LimitCommand::List => LISTING.print(&mut manager, Request::get(PATH), PageArgs::default()).await,
        LimitCommand::Remove { subject } => {
            let label = subject.label();
            manager.call(&format!("remove {label}"), &subject.add_to(Request::delete(PATH))).await?;
            manager.output.print(&json!({ "deleted": true }), || format!("removed {label}"))
        }
    }
}

/// Parses a number or `off`, for which the API uses 0.
fn parse_limit<T>(text: &str) -> anyhow::Result<T>
where
    T: FromStr<Err: Error + Send + Sync + 'static> + PartialEq,
{
    let off = "0".parse()?;
    if text == "off" {
        return Ok(off);
    }
    let limit = text.parse()?;
    ensure!(limit != off, "it must not be zero. For no limit, write `off`");
    Ok(limit)
}

fn row(entry: &Value) -> Vec<String> {
    let limit = |key: &str| entry[key].as_u64().filter(|limit| *limit > 0);
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        cell(&entry["kind"]),
        cell(&entry["name"]),
        or_none(limit("appends_per_second").map(|count| count.to_string())),
        or_none(limit("bytes_per_second").map(|bytes| ByteSize(bytes).to_string())),
        cell(&entry["burst_ms"]),
        or_none(limit("sessions").map(|count| count.to_string())),
    ]
}

const HEADER: &[&str] = &["KIND", "NAME", "APPENDS/S", "BYTES/S", "BURST MS", "SESSIONS"];
const LISTING: Listing = Listing { entries: "rate_limits", key: "name", header: HEADER, row };
