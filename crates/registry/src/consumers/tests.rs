//! Tests of the life of a consumer's row, and of the limits on consumers.

use std::collections::BTreeMap;

use super::ConsumerOutcome::{Claimed, Created, Done, Exists, NotFound, Refused, Superseded};
use super::*;
use crate::{RegistryRequest, RegistryResponse};

#[derive(Default)]
struct Registry {
    rows: BTreeMap<Bytes, Bytes>,
    wall_ms: u64,
}

impl Registry {
    fn change_in(&mut self, basin: u64, change: ConsumerChange) -> ConsumerOutcome {
        let request = RegistryRequest::Consumer { basin: BasinId(basin), change };
        let request = RegistryRequest::decode(&request.encode()).unwrap();
        let response = crate::handle(&mut self.rows, Time { mono_ms: 0, wall_ms: self.wall_ms, term: 1 }, request);
        let Some(RegistryResponse::Consumer(outcome)) = RegistryResponse::decode(&response.encode()) else {
            panic!("{response:?}")
        };
        outcome
    }

    fn change(&mut self, change: ConsumerChange) -> ConsumerOutcome {
        self.change_in(1, change)
    }

    fn create(&mut self, name: &str, prefix: &str) -> ConsumerId {
        let outcome = self.change(creation(name, prefix));
        let Created(id) = outcome else { panic!("{outcome:?}") };
        id
    }

    fn delete(&mut self, id: ConsumerId) -> ConsumerOutcome {
        self.change(ConsumerChange::Delete { id, name: String::new() })
    }

    fn revision(&self, id: ConsumerId) -> u64 {
        find(&self.rows, ConsumerKey { basin: BasinId(1), id }).unwrap().unwrap().revision
    }

    fn begin_seek(&mut self, id: ConsumerId, revision: u64) -> ConsumerOutcome {
        self.change(ConsumerChange::BeginSeek { id, revision, above: 0 })
    }

    fn state(&self, id: ConsumerId) -> Option<ConsumerState> {
        find(&self.rows, ConsumerKey { basin: BasinId(1), id }).unwrap().map(|consumer| consumer.state)
    }
}

fn creation(name: &str, prefix: &str) -> ConsumerChange {
    let name = name.to_owned();
    let prefix = prefix.to_owned();
    ConsumerChange::Create(NewConsumer { name, prefix, start: ConsumerStart::Now, cursor_key: CursorKey([7; 32]) })
}

#[test]
fn creation_is_idempotent_only_for_the_same_settings() {
    let mut registry = Registry::default();
    let id = registry.create("c", "a/");
    let before = registry.rows.clone();
    assert_eq!(registry.change(creation("c", "a/")), Exists(id));
    assert_eq!(registry.change(creation("c", "b/")), Refused(CreationRefusal::NameTaken));
    assert_eq!(registry.change(creation("", "b/")), Refused(CreationRefusal::Malformed));
    assert_eq!(registry.rows, before);
}

#[test]
fn late_reports_neither_revive_a_deleted_consumer_nor_remove_a_live_one() {
    let mut registry = Registry::default();
    let old = registry.create("c", "");
    assert_eq!((registry.delete(old), registry.delete(old)), (Done, NotFound));
    let new = registry.create("c", "");
    registry.change(ConsumerChange::MarkInstalled(old));
    registry.change(ConsumerChange::MarkUninstalled(new));
    assert_eq!(registry.state(old), Some(ConsumerState::Deleting));
    registry.change(ConsumerChange::MarkUninstalled(old));
    assert_eq!((registry.state(old), registry.state(new)), (None, Some(ConsumerState::Creating)));
}

#[test]
fn a_late_refusal_does_not_delete_an_active_consumer() {
    let mut registry = Registry::default();
    let ids = ["active", "new"].map(|name| registry.create(name, ""));
    registry.change(ConsumerChange::MarkInstalled(ids[0]));
    for id in ids {
        registry.change(ConsumerChange::Refuse(id));
    }
    assert_eq!(ids.map(|id| registry.state(id)), [Some(ConsumerState::Active), Some(ConsumerState::Deleting)]);
}

