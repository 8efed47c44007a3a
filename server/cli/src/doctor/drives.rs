//! Checks of the drives in `--drives`, of the disks below them, and of the number of groups.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cluster::GROUPS_DEFAULT;
use commands::mount::check_mounted;
use commands::output::format_count;
use engine::driver::{DriveListing, ListedState, probe_device, recorded_groups};

use super::disk::{self, LogSpace};
use super::outcome::{Check, Outcome, Status, split_advice};
use super::subject::Subject;

pub(super) const CHECKS: &[Check] = &[
    Check { name: "separate devices", wanted: "a disk of its own for each directory", run: separate_devices },
    Check { name: "Raft groups", wanted: "enough Raft groups to give each shard a replica", run: groups },
];

/// The condition under which [`check`] passes.
pub(super) const WANTED: &str = "this node's label, ext4 or XFS with room for the logs, and syncs of at most 2 ms";

/// Checks one drive. It writes a test file only to a drive that is this node's or can be added.
pub(super) fn check(subject: &Subject, drive: &DriveListing) -> Outcome {
    let path = drive.path.as_path();
    let problem = drive.problem.as_deref().unwrap_or_default();
    let (found, fix) = split_advice(problem, "see `millrace drive list`");
    let label = match drive.state {
        ListedState::Online => Outcome::pass(format_count(drive.shards.len() as u64, "shard")),
        ListedState::Unlabelled => {
            if let Err(missing) = check_mounted(path) {
                let message = missing.to_string();
                let (found, fix) = split_advice(&message, "mount the drive");
                return Outcome::fail(found, fix);
            }
            Outcome::warn("no label yet", "check that the drive is mounted, and run `millrace drive add`")
        }
        ListedState::Missing | ListedState::Unusable => return Outcome::fail(found, fix),
    };
    let device = probe_device(path);
    let space = LogSpace {
        dir: path,
        shards_count: drive.shards.len().max(1) as u64,
        is_new: drive.shards.is_empty(),
        is_drive: true,
    };
    let quiet = [disk::mount_options(path), disk::direct_io(&device)].into_iter().filter(|it| it.status > Status::Pass);
    let measured = [label, disk::file_system(path), space.judge(subject.settings()), disk::sync_latency(&device)];
    combine(&measured.into_iter().chain(quiet).collect::<Vec<_>>())
}

/// Returns the worst status with all findings and fixes.
fn combine(outcomes: &[Outcome]) -> Outcome {
    let fixes: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.fix.as_deref()).collect();
    Outcome {
        status: outcomes.iter().map(|outcome| outcome.status).max().unwrap_or(Status::Skip),
        found: outcomes.iter().map(|outcome| outcome.found.as_str()).collect::<Vec<_>>().join("; "),
        fix: (!fixes.is_empty()).then(|| fixes.join("; ")),
    }
}

fn separate_devices(subject: &Subject) -> Outcome {
    let drives = &subject.settings().drives.0;
    if drives.is_empty() {
        return Outcome::skip("no drives are configured");
    }
    let data = (subject.settings().data.as_path(), subject.existing_directory());
    let mut users = BTreeMap::<String, Vec<String>>::new();
    for (name, dir) in drives.iter().map(|drive| (drive.as_path(), drive.as_path())).chain([data]) {
        let Ok(device) = fs::metadata(dir).map(|metadata| metadata.dev()) else { continue };
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        for disk in disks_below(&Path::new("/sys/dev/block").join(number)) {
            users.entry(disk).or_default().push(name.display().to_string());
        }
    }
    let shared = users.iter().filter(|(_, dirs)| dirs.len() > 1);
    let shared: Vec<_> = shared.map(|(disk, dirs)| format!("{} share the device {disk}", dirs.join(" and "))).collect();
    if shared.is_empty() {
        return Outcome::pass(format_count(users.len() as u64, "device"));
    }
    Outcome::warn(
        shared.join("; "),
        "mount a separate disk at each: directories on one disk slow down and fail together",
    )
}

/// Returns the names of the disks that hold a block device, such as a partition or a logical volume, given its
/// directory in sysfs. A device that sysfs does not list stands for itself.
fn disks_below(block: &Path) -> BTreeSet<String> {
    let mut block: PathBuf = fs::canonicalize(block).unwrap_or_else(|_| block.to_owned());
    if block.join("partition").exists() {
        block.pop();
    }
    let parts = fs::read_dir(block.join("slaves")).into_iter().flatten().flatten();
    let disks: BTreeSet<_> = parts.flat_map(|part| disks_below(&part.path())).collect();
    if disks.is_empty() { [block.file_name().unwrap_or_default().to_string_lossy().into_owned()].into() } else { disks }
}

fn groups(subject: &Subject) -> Outcome {
    let settings = subject.settings();
    if settings.peer_listen.get().is_none() {
        return Outcome::skip("not a cluster node");
    }
    let configured = Some(settings.groups).filter(|count| *count > 0).unwrap_or(GROUPS_DEFAULT);
    let groups_count = u64::from(recorded_groups(&settings.data).map_or(configured, |groups| groups.count));
    let replicas_count = groups_count * u64::from(settings.replication_factor);
    let shards_count = u64::from(settings.data_shards_count(subject.loaded.shards_count));
    let seeds_count = settings.join.split(',').count() as u64;
    let nodes_count = seeds_count.max(settings.replication_factor.into());
    let found = format!(
        "{} for {} on this node",
        format_count(groups_count, "Raft group"),
        format_count(shards_count, "shard")
    );
    if replicas_count >= nodes_count * shards_count {
        return Outcome::pass(format!("{found}, enough for {} such nodes", replicas_count / shards_count));
    }
    Outcome::warn(
        format!("{found}, so some shards of {nodes_count} such nodes would be idle"),
        "raise --raft-groups on all nodes before you create the cluster, or lower --shards",
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn partitions_and_logical_volumes_count_as_their_disks() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        for dir in ["sda/sda1", "sda/slaves", "sdb", "dm-0/slaves"] {
            fs::create_dir_all(path(dir)).unwrap();
        }
        fs::write(path("sda/sda1/partition"), "1").unwrap();
        for (device, link) in [("sda/sda1", "8:1"), ("sda/sda1", "dm-0/slaves/sda1"), ("sdb", "dm-0/slaves/sdb")] {
            symlink(path(device), path(link)).unwrap();
        }
        let disks = |name: &str| disks_below(&path(name)).into_iter().collect::<Vec<_>>().join(",");
        assert_eq!(["8:1", "sdb", "dm-0", "0:25"].map(disks), ["sda", "sdb", "sda,sdb", "0:25"]);
    }
}
