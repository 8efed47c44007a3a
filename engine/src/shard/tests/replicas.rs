//! Replicas that come and go: configuration entries, and the commands that create, remove and force a replica.

mod holes;
mod nodes;

use model::{BasinId, Failure, GroupId, Holder, NodeId, Unavailable};
use replication::control::{Recovery, ReplicaCommand, ReplicaPhase, Settings};
use replication::membership::MemberId;

use self::nodes::{Nodes, group};
use super::epochs::with_epoch;
use super::idempotency_keys::{Outcome, keyed};
use super::snapshot::with_large_stack;
use super::tier::tiered;
use crate::event::{Event, Op, Reply, TierDone};
use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::codec::Writer;
use crate::format::keyed_rows::put_row_changes;
use crate::format::map_rows::to_keyed_row;
use crate::log::SegmentNo;
use crate::shard::checkpoint::load::load;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::recovery::restore::copy_unchanged_pieces;
use crate::shard::test_harness::{Rig, append_op, basin, batch, config, find_body, membership, target};
use crate::shard::{Dispatcher, Shard, ShardConfig};

const INITIAL_MEMBER: MemberId = MemberId::of_initial_member(NodeId(1));

fn remove(id: MemberId) -> ReplicaCommand {
    ReplicaCommand::Remove { group: group(), id }
}

/// Returns the order that makes `survivor` on `node` the only voter.
fn force(nodes: &Nodes, node: u64, survivor: Option<MemberId>) -> ReplicaCommand {
    let recovery = Recovery::after(nodes.store(node), survivor, 100, 1000, 1000);
    ReplicaCommand::Force { group: nodes.group, recovery, skipped_count: 0 }
}

fn write_segment(nodes: &mut Nodes) {
    (0..9).for_each(|_| assert!(nodes.append(&vec![7; 1_000_000])));
}

#[test]
fn a_group_moves_to_a_new_node_and_stays_there_after_restarts() {
    let mut nodes = Nodes::new(&config(), 2);
    assert_eq!(nodes.status(2).replicas, [], "only an initial member starts with groups");
    assert!(nodes.append(b"before"));
    nodes.move_to(&[2]);
    assert!(nodes.append(b"after"));
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.restart(1);
    nodes.restart(2);
    assert_eq!((nodes.phase(1), nodes.status(1).tombstones.get(&group())), (None, Some(&INITIAL_MEMBER)));
    assert_eq!(nodes.bodies(), [&b"before"[..], b"after"]);
    assert_eq!((nodes.leader(), nodes.configuration().members.len()), (2, 1));
}

#[test]
fn idempotency_keys_and_epochs_move_with_their_group() {
    let mut nodes = Nodes::new(&config(), 2);
    let append = |nodes: &mut Nodes, key, epoch| nodes.request(Op::Append(with_epoch(epoch, keyed(key))));
    assert_eq!(Outcome::from(append(&mut nodes, "k", 5)), Outcome::Stored(0));
    nodes.move_to(&[2]);
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.restart(2);
    nodes.run(5000);
    assert_eq!(Outcome::from(append(&mut nodes, "k", 5)), Outcome::Repeat(0));
    assert!(matches!(super::rejected(append(&mut nodes, "l", 4)), model::Rejected::EpochMismatch(_)));
    assert_eq!([1, 2].map(|node| nodes.rig(node).shard.stats().idempotency_keys_count), [0, 1]);
}

#[test]
#[ignore = "slow"]
fn voters_recover_their_configuration_from_the_log_and_from_a_checkpoint() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.move_to(&[1, 2, 3]);
    let expected = nodes.configuration();
    for _ in 0..2 {
        (1..=3).for_each(|node| nodes.restart(node));
        nodes.run(2000);
        assert_eq!(nodes.configuration(), expected);
        // The next round starts from a checkpoint whose replay does not reach the configuration entries.
        write_segment(&mut nodes);
    }
}

