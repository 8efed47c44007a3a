//! Tests of backups of streams that the server cannot read, and for which it reports no hole.

use model::ResolvedStreamConfig;
use model::omitted_limits::OmittedLimits;

use super::*;
use crate::event::StreamSpec;
use crate::shard::ErasureDeadline;
use crate::shard::backup::BackupHole;
use crate::shard::tests::tier;

#[test]
fn during_a_bucket_outage_a_backup_names_the_evicted_records_and_has_all_others() {
    let erasure_deadline = Some(ErasureDeadline::from_secs(6));
    let config = ShardConfig { erasure_deadline, cache_bytes_max: 0, ..tier::tiered() };
    let mut rig = Rig::recover_with(config, Rig::new().disk).unwrap().0;
    for name in ["partly", "wholly", "deleted"] {
        for _ in 0..21 {
            appended(rig.append(name, &[b"evicted"]));
        }
    }
    // Erasure evicts the segment.
    rig.request(Op::DeleteStream { target: target("deleted") });
    rig.advance_time(60_000);
    rig.is_tier_down = true;
    for name in ["partly", "local"] {
        for _ in 0..30 {
            appended(rig.append(name, &[b"local"]));
        }
    }
    let stored = back_up_idle(&mut rig);
    let mut named = holes(&stored);
    named.sort_by_key(|(name, _)| *name);
    assert_eq!(named, [("partly", 0..21), ("wholly", 0..21)]);
    let mut restored = stored.restore();
    assert_eq!(restored.read_all("partly", 0), rig.read_all("partly", 21));
    assert_eq!(restored.read_all("local", 0).len(), 30);
    assert_eq!(appended(restored.append("wholly", &[b"new"])).start.seq_num, 21);
}

#[test]
fn a_backup_names_the_streams_of_an_unavailable_class_and_has_all_others() {
    let mut rig = Rig::new();
    appended(rig.append("native", &[b"a"]));
    let spec = StreamSpec { config: ResolvedStreamConfig::for_claim(GroupId::STANDARD).into(), cipher: None };
    rig.request(Op::EnsureStream { target: target("standard"), spec, omitted: OmittedLimits::NONE });
    let stored = back_up_idle(&mut rig);
    assert_eq!(holes(&stored), [("standard", BackupHole::WHOLE_STREAM)]);
    let mut restored = stored.restore();
    assert!(stream(&restored, "standard").is_none());
    assert_eq!(restored.read_all("native", 0).len(), 1);
}

#[test]
fn a_record_that_the_search_for_a_hole_has_read_is_saved() {
    let mut rig = Rig::new();
    appended(rig.append("s", &[b"a"]));
    let mut requests_count = 0;
    let fail_two_copies = |rig: &mut Rig, message: &SnapshotMessage| {
        let is_copy = matches!(message, SnapshotMessage::FetchRanges(_));
        requests_count += u32::from(is_copy);
        rig.shard.cx.is_draining = is_copy && requests_count <= 2;
    };
    let stored = back_up_while(&mut rig, fail_two_copies).unwrap();
    assert_eq!(holes(&stored), []);
    assert_eq!(stored.restore().read_all("s", 0).len(), 1);
}
