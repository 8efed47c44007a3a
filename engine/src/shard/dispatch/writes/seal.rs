//! Group commit: operations are staged in the open extent, which is then sealed with one Raft entry per group and
//! written.
//!
//! See docs/contributors/design/replication.md#raft-on-the-shared-log.

use smallvec::SmallVec;

use crate::shard::Dispatcher;
use crate::shard::congestion::SentEntry;
use crate::shard::groups::step::Step;

impl Dispatcher {
    /// Ensures that `bytes` fit in the open extent, sealing it first if necessary. Returns false if the caller must
    /// wait.
    pub(crate) fn ensure_extent_space(&mut self, step: &mut Step<'_>, bytes: usize) -> bool {
        step.log.has_extent_capacity(bytes)
            || (step.log.writer().has_slot() && self.seal(step) && step.log.has_extent_capacity(bytes))
    }

    /// Seals and writes the open extent if it has content and the limit on writes in flight allows.
    pub(crate) fn flush(&mut self, step: &mut Step<'_>) {
        if !step.log.writer().has_frames() && !step.log.must_seal() {
            return;
        }
        if step.log.writer().may_seal()
            || (step.log.writer().has_slot() && step.groups.are_all_entries_committed(&step.cx.config))
        {
            self.relocate_frames(step);
            self.seal(step);
        } else if step.log.has_staged_ops()
            && step.groups.are_all_entries_committed(&step.cx.config)
            && step.log.writer().has_spare_slot()
        {
            // Followers receive an entry only when it is sealed. Allow extra writes in flight when their disks are much
            // faster than this one.
            self.seal(step);
        }
    }

    /// Seals and writes the open extent. Returns false if no segment is ready for it.
    pub(crate) fn seal(&mut self, step: &mut Step<'_>) -> bool {
        let Some(lsn) = step.log.allocate_lsn() else { return false };
        step.cx.work.add(step.groups.len() as u64);
        let (parts, mut persists) = step.log.take_staged();
        let mut sent = SmallVec::<SentEntry, 8>::new();
        for part in &parts {
            let replica = &mut step.groups[part.slot].replica;
            let frames = part.frames;
            let proposed =
                if frames.is_configuration { replica.propose_configuration(frames) } else { replica.propose(frames) };
            proposed.expect("only a leader stages");
            if part.load.count > 0 {
                sent.push(SentEntry {
                    slot: part.slot,
                    term: replica.term(),
                    index: replica.last_index(),
                    load: part.load,
                });
            }
        }
        self.window.on_sealed(step.now.mono_us, &sent);

        let proposed = step.groups.write_raft_frames(
            step.log,
            lsn,
            parts,
            step.now,
            self.replicator.snapshots().completed_group(),
        );
        if step.cx.config.membership.has_peers {
            // Replicate in parallel with the local write.
            proposed.iter().for_each(|persist| self.replicator.handle_ready(step, persist.slot, &mut Vec::new()));
            let slots = proposed.iter().map(|persist| persist.slot);
            self.full_windows.extend(slots.filter(|slot| self.replicator.is_window_full(step, *slot)));
        }
        persists.extend(proposed);
        let bytes = step.log.seal_extent(step.now, lsn, persists);
        for slot in step.log.take_orphaned_groups() {
            if let Some(group) = step.groups.get_mut(slot) {
                group.overwritten_to = lsn.plus(bytes.len() as u64);
            }
        }

        self.indexer.assign_moved_frames(step.log, step.now, lsn);
        self.replicator.on_extent_sealed(lsn);
        step.log.write_extent(lsn, bytes, step.effects);
        true
    }
}
