//! A stream of a class shard whose claim is gone, as after a rewind.

use model::lost_found::{self, FormerName};
use model::{Failure, FeatureLevel, GroupId, Rejected, Routes};

use super::claims::{issue_token, of_class, target_with_token};
use crate::event::{Append, ClassRequest, Op, Reply, Target};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, config, target};
use crate::storage_class::{ClassRouter, RoutingStep};

const CLASS: GroupId = GroupId::STANDARD;

fn class_shard(disk: MemoryDisk) -> Rig {
    Rig::recover_with(ShardConfig { routes: Routes::for_class(CLASS), ..config() }, disk).expect("the log is intact").0
}

/// Returns a class shard whose stream `s` has one record, and the creation time of that stream.
fn class_with_stream() -> (Rig, u64) {
    let mut class = class_shard(MemoryDisk::default());
    let target = target_with_token(issue_token(&mut class));
    let created_ms = class.now.wall_ms;
    class.request(Op::Append(Append { target, create: Some(of_class("standard")), ..append_op("s", batch(&[b"x"])) }));
    (class, created_ms)
}

fn set_aside(class: &mut Rig, created_ms: u64) -> Vec<String> {
    let Target { basin_id, stream, .. } = target("s");
    let former = Box::new(FormerName { basin_id, basin: Some(basin()), stream });
    let reply = class.request(Op::Class { group: CLASS, request: ClassRequest::SetAside { former, created_ms } });
    let Reply::Streams(rows, _) = reply else { panic!("{reply:?}") };
    rows.iter().map(|row| row.name.to_string()).collect()
}

fn tail(class: &mut Rig, target: Target) -> Option<u64> {
    let reply = class.request(Op::CheckTail { target: Target { group: CLASS, ..target }, create: None });
    if let Reply::Tail(tail) = reply { Some(tail.seq_num) } else { None }
}

#[test]
fn only_the_named_incarnation_is_set_aside_and_only_once() {
    let (mut class, created_ms) = class_with_stream();
    assert_eq!(set_aside(&mut class, created_ms + 1), [""; 0]);
    let name = "standard/1/test-basin.1/s";
    assert_eq!(set_aside(&mut class, created_ms), [name]);
    assert_eq!(set_aside(&mut class, created_ms), [""; 0]);
    let mut class = class_shard(class.disk);
    assert_eq!(tail(&mut class, target("s")), None);
    assert_eq!(tail(&mut class, Target { basin_id: lost_found::BASIN_ID, ..target(name) }), Some(1));
    assert!(class.shard.stats().has_set_aside_streams);
}

#[test]
fn the_name_of_a_hidden_stream_cannot_be_claimed_before_the_upgrade_is_finalized() {
    let (mut class, _) = class_with_stream();
    let routes = config().routes.with_classes(&[CLASS]);
    let mut names = Rig::recover_with(ShardConfig { routes, ..config() }, MemoryDisk::default()).expect("empty").0;
    let create = Op::CreateStream { target: target("s"), spec: of_class("standard"), request_key: None };
    let (mut router, mut op) = ClassRouter::begin(create, None, FeatureLevel::PREVIOUS);
    let result = loop {
        let reply = if op.group() == Some(CLASS) { class.request(op) } else { names.request(op) };
        op = match router.on_result(if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) }, || 1) {
            RoutingStep::Send(op) | RoutingStep::SendAfterDelay(op) => op,
            RoutingStep::Done(result, _) => break result,
        };
    };
    let names_finalization = |text: &str| text.contains("millrace cluster finalize");
    assert!(matches!(&result, Err(Failure::Rejected(Rejected::Invalid(it))) if names_finalization(it)), "{result:?}");
    assert_eq!(tail(&mut class, target("s")), Some(1));
}
