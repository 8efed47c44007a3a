//! Tests of keyed rows and of the coordinators that a shard hosts.

use bytes::Bytes;
use coordinators::consumer_groups::{
    CommitRequest, CommittedOffset, GroupKey, GroupOp, GroupRequest, GroupResponse, JoinRequest, Membership, Protocol,
    SyncRequest, TopicPartition,
};
use coordinators::{CoordinatorRequest, CoordinatorResponse};
use model::config::{BasinConfig, Patch, RetentionPolicy, StreamReconfiguration};
use model::kafka::{ErrorCode, TopicId, TopicName};
use model::{BasinId, Failure, GroupId, Holder, Rejected, Unavailable};
use registry::{ConfigEdit, EditKind, RefusalReason, RegistryRequest, RegistryResponse, TopicChange, TopicRequest};

use crate::event::{CheckpointPart, Effect, Event, Op, Reply};
use crate::format::checkpoint::{PieceKind, next_piece, open};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, config, target};
use crate::shard::tests::replication::Pair;
use crate::shard::{Dispatcher, ShardConfig, inspect};
use crate::stream::op::ControlOp;

const GROUP: GroupId = GroupId(1);
const BASIN: BasinId = BasinId(1);

pub(super) fn group_op(name: &str, op: GroupOp) -> Op {
    Op::consumer_group(GROUP, GroupRequest::Group(GroupKey::new(BASIN, name).unwrap(), op))
}

/// Commits `offset` for the first `count` partitions of a topic.
pub(super) fn commit_op(name: &str, count: u32, offset: i64) -> Op {
    let committed = |index| CommittedOffset {
        partition: TopicPartition { topic: TopicName::try_from("t").unwrap(), index },
        topic_id: TopicId(1),
        offset,
        leader_epoch: -1,
        metadata: Bytes::new(),
    };
    let offsets = (0..count).map(committed).collect();
    group_op(name, GroupOp::Commit(CommitRequest::new(Membership::NONE, offsets)))
}

pub(super) fn topic_op(name: &str, change: TopicChange) -> Op {
    let id = TopicId(crc32c::crc32c(name.as_bytes()).into());
    let name = TopicName::try_from(name).unwrap();
    Op::registry(RegistryRequest::Topic(TopicRequest { basin: BASIN, name, id, validate_only: false, change }))
}

pub(super) fn create_topic_op(name: &str) -> Op {
    topic_op(
        name,
        TopicChange::Create { partitions_count: 1, settings: Vec::new(), may_adopt: true, replication_factor: None },
    )
}

pub(super) fn join_op(name: &str, metadata_bytes: usize) -> Op {
    let request = JoinRequest {
        identity: Membership::NONE.identity,
        client_id: "client".to_owned(),
        client_host: "host".to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 10_000,
        protocol_type: "test".to_owned(),
        protocols: vec![Protocol { name: "range".to_owned(), metadata: vec![7; metadata_bytes].into() }],
        random: 1,
        supports_member_id_required: false,
        supports_skip_assignment: false,
        token: None,
    };
    group_op(name, GroupOp::Join(request))
}

fn response(reply: Reply) -> CoordinatorResponse {
    match reply {
        Reply::Coordinator(response) => *response,
        other => panic!("{other:?}"),
    }
}

pub(super) fn group_response(reply: Reply) -> GroupResponse {
    match response(reply) {
        CoordinatorResponse::Groups(response) => response,
        other => panic!("{other:?}"),
    }
}

pub(super) fn commit(rig: &mut Rig, name: &str, count: u32, offset: i64) {
    let expected = GroupResponse::PerItem(vec![ErrorCode::None; count as usize]);
    assert_eq!(group_response(rig.request(commit_op(name, count, offset))), expected);
}

fn offsets_in(reply: Reply) -> Vec<i64> {
    match group_response(reply) {
        GroupResponse::Offsets { page, .. } => page.items.iter().map(|item| item.offset).collect(),
        other => panic!("{other:?}"),
    }
}

fn offsets(rig: &mut Rig, name: &str) -> Vec<i64> {
    offsets_in(rig.request(group_op(name, GroupOp::FetchAllOffsets { after: None })))
}