#[test]
fn a_new_replica_sends_nothing_until_its_checkpoint_is_durable() {
    let mut nodes = Nodes::new(&config(), 2);
    nodes.rig(2).no_checkpoints = true;
    nodes.add_learner(2, &[1, 2]);
    nodes.run(2000);
    assert_eq!((nodes.phase(2), nodes.sent_counts[1]), (Some(ReplicaPhase::Partial { copied_bytes: 0 }), 0));
    nodes.restart(2);
    assert_eq!(nodes.phase(2), None);
}

#[test]
fn a_replica_returns_with_its_records_if_its_removal_was_not_durable() {
    let mut nodes = Nodes::new(&config(), 1);
    write_segment(&mut nodes);
    nodes.rig(1).no_checkpoints = true;
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.run(5000);
    assert_eq!((nodes.phase(1), nodes.status(1).tombstones.len()), (Some(ReplicaPhase::Removing), 0));
    nodes.restart(1);
    assert_eq!(nodes.bodies().len(), 9);
}

#[test]
fn commands_for_another_replica_are_ignored() {
    let mut nodes = Nodes::new(&config(), 2);
    let member = nodes.add_learner(2, &[1, 2]);
    nodes.run(2000);
    nodes.command(2, remove(INITIAL_MEMBER));
    nodes.command(2, force(&nodes, 2, None));
    assert_eq!(nodes.status(2).replicas[0].state.id, member.id);
    nodes.command(2, remove(member.id));
    nodes.command(2, ReplicaCommand::Create { group: group(), member });
    assert_eq!(nodes.phase(2), None, "an ID is never used twice");
}

#[test]
#[ignore = "slow"]
fn a_group_leaves_a_full_log_and_frees_it() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&config(), 2);
        nodes.rigs[1] =
            Rig::with_learners(ShardConfig { membership: membership(2, 1), segments_max: 24, ..config() }, &[]);
        let count = (0..).take_while(|_| nodes.append(&vec![7; 1_000_000])).count();
        let used_bytes = nodes.status(1).used_bytes;
        assert!(used_bytes.abs_diff(count as u64 * 1_000_000) < 100_000, "{used_bytes} B for {count} records");
        nodes.move_to(&[2]);
        nodes.command(1, remove(INITIAL_MEMBER));
        nodes.run(2000);
        assert_eq!((nodes.status(1).used_bytes, nodes.bodies().len()), (0, count));
        nodes.rig(1).fill_segment();
    });
}

#[test]
fn removal_deletes_no_chunk() {
    let mut nodes = Nodes::new(&tiered(), 1);
    write_segment(&mut nodes);
    let chunks = |nodes: &Nodes| nodes.rigs[0].disk.tier.chunk_ids(group()).collect::<Vec<_>>();
    let before = chunks(&nodes);
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.run(10_000);
    assert!(!before.is_empty() && chunks(&nodes) == before && nodes.phase(1).is_none());
}

#[test]
fn a_returning_group_does_not_keep_the_segments_of_its_earlier_replica() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&config(), 2);
        write_segment(&mut nodes);
        nodes.move_to(&[2]);
        // The scan for the dead rows ends only when their stream exists again.
        nodes.rig(1).held_reads = Some(Vec::new());
        nodes.command(1, remove(INITIAL_MEMBER));
        nodes.move_to(&[1]);
        let is_first_in_use =
            |nodes: &Nodes| nodes.rigs[0].shard.log.segments().next_in_use(SegmentNo(0)) == Some(SegmentNo(1));
        assert!(is_first_in_use(&nodes));
        nodes.rig(1).run_held_reads();
        assert!(!is_first_in_use(&nodes));
        nodes.restart(1);
        assert_eq!((nodes.leader(), nodes.bodies().len()), (1, 9));
    });
}

