//! Tests of the read path. The cost of a read is measured in frames scanned, not in time.

use crate::event::{Op, Read, ReadLimits, ReadStart, Reply, StreamSpec};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::log::BLOCK_BYTES;
use crate::shard::test_harness::*;
use crate::shard::*;
use model::omitted_limits::OmittedLimits;

/// Performs one read from `start`. Returns the number of frames scanned and of records returned.
fn measure_read(rig: &mut Rig, stream: &str, start: u64) -> (u64, usize) {
    let before = rig.shard.cx.stats.read_frames_scanned_total;
    let found = match rig.read(stream, ReadStart::SeqNum(start)) {
        Reply::Read(read) => records_of(&read).len(),
        other => panic!("{other:?}"),
    };
    (rig.shard.cx.stats.read_frames_scanned_total - before, found)
}

/// Appends small batches to an unrelated stream, many per extent.
fn append_unrelated(rig: &mut Rig, batches: usize) {
    for i in 0..batches {
        rig.send(Op::Append(append_op("crowd", batch(&[b"x"]))));
        if i % 500 == 499 {
            rig.settle();
        }
    }
    rig.settle();
    rig.replies.clear();
}

fn rig(cache_bytes_max: usize) -> Rig {
    let mut rig =
        Rig::recover_with(ShardConfig { cache_bytes_max, ..config() }, MemoryDisk::default()).expect("an empty log").0;
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: model::config::BasinConfig::default(),
        request_key: None,
        holder: model::Holder::ANONYMOUS,
    });
    rig
}

#[test]
fn read_of_one_record_does_not_scan_later_frames_of_other_streams() {
    for cache_bytes_max in [64 << 20, 1] {
        let mut rig = rig(cache_bytes_max);
        rig.append("one", &[b"a"]);
        append_unrelated(&mut rig, 2000);
        let reads_before = rig.shard.cx.stats.log_reads_total;
        assert_eq!(measure_read(&mut rig, "one", 0), (1 + search_cost(cache_bytes_max), 1), "cache {cache_bytes_max}");
        assert_eq!(rig.shard.cx.stats.log_reads_total - reads_before, u64::from(cache_bytes_max == 1));
    }
}

/// Returns the scan cost of a search in the tail cache. A range read from disk needs no search.
fn search_cost(cache_bytes_max: usize) -> u64 {
    if cache_bytes_max == 1 { 0 } else { 4 }
}

#[test]
fn read_of_a_busy_stream_scans_each_frame_once() {
    let mut rig = rig(64 << 20);
    append_unrelated(&mut rig, 900);
    let (scanned, found) = measure_read(&mut rig, "crowd", 0);
    assert_eq!(found, 900);
    assert!((900..1100).contains(&scanned), "{scanned}: consecutive extents need no search");
}

#[test]
#[ignore = "slow"]
fn scattered_records_are_read_in_several_steps() {
    let mut rig = rig(64 << 20);
    for round in 0..40u64 {
        rig.append("sparse", &[b"a", b"b"]);
        append_unrelated(&mut rig, 450);
        // This is close enough to extend the previous index entry, whose span then includes all the unrelated frames.
        rig.append("sparse", &[b"c"]);
        assert_eq!(rig.read_all("sparse", round * 3).len(), 3);
    }
    let (scanned, found) = measure_read(&mut rig, "sparse", 0);
    assert!(scanned <= 8192 && (3..120).contains(&found), "{scanned} frames scanned, {found} records found");
    assert_eq!(rig.read_all("sparse", 0).len(), 120);
}

