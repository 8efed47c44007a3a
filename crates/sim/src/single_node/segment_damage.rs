//! Damage to a segment file as a whole: a truncation, or a flipped bit in its header.
//!
//! Unlike the loss of the last extents, it is always visible. Recovery must therefore never drop an extent silently.
//! It must also start whenever the files show that it lacks no extent.

use engine::format::extent::ExtentHeader;
use engine::log::{BLOCK_BYTES, Lsn, SegmentNo};
use engine::shard::LogImage;

use crate::disk::Disk;
use crate::oracle::ShardOracle;
use crate::rng::Rng;

/// A damaged file, and what it has lost.
pub(super) struct SegmentDamage {
    segment: SegmentNo,
    header: Vec<u8>,
    /// The position at which the file now ends, and the bytes that followed.
    cut: Lsn,
    removed: Vec<u8>,
    /// True if recovery must succeed.
    pub(super) is_harmless: bool,
}

impl SegmentDamage {
    /// Damages a segment, usually near the end of the log. `replay_from` is the replay start of the newest checkpoint.
    pub(super) fn inject(disk: &mut Disk, oracle: &ShardOracle, replay_from: Lsn, rng: &mut Rng) -> Option<Self> {
        let geometry = oracle.geometry();
        let segments = disk.segments();
        let current = geometry.segment(oracle.end());
        let any = *segments.get(rng.index(segments.len().max(1)))?;
        let segment = rng.pick(&[any, current, current, SegmentNo(current.0 + 1)]);
        let header = disk.file_mut(segment)?[..BLOCK_BYTES].to_vec();
        let start = geometry.start(segment);
        // A crash can leave a torn first extent, which a truncation makes indistinguishable from a durable one.
        let first_extent = ExtentHeader::decode(&disk.bytes(segment)[BLOCK_BYTES..]);
        let is_blank = first_extent.is_none_or(|(extent, _)| extent.lsn != start);
        disk.end_at_stop = rng.one_in(3).then(|| oracle.end());
        let is_stopped = disk.end_at_stop.is_some();
        let file = disk.file_mut(segment)?;
        if rng.one_in(4) {
            file[rng.index(HEADER_BYTES)] ^= 1 << rng.below(8);
            return Some(Self { segment, header, cut: geometry.end(segment), removed: Vec::new(), is_harmless: true });
        }
        let written = oracle.extents().filter(|extent| geometry.segment(extent.lsn) == segment);
        let ends = written.flat_map(|extent| [extent.lsn, extent.lsn.plus(100)]).map(|lsn| geometry.offset(lsn));
        let near_end: Vec<_> = ends.chain([geometry.offset(oracle.end())]).collect();
        let choices = [
            0,
            BLOCK_BYTES as u64 * rng.between(1, 2),
            rng.below(geometry.segment_bytes),
            near_end[near_end.len() - 1 - rng.index(near_end.len().min(5))],
            // Only the size of the file distinguishes a cut in the last extent from a torn write.
            near_end[near_end.len().saturating_sub(2)],
        ];
        let len = rng.pick(&choices);
        let removed = file.split_off(usize::try_from(len).expect("segments fit memory"));
        let cut = Lsn(segment.0 * geometry.segment_bytes + len);
        let is_unused =
            if is_stopped { cut >= oracle.end() } else { segment > current && is_blank && cut >= start.plus(64) };
        let is_harmless = is_unused || segment < geometry.segment(replay_from);
        Some(Self { segment, header, cut, removed, is_harmless })
    }

    /// Returns true if the file has lost bytes of the frame at `lsn`.
    pub(super) fn has_cut(&self, lsn: Lsn, frame_bytes: u32) -> bool {
        lsn < self.cut.plus(self.removed.len() as u64) && lsn.plus(frame_bytes.into()) > self.cut
    }

    pub(super) fn revert(self, disk: &mut Disk) {
        disk.end_at_stop = None;
        let file = disk.file_mut(self.segment).expect("the file was only damaged");
        file.extend(self.removed);
        file[..BLOCK_BYTES].copy_from_slice(&self.header);
    }
}

/// The part of a segment's header that has a checksum.
const HEADER_BYTES: usize = 64;