#[test]
fn a_late_write_of_a_removed_replica_is_never_acknowledged() {
    let mut nodes = Nodes::new(&config(), 1);
    let rig = nodes.rig(1);
    let token = rig.send(Op::Append(append_op("s", batch(&[b"old"]))));
    rig.step(Event::BurstEnd);
    nodes.command(1, remove(INITIAL_MEMBER));
    let reply = nodes.rig(1).replies.remove(&token);
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable)))), "{reply:?}");
    let reply = nodes.rig(1).append("s", &[b"absent"]);
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::NotLeader))), "{reply:?}");
    nodes.command(1, force(&nodes, 1, None));
    assert!(nodes.append(b"new"));
    nodes.restart(1);
    assert_eq!(nodes.bodies(), [b"new"]);
}

#[test]
fn a_late_upload_of_a_removed_replica_does_not_reach_its_successor() {
    let mut nodes = Nodes::new(&tiered(), 1);
    nodes.rig(1).held_uploads = Some(Vec::new());
    write_segment(&mut nodes);
    let held = nodes.rig(1).held_uploads.take().unwrap_or_default();
    let has_chunk =
        |done: &TierDone| matches!(done, TierDone::Uploaded(id, Ok(all)) if *id == group() && all[0].chunk.is_some());
    assert!(held.iter().any(has_chunk), "the old replica has an upload in flight");
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.command(1, force(&nodes, 1, None));
    held.into_iter().for_each(|done| nodes.rig(1).step(Event::Tier(done)));
    nodes.run(10_000);
    assert_eq!(nodes.rigs[0].shard.groups[nodes.rigs[0].slot(group().0)].applied.tiered.chunks.len(), 0);
}

