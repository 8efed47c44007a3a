//! Runs shards on cores: carries out effects, reports events, and decides nothing about streams or the log.
//!
//! A [`Node`] is all shards of a process over one data directory. Fronts reach them through [`FrontPort`]s. Three drivers
//! run a shard: `inline` (on the thread of a front), `glommio` (an executor and an io_uring of its own per core) and
//! `threads` (blocking system calls); what they share is `carry`. The shard of a storage class has a driver of its own, `class`.
//! Two things end the process at once, each with its own exit status: a write or sync that failed
//! ([`EXIT_DEVICE`]) and a panic on a thread of a shard ([`EXIT_PANIC`]).
//!
//! Floors inside: `appends`, `clock`, `doorbell`, `faults`, `files`, `device`, `guard`, `journal` < `peers`, `transfer`, `report` < `mailbox` < `tables` < `tier`, `basins`, `tokens`, `config`,
//! `image`, `owner` < `seat`, `directory`, `ring` < `housekeeper` < `carry` < `inline`, `glommio`, `threads`, `class` < `node`.

mod affinity;
mod basins;
mod carry;
mod class;
#[cfg(test)]
mod clerk;
mod clock;
mod config;
mod device;
mod directory;
mod doorbell;
#[cfg(feature = "faults")]
pub mod faults;
mod files;
mod glommio;
mod guard;
mod housekeeper;
mod image;
mod inline;
mod inspect;
mod journal;
mod mailbox;
mod node;
mod owner;
mod peers;
mod report;
mod restore;
mod ring;
mod seat;
mod snapshot_events;
mod tables;
mod threads;
mod throttle;
mod tier;
mod tokens;
mod transfer;
pub mod wall;

pub use affinity::Affinity;
pub use basins::BasinDirectory;
pub use clock::Clock;
pub use config::{Driver, NodeConfig, Recorded, ShardLimits};
pub use device::{DeviceProbe, DurabilityOp, probe_device};
pub use directory::{check_has_no_log, record_directory, regroup_directory};
pub use guard::before_exit;
pub use inline::{HostedRest, HostedShard, RunningShard};
pub use inspect::{Inspection, inspect_directory};
pub use journal::{Begin, Done, FileChange, Journal, JournalDesk};
pub use mailbox::{DRAIN_MAX, FrontPort};
pub use node::Node;
pub use owner::{DirectoryUser, directory_user, is_owner};
pub use peers::Leaders;
pub use report::{DriverKind, MemoryBudget, NodeReport, StartError, count};
pub use restore::{restore_class, restore_directory};
pub use snapshot_events::{SnapshotEvent, SnapshotEvents};
pub use throttle::Throttle;
pub use tier::{TierDesk, TierOrder};
pub use tokens::{Grant, NEWS_TIME_MAX, TokenDirectory};

/// Exit status after a failed write or sync of the log: what the device promised cannot be trusted any more.
pub const EXIT_DEVICE: i32 = 70;
/// Exit status after a panic on a shard: it has lost its invariants and must not write another byte.
pub const EXIT_PANIC: i32 = 71;
