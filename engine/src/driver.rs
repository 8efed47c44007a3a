//! The drivers, which run shards on threads. They execute effects and deliver events, but make no decisions about
//! streams or the log.
//!
//! A [`Node`] holds all shards of a process, which share one data directory. Workers reach them through
//! [`WorkerPort`]s. Two drivers share one event loop and differ in how they wait:
//!
//! - `inline` runs a shard on a worker's thread. Log I/O uses io_uring if it is available, and else helper threads.
//! - `glommio` gives each shard its own executor and io_uring.
//!
//! Storage-class shards have a separate driver.
//!
//! Two failures exit the process immediately: a failed write or sync ([`EXIT_DEVICE`]), and a panic on a shard's thread
//! ([`EXIT_PANIC`]). The exception is a failed drive of a cluster node, which stops only its own shards.
//!
//! The modules are layered, from the bottom: clocks and disk I/O (`io`); queues (`mailbox`, `worker_port`, `peers`)
//! and shared directories (`basins`, `tokens`, `leaders`); the data directory (`datadir`) and background threads
//! (`housekeeper`); `event_loop`; the drivers (`inline`, `glommio`, `class`); the [`Node`].

mod abort;
mod affinity;
mod basins;
mod class;
mod clock;
pub mod cluster_clock;
mod cluster_directory;
mod config;
mod context;
mod corruption_log;
mod counter_log;
mod datadir;
mod doorbell;
mod drives;
mod event_loop;
mod eviction_log;
mod failure_log;
#[cfg(feature = "faults")]
pub mod faults;
mod glommio;
mod heartbeats;
mod helper_threads;
mod housekeeper;
mod index_builder;
mod inline;
mod io;
mod isolation;
mod journal;
mod leaders;
mod level_store;
mod listeners;
mod mailbox;
mod node;
mod peers;
mod scheduling;
mod shard_files;
mod slot_pool;
mod snapshot_events;
mod start_error;
mod startup_report;
mod state_machine;
mod supported_level;
#[cfg(test)]
mod test_machine;
mod tier;
mod tokens;
mod watchdog;
mod worker_port;

pub use abort::before_exit;
pub use affinity::Affinity;
pub use basins::BasinDirectory;
pub use clock::Clock;
pub use cluster_directory::ClusterDirectory;
pub use config::{Driver, NodeConfig, ShardLimits, Superblock};
pub use counter_log::skipped_deletions_total;
pub use drives::{Drive, DriveStatus, Drives};
pub use inline::{HostedIdleAction, HostedShard, RunningShard};
pub use journal::{ClassShardError, CommitCallback, CreateDir, CreateJournal, FileChange, Journal, JournalHandle};
pub use leaders::Leaders;
pub use level_store::LevelStore;
pub use node::{Node, SelectedDriver, choose_driver};
pub use scheduling::deprioritize_thread;
pub use snapshot_events::{SnapshotEvent, SnapshotEvents};
pub use start_error::StartError;
pub use startup_report::{DriverKind, MemoryBudget, NodeReport, name_records, pluralize};
pub use supported_level::supported_level;
pub use tier::{TierHandle, TierRequest};
pub use tokens::{LiveToken, TokenDirectory};
pub use worker_port::WorkerPort;

pub use crate::driver::datadir::attach::METADATA_LOG_FACTOR;
pub use crate::driver::datadir::clear::clear_directory;
pub use crate::driver::datadir::corrupt_logs::{corrupt_logs, quarantine_log};
pub use crate::driver::datadir::directory::{
    check_has_no_log, directory_level, init_directory, keeps_second_copies, set_directory_level, set_groups_count,
};
pub use crate::driver::datadir::inspect::{Inspection, inspect_directory};
pub use crate::driver::datadir::layout::{DriveEntry, DriveId, Layout, ShardEntry, Target as DriveTarget};
pub use crate::driver::datadir::lock::{DirectoryUser, directory_user, holds_directory_lock};
pub use crate::driver::datadir::log_space::{LogSpace, default_log_limit};
pub use crate::driver::datadir::manage::{
    DriveListing, DropShards, ListedState, OnMove, RecordedGroups, add_drives, added_drive_capacities, list_drives,
    rebalance_drives, recorded_groups, remove_drive,
};
pub use crate::driver::datadir::mirrored::MirroredFile;
pub use crate::driver::datadir::restore::{
    RestoreClassError, RestoreTarget, clear_interrupted_restore, preview_restore, restore_class, restore_directory,
    salvage_class,
};
pub use crate::driver::datadir::restore_backup::{RestoreBackupError, restore_directory_from_backup};
pub use crate::driver::io::limit::IoLimit;
pub use crate::driver::io::mmap::restrict_huge_pages;
pub use crate::driver::io::probe::{DeviceProbe, DurabilityOp, file_system_warning, probe_device};

/// Exit status after a failed write or sync of the log, after which the device's durability cannot be trusted.
pub const EXIT_DEVICE: i32 = 70;
/// Exit status after a panic on a shard's thread. The shard's invariants may be broken, so it must not write again.
pub const EXIT_PANIC: i32 = 71;
