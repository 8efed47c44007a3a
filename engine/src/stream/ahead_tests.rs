//! Tests of the pending overlay: the visibility of changes before they are applied, and their removal when the overlay
//! is dropped.

use model::config::StreamConfig;
use model::lease::{LeaseDuration, LeaseHolder};

use super::*;

fn name(text: &str) -> StreamName {
    StreamName::try_from(text).expect("valid")
}

/// Returns a catalog with these streams, all in basin 1.
fn catalog(names: &[&str]) -> Catalog {
    let mut catalog = Catalog::default();
    for text in names {
        let id = StreamsAhead::default().allocate(&catalog).expect("an ID is available");
        catalog.insert(Stream::new(id, BasinId(1), name(text), Arc::default(), 0));
    }
    catalog
}

fn id_of(catalog: &Catalog, text: &str) -> StreamId {
    catalog.find(BasinId(1), &name(text)).expect("the stream exists")
}

fn batch(stream: StreamId, first: u64, end: u64, fence: Option<&str>) -> BatchOp {
    let command = fence.map(|token| (first, Command::Fence(FencingToken::try_from(token).expect("valid"))));
    BatchOp {
        stream,
        first: Position { seq_num: first, timestamp: 0 },
        end: Position { seq_num: end, timestamp: 0 },
        metered_bytes: 8,
        arrived_s: 0,
        offset: 0,
        frame_bytes: 64,
        commands: command.into_iter().collect(),
    }
}

fn create(ahead: &mut StreamsAhead, catalog: &Catalog, text: &str, index: u64) -> StreamId {
    let id = ahead.allocate(catalog).expect("an ID is available");
    ahead.create(Stream::new(id, BasinId(1), name(text), Arc::default(), 0), index);
    id
}

#[test]
fn without_a_number_that_nobody_had_no_stream_is_made() {
    let mut catalog = catalog(&["a"]);
    catalog.skip_generations(u32::MAX - 1);
    let mut ahead = StreamsAhead::default();
    create(&mut ahead, &catalog, "last", 1);
    assert_eq!(ahead.allocate(&catalog), None);
}

#[test]
fn what_is_on_its_way_is_seen_until_its_last_entry_is_applied_and_not_when_it_is_dropped() {
    let catalog = catalog(&["a"]);
    let a = id_of(&catalog, "a");
    let mut ahead = StreamsAhead::default();
    ahead.append(&catalog, &batch(a, 0, 3, None), 7);
    ahead.append(&catalog, &batch(a, 3, 5, Some("me")), 8);
    let config = Arc::new(
        StreamConfig { delete_on_empty_min_age_secs: Some(7), ..StreamConfig::default() }
            .resolve(&StreamConfig::default()),
    );
    ahead.configure(&catalog, a, Arc::clone(&config), 9);
    let seen = ahead.view(&catalog, a).expect("the stream exists");
    assert_eq!((seen.next().seq_num, seen.agreed.tail.seq_num, seen.touched()), (5, 0, 9));
    assert_eq!((seen.token().map(FencingToken::as_str), seen.config()), (Some("me"), &config));
    ahead.applied(a, 8);
    assert!(!ahead.is_empty(), "its last entry is not applied");
    ahead.applied(a, 9);
    assert!(ahead.is_empty());
    let seen = ahead.view(&catalog, a).expect("the stream exists");
    assert_eq!((seen.next(), seen.token(), seen.touched()), (Position::ZERO, None, 0));
}

