//! Tests of recovery with an uncommitted log suffix, on a single node and after another leader has overwritten it.

use model::limits::BATCH_RECORDS_MAX;
use model::{BasinId, StreamId, StreamName, stored};
use replication::{Descriptor, HardState, RecoveredRaftState, Replica};

use crate::event::{Effects, Event, Now, Op};
use crate::format::entry::{EntryPayload, encode_hard_state};
use crate::format::extent::ExtentHeader;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::buffer::BufferPool;
use crate::log::extent::OpenExtent;
use crate::log::recovery::scan;
use crate::log::writer::LogEnd;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::shard::groups::group::Group;
use crate::shard::test_harness::*;
use crate::shard::*;

const GEOMETRY: Geometry = Geometry { segment_bytes: 8 << 20 };

/// The last batch on a disk, the entry that covers it, and the end of the log.
struct LogTail {
    batch: FrameHeader,
    entry: EntryPayload,
    end: LogEnd,
}

fn log_tail(disk: &MemoryDisk) -> LogTail {
    let mut batch = None;
    let mut entry = None;
    let from = LogEnd { end: GEOMETRY.start(SegmentNo(1)), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
    let end = scan(disk, GEOMETRY, from, Lsn(0), |extent| {
        for (frame, payload, _) in &extent.frames {
            match frame.kind {
                FrameKind::Batch => batch = Some(*frame),
                FrameKind::Entry if batch.is_some_and(|batch| batch.group == frame.group) => {
                    entry = Some(EntryPayload::decode(payload).expect("readable"));
                }
                _ => {}
            }
        }
    });
    let end = end.expect("the log is intact").log;
    LogTail { batch: batch.expect("the log has a batch"), entry: entry.expect("an entry covers the batch"), end }
}

/// Overwrites the last batch with a new leader's record, as a follower would.
fn overwrite(disk: &mut MemoryDisk, body: &[u8], commit: u64) {
    let LogTail { batch: old_batch, entry: EntryPayload { term, index, .. }, end } = log_tail(disk);
    let mut open = OpenExtent::new(&BufferPool::new(EXTENT_BYTES_MIN, 1));
    let batch = batch(&[body]);
    let header = FrameHeader { metered_bytes: batch.metered_bytes(), ..old_batch };
    let timestamps = [old_batch.first_timestamp; BATCH_RECORDS_MAX];
    open.put(header, batch.stored_bytes_max(), |room| {
        stored::put_batch(room, &batch, old_batch.first_seq_num, &timestamps)
    });
    let hard_state = HardState { term: term + 1, vote: 2, commit };
    open.put_bytes(FrameHeader::new(FrameKind::HardState, old_batch.group), &encode_hard_state(hard_state));
    let descriptor = Some(Descriptor { frames_count: 1, frames_bytes: 0, frames_crc: 0, is_configuration: false });
    let entry = EntryPayload { term: term + 1, index, descriptor };
    open.put_bytes(FrameHeader::new(FrameKind::Entry, old_batch.group), &entry.encode());
    let (bytes, _) = open.seal(ExtentHeader::at(end, Lsn(0), 0));
    let file = disk.segments.get_mut(&GEOMETRY.segment(end.end)).expect("the segment with the log's end exists");
    file[GEOMETRY.offset(end.end) as usize..][..bytes.len()].copy_from_slice(&bytes);
}

/// Returns a disk with two records of a stream. The second was persisted during the crash and never acknowledged.
fn disk_after_crash() -> MemoryDisk {
    let mut rig = Rig::new();
    rig.append("s", &[b"kept"]);
    rig.send(Op::Append(append_op("s", batch(&[b"in flight"]))));
    rig.step(Event::BurstEnd);
    let write = rig.writes.remove(0);
    let file = rig.disk.segments.get_mut(&write.segment).expect("prepared");
    file[write.offset..write.offset + write.bytes.len()].copy_from_slice(&write.bytes);
    rig.disk
}

fn bodies(rig: &mut Rig, stream: &str) -> Vec<String> {
    rig.read_all(stream, 0).into_iter().map(|(_, body)| String::from_utf8(body).expect("text")).collect()
}

#[test]
fn sole_voter_applies_all_durable_entries_at_startup() {
    let disk = disk_after_crash();
    let (mut shard, recovered) = Shard::recover(config(), &disk).expect("the log is intact");
    shard.start(Now { mono_us: 1, wall_ms: 1 }, &mut Effects::default());
    shard.check_invariants();
    let id = log_tail(&disk).batch.stream;
    let stream = shard.groups.iter().find_map(|group| group.applied.streams.get(id));
    assert_eq!((stream.map(|stream| stream.tail.seq_num), recovered.streams_count), (Some(2), 1));
}

#[test]
fn new_leaders_entry_overwrites_an_uncommitted_one() {
    let disk = disk_after_crash();
    let index = log_tail(&disk).entry.index;
    for commit in [0, index] {
        let mut disk = disk.clone();
        overwrite(&mut disk, b"other", commit);
        let mut rig = Rig::recover(disk).expect("the log is intact").0;
        assert_eq!(bodies(&mut rig, "s"), ["kept", "other"], "the overwritten record between them is skipped");
        rig.append("s", &[b"later"]);
        let mut restarted = Rig::recover(rig.disk).expect("the log is intact").0;
        assert_eq!(bodies(&mut restarted, "s"), ["kept", "other", "later"]);
    }
}

#[test]
fn the_rebuild_of_a_table_does_not_index_an_overwritten_entry() {
    let mut disk = disk_after_crash();
    overwrite(&mut disk, b"other", 0);
    let mut rig = Rig::recover_with(super::scrubber::uncached(), disk).expect("the log is intact").0;
    rig.fill_segment();
    super::rebuild::corrupt_first_block(&mut rig);
    super::scrubber::scrub(&mut rig);
    assert_eq!(bodies(&mut rig, "s"), ["kept", "other"]);
}

#[test]
fn committed_entry_is_not_overwritten() {
    let mut rig = Rig::recover(disk_after_crash()).expect("the log is intact").0;
    rig.append("s", &[b"later"]);
    let mut disk = rig.disk;
    // The second overwrite's hard state marks its entry as committed.
    overwrite(&mut disk, b"other", 0);
    overwrite(&mut disk, b"another", u64::MAX);
    let mut rig = Rig::recover(disk.clone()).expect("the log is intact").0;
    assert_eq!(bodies(&mut rig, "s"), ["kept", "in flight", "another"]);
    overwrite(&mut disk, b"too late", 0);
    let error = Rig::recover(disk).err().expect("a committed entry was overwritten");
    assert!(error.text.contains("has entry"), "{error}");
}

#[test]
fn new_term_starts_without_pending_state() {
    let mut rig = Rig::new();
    rig.append("s", &[b"x"]);
    let lsn = rig.shard.log.applied_end();
    rig.send(Op::Append(append_op("s", batch(&[b"y"]))));
    let neighbour = (0..).map(|n| format!("new{n}")).find(|name| target(name).group == target("s").group);
    let neighbour = neighbour.expect("there are few groups");
    rig.send(Op::Append(append_op(&neighbour, batch(&[b"z"]))));
    let slot = rig.shard.groups.slot(target("s").group).expect("the group is on this shard");
    let group = &mut rig.shard.groups[slot];
    let seen = |group: &Group| {
        let id = |name: &str| group.find(BasinId(1), &StreamName::try_from(name).expect("valid"));
        let next = |id: StreamId| group.view(id).expect("the stream exists").next().seq_num;
        (id("s").map(next), id(&neighbour).is_some())
    };
    assert_eq!(seen(group), (Some(2), true));
    let applied_index = group.applied_index;
    let applied_term = group.applied_term;
    let hard_state = group.replica.hard_state();
    group.leader_state = None;
    assert_eq!(seen(group), (Some(1), false), "a follower sees only applied state");
    let restored = RecoveredRaftState { hard_state, applied_index, applied_term, entries: vec![], is_partial: false };
    group.replica = Replica::single_node(restored);
    group.overwrite(applied_index + 1, lsn);
    group.campaign(2);
    group.check_invariants();
    assert_eq!(seen(group), (Some(1), false));
}
