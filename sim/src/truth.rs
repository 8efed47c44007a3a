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

use engine::format::frame::FrameKind;
use engine::log::writer::LogEnd;
use engine::log::{Geometry, Lsn, SegmentNo};
use model::{GroupId, Routes, ShardId, StreamId};

use crate::attempts::Attempts;
use crate::disk::Disk;
use crate::truth::basins::BasinsTruth;
use crate::truth::chain::{Chain, Link};
use crate::violation::{Rule, Violation, broken};
pub(crate) use chain::ExtentTruth;
pub(crate) use group::{Ask, GroupTruth};
pub(crate) use lease::{Decided, Holding, Life};
pub(crate) use stream::seconds;
pub(crate) use stream::{BatchTruth, StreamTruth};

/// Context in which an extent is processed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Context {
    /// Simulated time, used to bound when changes took effect.
    pub(crate) now_us: u64,
    /// Highest wall clock reading of the node so far.
    pub(crate) wall_ms_max: u64,
    /// Position of the extent.
    pub(crate) lsn: Lsn,
    /// Latest time at which the extent's operations were decided.
    pub(crate) decided: Decided,
}

/// The result of one scan of the disk.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Found {
    /// Number of extents added to the chain.
    pub extents_count: u64,
    /// Number of batches in those extents.
    pub batches_count: u64,
}

/// The oracle for one shard.
#[derive(Debug)]
pub(crate) struct Truth {
    chain: Chain,
    groups: BTreeMap<GroupId, GroupTruth>,
    life: Life,
    /// Extents submitted by this incarnation and not yet found on disk, with their submit times on the shard's
    /// monotonic clock.
    written_us: BTreeMap<Lsn, u64>,
    /// Basins and access tokens. Empty except on shard 0.
    pub basins: BasinsTruth,
}

impl Truth {
    /// Creates the oracle for an empty log.
    #[must_use]
    pub(crate) fn new(shard: ShardId, routes: &Routes, segment_bytes: u64) -> Self {
        Self {
            chain: Chain::new(Geometry { segment_bytes }),
            groups: routes.groups_of(shard).map(|id| (id, GroupTruth::new(id))).collect(),
            life: Life::default(),
            written_us: BTreeMap::new(),
            basins: BasinsTruth::default(),
        }
    }

    /// Processes all newly durable extents.
    pub(crate) fn look(
        &mut self,
        disk: &Disk,
        now_us: u64,
        wall_ms_max: u64,
        attempts: &mut Attempts,
    ) -> Result<Found, Violation> {
        let mut found = Found::default();
        while let Some(link) = self.chain.next(disk) {
            let Some(by_us) = self.written_us.remove(&link.header.lsn) else {
                return broken(Rule::Chain, format!("found an extent at {} that the shard never submitted", link.header.lsn.0));
            };
            let decided = Decided { by_us, life: self.life };
            let context = Context { now_us, wall_ms_max, lsn: link.header.lsn, decided };
            found.batches_count += self.extent(&link, context, attempts)?;
            found.extents_count += 1;
            let extent = ExtentTruth {
                lsn: link.header.lsn,
                end: link.header.end(),
                durable_lsn: link.header.durable_lsn,
                frames_count: link.header.frames_count,
                found_us: now_us,
            };
            self.chain.take(&link.header, link.crc, extent)?;
        }
        Ok(found)
    }

    fn extent(&mut self, link: &Link<'_>, context: Context, attempts: &mut Attempts) -> Result<u64, Violation> {
        if context.wall_ms_max < link.header.written_ms {
            return broken(Rule::Timestamps, format!("an extent has the write time {} ms, which is in the future", link.header.written_ms));
        }
        let mut batches_count = 0;
        for (frame, payload, offset) in &link.frames {
            let Some(group) = self.groups.get_mut(&frame.group) else {
                return broken(Rule::Consensus, format!("a frame of group {} is on the wrong shard", frame.group.0));
            };
            match frame.kind {
                FrameKind::Batch | FrameKind::Control => group.pend(frame, payload, *offset)?,
                FrameKind::HardState => group.hard_state(payload)?,
                FrameKind::Moved => group.moved(frame, payload, context.lsn.plus(*offset as u64))?,
                FrameKind::Unknown(kind) => {
                    return broken(Rule::Consensus, format!("a frame has the unknown kind {kind}"));
                }
                FrameKind::Entry => {
                    batches_count += group.entry(payload, context, attempts, &mut self.basins)?;
                }
            }
        }
        match self.groups.values().find(|g| g.has_pending()) {
            Some(group) => broken(Rule::Consensus, format!("frames of group {} that no entry covers", group.id().0)),
            None => Ok(batches_count),
        }
    }

    /// Records that the shard submitted an extent.
    pub(crate) fn will_write(&mut self, lsn: Lsn, mono_us: u64) {
        self.written_us.insert(lsn, mono_us);
    }

    /// Returns the shard's current incarnation.
    #[must_use]
    pub(crate) const fn life(&self) -> Life {
        self.life
    }

    /// Records a restart of the shard.
    pub(crate) fn begin_life(&mut self, started_us: u64) {
        self.life = self.life.next(started_us);
        self.written_us.clear();
        self.groups.values_mut().for_each(GroupTruth::begin_life);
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
    pub(crate) const fn goes_on_at(&self, lsn: Lsn) -> bool {
        let (end, geometry) = (self.end(), self.geometry());
        let last = geometry.segment(Lsn(end.0 - 1));
        lsn.0 == end.0 || lsn.0 == geometry.start(SegmentNo(last.0 + 1)).0
    }

    /// Returns the recent extents, oldest first.
    pub(crate) fn extents(&self) -> impl Iterator<Item = &ExtentTruth> {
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
    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupTruth> {
        self.groups.get(&id)
    }

    /// Returns a group of this shard, for recording client requests.
    pub(crate) fn group_mut(&mut self, id: GroupId) -> Option<&mut GroupTruth> {
        self.groups.get_mut(&id)
    }

    /// Returns all groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupTruth> {
        self.groups.values()
    }

    /// Returns all existing streams with their groups.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (GroupId, StreamId, &StreamTruth)> {
        self.groups.values().flat_map(|g| g.streams().map(|(id, stream)| (g.id(), *id, stream)))
    }
}
