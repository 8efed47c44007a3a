//! Tests of the encoding of control operations.

use model::key_check::KeyCheck;
use model::token::{ISSUERS_MAX, Issuer, ResourceSet};
use model::{AccessToken, Scope, SecretHash, TimestampingMode};

use super::*;
use crate::idempotency::stored_key::numbered_key;
use crate::stream::base::largest_link;
use crate::stream::config_codec::tests::largest_config;

fn samples() -> Vec<ControlOp> {
    let id = StreamId(7 << 32 | 3);
    let config = StreamConfig {
        storage_class: Some("native".into()),
        retention: Some(RetentionPolicy::Infinite),
        timestamping_mode: Some(TimestampingMode::Arrival),
        timestamping_uncapped: Some(true),
        delete_on_empty_min_age_secs: Some(9),
        ..StreamConfig::default()
    };
    let resolved = Arc::new(config.resolve(&StreamConfig::default()));
    let plain = Arc::new(ResolvedStreamConfig::default());
    let info = BasinInfo {
        id: BasinId(5),
        name: BasinName::try_from("basin-name").expect("valid"),
        config: BasinConfig {
            default_stream_config: Some(config),
            allow_multiple_keys: Some(true),
            ..BasinConfig::default()
        },
        default_retention: RetentionPolicy::Infinite,
        created_at_ms: 1,
        deleted_at_ms: Some(2),
        holder: Holder(6),
    };
    let bare = BasinInfo::new(info.id, info.name.clone(), 1);
    let name = StreamName::try_from("a/b").expect("valid");
    vec![
        ControlOp::CreateStream {
            id,
            basin: BasinId(5),
            name: name.clone(),
            config: resolved.clone(),
            cipher: Some(Cipher::Aes256Gcm),
            created_ms: 8,
            request_key: Some(1),
            holder: Holder(6),
        },
        ControlOp::CreateStream {
            id,
            basin: BasinId(5),
            name,
            config: plain,
            cipher: None,
            created_ms: 8,
            request_key: None,
            holder: Holder::ANONYMOUS,
        },
        ControlOp::ConfigureStream { id, config: resolved },
        ControlOp::ConfigureStream { id, config: largest_config().into() },
        ControlOp::DeleteStream { id, at_ms: 3 },
        ControlOp::PurgeStream { id },
        ControlOp::CreateBase(NewBase { id, owner: StreamId(4), basin: BasinId(5), first_seq_num: 6, created_ms: 7 }),
        ControlOp::SwitchBase { id, link: largest_link().into() },
        ControlOp::SwitchBase {
            id,
            link: BaseLink { parts: largest_link().parts.split_off(47), unfinished: None, ..largest_link() }.into(),
        },
        ControlOp::TrimStream { id, up_to: 12 },
        ControlOp::PreferTier { id, up_to: 13 },
        ControlOp::MarkLost {
            id,
            ranges: vec![LostRange { seq_nums: 3..5, timestamp: 6, arrived_s: 7, aborted: None }],
        },
        ControlOp::ChangeLineage(LineageOp::NoteTrim(id)),
        ControlOp::PutLease {
            id,
            held: LeaseGrant {
                holder: "a holder".try_into().expect("valid"),
                duration: 5000.try_into().expect("valid"),
            },
            generation: 3,
        },
        ControlOp::SetLease { id, lease: Lease { generation: 3, ..Lease::default() } },
        ControlOp::SetAside { id, name: None },
        ControlOp::SetAside { id, name: StreamName::try_from("standard/1/.2/s").ok() },
        ControlOp::SetKeyRule { id, rule: KeyRule::First },
        ControlOp::SetKeyRule { id, rule: KeyRule::Only(KeyCheck([7; 5])) },
        ControlOp::SetEpoch { id, epoch: None },
        ControlOp::SetEpoch { id, epoch: Epoch::new(Epoch::VALUE_MAX) },
        ControlOp::Repeat(Repeat {
            stream: id,
            tag: WriterTag::new(9, 8, 7, 6).expect("valid"),
            positions: numbered_key(5).positions(),
            arrived_s: 4,
        }),
        ControlOp::ChangeKeys(KeyOp::Add(numbered_key(5))),
        ControlOp::DropBasin { basin: BasinId(5) },
        ControlOp::PutBasin { info: Arc::new(info), request_key: None },
        ControlOp::PutBasin { info: Arc::new(bare), request_key: Some(4) },
        ControlOp::PurgeBasin { name: BasinName::try_from("basin-name").expect("valid") },
        ControlOp::ChangeToken(TokenChange::Put(largest_token().into())),
        ControlOp::ChangeToken(TokenChange::Put(
            AccessToken::new(largest_token().id, SecretHash([3; 32]), Scope::all(), 2).into(),
        )),
        ControlOp::ChangeToken(TokenChange::Removed(largest_token().id)),
        ControlOp::ChangeToken(TokenChange::RemovedAll([largest_token().id, largest_token().id].into())),
        ControlOp::ChangeChunks { put: None, up_to: 7, removed: vec![] },
        ControlOp::ChangeChunks {
            put: None,
            up_to: 0,
            removed: vec![ChunkId { term: 3, number: 4 }; MERGE_CHUNKS_MAX],
        },
        ControlOp::ChangeChunks {
            put: Some(Chunk {
                id: ChunkId { term: 3, number: 4 },
                bytes: 1 << 40,
                frames_bytes: 1 << 30,
                tail_bytes: 64,
                arrived_s: (5, 6),
            }),
            up_to: 8,
            removed: vec![ChunkId { term: 3, number: 4 }; MERGE_CHUNKS_MAX],
        },
    ]
}

