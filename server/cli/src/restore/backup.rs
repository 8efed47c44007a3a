//! `millrace restore` from a backup. The data directory gets all records of its groups, and the backup is only read.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::process::ExitCode;

use commands::output::{OutputArgs, format_count};
use commands::progress;
use engine::driver::{NodeConfig, RestoreBackupError, check_has_no_log, restore_directory_from_backup};
use engine::shard::backup::RestoreError;
use node::settings::DrivePaths;
use peers::restored_part::{Restore, RestoredPart};
use replication::control::Part;
use serde_json::json;
use tiering::TierError;
use tokio::runtime::Runtime;

use super::report::{exit_with_start_error, print_result};
use crate::backup::location::{BackupLocation, FoundBackup};
use crate::backup::manifest::Manifest;
use crate::exit::{EXIT_CORRUPT, EXIT_SETTINGS, EXIT_SYSTEM, exit_with_error};

/// Creates the data directory of `config`, with all groups or with `part`. Each stream skips `skipped` sequence
/// numbers.
pub(super) fn restore_backup(
    runtime: &Runtime,
    location: &BackupLocation,
    backup: &FoundBackup,
    mut config: NodeConfig,
    part: Option<Part>,
    skipped: u32,
    output: OutputArgs,
) -> ExitCode {
    if let Err(error) = check_has_no_log(&config.dir) {
        return exit_with_start_error(&error);
    }
    let FoundBackup { name, folder, manifest } = backup;
    if let Some(Err(status)) = part.map(|part| mark_as_part(&config.dir, manifest, part, skipped)) {
        return status;
    }
    let (groups, share) = (manifest.groups(), part.unwrap_or(Part::WHOLE));
    let progress = progress::bytes("restoring", part.is_none().then_some(manifest.bytes));
    config.groups_default = Some(manifest.data_groups_count());
    let mut read = |object: &str| {
        let bytes = runtime.block_on(location.read(folder, object)).map_err(|error| match error {
            TierError::Lost(_) => io::ErrorKind::NotFound.into(),
            TierError::Unavailable(reason) => io::Error::other(reason),
        });
        bytes.inspect(|bytes| progress.inc(bytes.len() as u64))
    };
    let restored = restore_directory_from_backup(&config, &groups, share, skipped, &mut read);
    progress.finish_and_clear();
    let dir = config.dir.display().to_string();
    if let Err(error) = restored {
        return exit_with_restore_error(error, name, &dir);
    }
    let label = part.map(|part| part.to_string());
    let result = json!({ "data": dir, "backup": manifest.summary(name), "part": label, "skipped_seq_nums": skipped });
    print_result(output, &result, describe(backup, part, &config), ExitCode::SUCCESS)
}

/// Writes `part.json`. It precedes the log, so that no crash leaves a part that passes for a whole server.
fn mark_as_part(dir: &Path, manifest: &Manifest, part: Part, skipped_seq_nums: u32) -> Result<(), ExitCode> {
    let groups_count = manifest.data_groups_count();
    if part.count > groups_count {
        let reason = format!("the backup has {groups_count} groups, so it cannot have {} parts", part.count);
        return Err(exit_with_error(EXIT_SETTINGS, &reason));
    }
    let restore = Restore { backup: manifest.interval(), parts_count: part.count, skipped_seq_nums };
    let marker = RestoredPart { number: part.number, restore };
    let written = DirBuilder::new().recursive(true).mode(0o700).create(dir).and_then(|()| marker.record(dir));
    written.map_err(|error| exit_with_error(EXIT_SYSTEM, &format!("cannot write to {}: {error}", dir.display())))
}

fn describe(FoundBackup { name, manifest, .. }: &FoundBackup, part: Option<Part>, config: &NodeConfig) -> String {
    let (dir, drives) = (config.dir.display(), DrivePaths(config.drives.clone()).as_flag());
    let streams = format_count(manifest.streams_count(), "stream");
    let (restored, flags) = match part {
        None => (streams, ""),
        Some(part) if part.number == 1 => (format!("part {part} of {streams}"), " --peer-listen ADDRESS"),
        Some(part) => (format!("part {part} of {streams}"), " --peer-listen ADDRESS --join ADDRESS_OF_PART_1"),
    };
    format!(
        "restored {restored} from backup {name} into {dir}\nrecovery point: {}\nwarning: access tokens that were \
         revoked after the recovery point are valid again; repeat recent revocations\n\
         start the server with `millrace serve --data {dir}{drives}{flags}`",
        manifest.started_at
    )
}

fn exit_with_restore_error(error: RestoreBackupError, name: &str, dir: &str) -> ExitCode {
    let error = match error {
        RestoreBackupError::Directory(error) => return exit_with_start_error(&error),
        RestoreBackupError::Incomplete(error) => error,
    };
    let (status, advice) = match error {
        RestoreError::Corrupt(_) => (EXIT_CORRUPT, "select another backup with --backup"),
        RestoreError::Read(..) | RestoreError::Write(_) => (EXIT_SYSTEM, "run the command again"),
    };
    let error = anyhow::Error::new(error);
    let reason = format!("cannot restore {name}: {error:#}. No server starts on {dir}; delete it, and {advice}");
    exit_with_error(status, &reason)
}
