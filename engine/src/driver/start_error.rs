//! The errors that prevent a node from starting.

use std::fmt;
use std::path::PathBuf;

use model::ShardId;

use crate::shard::RecoveryError;

/// The reason why a node cannot start. The message includes advice for the operator.
#[derive(Debug)]
pub enum StartError {
    /// The settings are invalid.
    Settings(String),
    /// Another process has locked the data directory.
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The ID of that process, if it is known.
        process: Option<u32>,
    },
    /// The directory was created with incompatible settings, or cannot be used for this purpose.
    Directory {
        /// The data directory.
        dir: PathBuf,
        /// A description of the mismatch.
        reason: String,
    },
    /// A drive is missing, or is not the one that the data directory expects.
    Drive {
        /// The drive's directory.
        path: PathBuf,
        /// The problem and its remedy.
        reason: String,
    },
    /// The data directory is too old or too new for this version.
    UnsupportedVersion {
        /// The data directory.
        dir: PathBuf,
        /// The reason and its remedy.
        reason: String,
    },
    /// A file that was durable is missing or corrupt.
    Corrupt {
        /// The data directory.
        dir: PathBuf,
        /// The problem and its remedy.
        reason: String,
    },
    /// A system call failed.
    Io {
        /// The operation as a verb phrase, which is displayed between "cannot" and the path.
        operation: String,
        /// The affected file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The disk cannot read a part of the log that recovery needs.
    Unreadable {
        /// The affected file.
        path: PathBuf,
        /// Offset of the first unreadable byte.
        offset: u64,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The selected driver is not available on this system.
    Driver(String),
    /// Recovery found corruption in durable data. The message names the shard.
    Recovery {
        /// The affected shard.
        shard: ShardId,
        /// The corruption and its remedy.
        error: RecoveryError,
    },
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settings(reason) => f.write_str(reason),
            Self::InUse { dir, process: Some(process) } => {
                write!(f, "data directory {} is in use by process {process}", dir.display())
            }
            Self::InUse { dir, process: None } => {
                write!(f, "data directory {} is in use by another process", dir.display())
            }
            Self::Directory { dir, reason }
            | Self::UnsupportedVersion { dir, reason }
            | Self::Corrupt { dir, reason } => {
                write!(f, "data directory {}: {reason}", dir.display())
            }
            Self::Drive { path, reason } => write!(f, "drive {}: {reason}", path.display()),
            Self::Io { operation, path, source } => write!(f, "cannot {operation} {}: {source}", path.display()),
            Self::Unreadable { path, offset, source } => write!(
                f,
                "cannot read {} at offset {offset}: {source}. The disk may be failing: check the kernel log. \
                 Nothing was modified. Restore the data directory from a backup, or copy it to a healthy disk \
                 with a tool that replaces unreadable sectors with zeros (ddrescue, or dd conv=noerror,sync) \
                 and start from the copy",
                path.display()
            ),
            Self::Driver(reason) => f.write_str(reason),
            Self::Recovery { error, .. } => error.fmt(f),
        }
    }
}

// There is no `source`, because each message already includes its cause.
impl std::error::Error for StartError {}

impl StartError {
    /// Returns a function for `map_err` that wraps an error in [`StartError::Io`].
    pub(super) fn io(operation: &str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> Self {
        let operation = operation.to_owned();
        let path = path.to_owned();
        move |source| Self::Io { operation, path, source }
    }
}