#[test]
#[ignore = "slow"]
fn span_that_exceeds_the_scan_budget_is_read_in_several_steps() {
    let mut rig = rig(64 << 20);
    for stream in ["1", "2", "3", "4", "5", "wide", "crowd"] {
        rig.append(stream, &[b"a"]);
    }
    // Low index memory makes the entries wide.
    rig.shard.cx.config.index_bytes_max = 512;
    for _ in 0..5 {
        append_unrelated(&mut rig, 1800);
        rig.append("wide", &[b"b"]);
    }
    rig.append("wide", &[b"c"]);
    assert_eq!(rig.shard.dispatcher.indexer.index_bytes(), 448, "no entry was added");
    let reads_before = rig.shard.cx.stats.log_reads_total;
    let (many, found) = measure_read(&mut rig, "wide", 5);
    assert_eq!(found, 2);
    assert!(many > 8192, "{many}");
    assert_eq!(rig.shard.cx.stats.log_reads_total, reads_before + 1, "the rest is read from disk in a separate step");
    let (few, found) = measure_read(&mut rig, "wide", 6);
    assert_eq!(found, 1);
    assert!(few < 10, "a tailing read starts at the newest frame: {few}");
}

#[test]
fn reply_pins_at_most_four_times_its_size() {
    let mut rig = rig(64 << 20);
    let body = vec![7; 5000];
    for len in [5000, 700_000, 100_000] {
        rig.send(Op::Append(append_op("s", batch(&[&vec![7; len]]))));
        rig.send(Op::Append(append_op("other", batch(&[&body]))));
    }
    rig.settle();
    for (stream, start) in [("s", 0), ("s", 1), ("s", 2), ("other", 0)] {
        let limits = ReadLimits { batches: 4, ..ReadLimits::default() };
        let Reply::Read(reply) = rig.request(Op::Read(read_from(stream, start, limits))) else { panic!("a read") };
        let bytes: usize = reply.batches.iter().flat_map(|b| &b.runs).map(bytes::Bytes::len).sum();
        assert!((bytes..=4 * bytes).contains(&reply.pinned_bytes), "{} for {bytes} of {stream}", reply.pinned_bytes);
    }
}

#[test]
fn tail_cache_keeps_extents_of_300_kb_up_to_its_size() {
    let mut rig = rig(4 << 20);
    for _ in 0..12 {
        rig.append("s", &[&vec![7; 300_000]]);
    }
    assert_eq!((rig.read_all("s", 0).len(), rig.shard.cx.stats.log_reads_total), (12, 0));
}

fn read_from(stream: &str, seq_num: u64, limits: ReadLimits) -> Read {
    let target = target(stream);
    let start = ReadStart::SeqNum(seq_num);
    Read { clamp: false, is_continuation: true, ..Read::new(target, start, limits) }
}

/// Returns the sequence numbers of the records in a reply.
fn seq_nums(reply: Reply) -> Vec<u64> {
    match reply {
        Reply::Read(read) => records_of(&read).into_iter().map(|(position, _)| position.seq_num).collect(),
        other => panic!("{other:?}"),
    }
}

/// Returns a shard with a stream whose records 0 and 1 a session has read. The stream then ends like a chat: with more
/// records, a trim of everything, and a fence.
fn ended_chat(cache_bytes_max: usize) -> Rig {
    let mut rig = rig(cache_bytes_max);
    rig.append("chat", &[b"0", b"1"]);
    assert_eq!(seq_nums(rig.request(Op::Read(read_from("chat", 0, limits())))), [0, 1]);
    // Each batch gets its own index entry, because they are far apart in time.
    for bodies in [&[b"2", b"3"][..], &[b"4"]] {
        rig.now.wall_ms += 40_000;
        rig.append("chat", &bodies.iter().map(|b| &b[..]).collect::<Vec<_>>());
    }
    rig.request(Op::Append(append_op("chat", command("trim", &(u64::MAX >> 1).to_be_bytes()))));
    rig.request(Op::Append(append_op("chat", command("fence", b"ended"))));
    rig
}

fn limits() -> ReadLimits {
    ReadLimits { batches: 4, ..ReadLimits::default() }
}