pub(super) fn start(config: ShardConfig) -> Rig {
    let mut rig = Rig::recover_with(config, MemoryDisk::default()).unwrap().0;
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    rig
}

fn checkpoint(rig: &mut Rig) {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
}

fn keyed_pieces_count(disk: &MemoryDisk) -> usize {
    let mut pieces = open(disk.checkpoint.as_ref().unwrap()).unwrap();
    std::iter::from_fn(|| next_piece(&mut pieces).ok()).filter(|(kind, _)| *kind == PieceKind::KeyedRows as u8).count()
}

#[test]
fn a_response_waits_for_the_earlier_writes_that_it_shows() {
    let mut rig = Rig::new();
    let committed = rig.send(commit_op("g", 1, 5));
    let fetched = rig.send(group_op("g", GroupOp::FetchAllOffsets { after: None }));
    rig.step(Event::BurstEnd);
    assert!(rig.replies.is_empty());
    assert_eq!(offsets(&mut Rig::recover(rig.disk.clone()).unwrap().0, "g"), [0; 0]);
    rig.settle();
    assert!(rig.replies.contains_key(&committed));
    assert_eq!(offsets_in(rig.replies.remove(&fetched).unwrap()), [5]);
    assert_eq!(offsets(&mut Rig::recover(rig.disk.clone()).unwrap().0, "g"), [5]);
}

#[test]
#[ignore = "slow"]
fn writes_wait_in_order_while_every_extent_is_in_flight() {
    let mut rig = Rig::new();
    let tokens: Vec<_> = (1..=20).map(|offset| rig.send(commit_op("g", 1024, offset))).collect();
    assert!(!rig.shard.groups.row_schedule.queued.is_empty() && rig.replies.is_empty());
    rig.settle();
    rig.advance_time(10);
    assert!(tokens.iter().all(|token| matches!(rig.replies[token], Reply::Coordinator(_))));
    assert_eq!(offsets(&mut Rig::recover(rig.disk.clone()).unwrap().0, "g"), [20; 1024]);
}

#[test]
#[ignore = "slow"]
fn too_many_pending_writes_are_refused_as_busy() {
    let mut rig = Rig::new();
    let last = (0..50).map(|offset| rig.send(commit_op("g", 1024, offset))).last().unwrap();
    assert!(matches!(rig.replies[&last], Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))));
}

#[test]
fn rows_are_recovered_from_a_checkpoint_of_many_pages_and_published_again() {
    let mut rig = Rig::new();
    rig.request(create_topic_op("t"));
    assert!(rig.view.topic(BASIN, "t").is_some());
    (0..4).for_each(|number| commit(&mut rig, &format!("g{number}"), 1024, number));
    checkpoint(&mut rig);
    assert!(keyed_pieces_count(&rig.disk) > 5);
    commit(&mut rig, "g1", 1024, 77);

    let (mut restarted, recovered) = Rig::recover(rig.disk.clone()).unwrap();
    assert!(recovered.replayed_bytes < 200_000, "only the last commit is replayed");
    assert_eq!((offsets(&mut restarted, "g1"), offsets(&mut restarted, "g3")), (vec![77; 1024], vec![3; 1024]));
    assert!(restarted.view.topic(BASIN, "t").is_some());
    assert!(inspect(&config(), &rig.disk).keyed_rows.iter().any(|(_, count)| *count == 4096));
}

#[test]
fn changes_between_the_pages_of_a_checkpoint_converge_in_recovery() {
    let mut rig = Rig::new();
    (0..4).for_each(|number| commit(&mut rig, &format!("g{number}"), 1024, 0));
    let mut file = Vec::new();
    let mut number = 0;
    rig.no_checkpoints = true;
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    while rig.shard.dispatcher.checkpointer.is_in_progress() {
        number += 1;
        commit(&mut rig, &format!("g{}", number % 4), 700, number);
        rig.request(group_op(&format!("g{}", (number + 2) % 4), GroupOp::Delete));
        rig.shard.step(rig.now, Event::CheckpointWritten, &mut effects);
        for effect in effects.drain() {
            if let Effect::Checkpoint(CheckpointPart::Bytes(bytes)) = effect {
                file.extend_from_slice(&bytes);
            }
        }
    }
    let restarted = Rig::recover(MemoryDisk { checkpoint: Some(file), ..rig.disk.clone() }).unwrap().0;
    assert!(keyed_pieces_count(&restarted.disk) > 1);
    assert_eq!(restarted.shard.digest(GROUP), rig.shard.digest(GROUP));
}

