//! Golden files of format version 1. A failure here means that the format has changed (docs/contributors/formats.md).

mod common;

use common::{Disk, image, quiet_row};
use model::{GroupId, StreamId};
use table::{FileId, FileOffset, Key, Manifest, ManifestEdit, Row, TableId};

const TABLE: &[u8] = include_bytes!("fixtures/table-1.bin");
const MANIFEST: &[u8] = include_bytes!("fixtures/tables-1.bin");

/// Returns the rows of a busy stream with gaps, and enough quiet streams to reach a second restart point.
fn rows() -> Vec<Row> {
    let busy = |window: u64| Row {
        key: Key { group: GroupId(1), stream: StreamId(7 << 32 | 2), first_seq_num: 500 * window },
        end_seq_num: 500 * window + 400 + 50 * (window % 3),
        first_timestamp: 1_767_225_600_000 + 3000 * window,
        last_timestamp: 1_767_225_600_000 + 3000 * window + 2950,
        location: FileOffset { file: FileId(3 + window / 6), offset: 4160 + 262_144 * window },
        span_bytes: 260_000,
        frames_bytes: 130_000 + 10 * u32::try_from(window).expect("few"),
        frames_count: 40,
        records_count: 400,
        metered_bytes: 120_000,
        arrived_s: 1_767_225_603,
    };
    let other_group = Row { key: Key { group: GroupId(2), ..quiet_row(1, 9, 3).key }, ..quiet_row(1, 9, 3) };
    (0..10).map(busy).chain((8..40).map(|index| quiet_row(index << 32 | index, 0, 4))).chain([other_group]).collect()
}

fn manifest() -> Manifest {
    let table =
        |id, level, file| image(TableId(id), level, &[quiet_row(id, 3, file), quiet_row(id + 1, 4, file + 1)]).0;
    let add = vec![table(12, 2, 100), table(13, 0, 104)];
    Manifest::default().with_edit(&ManifestEdit { add, remove: vec![] }).expect("the tables share no files")
}

#[test]
fn version_1_table_matches_the_golden_file() {
    let mut disk = Disk::default();
    let (info, image) = image(TableId(11), 1, &rows());
    assert!(image == TABLE, "the bytes of a table have changed");
    let table = disk.store(info, TABLE.to_vec());
    assert_eq!(disk.rows([table]), rows());
}

#[test]
fn version_1_manifest_matches_the_golden_file() {
    assert!(manifest().encode() == MANIFEST, "the bytes of a manifest have changed");
    assert_eq!(Manifest::decode(MANIFEST), Ok(manifest()));
}
