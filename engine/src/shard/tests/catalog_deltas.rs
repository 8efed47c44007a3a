//! Tests of base catalogs and deltas, and of the erasure of deleted names from catalogs.
//!
//! The harness also compares each delta with the state of its group, in every test with a tier.

use model::{FeatureLevel, GroupId};
use tiering::catalogs::CatalogKind;
use tiering::inventory::CorruptInput;

use super::keyed_rows::commit;
use super::tier::{restored, rig, rig_at, tiered};
use crate::event::{Event, Op, Reply};
use crate::shard::checkpoint::delta::apply::{CATALOG_FORMAT, apply_delta};
use crate::shard::test_harness::{Rig, basin, spec, target};

/// The group in which [`commit`] stores offsets.
const GROUP: GroupId = GroupId(1);
const FLUSH_MS: u64 = 7_000;
const HOUR_US: u64 = 3_600_000_000;

/// Returns the names of the streams of [`GROUP`] that start with `prefix`.
fn names(prefix: &str) -> impl Iterator<Item = String> {
    (0..).map(move |number| format!("{prefix}-{number}")).filter(|name| target(name).group == GROUP)
}

fn create(rig: &mut Rig, name: &str) {
    let reply = rig.request(Op::CheckTail { target: target(name), create: Some(spec()) });
    assert!(matches!(reply, Reply::Tail(_)), "{reply:?}");
}

fn create_streams(rig: &mut Rig, prefix: &str, count: usize) {
    names(prefix).take(count).for_each(|name| create(rig, &name));
}

/// Returns a rig whose newest catalog of [`GROUP`] has 30 idle streams, and is not a delta.
fn with_idle_streams(mut rig: Rig) -> Rig {
    create_streams(&mut rig, "idle", 30);
    rig.advance_time(FLUSH_MS);
    rig
}

/// Returns the kind and the size of each catalog of [`GROUP`] that a change causes.
fn catalogs_after(rig: &mut Rig, change: impl FnOnce(&mut Rig)) -> Vec<(CatalogKind, usize)> {
    rig.disk.uploads.history.clear();
    change(rig);
    rig.advance_time(FLUSH_MS);
    let own = rig.disk.uploads.history.iter().filter(|(group, ..)| *group == GROUP);
    own.map(|(_, kind, bytes)| (*kind, *bytes)).collect()
}

/// Returns the size of the only catalog that a change causes, which must be a delta.
fn delta_bytes_after(rig: &mut Rig, change: impl FnOnce(&mut Rig)) -> usize {
    let catalogs = catalogs_after(rig, change);
    let [(CatalogKind::Delta { .. }, bytes)] = catalogs[..] else { panic!("{catalogs:?}") };
    bytes
}

fn restored_names(rig: &Rig) -> Vec<String> {
    restored(&rig.disk, 0).1.into_iter().map(|stream| stream.name).collect()
}

