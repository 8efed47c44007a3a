//! The state machine of a shard's groups: what a committed operation changes. The same live and at recovery.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use model::mutation::planted;
use model::{BasinId, BasinName, GroupId, StreamId};
use smallvec::SmallVec;

use crate::event::{BasinChange, TokenChange};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::metadata::Basin;
use crate::read::trimmed::Trim;
use crate::shard::group::Group;
use crate::shard::tier::Ends;
use crate::stream::gone::GoneBasins;
use crate::stream::index::{Dropped, IndexEntry};
use crate::stream::lease::Lease;
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::state::{Life, Stream, seconds};

/// Everything that the groups of a shard agree on.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// In order of their numbers.
    pub(crate) groups: Vec<Group>,
    /// Basins that all groups have dropped: nothing is created in them again, whoever may have heard of them before.
    pub(crate) gone: GoneBasins,
    /// Basins that a group has dropped and whose streams are still to be taken out of it: (position of the group, basin).
    pub(crate) leaving: VecDeque<(usize, BasinId)>,
    /// Where in the log each group ends, for the tier.
    pub(crate) ends: Ends,
}

/// What an operation changed beside the state itself.
#[derive(Debug, Default)]
pub(crate) struct Change {
    /// An index entry points here now.
    pub(crate) retained: Option<Retained>,
    /// Index entries that are gone.
    pub(crate) released: SmallVec<[IndexEntry; 1]>,
    /// A command took these records.
    pub(crate) trim: Option<Trim>,
    /// About so many metered bytes are gone whose entries had left memory.
    pub(crate) cold_bytes: u64,
    /// Records of this stream expired.
    pub(crate) expired: Option<StreamId>,
    /// Streams whose readers must be told that it is being deleted.
    pub(crate) closed: Vec<StreamId>,
    /// What fronts must see.
    pub(crate) published: Option<BasinChange>,
    /// Likewise, of access tokens.
    pub(crate) published_token: Option<TokenChange>,
}

/// A new index entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retained {
    pub(crate) stream: StreamId,
    pub(crate) lsn: Lsn,
    /// It is the stream's first in its segment.
    pub(crate) is_first: bool,
}

/// How frames gather into index entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Indexing {
    pub(crate) geometry: Geometry,
    pub(crate) window_bytes: u32,
    /// Entries of this segment and those before it are in tables.
    pub(crate) left: SegmentNo,
}

impl State {
    /// The position of a group; `None` when it is not on this shard.
    pub(crate) fn group(&self, id: GroupId) -> Option<usize> {
        self.groups.binary_search_by_key(&id, |g| g.id).ok()
    }

    pub(crate) fn streams_count(&self) -> usize {
        self.groups.iter().map(|g| g.agreed.catalog.len()).sum()
    }

    /// Applies records of the entry `index` that lie at `lsn`.
    ///
    /// # Panics
    /// When the stream is not there: the caller has looked.
    pub(crate) fn apply_batch(
        &mut self,
        group: usize,
        index: u64,
        op: &BatchOp,
        lsn: Lsn,
        indexing: Indexing,
    ) -> Change {
        let mut change = Change::default();
        let Group { agreed, lead, overwritten_to, .. } = &mut self.groups[group];
        let catalog = &mut agreed.catalog;
        let stream = catalog.get_mut(op.stream).expect("records are committed only to streams that are there");
        let (basin, mut dropped) = (stream.basin, Dropped::default());
        let from = stream.trim_point;
        let trimmed = stream.commit(op);
        let segment = indexing.geometry.segment(lsn);
        if segment <= indexing.left {
            stream.index.push_cold(op, segment);
        } else {
            let last = stream.index.entries().last().map(|last| last.lsn);
            let before = last.map(|last| indexing.geometry.segment(last));
            let reaches_over = planted!(last.is_some_and(|last| last < *overwritten_to), DeadFrameServed => false);
            let window_bytes = if reaches_over { 0 } else { indexing.window_bytes };
            if stream.index.push(op, lsn, window_bytes, indexing.geometry) {
                let is_first = before != Some(segment);
                change.retained = Some(Retained { stream: op.stream, lsn, is_first });
            }
        }
        if let Some(to) = trimmed {
            change.cold_bytes = stream.cold_bytes_below(from, to);
            dropped = stream.index.trim(to, stream.tail.seq_num);
            let (reaches_cold, dropped_to) = (dropped.reaches_cold, stream.index.first_hot(stream.tail.seq_num));
            change.trim = Some(Trim { stream: op.stream, from, to, reaches_cold, dropped_to });
        }
        let deadline_s = stream.next_deadline_s();
        if planted!(deadline_s != stream.deadline_s, NeverExpires => false) {
            catalog.set_deadline(op.stream, deadline_s);
        }
        catalog.stored.add(basin, u64::from(op.metered_bytes));
        catalog.stored.take(basin, dropped.metered_bytes);
        change.released = dropped.entries;
        if let Some(lead) = lead {
            lead.ahead.streams.applied(op.stream, index);
        }
        change
    }

