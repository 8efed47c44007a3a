//! Tests of drives from their labelling to their removal, without running shards.

use tempfile::TempDir;

use super::*;
use crate::driver::config::NodeConfig;
use crate::driver::datadir::attach::AttachedDrives;
use crate::driver::datadir::clear::clear_directory;
use crate::driver::datadir::superblock::{SuperblockError, parse};
use crate::driver::io::segment_files::SUPERBLOCK;
use crate::log::SegmentNo;

/// A node with the drives `a` and `b`, which have two shards each.
struct Machine {
    root: TempDir,
    config: NodeConfig,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let drives = ["a", "b"].map(|name| root.path().join(name)).to_vec();
        drives.iter().for_each(|drive| fs::create_dir(drive).unwrap());
        let defaults = NodeConfig::new(root.path().join("data"));
        let config =
            NodeConfig { drives, shards_default: 4, segment_bytes: 16 << 20, log_bytes_max: Some(1 << 30), ..defaults };
        Self { root, config }
    }

    /// Returns a node that has run, with a segment in each log that holds the shard's number.
    fn used() -> Self {
        let machine = Self::new();
        machine.add().unwrap();
        let attachment = machine.start().unwrap();
        for shard in (0..5).map(ShardId) {
            fs::write(attachment.log_dir(shard).segment(SegmentNo(1)), shard.0.to_string()).unwrap();
            attachment.log_dir(shard).create_marker().unwrap();
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn add(&self) -> Result<usize, StartError> {
        add_drives(&self.config.dir, &self.config.drives).map(|added| added.len())
    }

    fn add_drive(&mut self, name: &str) {
        fs::create_dir_all(self.path(name)).unwrap();
        self.config.drives.push(self.path(name));
        assert_eq!(self.add().unwrap(), 1);
    }

    fn remove(&self, name: &str, drop_shards: DropShards) -> Result<DriveId, StartError> {
        let name = self.path(name).display().to_string();
        remove_drive(&self.config.dir, &self.config.drives, &name, drop_shards, &mut |_, _| {})
    }

    fn rebalance(&self) -> Result<(), StartError> {
        rebalance_drives(&self.config.dir, &[], &[], &mut |_, _| {})
    }

    fn start(&self) -> Result<AttachedDrives, StartError> {
        AttachedDrives::new(&DataDirectory::open(&self.config)?, &self.config)
    }

    /// Starts the node, and returns the shards of each drive, or `None` for a missing drive.
    fn shards(&self) -> Vec<Option<Vec<u16>>> {
        let drives = self.start().unwrap().drives.into_iter();
        drives.map(|drive| drive.online.is_ok().then(|| drive.shards.iter().map(|shard| shard.0).collect())).collect()
    }

    fn update<T>(&self, change: impl FnOnce(&mut Contents) -> T) {
        DataDirectory::open_existing(&self.config.dir).unwrap().file.update(change).unwrap();
    }

    fn erase(&self, name: &str) {
        fs::remove_dir_all(self.path(name)).unwrap();
        fs::create_dir(self.path(name)).unwrap();
    }

    fn assert_has_all_logs(&self) {
        let attachment = self.start().unwrap();
        for shard in (0..5).map(ShardId) {
            let log = attachment.log_dir(shard);
            assert_eq!(fs::read_to_string(log.segment(SegmentNo(1))).unwrap(), shard.0.to_string());
            assert!(log.has_marker());
        }
    }

    /// Checks that neither a start nor `drive add` accepts the drive `name`, or modifies it.
    fn assert_refused(&self, name: &str, problem: &str) {
        let before = files(&self.path(name));
        for error in [self.start().unwrap_err(), self.add().unwrap_err()].map(|error| error.to_string()) {
            assert!(error.starts_with(&format!("drive {}: ", self.path(name).display())), "{error}");
            assert!(error.contains(problem), "{error}");
        }
        assert_eq!(files(&self.path(name)), before);
    }
}

fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|it| if it.is_dir() { files(&it) } else { vec![(it.clone(), fs::read(&it).unwrap())] }).collect()
}

#[test]
fn only_drive_add_labels_a_drive_and_repeating_it_changes_nothing() {
    let machine = Machine::new();
    assert!(machine.start().unwrap_err().to_string().contains("label it with `millrace drive add`"));
    assert!(files(machine.root.path()).is_empty() && !machine.config.dir.exists());
    assert_eq!((machine.add().unwrap(), machine.add().unwrap()), (2, 0));
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![1, 3]), Some(vec![2, 4])]);
}

#[test]
fn an_interrupted_drive_add_is_completed() {
    let machine = Machine::new();
    machine.add().unwrap();
    machine.update(|contents| contents.layout.drives.pop());
    assert_eq!(machine.add().unwrap(), 1);
    machine.start().unwrap();
}

#[test]
fn a_superblock_with_drives_has_a_newer_format_and_detects_corruption() {
    let bytes = fs::read(Machine::used().config.dir.join(SUPERBLOCK)).unwrap();
    assert!(String::from_utf8_lossy(&bytes).contains("\nformat = 3\n") && parse(&bytes).is_ok());
    for at in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 1;
        assert_eq!(parse(&corrupt), Err(SuperblockError::Corrupt), "{}", corrupt.escape_ascii());
    }
}