fn is_in_catalogs(rig: &Rig, text: &str) -> bool {
    let mut objects = rig.disk.uploads.objects.values();
    objects.any(|(.., bytes)| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
}

/// Lets the clock jump by some hours, and then run until the leaders have acted.
fn skip_hours(rig: &mut Rig, hours: u64) {
    rig.now.mono_us += hours * HOUR_US;
    rig.now.wall_ms += hours * HOUR_US / 1000;
    rig.advance_time(6 * FLUSH_MS);
}

#[test]
fn a_delta_has_only_the_new_streams_and_the_deletions() {
    let mut rig = with_idle_streams(rig());
    let deleted = names("idle").next().unwrap();
    assert!(delta_bytes_after(&mut rig, |rig| create_streams(rig, "new", 1)) < 600);
    rig.request(Op::DeleteStream { target: target(&deleted) });
    rig.advance_time(2 * FLUSH_MS);
    assert!(delta_bytes_after(&mut rig, |rig| commit(rig, "group", 1, 1)) < 600);
    let mut expected: Vec<_> = names("idle").take(30).skip(1).chain(names("new").take(1)).collect();
    let mut found = restored_names(&rig);
    expected.sort();
    found.sort();
    assert_eq!(found, expected);
}

#[test]
fn a_delta_has_only_the_changed_offsets() {
    let mut rig = rig();
    commit(&mut rig, "idle", 200, 1);
    rig.advance_time(FLUSH_MS);
    let bytes = delta_bytes_after(&mut rig, |rig| commit(rig, "busy", 1, 7));
    assert!(bytes < 600, "{bytes}");
}

#[test]
fn reads_and_index_maintenance_do_not_enter_a_delta() {
    let mut rig = rig();
    names("idle").take(30).for_each(|name| drop(rig.append(&name, &[b"x"])));
    rig.advance_time(FLUSH_MS);
    names("idle").take(30).for_each(|name| drop(rig.read_all(&name, 0)));
    rig.advance_time(3 * FLUSH_MS);
    let bytes = delta_bytes_after(&mut rig, |rig| create_streams(rig, "new", 1));
    assert!(bytes < 600, "{bytes}");
}

#[test]
fn a_new_base_catalog_follows_only_once_deltas_have_repeated_idle_rows() {
    let mut rig = rig();
    commit(&mut rig, "large", 100, 0);
    rig.advance_time(FLUSH_MS);
    for offset in 1..6 {
        delta_bytes_after(&mut rig, |rig| commit(rig, "large", 100, offset));
    }
    let next_kind = |offset| catalogs_after(&mut rig, |rig| commit(rig, "small", 1, offset))[0].0;
    let deltas_count = (0..10).map(next_kind).take_while(|kind| *kind != CatalogKind::Base).count();
    assert!((2..=3).contains(&deltas_count), "{deltas_count}");
}

#[test]
#[ignore = "slow"]
fn many_new_streams_cause_a_base_catalog_and_later_deltas_have_several_pages() {
    let mut rig = with_idle_streams(rig());
    let prefix = "n".repeat(200);
    assert_eq!(catalogs_after(&mut rig, |rig| create_streams(rig, &prefix, 450))[0].0, CatalogKind::Base);
    let append_to_all = |rig: &mut Rig| {
        names(&prefix).take(450).for_each(|name| drop(rig.append(&name, &[b"x"])));
        commit(rig, "large", 800, 1);
    };
    append_to_all(&mut rig);
    rig.advance_time(60_000);
    assert!(delta_bytes_after(&mut rig, append_to_all) > 150_000);
}

#[test]
fn deltas_start_with_the_finalization() {
    let mut rig = with_idle_streams(rig_at(FeatureLevel::BASE));
    assert_eq!(catalogs_after(&mut rig, |rig| create_streams(rig, "a", 1))[0].0, CatalogKind::Full);
    rig.step(Event::FeatureLevel(FeatureLevel::LATEST));
    assert_eq!(catalogs_after(&mut rig, |rig| create_streams(rig, "b", 1))[0].0, CatalogKind::Base);
    delta_bytes_after(&mut rig, |rig| create_streams(rig, "c", 1));
}

#[test]
fn a_leader_replaces_a_base_catalog_of_which_a_copy_is_missing_or_truncated() {
    for is_missing in [true, false] {
        let mut rig = with_idle_streams(rig());
        let objects = &mut rig.disk.uploads.objects;
        objects.retain(|name, _| !(is_missing && name.contains(".base")));
        objects.iter_mut().filter(|(name, _)| name.contains(".base")).for_each(|(_, (.., bytes))| bytes.truncate(99));
        let catalogs = catalogs_after(&mut rig, |rig| {
            create_streams(rig, "new", 1);
            rig.advance_time(FLUSH_MS);
        });
        assert_eq!(catalogs[0].0, CatalogKind::Base);
    }
}

#[test]
#[ignore = "slow"]
fn any_corruption_of_a_base_catalog_or_a_delta_is_attributed_to_it() {
    let mut rig = rig();
    create_streams(&mut rig, "idle", 3);
    commit(&mut rig, "group", 1, 1);
    rig.advance_time(FLUSH_MS);
    delta_bytes_after(&mut rig, |rig| create_streams(rig, "new", 1));
    let find = |rig: &Rig, suffix: &str| {
        let mut objects = rig.disk.uploads.objects.iter();
        objects.rfind(|(name, (group, ..))| *group == GROUP && name.contains(suffix)).unwrap().1.2.to_vec()
    };
    let base = find(&rig, ".base");
    let delta = find(&rig, ".delta");
    // No checksum covers the number of groups.
    let corruptions = |object: &[u8], at: usize| {
        let flipped =
            [0xff, 1, 2, 3, 4, 8, 16].map(|bits| [&object[..at], &[object[at] ^ bits], &object[at + 1..]].concat());
        [object[..at].to_vec()].into_iter().chain(flipped.into_iter().filter(move |_| !(8..12).contains(&at)))
    };
    for bad in (0..base.len()).flat_map(|at| corruptions(&base, at)) {
        assert_eq!(apply_delta(&bad, &delta), Err(CorruptInput::Base));
        assert_eq!((CATALOG_FORMAT.summarize)(&bad), None);
    }
    for bad in (0..delta.len()).flat_map(|at| corruptions(&delta, at)) {
        assert_eq!(apply_delta(&base, &bad), Err(CorruptInput::Delta));
    }
    let mut rig = Rig::recover_with(tiered(), rig.disk).unwrap().0;
    rig.advance_time(FLUSH_MS);
    assert_eq!(apply_delta(&find(&rig, ".base"), &delta), Err(CorruptInput::Base), "this is another base catalog");
}

#[test]
fn deleted_names_leave_the_catalogs_of_an_idle_group_after_a_day() {
    for feature_level in [FeatureLevel::BASE, FeatureLevel::LATEST] {
        let mut rig = with_idle_streams(rig_at(feature_level));
        let deleted = names("idle").nth(29).unwrap();
        rig.request(Op::DeleteStream { target: target(&deleted) });
        skip_hours(&mut rig, 0);
        skip_hours(&mut rig, 23);
        assert!(is_in_catalogs(&rig, &deleted));
        skip_hours(&mut rig, 1);
        assert!(!is_in_catalogs(&rig, &deleted) && restored_names(&rig).len() == 29);
        assert_eq!(catalogs_after(&mut rig, |rig| skip_hours(rig, 48)), []);

        rig.request(Op::DeleteBasin { basin: basin() });
        skip_hours(&mut rig, 0);
        skip_hours(&mut rig, 24);
        assert!(!is_in_catalogs(&rig, "idle") && !is_in_catalogs(&rig, basin().as_str()));
    }
}

#[test]
#[ignore = "slow"]
fn an_old_catalog_that_cannot_be_deleted_counts_as_a_delay_of_erasure() {
    let mut rig = with_idle_streams(rig());
    let deleted = names("idle").nth(29).unwrap();
    rig.request(Op::DeleteStream { target: target(&deleted) });
    skip_hours(&mut rig, 0);
    rig.disk.uploads.fails_deletions = true;
    (0..6).for_each(|_| skip_hours(&mut rig, 12));
    assert!(is_in_catalogs(&rig, &deleted) && rig.shard.stats().erasure_delay_seconds > 86_400);
    rig.disk.uploads.fails_deletions = false;
    (0..4).for_each(|_| skip_hours(&mut rig, 1));
    assert!(!is_in_catalogs(&rig, &deleted));
    assert!(rig.shard.stats().erasure_delay_seconds < 3_600, "only the last jump of the clock is left");
}

#[test]
#[ignore = "slow"]
fn a_restart_does_not_postpone_the_erasure_of_a_name() {
    let mut rig = with_idle_streams(rig());
    let deleted = names("idle").nth(29).unwrap();
    rig.request(Op::DeleteStream { target: target(&deleted) });
    skip_hours(&mut rig, 0);
    skip_hours(&mut rig, 23);
    let mut rig = Rig::recover_at(tiered(), rig.disk, rig.now).unwrap().0;
    skip_hours(&mut rig, 0);
    assert!(is_in_catalogs(&rig, &deleted));
    skip_hours(&mut rig, 1);
    assert!(!is_in_catalogs(&rig, &deleted));
}

#[test]
fn a_pass_of_the_scrubber_replaces_the_base_catalog_of_an_idle_group() {
    let mut rig = with_idle_streams(rig());
    delta_bytes_after(&mut rig, |rig| create_streams(rig, "new", 1));
    assert_eq!(catalogs_after(&mut rig, |_| ()), []);
    let catalogs = catalogs_after(&mut rig, super::scrubber::scrub);
    assert!(matches!(catalogs[..], [(CatalogKind::Base, _)]), "{catalogs:?}");
    assert_eq!(catalogs_after(&mut rig, |_| ()), []);
}

#[test]
fn no_flipped_bit_in_a_catalog_passes_except_in_the_number_of_groups() {
    let mut rig = rig();
    create_streams(&mut rig, "idle", 1);
    commit(&mut rig, "group", 1, 1);
    rig.advance_time(FLUSH_MS);
    for group in [GroupId::METADATA, GROUP] {
        let catalog = &rig.disk.catalogs[&group];
        for bit in (0..8 * catalog.len()).filter(|bit| !(8..12).contains(&(bit / 8))) {
            let mut flipped = catalog.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!((CATALOG_FORMAT.summarize)(&flipped).is_none(), "bit {bit} of group {}", group.0);
        }
    }
}
