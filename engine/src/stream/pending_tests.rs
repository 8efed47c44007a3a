//! Tests of the pending overlay: the visibility of changes before they are applied, and their removal when the overlay
//! is dropped.

use model::config::StreamConfig;
use model::lease::{LeaseDuration, LeaseHolder};

use super::*;

fn name(text: &str) -> StreamName {
    StreamName::try_from(text).expect("valid")
}

/// Returns a stream table with these streams, all in basin 1.
fn streams(names: &[&str]) -> StreamTable {
    let mut streams = StreamTable::default();
    for text in names {
        let id = PendingStreams::default().allocate(&streams).expect("an ID is available");
        streams.insert(Stream::new(id, BasinId(1), name(text), Arc::default(), 0));
    }
    streams
}

fn id_of(streams: &StreamTable, text: &str) -> StreamId {
    streams.find(BasinId(1), &name(text)).expect("the stream exists")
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
        producer: None,
        writer: None,
        is_gap: false,
    }
}

fn create(pending: &mut PendingStreams, streams: &StreamTable, text: &str, index: u64) -> StreamId {
    let id = pending.allocate(streams).expect("an ID is available");
    pending.create(Stream::new(id, BasinId(1), name(text), Arc::default(), 0), index);
    id
}

#[test]
fn allocation_fails_when_generations_are_exhausted() {
    let mut streams = streams(&["a"]);
    streams.skip_generations(u32::MAX - 1);
    let mut pending = PendingStreams::default();
    create(&mut pending, &streams, "last", 1);
    assert_eq!(pending.allocate(&streams), None);
}

#[test]
fn a_stream_stays_in_the_overlay_until_its_last_entry_is_applied() {
    let streams = streams(&["a"]);
    let a = id_of(&streams, "a");
    let mut pending = PendingStreams::default();
    pending.append(&streams, &batch(a, 0, 3, None), 7);
    pending.append(&streams, &batch(a, 3, 5, Some("me")), 8);
    let config = Arc::new(
        StreamConfig { delete_on_empty_min_age_secs: Some(7), ..StreamConfig::default() }
            .resolve(&StreamConfig::default()),
    );
    pending.configure(&streams, a, Arc::clone(&config), 9);
    let view = pending.view(&streams, a).expect("the stream exists");
    assert_eq!((view.next().seq_num, view.applied.tail.seq_num, view.last_index()), (5, 0, 9));
    assert_eq!((view.token().map(FencingToken::as_str), view.config()), (Some("me"), &config));
    pending.on_applied(a, 8);
    assert!(!pending.is_empty(), "its last entry is not applied");
    pending.on_applied(a, 9);
    assert!(pending.is_empty());
    let view = pending.view(&streams, a).expect("the stream exists");
    assert_eq!((view.next(), view.token(), view.last_index()), (Position::ZERO, None, 0));
}

#[test]
fn a_pending_creation_reserves_its_name_and_slot() {
    let mut streams = streams(&["a", "b", "c"]);
    let b = id_of(&streams, "b");
    streams.remove(b);
    let mut pending = PendingStreams::default();
    let d = create(&mut pending, &streams, "d", 1);
    assert_eq!(slot_of(d), slot_of(b), "a free slot is reused");
    let e = create(&mut pending, &streams, "e", 1);
    let f = create(&mut pending, &streams, "f", 2);
    assert_eq!([e, f].map(slot_of), [3, 4], "no free slot was left");
    assert_eq!(pending.find_by_name(BasinId(1), &name("e")), Some(e));
    let view = pending.view(&streams, e).expect("the creation is pending");
    assert_eq!((view.status(), view.is_visible(), view.last_index()), (PendingStatus::Creating, false, 1));
    pending.check(&streams, 0, 2);
    // Once applied, the stream is in the stream table.
    streams.insert(Stream::new(d, BasinId(1), name("d"), Arc::default(), 0));
    pending.on_created(d);
    pending.on_applied(d, 1);
    assert_eq!(
        (pending.find_by_name(BasinId(1), &name("d")), pending.view(&streams, d).map(|view| view.status())),
        (None, Some(PendingStatus::Active))
    );
    pending.check(&streams, 0, 2);
    // Dropping the overlay discards the other creations.
    pending = PendingStreams::default();
    assert!(pending.view(&streams, e).is_none() && pending.find_by_name(BasinId(1), &name("f")).is_none());
    streams.check();
}

#[test]
fn a_reserved_slot_is_reused_only_after_it_is_freed() {
    let mut streams = streams(&["a", "b", "c", "d"]);
    for text in ["a", "b", "c"] {
        streams.remove(id_of(&streams, text));
    }
    let mut pending = PendingStreams::default();
    let ids = ["e", "f"].map(|text| create(&mut pending, &streams, text, 1));
    assert_eq!(ids.map(slot_of), [0, 1]);
    streams.insert(Stream::new(ids[0], BasinId(1), name("e"), Arc::default(), 0));
    pending.on_created(ids[0]);
    pending.on_applied(ids[0], 1);
    streams.remove(ids[0]);
    let ids = ["g", "h", "i"].map(|text| create(&mut pending, &streams, text, 2));
    assert_eq!(
        ids.map(slot_of),
        [2, 0, 4],
        "slots are taken round-robin, and a new one is added when all are reserved"
    );
    pending.check(&streams, 0, 2);
}

#[test]
fn pending_deletions_and_basin_drops_affect_the_status_immediately() {
    let streams = streams(&["a", "b"]);
    let mut pending = PendingStreams::default();
    let c = create(&mut pending, &streams, "c", 1);
    pending.delete(&streams, id_of(&streams, "a"), 2);
    let status = |pending: &PendingStreams, id| pending.view(&streams, id).expect("the stream exists").status();
    assert_eq!(status(&pending, id_of(&streams, "a")), PendingStatus::DeletePending);
    assert_eq!(status(&pending, c), PendingStatus::Creating);
    pending.drop_basin(BasinId(1), 3);
    assert_eq!(status(&pending, id_of(&streams, "b")), PendingStatus::DeletePending);
    assert_eq!(status(&pending, c), PendingStatus::CreateAndDeletePending);
    assert_eq!(pending.view(&streams, c).map(|view| view.last_index()), Some(3));
    pending.on_basin_dropped(BasinId(1), 3);
    assert!(!pending.is_dropping(BasinId(1)));
}

#[test]
fn another_fence_ends_a_lease_and_the_same_one_does_not() {
    let streams = streams(&["a"]);
    let a = id_of(&streams, "a");
    let mut pending = PendingStreams::default();
    let held = crate::stream::lease::LeaseGrant {
        holder: LeaseHolder::try_from("worker").expect("valid"),
        duration: LeaseDuration::try_from(10_000).expect("valid"),
    };
    pending.append(&streams, &batch(a, 0, 1, Some("t")), 1);
    pending.set_lease(&streams, a, Lease::granted(held.clone(), 1), 1);
    let lease = |pending: &PendingStreams| pending.view(&streams, a).and_then(|view| view.lease().cloned());
    pending.append(&streams, &batch(a, 1, 2, Some("t")), 2);
    assert_eq!(lease(&pending), Some(Lease { generation: 1, held: Some(held), has_expired: false }));
    pending.append(&streams, &batch(a, 2, 3, Some("u")), 3);
    assert_eq!(
        lease(&pending),
        Some(Lease { generation: 1, held: None, has_expired: false }),
        "the generation is kept"
    );
}
