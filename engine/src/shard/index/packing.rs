//! Packing: the log cleaner's last resort, which cleans mostly live segments once appends are rejected.
//!
//! The cleaner normally leaves such segments alone, because it would write several bytes for each byte that it frees.
//! But dead records can be spread thinly over the whole log, for example after some replicas have moved to a new node.
//! A *plan* then lists every segment that is worth anything. The cleaner works through it in batches, and continues
//! after appends have resumed, so that they are not rejected again for each batch.
//! See docs/contributors/design/log-space.md#log-cleaning.

use std::collections::{BTreeMap, BTreeSet};

use crate::log::SegmentNo;
use crate::shard::log::Log;
use crate::shard::log::space::WritePurpose;

/// The plan, and the conditions for the next one.
#[derive(Debug, Default)]
pub(super) struct Packing {
    /// The segments of the plan whose rows the cleaner has not collected yet.
    victims: BTreeSet<SegmentNo>,
    /// True if the latest scan found enough dead data for a plan, but the log did not need one.
    is_possible: bool,
    /// True while the relocated rows take all the memory that they may.
    is_paused: bool,
    /// The live bytes at the latest scan.
    live_bytes: u64,
    /// The sum of the changes of `live_bytes` since the latest plan. Relocated frames need padding too, so a plan can
    /// be fruitless. It must not be repeated on the same data.
    changed_bytes: u64,
}

impl Packing {
    /// Records the result of a liveness scan.
    pub(super) const fn on_scan(&mut self, live_bytes: u64, is_paused: bool) {
        self.changed_bytes = self.changed_bytes.saturating_add(self.live_bytes.abs_diff(live_bytes));
        self.live_bytes = live_bytes;
        self.is_paused = is_paused;
        self.is_possible = false;
    }

    /// Makes a plan if the log needs one, and if it would free a segment. Returns true if it has made one.
    ///
    /// `live_bytes` has the segments that the cleaner may choose.
    pub(super) fn plan(&mut self, live_bytes: &BTreeMap<SegmentNo, u64>, log: &Log) -> bool {
        let segment_bytes = log.geometry().segment_bytes;
        let packed_bytes = segment_bytes - segment_bytes / PADDING_DIVISOR;
        let victims = live_bytes.iter().filter(|(_, bytes)| **bytes < packed_bytes);
        let gained_bytes: u64 = victims.clone().map(|(_, bytes)| packed_bytes - bytes).sum();
        // The last destination segment may have to be closed while it is nearly empty.
        self.is_possible = gained_bytes >= segment_bytes && self.changed_bytes >= segment_bytes / 2;
        if !self.is_due(log) {
            return false;
        }
        self.victims = victims.map(|(segment, _)| *segment).collect();
        self.is_possible = false;
        self.changed_bytes = 0;
        true
    }

    /// Returns true if a plan is possible, and appends are rejected with no other relief in sight.
    pub(super) fn is_due(&self, log: &Log) -> bool {
        // On a full file system, the cleaner has no reserve to work in.
        self.is_possible
            && !log.has_log_space(log.free_bytes(), WritePurpose::Data)
            && !log.segments().cannot_create()
            && log.segments().freeable_by_checkpoint(false) == 0
    }

    /// Returns true if the cleaner should continue with the plan.
    pub(super) fn is_running(&self) -> bool {
        !self.victims.is_empty() && !self.is_paused
    }

    pub(super) fn contains(&self, segment: SegmentNo) -> bool {
        self.victims.contains(&segment)
    }

    /// Keeps only the matching segments in the plan.
    pub(super) fn retain(&mut self, is_kept: impl Fn(SegmentNo) -> bool) {
        self.victims.retain(|segment| is_kept(*segment));
    }
}

/// About one part in this many of a destination segment is lost to headers and padding.
const PADDING_DIVISOR: u64 = 16;