#[test]
fn a_stream_that_is_created_has_its_name_and_place_and_no_other_gets_them() {
    let mut catalog = catalog(&["a", "b", "c"]);
    let b = id_of(&catalog, "b");
    catalog.remove(b);
    let mut ahead = StreamsAhead::default();
    let d = create(&mut ahead, &catalog, "d", 1);
    assert_eq!(place_of(d), place_of(b), "a free slot is reused");
    let e = create(&mut ahead, &catalog, "e", 1);
    let f = create(&mut ahead, &catalog, "f", 2);
    assert_eq!([e, f].map(place_of), [3, 4], "no free slot was left");
    assert_eq!(ahead.named(BasinId(1), &name("e")), Some(e));
    let seen = ahead.view(&catalog, e).expect("the creation is pending");
    assert_eq!((seen.outlook(), seen.is_visible(), seen.touched()), (Outlook::Creating, false, 1));
    ahead.check(&catalog, 0, 2);
    // Once applied, the stream is in the catalog.
    catalog.insert(Stream::new(d, BasinId(1), name("d"), Arc::default(), 0));
    ahead.created(d);
    ahead.applied(d, 1);
    assert_eq!(
        (ahead.named(BasinId(1), &name("d")), ahead.view(&catalog, d).map(|seen| seen.outlook())),
        (None, Some(Outlook::Active))
    );
    ahead.check(&catalog, 0, 2);
    // Dropping the overlay discards the other creations.
    ahead = StreamsAhead::default();
    assert!(ahead.view(&catalog, e).is_none() && ahead.named(BasinId(1), &name("f")).is_none());
    catalog.check();
}

#[test]
fn places_that_are_promised_come_round_only_when_they_are_free_again() {
    let mut catalog = catalog(&["a", "b", "c", "d"]);
    for text in ["a", "b", "c"] {
        catalog.remove(id_of(&catalog, text));
    }
    let mut ahead = StreamsAhead::default();
    let ids = ["e", "f"].map(|text| create(&mut ahead, &catalog, text, 1));
    assert_eq!(ids.map(place_of), [0, 1]);
    catalog.insert(Stream::new(ids[0], BasinId(1), name("e"), Arc::default(), 0));
    ahead.created(ids[0]);
    ahead.applied(ids[0], 1);
    catalog.remove(ids[0]);
    let ids = ["g", "h", "i"].map(|text| create(&mut ahead, &catalog, text, 2));
    assert_eq!(ids.map(place_of), [2, 0, 4], "slots are taken round-robin, and a new one is added when all are reserved");
    ahead.check(&catalog, 0, 2);
}

#[test]
fn deletions_and_drops_are_seen_at_once() {
    let catalog = catalog(&["a", "b"]);
    let mut ahead = StreamsAhead::default();
    let c = create(&mut ahead, &catalog, "c", 1);
    ahead.delete(&catalog, id_of(&catalog, "a"), 2);
    let outlook = |ahead: &StreamsAhead, id| ahead.view(&catalog, id).expect("the stream exists").outlook();
    assert_eq!(outlook(&ahead, id_of(&catalog, "a")), Outlook::DeletingSoon);
    assert_eq!(outlook(&ahead, c), Outlook::Creating);
    ahead.drop_basin(BasinId(1), 3);
    assert_eq!(outlook(&ahead, id_of(&catalog, "b")), Outlook::DeletingSoon);
    assert_eq!(outlook(&ahead, c), Outlook::DeletingUnseen);
    assert_eq!(ahead.view(&catalog, c).map(|seen| seen.touched()), Some(3));
    ahead.basin_dropped(BasinId(1), 3);
    assert!(!ahead.is_dropping(BasinId(1)));
}

#[test]
fn another_fence_ends_a_lease_and_the_same_one_does_not() {
    let catalog = catalog(&["a"]);
    let a = id_of(&catalog, "a");
    let mut ahead = StreamsAhead::default();
    let held = Held {
        holder: LeaseHolder::try_from("worker").expect("valid"),
        duration: LeaseDuration::try_from(10_000).expect("valid"),
    };
    ahead.append(&catalog, &batch(a, 0, 1, Some("t")), 1);
    ahead.put_lease(&catalog, a, held.clone(), 1, 1);
    let lease = |ahead: &StreamsAhead| ahead.view(&catalog, a).and_then(|seen| seen.lease().cloned());
    ahead.append(&catalog, &batch(a, 1, 2, Some("t")), 2);
    assert_eq!(lease(&ahead), Some(Lease { generation: 1, held: Some(held) }));
    ahead.append(&catalog, &batch(a, 2, 3, Some("u")), 3);
    assert_eq!(lease(&ahead), Some(Lease { generation: 1, held: None }), "the generation is kept");
}
