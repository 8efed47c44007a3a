//! Tests of the feature level in a shard: what it writes before and after a finalization, and after a rewind.

use model::lineage::RESTORE_TERM_STEP;
use model::{FeatureLevel, GroupId};
use registry::RegistryRequest;

use super::backup::back_up_while;
use super::skips::{SKIP, skip};
use super::stream_restore::row_of;
use super::tier::{restored, rig_at, tiered};
use crate::event::{Abandonment, Event, Op};
use crate::format::catalog;
use crate::format::checkpoint::{Piece, PieceChecksum};
use crate::format::codec::Reader;
use crate::shard::backup::BackupError;
use crate::shard::test_harness::{MemoryDisk, Rig};
use crate::shard::{Dispatcher, ShardConfig};

const OLD: FeatureLevel = FeatureLevel::BASE;
const NEW: FeatureLevel = FeatureLevel::LATEST;
const FLUSH_MS: u64 = 30_000;

fn commit(rig: &mut Rig, level: FeatureLevel) {
    rig.request(Op::registry(RegistryRequest::RaiseFeatureLevel { level: level.0 }));
}

fn tier_level(rig: &Rig) -> FeatureLevel {
    catalog::feature_level(&rig.disk.catalogs[&GroupId::METADATA])
}

fn start(config: ShardConfig, disk: MemoryDisk) -> Rig {
    let mut rig = Rig::recover_with(config, disk).unwrap().0;
    rig.advance_time(1000);
    rig
}

/// Returns whether a new checkpoint, catalog and backup each have the time of the skip after the first record of `s`.
fn copies_with_the_time(rig: &mut Rig) -> [bool; 3] {
    rig.append("s", &[&[b'x'; 4096]]);
    rig.advance_time(FLUSH_MS);
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.advance_time(FLUSH_MS);
    let from_checkpoint = start(tiered(), rig.disk.clone());
    let from_tier = start(tiered(), restored(&rig.disk, 0).0);
    let from_backup = back_up_while(rig, |_, _| {}).unwrap().restore();
    [from_checkpoint, from_tier, from_backup].map(|copy| row_of(&copy, "s").skipped.time_at(1).is_some())
}

#[test]
fn the_time_of_a_skip_is_stored_only_after_the_level_was_raised() {
    let mut rig = rig_at(OLD);
    rig.append("s", &[b"x"]);
    skip(&mut rig, SKIP);
    assert_eq!(copies_with_the_time(&mut rig), [false; 3]);
    rig.step(Event::FeatureLevel(NEW));
    rig.step(Event::FeatureLevel(OLD));
    assert_eq!(copies_with_the_time(&mut rig), [true; 3]);
}

#[test]
fn the_commit_marks_the_tier_without_waiting_for_the_next_flush() {
    for outage_ms in [0, FLUSH_MS] {
        let config = ShardConfig { feature_level: OLD, tier_flush_us: 3_600_000_000, ..tiered() };
        let mut rig = start(config, MemoryDisk::default());
        rig.advance_time(FLUSH_MS);
        assert_eq!(tier_level(&rig), OLD);
        rig.is_tier_down = outage_ms > 0;
        commit(&mut rig, NEW);
        rig.advance_time(outage_ms);
        rig.is_tier_down = false;
        rig.advance_time(10_000);
        assert_eq!(tier_level(&rig), NEW);
    }
}

#[test]
fn a_copy_from_before_the_finalization_takes_the_level_of_the_history_that_it_abandons() {
    let mut rig = rig_at(OLD);
    let copy = rig.disk.clone();
    commit(&mut rig, NEW);
    rig.append("s", &[b"abandoned"]);
    rig.advance_time(FLUSH_MS);
    let disk = MemoryDisk { tier: rig.disk.tier, catalogs: rig.disk.catalogs, ..copy };
    let mut rig = start(ShardConfig { feature_level: OLD, ..tiered() }, disk);
    assert_eq!(rig.view.feature_level(), 0);
    rig.disk.abandonment = Some(Abandonment { term: RESTORE_TERM_STEP + 1, skipped_count: 100 });
    rig.advance_time(FLUSH_MS);
    assert_eq!(rig.level_to_store, Some(NEW));
    assert_eq!(rig.view.feature_level(), 0, "the commit waits until the node has stored the level");
    rig.step(Event::FeatureLevel(NEW));
    rig.advance_time(FLUSH_MS);
    assert_eq!((rig.view.feature_level(), tier_level(&rig)), (NEW.0, NEW));
}

/// Version 0.8.0 verifies every piece before it looks at the level, and replaces a corrupt catalog with an older one.
#[test]
fn the_previous_release_finds_a_catalog_of_the_latest_level_intact() {
    let mut rig = rig_at(NEW);
    rig.append("s", &[b"x"]);
    rig.advance_time(FLUSH_MS);
    for catalog in rig.disk.catalogs.values() {
        let mut pieces = Reader::new(&catalog[b"MRCATLG1".len() + size_of::<u32>()..]);
        while !pieces.is_empty() {
            assert_eq!(Piece::read(&mut pieces).unwrap().checksum, PieceChecksum::Payload);
        }
    }
    assert_eq!(tier_level(&rig), NEW);
}

#[test]
fn a_backup_has_the_level_of_its_server_unless_the_command_lacks_that() {
    let back_up_at = |level| back_up_while(&mut rig_at(level), |_, _| {}).map(|stored| stored.backup.feature_level);
    assert_eq!([OLD, NEW].map(back_up_at), [Ok(OLD), Ok(NEW)]);
    assert!(matches!(back_up_at(FeatureLevel(NEW.0 + 1)), Err(BackupError::UnsupportedLevel(_))));
}