#[test]
fn a_new_replica_does_not_inherit_the_basins_that_other_groups_have_dropped() {
    let mut nodes = Nodes::new(&config(), 1);
    nodes.rig(1).request(Op::CreateBasin {
        basin: basin(),
        config: Default::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    nodes.rig(1).request(Op::DeleteBasin { basin: basin() });
    nodes.run(5000);
    nodes.command(1, remove(INITIAL_MEMBER));
    nodes.command(1, force(&nodes, 1, None));
    let has_dropped = |id: GroupId| nodes.rigs[0].shard.groups.has_dropped(nodes.rigs[0].slot(id.0), BasinId(1));
    assert_eq!([group(), target("bulk").group].map(has_dropped), [false, true]);
}

#[test]
fn with_a_tier_only_a_lasting_backlog_counts_as_load() {
    let mut nodes = Nodes::new(&ShardConfig { has_tier: true, segments_max: 32, ..config() }, 1);
    nodes.rig(1).is_tier_down = true;
    (0..2).for_each(|_| write_segment(&mut nodes));
    assert_eq!(nodes.status(1).used_bytes, 0);
    (0..3).for_each(|_| write_segment(&mut nodes));
    assert!(nodes.status(1).used_bytes > 0);
}

#[test]
fn a_move_obeys_the_byte_rate() {
    let mut nodes = Nodes::new(&config(), 2);
    write_segment(&mut nodes);
    nodes.set_settings(Settings { move_bytes_per_sec: 1_000_000, ..Settings::default() });
    nodes.add_learner(2, &[1, 2]);
    // Records arrive in windows of 4 MB, and the second window is due after about four seconds.
    nodes.run(3500);
    let phase = nodes.phase(2);
    assert!(matches!(phase, Some(ReplicaPhase::Partial { copied_bytes: 2_000_000..7_000_000 })), "{phase:?}");
    nodes.run(8500);
    assert_eq!(nodes.phase(2), Some(ReplicaPhase::Complete));
}

#[test]
fn an_install_advances_while_it_waits_for_the_byte_rate_but_not_without_a_source() {
    let mut nodes = Nodes::new(&config(), 2);
    write_segment(&mut nodes);
    nodes.set_settings(Settings { move_bytes_per_sec: 1000, ..Settings::default() });
    nodes.add_learner(2, &[1, 2]);
    nodes.run(8000);
    assert!(nodes.status(2).is_install_advancing);
    let lags: Vec<_> = nodes.status(1).replicas.iter().filter_map(|replica| replica.learner_lag_entries).collect();
    assert!(matches!(lags[..], [lag] if lag > 0), "{lags:?}");
    nodes.lost.push(1);
    nodes.set_settings(Settings::default());
    nodes.run(6000);
    assert!(!nodes.status(2).is_install_advancing);
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_corrupt_log_is_silent_until_it_is_refilled_under_a_new_id() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.move_to(&[1, 2, 3]);
    assert!(nodes.append(b"flipped") && nodes.append(b"later"));
    nodes.run(100);
    let Rig { disk, shard, .. } = nodes.rig(2);
    let (segment, offset) = find_body(disk, b"flipped");
    disk.segments.get_mut(&segment).expect("just found")[offset] ^= 1;
    assert!(Shard::recover(shard.cx.config.clone(), disk).is_err_and(|error| error.is_skippable));
    shard.cx.config.membership.store.epoch = 5;
    nodes.sent_counts[1] = 0;
    nodes.restart(2);
    nodes.run(2000);
    assert_eq!((nodes.sent_counts[1], nodes.status(2).replicas[0].state.epoch), (0, 0));
    nodes.move_to(&[1, 2, 3]);
    nodes.restart(2);
    nodes.run(2000);
    assert_eq!(nodes.status(2).replicas[0].state.epoch, 5);
    assert_eq!(nodes.rigs[1].shard.digest(group()), nodes.rigs[0].shard.digest(group()));
}

#[test]
fn a_stopping_leader_does_not_wait_for_a_voter_that_is_stopping_too() {
    let mut nodes = Nodes::new(&config(), 2);
    nodes.move_to(&[1, 2]);
    nodes.rig(2).step(Event::Drain);
    nodes.rig(1).step(Event::Drain);
    nodes.run(1000);
    assert!(nodes.rig(1).shard.is_idle());
}

#[test]
fn a_forced_survivor_keeps_the_entries_that_it_did_not_know_to_be_committed() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.move_to(&[1, 2, 3]);
    assert!(nodes.append(b"acknowledged"));
    nodes.lost = vec![1, 3];
    nodes.run(2000);
    assert_eq!(nodes.rig(2).shard.stats().streams_count, 0, "the entry is not applied");
    let order = force(&nodes, 2, Some(nodes.status(2).replicas[0].state.id));
    nodes.command(2, order.clone());
    assert!(nodes.append(b"next"));
    nodes.command(2, order);
    nodes.restart(2);
    assert_eq!(nodes.bodies(), [&b"acknowledged"[..], b"next"]);
}

/// Writes a last checkpoint on node 1, and more segments after it. Then corrupts the log, and restarts the node.
/// Returns the place of the flipped bit.
fn restart_after_corruption(nodes: &mut Nodes, segments_count: usize) -> (SegmentNo, usize) {
    let mut effects = nodes.rig(1).with_step(Dispatcher::begin_checkpoint);
    nodes.rig(1).execute(&mut effects);
    nodes.rig(1).no_checkpoints = true;
    assert!(nodes.append(b"flipped"));
    (0..segments_count).for_each(|_| write_segment(nodes));
    nodes.run(100);
    let Rig { disk, shard, .. } = nodes.rig(1);
    assert!(!disk.tables.is_empty());
    let (segment, offset) = find_body(disk, b"flipped");
    disk.segments.get_mut(&segment).expect("just found")[offset] ^= 1;
    shard.cx.config.membership.store.epoch = 5;
    nodes.restart(1);
    (segment, offset)
}

fn force_after_corruption(nodes: &mut Nodes, segments_count: usize) {
    restart_after_corruption(nodes, segments_count);
    let order = force(nodes, 1, Some(INITIAL_MEMBER));
    nodes.command(1, order);
}

#[test]
fn discarded_records_are_readable_if_the_next_start_finds_the_log_intact() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&config(), 1);
        assert!(nodes.append(b"kept"));
        let (segment, offset) = restart_after_corruption(&mut nodes, 1);
        nodes.run(2000);
        nodes.rig(1).disk.segments.get_mut(&segment).expect("the log is kept")[offset] ^= 1;
        nodes.restart(1);
        nodes.command(1, force(&nodes, 1, Some(INITIAL_MEMBER)));
        assert_eq!(nodes.bodies().len(), 11);
    });
}

