//! Tests of pending claims, and of the notes that make them ready.

use std::collections::BTreeSet;

use model::claim::{Claim, CreateToken, Redirect};
use model::config::BasinConfig;
use model::omitted_limits::OmittedLimits;
use model::{Failure, GroupId, Holder, ResolvedStreamConfig, Routes, StreamConfig, Unavailable};

use super::tier::{request_and_wait, restored, rig, tiered};
use crate::event::{Op, Reply, StreamSpec, Target};
use crate::shard::test_harness::{MemoryDisk, Rig, basin, config, target};
use crate::shard::{ShardConfig, TieredGroup, noted_basins, tiered_streams};
use crate::storage_class::{ClassRouter, RoutingStep};

const CLASS: GroupId = GroupId::STANDARD;

fn create_pending_claim(rig: &mut Rig, target: Target) {
    let spec = StreamSpec { config: ResolvedStreamConfig::for_pending_claim(CLASS).into(), cipher: None };
    let created = rig.request(Op::CreateStream { target, spec, request_key: Some(7) });
    assert!(matches!(created, Reply::Stream(..)), "{created:?}");
}

pub(super) fn create_ready_claim(rig: &mut Rig, target: Target) {
    create_pending_claim(rig, target.clone());
    let noted = request_and_wait(rig, Op::NoteClaim { target });
    assert!(matches!(noted, Reply::Stream(..)), "{noted:?}");
}

fn note(name: &str) -> Op {
    Op::NoteClaim { target: target(name) }
}

/// Returns the create token that a request for a claimed name receives, or `None` if the claim is pending.
fn create_token(rig: &mut Rig, name: &str) -> Option<u64> {
    let reply = rig.tail(name);
    if let Reply::Failed(Failure::Redirect(Redirect::Claimed(Claim { create_token: CreateToken(token), .. }))) = reply {
        return Some(token);
    }
    assert!(matches!(reply, Reply::Failed(Failure::Redirect(Redirect::Pending))), "{reply:?}");
    None
}

/// Returns the names of the streams and claims that a restore finds in the notes alone.
fn noted_names(rig: &Rig) -> BTreeSet<String> {
    let mut disk = rig.disk.clone();
    disk.catalogs.clear();
    restored(&disk, 0).1.into_iter().map(|stream| stream.name).collect()
}

/// Serves a request as a worker does.
fn route(names: &mut Rig, class: &mut Rig, op: Op) -> Result<Reply, Failure> {
    let (mut router, mut op) = ClassRouter::begin(op, None, model::FeatureLevel::LATEST);
    loop {
        let shard = if op.group() == Some(CLASS) { &mut *class } else { &mut *names };
        let reply = request_and_wait(shard, op);
        let result = if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) };
        op = match router.on_result(result, || 1) {
            RoutingStep::Send(op) | RoutingStep::SendAfterDelay(op) => op,
            RoutingStep::Done(result, _) => return result,
        };
    }
}

#[test]
fn ready_claims_survive_the_loss_of_all_disks() {
    let mut rig = rig();
    for name in ["a", "b", "c", "d"] {
        create_ready_claim(&mut rig, target(name));
        assert_eq!(create_token(&mut rig, name), Some(7));
        assert!(noted_names(&rig).contains(name));
    }
}

#[test]
fn concurrent_requests_wait_for_the_end_of_a_tier_outage_and_share_a_note() {
    let mut rig = rig();
    rig.is_tier_down = true;
    create_pending_claim(&mut rig, target("s"));
    let requests = [rig.send(note("s")), rig.send(note("s"))];
    rig.settle();
    rig.advance_time(3_000);
    assert!(requests.iter().all(|token| !rig.replies.contains_key(token)) && !rig.shard.is_idle());
    assert_eq!(create_token(&mut rig, "s"), None);
    rig.is_tier_down = false;
    rig.advance_time(1_000);
    rig.settle();
    assert!(requests.iter().all(|token| matches!(rig.replies.get(token), Some(Reply::Stream(..)))));
    assert_eq!(create_token(&mut rig, "s"), Some(7));
    assert!(matches!(rig.request(note("s")), Reply::Done));
    assert_eq!(rig.disk.notes[&target("s").group].len(), 1);
}

