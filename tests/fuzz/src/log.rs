//! Fuzzes the log readers with arbitrary bytes, corrupt extents, checkpoints and control operations.
//!
//! A fuzzer cannot guess checksums, so the target computes them. Its output is as well-formed as the engine's, but the
//! fuzzer chooses the field values.

use bytes::Bytes;
use engine::format::FORMAT;
use engine::format::batch::BatchPayload;
use engine::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, InvalidExtent, verify_frames};
use engine::format::frame::{FLAG_COMMANDS, FLAG_WRITER, FrameHeader, FrameKind};
use engine::format::segment::SegmentHeader;
use engine::log::recovery::{LogImage, ScanEnd, scan};
use engine::log::writer::LogEnd;
use engine::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use engine::shard::fuzzing;
use engine::shard::inspect;
use engine::shard::{CheckpointCopy, ShardConfig};
use engine::stream::op::ControlOp;
use model::placement::Placement;
use model::{GroupId, Routes, ShardId, StreamId};

use crate::input::FuzzInput;

/// Runs the target. The first byte selects the parser, and the rest is its input.
pub fn log_extents(input: &[u8]) {
    let mut input = FuzzInput::new(input);
    match input.u8() % 5 {
        0 => arbitrary_segment(&mut input),
        1 => written_log(&mut input),
        2 => _ = checkpoint_streams(input.rest()),
        3 => operation(input.rest()),
        _ => batch(&mut input),
    }
}

const DIRECTORY_ID: u128 = 7;
const SHARD: ShardId = ShardId(0);
const GEOMETRY: Geometry = Geometry { segment_bytes: 16 * BLOCK_BYTES as u64 };
/// Maximum number of segments in a generated log.
const SEGMENTS_MAX: u64 = 3;
const LOG_START: LogEnd = LogEnd { end: GEOMETRY.start(SegmentNo(1)), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };

struct FakeDisk {
    segments: Vec<(SegmentNo, Vec<u8>)>,
    checkpoint: Option<Vec<u8>>,
}

impl LogImage for FakeDisk {
    fn segments(&self) -> Vec<SegmentNo> {
        self.segments.iter().map(|(segment, _)| *segment).collect()
    }

    fn bytes(&self, segment: SegmentNo) -> &[u8] {
        self.segments.iter().find(|(number, _)| *number == segment).map_or(&[], |(_, bytes)| bytes)
    }

    fn checkpoint(&self, _copy: CheckpointCopy) -> Option<&[u8]> {
        self.checkpoint.as_deref()
    }
}

impl FakeDisk {
    /// Creates a disk with empty segments.
    fn with_segments(numbers: impl IntoIterator<Item = u64>) -> Self {
        let segments = numbers.into_iter().map(|number| (SegmentNo(number), blank_segment(SegmentNo(number))));
        Self { segments: segments.collect(), checkpoint: None }
    }

    /// Writes `bytes` at `lsn`, truncated at the end of the segment.
    fn write(&mut self, lsn: Lsn, bytes: &[u8]) {
        let segment = GEOMETRY.segment(lsn);
        let Some((_, file)) = self.segments.iter_mut().find(|(number, _)| *number == segment) else { return };
        let offset = usize::try_from(GEOMETRY.offset(lsn)).expect("a segment is small");
        let len = bytes.len().min(file.len() - offset);
        file[offset..offset + len].copy_from_slice(&bytes[..len]);
    }
}

fn blank_segment(segment: SegmentNo) -> Vec<u8> {
    let header = SegmentHeader {
        directory_id: DIRECTORY_ID,
        shard: SHARD,
        segment,
        segment_bytes: GEOMETRY.segment_bytes,
        format: FORMAT,
    };
    let mut bytes = header.encode().to_vec();
    assert_eq!(SegmentHeader::decode(&bytes), Some(header));
    bytes.resize(usize::try_from(GEOMETRY.segment_bytes).expect("a segment is small"), 0);
    bytes
}

/// Scans the log. Returns the frames of each extent, and the end of the log if the scan succeeded.
fn scan_log(disk: &FakeDisk) -> (Vec<Vec<Frame>>, Option<ScanEnd>) {
    let mut extents = Vec::new();
    let end = scan(disk, GEOMETRY, LOG_START, Lsn(0), |extent| {
        extents.push(extent.frames.iter().map(|(header, payload, _)| (*header, payload.to_vec())).collect());
    });
    let end = end.map_err(|corruption| assert!(!corruption.to_string().is_empty())).ok();
    if let Some(end) = &end {
        assert_eq!(end.extents_count, extents.len() as u64);
    }
    (extents, end)
}