#[test]
fn swapped_paths_are_recognised() {
    let machine = Machine::used();
    for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
        fs::rename(machine.path(from), machine.path(to)).unwrap();
    }
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![2, 4]), Some(vec![1, 3])]);
    machine.assert_has_all_logs();
}

#[test]
fn a_blank_drive_stops_a_single_server_and_is_missing_on_a_cluster_node() {
    let mut machine = Machine::used();
    machine.erase("b");
    machine.assert_refused("b", "has no label");
    // Even a released drive is not replaced by a directory on the data directory's device.
    machine.config.has_other_nodes = true;
    machine.config.replace_blank_drives = true;
    machine.update(|contents| contents.layout.drives[1].is_released = true);
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![1, 3]), None]);
    assert!(files(&machine.path("b")).is_empty());
}

#[test]
fn foreign_duplicate_unlisted_and_orphaned_drives_are_refused_even_in_a_cluster() {
    let mut machine = Machine::used();
    let other = Machine::used();
    machine.config.has_other_nodes = true;
    fs::rename(other.path("a"), machine.path("foreign")).unwrap();
    std::os::unix::fs::symlink(machine.path("a"), machine.path("link")).unwrap();
    for (name, problem) in [("foreign", "belongs to another node"), ("link", "is listed twice")] {
        machine.config.drives.push(machine.path(name));
        machine.assert_refused(name, problem);
        machine.config.drives.pop();
    }
    machine.config.drives.pop();
    machine.assert_refused("b", "is not listed in --drives");
    machine.erase("data");
    machine.assert_refused("a", "holds no node");
}

#[test]
fn an_old_copy_of_a_drive_or_of_the_data_directory_is_refused() {
    for (file, name, problem) in
        [("b/millrace-drive.toml", "b", "it is an old copy"), ("data/millrace.toml", "a", "is newer than the data")]
    {
        let machine = Machine::used();
        let old = fs::read(machine.path(file)).unwrap();
        machine.start().unwrap();
        fs::write(machine.path(file), old).unwrap();
        machine.assert_refused(name, problem);
    }
}

#[test]
fn a_crash_at_any_step_of_a_new_incarnation_is_harmless() {
    let machine = Machine::used();
    machine.update(|contents| contents.layout.drives[0].incarnation_max += 1);
    machine.assert_has_all_logs();
    machine.update(|contents| contents.layout.drives[0].incarnation_min -= 1);
    machine.assert_has_all_logs();
}

#[test]
fn a_drive_has_one_owner() {
    let machine = Machine::used();
    let _running = machine.start().unwrap();
    assert!(matches!(machine.start(), Err(StartError::InUse { dir, .. }) if dir == machine.path("a")));
}

#[test]
fn removing_a_healthy_drive_moves_its_shards_even_after_an_interrupted_copy() {
    let mut machine = Machine::used();
    fs::create_dir(machine.path("a/log/02")).unwrap();
    fs::write(LogDir::new(&machine.path("a"), ShardId(2)).segment(SegmentNo(1)), "torn").unwrap();
    machine.remove("b", DropShards::IfReleased).unwrap();
    machine.config.drives.pop();
    assert!(files(&machine.path("b")).is_empty());
    assert!(machine.remove("a", DropShards::Never).unwrap_err().to_string().contains("no other drive"));
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![1, 2, 3, 4])]);
    machine.assert_has_all_logs();
}

#[test]
fn a_single_server_fills_an_added_drive_offline_and_a_cluster_node_adds_shards() {
    let mut machine = Machine::used();
    machine.add_drive("c");
    assert_eq!(machine.shards()[3], Some(vec![]));
    machine.rebalance().unwrap();
    assert_eq!(machine.shards()[3], Some(vec![4]));
    machine.config.shards = Some(6);
    assert!(machine.start().unwrap_err().to_string().contains("created with 4 shards"));
    machine.config.has_other_nodes = true;
    machine.add_drive("d");
    assert_eq!(machine.shards()[2..], [Some(vec![2, 6]), Some(vec![4]), Some(vec![5])]);
    machine.assert_has_all_logs();
}

#[test]
#[ignore = "slow"]
fn a_node_starts_after_a_crash_at_any_step_of_a_move_and_the_next_run_completes_it() {
    for steps_count in 1..=6 {
        let mut machine = Machine::used();
        machine.add_drive("c");
        let shard = ShardId(4);
        let [original, copy] = ["b", "c"].map(|name| LogDir::new(&machine.path(name), shard));
        let steps: [&dyn Fn(); 6] = [
            &|| create_logs(&machine.path("c"), &[shard]).unwrap(),
            &|| fs::write(copy.segment(SegmentNo(1)), "torn").unwrap(),
            &|| copy_log(&original, &copy).unwrap(),
            &|| machine.update(|it| it.layout.shard(shard).drive = Some(it.layout.drives[2].id)),
            &|| original.remove_marker().unwrap(),
            &|| fs::remove_file(original.segment(SegmentNo(1))).unwrap(),
        ];
        steps[..steps_count].iter().for_each(|step| step());
        machine.assert_has_all_logs();
        machine.rebalance().unwrap();
        assert_eq!(machine.shards()[3], Some(vec![4]));
        assert!(!original.path().exists());
        machine.assert_has_all_logs();
    }
}

