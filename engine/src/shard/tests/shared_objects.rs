//! Golden tests of what a shard writes to the buckets: chunks, catalogs, notes, and the checkpoints in a journal.
//!
//! During a rolling upgrade, nodes of version 0.7.0 read what a later version writes. See "Versions" in
//! docs/contributors/formats.md before you change a file in tests/fixtures/0.7.0.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use model::{FeatureLevel, GroupId};
use tiering::Compression;

use super::claim_notes::create_ready_claim;
use super::tier::rig_at;
use crate::event::Now;
use crate::format::catalog;
use crate::format::checkpoint::{
    self, CheckpointEnd, CheckpointHeader, ColdSegments, GroupRow, PieceKind, TieredSegments, next_piece,
};
use crate::format::chunk::{get_chunks, put_chunks};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::frame::FrameKind;
use crate::format::keyed_rows::{get_row_changes, put_row_changes};
use crate::shard::Dispatcher;
use crate::shard::test_harness::target;
use crate::stream::checkpoint_row::{get_row, put_row};
use crate::stream::op::{get_basin, put_basin};
use crate::stream::token_codec::{get_token, put_token};

/// This finds a piece or a field that a later version adds to new data.
#[test]
fn a_shard_writes_the_same_objects_as_version_0_7() {
    let written = write_objects();
    let is_unchanged = |name: &str| fs::read(fixtures("written").join(name)).is_ok_and(|bytes| bytes == written[name]);
    let changed: Vec<_> = written.keys().filter(|name| !is_unchanged(name)).collect();
    if !changed.is_empty() {
        let folder = tempfile::tempdir().unwrap().keep();
        written.iter().for_each(|(name, bytes)| fs::write(folder.join(name), bytes).unwrap());
        panic!("{changed:?} have changed; this version's objects are in {}", folder.display());
    }
}

/// The samples come from the archives in tests/format/0.7.0, so they have far more kinds of row than the first test.
#[test]
fn the_pieces_of_version_0_7_are_encoded_to_the_same_bytes() {
    let mut kinds = BTreeSet::new();
    for entry in fs::read_dir(fixtures("samples")).unwrap() {
        let path = entry.unwrap().path();
        let object = fs::read(&path).unwrap();
        let mut pieces = checkpoint::open(&object).unwrap_or_else(|| Reader::new(catalog::open(&object).unwrap().1));
        while !pieces.is_empty() {
            let (kind, payload) = next_piece(&mut pieces).unwrap();
            assert_eq!(encode_again(kind, payload).unwrap().finish(), payload, "piece {kind} of {}", path.display());
            kinds.insert(kind);
        }
    }
    assert_eq!(kinds, BTreeSet::from([1, 2, 4, 5, 6, 8, 9, 10, 11, 20]));
}

/// A new kind does not compile here. Version 0.7.0 cannot read it, so it must not be written during a rolling upgrade.
const _: fn(PieceKind, FrameKind) = |piece, frame| {
    use FrameKind::{Batch, Control, Entry, HardState, Moved, Relocated, Unknown};
    use PieceKind::{Basins, Cold, End, Group, Header, KeyedRows, Rows, Tiered, TieredSegments, Tokens, Tombstones};
    match piece {
        Header | Group | Rows | Cold | Basins | End | Tokens | Tiered | TieredSegments | KeyedRows | Tombstones => {}
        // Written only after a finalization.
        PieceKind::FeatureLevel | PieceKind::PendingUploads | PieceKind::DeletionTimes => {}
        PieceKind::Delta | PieceKind::ChunkChanges | PieceKind::VacantSlots | PieceKind::IdempotencyKeys => {}
    }
    let (Batch | Control | Entry | HardState | Moved | Relocated | Unknown(_)) = frame;
};

fn fixtures(folder: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/0.7.0").join(folder)
}

fn write_objects() -> BTreeMap<&'static str, Vec<u8>> {
    let mut rig = rig_at(FeatureLevel::BASE);
    // Compression would make the size of the chunk, which the catalog lists, depend on the version of zstd.
    rig.packing.compression = Compression::None;
    rig.append("s", &[b"first", b"second"]);
    create_ready_claim(&mut rig, target("claimed"));
    // Version 0.7.0 closed the segment when its flush was due.
    rig.advance_time(4_999);
    rig.now = Now { mono_us: rig.now.mono_us + 1000, wall_ms: rig.now.wall_ms + 1 };
    let mut effects = rig.with_step(|dispatcher, step| assert!(dispatcher.close_segment(step)));
    rig.execute(&mut effects);
    rig.settle();
    rig.advance_time(25_000);
    rig.settle();
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.advance_time(1000);
    let disk = rig.disk;
    let (_, _, chunk) = disk.tier.objects().next().expect("the records are uploaded");
    BTreeMap::from([
        ("chunk.bin", chunk.to_vec()),
        ("metadata-catalog.bin", disk.catalogs[&GroupId::METADATA].clone()),
        ("data-catalog.bin", disk.catalogs[&target("s").group].clone()),
        ("note.bin", disk.notes[&target("claimed").group][0].to_vec()),
        ("checkpoint.bin", disk.checkpoint.clone().expect("the checkpoint is complete")),
    ])
}

/// Decodes the payload of a piece, and encodes the result.
fn encode_again(kind: u8, payload: &[u8]) -> Result<Writer, Malformed> {
    let r = &mut Reader::new(payload);
    let mut w = Writer::new();
    match kind {
        1 => w = CheckpointHeader::decode(payload)?.encode(),
        2 => w = GroupRow::decode(payload)?.encode(),
        4 => {
            w.u64(r.u64()?).u64(r.u64()?).u32(r.u32()?);
            while !r.is_empty() {
                put_basin(&mut w, &get_basin(r)?);
                w.option_u64(r.option_u64()?);
            }
        }
        5 => w = CheckpointEnd::decode(payload)?.encode(),
        6 => {
            w.u32(r.u32()?);
            while !r.is_empty() {
                put_token(&mut w, &get_token(r)?);
            }
        }
        8 => w = ColdSegments::decode(payload)?.encode(),
        9 => {
            w.u32(r.u32()?).u64(r.u64()?).u32(r.u32()?);
            while !r.is_empty() {
                put_row(&mut w, &get_row(r)?, FeatureLevel::BASE);
            }
        }
        10 => put_chunks(w.u32(r.u32()?).u64(r.u64()?), &get_chunks(r)?),
        11 => w = TieredSegments::decode(payload)?.encode(),
        20 => put_row_changes(w.u32(r.u32()?), &get_row_changes(r)?),
        _ => return Err(Malformed),
    }
    Ok(w)
}