    /// Applies anything else of the entry `index`.
    pub(crate) fn apply_control(&mut self, group: usize, index: u64, op: &ControlOp) -> Change {
        match op {
            ControlOp::PutBasin { info, request_key } => {
                let basin = Basin { info: Arc::clone(info), request_key: *request_key };
                self.groups[group].put_basin(basin, index)
            }
            ControlOp::PurgeBasin { name } => self.groups[group].purge_basin(name, index),
            ControlOp::ChangeToken(change) => self.groups[group].change_token(change, index),
            ControlOp::ChangeChunks { put, up_to, gone } => {
                self.groups[group].change_chunks(*put, *up_to, gone);
                Change::default()
            }
            // It changes nothing: see `shard::fate`.
            ControlOp::Origin { .. } => Change::default(),
            ControlOp::CreateStream { id, .. }
            | ControlOp::ConfigureStream { id, .. }
            | ControlOp::DeleteStream { id, .. }
            | ControlOp::PurgeStream { id }
            | ControlOp::TrimStream { id, .. }
            | ControlOp::PutLease { id, .. } => self.groups[group].apply_to_stream(*id, op, index),
            ControlOp::DropBasin { basin } => {
                if self.groups[group].drop_basin(*basin, index) {
                    self.leaving.push_back((group, *basin));
                }
                self.gather_dropped(*basin);
                Change::default()
            }
        }
    }

    /// Remembers a basin once for the shard, when all groups have dropped it.
    fn gather_dropped(&mut self, basin: BasinId) {
        let mut data_groups = self.groups.iter().filter(|g| g.id != GroupId::METADATA);
        if self.gone.contains(basin) || data_groups.all(|group| group.has_dropped(basin)) {
            self.gone.insert(basin);
            self.groups.iter_mut().for_each(|g| g.agreed.catalog.forget_dropped(basin));
        }
    }

    /// Takes some streams out of a basin that a group has dropped. The drop itself is an operation, applied at once: from then
    /// on nobody finds them, and recovery does not. So how far this has come is nobody's business but this process's.
    pub(crate) fn take_out(&mut self, streams_max: usize) -> Option<(usize, BasinId, Change)> {
        let (group, basin) = *self.leaving.front()?;
        let mut change = Change::default();
        let is_over = loop {
            let Some(id) = self.groups[group].agreed.catalog.next_leaving(basin) else { break true };
            if change.closed.len() >= streams_max {
                break false;
            }
            self.groups[group].remove(id, &mut change);
        };
        if is_over {
            self.leaving.pop_front();
            self.gather_dropped(basin);
        }
        Some((group, basin, change))
    }

    /// Whether a group has dropped a basin, durably, and none of its streams is left.
    pub(crate) fn has_dropped(&self, group: usize, basin: BasinId) -> bool {
        self.is_gone(basin) || self.groups[group].has_dropped(basin)
    }

    /// Whether a group is on its way there.
    pub(crate) fn is_dropping(&self, group: usize, basin: BasinId) -> bool {
        let Group { agreed, lead, .. } = &self.groups[group];
        agreed.catalog.is_dropped(basin) || lead.as_ref().is_some_and(|lead| lead.ahead.streams.is_dropping(basin))
    }

    /// Whether all groups have dropped a basin.
    pub(crate) fn is_gone(&self, basin: BasinId) -> bool {
        self.gone.contains(basin)
    }

    /// Whether a group takes nothing more for a basin: it has dropped it, or is about to.
    pub(crate) fn refuses(&self, group: usize, basin: BasinId) -> bool {
        let Group { agreed, lead, .. } = &self.groups[group];
        let dropping = lead.as_ref().is_some_and(|lead| lead.ahead.streams.is_dropping(basin));
        let dropping = planted!(dropping, CreateInDroppingBasin => false);
        dropping || agreed.catalog.is_dropped(basin) || self.is_gone(basin)
    }

    /// Gathers what the groups of a checkpoint have dropped.
    pub(crate) fn gather_all_dropped(&mut self) {
        let dropped: BTreeSet<BasinId> = self.groups.iter().flat_map(|g| g.agreed.catalog.dropped()).collect();
        dropped.into_iter().for_each(|basin| self.gather_dropped(basin));
    }
}

impl Group {
    fn has_dropped(&self, basin: BasinId) -> bool {
        self.agreed.catalog.is_dropped(basin) && !self.agreed.catalog.is_leaving(basin)
    }

