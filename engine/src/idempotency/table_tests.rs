//! Tests of the table of idempotency keys: its memory, its index, and its fuzzy copies.

use model::{Holder, IdempotencyKey, KeyedBatch, Position, StreamId};
use proptest::prelude::*;

use super::*;
use crate::format::codec::Reader;
use crate::idempotency::KEY_BYTES;
use crate::idempotency::stored_key::numbered_key;

fn add(table: &mut KeyTable, numbers: Range<u64>) {
    numbers.for_each(|number| table.apply(&KeyOp::Add(numbered_key(number)), None));
}

fn expiry(expired_below: u64) -> KeyOp {
    KeyOp::Tick(Tick { expired_below, ages: KeyAges::default() })
}

fn has(table: &KeyTable, number: u64) -> bool {
    table.get(numbered_key(number).hash()) == Some(numbered_key(number))
}

#[test]
fn a_key_takes_at_most_80_bytes_even_if_every_node_of_the_index_is_nearly_empty() {
    const KEYS_COUNT: usize = 20_000;
    let mut table = KeyTable::default();
    add(&mut table, 0..KEYS_COUNT as u64);
    // An allocator rounds a size up by at most a quarter, or else to 16 bytes.
    let allocated = |bytes: usize| bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16));
    let blocks_bytes: usize = table.blocks.iter().map(|it| allocated(it.capacity() * size_of::<StoredKey>())).sum();
    let queue_bytes = blocks_bytes + table.blocks.capacity() * size_of::<Vec<StoredKey>>();
    // A node of the standard B-tree has 12 bytes of its own, and 5 to 11 entries. An inner one also has 12 pointers.
    let leaf_bytes = 12 + 11 * size_of::<IndexEntry>();
    let nodes_count = table.index.len().div_ceil(5);
    let inner_count = nodes_count.div_ceil(6);
    let index_bytes = (nodes_count - inner_count) * allocated(leaf_bytes) + inner_count * allocated(leaf_bytes + 96);
    assert_eq!(size_of::<StoredKey>(), 50);
    assert!(queue_bytes + index_bytes <= KEY_BYTES * KEYS_COUNT, "{queue_bytes} and {index_bytes} bytes");
}

#[test]
fn expired_keys_are_gone_at_once_and_are_freed_in_slices() {
    let mut table = KeyTable { first_slot: u32::MAX - 200, ..KeyTable::default() };
    add(&mut table, 0..1000);
    table.apply(&expiry(700), None);
    assert!((0..1000).all(|number| has(&table, number) == (number >= 700)));
    assert_eq!([(); 3].map(|()| table.free_stale(400)), [400, 300, 0]);
    assert!((0..1000).all(|number| has(&table, number) == (number >= 700)));
    table.apply(&expiry(1000), None);
    table.free_stale(usize::MAX);
    assert_eq!((table.blocks.capacity(), table.usage().total()), (0, 0));
}

#[test]
fn the_hash_of_a_key_in_a_stream_is_the_same_in_every_version() {
    let key = IdempotencyKey(0xff_u128.to_le_bytes());
    assert_eq!(KeyHash::new(StreamId(2), key), KeyHash(0x3c6e_f372_fe94_f82b_e739_80c0_b9db_9095));
}

#[test]
fn keys_with_the_same_prefix_are_distinct() {
    let key = |byte| {
        let mut key = IdempotencyKey([0; 16]);
        key.0[0] = byte;
        let positions = Position::ZERO..Position { seq_num: byte.into(), timestamp: 0 };
        StoredKey::new(StreamId(1), KeyedBatch { key, fingerprint: 0 }, positions, Holder::ROOT)
    };
    let mut table = KeyTable::default();
    [1, 2].into_iter().for_each(|byte| table.apply(&KeyOp::Add(key(byte)), None));
    assert_eq!([1, 2, 3].map(|byte| table.get(key(byte).hash())), [Some(key(1)), Some(key(2)), None]);
}

#[test]
fn a_copy_gives_no_age_to_keys_that_it_does_not_have_yet() {
    let mut source = KeyTable::default();
    add(&mut source, 0..10);
    source.apply(&KeyOp::Tick(source.next_tick(0, 0, 1)), Some(0));
    let mut copy = KeyTable::default();
    copy.install(source.page(GroupId(1), 0..4).expect("the source has these keys"));
    add(&mut copy, 100..110);
    assert_eq!(copy.next_tick(0, u64::MAX, 1).expired_below, 4);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_fuzzy_copy_converges_when_the_later_operations_are_replayed(
        first_count in 0..3000_u64,
        steps in prop::collection::vec((0..200_u64, 0..2000_u64), 3),
    ) {
        let mut source = KeyTable::default();
        add(&mut source, 0..first_count);
        let mut copy = KeyTable::default();
        add(&mut copy, 9000..9300);
        copy.restart_at(0);
        let mut wanted = source.numbers();
        let mut log = Vec::new();
        for (added_count, expired_count) in steps {
            let Range { start, end } = source.numbers();
            let added = (end..end + added_count).map(|number| KeyOp::Add(numbered_key(number)));
            for op in added.chain([expiry(end.min(start + expired_count))]) {
                source.apply(&op, None);
                log.push(op);
            }
            let bytes = source.page(GroupId(1), wanted.clone()).expect("the source is ahead").encode().finish();
            let page = KeyPage::decode(&mut Reader::new(&bytes)).expect("it was just encoded");
            wanted.start = page.end();
            copy.install(page);
        }
        log.iter().for_each(|op| copy.apply(op, None));
        copy.check();
        prop_assert_eq!(copy.numbers(), source.numbers());
        prop_assert!(copy.iter().eq(source.iter()));
        prop_assert!((0..9300).all(|number| has(&copy, number) == source.numbers().contains(&number)));
    }
}
