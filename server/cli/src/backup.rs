//! `millrace backup`: copies a running server or cluster to a directory or a bucket (ADR 0047).
//!
//! The engine decides what to copy (`engine::shard::backup`). This command performs its requests and its writes.

pub(crate) mod location;
pub(crate) mod manifest;
mod transfer;

use std::process::ExitCode;

use api::json::rfc3339;
use commands::ConnectionArgs;
use commands::output::{CommandError, EXIT_USAGE, OutputArgs, Table, format_bytes, format_count, warn};
use serde_json::Value;
use telemetry::clock::now_ms;

use self::location::{BackupLocation, new_backup_name};
use self::manifest::Manifest;
use self::transfer::Transfer;

/// Arguments of `millrace backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Directory, or URL of a bucket (s3://, gs:// or az://). Each backup gets a new folder in it
    #[arg(long, value_name = "DIR|URL")]
    to: String,
    /// List the backups in the destination instead of taking one
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Takes a backup, or lists the existing ones.
#[must_use]
pub fn backup(args: &BackupArgs) -> ExitCode {
    commands::run(async { if args.list { list(args).await } else { take(args).await } })
}

async fn take(args: &BackupArgs) -> anyhow::Result<()> {
    let endpoint = args.connection.endpoint()?;
    let location = BackupLocation::open_or_create(&args.to).map_err(usage_error)?;
    if location.is_tier().await? {
        let error = CommandError::new(format!("{} is the tier of a server", args.to));
        return Err(error.hint("choose another directory or prefix for backups").status(EXIT_USAGE).into());
    }
    let started_ms = now_ms();
    let name = new_backup_name(started_ms)?;
    let transfer = Transfer::begin(&location, &name)?;
    let copied = transfer.run(&endpoint).await;
    let (backup, bytes) = match copied {
        Ok(copied) => copied,
        Err(error) => {
            transfer.discard().await;
            return Err(error);
        }
    };
    drop(transfer);
    let manifest = Manifest::new(&backup, args.connection.url(), rfc3339(started_ms), rfc3339(now_ms()), bytes);
    location.commit(&name, &manifest).await?;
    args.output.print(&manifest.summary(&name), || {
        let (streams, size) = (format_count(manifest.streams_count(), "stream"), format_bytes(bytes));
        format!(
            "backup {name} is complete: {streams}, {size}\nto restore it, run `millrace restore --from {} --backup \
             {name} --data DIR`",
            args.to
        )
    })
}

async fn list(args: &BackupArgs) -> anyhow::Result<()> {
    let location = BackupLocation::open(&args.to).map_err(usage_error)?;
    let (mut table, mut summaries) = (Table::new(&["NAME", "STATE", "STREAMS", "SIZE", "SOURCE"]), Vec::new());
    for name in location.names().await? {
        let without_manifest =
            |state| (Manifest::incomplete_summary(&name), [state, "-", "-", "-"].map(String::from).to_vec());
        let (summary, mut cells) = match location.manifest(&name).await {
            Ok(Some(manifest)) => {
                let (streams, size) = (manifest.streams_count().to_string(), format_bytes(manifest.bytes));
                (manifest.summary(&name), vec!["complete".to_owned(), streams, size, manifest.source])
            }
            Ok(None) => without_manifest("incomplete"),
            Err(error) => {
                warn(&format!("{error:#}"));
                without_manifest("unreadable")
            }
        };
        cells.insert(0, name);
        table.row(cells);
        summaries.push(summary);
    }
    let is_empty = summaries.is_empty();
    let text = || if is_empty { format!("there is no backup in {}", args.to) } else { table.render() };
    args.output.print(&Value::Array(summaries), text)
}

fn usage_error(error: anyhow::Error) -> CommandError {
    CommandError::new(format!("{error:#}")).status(EXIT_USAGE)
}