    fn put_basin(&mut self, basin: Basin, index: u64) -> Change {
        let (name, info) = (basin.info.name.clone(), Arc::clone(&basin.info));
        let metadata = &mut self.agreed.metadata;
        let grown = isize::from(metadata.get(&name).is_none());
        if let Some(lead) = &mut self.lead {
            lead.drops.list(&basin);
            lead.ahead.basins.applied(&name, index, grown);
        }
        metadata.put(basin);
        Change { published: Some(BasinChange::Put(info)), ..Change::default() }
    }

    fn purge_basin(&mut self, name: &BasinName, index: u64) -> Change {
        let removed = self.agreed.metadata.remove(name);
        if let Some(lead) = &mut self.lead {
            removed.iter().for_each(|basin| lead.drops.remove(basin));
            lead.ahead.basins.applied(name, index, -isize::from(removed.is_some()));
        }
        Change { published: Some(BasinChange::Removed(name.clone())), ..Change::default() }
    }

    fn change_token(&mut self, change: &TokenChange, index: u64) -> Change {
        let grown = self.agreed.tokens.apply(change);
        if let Some(lead) = &mut self.lead {
            lead.ahead.tokens.applied(change.id(), index, grown);
        }
        Change { published_token: Some(change.clone()), ..Change::default() }
    }

    fn apply_to_stream(&mut self, id: StreamId, op: &ControlOp, index: u64) -> Change {
        let mut change = Change::default();
        let catalog = &mut self.agreed.catalog;
        match op {
            ControlOp::CreateStream { basin, name, config, cipher, created_ms, request_key, .. } => {
                if let Some(lead) = &mut self.lead {
                    lead.ahead.streams.created(id);
                }
                let mut stream = Stream::new(id, *basin, name.clone(), Arc::clone(config), *created_ms);
                (stream.cipher, stream.request_key) = (*cipher, *request_key);
                // The leader had taken the one before out of a basin that is gone; here it may not have had its turn yet.
                if let Some(leaving) = catalog.at_place_of(id).map(|stream| stream.id) {
                    self.remove(leaving, &mut change);
                }
                self.agreed.catalog.insert(stream);
            }
            ControlOp::ConfigureStream { config, .. } => {
                let config = catalog.intern(Arc::clone(config));
                if let Some(stream) = catalog.get_mut(id) {
                    stream.config = config;
                }
            }
            ControlOp::DeleteStream { at_ms, .. } => {
                if let Some(stream) = catalog.get_mut(id) {
                    stream.life = Life::Deleting;
                    // 0 is never.
                    stream.deleted_ms = (*at_ms).max(1);
                    change.closed.push(id);
                }
            }
            ControlOp::TrimStream { up_to, .. } => {
                if let Some(stream) = catalog.get_mut(id) {
                    let from = stream.trim_point;
                    stream.trim_point = from.max((*up_to).min(stream.tail.seq_num));
                    change.cold_bytes = stream.cold_bytes_below(from, stream.trim_point);
                    let dropped = stream.index.trim(stream.trim_point, stream.tail.seq_num);
                    let basin = stream.basin;
                    catalog.stored.take(basin, dropped.metered_bytes);
                    change.released = dropped.entries;
                    change.expired = Some(id);
                }
            }
            ControlOp::PutLease { held, generation, .. } => {
                if let Some(stream) = catalog.get_mut(id) {
                    let lease = Lease { generation: *generation, held: Some(held.clone()) };
                    stream.lease = Some(Box::new(lease));
                }
            }
            ControlOp::PurgeStream { .. } => self.remove(id, &mut change),
            ControlOp::DropBasin { .. }
            | ControlOp::PutBasin { .. }
            | ControlOp::PurgeBasin { .. }
            | ControlOp::ChangeToken(_)
            | ControlOp::ChangeChunks { .. }
            | ControlOp::Origin { .. } => {
                unreachable!("operations on basins and tokens are applied elsewhere")
            }
        }
        self.agreed.catalog.refresh_deadline(id);
        if let Some(lead) = &mut self.lead {
            lead.ahead.streams.applied(id, index);
        }
        change
    }

    /// Applies the drop of a basin; whether streams have to be taken out.
    fn drop_basin(&mut self, basin: BasinId, index: u64) -> bool {
        if let Some(lead) = &mut self.lead {
            lead.ahead.streams.basin_dropped(basin, index);
        }
        self.agreed.catalog.drop_basin(basin)
    }

    fn remove(&mut self, id: StreamId, change: &mut Change) {
        if let Some(stream) = self.agreed.catalog.remove(id) {
            change.released.extend(stream.index.entries().iter().copied());
            change.cold_bytes += stream.index.cold().map_or(0, |cold| cold.metered_bytes.max(1));
            change.closed.push(id);
            if let Some(lead) = &mut self.lead {
                lead.leases.forget(id);
            }
        }
    }
}

/// Whole seconds of now.
pub(crate) fn now_s(now: crate::event::Now) -> u32 {
    seconds(now.wall_ms)
}
