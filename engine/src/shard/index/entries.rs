//! Accounts for the in-memory entries of the stream index: their memory, and their references to segments.
//!
//! After a trim, entries may stay for the *trim grace* period, so that read sessions in progress can finish.

use model::GroupId;
use model::planted_bugs::planted;

use crate::read::trim_grace::Trim;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::groups::step::Step;
use crate::shard::groups::{ApplyEffects, NewIndexEntry};
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::REMOVE_COST;
use crate::stream::index::{ENTRY_BYTES, IndexEntry};

impl Indexer {
    /// Returns true if the log cannot accept data appends.
    pub(crate) fn is_full(&self, config: &ShardConfig, log: &Log) -> bool {
        !self.has_space(config, log, log.free_bytes(), WritePurpose::Data)
    }

    /// Ends all trim grace periods early because space is needed. Returns true if that released any index entries.
    pub(crate) fn end_trim_grace(&mut self, cx: &mut Context, log: &mut Log) -> bool {
        let (retained, frees) = self.trim_grace.clear();
        cx.stats.trim_grace_aborts_total += u64::from(frees);
        let frees_now = !retained.is_empty();
        self.release_entries(log, &retained);
        self.tables.on_grace_ended();
        frees_now
    }

    /// Releases the trimmed entries whose grace period has ended.
    pub(crate) fn expire_trim_grace(&mut self, step: &mut Step<'_>) {
        let grace_expired = self.trim_grace.expire(step.now.mono_us);
        step.cx.work.add(grace_expired.len() as u64);
        self.release_entries(step.log, &grace_expired);
    }

    /// Returns true if there is enough log space and index memory for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_space(&self, config: &ShardConfig, log: &Log, free_bytes: u64, purpose: WritePurpose) -> bool {
        let adds_entries = matches!(purpose, WritePurpose::Data | WritePurpose::Compaction);
        log.has_log_space(free_bytes, purpose) && !(adds_entries && self.is_index_full(config))
    }

    /// Returns true if the index is at its memory limit and its entries cannot be flushed to tables.
    pub(crate) fn is_index_full(&self, config: &ShardConfig) -> bool {
        self.index_bytes >= config.index_bytes_max && self.tables.is_behind()
    }

    /// Releases the index entries that an operation removed, or keeps them for active readers if `kept_trim` is given.
    pub(crate) fn release_trimmed(
        &mut self,
        log: &mut Log,
        group: GroupId,
        change: &mut ApplyEffects,
        kept_trim: Option<Trim>,
        now_us: u64,
    ) {
        match kept_trim {
            Some(trim) => {
                let evicted = self.trim_grace.retain(group, trim, std::mem::take(&mut change.released), now_us);
                self.release_entries(log, &evicted);
            }
            None => self.release_entries(log, &change.released),
        }
        // Entries from an earlier trim are retained only if all later ones are too.
        let lost = change.trim.filter(|_| kept_trim.is_none()).map(|trim| trim.stream);
        let ends_grace = change.expired.or(lost);
        for stream in ends_grace.into_iter().chain(change.closed.iter().copied()) {
            let kept = self.trim_grace.remove((group, stream));
            self.release_entries(log, &kept);
        }
    }

    /// Accounts for the index entries that an applied operation added or removed.
    pub(crate) fn account_entries(&mut self, cx: &mut Context, log: &mut Log, group: GroupId, change: &ApplyEffects) {
        if let Some(NewIndexEntry { stream, lsn, is_first, arrived_s }) = change.retained {
            log.retain_segment(lsn);
            self.index_bytes += ENTRY_BYTES;
            if is_first {
                self.tables.record_entry(log.geometry().segment(lsn), (group, stream), arrived_s);
            }
        }
        cx.work.add(change.released.len() as u64 + change.closed.len() as u64 * REMOVE_COST);
        self.tables.record_dead(change.cold_bytes);
        // Entries retained for the trim grace period have a separate bound.
        self.index_bytes -= change.released.len() * ENTRY_BYTES;
    }

    /// Releases the segment references that these index entries held.
    fn release_entries(&mut self, log: &mut Log, entries: &[IndexEntry]) {
        for entry in entries {
            let segment = log.geometry().segment(entry.lsn);
            self.tables.on_entry_released(segment, log.segments().is_pinned(segment), entry.metered_bytes);
            planted!(log.release_segment(entry.lsn), ReleasedTwice =>
                (0..2).for_each(|_| log.release_segment(entry.lsn)));
        }
    }

    /// Returns the span of log that one index entry may cover. The span grows as index memory runs low.
    pub(crate) fn window_bytes(&self, config: &ShardConfig) -> u32 {
        let index_bytes = self.index_bytes;
        let window = if index_bytes < config.index_bytes_max / 2 {
            WINDOW_BYTES
        } else if index_bytes < config.index_bytes_max / 4 * 3 {
            WINDOW_BYTES * 2
        } else {
            WINDOW_BYTES * 4
        };
        // The cleaner must be able to relocate a whole window in one extent.
        window.min(u32::try_from(config.extent_bytes_max / 2).unwrap_or(u32::MAX))
    }
}

/// The base for [`Indexer::window_bytes`]. Reading this much takes little time compared with the disk's latency, and it
/// is large compared with an index entry.
const WINDOW_BYTES: u32 = 256 << 10;