#[test]
fn a_member_with_megabytes_of_metadata_joins_on_the_timer_and_survives_a_checkpoint() {
    let mut rig = Rig::new();
    let joining = rig.send(join_op("g", 1_500_000));
    rig.advance_time(7_000);
    let GroupResponse::Joined(joined) = group_response(rig.replies.remove(&joining).unwrap()) else { panic!() };
    let identity = joined.members[0].0.clone();
    let member = Membership { identity, generation: joined.generation };
    let assignments = vec![(joined.member_id, Bytes::from("all"))];
    let sync = SyncRequest { member: member.clone(), protocol_type: None, protocol_name: None, assignments };
    assert!(matches!(group_response(rig.request(group_op("g", GroupOp::Sync(sync)))), GroupResponse::Synced(_)));
    checkpoint(&mut rig);

    let heartbeat = group_op("g", GroupOp::Heartbeat(member));
    assert_eq!(group_response(Rig::recover(rig.disk.clone()).unwrap().0.request(heartbeat)), GroupResponse::Done);
    let mut unattended = Rig::recover(rig.disk.clone()).unwrap().0;
    unattended.advance_time(30_000);
    assert!(unattended.shard.stats().keyed_rows_bytes < 1000, "the session expires without any request");
}

#[test]
fn draining_fails_the_members_that_wait_for_a_rebalance() {
    let mut rig = Rig::new();
    let joining = rig.send(join_op("g", 1));
    rig.settle();
    rig.step(Event::Drain);
    assert!(matches!(rig.replies[&joining], Reply::Failed(Failure::Unavailable(Unavailable::Draining))));
}

