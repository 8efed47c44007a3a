//! Fuzzes the index table readers with footers, blocks, manifests and corrupted tables.
//!
//! A fuzzer cannot guess checksums, so the target computes them.

use std::collections::BTreeMap;

use model::{GroupId, StreamId};
use table::{BLOCK_BYTES, Block, FileId, FileOffset, Key, Manifest, Row, Table, TableBuilder, TableId};

use crate::input::FuzzInput;

/// Runs the target. The first byte selects the parser, and the rest is its input.
pub fn tables(input: &[u8]) {
    let mut input = FuzzInput::new(input);
    match input.u8() % 4 {
        0 => check_footer(&mut input),
        1 => block(&mut input),
        2 => manifest(&mut input),
        _ => check_built_table(&mut input),
    }
}

const FOOTER_BYTES: usize = 128;
const ID: TableId = TableId(5);

/// Opens a table with an arbitrary footer, fences and tallies.
fn check_footer(input: &mut FuzzInput<'_>) {
    let mut footer = [0; FOOTER_BYTES];
    let given = input.take(FOOTER_BYTES);
    footer[..given.len()].copy_from_slice(given);
    let mut tail = input.rest().to_vec();
    tail.resize((tail.len() + FOOTER_BYTES).next_multiple_of(BLOCK_BYTES) - FOOTER_BYTES, 0);
    // Use a valid magic and version, so that parsing gets past them. The fuzzer decides if the checksum of the tail is
    // valid.
    footer[..8].copy_from_slice(b"MRTABLE1");
    footer[12..16].copy_from_slice(&1u32.to_le_bytes());
    if footer[8] & 1 == 0 {
        footer[52..56].copy_from_slice(&crc32c::crc32c(&tail).to_le_bytes());
    }
    let crc = crc32c::crc32c(&footer[12..]);
    footer[8..12].copy_from_slice(&crc.to_le_bytes());
    tail.extend_from_slice(&footer);
    let Ok(table) = Table::open(&tail) else { return };
    let info = *table.info();
    assert_eq!(info.image_bytes() - info.tail_offset(), tail.len() as u64);
    assert!(info.first_key <= info.last_key && !table.files().is_empty());
    for key in [Key::MIN, info.first_key, info.last_key] {
        let block = table.search(&key);
        assert!(table.offset(block) < info.tail_offset());
        assert!(table.block(block, &tail[..BLOCK_BYTES]).is_err(), "a table's tail is not a valid block");
    }
}

/// Parses a block with arbitrary rows, which may or may not match its fence key.
fn block(input: &mut FuzzInput<'_>) {
    let (mut image, _) = build(&BTreeMap::from([(row(input).key, Row { key: Key::MIN, ..row(input) })]));
    let table = Table::open(&image).expect("just built");
    let bytes = input.rest();
    let len = bytes.len().min(BLOCK_BYTES - 4);
    image[4..4 + len].copy_from_slice(&bytes[..len]);
    write_checksum(&mut image[..BLOCK_BYTES], 0);
    if let Ok(block) = table.block(0, &image[..BLOCK_BYTES]) {
        check(&block);
    }
}

/// Checks that a decoded manifest encodes to the same bytes.
fn manifest(input: &mut FuzzInput<'_>) {
    let mut bytes = b"MRTABS01\0\0\0\0\x01\0\0\0".to_vec();
    bytes.extend_from_slice(input.rest());
    let crc = crc32c::crc32c(&bytes[12..]);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    if let Ok(manifest) = Manifest::decode(&bytes) {
        assert_eq!(manifest.encode(), bytes);
        let _ = manifest.next_merge(|_| false);
        assert_eq!(manifest.obsolete_tables(|_| false).count(), manifest.tables().len());
    }
}

/// Builds the table that the input describes and checks that it reads back. After a byte is changed, reading must fail.
fn check_built_table(input: &mut FuzzInput<'_>) {
    let change_at = input.u32() as usize;
    let bits = input.u8();
    let mut rows = BTreeMap::new();
    while !input.is_empty() {
        let row = row(input);
        rows.insert(row.key, row);
    }
    if rows.is_empty() {
        return;
    }
    let (mut image, blocks_count) = build(&rows);
    let read = read(&image, blocks_count).expect("intact");
    assert!(read.iter().flat_map(Block::rows).eq(rows.values().copied()), "an intact table reads back");
    read.iter().for_each(check);
    if bits != 0 {
        let at = change_at % image.len();
        image[at] ^= bits;
        assert!(self::read(&image, blocks_count).is_none(), "a corrupt table is rejected");
    }
}

fn build(rows: &BTreeMap<Key, Row>) -> (Vec<u8>, u32) {
    let mut builder = TableBuilder::new(ID, 0);
    rows.values().for_each(|row| builder.push(row).expect("the rows are sorted and valid"));
    let built = builder.finish().expect("there are rows");
    (built.bytes, built.info.blocks_count)
}

fn read(image: &[u8], blocks_count: u32) -> Option<Vec<Block>> {
    let table = Table::open(image).ok()?;
    let block = |(number, bytes)| table.block(number, bytes).ok();
    (0..blocks_count).zip(image.chunks(BLOCK_BYTES)).map(block).collect()
}

/// Checks the invariants of a block.
fn check(block: &Block) {
    let rows: Vec<_> = block.rows().collect();
    assert_eq!(rows.len(), block.rows_count());
    assert!(rows.is_sorted_by(|a, b| a.key < b.key));
    for row in &rows {
        assert_eq!(row.check(), Ok(()));
        assert_eq!(block.rows_from(&row.key).next(), Some(*row));
    }
}

fn write_checksum(block: &mut [u8], number: u32) {
    let place = crc32c::crc32c_append(crc32c::crc32c(&ID.0.to_le_bytes()), &number.to_le_bytes());
    let crc = crc32c::crc32c_append(place, &block[4..]);
    block[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Generates a valid row. The bits of `shape` select large or small values, so that both occur often.
fn row(input: &mut FuzzInput<'_>) -> Row {
    let shape = input.u8();
    let number = |input: &mut FuzzInput<'_>, is_large: bool| if is_large { input.u64() } else { input.u8().into() };
    let records_count = u32::from(input.u16());
    let missing = if shape & 1 == 0 { 0 } else { u64::from(input.u16()) };
    let numbers = (u64::from(records_count) + missing).max(1);
    let first_seq_num = number(input, shape & 2 != 0).min(u64::MAX - numbers);
    let one = number(input, shape & 4 != 0);
    let other = number(input, shape & 8 != 0);
    let span_bytes = if shape & 16 == 0 { u32::from(input.u16()) + 1 } else { input.u32().max(1) };
    let offset = number(input, shape & 32 != 0).min(u64::MAX - u64::from(span_bytes));
    Row {
        key: Key {
            group: GroupId(u32::from(input.u8() & 1)),
            stream: StreamId(number(input, shape & 64 != 0)),
            first_seq_num,
        },
        end_seq_num: first_seq_num + numbers,
        first_timestamp: one.min(other),
        last_timestamp: one.max(other),
        location: FileOffset { file: FileId(number(input, shape & 128 != 0)), offset },
        span_bytes,
        frames_bytes: u32::from(input.u8()).min(span_bytes - 1) + 1,
        frames_count: u32::from(input.u8()) + 1,
        records_count,
        metered_bytes: input.u32(),
        arrived_s: input.u32(),
    }
}
