//! Tests that a shard keeps its data, and continues, when a fact that makes a deletion safe does not hold.

use model::GroupId;
use model::lineage::RESTORE_TERM_STEP;
use tiering::{ChunkId, Compression};

use super::lineage::{old_copy, start};
use super::tier::{rig, tiered};
use crate::event::{Event, Op};
use crate::format::lineage::Abandonment;
use crate::log::SegmentNo;
use crate::log::writer::LogEnd;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, target};
use crate::shard::tier::Tier;
use crate::shard::{Dispatcher, Shard, SkippedDeletion};

const FIRST: SegmentNo = SegmentNo(1);

fn skipped(rig: &Rig) -> (u64, Option<SkippedDeletion>) {
    let stats = rig.shard.stats();
    (stats.skipped_deletions_total, stats.last_skipped_deletion)
}

fn chunk_ids(rig: &Rig, group: GroupId) -> Vec<ChunkId> {
    rig.disk.tier.chunk_ids(group).collect()
}

/// Tries to evict the first segment, and returns true if it is evicted.
fn evict_first(rig: &mut Rig) -> bool {
    rig.with_step(|dispatcher, step| dispatcher.tier.evict_if_uploaded(step, FIRST));
    !rig.shard.log.segments().is_local(FIRST)
}

fn write_checkpoint(rig: &mut Rig) {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
}

#[test]
fn a_segment_that_a_checkpoint_wrongly_shows_as_uploaded_stays_until_its_upload() {
    let mut rig = rig();
    rig.no_invariant_checks = true;
    rig.is_tier_down = true;
    rig.fill_segment();
    rig.advance_time(1000);
    rig.shard.dispatcher.tier = Tier::new(&rig.shard.groups, FIRST);
    assert!(!evict_first(&mut rig));
    assert!(!evict_first(&mut rig));
    assert_eq!(skipped(&rig), (1, Some(SkippedDeletion::Eviction(target("bulk").group, FIRST))));
    rig.is_tier_down = false;
    rig.advance_time(5000);
    assert!(evict_first(&mut rig));
}

#[test]
fn a_checkpoint_that_would_discard_an_unapplied_entry_is_not_committed() {
    let mut rig = Rig::new();
    rig.no_invariant_checks = true;
    rig.append("s", &[b"applied"]);
    rig.send(Op::Append(append_op("s", batch(&[b"in flight"]))));
    rig.step(Event::BurstEnd);
    rig.no_checkpoints = true;
    write_checkpoint(&mut rig);
    rig.step(Event::CheckpointWritten);
    let writer = rig.shard.log.writer();
    rig.shard.dispatcher.checkpointer.set_replay_start(LogEnd { end: writer.end(), ..writer.replay_from() });
    while rig.shard.dispatcher.checkpointer.is_in_progress() {
        rig.step(Event::CheckpointWritten);
    }
    assert_eq!(skipped(&rig), (1, Some(SkippedDeletion::Checkpoint(target("s").group))));
    assert_eq!(rig.shard.stats().checkpoints_total, 0);
    rig.no_checkpoints = false;
    write_checkpoint(&mut rig);
    assert_eq!(rig.shard.stats().checkpoints_total, 1);
}

#[test]
fn recovery_does_not_take_a_missing_table_list_for_an_empty_one() {
    let mut rig = rig();
    rig.fill_segment();
    rig.advance_time(1000);
    assert!(evict_first(&mut rig));
    write_checkpoint(&mut rig);
    let error = Shard::recover(tiered(), &MemoryDisk { list: None, ..rig.disk }).expect_err("the list is missing");
    assert!(error.text.contains("the table list is missing"), "{error}");
}

#[test]
fn a_listed_chunk_and_one_of_a_later_leader_stay_while_other_dropped_chunks_are_deleted() {
    let mut rig = rig();
    rig.no_invariant_checks = true;
    let group = target("s").group;
    rig.append("s", &[b"x"]);
    rig.advance_time(20_000);
    let listed = chunk_ids(&rig, group)[0];
    let unlisted = ChunkId { number: 0, ..listed };
    let later = ChunkId { term: listed.term + 1, ..listed };
    [unlisted, later].into_iter().for_each(|id| rig.disk.tier.put(group, id, Vec::new()));
    rig.with_step(|dispatcher, step| dispatcher.tier.on_chunks_dropped(step, group, &[listed, unlisted, later]));
    rig.advance_time(20_000);
    assert_eq!(chunk_ids(&rig, group), [listed, later]);
    assert_eq!(skipped(&rig), (2, Some(SkippedDeletion::Object(group, later))));
}

#[test]
fn a_chunk_that_was_dropped_before_a_rewind_is_not_deleted_after_it() {
    let mut rig = start(old_copy());
    let group = target("s").group;
    let dropped = chunk_ids(&rig, group)[0];
    rig.with_step(|dispatcher, step| dispatcher.tier.on_chunks_dropped(step, group, &[dropped]));
    rig.disk.abandonment = Some(Abandonment { term: RESTORE_TERM_STEP + 1, skipped_count: 100 });
    rig.advance_time(20_000);
    assert!(rig.shard.dispatcher.tier.has_catalog_of(&rig.shard.groups[rig.slot(group.0)]));
    assert!(chunk_ids(&rig, group).contains(&dropped));
}

#[test]
fn a_chunk_whose_object_belongs_to_another_group_does_not_count_as_dead() {
    let mut rig = rig();
    rig.packing.compression = Compression::None;
    rig.append("s", &[b"x"]);
    rig.append("bulk", &[b"y"]);
    rig.advance_time(20_000);
    let mut disk = rig.disk;
    let (_, id, object) = disk.tier.objects().find(|(group, ..)| *group == GroupId(1)).expect("the group has a chunk");
    let object = object.to_vec();
    disk.tier.delete(GroupId(2), id);
    disk.tier.put(GroupId(2), id, object);
    let mut rig = Rig::recover_with(tiered(), disk).expect("the log is intact").0;
    rig.no_invariant_checks = true;
    rig.advance_time(30_000);
    assert_eq!(skipped(&rig), (1, Some(SkippedDeletion::UnindexedChunk(GroupId(2), id))));
    let chunks = rig.shard.groups[rig.slot(2)].applied.tiered.chunks.iter();
    let rows: Vec<_> = chunks.flat_map(|chunk| rig.disk.tier.read_rows(GroupId(2), chunk).expect("intact")).collect();
    assert!(matches!(rows[..], [row] if row.key.group == GroupId(2)), "the repair has uploaded the record again");
}

#[test]
fn a_merge_rejects_the_object_of_another_group() {
    let mut rig = rig();
    rig.append("s", &[b"x"]);
    rig.append("bulk", &[b"y"]);
    rig.advance_time(20_000);
    let (_, id, object) =
        rig.disk.tier.objects().find(|(group, ..)| *group == GroupId(1)).expect("the group has a chunk");
    let chunk = *rig.shard.groups[rig.slot(1)].applied.tiered.chunks.get(0).expect("the chunk is listed");
    let merge_into = |group| {
        let job =
            crate::event::ChunkMergeJob { group, id, applied_index: 0, chunks: vec![chunk], purge: None, patch: None };
        job.perform(Compression::None, [object.clone()])
    };
    assert!(merge_into(GroupId(1)).is_ok());
    assert!(merge_into(GroupId(2)).is_err_and(|error| error.to_string().contains("another chunk")));
}
