//! Tests of claims and create tokens, on the name's group and on the storage-class shard.

use std::sync::Arc;

use model::claim::{Claim, CreateToken, Redirect};
use model::config::{Patch, StreamReconfiguration};
use model::omitted_limits::OmittedLimits;
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, Routes, StreamConfig, Unavailable};

use crate::event::{ClassRequest, Op, Reply, StreamSpec, Target};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, config, spec, target};

const CLASS: GroupId = GroupId::STANDARD;

fn name_shard() -> Rig {
    let routes = config().routes.with_classes(&[CLASS]);
    Rig::recover_with(ShardConfig { routes, ..config() }, MemoryDisk::default()).expect("an empty disk recovers").0
}

fn class_shard(disk: MemoryDisk) -> Rig {
    Rig::recover_with(ShardConfig { routes: Routes::for_class(CLASS), ..config() }, disk).expect("the log is intact").0
}

pub(super) fn of_class(name: &str) -> StreamSpec {
    let config = StreamConfig { storage_class: Some(name.into()), ..StreamConfig::default() };
    StreamSpec { config: Arc::new(config.resolve(&StreamConfig::default())), cipher: None }
}

pub(super) fn issue_token(class: &mut Rig) -> CreateToken {
    let Reply::CreateToken(token) = class.request(Op::Class { group: CLASS, request: ClassRequest::CreateToken })
    else {
        panic!()
    };
    token
}

pub(super) fn target_with_token(token: CreateToken) -> Target {
    Target { group: CLASS, create_token: token, ..target("s") }
}

fn failure(reply: Reply) -> Option<Failure> {
    if let Reply::Failed(failure) = reply { Some(failure) } else { None }
}

fn create(rig: &mut Rig, target: Target, spec: StreamSpec) -> Option<Failure> {
    failure(rig.request(Op::CreateStream { target, spec, request_key: None }))
}

fn tail(rig: &mut Rig, target: Target) -> Option<Failure> {
    failure(rig.request(Op::CheckTail { target, create: None }))
}

const VACANT: Option<Failure> = Some(Failure::Redirect(Redirect::Vacant));

#[test]
fn claim_reserves_its_name_until_deleted_by_stream_id() {
    let mut names = name_shard();
    assert_eq!(create(&mut names, target("s"), of_class("standard")), Some(Redirect::Unclaimed(CLASS).into()));
    assert_eq!(
        create(&mut names, target("e"), of_class("express")),
        None,
        "Express has no shard in this configuration"
    );
    let claim = StreamSpec { config: Arc::new(ResolvedStreamConfig::for_claim(CLASS)), cipher: None };
    assert_eq!(
        failure(names.request(Op::CreateStream { target: target("s"), spec: claim, request_key: Some(7) })),
        None
    );
    // A server without storage classes does not treat the claim as a stream either.
    let mut names = Rig::recover(names.disk).expect("the log is intact").0;
    let redirect = create(&mut names, target("s"), spec());
    let Some(Failure::Redirect(Redirect::Claimed(Claim { group: CLASS, row, create_token: CreateToken(7) }))) =
        redirect
    else {
        panic!("{redirect:?}")
    };
    assert_eq!(failure(names.append("s", &[b"x"])), redirect);
    assert_eq!(failure(names.request(Op::DeleteStream { target: target("s") })), redirect);
    assert_eq!(
        failure(names.request(Op::DeleteStream { target: Target { stream_id: Some(row), ..target("s") } })),
        None
    );
    names.advance_time(5000);
    assert_eq!(create(&mut names, target("s"), spec()), None);
}

#[test]
fn create_token_is_single_use() {
    let mut class = class_shard(MemoryDisk::default());
    assert_eq!(create(&mut class, target_with_token(CreateToken::default()), of_class("standard")), VACANT);
    let first = issue_token(&mut class);
    assert!(matches!(
        tail(&mut class, target_with_token(first)),
        Some(Failure::Rejected(Rejected::StreamNotFound(..)))
    ));
    assert_eq!(create(&mut class, target_with_token(first), of_class("standard")), None);
    assert_eq!(failure(class.request(Op::DeleteStream { target: target_with_token(first) })), None);
    class.advance_time(5000);
    assert_eq!(create(&mut class, target_with_token(first), of_class("standard")), VACANT);
}

#[test]
fn create_token_is_consumed_by_any_reply_that_releases_its_claim() {
    let mut class = class_shard(MemoryDisk::default());
    let for_another_class = issue_token(&mut class);
    assert_eq!(create(&mut class, target_with_token(for_another_class), spec()), VACANT);
    assert_eq!(create(&mut class, target_with_token(for_another_class), of_class("standard")), VACANT);
    let old = issue_token(&mut class);
    let new = issue_token(&mut class);
    assert_eq!(create(&mut class, target_with_token(old), of_class("standard")), None);
    assert_eq!(failure(class.request(Op::DeleteStream { target: target_with_token(new) })), None);
    class.advance_time(5000);
    assert_eq!(create(&mut class, target_with_token(new), of_class("standard")), VACANT);
}

#[test]
fn create_tokens_expire_with_their_owner_and_a_stale_owner_redirects() {
    let mut zombie = class_shard(MemoryDisk::default());
    let old = issue_token(&mut zombie);
    let mut next = class_shard(zombie.disk.clone());
    let new = issue_token(&mut next);
    assert_eq!(create(&mut next, target_with_token(old), of_class("standard")), VACANT);
    assert_eq!(create(&mut next, target_with_token(new), of_class("standard")), None);
    assert_eq!(tail(&mut zombie, target_with_token(new)), Some(Unavailable::NotLeader.into()));
    assert_eq!(tail(&mut class_shard(next.disk), target_with_token(new)), None, "the stream outlives its create token");
}

#[test]
fn stream_cannot_move_into_or_out_of_a_class_with_a_shard() {
    let changed = |rig: &mut Rig, target: Target, class: &str| {
        let change = StreamReconfiguration { storage_class: Patch::Set(class.into()), ..Default::default() };
        let patched = failure(rig.request(Op::ReconfigureStream {
            target: target.clone(),
            change: Box::new(change),
            defaults: StreamConfig::default(),
        }));
        assert_eq!(
            failure(rig.request(Op::EnsureStream { target, spec: of_class(class), omitted: OmittedLimits::NONE })),
            patched
        );
        patched.is_none_or(|error| !error.to_string().contains("copy the records"))
    };
    let mut names = name_shard();
    assert_eq!(create(&mut names, target("s"), spec()), None);
    assert!(!changed(&mut names, target("s"), "standard") && changed(&mut names, target("s"), "express"));
    let mut class = class_shard(MemoryDisk::default());
    let target = target_with_token(issue_token(&mut class));
    assert_eq!(create(&mut class, target.clone(), of_class("standard")), None);
    assert!(changed(&mut class, target.clone(), "standard") && !changed(&mut class, target, "native"));
}
