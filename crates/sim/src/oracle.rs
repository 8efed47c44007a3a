//! The oracle: an independent model of a shard's state, decoded only from the synced bytes on its disk.
//!
//! It follows the chain of extents as they become durable and interprets each operation itself, so that every reply of
//! the shard can be checked against it. It shares the engine's byte decoders but none of its logic.

mod basins;
mod chain;
mod group;
mod lease;
mod stream;
mod tokens;

use std::collections::BTreeMap;

pub(crate) use chain::LoggedExtent;
use engine::format::frame::FrameKind;
use engine::log::writer::LogEnd;
use engine::log::{Geometry, Lsn, SegmentNo};
pub(crate) use group::{GroupOracle, LifecycleRequest};
pub(crate) use lease::{DecisionTime, LeaseOracle, ShardIncarnation};
use model::{GroupId, Routes, ShardId, StreamId};
pub(crate) use stream::{LoggedBatch, StreamOracle, seconds};

use crate::attempts::Attempts;
use crate::disk::Disk;
use crate::oracle::basins::MetadataOracle;
use crate::oracle::chain::{ChainLink, ExtentChain};
use crate::violation::{Rule, Violation, violated};

/// Context in which an extent is processed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExtentContext {
    /// Simulated time, used to bound when changes took effect.
    pub(crate) now_us: u64,
    /// Highest wall clock reading of the node so far.
    pub(crate) wall_ms_max: u64,
    /// Position of the extent.
    pub(crate) lsn: Lsn,
    /// Latest time at which the extent's operations were decided.
    pub(crate) decided: DecisionTime,
}

/// The result of one scan of the disk.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ScanCounts {
    /// Number of extents added to the chain.
    pub extents_count: u64,
    /// Number of batches in those extents.
    pub batches_count: u64,
}

/// The oracle for one shard.
#[derive(Debug)]
pub(crate) struct ShardOracle {
    chain: ExtentChain,
    groups: BTreeMap<GroupId, GroupOracle>,
    incarnation: ShardIncarnation,
    /// Extents submitted by this incarnation and not yet found on disk, with their submit times on the shard's
    /// monotonic clock.
    written_us: BTreeMap<Lsn, u64>,
    /// Basins and access tokens. Empty except on shard 0.
    pub basins: MetadataOracle,
}

impl ShardOracle {
    /// Creates the oracle for an empty log.
    #[must_use]
    pub(crate) fn new(shard: ShardId, routes: &Routes, segment_bytes: u64) -> Self {
        Self {
            chain: ExtentChain::new(Geometry { segment_bytes }),
            groups: routes.initial_groups_of(shard).map(|id| (id, GroupOracle::new(id))).collect(),
            incarnation: ShardIncarnation::default(),
            written_us: BTreeMap::new(),
            basins: MetadataOracle::default(),
        }
    }

    /// Processes all newly durable extents.
    pub(crate) fn scan(
        &mut self,
        disk: &Disk,
        now_us: u64,
        wall_ms_max: u64,
        attempts: &mut Attempts,
    ) -> Result<ScanCounts, Violation> {
        let mut counts = ScanCounts::default();
        while let Some(link) = self.chain.next(disk) {
            let Some(by_us) = self.written_us.remove(&link.header.lsn) else {
                return violated(
                    Rule::Chain,
                    format!("found an extent at {} that the shard never submitted", link.header.lsn.0),
                );
            };
            let decided = DecisionTime { by_us, incarnation: self.incarnation };
            let context = ExtentContext { now_us, wall_ms_max, lsn: link.header.lsn, decided };
            counts.batches_count += self.apply_extent(&link, context, attempts)?;
            counts.extents_count += 1;
            let extent = LoggedExtent {
                lsn: link.header.lsn,
                end: link.header.end(),
                durable_lsn: link.header.durable_lsn,
                frames_count: link.header.frames_count,
                found_us: now_us,
            };
            self.chain.extend(&link.header, link.crc, extent)?;
        }
        Ok(counts)
    }