#[test]
fn a_cluster_node_grows_to_the_default_number_of_shards_only_when_it_gains_a_drive() {
    let mut machine = Machine::used();
    machine.config.has_other_nodes = true;
    machine.config.shards_default = 6;
    assert_eq!(machine.shards()[1..], [Some(vec![1, 3]), Some(vec![2, 4])]);
    machine.remove("b", DropShards::Always).unwrap();
    machine.erase("b");
    machine.add().unwrap();
    assert!(added_drive_capacities(&machine.config.dir).is_empty());
    assert_eq!(machine.shards()[1..], [Some(vec![1, 3]), Some(vec![2, 4])]);
    machine.add_drive("c");
    assert_eq!(added_drive_capacities(&machine.config.dir).len(), 1);
    assert_eq!(machine.shards()[3], Some(vec![5, 6]));
}

#[test]
fn shards_that_do_not_fit_are_not_recorded() {
    let mut machine = Machine::used();
    machine.config.has_other_nodes = true;
    machine.config.shards = Some(200);
    assert!(machine.start().unwrap_err().to_string().contains("cannot add shards"));
    machine.config.shards = None;
    assert_eq!(machine.shards()[1..], [Some(vec![1, 3]), Some(vec![2, 4])]);
}

#[test]
fn a_lost_drive_is_replaced_only_after_its_release_and_can_never_return() {
    let mut machine = Machine::used();
    machine.config.has_other_nodes = true;
    fs::rename(machine.path("b"), machine.path("old")).unwrap();
    assert!(machine.remove("b", DropShards::IfReleased).unwrap_err().to_string().contains("has not replaced"));
    machine.update(|contents| contents.layout.drives[1].is_released = true);
    assert!(machine.remove("b", DropShards::Never).is_err());
    machine.remove("b", DropShards::IfReleased).unwrap();
    machine.config.drives.pop();
    machine.add_drive("b");
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![1, 3]), Some(vec![2, 4])]);
    let Contents { superblock, layout, .. } = Contents::read(&machine.config.dir).unwrap().unwrap();
    assert_eq!(layout.routes(superblock.placement).initial_groups_of(ShardId(2)).count(), 0);
    machine.config.drives.push(machine.path("old"));
    machine.assert_refused("old", "was removed from this node");
}

#[test]
fn a_drive_that_returns_is_no_longer_released() {
    let machine = Machine::used();
    machine.update(|contents| contents.layout.drives[1].is_released = true);
    machine.start().unwrap();
    machine.remove("b", DropShards::IfReleased).unwrap();
    assert!(machine.path("a/log/02").exists());
}

#[test]
fn no_shard_moves_from_a_corrupt_drive_or_to_a_released_one() {
    let mut machine = Machine::used();
    machine.update(|contents| contents.layout.drives[1].is_corrupt = true);
    assert!(machine.remove("b", DropShards::IfReleased).unwrap_err().to_string().contains("cannot be moved"));
    machine.add_drive("c");
    assert!(machine.rebalance().is_err());
    machine.update(|contents| contents.layout.drives[2].is_released = true);
    assert!(machine.remove("a", DropShards::IfReleased).unwrap_err().to_string().contains("no other drive"));
    // The start finds both drives in order.
    machine.assert_has_all_logs();
    machine.remove("b", DropShards::IfReleased).unwrap();
}

#[test]
fn a_failed_copy_leaves_nothing_in_the_way_of_a_recreated_shard() {
    let mut machine = Machine::used();
    fs::create_dir(machine.path("b/log/02/uncopyable")).unwrap();
    assert!(machine.remove("b", DropShards::IfReleased).unwrap_err().to_string().contains("--force"));
    assert!(!machine.path("a/log/02").exists());
    machine.remove("b", DropShards::Always).unwrap();
    machine.config.drives.pop();
    assert_eq!(machine.shards(), [Some(vec![0]), Some(vec![1, 2, 3, 4])]);
}

#[test]
fn each_drive_has_its_own_log_limit_and_group_0_a_small_one() {
    let mut machine = Machine::used();
    let limits: Vec<_> = machine.start().unwrap().online().map(|drive| drive.log_bytes_max).collect();
    assert!(limits[0] < 1 << 30 && limits[1..] == [1 << 30; 2], "{limits:?}");
    machine.config.log_bytes_max = Some(1 << 20);
    assert!(machine.start().unwrap_err().to_string().contains("too small"));
}

#[test]
fn the_drives_of_a_cleared_node_are_empty_and_labelled_for_its_successor() {
    let machine = Machine::used();
    (0..2).for_each(|_| clear_directory(&machine.config.dir, &machine.config.drives).unwrap());
    assert!(machine.start().unwrap().online().flat_map(|drive| &drive.segments_counts).all(|count| *count == 0));
}
