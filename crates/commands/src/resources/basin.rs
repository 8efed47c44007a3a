//! `millrace basin`: manages basins.

use model::{BasinName, RetentionPolicy};
use serde_json::{Value, json};

use super::config::{BasinConfigArgs, basin_text, retention};
use super::guarantees::Guarantees;
use super::listing::{Listing, PageArgs, state};
use super::manager::{ConfirmArgs, Manager, ManagerArgs, cell};
use crate::address::parse_basin;
use crate::http::Request;
use crate::mistakes::check_storage_class;
use crate::output::{self, format_bytes};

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
        /// Succeed without a change if the basin exists, unless it has a shorter retention, a smaller size limit, a
        /// weaker storage class or no cipher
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
    match args.command {
        BasinCommand::Create { basin, if_not_exists, config } => {
            let mut config = config.into_json();
            config.entry("create_stream_on_append").or_insert(true.into());
            let body = json!({ "basin": basin.as_str(), "config": config });
            let request = Request::post("/v1/basins").json(&body);
            let check = async |manager: &mut Manager| check_existing(manager, &basin, &body["config"]).await;
            manager.ensure(&format!("basin {basin}"), &request, if_not_exists, check).await?;
            check_storage_class(&args.manager.connection, &body["config"]["default_stream_config"]).await;
            print_retention(&mut manager, &Request::get(path(&basin))).await
        }
        BasinCommand::List { prefix, page } => {
            LISTING.print(&mut manager, Request::get("/v1/basins").query_opt("prefix", prefix), page).await
        }
        BasinCommand::Describe { basin } => {
            let config = manager.call(&format!("describe basin {basin}"), &Request::get(path(&basin))).await?;
            check_storage_class(&args.manager.connection, &config["default_stream_config"]).await;
            manager.output.print(&config, || basin_text(&config))
        }
        BasinCommand::Configure { basin, config } => {
            let changes = json!(config.into_json());
            let request = Request::patch(path(&basin)).json(&changes);
            let config = manager.call(&format!("configure basin {basin}"), &request).await?;
            check_storage_class(&args.manager.connection, &config["default_stream_config"]).await;
            manager.output.print(&config, || basin_text(&config))
        }
        BasinCommand::Delete { basin, confirm } => {
            let request = Request::delete(path(&basin));
            manager.delete(&format!("basin {basin}"), " with all its streams and records", &request, confirm).await
        }
    }
}

fn path(basin: &BasinName) -> String {
    format!("/v1/basins/{basin}")
}

/// Fails if an existing basin gives less than the configuration `named`.
async fn check_existing(manager: &mut Manager, basin: &BasinName, named: &Value) -> anyhow::Result<()> {
    let defaults = &named["default_stream_config"];
    if !Guarantees::are_named(defaults, &named["stream_cipher"]) {
        return Ok(());
    }
    let config = manager.call(&format!("check the existing basin {basin}"), &Request::get(path(basin))).await?;
    let mut locations = Value::Null;
    if !defaults["storage_class"].is_null() {
        // Without this permission, the class that the basin names has to do.
        locations = manager.call("list the storage classes", &Request::get("/v1/locations")).await.unwrap_or_default();
    }
    let guarantees = Guarantees::of_basin(&config, &locations[0]);
    let remedy = "`millrace basin configure` changes its new streams, and `millrace stream configure --prefix` the \
                  limits of its existing ones";
    Ok(guarantees.check(&format!("basin {basin}"), defaults, &named["stream_cipher"], remedy)?)
}

/// Prints when records expire. Only the server knows its default, so `request` reads the configuration of the basin.
async fn print_retention(manager: &mut Manager, request: &Request) -> anyhow::Result<()> {
    if manager.output.json {
        return Ok(());
    }
    // The basin exists, so the command has succeeded even if the client may not read the configuration.
    let Ok(config) = manager.call("read the retention", request).await else { return Ok(()) };
    let defaults = &config["default_stream_config"];
    let retention = retention(defaults);
    let size = defaults["retention_bytes"].as_u64().map(|bytes| format!(", up to {}", format_bytes(bytes)));
    let keeps_all = retention.0 == RetentionPolicy::Infinite && size.is_none();
    let note = if keeps_all { "" } else { " (older records are deleted)" };
    output::print(&format!("retention of new streams: {retention}{}{note}", size.unwrap_or_default()))
}

const LISTING: Listing = Listing {
    entries: "basins",
    key: "name",
    header: &["NAME", "CREATED", "STATE"],
    row: |basin| vec![cell(&basin["name"]), cell(&basin["created_at"]), state(basin)],
};
