//! Tests of the peer codec: round trips, and rejection of malformed input.

use model::config::{BasinConfig, BasinReconfiguration};
use model::omitted_limits::OmittedLimits;
use model::record::Span;
use model::writer::{AppendWriter, WriterTag};
use model::{Batch, BatchBuilder, Holder, Scope, SecretHash, ShardId};
use proptest::prelude::*;
use registry::{RegistryRequest, RegistryResponse};
use replication::control::{ClusterMap, InitialMember};
use replication::membership::MemberId;
use replication::{MemberIds, Message, MessageKind};

use super::*;
use crate::event::{Append, ReadLimits, ReadReply};
use crate::event::{AppendEpoch, AppendIdentity, AppendTimes, Appended, Caller};
use crate::format::frame::{FrameHeader, FrameKind};
use crate::format::peer::SnapshotCursor;

const MEMBER_IDS: MemberIds = MemberIds { from: MemberId(5), to: MemberId(6) };
const PRODUCER: ProducerEpoch = ProducerEpoch { id: 1 << 50, epoch: 2 };

fn target() -> Target {
    let basin = "some-basin".try_into();
    let stream = "a/stream".try_into();
    let basin = basin.expect("valid");
    let stream = stream.expect("valid");
    Target {
        group: GroupId(3),
        basin_id: BasinId(9),
        basin,
        stream,
        stream_id: Some(StreamId(7 << 32)),
        create_token: CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

fn backup_message(message: SnapshotMessage, frames: Vec<Bytes>) -> Box<BackupMessage> {
    Box::new(BackupMessage { group: GroupId(3), message, frames })
}

fn token() -> Arc<AccessToken> {
    Arc::new(AccessToken {
        id: "me".try_into().expect("valid"),
        secret: SecretHash([7; 32]),
        expires_at_ms: Some(5),
        expires_sub_ns: 3,
        auto_prefix_streams: true,
        scope: Scope::default(),
        created_at_ms: 4,
        scram: None,
        network_policy: None,
        issuer: model::Holder(7),
        issued_by: Some(vec![model::token::Issuer { id: "lead".try_into().expect("valid"), created_at_ms: 2 }]),
    })
}

fn spec() -> StreamSpec {
    StreamSpec { config: Arc::default(), cipher: Some(Cipher::Aegis256.into()) }
}

fn batch() -> Batch {
    let mut builder = BatchBuilder::new(Bytes::from_static(b"bodies"));
    for (timestamp, start) in [(None, 0), (Some(5), 3)] {
        builder.push(timestamp, Span::default(), Span::new(start, 3).expect("small")).expect("valid");
    }
    builder.finish().expect("valid")
}

/// Returns at least one operation of each kind.
fn ops() -> Vec<Op> {
    let limits =
        ReadLimits { count: Some(1), until: Some(u64::MAX), batches: 4, split_by_age: true, ..ReadLimits::default() };
    let fence = || FencingToken::try_from("token").expect("valid");
    let create = Some(spec());
    let basin = || target().basin;
    let reconfiguration = model::config::StreamReconfiguration {
        storage_class: Patch::Set("native".into()),
        retention: Patch::Set(RetentionPolicy::AgeSecs(5)),
        timestamping_mode: Patch::Set(TimestampingMode::Arrival),
        timestamping_uncapped: Patch::Clear,
        delete_on_empty_min_age_secs: Patch::Keep,
        ..Default::default()
    };
    let config = || BasinConfig { create_stream_on_read: true, ..BasinConfig::default() };
    let prefix = |text: &str| NamePrefix::of_stream(text).expect("valid");
    let origin = Origin { node: NodeId(4), number: 78, group: GroupId(3), term: 5 };
    let writer = AppendWriter { tag: WriterTag::new(9, 8, 7, 6).expect("valid"), known_tail: 5 };
    let epoch = Epoch::new(6).expect("valid");
    vec![
        Op::Append(Append {
            target: target(),
            batch: batch(),
            match_seq_num: Some(3),
            fencing_token: Some(fence()),
            create: create.clone(),
            session: Some(SessionId { worker: 2, number: 77 }),
            origin: Some(Box::new(origin)),
            identity: None,
            caller: Caller::default(),
        }),
        Op::Append(Append {
            identity: AppendIdentity { writer: Some(writer), ..AppendIdentity::default() }.boxed(),
            ..Append::new(target(), batch())
        }),
        Op::Append(Append {
            identity: Some(Box::new(AppendIdentity {
                writer: None,
                key: Some(model::KeyedBatch { key: model::IdempotencyKey([3; 16]), fingerprint: 4 }),
                epoch: Some(AppendEpoch { epoch, may_raise: true }),
            })),
            caller: Caller { connection: 5, timeout_us: None },
            ..Append::new(target(), batch())
        }),
        Op::ClearEpoch { target: target(), epoch },
        Op::OpenSession { target: target(), create: create.clone() },
        Op::EndSession(SessionId { worker: 2, number: 77 }),
        Op::CheckTail { target: target(), create: None },
        Op::Read(Read {
            target: target(),
            create,
            start: ReadStart::Timestamp(5),
            clamp: true,
            may_follow: false,
            is_continuation: true,
            limits,
        }),
        Op::Follow(Follow { target: target(), from_seq_num: 8, limits }),
        Op::Follow(Follow {
            target: target(),
            from_seq_num: 8,
            limits: ReadLimits { whole_frames: true, keeps_fetched: true, end_seq_num: Some(9), ..limits },
        }),
        Op::Watch(Watch { streams: vec![WatchedStream { target: target(), tail_seq_num: 3 }], mode: WatchMode::Wait }),
        Op::CancelFollow(4),
        Op::CreateStream { target: target(), spec: spec(), request_key: Some(1) },
        Op::EnsureStream { target: target(), spec: spec(), omitted: OmittedLimits::NONE },
        Op::ReconfigureStream {
            target: target(),
            change: Box::new(reconfiguration.clone()),
            defaults: StreamConfig { timestamping_uncapped: Some(true), ..StreamConfig::default() },
        },
        Op::GetStreamConfig { target: target() },
        Op::DescribeStream { target: target() },
        Op::DeleteStream { target: target() },
        Op::NoteClaim { target: target() },
        Op::SyncPartition {
            target: target(),
            action: Box::new(PartitionAction::Bind {
                binding: PartitionBinding {
                    topic_id: TopicId(1 << 100),
                    revision: 2,
                    new_producer_id_min: 3,
                    is_adopted: true,
                },
                change: StreamChange {
                    settings: model::config::StreamReconfiguration {
                        retention_bytes: Patch::Clear,
                        compaction: Patch::Set(Arc::default()),
                        ..reconfiguration.clone()
                    },
                    revisions: SettingRevisions { age: 1, size: 2, compaction: 3, timestamps: 4 },
                    is_default_age: true,
                },
                may_adopt: true,
                create: Some(crate::stream::config_codec::tests::largest_config().into()),
            }),
        },
        Op::TrimStream { target: target(), topic_id: Box::new(TopicId(4)), up_to: Some(5) },
        Op::write_marker(
            target(),
            TopicId(4),
            Marker { producer: PRODUCER, outcome: TransactionOutcome::Commit, transaction_number: 9 },
        ),
        Op::producers(target(), TopicId(4), ProducersAction::Abort { producer: PRODUCER, opened_before: 8 }),
        Op::producers(target(), TopicId(4), ProducersAction::Describe),
        Op::producers(target(), TopicId(4), ProducersAction::CommitInDoubt { producer_id: 7, first_offset: 8 }),
        Op::Lease { target: target(), request: LeaseRequest::Inspect },
        Op::Lease { target: target(), request: LeaseRequest::Abandon { token: fence() } },
        Op::Lease {
            target: target(),
            request: LeaseRequest::Acquire {
                holder: "worker".try_into().expect("valid"),
                duration: 5000.try_into().expect("valid"),
                token: fence(),
            },
        },
        Op::ListStreams { basin_id: BasinId(1), prefix: prefix("a"), start_after: prefix(""), limit: 5 },
        Op::ListGroupStreams {
            group: GroupId(3),
            basin_id: BasinId(1),
            prefix: prefix("a"),
            start_after: prefix(""),
            limit: 5,
        },
        Op::MeterStorage(UsageScope::Stream(target())),
        Op::CreateBasin { basin: basin(), config: config(), request_key: None, holder: Holder::ANONYMOUS },
        Op::EnsureBasin { basin: basin(), config: config(), holder: Holder::ANONYMOUS },
        Op::ReconfigureBasin {
            basin: basin(),
            change: BasinReconfiguration {
                default_stream_config: Patch::Set(reconfiguration),
                stream_cipher: Patch::Set(Cipher::Aes256Gcm),
                allow_multiple_keys: Some(false),
                create_stream_on_append: Some(false),
                create_stream_on_read: None,
            },
        },
        Op::DeleteBasin { basin: basin() },
        Op::RevokeTokenAlone { id: token().id.clone(), last_administrator: LastAdministrator::Protected },
        Op::IssueToken { token: token(), issuer: Some(token()) },
        Op::RevokeToken { id: token().id.clone(), last_administrator: LastAdministrator::Protected },
        Op::AppliedIndex { group: GroupId(0) },
        Op::Restore(Box::new(RestoreRequest {
            target: target(),
            id: 7,
            action: RestoreAction::Append {
                stream: StreamId(5),
                is_encrypted: true,
                frames: vec![(FrameHeader::new(FrameKind::Batch, GroupId(1)), Bytes::from_static(b"records"))],
            },
        })),
        Op::Backup(backup_message(SnapshotMessage::FetchRows(SnapshotCursor::Streams(4)), Vec::new())),
        Op::Probe { group: GroupId(3), needs_all: true },
        Op::consumer(
            GroupId(3),
            crate::event::ConsumerAction::Poll(crate::event::TurnPoll {
                member: crate::event::MemberKey {
                    consumer: model::consumer::ConsumerKey::MIN,
                    id: model::consumer::MemberId(8),
                },
                attachment: crate::event::AttachmentId(4),
                received: 5,
                progress: vec![crate::event::TurnProgress {
                    turn: 2,
                    end: crate::event::TurnEnd::Unreadable(model::consumer::FailureReason::new("why")),
                }],
                turns_max: 7,
                slow_turns_max: 3,
                notices_seen: 9,
                extension: crate::event::Extension {
                    long_jobs: Vec::new(),
                    covers_all: true,
                    availability: crate::event::Availability::Stopping,
                },
            }),
        ),
        Op::AwaitApplied { group: GroupId(0), index: 6 },
        Op::Leadership(LeadershipCommand::Drain(true)),
        Op::Leadership(LeadershipCommand::Transfer(GroupId(3), NodeId(4))),
        Op::ResolveForwarded(origin),
        Op::QueryGroup { group: GroupId(3), query: GroupQuery::Storage(UsageScope::Basin(BasinId(1))) },
        Op::QueryGroup {
            group: GroupId(3),
            query: GroupQuery::Statuses { streams: vec![target()], aborted_from: Some(4) },
        },
        Op::AppliedIndex { group: GroupId(3) }.on_follower(8),
        Op::GetStreamConfig { target: Target { group: GroupId::EXPRESS, create_token: CreateToken(8), ..target() } },
        Op::registry(RegistryRequest::RaiseFeatureLevel { level: 1 }),
        Op::Cluster(Box::new(ClusterRequest::Remove(vec![NodeId(4)]))),
        Op::Class { group: GroupId::STANDARD, request: ClassRequest::CreateToken },
        Op::Class { group: GroupId::STANDARD, request: ClassRequest::Storage(UsageScope::Basin(BasinId(1))) },
        Op::Class {
            group: GroupId::EXPRESS,
            request: ClassRequest::Streams { basin_id: BasinId(1), names: vec![target().stream] },
        },
    ]
}

fn replies() -> Vec<Reply> {
    let basin = target().basin;
    let stream = target().stream;
    let id = token().id.clone();
    let at = |seq_num| Position { seq_num, timestamp: seq_num * 10 };
    let info =
        StreamInfo { name: stream.clone(), created_at_ms: 1, deleted_at_ms: Some(2), cipher: None, claimed_by: None };
    let basin_info = BasinInfo::new(BasinId(4), basin.clone(), 1);
    let lease = LeaseInfo {
        holder: "worker".try_into().expect("valid"),
        duration: 5000.try_into().expect("valid"),
        generation: 3,
        expires_in_ms: 4,
    };
    let failures = [
        Rejected::BasinNotFound(basin.clone()),
        Rejected::StreamNotFound(basin.clone(), stream.clone()),
        Rejected::BasinExists(basin.clone()),
        Rejected::StreamExists(basin.clone(), stream.clone()),
        Rejected::BasinDeleting(basin.clone()),
        Rejected::StreamDeleting(basin, stream),
        Rejected::TokenNotFound(id.clone()),
        Rejected::TokenExists(id.clone()),
        Rejected::TooManyTokens,
        Rejected::PolicyNotFound("office".parse().expect("valid")),
        Rejected::OutcomeUnknown,
        Rejected::WriterConflict("why".into()),
        Rejected::WrongKey,
        Rejected::IdempotencyKeyConflict,
        Rejected::EpochMismatch(Epoch::new(6).expect("valid")),
        Rejected::EpochRaiseDenied,
        Rejected::PolicyInUse("office.0000000000000007".parse().expect("valid")),
        Rejected::TooManyBasins { basins_max: 5 },
        Rejected::TooManyStreams,
        Rejected::TokenNoLongerValid,
        Rejected::LastAdministrator(id),
        Rejected::FencingTokenMismatch(FencingToken::empty()),
        Rejected::SeqNumMismatch(3),
        Rejected::Unwritten(at(3)),
        Rejected::Invalid("why".to_owned()),
        Rejected::Kafka(ErrorCode::UnknownServerError),
    ];
    let unavailable = [
        Unavailable::Busy { retry_after_ms: 5 },
        Unavailable::NotLeader,
        Unavailable::LeaderUnreachable,
        Unavailable::EarlyBatch,
        Unavailable::TooManyKeys,
        Unavailable::Halted(Halt::Diverged),
    ];
    let failures = failures.into_iter().map(Failure::from).chain(unavailable.into_iter().map(Failure::from));
    let times =
        AppendTimes { arrived_us: 1, admitted_us: 2, submitted_us: 3, synced_us: 4, durable_us: 5, forwarded_to: None };
    let class = MeteredClass::Standard;
    let initial_member = InitialMember { id: NodeId(4), key: [7; 32], address: "a:1".to_owned() };
    let appended = Appended {
        start: at(1),
        end: at(2),
        tail: at(3),
        trim_point: 0,
        stream: StreamId(5),
        class,
        is_repeat: false,
        times,
    };
    let more = vec![
        Reply::Appended(appended),
        Reply::Appended(Appended { is_repeat: true, ..appended }),
        Reply::SessionOpened(StreamId(5), Some(Cipher::Aegis256.into())),
        Reply::CipherMismatch(StreamId(5), None),
        Reply::Tail(at(9)),
        Reply::Watched(vec![
            Err(Unavailable::NotLeader.into()),
            Ok(StreamStatus {
                stream: StreamId(5),
                config: Arc::default(),
                cipher: None,
                trim_point: 2,
                tail: at(9),
                stable_seq_num: 8,
                aborted_end_seq_num: 6,
                aborted: Some(Box::new(AbortedList {
                    ranges: vec![AbortedRange { producer_id: 1, first_offset: 2, last_offset: 5 }],
                    pages: Vec::new(),
                })),
                first_local: 4,
                stored_bytes: 7,
            }),
        ]),
        Reply::Trimmed(3),
        Reply::Producers(vec![ProducerStatus {
            producer: PRODUCER,
            last_sequence: Some(3),
            last_timestamp: -1,
            has_marker: true,
            open_offset: Some(4),
            is_in_doubt: true,
            last_transaction_number: 5,
            started_s: 6,
        }]),
        Reply::Stream(info.clone(), Provision::Created),
        Reply::Stream(info.clone(), Provision::Updated(Losses { shortens_retention: true, removes_cipher: false })),
        Reply::StreamConfig(Arc::default()),
        Reply::GroupStreams(vec![(info.clone(), Some(GroupId::STANDARD))], true),
        Reply::Streams(vec![info], true),
        Reply::StorageUsage(vec![(BasinId(4), 5)]),
        Reply::Basin(basin_info, Provision::Noop),
        Reply::Lease(Some(lease.clone())),
        Reply::LeaseAcquired(lease.clone(), FencingToken::empty()),
        Reply::LeaseHeld(lease),
        Reply::LeaseLost,
        Reply::Done,
        Reply::Applied(6),
        Reply::Consumer(crate::event::ConsumerReply::Committed {
            deleted: vec![1, 4],
            stale: vec![2],
            refused: vec![3],
        }),
        Reply::Restoring(RestoreProgress { stream: StreamId(5), tail: Position::ZERO, is_complete: true }),
        Reply::Backup(backup_message(SnapshotMessage::Records(StreamId(1), 2), vec![Bytes::from_static(b"frames")])),
        Reply::CreateToken(CreateToken(8)),
        Reply::NotAppended { complete_for_us: 9 },
        Reply::TokensRevoked(vec![token().id.clone()]),
        Reply::Cluster(Box::new(ClusterResponse::Joined(ClusterMap::initial(&[initial_member], 8)))),
        Reply::Coordinator(Box::new(CoordinatorResponse::Registry(RegistryResponse::ProducerId(7)))),
        Reply::Failed(
            Redirect::Claimed(Claim { group: GroupId::EXPRESS, row: StreamId(2), create_token: CreateToken(8) }).into(),
        ),
        Reply::Failed(Redirect::Unclaimed(GroupId::STANDARD).into()),
        Reply::Failed(Redirect::Vacant.into()),
        Reply::Failed(Redirect::Pending.into()),
        Reply::Failed(Failure::Corrupt("what".to_owned())),
    ];
    failures.map(Reply::Failed).chain(more).collect()
}

fn single(group: GroupId, message: PeerMessage, frames: Vec<Bytes>) -> GroupEnvelope {
    GroupEnvelope::Replicas(vec![ReplicaMessage { group, message, frames }])
}

fn without_frames(messages: Vec<(GroupId, PeerMessage)>) -> GroupEnvelope {
    let to_message = |(group, message)| ReplicaMessage { group, message, frames: Vec::new() };
    GroupEnvelope::Replicas(messages.into_iter().map(to_message).collect())
}

fn renewals() -> GroupEnvelope {
    use replication::{Renewal, RenewalKind};
    let response = Renewal { kind: RenewalKind::Response, ids: None, term: 3, commit: 8 };
    let request = Renewal { kind: RenewalKind::Request { min_match_index: 7 }, ids: Some(MEMBER_IDS), ..response };
    let renewals = vec![(GroupId(1), request), (GroupId(2), response)];
    GroupEnvelope::Heartbeats(vec![ShardHeartbeat { disk_pressure: 2, renewals, health: None }])
}

fn bytes_of(frame: &PeerFrame) -> Bytes {
    let EncodedFrame { head, payload } = frame.encode();
    Bytes::from([head, payload.concat()].concat())
}

#[test]
fn every_frame_type_round_trips() {
    let envelopes = [
        GroupEnvelope::Groups((1..4).map(drop_request).collect()),
        GroupEnvelope::Groups(vec![(GroupId(2), GroupMessage::BasinDropped(BasinId(5), GroupId(4)))]),
        heartbeats(Some(MEMBER_IDS), 7),
        renewals(),
        without_frames((0..3).map(fetch_request).collect()),
    ];
    let frames = (1..).zip(ops()).map(|(id, op)| PeerFrame::Request(id, op));
    let frames = frames.chain((1..).zip(replies()).map(|(id, reply)| PeerFrame::Response(id, reply)));
    for frame in frames
        .chain(envelopes.map(PeerFrame::Envelope))
        .chain([PeerFrame::Cancel(3), PeerFrame::Level(FeatureLevel(5))])
    {
        let decoded = PeerFrame::decode(&bytes_of(&frame)).expect("the frame was just encoded");
        assert_eq!(format!("{decoded:?}"), format!("{frame:?}"));
    }
}

#[test]
fn decoding_a_read_reply_does_not_copy_records() {
    let run = |text: &'static [u8]| Bytes::from_static(text);
    let batch = |runs, records_count| ReadBatch {
        runs,
        records_count,
        metered_bytes: 20,
        last: Position { seq_num: 4, timestamp: 5 },
        arrived_s: 6,
    };
    let read = ReadReply {
        stream: StreamId(1),
        cipher: None,
        batches: vec![batch(vec![run(b"one"), run(b"two")], 2), batch(vec![run(b"three")], 1)],
        frames: WholeFrames {
            from_seq_num: 2,
            key_header: Some("id".into()),
            list: vec![(FrameHeader::new(FrameKind::Batch, GroupId(3)), run(b"four"))],
        },
        next_seq_num: 3,
        tail: Position { seq_num: 9, timestamp: 9 },
        trim_point: 2,
        done: false,
        pinned_bytes: 0,
    };
    let bytes = bytes_of(&PeerFrame::Response(5, Reply::Read(read.clone())));
    let Ok(PeerFrame::Response(5, Reply::Read(found))) = PeerFrame::decode(&bytes) else {
        panic!("expected a read response")
    };
    assert_eq!(found, ReadReply { pinned_bytes: bytes.len(), ..read });
    assert!(bytes.as_ptr_range().contains(&found.batches[1].runs[0].as_ptr()), "nothing was copied");
}

#[test]
fn reads_without_whole_frames_end_with_the_boolean_that_older_peers_expect() {
    let follow =
        Follow { target: target(), from_seq_num: 8, limits: ReadLimits { batches: 4, ..ReadLimits::default() } };
    assert!(bytes_of(&PeerFrame::Request(1, Op::Follow(follow))).ends_with(&[4, 0, 0, 0, 0, 0, 0, 0, 0]));
    let read = ReadReply {
        stream: StreamId(1),
        cipher: None,
        batches: Vec::new(),
        frames: WholeFrames::NONE,
        next_seq_num: 3,
        tail: Position { seq_num: 3, timestamp: 9 },
        trim_point: 0,
        done: true,
        pinned_bytes: 0,
    };
    assert!(bytes_of(&PeerFrame::Response(5, Reply::Read(read))).ends_with(&[9, 0, 0, 0, 0, 0, 0, 0, 1]));
}

fn fetch_request(group: u32) -> (GroupId, PeerMessage) {
    (GroupId(group), PeerMessage::Snapshot(SnapshotMessage::FetchRecords(StreamId(4), 5)))
}

fn drop_request(group: u32) -> (GroupId, GroupMessage) {
    (GroupId(group), GroupMessage::DropBasin(BasinId(5)))
}

/// Returns the heartbeats of groups 1 and 2.
fn heartbeats(ids: Option<MemberIds>, commit: u64) -> GroupEnvelope {
    let message = PeerMessage::Raft(Message { ids, commit, ..Message::new(MessageKind::Heartbeat, 3) });
    without_frames(vec![(GroupId(1), message.clone()), (GroupId(2), message)])
}

#[test]
fn single_group_messages_and_the_heartbeats_of_initial_members_have_the_bytes_of_protocol_9() {
    let fields = |envelope| PeerFrame::Envelope(envelope).encode().head.split_off(4);
    assert_eq!(fields(GroupEnvelope::Groups(vec![drop_request(2)])), [1, 2, 2, 0, 0, 0, 1, 5, 0, 0, 0, 0, 0, 0, 0]);
    let heartbeat = |group| [group, 56, 7, 0, 3, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0].map(u32::to_le_bytes).concat();
    assert_eq!(fields(heartbeats(None, 9)), [vec![1, 3, 2, 0, 0, 0], heartbeat(1), heartbeat(2)].concat());
}

#[test]
fn delta_encoding_sends_member_ids_only_once() {
    let second_bytes = |ids| {
        let mut codec = DeltaCodec::default();
        let mut encode = |commit| codec.encode(&PeerFrame::Envelope(heartbeats(ids, commit)).encode().head, &[]);
        encode(7).and(encode(8)).expect("the messages are small").len()
    };
    assert_eq!(second_bytes(Some(MEMBER_IDS)), second_bytes(None));
}

#[test]
fn a_peer_cannot_command_a_shard() {
    let command = ReplicaCommand::Remove { group: GroupId(1), id: MemberId(5) };
    assert!(PeerFrame::decode(&bytes_of(&PeerFrame::Request(1, Op::Replica(Box::new(command))))).is_err());
}

#[test]
fn messages_for_several_groups_go_to_their_shards() {
    let all = without_frames((0..6).map(fetch_request).collect());
    let shard_of = |group: GroupId| (group.0 < 5).then_some(ShardId(u16::from(group.0 == 3)));
    let rest = without_frames([0, 1, 2, 4].map(fetch_request).into());
    let (group, message) = fetch_request(3);
    let expected = vec![(ShardId(0), rest), (ShardId(1), single(group, message, Vec::new()))];
    assert_eq!(all.split_by_shard(shard_of), expected, "no shard has group 5");
    let drops = GroupEnvelope::Groups([3, 5].map(drop_request).into());
    assert_eq!(drops.split_by_shard(shard_of), [(ShardId(1), GroupEnvelope::Groups(vec![drop_request(3)]))]);
    let (group, message) = fetch_request(5);
    assert!(single(group, message, Vec::new()).split_by_shard(shard_of).is_empty());
}

#[test]
fn frames_are_decoded_into_one_buffer() {
    let message = PeerMessage::Snapshot(SnapshotMessage::FetchRecords(StreamId(4), 5));
    let frames = vec![Bytes::from_static(b"a frame "), Bytes::from_static(b"and another")];
    let frame = PeerFrame::Envelope(single(GroupId(3), message.clone(), frames));
    let Ok(PeerFrame::Envelope(found)) = PeerFrame::decode(&bytes_of(&frame)) else { panic!("expected an envelope") };
    assert_eq!(found, single(GroupId(3), message, vec![Bytes::from_static(b"a frame and another")]));
}

proptest! {
    #[test]
    fn corrupt_input_never_panics_and_truncation_is_rejected(at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<bool>()) {
        for op in ops() {
            let mut bytes = bytes_of(&PeerFrame::Request(1, op)).to_vec();
            let at = at.index(bytes.len());
            if cut {
                bytes.truncate(at);
                prop_assert!(PeerFrame::decode(&bytes.into()).is_err());
            } else {
                bytes[at] = byte;
                let _ = PeerFrame::decode(&bytes.into());
            }
        }
    }
}

#[test]
fn health_report_for_many_groups_is_encoded_once() {
    let report = crate::event::HealthReport {
        conditions: [crate::event::Condition::LogFull].into_iter().collect(),
        recent: crate::event::Conditions::default(),
        is_receiving: true,
        probe_age_ms: Some(7),
        connected: vec![NodeId(2), NodeId(3)],
    };
    let health = Some((report, (0..31).map(GroupId).collect()));
    let envelope = GroupEnvelope::Heartbeats(vec![ShardHeartbeat { health, ..ShardHeartbeat::default() }]);
    let bytes = PeerFrame::Envelope(envelope.clone()).encode().head;
    assert!(bytes.len() < 200, "{} bytes", bytes.len());
    assert!(matches!(PeerFrame::decode(&bytes.into()), Ok(PeerFrame::Envelope(decoded)) if decoded == envelope));
}

#[test]
fn nested_follower_reads_are_rejected() {
    let nested = Op::AppliedIndex { group: GroupId(3) }.on_follower(1).on_follower(2);
    assert!(PeerFrame::decode(&PeerFrame::Request(1, nested).encode().head.into()).is_err());
}
