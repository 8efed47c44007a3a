//! `millrace drive`: adds, lists and removes the drives of a node, and moves shards between them.
//! See docs/contributors/design/drives.md.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use commands::mount::check_mounted;
use commands::output::{self, OutputArgs, Table, format_bytes};
use engine::driver::{
    DriveListing, DropShards, ListedState, StartError, add_drives, list_drives, rebalance_drives, remove_drive,
};
use model::ShardId;
use node::settings::{Settings, SettingsArgs};
use peers::cluster_file::ClusterFile;
use serde_json::{Value, json};

use crate::exit::{EXIT_IN_USE, EXIT_SETTINGS, EXIT_SYSTEM, exit_with_error};
use crate::missing_volume;

/// Arguments of `millrace drive`.
#[derive(Debug, clap::Args)]
pub struct DriveArgs {
    #[command(subcommand)]
    command: DriveCommand,
}

#[derive(Debug, clap::Subcommand)]
enum DriveCommand {
    /// Label the blank directories in --drives, so that the server uses them
    ///
    /// Creates the data directory if necessary. Changes nothing while a drive of the node is absent, because a blank
    /// directory may be its empty mount point. If the server has run before, continue with `millrace drive
    /// rebalance`. A cluster with more nodes than replicas also fills the drive by itself.
    Add {
        /// Only warn if a drive is absent or unusable. Use this in a script that runs before every start
        #[arg(long)]
        if_new: bool,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Show each drive with its ID and shards, and whether the server can use it
    List {
        #[command(flatten)]
        settings: SettingsArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Move the shards of a drive to the other drives, and remove it from the node
    ///
    /// The command may be interrupted and repeated. A drive that is absent or has failed can be removed from a cluster
    /// node once the cluster has replaced its replicas. Its shards then start empty, on a new drive if you add one.
    Remove {
        /// ID or path of the drive
        drive: String,
        /// On a cluster node, give up the drive's shards without moving them or waiting for the cluster. The drive can
        /// never return, so records that no other node has are lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Move shards between the drives until they are in proportion to capacity
    ///
    /// On a cluster node, each shard counts by its number of replicas. A shard is deleted from its old drive only after
    /// its copy is durable. The command may be interrupted and repeated.
    Rebalance {
        #[command(flatten)]
        settings: SettingsArgs,
    },
}

/// Runs a subcommand of `millrace drive`.
pub fn drive(args: &DriveArgs) -> ExitCode {
    let (DriveCommand::Add { settings, .. }
    | DriveCommand::List { settings, .. }
    | DriveCommand::Remove { settings, .. }
    | DriveCommand::Rebalance { settings }) = &args.command;
    let settings = match settings.load() {
        Ok(loaded) => loaded.settings,
        Err(error) => return exit_with_error(EXIT_SETTINGS, &error),
    };
    let result = match &args.command {
        DriveCommand::Add { if_new, .. } => add(&settings, *if_new),
        DriveCommand::List { output, .. } => list(&settings, *output),
        DriveCommand::Remove { drive, force, .. } => remove(&settings, drive, *force),
        DriveCommand::Rebalance { .. } => rebalance(&settings),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    match error.downcast_ref::<StartError>() {
        Some(StartError::InUse { .. }) => exit_with_error(EXIT_IN_USE, &format!("{error}. Stop the server first")),
        Some(StartError::Settings(_)) => exit_with_error(EXIT_SETTINGS, &error),
        Some(_) | None => exit_with_error(EXIT_SYSTEM, &error),
    }
}

/// Checks the directories in `drives` that would get a label, and warns of those on the data directory's device.
///
/// # Errors
///
/// A message for the operator, if one is an empty mount point or belongs to another user.
pub fn check_blank(data: &Path, drives: &[PathBuf]) -> anyhow::Result<()> {
    if drives.is_empty() {
        return Ok(());
    }
    let data_device = data.ancestors().chain([Path::new(".")]).find_map(|dir| dir.metadata().ok()).map(|it| it.dev());
    let blank = list_drives(data, drives)?.into_iter().filter(|it| it.state == ListedState::Unlabelled);
    for DriveListing { path, .. } in blank {
        if let Err(missing) = check_mounted(&path) {
            return Err(StartError::Drive { path, reason: missing.to_string() }.into());
        }
        check_user(&path)?;
        if path.metadata().ok().map(|it| it.dev()) == data_device {
            let path = path.display();
            output::warn(&format!(
                "drive {path} is on the same device as the data directory; check that it is mounted"
            ));
        }
    }
    Ok(())
}

fn add(settings: &Settings, if_new: bool) -> anyhow::Result<()> {
    let data = &settings.data;
    let drives = &settings.drives.0;
    if drives.is_empty() {
        let missing = StartError::Settings("list the directories of all drives in --drives".to_owned());
        return if if_new { Ok(()) } else { Err(missing.into()) };
    }
    missing_volume::check(settings)?;
    check_user(data)?;
    let added = match check_blank(data, drives).and_then(|()| Ok(add_drives(data, drives)?)) {
        Err(error) if if_new && matches!(error.downcast_ref::<StartError>(), Some(StartError::Drive { .. })) => {
            output::warn(&error.to_string());
            Vec::new()
        }
        added => added?,
    };
    if added.is_empty() {
        return output::print("no drives to add\n");
    }
    added.iter().try_for_each(|(id, path)| output::print(&format!("added drive {id} at {}\n", path.display())))
}

fn list(settings: &Settings, output: OutputArgs) -> anyhow::Result<()> {
    let drives = list_drives(&settings.data, &settings.drives.0)?;
    // Blank drives can be listed before `drive add` has created the data directory.
    if drives.is_empty() && !settings.data.exists() {
        let message = format!("{} does not exist. Pass the server's --data or --config", settings.data.display());
        return Err(StartError::Settings(message).into());
    }
    let to_json = |drive: &DriveListing| {
        json!({
            "id": drive.id.map(|id| id.to_string()),
            "path": drive.path.to_string_lossy(),
            "state": drive.state.name(),
            "shards": drive.shards.iter().map(|shard| shard.0).collect::<Value>(),
            "capacity_bytes": drive.capacity_bytes,
            "problem": drive.problem,
        })
    };
    output.print(&json!({ "drives": drives.iter().map(to_json).collect::<Value>() }), || describe(&drives))
}

fn describe(drives: &[DriveListing]) -> String {
    if drives.is_empty() {
        return "the node has no drives\n".to_owned();
    }
    let mut table = Table::new(&["id", "path", "state", "capacity", "shards"]);
    let mut problems = String::new();
    for drive in drives {
        let id = drive.id.map_or_else(|| "-".to_owned(), |id| id.to_string());
        let path = drive.path.display();
        let shards = drive.shards.iter().map(|shard| shard.0.to_string()).collect::<Vec<_>>().join(",");
        table.row(vec![
            id,
            path.to_string(),
            drive.state.name().to_owned(),
            format_bytes(drive.capacity_bytes),
            shards,
        ]);
        problems.extend(drive.problem.as_ref().map(|problem| format!("\ndrive {path}: {problem}\n")));
    }
    table.render() + problems.as_str()
}

fn remove(settings: &Settings, name: &str, force: bool) -> anyhow::Result<()> {
    check_user(&settings.data)?;
    let has_other_nodes = ClusterFile::load(&settings.data)?.is_some_and(|file| !file.was_always_alone());
    let drop_shards = match (has_other_nodes, force) {
        (false, true) => bail!("--force needs a cluster, because no other node has the data of a single server"),
        (false, false) => DropShards::Never,
        (true, false) => DropShards::IfReleased,
        (true, true) => DropShards::Always,
    };
    let id = remove_drive(&settings.data, &settings.drives.0, name, drop_shards, &mut report_move)?;
    output::print(&format!("removed drive {id}. Take it out of --drives, or replace it and run `millrace drive add`\n"))
}

fn rebalance(settings: &Settings) -> anyhow::Result<()> {
    check_user(&settings.data)?;
    let cluster = ClusterFile::load(&settings.data)?;
    let initial_members = cluster.as_ref().map_or_else(Vec::new, |file| file.initial_cluster.ids().collect());
    rebalance_drives(&settings.data, &settings.drives.0, &initial_members, &mut report_move)?;
    let drives = list_drives(&settings.data, &settings.drives.0)?;
    if drives.iter().any(|drive| drive.shards.is_empty()) {
        let remedy = if cluster.is_some_and(|file| !file.was_always_alone()) {
            "The next start adds empty ones, and `millrace cluster status` shows whether the cluster can fill them"
        } else {
            "A single server gets more shards with `millrace restore --shards`"
        };
        output::warn(&format!("some drives have no shard. {remedy}"));
    }
    output::print(&describe(&drives))
}

fn report_move(shard: ShardId, to: &Path) {
    // The moves continue even if the output is closed.
    let _ = output::print(&format!("moved shard {} to {}\n", shard.0, to.display()));
}

/// Rejects a run as root in another user's directory, because the server could not read the new files.
fn check_user(dir: &Path) -> anyhow::Result<()> {
    let owner = match dir.metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata.with_context(|| format!("cannot read {}", dir.display()))?.uid(),
    };
    if owner != 0 && rustix::process::geteuid().is_root() {
        bail!("{} belongs to user {owner}. Run this command as that user, for example with sudo -u", dir.display());
    }
    Ok(())
}
