//! Model of the durable part of a node's log.
//!
//! It decodes the chain of written and synced extents from their bytes, following the chain as recovery would.

use std::collections::{BTreeMap, VecDeque};

use engine::format::entry::EntryPayload;
use engine::format::extent::{ExtentHeader, VerifiedFrame, verify_frames};
use engine::format::frame::{FLAG_LAST_COPY, FrameKind};
use engine::log::recovery::scan;
use engine::log::writer::LogEnd;
use engine::log::{Geometry, Lsn, SegmentNo};
use engine::shard::LogImage;
use model::GroupId;
use model::stored::StoredRecords;

use crate::payload::{self, Attempt};
use crate::rng::Rng;

/// The appends that are durable on one disk.
#[derive(Debug, Clone)]
pub(super) struct DurableLog {
    geometry: Geometry,
    end: LogEnd,
    /// Durable extents whose predecessor is not yet durable.
    out_of_order: BTreeMap<Lsn, Vec<u8>>,
    /// Appends and their first sequence numbers, by the Raft entry that covers them.
    entries: BTreeMap<(GroupId, u64), Vec<(Attempt, u64)>>,
    appends: BTreeMap<Attempt, u64>,
    /// Positions of the most recent extents.
    recent_extents: VecDeque<Lsn>,
    /// True if the last copy of an entry did not complete its relocation.
    pub(super) has_unfinished_relocation: bool,
}

impl DurableLog {
    pub(super) fn new(geometry: Geometry) -> Self {
        let end = LogEnd { end: geometry.start(SegmentNo(1)), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
        Self {
            geometry,
            end,
            out_of_order: BTreeMap::new(),
            entries: BTreeMap::new(),
            appends: BTreeMap::new(),
            recent_extents: VecDeque::new(),
            has_unfinished_relocation: false,
        }
    }

    /// Returns the first sequence number of an append if it is durable on this disk.
    pub(super) fn first_seq_num(&self, attempt: Attempt) -> Option<u64> {
        self.appends.get(&attempt).copied()
    }

    /// Records that an extent is durable.
    pub(super) fn on_extent_durable(&mut self, lsn: Lsn, bytes: &[u8]) {
        self.out_of_order.insert(lsn, bytes.to_vec());
        while let Some(first) = self.out_of_order.first_entry() {
            let Some((header, crc)) = ExtentHeader::decode(first.get()) else { return };
            if (header.prev_lsn, header.prev_header_crc) != (self.end.prev_lsn, self.end.prev_header_crc) {
                return;
            }
            let bytes = first.remove();
            let frames = verify_frames(&header, &bytes).expect("the extent was written completely");
            self.apply_frames(&frames);
            self.end = header.log_end(crc);
            self.remember_extent(header.lsn);
        }
    }

    /// Handles a crash: adds any further extents that survived and that recovery would accept.
    pub(super) fn on_crash(&mut self, disk: &dyn LogImage) {
        self.out_of_order.clear();
        let (mut found, mut lsns, mut epoch) = (Vec::new(), Vec::new(), self.end.epoch);
        // Ignore scan errors here, because recovery reports the corruption.
        let end = scan(disk, self.geometry, self.end, Lsn(0), |extent| {
            epoch = extent.header.epoch;
            lsns.push(extent.header.lsn);
            found.push(extent.frames);
        });
        found.iter().for_each(|frames| self.apply_frames(frames));
        lsns.into_iter().for_each(|lsn| self.remember_extent(lsn));
        if let Ok(end) = end {
            // The next incarnation derives its epoch from the extents that it finds, not from the number of restarts.
            self.end = LogEnd { epoch, ..end.log };
        }
    }

    fn remember_extent(&mut self, lsn: Lsn) {
        self.recent_extents.push_back(lsn);
        if self.recent_extents.len() > RECENT_EXTENTS_MAX {
            self.recent_extents.pop_front();
        }
    }

    /// Returns the position of a random extent other than the last.
    pub(super) fn random_inner_extent(&self, rng: &mut Rng) -> Option<Lsn> {
        let count = self.recent_extents.len().checked_sub(2)?;
        self.recent_extents.get(rng.index(count + 1)).copied()
    }

    fn apply_frames(&mut self, frames: &[VerifiedFrame<'_>]) {
        let mut open: BTreeMap<GroupId, VecDeque<Option<(Attempt, u64)>>> = BTreeMap::new();
        for (frame, payload, _) in frames {
            let open = open.entry(frame.group).or_default();
            match frame.kind {
                FrameKind::Batch => {
                    let first = StoredRecords::new(payload).next().and_then(Result::ok);
                    let origin = first.and_then(|record| payload::identify(&record, None));
                    open.push_back(origin.map(|(attempt, _)| (attempt, frame.first_seq_num)));
                }
                FrameKind::Control => open.push_back(None),
                FrameKind::Entry => {
                    let entry = EntryPayload::decode(payload).expect("the extent was written completely");
                    // A new leader's no-op entry can lie between frames and the entry that covers them.
                    let appends: Vec<_> = entry.descriptor.map_or_else(Vec::new, |descriptor| {
                        let dead = open.len().saturating_sub(descriptor.frames_count as usize);
                        open.drain(..).skip(dead).flatten().collect()
                    });
                    // The entry overwrites the entry at its index and all later ones.
                    let from = (frame.group, entry.index);
                    let overwritten: Vec<_> =
                        self.entries.range(from..=(frame.group, u64::MAX)).map(|(at, _)| *at).collect();
                    for at in overwritten {
                        for (attempt, _) in self.entries.remove(&at).unwrap_or_default() {
                            self.appends.remove(&attempt);
                        }
                    }
                    self.appends.extend(appends.iter().copied());
                    self.entries.insert(from, appends);
                }
                // A copy changes neither the entry nor its appends.
                FrameKind::Relocated => {
                    open.clear();
                    self.has_unfinished_relocation = frame.flags & FLAG_LAST_COPY == 0;
                }
                FrameKind::HardState | FrameKind::Moved | FrameKind::Unknown(_) => {}
            }
        }
    }
}

/// More extents than recovery replays.
const RECENT_EXTENTS_MAX: usize = 2000;
