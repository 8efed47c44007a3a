//! Corruption detection: every bit flip, every truncation and every misplaced block is rejected.

mod common;

use common::{Disk, image, quiet_row, rows};
use proptest::prelude::*;
use table::{Block, Manifest, ManifestEdit, Row, Table, TableDecodeError, TableId};

/// Opens a table and verifies all of its blocks.
fn read(image: &[u8], blocks_count: u32) -> Result<Vec<Block>, TableDecodeError> {
    let table = Table::open(image)?;
    let block = |number: u32| {
        let start = number as usize * table::BLOCK_BYTES;
        table.block(number, image.get(start..start + table::BLOCK_BYTES).unwrap_or_default())
    };
    (0..blocks_count).map(block).collect()
}

fn some_rows() -> Vec<Row> {
    (0..700)
        .map(|stream| Row { metered_bytes: 7 * stream, ..quiet_row(u64::from(stream / 3), stream.into(), 1) })
        .collect()
}

#[test]
#[ignore = "slow"]
fn every_bit_flip_is_detected() {
    let (info, image) = image(TableId(5), 0, &some_rows());
    assert!(info.blocks_count >= 2);
    read(&image, info.blocks_count).expect("intact");
    for at in 0..image.len() {
        for bit in 0..8 {
            let mut corrupted = image.clone();
            corrupted[at] ^= 1 << bit;
            assert!(read(&corrupted, info.blocks_count).is_err(), "byte {at}, bit {bit}");
        }
    }
}

#[test]
fn every_truncation_is_detected() {
    let (info, image) = image(TableId(5), 0, &some_rows());
    for len in 0..image.len() {
        assert!(read(&image[..len], info.blocks_count).is_err(), "the first {len} bytes");
    }
    let tail = usize::try_from(info.tail_offset()).unwrap();
    for start in tail + 1..image.len() {
        assert!(Table::open(&image[start..]).is_err(), "the bytes from {start} on");
    }
}

#[test]
fn misplaced_block_is_rejected() {
    let (_, image_5) = image(TableId(5), 0, &some_rows());
    let (_, image_6) = image(TableId(6), 0, &some_rows());
    let table = common::open(&image_5);
    let block = |image: &[u8], number: usize| image[number * 4096..][..4096].to_vec();
    assert!(table.block(0, &block(&image_5, 0)).is_ok());
    assert!(table.block(0, &block(&image_5, 1)).is_err());
    assert!(table.block(1, &block(&image_5, 0)).is_err());
    assert!(table.block(0, &block(&image_6, 0)).is_err());
    assert!(table.block(99, &block(&image_5, 0)).is_err());
}

/// Opens a table after changing one footer byte and recomputing the footer's checksum.
fn open_with(at: usize, byte: u8) -> Result<Table, TableDecodeError> {
    let (_, mut image) = image(TableId(5), 0, &some_rows());
    let footer = image.len() - 128;
    image[footer + at] = byte;
    let crc = crc32c::crc32c(&image[footer + 12..]);
    image[footer + 8..footer + 12].copy_from_slice(&crc.to_le_bytes());
    Table::open(&image)
}

#[test]
fn inconsistent_footer_is_rejected() {
    assert!(open_with(24, 0).is_ok(), "unchanged");
    for (at, byte, case) in [
        (28, 77, "more blocks"),
        (28, 1, "fewer"),
        (32, 77, "other rows"),
        (41, 77, "other bytes"),
        (48, 0, "no file"),
        (48, 2, "more files"),
        (60, 77, "another first key"),
        (80, 0, "a last key before the last block"),
    ] {
        assert!(open_with(at, byte).is_err(), "{case}");
    }
}

#[test]
fn newer_version_is_reported_as_unsupported() {
    assert_eq!(open_with(12, 2), Err(TableDecodeError::UnsupportedVersion(2)));
    assert_eq!(
        TableDecodeError::UnsupportedVersion(2).to_string(),
        "table format version 2 is not supported: this build reads version 1; upgrade Millrace"
    );
}

#[test]
fn every_bit_flip_and_truncation_of_a_manifest_is_detected() {
    let mut disk = Disk::default();
    let infos: Vec<_> = (1..5).map(|id| *disk.write(TableId(id), 0, &[quiet_row(1, id, id)]).info()).collect();
    let manifest = Manifest::default().with_edit(&ManifestEdit { add: infos, remove: vec![] }).unwrap();
    let bytes = manifest.encode();
    assert_eq!(Manifest::decode(&bytes), Ok(manifest));
    for at in 0..bytes.len() {
        assert!(Manifest::decode(&bytes[..at]).is_err());
        for bit in 0..8 {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1 << bit;
            assert!(Manifest::decode(&corrupted).is_err(), "byte {at}, bit {bit}");
        }
    }
    assert!(Manifest::decode(&[&bytes[..], &[0]].concat()).is_err());
}

proptest! {
    /// The checksum is recomputed so that the test reaches row validation.
    #[test]
    fn mutated_rows_are_rejected_or_decoded_without_a_panic(
        rows in rows(100),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let (_, mut image) = image(TableId(5), 0, rows.values());
        let table = common::open(&image);
        for (at, byte) in changes {
            image[4 + at.index(4092)] = byte;
        }
        let seed = crc32c::crc32c_append(crc32c::crc32c(&5u64.to_le_bytes()), &0u32.to_le_bytes());
        let crc = crc32c::crc32c_append(seed, &image[4..4096]);
        image[..4].copy_from_slice(&crc.to_le_bytes());
        if let Ok(block) = table.block(0, &image[..4096]) {
            let read: Vec<_> = block.rows().collect();
            prop_assert_eq!(read.len(), block.rows_count());
            prop_assert!(read.is_sorted_by(|a, b| a.key < b.key) && read.iter().all(|row| row.check().is_ok()));
            for row in &read {
                prop_assert_eq!(block.rows_from(&row.key).next(), Some(*row));
            }
        }
    }

    #[test]
    fn garbage_is_rejected(bytes in prop::collection::vec(any::<u8>(), 0..5000)) {
        prop_assert!(Table::open(&bytes).is_err());
        prop_assert!(Manifest::decode(&bytes).is_err());
    }
}
