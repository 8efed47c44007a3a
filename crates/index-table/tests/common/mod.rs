//! Test helpers: an in-memory disk for tables, and row generators.
#![allow(dead_code, reason = "each test binary uses a subset of the helpers")]

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{GroupId, StreamId};
use proptest::prelude::*;
use table::{
    Block, BlockId, CursorStep, FileId, FileOffset, Key, MergingCursor, Row, Table, TableBuilder, TableId, TableInfo,
};

/// An unlimited row budget.
pub(crate) const UNLIMITED: u32 = u32::MAX;

/// Open tables with their encoded bytes.
#[derive(Debug, Default)]
pub(crate) struct Disk(pub(crate) BTreeMap<TableId, (Arc<Table>, Vec<u8>)>);

impl Disk {
    /// Builds a table from sorted rows and stores it.
    pub(crate) fn write<'a>(&mut self, id: TableId, level: u32, rows: impl IntoIterator<Item = &'a Row>) -> Arc<Table> {
        let (info, image) = image(id, level, rows);
        self.store(info, image)
    }

    pub(crate) fn store(&mut self, info: TableInfo, image: Vec<u8>) -> Arc<Table> {
        let table = Arc::new(open(&image));
        assert_eq!(*table.info(), info);
        assert_eq!(info.image_bytes(), image.len() as u64);
        self.0.insert(info.id, (table.clone(), image));
        table
    }

    /// Fetches and verifies a block.
    pub(crate) fn block(&self, at: BlockId) -> Block {
        let (table, image) = &self.0[&at.table];
        let offset = usize::try_from(table.offset(at.block)).expect("the offset fits in usize");
        table.block(at.block, &image[offset..offset + table::BLOCK_BYTES]).expect("intact")
    }

    /// Returns the merged rows of `tables`.
    pub(crate) fn rows(&self, tables: impl IntoIterator<Item = Arc<Table>>) -> Vec<Row> {
        let mut union = MergingCursor::new(tables);
        let next = || match union.step(|at| Some(self.block(at)), |_| true, &mut UNLIMITED.clone()) {
            CursorStep::Found(row) => Some(row),
            CursorStep::Done => None,
            step @ (CursorStep::NeedBlock(_) | CursorStep::Paused) => panic!("all blocks are available: {step:?}"),
        };
        std::iter::from_fn(next).collect()
    }
}

pub(crate) fn image<'a>(id: TableId, level: u32, rows: impl IntoIterator<Item = &'a Row>) -> (TableInfo, Vec<u8>) {
    let mut builder = TableBuilder::new(id, level);
    let mut image = Vec::new();
    for row in rows {
        builder.push(row).expect("rows are sorted and valid");
        image.extend(builder.take());
    }
    let built = builder.finish().expect("a table has a row");
    image.extend(built.bytes);
    (built.info, image)
}

pub(crate) fn open(image: &[u8]) -> Table {
    Table::open(image).expect("intact")
}

/// Returns a row of a quiet stream: one record in one frame.
pub(crate) fn quiet_row(stream: u64, seq_num: u64, file: u64) -> Row {
    Row {
        key: Key { group: GroupId(1), stream: StreamId(stream), first_seq_num: seq_num },
        end_seq_num: seq_num + 1,
        first_timestamp: 1_700_000_000_000 + seq_num * 1000,
        last_timestamp: 1_700_000_000_000 + seq_num * 1000,
        location: FileOffset { file: FileId(file), offset: 4160 + stream * 180 },
        span_bytes: 180,
        frames_bytes: 180,
        frames_count: 1,
        records_count: 1,
        metered_bytes: 108,
        arrived_s: 1_700_000_000 + u32::try_from(seq_num).expect("the sequence number is small"),
    }
}

/// Generates mostly small values, which collide often, and some extreme values.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0u64..6, 2 => 0u64..100_000, 1 => any::<u64>(), 1 => (u64::MAX - 3)..=u64::MAX]
}

fn small(max: u32) -> impl Strategy<Value = u32> {
    prop_oneof![4 => 1u32..=3.min(max), 2 => 1u32..=max.min(300_000), 1 => 1..=max]
}

/// Generates an arbitrary valid row.
pub(crate) fn row() -> impl Strategy<Value = Row> {
    let key = (prop_oneof![3 => 0u32..3, 1 => any::<u32>()], number(), number());
    let records = (small(u32::MAX), prop_oneof![3 => Just(0), 1 => number()]);
    let timestamps = (number(), number());
    let place = (number(), number(), small(u32::MAX), any::<u32>());
    let counts = (small(u32::MAX), any::<u32>(), any::<u32>());
    (key, records, timestamps, place, counts).prop_map(|(key, records, timestamps, place, counts)| {
        let mut first = key.2;
        let numbers = u64::from(records.0).saturating_add(records.1);
        first = first.min(u64::MAX - numbers);
        let span_bytes = place.2;
        Row {
            key: Key { group: GroupId(key.0), stream: StreamId(key.1), first_seq_num: first },
            end_seq_num: first + numbers,
            first_timestamp: timestamps.0.min(timestamps.1),
            last_timestamp: timestamps.0.max(timestamps.1),
            location: FileOffset { file: FileId(place.0), offset: place.1.min(u64::MAX - u64::from(span_bytes)) },
            span_bytes,
            frames_bytes: if place.3.is_multiple_of(2) { span_bytes } else { place.3 % span_bytes + 1 },
            frames_count: counts.0,
            records_count: if counts.1.is_multiple_of(5) { 0 } else { records.0 },
            metered_bytes: counts.1,
            arrived_s: counts.2,
        }
    })
}

/// Generates rows with unique keys.
pub(crate) fn rows(count_max: usize) -> impl Strategy<Value = BTreeMap<Key, Row>> {
    prop::collection::vec(row(), 1..count_max).prop_map(|rows| rows.into_iter().map(|row| (row.key, row)).collect())
}