#[test]
fn an_id_is_retired_only_without_a_row_and_is_never_issued_afterwards() {
    let mut registry = Registry::default();
    let id = registry.create("c", "");
    registry.rows.insert(row_key(ConsumerKey { basin: BasinId(2), id }), Bytes::from_static(&[0xff]));
    assert_eq!(registry.change(ConsumerChange::Retire(id)), Exists(id));
    assert_eq!(registry.change_in(2, ConsumerChange::Retire(id)), Exists(id));
    assert_eq!(registry.change(ConsumerChange::Retire(ConsumerId(500))), Done);
    assert_eq!(registry.create("d", ""), ConsumerId(501));
}

#[test]
fn at_most_64_consumers_match_any_name() {
    let mut registry = Registry::default();
    let ids: Vec<_> = (1..=64).map(|length| registry.create(&format!("c{length}"), &"a".repeat(length))).collect();
    for prefix in ["", "aaa", &"a".repeat(70)] {
        assert_eq!(registry.change(creation("more", prefix)), Refused(CreationRefusal::TooManyMatches), "{prefix}");
    }
    registry.create("sibling", &format!("{}b", "a".repeat(63)));
    assert!(matches!(registry.change_in(2, creation("more", "")), Created(_)));
    registry.delete(ids[0]);
    assert_eq!(registry.change(creation("more", "")), Refused(CreationRefusal::DeletionPending));
    registry.change(ConsumerChange::MarkUninstalled(ids[0]));
    registry.create("more", "");
}

#[test]
fn basins_that_take_all_they_can_leave_room_for_the_next() {
    let mut registry = Registry::default();
    let mut fill = |basin| {
        let outcomes = (0..).map(|n| registry.change_in(basin, creation(&format!("c{n}"), &format!("{n}/"))));
        outcomes.take_while(|outcome| *outcome != Refused(CreationRefusal::TooMany)).count()
    };
    let counts: Vec<_> = (1..=12).map(&mut fill).collect();
    assert_eq!(counts[..9], [CONSUMERS_PER_BASIN_MAX; 9]);
    assert!(counts[11] > 0 && counts.iter().sum::<usize>() <= CONSUMERS_MAX, "{counts:?}");
}

#[test]
fn a_seek_can_be_repeated_with_its_revision_until_an_attempt_succeeds() {
    let mut registry = Registry::default();
    let id = registry.create("c", "");
    let revision = registry.revision(id);
    assert_eq!(registry.begin_seek(id, revision), Claimed(revision + 1));
    assert_eq!(registry.begin_seek(id, revision), Claimed(revision + 2));
    assert_eq!(registry.change(ConsumerChange::EndSeek { id, claim: revision + 1 }), Superseded);
    assert_eq!(registry.change(ConsumerChange::EndSeek { id, claim: revision + 2 }), Done);
    assert_eq!(registry.begin_seek(id, revision), Superseded);
    assert_eq!(registry.begin_seek(id, registry.revision(id)), Claimed(revision + 3));
    assert_eq!(registry.change(ConsumerChange::EndSeek { id, claim: revision + 2 }), Done, "the request is idempotent");
}

#[test]
fn a_claim_exceeds_one_that_a_group_has_from_before_a_restore() {
    let mut registry = Registry::default();
    let id = registry.create("c", "");
    let revision = registry.revision(id);
    assert_eq!(
        registry.change(ConsumerChange::BeginSeek { id, revision, above: revision + 9 }),
        Claimed(revision + 10)
    );
}

#[test]
fn the_revision_of_a_deleted_consumer_does_not_match_its_successor() {
    let mut registry = Registry::default();
    let deleted = registry.create("c", "");
    let revision = registry.revision(deleted);
    registry.delete(deleted);
    let id = registry.create("c", "");
    assert_eq!([deleted, id].map(|id| registry.begin_seek(id, revision)), [NotFound, Superseded]);
}
