//! The segment into which the log cleaner relocates rows: when to close it, and whether there is space for it.

use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::index::Indexer;
use crate::shard::index::cleaner::is_indexing_blocked_on_commit;
use crate::shard::log::Log;
use crate::shard::log::space::WritePurpose;

impl Indexer {
    /// Returns true if the cleaner of a full log must skip the rest of the current segment.
    ///
    /// A crash loses the relocations that have no table, but their space stays in use. Relocating a part of a victim
    /// into the rest would occupy that segment without freeing another, so each crash could cost a segment of the
    /// reserve. A segment that is closed without live data is recycled instead.
    pub(super) fn needs_fresh_destination(&self, log: &Log) -> bool {
        let Some(current) = log.segments().current().filter(|_| !self.cleaner.queue.is_empty()) else { return false };
        let segment_bytes = log.geometry().segment_bytes;
        let rest_bytes = log.geometry().end(current).0.saturating_sub(log.writer().end().0);
        // The extents of the cleaner have headers and padding.
        let needed_bytes = (self.cleaner.first_victim_bytes / 8 * 9).min(segment_bytes / 8 * 7);
        rest_bytes < needed_bytes
            && self.cleaner.open.is_empty()
            && !log.segments().is_referenced(current)
            && !log.has_log_space(log.free_bytes(), WritePurpose::Data)
            && (log.segments().has_ready() || log.segments().being_prepared().is_some())
    }

    /// Returns the time at which to close the destination segment early.
    ///
    /// The victims stay in use until the destination has a table. Without this, that would never happen in a full log,
    /// and only slowly in a quiet one. The rest of the destination is wasted until it is cleaned itself, so closing it
    /// must free several victims.
    ///
    /// A corrupt segment is closed early too, because only rows in a table can be rewritten.
    pub(crate) fn close_segment_at_us(&self, config: &ShardConfig, log: &Log, groups: &Groups) -> Option<u64> {
        let current = log.segments().current()?;
        if self.needs_fresh_destination(log) {
            return log.segments().has_ready().then_some(self.cleaner.sealed_us);
        }
        let is_corrupt = self.cleaner.newest_corrupt == Some(current);
        let moved = self.cleaner.moved.get(&current);
        if moved.is_none() && !is_corrupt {
            return None;
        }
        let has_further_batch = self.cleaner.next_batch.after.is_some() || self.cleaner.packing.is_running();
        if !self.cleaner.queue.is_empty() || has_further_batch || !log.segments().has_ready() {
            return None;
        }
        if is_indexing_blocked_on_commit(config, log, groups) {
            return None;
        }
        let free_bytes = log.free_bytes();
        if !self.has_space(config, log, free_bytes, WritePurpose::Data) {
            return moved.map(|_| self.next_idle_write_us(log));
        }
        let sources = || moved.into_iter().flat_map(|moved| &moved.sources);
        let emptied = sources().filter(|source| !self.cleaner.stuck.contains(source)).count();
        let is_forced =
            is_corrupt || sources().any(|it| self.cleaner.corrupt.contains(it) || self.cleaner.due.contains(it));
        let can_spare =
            self.has_space(config, log, free_bytes.saturating_sub(log.geometry().segment_bytes), WritePurpose::Data);
        ((emptied >= SOURCES_MIN || is_forced) && can_spare).then_some(self.cleaner.moved_us + CLOSE_IDLE_US)
    }

    /// Returns true if the cleaner lacks the log space to relocate rows or to make relocated rows take effect.
    pub(crate) fn cleaner_lacks_space(&self, config: &ShardConfig, log: &Log) -> bool {
        if self.cleaner.queue.is_empty() && self.cleaner.moved.is_empty() {
            return false;
        }
        let free_bytes = log.free_bytes();
        match self.cleaner.queue.last() {
            Some(row) => {
                !self.has_space(config, log, free_bytes.saturating_sub(row.frames_bytes.into()), WritePurpose::Cleaner)
            }
            None => !log.segments().has_ready() && !self.has_space(config, log, free_bytes, WritePurpose::Data),
        }
    }

    /// Returns true if rows were relocated to a closed segment, whose table will free their sources without more space.
    ///
    /// The cleaner must not take a spare segment meanwhile. A crash loses all relocations that have no table, so it
    /// could otherwise waste the reserve and the spare segments at once.
    pub(crate) fn cleaner_awaits_table(&self, config: &ShardConfig, log: &Log, groups: &Groups) -> bool {
        self.cleaner.moved.keys().any(|segment| Some(*segment) != log.segments().current())
            && !is_indexing_blocked_on_commit(config, log, groups)
    }
}

/// The number of victims that must become free to justify closing the destination segment early.
const SOURCES_MIN: usize = 3;
/// The time without relocations after which the destination segment may be closed early.
const CLOSE_IDLE_US: u64 = 5_000_000;
