//! The erasure deadline: deleted records leave chunks and class journals in bounded time.

use model::config::{BasinConfig, MeteredClass};
use model::{GroupId, Holder, Routes};
use tiering::Compression;

use crate::event::{Append, ClassRequest, Op, Read, ReadLimits, ReadStart, Reply, Target};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, command, config, records_of, spec, target};
use crate::shard::{ErasureDeadline, ShardConfig};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

fn start(config: ShardConfig, disk: MemoryDisk) -> Rig {
    let mut rig = Rig::recover_with(ShardConfig { has_tier: true, ..config }, disk).expect("the log is intact").0;
    rig.packing.compression = Compression::None;
    rig
}

fn native() -> Rig {
    let mut rig = start(config(), MemoryDisk::default());
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    rig
}

fn is_in_chunks(rig: &Rig, text: &[u8]) -> bool {
    rig.disk.tier.objects().any(|(.., object)| object.windows(text.len()).any(|window| window == text))
}

#[test]
fn a_deleted_stream_leaves_a_small_chunk_that_another_stream_still_uses() {
    let mut rig = native();
    let other = (0..).map(|n| format!("s{n}")).find(|name| target(name).group == target("gone").group).unwrap();
    rig.append("gone", &[b"secret", &[0; 1000]]);
    rig.append(&other, &[b"public"]);
    rig.advance_time(MINUTE_MS);
    assert!(is_in_chunks(&rig, b"secret"));
    rig.request(Op::DeleteStream { target: target("gone") });
    rig.advance_time(15 * MINUTE_MS);
    assert!(!is_in_chunks(&rig, b"secret") && is_in_chunks(&rig, b"public"));
}

#[test]
#[ignore = "very slow"]
fn a_trimmed_batch_leaves_a_mostly_live_chunk_after_a_day_with_one_rewrite() {
    let erasure_deadline = Some(ErasureDeadline::from_days(3));
    let mut rig = start(ShardConfig { erasure_deadline, ..config() }, native().disk);
    rig.append("s", &[b"secret"]);
    // The trim point lies inside this batch.
    rig.append("s", &[b"first", b"second"]);
    (0..10).for_each(|_| drop(rig.append("s", &[b"public"])));
    rig.advance_time(MINUTE_MS);
    rig.request(Op::Append(append_op("s", command("trim", &2_u64.to_be_bytes()))));
    rig.advance_time(23 * HOUR_MS);
    assert!(is_in_chunks(&rig, b"secret"), "a mostly live chunk is not rewritten early");
    rig.advance_time(HOUR_MS + 5 * MINUTE_MS);
    assert!(!is_in_chunks(&rig, b"secret"));
    rig.advance_time(26 * HOUR_MS);
    assert_eq!(rig.shard.stats().tier_merged_total, 1);
    let group = target("s").group;
    let (chunk, rows) =
        rig.disk.tier.load_chunks(group).unwrap().into_iter().min_by_key(|(_, rows)| rows[0].key).unwrap();
    assert_eq!((rows[0].key.first_seq_num, rows[0].end_seq_num, rows[0].records_count), (1, 13, 12));
    assert_eq!(rows[0].span_bytes, chunk.frames_bytes);
}

#[test]
fn an_idle_class_journal_drops_its_old_segments_and_then_stays_idle() {
    let group = GroupId::STANDARD;
    let class = || ShardConfig { routes: Routes::for_class(group), default_class: MeteredClass::Standard, ..config() };
    let mut rig = start(class(), MemoryDisk::default());
    let write = |rig: &mut Rig, name: &str| {
        let Reply::CreateToken(create_token) = rig.request(Op::Class { group, request: ClassRequest::CreateToken })
        else {
            panic!("expected a create token")
        };
        let target = Target { group, create_token, ..target(name) };
        rig.request(Op::CreateStream { target: target.clone(), spec: spec(), request_key: None });
        let append = Append { target: target.clone(), create: None, ..append_op(name, batch(&[name.as_bytes()])) };
        assert!(matches!(rig.request(Op::Append(append)), Reply::Appended(_)));
        target
    };
    let kept = write(&mut rig, "kept");
    for _ in 0..2 {
        rig.advance_time(MINUTE_MS);
        // The stream is deleted before its segment is due for upload.
        let gone = write(&mut rig, "gone");
        rig.request(Op::DeleteStream { target: gone });
        let written = rig.shard.log.segments().current().unwrap();
        rig.advance_time(11 * MINUTE_MS);
        assert!(rig.disk.segments.keys().all(|segment| *segment > written), "{}", rig.shard.debug_state());
    }
    let extents_total = rig.shard.stats().extents_total;
    rig.advance_time(30 * MINUTE_MS);
    assert_eq!(rig.shard.stats().extents_total, extents_total);

    let mut rig = start(class(), rig.disk);
    let start = ReadStart::SeqNum(0);
    let limits = ReadLimits { batches: 1, ..ReadLimits::default() };
    let read = Read { clamp: false, ..Read::new(kept, start, limits) };
    let Reply::Read(reply) = rig.request(Op::Read(read)) else { panic!("the live record is not readable") };
    assert_eq!(records_of(&reply)[0].1, b"kept");
}
