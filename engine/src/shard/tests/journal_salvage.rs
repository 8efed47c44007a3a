//! Tests of a rebuild from a log that lacks an extent, with nothing in the tier.

use tiering::MemoryChunkStore;

use super::{appended, tier};
use crate::event::Op;
use crate::format::extent::ExtentHeader;
use crate::log::BLOCK_BYTES;
use crate::log::chunk_check::check_chunk;
use crate::shard::test_harness::{MemoryDisk, Rig, target};
use crate::shard::{Skip, TieredGroup, find_journal_holes, restore, salvage_journal};

/// Returns the names of `N` streams in one group.
fn names<const N: usize>() -> [String; N] {
    let mut names = (0..).map(|number| format!("s{number}")).filter(|name| target(name).group == target("s0").group);
    std::array::from_fn(|_| names.next().unwrap())
}

/// Returns the segment with `body`, and the offset of that body.
fn locate<'a>(disk: &'a mut MemoryDisk, body: &[u8]) -> (&'a mut [u8], usize) {
    let find = |bytes: &'a mut Vec<u8>| {
        let at = bytes.windows(body.len()).position(|window| window == body)?;
        Some((&mut bytes[..], at))
    };
    disk.segments.values_mut().find_map(find).unwrap()
}

#[test]
fn only_the_records_of_a_missing_extent_and_of_a_corrupt_frame_are_lost() {
    let [trimmed, holed, flipped, deleted, late] = &names();
    let mut rig = Rig::recover_with(tier::tiered(), MemoryDisk::default()).unwrap().0;
    rig.is_tier_down = true;
    for name in [trimmed, holed, flipped, deleted] {
        appended(rig.append(name, &[b"first"]));
    }
    super::backup::trim(&mut rig, trimmed, 1);
    appended(rig.append(holed, &[b"in a missing commit"]));
    for name in [trimmed, holed, late] {
        appended(rig.append(name, &[b"later"]));
    }
    rig.request(Op::DeleteStream { target: target(deleted) });
    appended(rig.append(flipped, &[b"with a bad bit"]));

    let mut disk = rig.disk;
    let (segment, at) = locate(&mut disk, b"in a missing commit");
    let extent = &mut segment[at - at % BLOCK_BYTES..][..BLOCK_BYTES];
    assert!(ExtentHeader::decode(extent).is_some());
    extent.fill(0);
    let (segment, at) = locate(&mut disk, b"with a bad bit");
    segment[at] ^= 1;

    let id = target(holed).group;
    let mut group = TieredGroup {
        id,
        catalog: None,
        catalog_age: None,
        notes: Vec::new(),
        earlier_notes: Vec::new(),
        chunks: Vec::new(),
        missing: Vec::new(),
        corrupt: vec!["a commit".to_owned()],
        term_max: 0,
        batch_heads: Vec::new(),
    };
    let salvaged = salvage_journal(&tier::tiered(), &disk, &mut group).unwrap();
    assert_eq!(salvaged.corrupt, [(flipped.clone(), 1..2)]);
    let mut store = MemoryChunkStore::default();
    salvaged.chunks.into_iter().for_each(|(chunk, object)| store.put(id, chunk.id, object));
    group.chunks = store.load_chunks(id).unwrap();
    let records_count: u32 = group.chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.records_count).sum();
    assert_eq!(records_count, 6, "neither the trimmed record nor that of the deleted stream is uploaded");
    let holes = find_journal_holes(&group).unwrap();
    assert_eq!(holes.ranges, [(holed.clone(), 1..2)]);
    let (chunk, object) = holes.chunk.unwrap();
    let omitted = check_chunk(id, &chunk, object.into()).unwrap();
    assert!(matches!(&omitted[..], [(_, seq_nums)] if *seq_nums == (1..2)), "a verification finds the hole");
    let (_, streams) = restore(&tier::tiered(), vec![group], &[], Skip::NONE).unwrap();
    let outcome = |name: &String| streams.iter().find(|it| it.name == *name).map(|it| (it.tail.seq_num, it.lost));
    assert_eq!([trimmed, holed, flipped, late].map(outcome), [(3, 0), (3, 1), (1, 0), (1, 0)].map(Some));
}