/// Scans a segment file with an arbitrary number and arbitrary contents.
fn arbitrary_segment(input: &mut FuzzInput<'_>) {
    let mut disk = FakeDisk::with_segments([1]);
    let other = input.u64();
    if other != 1 {
        disk.segments.push((SegmentNo(other), blank_segment(SegmentNo(other))));
    }
    let bytes = input.rest();
    for (segment, file) in &mut disk.segments {
        // Overwrite the second segment from offset 0, so that its header is arbitrary too.
        let start = if segment.0 == 1 { BLOCK_BYTES } else { 0 };
        let len = bytes.len().min(file.len() - start);
        file[start..start + len].copy_from_slice(&bytes[..len]);
        let _ = (SegmentHeader::decode(file), FrameHeader::decode(bytes));
    }
    scan_log(&disk);
    let report = inspect(&config(), &disk);
    assert_eq!(report.segments.len(), disk.segments.len());
}

fn config() -> ShardConfig {
    ShardConfig {
        shard: SHARD,
        directory_id: DIRECTORY_ID,
        segment_bytes: GEOMETRY.segment_bytes,
        in_flight_max: 1,
        readers_max: 1,
        basins_max: 100,
        accept_data_loss: true,
        ..ShardConfig::for_tests(Routes::for_single_node(Placement { groups_count: 1, shards_count: 1 }))
    }
}

type Frame = (FrameHeader, Vec<u8>);

/// Writes the log that the input describes and checks that it reads back. After corruption, only a prefix may read
/// back.
fn written_log(input: &mut FuzzInput<'_>) {
    let mut disk = FakeDisk::with_segments(1..=SEGMENTS_MAX);
    let mut at = LOG_START;
    let mut written = Vec::new();
    let corruptions_count = usize::from(input.u8() & 3);
    let corruptions: Vec<_> = (0..corruptions_count).map(|_| (input.u32(), input.u8())).collect();
    while !input.is_empty() {
        let kind = input.u8();
        let frames: Vec<Frame> = (0..kind & 3).map(|_| frame(input)).collect();
        let is_unchained = kind & 4 != 0;
        let mut header = ExtentHeader {
            epoch: if kind & 8 == 0 { at.epoch } else { input.u32().max(at.epoch) },
            lsn: at.end,
            prev_lsn: at.prev_lsn,
            durable_lsn: if kind & 16 == 0 { at.end } else { Lsn(input.u64()) },
            frames_bytes: 0,
            frames_count: u32::from(kind & 3),
            frames_crc: 0,
            prev_header_crc: if is_unchained { !at.prev_header_crc } else { at.prev_header_crc },
            written_ms: u64::from(kind),
        };
        let mut body = Vec::new();
        for (frame, payload) in &frames {
            header.frames_crc = crc32c::crc32c_append(header.frames_crc, &frame.encode());
            body.extend_from_slice(&frame.encode());
            body.extend_from_slice(payload);
        }
        header.frames_bytes = u32::try_from(body.len()).expect("an extent is small");
        if header.end() > GEOMETRY.end(GEOMETRY.segment(at.end)) || GEOMETRY.offset(at.end) == 0 {
            // The segment is full, so move to the next one, as the log writer does.
            let next = SegmentNo(GEOMETRY.segment(Lsn(at.end.0 - 1)).0 + 1);
            if next.0 > SEGMENTS_MAX {
                break;
            }
            at.end = GEOMETRY.start(next);
            header.lsn = at.end;
            if header.end() > GEOMETRY.end(next) {
                break;
            }
        }
        let (encoded, crc) = header.encode();
        assert_eq!(ExtentHeader::decode(&encoded), Some((header, crc)));
        let mut extent = encoded.to_vec();
        extent.extend_from_slice(&body);
        check_frame_verification(&header, &extent, &frames);
        extent.resize(header.extent_bytes(), 0);
        disk.write(at.end, &extent);
        if !is_unchained {
            at = LogEnd { end: header.end(), prev_lsn: header.lsn, prev_header_crc: crc, epoch: header.epoch };
            written.push(frames);
        }
    }
    let (read, end) = scan_log(&disk);
    assert!(read == written, "an intact log reads back");
    if let Some(end) = end {
        assert_eq!(end.log.prev_lsn, at.prev_lsn, "the log resumes after its last extent");
    }
    for (position, bits) in corruptions {
        let position = u64::from(position) % (SEGMENTS_MAX * GEOMETRY.segment_bytes);
        let (_, file) = &mut disk.segments[usize::try_from(position / GEOMETRY.segment_bytes).expect("few")];
        file[usize::try_from(position % GEOMETRY.segment_bytes).expect("small")] ^= bits;
    }
    let (read, _) = scan_log(&disk);
    assert!(written.starts_with(&read), "a corrupt log reads back as an unchanged prefix");
}

