//! `millrace stream`: manages streams.

use model::BasinName;
use serde_json::{Map, Value, json};

use super::config::{StreamConfigArgs, stream_text};
use super::description;
use super::listing::{Listing, PageArgs, state};
use super::manager::{ConfirmArgs, Manager, ManagerArgs, cell};
use crate::address::{StreamAddress, parse_basin_and_prefix};
use crate::http::Request;
use crate::mistakes::check_storage_class;

/// The arguments of `stream`.
#[derive(Debug, clap::Args)]
pub struct StreamArgs {
    #[command(subcommand)]
    command: StreamCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum StreamCommand {
    /// Create a stream. Options that are not given have the basin's defaults
    Create {
        /// The stream to create
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        /// Succeed without a change if the stream exists
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        config: StreamConfigArgs,
    },
    /// List the streams of a basin
    List {
        /// The basin, and optionally a prefix of the names to list
        #[arg(value_name = "BASIN[/PREFIX]", value_parser = parse_basin_and_prefix)]
        selection: (BasinName, String),
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show the tail, retention, leader and replicas of a stream, and which records are on disk and in the tier
    Describe {
        /// The stream to describe
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
    },
    /// Change the configuration of a stream and print it. Without options, only print it
    Configure {
        /// The stream to configure
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        #[command(flatten)]
        config: StreamConfigArgs,
    },
    /// Delete a stream with all its records
    Delete {
        /// The stream to delete
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(args: StreamArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        StreamCommand::Create { stream, if_not_exists, config } => {
            let body = json!({ "stream": stream.stream.as_str(), "config": config.into_json() });
            let request = Request::post("/v1/streams").basin(stream.basin.as_str()).json(&body);
            manager.create(&format!("stream {stream}"), &request, if_not_exists).await?;
            check_storage_class(&args.manager.connection, &body["config"]).await;
            Ok(())
        }
        StreamCommand::List { selection: (basin, prefix), page } => {
            let request = Request::get("/v1/streams").basin(basin.as_str()).query("prefix", prefix);
            LISTING.print(&mut manager, request, page).await
        }
        StreamCommand::Describe { stream } => describe(&mut manager, &stream).await,
        StreamCommand::Configure { stream, config } => {
            let changes = config.into_json();
            configure(&mut manager, &stream, changes.clone()).await?;
            check_storage_class(&args.manager.connection, &changes.into()).await;
            Ok(())
        }
        StreamCommand::Delete { stream, confirm } => {
            let request = stream.request(Request::delete, "");
            manager.delete(&format!("stream {stream}"), " with all its records", &request, confirm).await
        }
    }
}

async fn describe(manager: &mut Manager, stream: &StreamAddress) -> anyhow::Result<()> {
    let request = stream.request(Request::get, "/description");
    let response = manager.call(&format!("describe stream {stream}"), &request).await?;
    manager.output.print(&response, || description::text(&response))
}

async fn configure(manager: &mut Manager, stream: &StreamAddress, changes: Map<String, Value>) -> anyhow::Result<()> {
    let request = if changes.is_empty() {
        stream.request(Request::get, "")
    } else {
        stream.request(Request::patch, "").json(&changes.into())
    };
    let config = manager.call(&format!("configure stream {stream}"), &request).await?;
    manager.output.print(&config, || stream_text(&config))
}

const LISTING: Listing = Listing {
    entries: "streams",
    key: "name",
    header: &["NAME", "CREATED", "STATE", "CIPHER"],
    row: |stream| vec![cell(&stream["name"]), cell(&stream["created_at"]), state(stream), cell(&stream["cipher"])],
};