#[test]
fn active_reader_gets_trimmed_records_during_the_grace_period() {
    for cache_bytes_max in [64 << 20, 1] {
        let mut rig = ended_chat(cache_bytes_max);
        assert_eq!(rig.shard.dispatcher.indexer.index_bytes(), crate::stream::index::ENTRY_BYTES);
        assert_eq!(rig.read_all("chat", 0).len(), 1, "a new reader sees the trim");
        assert_eq!(seq_nums(rig.request(Op::Read(read_from("chat", 2, limits())))), [2, 3, 4, 5, 6]);
        let few = ReadLimits { count: Some(2), ..limits() };
        assert_eq!(seq_nums(rig.request(Op::Read(read_from("chat", 3, few)))), [3, 4]);
        // Further appends and trims do not affect the retained records.
        rig.append("chat", &[b"7"]);
        rig.request(Op::Append(append_op("chat", command("trim", &8u64.to_be_bytes()))));
        assert_eq!(seq_nums(rig.request(Op::Read(read_from("chat", 2, limits())))), [2, 3, 4, 5, 6, 7, 8]);
        rig.advance_time(10_001);
        assert_eq!(seq_nums(rig.request(Op::Read(read_from("chat", 2, limits())))), [8], "the grace period has ended");
        assert_eq!(
            (rig.shard.dispatcher.indexer.trim_grace().next_us(), rig.shard.dispatcher.indexer.index_bytes()),
            (None, crate::stream::index::ENTRY_BYTES)
        );
    }
}

#[test]
fn reader_of_a_stream_being_created_counts_as_active() {
    let mut rig = rig(64 << 20);
    let created = rig.send(Op::Read(Read { create: Some(spec()), ..read_from("chat", 0, limits()) }));
    rig.settle();
    assert!(seq_nums(rig.replies.remove(&created).expect("the stream was created")).is_empty());
    rig.append("chat", &[b"0", b"1"]);
    rig.now.wall_ms += 40_000;
    rig.append("chat", &[b"2"]);
    rig.request(Op::Append(append_op("chat", command("trim", &2u64.to_be_bytes()))));
    let follow = crate::event::Follow { target: target("chat"), from_seq_num: 0, limits: limits() };
    assert_eq!(seq_nums(rig.request(Op::Follow(follow))), [0, 1, 2, 3]);
}

#[test]
fn tailing_reader_gets_records_that_are_trimmed_in_the_same_extent() {
    let mut rig = rig(64 << 20);
    rig.append("chat", &[b"0"]);
    let follow = crate::event::Follow { target: target("chat"), from_seq_num: 1, limits: limits() };
    let waits = rig.send(Op::Follow(follow));
    rig.advance_time(60_000);
    rig.send(Op::Append(append_op("chat", batch(&[b"1", b"2"]))));
    rig.request(Op::Append(append_op("chat", command("trim", &(u64::MAX >> 1).to_be_bytes()))));
    assert_eq!(seq_nums(rig.replies.remove(&waits).expect("woken")), [1, 2, 3]);
}

#[test]
fn trim_grace_ends_when_space_is_needed() {
    let mut rig = rig(1 << 20);
    rig.append("s", &[&vec![7; 900_000]]);
    rig.send(Op::Follow(crate::event::Follow { target: target("s"), from_seq_num: 1, limits: limits() }));
    rig.request(Op::Append(append_op("s", command("trim", &(u64::MAX >> 1).to_be_bytes()))));
    assert!(rig.shard.dispatcher.indexer.trim_grace().next_us().is_some(), "the trimmed records are retained");
    while matches!(rig.append("s", &[&vec![7; 900_000]]), Reply::Appended(_)) {}
    assert_eq!(
        (rig.shard.cx.stats.trim_grace_aborts_total, rig.shard.dispatcher.indexer.trim_grace().next_us()),
        (1, None)
    );
    rig.request(Op::Append(append_op("s", command("trim", &(u64::MAX >> 1).to_be_bytes()))));
    assert!(rig.shard.dispatcher.indexer.trim_grace().next_us().is_none(), "nothing is retained while space is low");
}

#[test]
fn trim_grace_ends_when_the_stream_is_deleted() {
    let mut rig = ended_chat(64 << 20);
    rig.request(Op::DeleteStream { target: target("chat") });
    assert!(
        rig.shard.dispatcher.indexer.trim_grace().get((target("chat").group, model::StreamId(1 << 32)), 2).is_none()
    );
    rig.advance_time(20_000);
    assert_eq!((rig.shard.dispatcher.indexer.index_bytes(), rig.shard.groups.streams_count()), (0, 0));
}

