//! `millrace stream`: manages streams.

use api::Code;
use model::BasinName;
use serde_json::{Map, Value, json};

use super::by_prefix::{self, Change, Selection};
use super::config::{StreamConfigArgs, stream_text};
use super::guarantees::{Guarantees, describe_removal};
use super::listing::{Listing, PageArgs, state};
use super::manager::{ConfirmArgs, Manager, ManagerArgs, cell};
use super::{description, epoch};
use crate::address::{StreamAddress, parse_basin_and_prefix};
use crate::http::{HttpError, Request};
use crate::mistakes::check_storage_class;
use crate::output::{self, CommandError, EXIT_USAGE};
use crate::records::flags::epoch_parser;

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
        /// Succeed without a change if the stream exists, unless it has a shorter retention, a smaller size limit or a
        /// weaker storage class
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
    /// Change the configuration of a stream and print it, or change all streams under a prefix
    ///
    /// Without options, the command only prints the configuration of the stream. On a terminal, it prompts before a
    /// change that can remove records which the stream has now.
    ///
    /// With --prefix, it counts the streams and prompts for confirmation. It skips streams that are created after the
    /// count. If the server rejects some streams, it continues with the others, and the exit status is 1.
    Configure {
        #[command(flatten)]
        target: TargetArgs,
        /// Do not prompt for confirmation. Required with --prefix if standard input is not a terminal
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        config: StreamConfigArgs,
    },
    /// Delete a stream with all its records, or all streams under a prefix
    ///
    /// With --prefix, the command counts the streams before it prompts for confirmation. It skips streams that are
    /// created after the count. If the server rejects some streams, such as the partitions of a topic, it continues
    /// with the others, and the exit status is 1.
    Delete {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Make a stream forget its epoch, so that it accepts appends with any epoch or none
    ///
    /// Former writers can then append again. Use it if a wrong epoch locks the rightful writer out. The command changes
    /// nothing if the stream has no epoch.
    ClearEpoch {
        /// The stream
        #[arg(value_name = "BASIN/STREAM")]
        stream: StreamAddress,
        /// The current epoch of the stream. The error of a rejected append reports it
        #[arg(value_parser = epoch_parser())]
        epoch: u64,
    },
}

/// The arguments that select one stream, or all streams under a prefix.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("streams").args(["stream", "prefix"]).required(true))]
struct TargetArgs {
    /// The stream
    #[arg(value_name = "BASIN/STREAM")]
    stream: Option<StreamAddress>,
    /// All streams whose names start with a prefix, such as `logs-basin/web/`. `logs-basin/*` selects the whole basin
    #[arg(long, value_name = "BASIN/PREFIX", value_parser = Selection::parse)]
    prefix: Option<Selection>,
    /// With --prefix, select only the names that sort after this one, to continue an interrupted run
    #[arg(long, value_name = "NAME", conflicts_with = "stream")]
    start_after: Option<String>,
}

enum Target {
    Stream(StreamAddress),
    Prefix(Selection),
}

impl From<TargetArgs> for Target {
    fn from(args: TargetArgs) -> Self {
        match args.prefix {
            Some(selection) => Self::Prefix(selection.after(args.start_after)),
            None => Self::Stream(args.stream.expect("clap requires a stream or a prefix")),
        }
    }
}

