//! `millrace backup`: copies a running server or cluster to a directory or a bucket (ADR 0081).
//!
//! The engine decides what to copy (`engine::shard::backup`). This command performs its requests and its writes.

mod delete;
pub(crate) mod location;
pub(crate) mod manifest;
mod parent;
mod transfer;

use std::process::ExitCode;

use api::json::rfc3339;
use commands::ConnectionArgs;
use commands::output::{CommandError, EXIT_USAGE, OutputArgs, Table, confirm, format_bytes, format_count, warn};
use serde_json::{Value, json};
use telemetry::clock::now_ms;

use self::location::{BackupLocation, State, new_backup_name};
use self::manifest::Manifest;
use self::transfer::{Transfer, report_completion};

/// Arguments of `millrace backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Directory, or URL of a bucket (s3://, gs:// or az://). Each backup gets a new folder in it
    #[arg(long, value_name = "DIR|URL")]
    to: String,
    /// Copy all records, so that the backup needs no earlier one
    #[arg(long)]
    full: bool,
    /// List the backups in the destination instead of taking one
    #[arg(long, conflicts_with = "full")]
    list: bool,
    /// Delete these backups instead of taking one. Records that other backups need are kept
    #[arg(long, value_name = "NAME", num_args = 1.., conflicts_with_all = ["full", "list"])]
    delete: Vec<String>,
    /// Delete without a confirmation prompt
    #[arg(long, requires = "delete")]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Takes a backup, or lists or deletes existing ones.
#[must_use]
pub fn backup(args: &BackupArgs) -> ExitCode {
    commands::run(async {
        match (args.list, args.delete.is_empty()) {
            (true, _) => list(args).await,
            (false, false) => delete_backups(args).await,
            (false, true) => take(args).await,
        }
    })
}

async fn take(args: &BackupArgs) -> anyhow::Result<()> {
    let endpoint = args.connection.endpoint()?;
    let location = BackupLocation::open_or_create(&args.to).map_err(usage_error)?;
    if location.is_tier().await? {
        let error = CommandError::new(format!("{} is the tier of a server", args.to));
        return Err(error.hint("choose another directory or prefix for backups").status(EXIT_USAGE).into());
    }
    let selected = if args.full { None } else { parent::select(&location, &args.connection.url()).await? };
    let started_ms = now_ms();
    let name = new_backup_name(started_ms)?;
    let transfer = Transfer::begin(&location, &name)?;
    let copied = transfer.run(&endpoint, selected).await;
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
    if !manifest.holes.is_empty() {
        let holes = manifest.describe_holes();
        let error = format!("backup {name} has everything except these records, which have no intact copy:\n{holes}");
        let hint = "keep your earlier backups, which may have the records. A restore uses this one only if you name \
                    it. See docs/guides/restore.md#repair-corrupt-records";
        return Err(CommandError::new(error).hint(hint).into());
    }
    report_completion(&endpoint, started_ms).await;
    args.output.print(&manifest.summary(&name), || {
        let streams = format_count(manifest.streams_count(), "stream");
        let size = format_bytes(manifest.bytes);
        format!(
            "backup {name} is complete: {streams}, {size}, {} copied\nto restore it, run `millrace restore --from {} \
             --backup {name} --data DIR`",
            format_bytes(bytes),
            args.to
        )
    })
}

async fn list(args: &BackupArgs) -> anyhow::Result<()> {
    let location = BackupLocation::open(&args.to).map_err(usage_error)?;
    let mut table = Table::new(&["NAME", "STATE", "STREAMS", "SIZE", "COPIED", "SOURCE"]);
    let names = location.names().await?;
    let mut summaries = Vec::new();
    for name in names.clone() {
        let unusable =
            |state| (Manifest::incomplete_summary(&name), [state, "-", "-", "-", "-"].map(String::from).to_vec());
        let (summary, mut cells) = match location.state(&name).await {
            Ok(State::Complete(manifest)) if manifest.earlier_backups().iter().all(|it| names.contains(it)) => {
                let size = format_bytes(manifest.bytes);
                let copied = format_bytes(manifest.copied_bytes);
                let summary = manifest.summary(&name);
                let streams = manifest.streams_count().to_string();
                let state = if manifest.holes.is_empty() { "complete" } else { "has holes" };
                (summary, vec![state.to_owned(), streams, size, copied, manifest.source])
            }
            Ok(State::Complete(_)) => {
                warn(&format!("backup {name} needs the folder of an earlier backup, which is missing"));
                unusable("broken")
            }
            Ok(State::Incomplete) => unusable("incomplete"),
            Ok(State::Deleted) => continue,
            Err(error) => {
                warn(&format!("{error:#}"));
                unusable("unreadable")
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

async fn delete_backups(args: &BackupArgs) -> anyhow::Result<()> {
    let location = BackupLocation::open(&args.to).map_err(usage_error)?;
    let names = location.names().await?;
    if let Some(unknown) = args.delete.iter().find(|name| !names.contains(name)) {
        let error = CommandError::new(format!("`{unknown}` is not among the backups; nothing was deleted"));
        return Err(error.hint(format!("run `millrace backup --list --to {}`", args.to)).status(EXIT_USAGE).into());
    }
    let backups = format_count(args.delete.len() as u64, "backup");
    confirm(&format!("Delete {backups} from {}?", args.to), args.yes)?;
    let deletion = delete::delete(&location, &args.delete).await?;
    let result =
        json!({ "deleted": args.delete, "freed_bytes": deletion.freed_bytes, "kept_bytes": deletion.kept_bytes });
    args.output.print(&result, || {
        let freed = format_bytes(deletion.freed_bytes);
        let kept = format_bytes(deletion.kept_bytes);
        format!("deleted {backups}: freed {freed}, and kept {kept} that other backups need")
    })
}

fn usage_error(error: anyhow::Error) -> CommandError {
    CommandError::new(format!("{error:#}")).status(EXIT_USAGE)
}