#[test]
fn expiry_ends_the_grace_period_of_an_earlier_trim() {
    let mut rig = rig(64 << 20);
    rig.append("s", &[b"0"]);
    assert_eq!(seq_nums(rig.request(Op::Read(read_from("s", 0, limits())))), [0]);
    rig.append("s", &[b"1", b"2"]);
    rig.now.wall_ms += 40_000;
    rig.request(Op::Append(append_op("s", command("trim", &2u64.to_be_bytes()))));
    assert_eq!(seq_nums(rig.request(Op::Read(read_from("s", 1, limits())))), [1, 2, 3]);
    let retention = Some(model::RetentionPolicy::AgeSecs(20));
    let config = model::config::StreamConfig { retention, ..Default::default() };
    let spec = StreamSpec { config: std::sync::Arc::new(config.resolve(&Default::default())), cipher: None };
    rig.request(Op::EnsureStream { target: target("s"), spec, omitted: OmittedLimits::NONE });
    rig.advance_time(2000);
    assert_eq!(
        seq_nums(rig.request(Op::Read(read_from("s", 1, limits())))),
        [3],
        "expired records get no grace period"
    );
}

#[test]
fn timestamp_search_finds_records_flushed_during_the_search() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    rig.advance_time(1000);
    let start = ReadStart::Timestamp(rig.now.wall_ms);
    rig.advance_time(1000);
    rig.fill_segment();
    rig.append("s", &[b"1"]);
    rig.held_reads = Some(Vec::new());
    let read = Read { start, ..read_from("s", 0, limits()) };
    let token = rig.send(Op::Read(read));
    assert_eq!(rig.held_reads.as_ref().map(Vec::len), Some(1), "a table block was requested");
    rig.fill_segment();
    rig.append("s", &[b"2"]);
    rig.run_held_reads();
    let found = seq_nums(rig.replies.remove(&token).expect("a reply was sent"));
    assert_eq!(found.first(), Some(&1), "{found:?}");
}

/// Simulates a lost write: a valid frame of another stream lies where the stream's first records were.
#[test]
fn span_without_its_records_is_reported_as_corrupt() {
    let mut rig = rig(1);
    for body in [7; 3] {
        // Each batch gets its own index entry, because they are far apart in time. One log read covers only one of
        // them.
        rig.now.wall_ms += 40_000;
        rig.append("s", &[&vec![body; 200_000]]);
    }
    let few = ReadLimits { count: Some(3), batches: 1, ..ReadLimits::default() };
    let stale = FrameHeader { stream: model::StreamId(77), ..FrameHeader::new(FrameKind::Batch, target("s").group) };
    for file in rig.disk.segments.values_mut() {
        let is_first = |header: &FrameHeader| header.kind == FrameKind::Batch && header.first_seq_num == 0;
        let mut offsets = BLOCK_BYTES..file.len() - FRAME_HEADER_BYTES;
        let found = offsets.find_map(|at| Some((at, FrameHeader::decode(&file[at..]).ok().filter(is_first)?)));
        let Some((at, FrameHeader { payload_bytes, payload_crc, .. })) = found else { continue };
        let stale = FrameHeader { payload_bytes, payload_crc, ..stale }.encode();
        file[at..at + FRAME_HEADER_BYTES].copy_from_slice(&stale);
    }
    let Reply::Failed(model::Failure::Corrupt(problem)) = rig.request(Op::Read(read_from("s", 0, few))) else {
        panic!("another stream's records must not be returned")
    };
    assert!(
        problem.contains("records of stream `s`") && problem.contains("from sequence number 0 are corrupt"),
        "{problem}"
    );
    assert_eq!(seq_nums(rig.request(Op::Read(read_from("s", 1, few)))), [1], "the other records are readable");
}

#[test]
fn disk_reads_are_bounded_by_the_record_limit_of_the_reply() {
    let mut rig = rig(1);
    for _ in 0..60 {
        rig.append("small", &[&[7; 100][..]; 1000]);
    }
    assert_eq!(rig.read_all("small", 0).len(), 60_000);
    let written = rig.shard.cx.stats.extent_bytes_total;
    assert!(rig.read_bytes < 2 * written, "{} bytes were read of {written}", rig.read_bytes);
}