#[test]
#[ignore = "slow"]
fn deleting_a_basin_removes_its_rows_for_good() {
    let mut rig = Rig::new();
    rig.request(Op::registry(RegistryRequest::RaiseFeatureLevel { level: 1 }));
    // This creates the rows of the counter, which belong to no basin.
    rig.request(Op::registry(RegistryRequest::AllocateProducerId));
    let other_bytes = rig.shard.stats().keyed_rows_bytes;
    rig.request(create_topic_op("t"));
    (0..30).for_each(|number| commit(&mut rig, &format!("g{number}"), 1024, 0));
    let joining = rig.send(join_op("waiting", 1));
    rig.request(Op::DeleteBasin { basin: basin() });
    assert!(matches!(rig.request(create_topic_op("u")), Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
    rig.advance_time(2_500);

    assert_eq!(group_response(rig.replies.remove(&joining).unwrap()), GroupResponse::Failed(ErrorCode::NotCoordinator));
    assert!(matches!(rig.request(commit_op("g0", 1, 1)), Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
    for rig in [&Rig::recover(rig.disk.clone()).unwrap().0, &rig] {
        assert!(rig.view.topic(BASIN, "t").is_none() && rig.view.feature_level() == 1);
        assert!(rig.shard.stats().keyed_rows_bytes < other_bytes + 64, "only the level and the counter's rows remain");
    }
    assert!(rig.shard.groups.iter().all(|group| !group.applied.keyed_rows.has_garbage()));
}

#[test]
fn a_shard_without_rows_writes_no_new_format() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    rig.request(Op::DeleteBasin { basin: basin() });
    rig.advance_time(3_000);
    checkpoint(&mut rig);
    assert_eq!(keyed_pieces_count(&rig.disk), 0);
    let drop_rows = ControlOp::DropRows { basin: BASIN }.encode();
    let log = &rig.disk.segments.values().next().unwrap()[..1 << 20];
    assert!(!log.windows(drop_rows.len()).any(|bytes| bytes == drop_rows));
}

#[test]
#[ignore = "slow"]
fn commits_and_deletions_work_in_a_full_log() {
    let mut rig = Rig::new();
    rig.request(create_topic_op("t"));
    let large = || Op::Append(append_op("bulk", batch(&[&vec![7; 1_000_000]])));
    while matches!(rig.request(large()), Reply::Appended(_)) {}
    commit(&mut rig, "g", 1, 1);
    // Commits use up the reserve for control operations, but not the reserve for deletions.
    let refused =
        (2..1000).map(|offset| rig.request(commit_op("g", 1024, offset))).find(|it| matches!(it, Reply::Failed(_)));
    assert!(matches!(refused, Some(Reply::Failed(Failure::Unavailable(_)))));
    let assignments = vec![("member".to_owned(), Bytes::new())];
    let sync = SyncRequest { member: Membership::NONE, protocol_type: None, protocol_name: None, assignments };
    assert!(matches!(rig.request(group_op("g", GroupOp::Sync(sync))), Reply::Coordinator(_)));
    assert_eq!(offsets(&mut rig, "g").len(), 1024);
    assert_eq!(group_response(rig.request(group_op("g", GroupOp::Delete))), GroupResponse::Done);
    let deleted = response(rig.request(topic_op("t", TopicChange::Delete)));
    assert!(matches!(deleted, CoordinatorResponse::Registry(RegistryResponse::Revision(_))));
}

#[test]
#[ignore = "slow"]
fn in_a_full_log_commits_leave_space_for_joins_and_joins_for_a_shorter_retention() {
    let mut rig = Rig::new();
    rig.request(create_topic_op("t"));
    while matches!(rig.append("bulk", &[&vec![7; 1_000_000]]), Reply::Appended(_)) {}
    let is_refused = |rig: &mut Rig, op| {
        let token = rig.send(op);
        rig.settle();
        rig.advance_time(5_000);
        matches!(rig.replies.remove(&token), Some(Reply::Failed(Failure::Unavailable(_))))
    };
    assert!((0..1000).any(|offset| is_refused(&mut rig, commit_op("g", 1024, offset))));
    assert!(!is_refused(&mut rig, join_op("first", 10)));
    assert!((0..1000).any(|n| is_refused(&mut rig, join_op(&format!("g{n}"), 50_000))));
    let alter = |ms| {
        let edits = vec![ConfigEdit::new("retention.ms", EditKind::Set, ms).unwrap()];
        topic_op("t", TopicChange::Alter { edits, resets_others: false })
    };
    assert!(is_refused(&mut rig, alter("-1")) && !is_refused(&mut rig, alter("1000")));
    let retention = Patch::Set(RetentionPolicy::AgeSecs(1));
    let change = StreamReconfiguration { retention, ..StreamReconfiguration::default() }.into();
    assert!(!is_refused(
        &mut rig,
        Op::ReconfigureStream { target: target("bulk"), change, defaults: Default::default() }
    ));
    rig.advance_time(5_000);
    assert!(matches!(rig.append("bulk", &[b"x"]), Reply::Appended(_)));
}

#[test]
fn at_the_memory_limit_only_existing_offsets_can_be_committed() {
    let mut rig = start(ShardConfig { keyed_rows_bytes_max: 4_000, ..config() });
    commit(&mut rig, "g", 10, 1);
    let GroupResponse::PerItem(codes) = group_response(rig.request(commit_op("large", 100, 1))) else { panic!() };
    assert_eq!([codes[0], codes[99]], [ErrorCode::None, ErrorCode::InvalidCommitOffsetSize], "one commit stops too");
    commit(&mut rig, "g", 10, 2);
    let refused = GroupResponse::PerItem(vec![ErrorCode::InvalidCommitOffsetSize]);
    assert_eq!(group_response(rig.request(commit_op("other", 1, 1))), refused);

    let is_created =
        |number: &u32| matches!(rig.request(create_topic_op(&format!("t{number}"))), Reply::Coordinator(_));
    assert!((2..20).contains(&(0..30).take_while(is_created).count()), "topics have a limit of their own");
    let edit =
        ConfigEdit::new("leader.replication.throttled.replicas", EditKind::Set, &["0:1"; 200].join(",")).unwrap();
    let altered = response(rig.request(topic_op("t0", TopicChange::Alter { edits: vec![edit], resets_others: false })));
    let CoordinatorResponse::Registry(RegistryResponse::Refused(refusal)) = altered else { panic!("{altered:?}") };
    assert_eq!(refusal.reason, RefusalReason::NotAllowed);
    rig.request(group_op("g", GroupOp::Delete));
    commit(&mut rig, "other", 1, 1);
}

/// Readdresses a request of a consumer group to another basin.
fn in_other_basin(op: Op) -> Op {
    let Op::Coordinator { request, .. } = op else { panic!("not a coordinator request") };
    let CoordinatorRequest::Groups(GroupRequest::Group(key, op)) = *request else { panic!("not a group request") };
    Op::consumer_group(GROUP, GroupRequest::Group(GroupKey::new(BasinId(2), key.id()).unwrap(), op))
}

#[test]
fn one_basin_cannot_use_up_the_memory_for_rows() {
    let mut rig = start(ShardConfig { keyed_rows_bytes_max: 20_000, ..config() });
    let accepted = GroupResponse::PerItem(vec![ErrorCode::None]);
    let is_refused = |number: u32| group_response(rig.request(commit_op(&format!("g{number}"), 1, 1))) != accepted;
    assert!((0..100).any(is_refused));
    assert_eq!(group_response(rig.request(in_other_basin(commit_op("g", 1, 1)))), accepted);
}

#[test]
fn one_basin_cannot_use_up_the_memory_for_members() {
    let mut config = config();
    config.consumer_groups.members_bytes_max = 400_000;
    config.consumer_groups.initial_rebalance_delay_ms = 3_000;
    let mut rig = start(config);
    let mut is_refused = |op: Op| {
        let token = rig.send(op);
        rig.settle();
        rig.replies.contains_key(&token)
    };
    assert!((0..400).any(|number| is_refused(join_op(&format!("g{number}"), 1_000))));
    assert!(!is_refused(in_other_basin(join_op("g", 5_000))));
}

#[test]
fn rows_are_restored_from_the_tier() {
    let tiered = ShardConfig { has_tier: true, ..config() };
    let mut rig = start(tiered.clone());
    rig.request(create_topic_op("t"));
    (0..3).for_each(|number| commit(&mut rig, &format!("g{number}"), 1024, number));
    rig.advance_time(20_000);

    let mut restored = Rig::recover_with(tiered, super::tier::restored(&rig.disk, 0).0).unwrap().0;
    assert_eq!(offsets(&mut restored, "g2"), [2; 1024]);
    assert!(restored.view.topic(BASIN, "t").is_some());
    assert_eq!(restored.shard.stats().keyed_rows_bytes, rig.shard.stats().keyed_rows_bytes);
}

#[test]
fn a_request_for_the_wrong_kind_of_group_is_rejected() {
    let listing = GroupRequest::List { basin: None, after: None };
    let reply = Rig::new().request(Op::consumer_group(GroupId::METADATA, listing));
    assert!(matches!(reply, Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
}

#[test]
fn an_offset_fetch_waits_for_a_quorum_and_is_redirected_by_a_deposed_leader() {
    let mut pair = Pair::new();
    assert!(matches!(pair.request(commit_op("g", 1, 5)), Some(Reply::Coordinator(_))));
    let fetch = group_op("g", GroupOp::FetchAllOffsets { after: None });
    assert_eq!(offsets_in(pair.request(fetch.clone()).unwrap()), [5]);

    let leader = &mut pair.0[0];
    let fetched = leader.send(fetch);
    leader.settle();
    assert!(leader.replies.is_empty());
    leader.advance_time(2_500);
    assert!(matches!(leader.replies[&fetched], Reply::Failed(Failure::Unavailable(Unavailable::NotLeader))));
}

#[test]
fn a_deposed_leader_reports_an_unknown_outcome_only_for_writes_that_may_commit() {
    let Pair([leader, _]) = &mut Pair::new();
    let ops = [commit_op("g", 1, 5), group_op("g", GroupOp::FetchAllOffsets { after: None }), join_op("other", 1)];
    let tokens = ops.map(|op| leader.send(op));
    leader.settle();
    leader.advance_time(2_500);
    let failures = tokens.map(|token| match leader.replies.remove(&token) {
        Some(Reply::Failed(Failure::Unavailable(unavailable))) => unavailable,
        other => panic!("{other:?}"),
    });
    assert_eq!(failures, [Unavailable::LeaderUnreachable, Unavailable::NotLeader, Unavailable::NotLeader]);
    assert_eq!(leader.shard.stats().keyed_rows_bytes, 0);
}