    fn apply_extent(
        &mut self,
        link: &ChainLink<'_>,
        context: ExtentContext,
        attempts: &mut Attempts,
    ) -> Result<u64, Violation> {
        if context.wall_ms_max < link.header.written_ms {
            return violated(
                Rule::Timestamps,
                format!("an extent has the write time {} ms, which is in the future", link.header.written_ms),
            );
        }
        let mut batches_count = 0;
        for (frame, payload, offset) in &link.frames {
            let Some(group) = self.groups.get_mut(&frame.group) else {
                return violated(Rule::Consensus, format!("a frame of group {} is on the wrong shard", frame.group.0));
            };
            match frame.kind {
                FrameKind::Batch | FrameKind::Control => group.push_pending(frame, payload, *offset)?,
                FrameKind::HardState => group.apply_hard_state(payload)?,
                FrameKind::Moved => group.apply_moved_frame(frame, payload, context.lsn.plus(*offset as u64))?,
                FrameKind::Relocated => return violated(Rule::Consensus, "a single node relocated an entry"),
                FrameKind::Unknown(kind) => {
                    return violated(Rule::Consensus, format!("a frame has the unknown kind {kind}"));
                }
                FrameKind::Entry => {
                    batches_count += group.apply_entry(payload, context, attempts, &mut self.basins)?;
                }
            }
        }
        match self.groups.values().find(|g| g.has_pending()) {
            Some(group) => violated(Rule::Consensus, format!("frames of group {} that no entry covers", group.id().0)),
            None => Ok(batches_count),
        }
    }

    /// Records that the shard submitted an extent.
    pub(crate) fn on_extent_submitted(&mut self, lsn: Lsn, mono_us: u64) {
        self.written_us.insert(lsn, mono_us);
    }

    /// Returns the shard's current incarnation.
    #[must_use]
    pub(crate) const fn incarnation(&self) -> ShardIncarnation {
        self.incarnation
    }

    /// Records a restart of the shard.
    pub(crate) fn begin_incarnation(&mut self, started_us: u64) {
        self.incarnation = self.incarnation.next(started_us);
        self.written_us.clear();
        self.groups.values_mut().for_each(GroupOracle::begin_incarnation);
    }

    /// Returns the end of the chain of synced extents.
    #[must_use]
    pub(crate) const fn end(&self) -> Lsn {
        self.chain.end()
    }

    /// Returns the chain state that the next extent must continue from.
    #[must_use]
    pub(crate) const fn log_end(&self) -> LogEnd {
        self.chain.log_end()
    }

    /// Returns true if the log may continue at `lsn`: directly after the chain, or at the start of the next segment.
    /// The latter happens if that segment's first extent was in flight during a checkpoint and was then lost.
    #[must_use]
    pub(crate) const fn may_continue_at(&self, lsn: Lsn) -> bool {
        let end = self.end();
        let geometry = self.geometry();
        let last = geometry.segment(Lsn(end.0 - 1));
        lsn.0 == end.0 || lsn.0 == geometry.start(SegmentNo(last.0 + 1)).0
    }

    /// Returns the recent extents, oldest first.
    pub(crate) fn extents(&self) -> impl Iterator<Item = &LoggedExtent> {
        self.chain.extents()
    }

    /// Returns the epoch of the last extent.
    #[must_use]
    pub(crate) const fn epoch(&self) -> u32 {
        self.chain.epoch()
    }

    /// Returns the segment geometry.
    #[must_use]
    pub(crate) const fn geometry(&self) -> Geometry {
        self.chain.geometry()
    }

    /// Returns a group of this shard.
    #[must_use]
    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupOracle> {
        self.groups.get(&id)
    }

    /// Returns a group of this shard, for recording client requests.
    pub(crate) fn group_mut(&mut self, id: GroupId) -> Option<&mut GroupOracle> {
        self.groups.get_mut(&id)
    }

    /// Returns all groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupOracle> {
        self.groups.values()
    }

    /// Returns all existing streams with their groups.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (GroupId, StreamId, &StreamOracle)> {
        self.groups.values().flat_map(|g| g.streams().map(|(id, stream)| (g.id(), *id, stream)))
    }
}