pub(crate) async fn run(args: StreamArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        StreamCommand::Create { stream, if_not_exists, config } => {
            let body = json!({ "stream": stream.stream.as_str(), "config": config.into_json() });
            let request = Request::post("/v1/streams").basin(stream.basin.as_str()).json(&body);
            let check = async |manager: &mut Manager| check_existing(manager, &stream, &body["config"]).await;
            manager.ensure(&format!("stream {stream}"), &request, if_not_exists, check).await?;
            check_storage_class(&args.manager.connection, &body["config"]).await;
            Ok(())
        }
        StreamCommand::List { selection: (basin, prefix), page } => {
            let request = Request::get("/v1/streams").basin(basin.as_str()).query("prefix", prefix);
            LISTING.print(&mut manager, request, page).await
        }
        StreamCommand::Describe { stream } => describe(&mut manager, &stream).await,
        StreamCommand::Configure { target, yes, config } => {
            let changes = config.into_json();
            let config = match target.into() {
                Target::Stream(stream) => configure(&mut manager, &stream, changes, yes).await?,
                Target::Prefix(selection) => {
                    configure_all(&args.manager, &selection, changes.clone(), yes).await?;
                    changes.into()
                }
            };
            check_storage_class(&args.manager.connection, &config).await;
            Ok(())
        }
        StreamCommand::Delete { target, confirm } => match target.into() {
            Target::Stream(stream) => {
                let request = stream.request(Request::delete, "");
                manager.delete(&format!("stream {stream}"), " with all its records", &request, confirm).await
            }
            Target::Prefix(selection) => by_prefix::run(&args.manager, &selection, &Change::Delete, confirm.yes).await,
        },
        StreamCommand::ClearEpoch { stream, epoch } => epoch::clear(&args.manager, &stream, epoch).await,
    }
}

async fn describe(manager: &mut Manager, stream: &StreamAddress) -> anyhow::Result<()> {
    let response = fetch_description(manager, stream).await?;
    manager.output.print(&response, || description::text(&response))
}

async fn fetch_description(manager: &mut Manager, stream: &StreamAddress) -> anyhow::Result<Value> {
    manager.call(&format!("describe stream {stream}"), &stream.request(Request::get, "/description")).await
}

/// Fails if an existing stream gives less than the configuration `named`.
async fn check_existing(manager: &mut Manager, stream: &StreamAddress, named: &Value) -> anyhow::Result<()> {
    if !Guarantees::are_named(named, &Value::Null) {
        return Ok(());
    }
    let guarantees = Guarantees::of_stream(&fetch_description(manager, stream).await?);
    let remedy = "change its limits with `millrace stream configure`; another storage class needs a new stream";
    Ok(guarantees.check(&format!("stream {stream}"), named, &Value::Null, remedy)?)
}

/// Changes the configuration of a stream, and prints and returns the result.
async fn configure(
    manager: &mut Manager,
    stream: &StreamAddress,
    changes: Map<String, Value>,
    yes: bool,
) -> anyhow::Result<Value> {
    let mut request = stream.request(Request::get, "");
    if !changes.is_empty() {
        let changes = changes.into();
        if output::is_interactive(yes) {
            confirm_removal(manager, stream, &changes).await?;
        }
        request = stream.request(Request::patch, "").json(&changes);
    }
    let config = manager.call(&format!("configure stream {stream}"), &request).await?;
    manager.output.print(&config, || stream_text(&config))?;
    Ok(config)
}

async fn confirm_removal(manager: &mut Manager, stream: &StreamAddress, changes: &Value) -> anyhow::Result<()> {
    let is_denied = |error: &HttpError| error.code() == Some(Code::PermissionDenied);
    let warning = match fetch_description(manager, stream).await {
        Ok(description) => describe_removal(&description, changes),
        Err(error) if error.downcast_ref().is_some_and(is_denied) => {
            Some("A stricter limit deletes records.".to_owned())
        }
        Err(error) => return Err(error),
    };
    warning.map_or(Ok(()), |warning| output::confirm(&format!("{warning} Configure {stream}?"), false))
}

async fn configure_all(
    args: &ManagerArgs,
    selection: &Selection,
    changes: Map<String, Value>,
    yes: bool,
) -> anyhow::Result<()> {
    if changes.is_empty() {
        let error = CommandError::new("--prefix needs a setting to change");
        return Err(error.hint("pass an option such as --retention or --delete-on-empty").status(EXIT_USAGE).into());
    }
    by_prefix::run(args, selection, &Change::Configure(changes.into()), yes).await
}

const LISTING: Listing = Listing {
    entries: "streams",
    key: "name",
    header: &["NAME", "CREATED", "STATE", "CIPHER"],
    row: |stream| vec![cell(&stream["name"]), cell(&stream["created_at"]), state(stream), cell(&stream["cipher"])],
};
