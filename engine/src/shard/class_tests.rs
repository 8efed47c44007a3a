//! Tests of claims and create tokens, on the name's group and on the storage-class shard.

use std::sync::Arc;

use model::claim::{Claim, Elsewhere, Ticket};
use model::config::{Patch, StreamReconfiguration};
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, Routes, StreamConfig, Unavailable};

use super::ShardConfig;
use super::rig::{Disk, Rig, config, spec, target};
use crate::event::{ClassAsk, Op, Reply, StreamSpec, Target};

const CLASS: GroupId = GroupId::STANDARD;

fn names() -> Rig {
    let routes = config().routes.with_classes(&[CLASS]);
    Rig::recover_with(ShardConfig { routes, ..config() }, Disk::default()).expect("an empty disk recovers").0
}

fn class(disk: Disk) -> Rig {
    Rig::recover_with(ShardConfig { routes: Routes::of_class(CLASS), ..config() }, disk).expect("the log is intact").0
}

fn of_class(name: &str) -> StreamSpec {
    let config = StreamConfig { storage_class: Some(name.into()), ..StreamConfig::default() };
    StreamSpec { config: Arc::new(config.resolve(&StreamConfig::default())), cipher: None }
}

fn ticket(class: &mut Rig) -> Ticket {
    let Reply::Ticket(ticket) = class.ask(Op::OfClass { group: CLASS, ask: ClassAsk::Ticket }) else { panic!() };
    ticket
}

fn shown(ticket: Ticket) -> Target {
    Target { group: CLASS, ticket, ..target("s") }
}

fn failure(reply: Reply) -> Option<Failure> {
    if let Reply::Failed(failure) = reply { Some(failure) } else { None }
}

fn create(rig: &mut Rig, target: Target, spec: StreamSpec) -> Option<Failure> {
    failure(rig.ask(Op::CreateStream { target, spec, request_key: None }))
}

fn tail(rig: &mut Rig, target: Target) -> Option<Failure> {
    failure(rig.ask(Op::CheckTail { target, create: None }))
}

const VACANT: Option<Failure> = Some(Failure::Elsewhere(Elsewhere::Vacant));

#[test]
fn a_claim_keeps_its_name_from_all_others_until_it_is_deleted_as_what_it_is() {
    let mut names = names();
    assert_eq!(create(&mut names, target("s"), of_class("standard")), Some(Elsewhere::Unclaimed(CLASS).into()));
    assert_eq!(create(&mut names, target("e"), of_class("express")), None, "Express has no shard in this configuration");
    let claim = StreamSpec { config: Arc::new(ResolvedStreamConfig::of_claim(CLASS)), cipher: None };
    assert_eq!(failure(names.ask(Op::CreateStream { target: target("s"), spec: claim, request_key: Some(7) })), None);
    // A server without storage classes does not treat the claim as a stream either.
    let mut names = Rig::recover(names.disk).expect("the log is intact").0;
    let told = create(&mut names, target("s"), spec());
    let Some(Failure::Elsewhere(Elsewhere::Claimed(Claim { group: CLASS, row, ticket: Ticket(7) }))) = told else {
        panic!("{told:?}")
    };
    assert_eq!(failure(names.append("s", &[b"x"])), told);
    assert_eq!(failure(names.ask(Op::DeleteStream { target: target("s") })), told);
    assert_eq!(failure(names.ask(Op::DeleteStream { target: Target { incarnation: Some(row), ..target("s") } })), None);
    names.pass(5000);
    assert_eq!(create(&mut names, target("s"), spec()), None);
}

#[test]
fn a_ticket_is_good_for_one_stream() {
    let mut class = class(Disk::default());
    assert_eq!(create(&mut class, shown(Ticket::default()), of_class("standard")), VACANT);
    let first = ticket(&mut class);
    assert!(matches!(tail(&mut class, shown(first)), Some(Failure::Rejected(Rejected::StreamNotFound(..)))));
    assert_eq!(create(&mut class, shown(first), of_class("standard")), None);
    assert_eq!(failure(class.ask(Op::DeleteStream { target: shown(first) })), None);
    class.pass(5000);
    assert_eq!(create(&mut class, shown(first), of_class("standard")), VACANT);
}

#[test]
fn a_ticket_is_spent_whenever_somebody_is_told_that_its_claim_may_go() {
    let mut class = class(Disk::default());
    let for_another_class = ticket(&mut class);
    assert_eq!(create(&mut class, shown(for_another_class), spec()), VACANT);
    assert_eq!(create(&mut class, shown(for_another_class), of_class("standard")), VACANT);
    let (old, new) = (ticket(&mut class), ticket(&mut class));
    assert_eq!(create(&mut class, shown(old), of_class("standard")), None);
    assert_eq!(failure(class.ask(Op::DeleteStream { target: shown(new) })), None);
    class.pass(5000);
    assert_eq!(create(&mut class, shown(new), of_class("standard")), VACANT);
}

#[test]
fn tickets_end_with_their_owner_and_an_earlier_owner_says_nothing_of_later_ones() {
    let mut zombie = class(Disk::default());
    let old = ticket(&mut zombie);
    let mut next = class(zombie.disk.clone());
    let new = ticket(&mut next);
    assert_eq!(create(&mut next, shown(old), of_class("standard")), VACANT);
    assert_eq!(create(&mut next, shown(new), of_class("standard")), None);
    assert_eq!(tail(&mut zombie, shown(new)), Some(Unavailable::NotLeading.into()));
    assert_eq!(tail(&mut class(next.disk), shown(new)), None, "the stream outlives its create token");
}

#[test]
fn no_stream_changes_into_or_out_of_a_class_that_has_a_shard() {
    let changed = |rig: &mut Rig, target: Target, class: &str| {
        let change = StreamReconfiguration { storage_class: Patch::Set(class.into()), ..Default::default() };
        let patched = failure(rig.ask(Op::ReconfigureStream {
            target: target.clone(),
            change,
            defaults: StreamConfig::default(),
        }));
        assert_eq!(failure(rig.ask(Op::EnsureStream { target, spec: of_class(class) })), patched);
        patched.is_none_or(|why| !why.to_string().contains("copy the records"))
    };
    let mut names = names();
    assert_eq!(create(&mut names, target("s"), spec()), None);
    assert!(!changed(&mut names, target("s"), "standard") && changed(&mut names, target("s"), "express"));
    let mut class = class(Disk::default());
    let target = shown(ticket(&mut class));
    assert_eq!(create(&mut class, target.clone(), of_class("standard")), None);
    assert!(changed(&mut class, target.clone(), "standard") && !changed(&mut class, target, "native"));
}
