//! Tests of frames from a newer version, and of the limits of the log format.

use model::placement::Placement;
use model::{GroupId, Holder, Routes};

use crate::event::{Op, Reply};
use crate::format::extent::ExtentHeader;
use crate::format::frame::{FLAG_COMMANDS, FLAG_SPARSE, FLAG_WRITER, FrameHeader, FrameKind};
use crate::format::segment::SegmentHeader;
use crate::log::recovery::scan;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::shard::config::segment_header;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, config};
use crate::shard::{GROUPS_MAX, ShardConfig};

/// Rewrites the log of `disk`, after `change` has modified the header of each frame.
fn rewrite_log(disk: &MemoryDisk, change: impl Fn(&mut FrameHeader)) -> MemoryDisk {
    assert!(disk.checkpoint.is_none(), "a checkpoint would refer to the old LSNs");
    let geometry = Geometry { segment_bytes: config().segment_bytes };
    let mut file = vec![0; usize::try_from(config().segment_bytes).expect("small")];
    let header = SegmentHeader { segment: SegmentNo(1), ..segment_header(&config()) };
    file[..BLOCK_BYTES].copy_from_slice(&header.encode());
    let mut at = crate::shard::recovery::recover::first_extent(geometry);
    let scanned = scan(disk, geometry, at, Lsn(0), |extent| {
        let mut frames_crc = 0;
        let mut frames = Vec::new();
        for (mut frame, payload, _) in extent.frames {
            change(&mut frame);
            frames_crc = crc32c::crc32c_append(frames_crc, &frame.encode());
            frames.extend_from_slice(&frame.encode());
            frames.extend_from_slice(payload);
        }
        let header = ExtentHeader {
            lsn: at.end,
            prev_lsn: at.prev_lsn,
            prev_header_crc: at.prev_header_crc,
            durable_lsn: at.end,
            frames_bytes: u32::try_from(frames.len()).expect("small"),
            frames_crc,
            ..extent.header
        };
        let (encoded, crc) = header.encode();
        let offset = usize::try_from(geometry.offset(at.end)).expect("small");
        let bytes = [&encoded[..], &frames].concat();
        file[offset..offset + bytes.len()].copy_from_slice(&bytes);
        at.end = header.end();
        at.prev_lsn = header.lsn;
        at.prev_header_crc = crc;
    });
    scanned.expect("the log is intact");
    let mut rewritten = MemoryDisk::default();
    rewritten.segments.insert(SegmentNo(1), file);
    rewritten
}

#[test]
fn frames_of_a_newer_version_fail_recovery_without_truncation() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append("s", &[b"acknowledged"]), Reply::Appended(_)));
    let is_batch = |frame: &FrameHeader| frame.kind == FrameKind::Batch;
    let recovery_error = |change: &dyn Fn(&mut FrameHeader)| {
        let disk = rewrite_log(&rig.disk, |frame| {
            if is_batch(frame) {
                change(frame);
            }
        });
        // Truncation would lose acknowledged records, so recovery must fail even if data loss is accepted.
        let config = ShardConfig { accept_data_loss: true, ..config() };
        Rig::recover_with(config, disk).err().expect("recovery should fail").to_string()
    };
    let later: [&dyn Fn(&mut FrameHeader); 5] = [
        &|frame| frame.kind = FrameKind::Unknown(6),
        &|frame| frame.payload_kind = 3,
        &|frame| frame.flags |= 1 << 15,
        &|frame| frame.flags |= FLAG_SPARSE | FLAG_WRITER,
        &|frame| frame.flags |= FLAG_SPARSE | FLAG_COMMANDS,
    ];
    for change in later {
        let recovery_error = recovery_error(change);
        assert!(recovery_error.contains("is intact, but this version does not know"), "{recovery_error}");
    }
}

#[test]
#[ignore = "slow"]
fn maximum_number_of_groups_fits_the_first_extent() {
    let placement = Placement { groups_count: GROUPS_MAX.into(), shards_count: 1 };
    let config = ShardConfig { routes: Routes::for_single_node(placement), ..config() };
    let (mut rig, _) = Rig::recover_with(config.clone(), MemoryDisk::default()).expect("an empty log");
    let create = Op::CreateBasin {
        basin: crate::shard::test_harness::basin(),
        config: Default::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    };
    assert!(!matches!(rig.request(create), Reply::Failed(_)));
    for group in 1..=u32::from(GROUPS_MAX) {
        let mut op = append_op(&format!("s-{group}"), batch(&[b"x"]));
        op.target.group = GroupId(group);
        rig.send(Op::Append(op));
    }
    rig.settle();
    let appended = rig.replies.values().filter(|reply| matches!(reply, Reply::Appended(_))).count();
    assert_eq!(appended, usize::from(GROUPS_MAX));
    Rig::recover_with(config, rig.disk).expect("the log recovers");
}
