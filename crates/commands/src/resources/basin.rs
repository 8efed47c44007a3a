//! `millrace basin`: manages basins.

use model::{BasinName, RetentionPolicy};
use serde_json::json;

use super::config::{BasinConfigArgs, basin_text, retention};
use super::listing::{Listing, PageArgs, state};
use super::manager::{ConfirmArgs, Manager, ManagerArgs, cell};
use crate::address::parse_basin;
use crate::http::Request;
use crate::mistakes::check_storage_class;
use crate::output;

/// The arguments of `basin`.
#[derive(Debug, clap::Args)]
pub struct BasinArgs {
    #[command(subcommand)]
    command: BasinCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum BasinCommand {
    /// Create a basin. By default, the first append to a stream in it creates that stream
    Create {
        /// The name: 8 to 48 lowercase letters, digits and hyphens
        #[arg(value_parser = parse_basin)]
        basin: BasinName,
        /// Succeed without a change if the basin exists
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        config: BasinConfigArgs,
    },
    /// List basins
    List {
        /// List only the names with this prefix
        prefix: Option<String>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show the configuration of a basin
    Describe {
        /// The name of the basin
        #[arg(value_parser = parse_basin)]
        basin: BasinName,
    },
    /// Change the configuration of a basin. Existing streams keep theirs
    Configure {
        /// The name of the basin
        #[arg(value_parser = parse_basin)]
        basin: BasinName,
        #[command(flatten)]
        config: BasinConfigArgs,
    },
    /// Delete a basin with all its streams
    Delete {
        /// The name of the basin
        #[arg(value_parser = parse_basin)]
        basin: BasinName,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(args: BasinArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    let path = |basin: &BasinName| format!("/v1/basins/{basin}");
    match args.command {
        BasinCommand::Create { basin, if_not_exists, config } => {
            let mut config = config.into_json();
            config.entry("create_stream_on_append").or_insert(true.into());
            let body = json!({ "basin": basin.as_str(), "config": config });
            let request = Request::post("/v1/basins").json(&body);
            manager.create(&format!("basin {basin}"), &request, if_not_exists).await?;
            check_storage_class(&args.manager.connection, &body["config"]["default_stream_config"]).await;
            print_retention(&mut manager, &Request::get(path(&basin))).await
        }
        BasinCommand::List { prefix, page } => {
            LISTING.print(&mut manager, Request::get("/v1/basins").query_opt("prefix", prefix), page).await
        }
        BasinCommand::Describe { basin } => {
            let config = manager.call(&format!("describe basin {basin}"), &Request::get(path(&basin))).await?;
            manager.output.print(&config, || basin_text(&config))
        }
        BasinCommand::Configure { basin, config } => {
            let changes = json!(config.into_json());
            let request = Request::patch(path(&basin)).json(&changes);
            let config = manager.call(&format!("configure basin {basin}"), &request).await?;
            check_storage_class(&args.manager.connection, &changes["default_stream_config"]).await;
            manager.output.print(&config, || basin_text(&config))
        }
        BasinCommand::Delete { basin, confirm } => {
            let request = Request::delete(path(&basin));
            manager.delete(&format!("basin {basin}"), " with all its streams and records", &request, confirm).await
        }
    }
}

/// Prints when records expire. Only the server knows its default, so `request` reads the configuration of the basin.
async fn print_retention(manager: &mut Manager, request: &Request) -> anyhow::Result<()> {
    if manager.output.json {
        return Ok(());
    }
    // The basin exists, so the command has succeeded even if the client may not read the configuration.
    let Ok(config) = manager.call("read the retention", request).await else { return Ok(()) };
    let retention = retention(&config["default_stream_config"]);
    let note = if retention.0 == RetentionPolicy::Infinite { "" } else { " (older records are deleted)" };
    output::print(&format!("retention of new streams: {retention}{note}"))
}

const LISTING: Listing = Listing {
    entries: "basins",
    key: "name",
    header: &["NAME", "CREATED", "STATE"],
    row: |basin| vec![cell(&basin["name"]), cell(&basin["created_at"]), state(basin)],
};