fn check_frame_verification(header: &ExtentHeader, extent: &[u8], frames: &[Frame]) {
    let verified = verify_frames(header, extent).expect("intact");
    assert!(verified.iter().map(|(frame, payload, _)| (frame, *payload)).eq(frames.iter().map(|(f, p)| (f, &p[..]))));
    assert_eq!(verify_frames(header, &extent[..extent.len() - 1]).err(), Some(InvalidExtent::Truncated));
    if let Some((_, payload, offset)) = verified.first().filter(|(_, payload, _)| !payload.is_empty()) {
        let mut corrupted = extent.to_vec();
        corrupted[offset + engine::format::frame::FRAME_HEADER_BYTES + payload.len() / 2] ^= 1;
        assert_eq!(verify_frames(header, &corrupted).err(), Some(InvalidExtent::CorruptFrames));
    }
    assert_eq!(verified.first().map_or(EXTENT_HEADER_BYTES, |(_, _, offset)| *offset), EXTENT_HEADER_BYTES);
}

fn frame(input: &mut FuzzInput<'_>) -> Frame {
    let kinds = [
        FrameKind::Batch,
        FrameKind::Control,
        FrameKind::Entry,
        FrameKind::HardState,
        FrameKind::Moved,
        FrameKind::Unknown(6),
    ];
    let kind = kinds[usize::from(input.u8()) % kinds.len()];
    let mut header = FrameHeader::new(kind, GroupId(u32::from(input.u8())));
    header.payload_kind = input.u8();
    header.flags = input.u16();
    header.stream = StreamId(input.u64());
    header.first_seq_num = input.u64();
    header.first_timestamp = input.u64();
    header.last_timestamp = input.u64();
    header.numbers_count = input.u32();
    header.metered_bytes = input.u32();
    header.arrived_s = input.u32();
    let len = usize::from(input.u16());
    let payload = input.take(len).to_vec();
    header.payload_bytes = u32::try_from(payload.len()).expect("at most 64 KiB");
    header.payload_crc = crc32c::crc32c(&payload);
    assert_eq!(FrameHeader::decode(&header.encode()), Ok(header));
    (header, payload)
}

/// Builds a checkpoint from the input's piece kinds and payloads, and checks that its rows survive a round trip.
/// Returns the number of its streams, or `None` if the engine rejects the checkpoint.
#[must_use]
pub fn checkpoint_streams(input: &[u8]) -> Option<usize> {
    let mut input = FuzzInput::new(input);
    let mut pieces = Vec::new();
    while !input.is_empty() {
        let kind = input.u8() & 31;
        let len = usize::from(input.u16() & 0x3ff);
        let mut payload = input.take(len).to_vec();
        if kind == 1 {
            // Prepend a valid identity. The fuzzer supplies the rest of the header.
            let mut head = DIRECTORY_ID.to_le_bytes().to_vec();
            head.extend_from_slice(&SHARD.0.to_le_bytes());
            head.extend_from_slice(&GEOMETRY.segment_bytes.to_le_bytes());
            payload.splice(..0, head);
        }
        pieces.push((kind, payload));
    }
    let rows = load_checkpoint(&pieces).ok()?;
    let mut run = Vec::new();
    run.extend_from_slice(&0u32.to_le_bytes());
    run.extend_from_slice(&0u64.to_le_bytes());
    run.extend_from_slice(&u32::try_from(rows.len()).expect("a few").to_le_bytes());
    rows.iter().for_each(|row| run.extend_from_slice(row));
    // Every valid checkpoint starts with its header.
    let header = pieces.swap_remove(0);
    assert_eq!(load_checkpoint(&[header, (9, run), (5, vec![0; 8])]).as_ref(), Ok(&rows), "rows read back");
    Some(rows.len())
}

fn load_checkpoint(pieces: &[(u8, Vec<u8>)]) -> Result<Vec<Vec<u8>>, String> {
    let mut file = b"MRCKPT01".to_vec();
    for (kind, payload) in pieces {
        file.push(*kind);
        file.extend_from_slice(&u32::try_from(payload.len()).expect("small").to_le_bytes());
        file.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        file.extend_from_slice(payload);
    }
    fuzzing::checkpoint_rows(&file, (DIRECTORY_ID, SHARD, GEOMETRY.segment_bytes))
}

fn operation(bytes: &[u8]) {
    if let Ok(op) = ControlOp::decode(bytes) {
        let _ = op.stream();
        assert_eq!(ControlOp::decode(&op.encode()), Ok(op));
    }
}

/// Checks how replay decodes a batch frame.
fn batch(input: &mut FuzzInput<'_>) {
    let (mut header, _) = frame(input);
    let payload = Bytes::copy_from_slice(input.rest());
    header.payload_bytes = u32::try_from(payload.len()).expect("small");
    let parsed = BatchPayload::parse(&header, &payload);
    assert!(parsed.is_err() || parsed.is_ok_and(|batch| batch.records_offset <= payload.len()));
    // Replay rejects other payload kinds and flags immediately.
    header.payload_kind = 1;
    header.flags &= FLAG_COMMANDS | FLAG_WRITER;
    let Some(op) = fuzzing::batch_op(&header, &payload, EXTENT_HEADER_BYTES) else { return };
    assert_eq!(op.end.seq_num - op.first.seq_num, u64::from(header.numbers_count));
    assert!(op.commands.is_empty() || header.flags & FLAG_COMMANDS != 0);
}