#[test]
fn repeated_creation_fails_until_the_claim_is_in_the_tier_even_after_a_restart() {
    let names_config = || ShardConfig { routes: config().routes.with_classes(&[CLASS]), ..tiered() };
    let class_config = ShardConfig { routes: Routes::for_class(CLASS), ..config() };
    let mut class = Rig::recover_with(class_config, MemoryDisk::default()).expect("an empty log").0;
    let standard = StreamConfig { storage_class: Some("standard".into()), ..StreamConfig::default() };
    let spec = StreamSpec { config: standard.resolve(&StreamConfig::default()).into(), cipher: None };
    let create = Op::EnsureStream { target: target("s"), spec, omitted: OmittedLimits::NONE };
    let mut names = rig();
    for _ in 0..2 {
        names = Rig::recover_with(names_config(), names.disk).expect("the log is intact").0;
        names.is_tier_down = true;
        assert_eq!(route(&mut names, &mut class, create.clone()).err(), Some(Unavailable::TierUnreachable.into()));
    }
    assert_eq!(class.shard.stats().streams_count, 0);
    names.is_tier_down = false;
    assert!(matches!(route(&mut names, &mut class, create), Ok(Reply::Stream(..))));
    assert!(noted_names(&names).contains("s"));
}

#[test]
fn claim_that_is_restored_from_its_note_becomes_ready_again() {
    let mut rig = rig();
    create_ready_claim(&mut rig, target("s"));
    rig.disk.catalogs.clear();
    let mut rig = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0;
    assert_eq!(create_token(&mut rig, "s"), None);
    assert!(matches!(request_and_wait(&mut rig, note("s")), Reply::Stream(..)));
    assert_eq!(create_token(&mut rig, "s"), Some(7));
}

#[test]
fn claim_needs_no_note_without_a_tier() {
    let mut rig = Rig::recover(MemoryDisk::default()).expect("an empty log").0;
    create_ready_claim(&mut rig, target("s"));
    assert_eq!(create_token(&mut rig, "s"), Some(7));
    assert!(rig.disk.notes.is_empty());
}

/// The metadata catalog is written only periodically, so a basin's claims may reach the tier first.
#[test]
#[ignore = "slow"]
fn basin_known_only_from_notes_is_restored_unless_deleted() {
    let mut rig = Rig::recover_with(tiered(), MemoryDisk::default()).expect("an empty log").0;
    let basins = |rig: &Rig| {
        let (disk, _) = restored(&rig.disk, 0);
        let restored_rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
        let all = restored_rig.shard.groups.iter().flat_map(|group| group.applied.metadata.iter());
        all.map(|basin| (basin.info.id.0, basin.info.name.clone())).collect::<Vec<_>>()
    };
    for id in 1..4 {
        let created = rig.request(Op::CreateBasin {
            basin: basin(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        });
        assert!(matches!(created, Reply::Basin(..)), "{created:?}");
        create_ready_claim(&mut rig, Target { basin_id: model::BasinId(id), ..target("s") });
        assert_eq!(basins(&rig), [(id, basin())], "just created");
        rig.advance_time(200_000);
        assert_eq!(basins(&rig), [(id, basin())]);
        rig.request(Op::DeleteBasin { basin: basin() });
        // The latest catalog still has the second basin when the third is created.
        rig.advance_time(if id == 2 { 200 } else { 200_000 });
        assert!(id == 2 || basins(&rig).is_empty());
    }
}

#[test]
fn note_from_before_an_earlier_restore_yields_its_basin_but_not_its_claim() {
    let mut rig = rig();
    create_ready_claim(&mut rig, target("s"));
    let id = target("s").group;
    let group = TieredGroup {
        id,
        catalog: None,
        catalog_age: None,
        notes: Vec::new(),
        earlier_notes: rig.disk.notes[&id].clone(),
        chunks: Vec::new(),
        missing: Vec::new(),
        corrupt: Vec::new(),
        term_max: 0,
        batch_heads: Vec::new(),
    };
    assert_eq!(tiered_streams(&group).expect("the note is intact").count(), 0);
    let basins = noted_basins(&[group]).expect("the note is intact");
    assert_eq!(basins.into_iter().map(|info| info.name).collect::<Vec<_>>(), [basin()]);
}