fn consumer_samples() -> [ControlOp; 6] {
    let consumer = ConsumerKey { basin: BasinId(5), id: model::consumer::ConsumerId(6) };
    let prefix = model::NamePrefix::of_stream("a/").expect("valid");
    let installation = crate::consumers::Installation::new(model::consumer::InstallState::Scanning, prefix, Holder(7));
    let position = model::consumer::StreamPosition { stream: StreamId(1), seq_num: 9, generation: 2, since_s: 3 };
    let changes = [
        ConsumerOp::Install(installation.clone()),
        ConsumerOp::Update(Some(crate::consumers::Installation { trimmed_records: 4, seek_claim: 8, ..installation })),
        ConsumerOp::Update(None),
        ConsumerOp::Rewind(vec![StreamId(1), StreamId(2)]),
        ConsumerOp::Commit(vec![position]),
        ConsumerOp::Seek(vec![position]),
    ];
    changes.map(|change| ControlOp::ChangeConsumer(consumer, change))
}

fn largest_token() -> AccessToken {
    let prefix = |bytes: usize| Some(ResourceSet::Prefix("x".repeat(bytes).into()));
    AccessToken {
        id: TokenId::try_from("i".repeat(96).as_str()).expect("valid"),
        secret: SecretHash([3; 32]),
        expires_at_ms: Some(1),
        auto_prefix_streams: true,
        scope: Scope {
            basins: prefix(48),
            streams: prefix(512),
            access_tokens: prefix(96),
            groups: prefix(255),
            transactional_ids: prefix(255),
            consumers: prefix(128),
            ops: model::Operations::ALL,
            ..Scope::default()
        },
        expires_sub_ns: 7,
        created_at_ms: 2,
        scram: Some(Box::new(model::token::ScramVerifier { sha256: [4; 64], sha512: [5; 128] })),
        network_policy: Some(format!("{}.{:016x}", "p".repeat(48), 7).parse().expect("valid")),
        issuer: Holder(6),
        issued_by: Some(vec![
            Issuer {
                id: TokenId::try_from("j".repeat(96).as_str()).expect("valid"),
                created_at_ms: 1
            };
            ISSUERS_MAX
        ]),
    }
}

#[test]
fn the_largest_token_and_a_removal_fit_in_the_space_that_an_issue_reserves() {
    let changes = [TokenChange::Removed(largest_token().id), TokenChange::Put(largest_token().into())];
    let headers_bytes = 2 * crate::format::frame::FRAME_HEADER_BYTES;
    let bytes = changes.map(|change| ControlOp::ChangeToken(change).encode().len() + headers_bytes);
    assert!(bytes[0] + bytes[1] <= 4 * crate::shard::CONTROL_BYTES_MAX, "{bytes:?}");
}

#[test]
fn the_largest_stream_fits_in_a_control_frame() {
    let op = ControlOp::CreateStream {
        id: StreamId(1),
        basin: BasinId(1),
        name: StreamName::try_from("n".repeat(model::limits::STREAM_NAME_BYTES_MAX).as_str()).expect("valid"),
        config: largest_config().into(),
        cipher: None,
        created_ms: 1,
        request_key: Some(1),
        holder: Holder(6),
    };
    let bytes = op.encode().len();
    assert!(bytes <= crate::shard::CONTROL_BYTES_MAX - 2 * crate::format::frame::FRAME_HEADER_BYTES, "{bytes}");
}

#[test]
fn the_largest_encrypted_stream_fits_in_a_control_frame_with_its_key_rules() {
    let id = StreamId(1);
    let mut config = largest_config();
    config.compaction = None;
    config.partition = None;
    let create = ControlOp::CreateStream {
        id,
        basin: BasinId(1),
        name: StreamName::try_from("n".repeat(model::limits::STREAM_NAME_BYTES_MAX).as_str()).expect("valid"),
        config: config.into(),
        cipher: Some(Cipher::Aegis256),
        created_ms: 1,
        request_key: Some(1),
        holder: Holder(6),
    };
    let rules = [KeyRule::First, KeyRule::Only(KeyCheck([7; 5]))].map(|rule| ControlOp::SetKeyRule { id, rule });
    let bytes: usize = rules.iter().chain([&create]).map(|op| op.encode().len()).sum();
    assert!(bytes <= crate::shard::CONTROL_BYTES_MAX - 4 * crate::format::frame::FRAME_HEADER_BYTES, "{bytes}");
}

#[test]
fn the_largest_link_fits_in_a_control_frame() {
    let bytes = ControlOp::SwitchBase { id: StreamId(1), link: largest_link().into() }.encode().len();
    assert!(bytes <= crate::shard::SWITCH_BYTES_MAX - 2 * crate::format::frame::FRAME_HEADER_BYTES, "{bytes}");
}

#[test]
fn every_operation_round_trips_and_truncation_is_rejected() {
    for op in samples().into_iter().chain(consumer_samples()) {
        let bytes = op.encode();
        assert_eq!(ControlOp::decode(&bytes), Ok(op));
        for len in 0..bytes.len() {
            assert_eq!(ControlOp::decode(&bytes[..len]), Err(Malformed));
        }
    }
}
