//! Tests of the checks before a table leaves the list.

use crate::log::SegmentNo;
use crate::shard::SkippedDeletion;
use crate::shard::test_harness::Rig;

#[test]
fn the_only_table_of_a_segment_stays_listed_and_later_segments_still_get_tables() {
    let mut rig = Rig::new();
    rig.no_invariant_checks = true;
    rig.fill_segment();
    let listed: Vec<_> = rig.shard.dispatcher.indexer.tables().ids().collect();
    rig.with_step(|dispatcher, step| dispatcher.indexer.commit_table_list(step, None, listed, None));
    rig.fill_segment();
    let stats = rig.shard.stats();
    assert_eq!(stats.last_skipped_deletion, Some(SkippedDeletion::Tables(SegmentNo(1))));
    assert_eq!((stats.skipped_deletions_total, stats.tables_count), (1, 2));
}