#[test]
fn a_survivor_with_a_corrupt_log_never_serves_the_records_that_it_has_discarded() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&config(), 1);
        assert!(nodes.append(b"kept"));
        force_after_corruption(&mut nodes, 1);
        assert!(nodes.append(b"new"));
        write_segment(&mut nodes);
        nodes.restart(1);
        let lengths: Vec<_> = nodes.bodies().iter().map(Vec::len).collect();
        assert_eq!((&lengths[..2], lengths.len()), (&[4, 3][..], 11));
    });
}

#[test]
fn a_replica_is_no_survivor_if_a_merged_table_has_the_records_that_it_has_discarded() {
    with_large_stack(|| {
        let mut nodes = Nodes::new(&ShardConfig { segments_max: 32, ..config() }, 1);
        write_segment(&mut nodes);
        force_after_corruption(&mut nodes, 8);
        assert_eq!(nodes.phase(1), Some(ReplicaPhase::Partial { copied_bytes: 0 }));
    });
}

#[test]
#[ignore = "slow"]
fn the_objects_that_a_survivor_does_not_list_stay_until_an_operator_releases_them() {
    let mut nodes = Nodes::new(&tiered(), 1);
    nodes.rig(1).disk.tier.put(group(), tiering::ChunkId { term: 1, number: 9 }, Vec::new());
    nodes.command(1, force(&nodes, 1, Some(INITIAL_MEMBER)));
    for (confirmed_term, objects_count) in [(0, 1), (u64::MAX, 0)] {
        nodes.rig(1).disk.confirmed_term = confirmed_term;
        // The bucket is listed soon after a start.
        nodes.restart(1);
        nodes.rig(1).advance_time(300_000);
        assert_eq!(nodes.rig(1).disk.tier.chunk_ids(group()).count(), objects_count);
    }
}

#[test]
fn a_crash_undoes_an_unfinished_recovery_of_the_metadata_group() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.group = GroupId::METADATA;
    nodes.move_to(&[1, 2, 3]);
    assert_eq!(nodes.leader(), 1);
    nodes.lost = vec![2, 3];
    nodes.rig(1).send(Op::CreateBasin {
        basin: basin(),
        config: Default::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    nodes.run(100);
    let basins_count = |nodes: &Nodes| nodes.rigs[0].shard.groups.metadata().applied.metadata.len();
    let mut earlier_checkpoint = nodes.rig(1).with_step(Dispatcher::begin_checkpoint);
    nodes.command(1, force(&nodes, 1, Some(INITIAL_MEMBER)));
    nodes.rig(1).execute(&mut earlier_checkpoint);
    nodes.rig(1).no_checkpoints = true;
    nodes.run(100);
    assert_eq!(basins_count(&nodes), 1);
    nodes.restart(1);
    assert_eq!((nodes.status(1).replicas[0].state.id, basins_count(&nodes)), (INITIAL_MEMBER, 0));
}

#[test]
fn a_replica_whose_rows_are_newer_than_its_log_is_no_survivor() {
    let mut nodes = Nodes::new(&config(), 1);
    let slot = nodes.rig(1).slot(group().0);
    let replica = &mut nodes.rig(1).shard.groups[slot];
    replica.rows_as_of = replica.last().0 + 10;
    nodes.command(1, force(&nodes, 1, Some(INITIAL_MEMBER)));
    assert_eq!(nodes.phase(1), Some(ReplicaPhase::Partial { copied_bytes: 0 }));
    assert_eq!(nodes.rig(1).shard.groups[slot].replica.member_state().id, INITIAL_MEMBER);
}

#[test]
#[ignore = "slow"]
fn a_node_whose_last_segment_is_truncated_is_silent_until_it_is_refilled() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.move_to(&[1, 2, 3]);
    assert!(nodes.append(b"kept") && nodes.append(b"truncated"));
    nodes.run(100);
    let Rig { disk, shard, .. } = nodes.rig(2);
    let (segment, offset) = find_body(disk, b"truncated");
    disk.segments.get_mut(&segment).expect("just found").truncate(offset);
    let Err(error) = Shard::recover(shard.cx.config.clone(), disk) else { panic!("recovery should fail") };
    assert_eq!(error.remedy(false), Some(crate::shard::Remedy::NewEpoch));
    shard.cx.config.membership.store.epoch = 5;
    nodes.sent_counts[1] = 0;
    nodes.restart(2);
    nodes.run(2000);
    assert_eq!(nodes.sent_counts[1], 0);
    nodes.move_to(&[1, 2, 3]);
    nodes.run(2000);
    assert_eq!(nodes.rigs[1].shard.digest(group()), nodes.rigs[0].shard.digest(group()));
}

