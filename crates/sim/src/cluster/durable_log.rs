//! Model of the durable part of a node's log.
//!
//! It decodes the chain of written and synced extents from their bytes, following the chain as recovery would.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use engine::format::batch::BatchPayload;
use engine::format::entry::{EntryPayload, decode_hard_state};
use engine::format::extent::{ExtentHeader, VerifiedFrame, verify_frames};
use engine::format::frame::{FLAG_LAST_COPY, FrameKind};
use engine::log::recovery::scan;
use engine::log::writer::LogEnd;
use engine::log::{Geometry, Lsn, SegmentNo};
use engine::shard::LogImage;
use engine::stream::op::ControlOp;
use model::GroupId;
use model::stored::StoredRecords;
use replication::membership::Configuration;

use crate::payload::{self, Attempt};
use crate::rng::Rng;

/// The entries that are durable on one disk. Unlike a replica, it forgets an entry only when another overwrites it.
#[derive(Debug, Clone)]
pub(super) struct DurableLog {
    geometry: Geometry,
    end: LogEnd,
    /// Durable extents whose predecessor is not yet durable.
    out_of_order: BTreeMap<Lsn, Vec<u8>>,
    /// The term and the appends of each entry, by group and index.
    entries: BTreeMap<(GroupId, u64), (u64, Vec<Attempt>)>,
    appends: BTreeMap<Attempt, StoredAppend>,
    /// The configurations in those entries that have one.
    configurations: BTreeMap<(GroupId, u64), Configuration>,
    /// The highest term in any hard state of each group.
    terms: BTreeMap<GroupId, u64>,
    /// Positions of the most recent extents.
    recent_extents: VecDeque<Lsn>,
    /// True if the last copy of an entry did not complete its relocation.
    pub(super) has_unfinished_relocation: bool,
}

/// The position of an append in a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredAppend {
    pub(super) group: GroupId,
    /// The index of the entry that covers it.
    pub(super) index: u64,
    pub(super) first_seq_num: u64,
}

impl DurableLog {
    pub(super) fn new(geometry: Geometry) -> Self {
        Self::starting_at(geometry, SegmentNo(1))
    }

