//! Connects the rebuild of index tables with the reads, the salvages and the list of corrupt ranges. See
//! `crate::shard::index::tables::rebuild`.

use crate::event::ReplyTo;
use crate::shard::Dispatcher;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::index::tables::rebuild::{RebuildRequest, cold_bounds};
use crate::shard::read::search::Copies;
use crate::shard::read::{PendingRead, SALVAGE_WORKER};
use crate::shard::repair::salvage::Purpose;
use crate::shard::repair::{CorruptRange, FoundIn, RecordLocation, RepairState};
use crate::stream::span::RecordSpan;

impl Dispatcher {
    /// Takes the next slice of a rebuild, if one is due.
    pub(super) fn poll_rebuild(&mut self, step: &mut Step<'_>) {
        match self.indexer.poll_rebuild(step) {
            Some(RebuildRequest::Salvage(records)) => self.salvages.start(Purpose::Rebuild, records, Copies::All),
            Some(RebuildRequest::List(rows)) => {
                for location in rows.iter().map(|row| RecordLocation::of_row(step, row)).collect::<Vec<_>>() {
                    if location.local.is_some() && !location.records.has_lost_records(step.groups) {
                        self.repairs.list(step, location);
                    }
                }
            }
            None => {}
        }
    }

    /// Prepares the search for a record that the index has failed to locate.
    pub(super) fn on_unindexed(&mut self, step: &Step<'_>, read: &mut PendingRead) {
        let awaits_rebuild = self.indexer.tables().has_corrupt();
        if !awaits_rebuild {
            self.indexer.request_audit_for_read(step.now.mono_us);
        }
        let stream = step.groups.applied_stream(read.target().group, read.stored_in());
        if let Some((end, arrived_s)) = stream.and_then(cold_bounds) {
            read.set_arrived_s(read.arrived_s().max(arrived_s));
            if self.salvages.is_for_rebuild(read.to()) {
                read.search().limit_hole(end);
            }
        }
        let search = read.search();
        search.is_unindexed = true;
        search.is_uploaded = step.cx.config.has_tier;
        search.awaits_rebuild = awaits_rebuild;
    }

    /// Returns true if a read that has found no other copy should try again after the rebuild of a corrupt table.
    ///
    /// Repairs and other replicas always do, because they would conclude that this node lacks the records.
    pub(super) fn should_await_rebuild(&self, to: ReplyTo) -> bool {
        let is_internal = to.worker == SALVAGE_WORKER || self.replicator.is_read_for_replica(to);
        !self.salvages.is_for_rebuild(to) && (is_internal || !self.indexer.tables().rebuilder.is_stalled())
    }

    /// Returns the first ranges of records whose rows are being rebuilt.
    pub(crate) fn unindexed_ranges(&self, groups: &Groups) -> impl Iterator<Item = CorruptRange> {
        self.indexer.tables().rebuilder.named().iter().filter_map(|RecordSpan { group, stream, seq_nums }| {
            let owner = groups.owner_of(*group, groups.applied_stream(*group, *stream)?);
            Some(CorruptRange {
                basin: owner.basin,
                stream: owner.name.clone(),
                seq_nums: seq_nums.clone(),
                segment: None,
                found_in: FoundIn::Index,
                state: RepairState::Pending,
                holes: Vec::new(),
            })
        })
    }
}