#[test]
#[ignore = "slow"]
fn a_snapshot_overwrites_the_metadata_that_is_ahead_of_a_forced_survivor() {
    let mut nodes = Nodes::new(&config(), 3);
    nodes.group = GroupId::METADATA;
    nodes.move_to(&[1, 2, 3]);
    nodes.lost = vec![2];
    nodes.request(Op::CreateBasin {
        basin: basin(),
        config: Default::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    nodes.run(500);
    let basins_count = |nodes: &Nodes| nodes.rigs[2].shard.groups.metadata().applied.metadata.len();
    assert_eq!(basins_count(&nodes), 1);
    nodes.lost = vec![1, 3];
    let order = force(&nodes, 2, Some(nodes.status(2).replicas[0].state.id));
    nodes.command(2, order);
    nodes.lost = vec![1];
    nodes.add_learner(3, &[2, 3]);
    for _ in 0..2 {
        nodes.run(5000);
        assert_eq!(basins_count(&nodes), 0);
        assert_eq!(nodes.rigs[2].shard.digest(nodes.group), nodes.rigs[1].shard.digest(nodes.group));
        nodes.restart(3);
    }
}

#[test]
fn a_single_server_becomes_an_initial_member_and_keeps_its_format_until_a_group_changes() {
    let mut single = Rig::new();
    single.append("s", &[b"kept"]);
    let mut nodes = Nodes::new(&config(), 2);
    nodes.rig(1).disk = single.disk;
    nodes.restart(1);
    nodes.rig(1).fill_segment();
    let config = config();
    let checkpoint = nodes.rig(1).disk.checkpoint.clone().expect("a segment was written");
    let loaded = load(&checkpoint, (config.directory_id, config.shard, config.segment_bytes)).expect("intact");
    assert!(loaded.groups.iter().all(|row| row.member.is_none()));
    assert!(Shard::recover(config.clone(), &nodes.rig(1).disk).is_ok());
    let joiner = ShardConfig { membership: membership(2, 1), ..config.clone() };
    assert!(Shard::recover(joiner, &nodes.rig(1).disk).is_err(), "another cluster's data does not become a replica");
    nodes.move_to(&[2]);
    assert_eq!(nodes.bodies(), [b"kept"]);
    assert!(Shard::recover(config, &nodes.rig(1).disk).is_err(), "a member cannot run without its peers");
}

#[test]
fn a_restore_drops_the_rows_of_the_cluster_map() {
    let (of_map, value) = to_keyed_row(("key".into(), "value".into()));
    let other = (bytes::Bytes::from(vec![1; 12]), Some(value.clone()));
    let mut payload = Writer::new();
    let mut catalog = PieceWriter::default();
    let mut restored = PieceWriter::default();
    put_row_changes(payload.u32(0), &[other.clone(), (of_map, Some(value))]);
    catalog.push(PieceKind::KeyedRows, payload);
    copy_unchanged_pieces(&catalog.finish(), &mut restored);
    assert_eq!(SnapshotPage::decode(&restored.finish(), GroupId::METADATA).expect("intact").keyed_rows, [other]);
}