    /// Returns an empty log whose first extent is in `segment`, as after a restore.
    pub(super) fn starting_at(geometry: Geometry, segment: SegmentNo) -> Self {
        let end = LogEnd { end: geometry.start(segment), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
        Self {
            geometry,
            end,
            out_of_order: BTreeMap::new(),
            entries: BTreeMap::new(),
            appends: BTreeMap::new(),
            configurations: BTreeMap::new(),
            terms: BTreeMap::new(),
            recent_extents: VecDeque::new(),
            has_unfinished_relocation: false,
        }
    }

    pub(super) const fn end(&self) -> Lsn {
        self.end.end
    }

    pub(super) fn find_append(&self, attempt: Attempt) -> Option<StoredAppend> {
        self.appends.get(&attempt).copied()
    }

    pub(super) fn configuration(&self, group: GroupId, index: u64) -> Option<&Configuration> {
        self.configurations.get(&(group, index))
    }

    /// Returns the indexes of a group's configuration entries, in order.
    pub(super) fn configuration_indexes(&self, group: GroupId) -> impl DoubleEndedIterator<Item = u64> {
        self.configurations.range(from_index(group, 0)).map(|((_, index), _)| *index)
    }

    /// Returns the term and the index of a group's last entry.
    pub(super) fn last_entry(&self, group: GroupId) -> Option<(u64, u64)> {
        self.entries.range(from_index(group, 0)).next_back().map(|((_, index), (term, _))| (*term, *index))
    }

    /// Returns the highest term of a group that is durable.
    pub(super) fn term(&self, group: GroupId) -> u64 {
        self.terms.get(&group).copied().unwrap_or(0)
    }

    /// Records that an extent is durable. Returns the configuration entries that this adds to the log.
    pub(super) fn on_extent_durable(&mut self, lsn: Lsn, bytes: &[u8]) -> Vec<(GroupId, Configuration)> {
        let mut proposals = Vec::new();
        self.out_of_order.insert(lsn, bytes.to_vec());
        while let Some(first) = self.out_of_order.first_entry() {
            let Some((header, crc)) = ExtentHeader::decode(first.get()) else { break };
            if (header.prev_lsn, header.prev_header_crc) != (self.end.prev_lsn, self.end.prev_header_crc) {
                break;
            }
            let bytes = first.remove();
            let frames = verify_frames(&header, &bytes).expect("the extent was written completely");
            proposals.extend(self.apply_frames(&frames));
            self.end = header.log_end(crc);
            self.remember_extent(header.lsn);
        }
        proposals
    }

    /// Handles a crash: adds any further extents that survived and that recovery would accept.
    pub(super) fn on_crash(&mut self, disk: &dyn LogImage) {
        self.out_of_order.clear();
        let mut found = Vec::new();
        let mut lsns = Vec::new();
        let mut epoch = self.end.epoch;
        // Ignore scan errors here, because recovery reports the corruption.
        let end = scan(disk, self.geometry, self.end, Lsn(0), |extent| {
            epoch = extent.header.epoch;
            lsns.push(extent.header.lsn);
            found.push(extent.frames);
        });
        found.iter().for_each(|frames| drop(self.apply_frames(frames)));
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

    /// Records the frames of one extent, and returns its configuration entries.
    fn apply_frames(&mut self, frames: &[VerifiedFrame<'_>]) -> Vec<(GroupId, Configuration)> {
        let mut uncovered = BTreeMap::<GroupId, Vec<_>>::new();
        let mut proposals = Vec::new();
        for verified @ (frame, payload, _) in frames {
            let group = frame.group;
            let open = uncovered.entry(frame.group).or_default();
            match frame.kind {
                FrameKind::Batch | FrameKind::Control => open.push(verified),
                FrameKind::Entry => {
                    let entry = EntryPayload::decode(payload).expect("the extent was written completely");
                    // A new leader's no-op entry can lie between frames and the entry that covers them.
                    let covered = entry.descriptor.map_or_else(Vec::new, |descriptor| {
                        let dead_count = open.len().saturating_sub(descriptor.frames_count as usize);
                        open.drain(..).skip(dead_count).collect()
                    });
                    self.put_entry(group, &entry, &covered);
                    proposals.extend(self.configuration(group, entry.index).map(|it| (group, it.clone())));
                }
                // A copy changes neither the entry nor its appends.
                FrameKind::Relocated => {
                    open.clear();
                    self.has_unfinished_relocation = frame.flags & FLAG_LAST_COPY == 0;
                }
                FrameKind::HardState => {
                    let term = decode_hard_state(payload).expect("the extent was written completely").term;
                    self.terms.insert(group, term.max(self.term(group)));
                }
                FrameKind::Moved | FrameKind::Unknown(_) => {}
            }
        }
        proposals
    }

    /// Adds an entry. If it conflicts with the log, it overwrites the entry at its index and all later ones.
    fn put_entry(&mut self, group: GroupId, entry: &EntryPayload, covered: &[&VerifiedFrame<'_>]) {
        let EntryPayload { term, index, descriptor } = *entry;
        if self.entries.get(&(group, index)).is_some_and(|(known_term, _)| *known_term == term) {
            return;
        }
        for (at, (_, attempts)) in self.entries.extract_if(from_index(group, index), |_, _| true) {
            attempts.iter().for_each(|attempt| _ = self.appends.remove(attempt));
            self.configurations.remove(&at);
        }
        let mut attempts = Vec::new();
        for (frame, payload, _) in covered.iter().copied() {
            if frame.kind == FrameKind::Batch {
                let offset = BatchPayload::parse(frame, payload).map_or(0, |batch| batch.records_offset);
                let first = StoredRecords::new(&payload[offset..]).next().and_then(Result::ok);
                let Some((attempt, _)) = first.and_then(|record| payload::identify(&record, None)) else { continue };
                self.appends.insert(attempt, StoredAppend { group, index, first_seq_num: frame.first_seq_num });
                attempts.push(attempt);
            } else if descriptor.is_some_and(|descriptor| descriptor.is_configuration)
                && let Ok(ControlOp::Reconfigure(configuration)) = ControlOp::decode(payload)
            {
                self.configurations.insert((group, index), configuration);
            }
        }
        self.entries.insert((group, index), (term, attempts));
    }
}

const fn from_index(group: GroupId, index: u64) -> RangeInclusive<(GroupId, u64)> {
    (group, index)..=(group, u64::MAX)
}

/// More extents than recovery replays.
const RECENT_EXTENTS_MAX: usize = 2000;
