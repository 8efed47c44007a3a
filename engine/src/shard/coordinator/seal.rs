//! Group commit: operations are staged in the open extent, which is then sealed with one Raft entry per group and
//! written.
//!
//! See ADR 0003.

use model::planted_bugs::Mutation;

use crate::event::{Effects, Now};
use crate::log::writer::LogWriter;
use crate::shard::Shard;

impl Shard {
    /// Ensures that `bytes` fit in the open extent, sealing it first if necessary. Returns false if the caller must
    /// wait.
    pub(super) fn ensure_extent_space(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.ensure_extent_fits(now, |writer| writer.has_space_for(bytes), effects)
    }

    /// Like [`Self::ensure_extent_space`], for data that fitted in another node's extent.
    pub(super) fn ensure_replicated_space(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.ensure_extent_fits(now, |writer| writer.has_space_for_replicated(bytes), effects)
    }

    fn ensure_extent_fits(&mut self, now: Now, fits: impl Fn(&LogWriter) -> bool, effects: &mut Effects) -> bool {
        self.log.has_extent_capacity(&fits)
            || (self.log.writer().has_slot() && self.seal(now, effects) && self.log.has_extent_capacity(&fits))
    }

    /// Seals and writes the open extent if it has content and the limit on writes in flight allows.
    pub(super) fn flush(&mut self, now: Now, effects: &mut Effects) {
        if !self.log.writer().has_frames() && !self.log.must_seal() {
            return;
        }
        if self.log.writer().may_seal()
            || (self.log.writer().has_slot() && self.groups.are_all_entries_committed(&self.cx.config))
        {
            self.relocate_frames(now, effects);
            self.seal(now, effects);
        } else if self.log.has_staged_ops()
            && self.groups.are_all_entries_committed(&self.cx.config)
            && self.log.writer().has_spare_slot()
        {
            // Followers receive an entry only when it is sealed. Allow extra writes in flight when their disks are much
            // faster than this one.
            self.seal(now, effects);
        }
    }

    /// Seals and writes the open extent. Returns false if no segment is ready for it.
    pub(super) fn seal(&mut self, now: Now, effects: &mut Effects) -> bool {
        let Some(lsn) = self.log.allocate_lsn() else { return false };
        self.cx.work.add(self.groups.len() as u64);
        let (parts, mut persists) = self.log.take_staged();
        for part in &parts {
            let proposed = self.groups[part.slot].replica.propose(part.frames);
            proposed.expect("only a leader stages");
        }

        let proposed = self.groups.write_raft_frames(
            &mut self.log,
            lsn,
            parts,
            now,
            self.replicator.snapshots().completed_group(),
        );
        if !self.cx.config.voters.is_single_node() {
            // Replicate in parallel with the local write.
            proposed.iter().for_each(|persist| {
                self.replicator.handle_ready(
                    &self.cx.config,
                    &mut self.log,
                    &mut self.groups,
                    persist.slot,
                    &mut Vec::new(),
                    effects,
                )
            });
        }
        persists.extend(proposed);
        let bytes = self.log.seal_extent(now, lsn, persists);
        for slot in self.log.take_orphaned_groups() {
            if let Some(group) = self.groups.get_mut(slot) {
                group.overwritten_to = lsn.plus(bytes.len() as u64);
            }
        }

        if Mutation::AckBeforeDurable.is_on() {
            self.acknowledge_early(now, effects);
        }

        self.indexer.assign_moved_frames(&mut self.log, now, lsn);
        self.replicator.on_extent_sealed(lsn);
        self.log.write_extent(lsn, bytes, effects);
        true
    }
}
