//! Model of the durable part of a node's log.
//!
//! It decodes the chain of written and synced extents from their bytes, following the chain as recovery would.

use std::collections::{BTreeMap, VecDeque};

use engine::format::entry::EntryPayload;
use engine::format::extent::{ExtentHeader, ProvedFrame, prove_frames};
use engine::format::frame::FrameKind;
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
pub(super) struct Holds {
    geometry: Geometry,
    end: LogEnd,
    /// Durable extents whose predecessor is not yet durable.
    ahead: BTreeMap<Lsn, Vec<u8>>,
    /// Appends and their first sequence numbers, by the Raft entry that covers them.
    entries: BTreeMap<(GroupId, u64), Vec<(Attempt, u64)>>,
    appends: BTreeMap<Attempt, u64>,
    /// Positions of the most recent extents.
    places: VecDeque<Lsn>,
}

impl Holds {
    pub(super) fn new(geometry: Geometry) -> Self {
        let end = LogEnd { end: geometry.start(SegmentNo(1)), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
        Self {
            geometry,
            end,
            ahead: BTreeMap::new(),
            entries: BTreeMap::new(),
            appends: BTreeMap::new(),
            places: VecDeque::new(),
        }
    }

    /// Returns the first sequence number of an append if it is durable on this disk.
    pub(super) fn first_of(&self, attempt: Attempt) -> Option<u64> {
        self.appends.get(&attempt).copied()
    }

    /// Records that an extent is durable.
    pub(super) fn written(&mut self, lsn: Lsn, bytes: &[u8]) {
        self.ahead.insert(lsn, bytes.to_vec());
        while let Some(first) = self.ahead.first_entry() {
            let Some((header, crc)) = ExtentHeader::decode(first.get()) else { return };
            if (header.prev_lsn, header.prev_header_crc) != (self.end.prev_lsn, self.end.prev_header_crc) {
                return;
            }
            let bytes = first.remove();
            let frames = prove_frames(&header, &bytes).expect("the extent was written completely");
            self.take(&frames);
            self.end = header.log_end(crc);
            self.note_place(header.lsn);
        }
    }

    /// Handles a crash: adds any further extents that survived and that recovery would accept.
    pub(super) fn crashed(&mut self, disk: &dyn LogImage) {
        self.ahead.clear();
        let (mut found, mut places, mut epoch) = (Vec::new(), Vec::new(), self.end.epoch);
        // Ignore scan errors here, because recovery reports the corruption.
        let end = scan(disk, self.geometry, self.end, Lsn(0), |extent| {
            epoch = extent.header.epoch;
            places.push(extent.header.lsn);
            found.push(extent.frames);
        });
        found.iter().for_each(|frames| self.take(frames));
        places.into_iter().for_each(|lsn| self.note_place(lsn));
        if let Ok(end) = end {
            // The next incarnation derives its epoch from the extents that it finds, not from the number of restarts.
            self.end = LogEnd { epoch, ..end.log };
        }
    }

    fn note_place(&mut self, lsn: Lsn) {
        self.places.push_back(lsn);
        if self.places.len() > PLACES_MAX {
            self.places.pop_front();
        }
    }

    /// Returns the position of a random extent other than the last.
    pub(super) fn one_of(&self, rng: &mut Rng) -> Option<Lsn> {
        let count = self.places.len().checked_sub(2)?;
        self.places.get(rng.at(count + 1)).copied()
    }

    fn take(&mut self, frames: &[ProvedFrame<'_>]) {
        let mut open: BTreeMap<GroupId, VecDeque<Option<(Attempt, u64)>>> = BTreeMap::new();
        for (frame, payload, _) in frames {
            let open = open.entry(frame.group).or_default();
            match frame.kind {
                FrameKind::Batch => {
                    let first = StoredRecords::new(payload).next().and_then(Result::ok);
                    let whose = first.and_then(|record| payload::whose(&record, None));
                    open.push_back(whose.map(|(attempt, _)| (attempt, frame.first_seq_num)));
                }
                FrameKind::Control => open.push_back(None),
                FrameKind::Entry => {
                    let entry = EntryPayload::decode(payload).expect("the extent was written completely");
                    let covered = entry.descriptor.map_or(0, |descriptor| descriptor.frames_count as usize);
                    let dead = open.len().saturating_sub(covered);
                    let appends: Vec<_> = open.drain(..).skip(dead).flatten().collect();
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
                FrameKind::HardState | FrameKind::Moved | FrameKind::Unknown(_) => {}
            }
        }
    }
}

/// More extents than recovery replays.
const PLACES_MAX: usize = 2000;
