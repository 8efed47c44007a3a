//! Tests of keyed rows and their overlay, against a plain ordered map.

use std::collections::VecDeque;

use proptest::prelude::*;
use registry::store::{RowStore, WRITE_BYTES_MAX, WRITE_ROWS_MAX};

use super::pending::{PendingRows, RowWriter};
use super::*;

fn key(basin: u64, number: usize) -> Bytes {
    let kind = [RowKind::ConsumerGroup, RowKind::CommittedOffset][number % 2];
    [kind.prefix(BasinId(basin)), number.to_be_bytes().to_vec()].concat().into()
}

fn puts(numbers: impl Iterator<Item = usize>, value: &'static str) -> Vec<RowChange> {
    let sorted: BTreeMap<_, _> = numbers.map(|number| (key(1, number), Some(Bytes::from(value)))).collect();
    sorted.into_iter().collect()
}

#[derive(Debug, Clone)]
enum Action {
    /// One call, which puts or removes rows given by basin and number.
    Call(Vec<(u64, usize, Option<u8>)>),
    Stage,
    Apply,
}

fn action() -> impl Strategy<Value = Action> {
    let call = prop::collection::vec((1..3u64, 0..6usize, prop::option::of(0..3u8)), 0..5).prop_map(Action::Call);
    prop_oneof![call, Just(Action::Stage), Just(Action::Apply)]
}

fn assert_same_rows(actual: &dyn RowStore, expected: &dyn RowStore) {
    let probe = key(1, 3);
    assert_eq!(actual.get(&probe), expected.get(&probe));
    for prefix in [&probe[..0], &probe[..1], &probe[..9]] {
        for (after, limit) in [(None, usize::MAX), (None, 2), (Some(&probe[..]), 3), (Some(&[0][..]), 9)] {
            assert_eq!(actual.scan(prefix, after, limit), expected.scan(prefix, after, limit));
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn a_call_sees_all_earlier_writes_whether_or_not_they_are_applied(actions in prop::collection::vec(action(), 0..40)) {
        let mut applied = KeyedRows::default();
        let mut pending = PendingRows::default();
        let mut staged = VecDeque::new();
        let mut expected = BTreeMap::<Bytes, Bytes>::new();
        for action in actions {
            match action {
                Action::Call(writes) => {
                    let mut rows = pending.begin(&applied, RowWriter::UNLIMITED);
                    for (basin, number, value) in writes {
                        for store in [&mut rows as &mut dyn RowStore, &mut expected] {
                            match value {
                                Some(value) => store.put(key(basin, number), vec![value].into()),
                                None => store.remove(key(basin, number)),
                            }
                        }
                        assert_same_rows(&rows, &expected);
                    }
                    let changes = rows.finish();
                    pending.push(changes);
                }
                Action::Stage => staged.extend(pending.pop_queued()),
                Action::Apply => if let Some(write) = staged.pop_front() {
                    applied.apply(&write);
                    pending.on_applied(&write);
                },
            }
            assert_same_rows(&pending.begin(&applied, RowWriter::UNLIMITED), &expected);
            applied.check();
            pending.check();
        }
    }
}

#[test]
fn a_dropped_basin_is_hidden_at_once_and_freed_in_slices() {
    let mut applied = KeyedRows::default();
    let mut pending = PendingRows::default();
    applied.apply(&puts(0..5, "v"));
    applied.apply(&[(key(2, 0), Some(Bytes::new()))]);
    pending.push(puts(5..6, "v"));
    let staged = pending.pop_queued().unwrap();
    assert!(pending.drop_basin(&applied, BasinId(1)) && !pending.drop_basin(&applied, BasinId(3)));
    assert_eq!(pending.begin(&applied, RowWriter::UNLIMITED).scan(&[], None, 9), [(key(2, 0), Bytes::new())]);
    assert_eq!(pending.begin(&applied, RowWriter::UNLIMITED).get(&key(1, 5)), None);

    applied.apply(&staged);
    applied.drop_basin(BasinId(1));
    applied.check();
    assert_eq!(applied.after(None).count(), 1);
    assert_eq!([4, 4].map(|rows_max| applied.free_garbage(rows_max).len()), [4, 2]);
    assert!(!applied.has_garbage());
}

#[test]
fn changes_beyond_the_limits_of_a_write_are_split() {
    let mut pending = PendingRows::default();
    pending.push(puts(0..WRITE_ROWS_MAX + 1, "v"));
    let large = Bytes::from(vec![0; WRITE_BYTES_MAX / 2]);
    pending.push(vec![(key(1, 0), Some(large.clone())), (key(1, 1), Some(large))]);
    let sizes: Vec<_> = std::iter::from_fn(|| pending.pop_queued()).map(|write| write.len()).collect();
    assert_eq!(sizes, [WRITE_ROWS_MAX, 1, 1, 1]);
}

#[test]
fn a_page_replaces_many_local_rows_in_several_steps() {
    let mut local = KeyedRows::default();
    let source = puts((0..20_000).step_by(1001), "new");
    local.apply(&puts(0..10_000, "old"));
    let mut after = None::<Bytes>;
    let mut steps_count = 0;
    while steps_count == 0 || after.is_some() {
        let page = source.iter().filter(|(key, _)| Some(key) > after.as_ref()).cloned().collect();
        let (changes, cut) = local.changes_to_match(after.as_deref(), None, page);
        local.apply(&changes);
        after = cut;
        steps_count += 1;
    }
    assert_eq!(steps_count, 3);
    assert!(local.after(None).map(|(key, value)| (key.clone(), Some(value.clone()))).eq(source));
}

#[test]
fn pending_writes_count_only_for_their_own_basin() {
    let mut pending = PendingRows::default();
    pending.push(puts(0..3, "value"));
    let held_bytes = |pending: &PendingRows, basin| pending.memory().held(Holder::ANONYMOUS.or_basin(BasinId(basin)));
    assert_eq!([1, 2].map(|basin| held_bytes(&pending, basin)), [pending.memory_bytes(), 0]);
    let write = pending.pop_queued().expect("one write is queued");
    pending.on_applied(&write);
    assert_eq!(held_bytes(&pending, 1), 0);
}

#[test]
fn a_row_counts_for_the_last_principal_that_wrote_it() {
    let mut applied = KeyedRows::default();
    let pending = PendingRows::default();
    let key = Bytes::from(RowKind::TransactionalId.prefix(BasinId(1)));
    for (number, (writer, expected)) in (0..).zip([(1, 1), (5, 5), (0, 5), (1, 5), (6, 6)]) {
        let mut rows = pending.begin(&applied, RowWriter { holder: Holder(writer), room_bytes: 1 });
        rows.put(key.clone(), Bytes::from(vec![number]));
        assert_eq!(rows.is_full(), number == 0, "only growth takes room");
        let changes = rows.finish();
        applied.apply(&changes);
        assert_eq!(applied.memory().held(Holder(expected)), applied.memory_bytes());
        assert_eq!(applied.ids_memory(), applied.memory());
    }
    applied.drop_basin(BasinId(1));
    assert_eq!([applied.memory(), applied.ids_memory()], [&Usage::new(); 2]);
}
