//! The deletions that a rewound group lacks, and that the tier records.

use model::config::BasinConfig;
use model::{BasinName, Failure, GroupId, Holder, NodeId, Rejected};
use registry::{RegistryView, TopicChange};
use replication::control::{Recovery, ReplicaCommand};
use replication::membership::MemberId;

use super::claim_notes::create_ready_claim;
use super::keyed_rows::{create_topic_op, topic_op};
use super::tier::{restored, tiered};
use crate::event::{Op, Reply};
use crate::format::lineage::TierWriter;
use crate::shard::ShardConfig;
use crate::shard::groups::lineage_work::TierCheck;
use crate::shard::test_harness::{MemoryDisk, Rig, basin, membership, target};

const FLUSH_MS: u64 = 12_000;

fn start(disk: MemoryDisk) -> Rig {
    let config = ShardConfig { membership: membership(1, 1), ..tiered() };
    let mut rig = Rig::recover_with(config, disk).expect("the log is intact").0;
    rig.advance_time(500);
    rig
}

fn create_basin(rig: &mut Rig, basin: BasinName) {
    let config = BasinConfig::default();
    let reply = rig.request(Op::CreateBasin { basin, config, request_key: None, holder: Holder::ANONYMOUS });
    assert!(matches!(reply, Reply::Basin(..)), "{reply:?}");
}

fn other_basin() -> BasinName {
    "other-basin".try_into().expect("valid")
}

/// Returns a leader with two basins, the stream `s`, and the topics `kept` and `deleted`.
fn leader() -> Rig {
    let mut rig = start(MemoryDisk::default());
    create_basin(&mut rig, basin());
    create_basin(&mut rig, other_basin());
    rig.append("s", &[b"record"]);
    rig.request(create_topic_op("kept"));
    rig.request(create_topic_op("deleted"));
    rig
}

/// Returns a survivor of `group` that has missed `lost_changes`, after its recovery.
fn recovered(group: GroupId, lost_changes: impl FnOnce(&mut Rig)) -> Rig {
    force(survivor_of(group, lost_changes), group)
}

/// Returns a replica that has missed `lost_changes`, and finds their catalog in its tier.
fn survivor_of(group: GroupId, lost_changes: impl FnOnce(&mut Rig)) -> Rig {
    let disk = leader().disk;
    let mut survivor = start(disk.clone());
    // A start begins a term, and the lost history must have a later one than the survivor.
    let mut lost = start(start(disk).disk);
    lost_changes(&mut lost);
    lost.advance_time(FLUSH_MS);
    survivor.disk.catalogs.insert(group, lost.disk.catalogs[&group].clone());
    survivor
}

/// Recovers group 0 of an old copy that has made `own_changes` without its bucket.
fn recovered_old_copy(lost_changes: impl FnOnce(&mut Rig), own_changes: impl FnOnce(&mut Rig)) -> Rig {
    let mut copy = survivor_of(GroupId::METADATA, lost_changes);
    let catalogs = copy.disk.catalogs.clone();
    own_changes(&mut copy);
    copy.disk.catalogs = catalogs;
    let group = copy.shard.groups.metadata_mut();
    group.applied.lineage.writer = Some(TierWriter { term: group.applied_term - 1, last_index: 1 });
    force(copy, GroupId::METADATA)
}

fn force(mut survivor: Rig, group: GroupId) -> Rig {
    let member = Some(MemberId::of_initial_member(NodeId(1)));
    let recovery = Recovery::after(membership(1, 1).store, member, 100, 1000, 1000);
    survivor.request(Op::Replica(Box::new(ReplicaCommand::Force { group, recovery, skipped_count: 0 })));
    survivor.advance_time(FLUSH_MS);
    assert_eq!(survivor.shard.groups[survivor.slot(group.0)].applied.lineage.rewind, None);
    survivor
}

fn basins(rig: &Rig) -> Vec<(String, u64)> {
    let metadata = &rig.shard.groups.metadata().applied.metadata;
    metadata.iter().map(|basin| (basin.info.name.to_string(), basin.info.id.0)).collect()
}

/// Returns whether a topic is being deleted, if it exists.
fn is_deleting(rig: &Rig, name: &str) -> Option<bool> {
    let mut view = RegistryView::default();
    rig.shard.groups.metadata().applied.keyed_rows.after(None).for_each(|(key, row)| view.apply(key, Some(row)));
    view.all_topics().find(|topic| topic.name.as_str() == name).map(|topic| topic.is_deleting)
}

#[test]
fn a_survivor_repeats_the_deletion_of_a_stream_and_keeps_any_other() {
    let mut survivor = recovered(target("s").group, |lost| drop(lost.append("s", &[b"lost"])));
    assert_eq!(survivor.read_all("s", 0).len(), 1);
    let mut survivor =
        recovered(target("s").group, |lost| drop(lost.request(Op::DeleteStream { target: target("s") })));
    assert!(matches!(survivor.tail("s"), Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))));
}

