//! `millrace restore` from a backup. The data directory gets all records, and the backup is only read.

use std::io;
use std::process::ExitCode;

use commands::output::{OutputArgs, format_count};
use commands::progress;
use engine::driver::{NodeConfig, RestoreBackupError, check_has_no_log, restore_directory_from_backup};
use engine::shard::backup::RestoreError;
use serde_json::json;
use tiering::TierError;
use tokio::runtime::Runtime;

use super::report::{exit_with_start_error, print_result};
use crate::backup::location::{BackupLocation, FoundBackup};
use crate::exit::{EXIT_CORRUPT, EXIT_SYSTEM, exit_with_error};

/// Creates the data directory of `config`. Each stream skips `skipped` sequence numbers.
pub(super) fn restore_backup(
    runtime: &Runtime,
    location: &BackupLocation,
    backup: &FoundBackup,
    mut config: NodeConfig,
    skipped: u32,
    output: OutputArgs,
) -> ExitCode {
    if let Err(error) = check_has_no_log(&config.dir) {
        return exit_with_start_error(&error);
    }
    let FoundBackup { name, folder, manifest } = backup;
    let (groups, progress) = (manifest.groups(), progress::bytes("restoring", Some(manifest.bytes)));
    config.groups_default = u32::try_from(groups.len() - 1).ok();
    let mut read = |object: &str| {
        let bytes = runtime.block_on(location.read(folder, object)).map_err(|error| match error {
            TierError::Lost(_) => io::ErrorKind::NotFound.into(),
            TierError::Unavailable(reason) => io::Error::other(reason),
        });
        bytes.inspect(|bytes| progress.inc(bytes.len() as u64))
    };
    let restored = restore_directory_from_backup(&config, &groups, skipped, &mut read);
    progress.finish_and_clear();
    let dir = config.dir.display().to_string();
    if let Err(error) = restored {
        return exit_with_restore_error(error, name, &dir);
    }
    let result = json!({ "data": dir, "backup": manifest.summary(name), "skipped_seq_nums": skipped });
    let text = format!(
        "restored {} from backup {name} into {dir}\nrecovery point: {}\nwarning: access tokens that were revoked after \
         the recovery point are valid again; repeat recent revocations\n\
         start the server with `millrace serve --data {dir}`",
        format_count(manifest.streams_count(), "stream"),
        manifest.started_at
    );
    print_result(output, &result, text, ExitCode::SUCCESS)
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