#[test]
fn a_survivor_repeats_the_deletions_of_a_basin_and_a_topic() {
    let survivor = recovered(GroupId::METADATA, |lost| {
        lost.request(Op::DeleteBasin { basin: other_basin() });
        lost.request(topic_op("deleted", TopicChange::Delete));
    });
    assert_eq!(basins(&survivor), [("test-basin".to_owned(), 1)]);
    assert_eq!(["kept", "deleted"].map(|name| is_deleting(&survivor, name)), [Some(false), Some(true)]);
}

#[test]
fn an_old_copy_keeps_the_basins_and_topics_that_a_later_catalog_lacks() {
    let lost_changes = |lost: &mut Rig| {
        lost.request(Op::DeleteBasin { basin: other_basin() });
        lost.advance_time(3_000);
        create_basin(lost, other_basin());
    };
    let copy = recovered_old_copy(lost_changes, |copy| drop(copy.request(create_topic_op("own"))));
    assert_eq!(basins(&copy), [("other-basin".to_owned(), 2), ("test-basin".to_owned(), 1)]);
    assert_eq!(is_deleting(&copy, "own"), Some(false));
}

#[test]
fn an_old_copy_adopts_the_basins_whose_ids_it_has_skipped_but_none_that_it_has_deleted() {
    let own_changes = |copy: &mut Rig| {
        copy.request(Op::DeleteBasin { basin: other_basin() });
        copy.advance_time(3_000);
        copy.shard.groups.metadata_mut().leader_state().lineage.check = TierCheck::Due;
        create_basin(copy, "offline-basin".try_into().expect("valid"));
    };
    let copy = recovered_old_copy(|lost| create_basin(lost, "later-basin".try_into().expect("valid")), own_changes);
    let (names, ids): (Vec<_>, Vec<_>) = basins(&copy).into_iter().unzip();
    assert_eq!(names, ["later-basin", "offline-basin", "test-basin"]);
    assert!(ids[0] == 3 && ids[1] > 1 << 20, "{ids:?}");
}

#[test]
fn a_stream_yields_its_name_only_to_a_claim_that_follows_its_last_append() {
    let group = target("new").group;
    for (delay_ms, is_kept) in [(0, false), (60_000, true)] {
        let mut survivor = leader();
        let mut lost = start(survivor.disk.clone());
        create_ready_claim(&mut lost, target("new"));
        lost.advance_time(FLUSH_MS);
        survivor.advance_time(delay_ms);
        survivor.append("new", &[b"record"]);
        survivor.advance_time(60_000);
        survivor.disk.catalogs.insert(group, lost.disk.catalogs[&group].clone());
        assert_eq!(matches!(force(survivor, group).tail("new"), Reply::Tail(_)), is_kept);
    }
}

#[test]
fn a_survivor_takes_a_recreated_basin_in_place_of_the_deleted_one() {
    let survivor = recovered(GroupId::METADATA, |lost| {
        lost.request(Op::DeleteBasin { basin: other_basin() });
        lost.advance_time(3_000);
        create_basin(lost, other_basin());
    });
    assert_eq!(basins(&survivor), [("other-basin".to_owned(), 3), ("test-basin".to_owned(), 1)]);
}

#[test]
fn a_restore_deletes_a_basin_that_only_the_catalogs_of_data_groups_have_dropped() {
    let mut rig = leader();
    rig.advance_time(FLUSH_MS);
    let earlier = rig.disk.catalogs[&GroupId::METADATA].clone();
    rig.request(Op::DeleteBasin { basin: other_basin() });
    rig.advance_time(FLUSH_MS);
    rig.disk.catalogs.insert(GroupId::METADATA, earlier);
    let mut rig = super::lineage::start(restored(&rig.disk, 0).0);
    rig.advance_time(FLUSH_MS);
    assert_eq!(basins(&rig), [("test-basin".to_owned(), 1)]);
}

#[test]
fn a_basin_gets_none_of_the_next_ids_before_its_leader_has_checked_the_tier() {
    let config = ShardConfig { membership: membership(1, 1), ..tiered() };
    let mut rig = Rig::recover_with(config, leader().disk).expect("the log is intact").0;
    rig.is_tier_down = true;
    rig.advance_time(FLUSH_MS);
    rig.shard.groups.metadata_mut().leader_state().lineage.check = TierCheck::Due;
    create_basin(&mut rig, "offline-basin".try_into().expect("valid"));
    assert!(matches!(&basins(&rig)[0], (name, id) if name == "offline-basin" && *id > 1 << 20));
}
