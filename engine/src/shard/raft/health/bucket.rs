//! Detection of an unavailable bucket.
//!
//! A node that leads nothing does not use its bucket, so every node of a cluster probes it periodically. The verdict
//! changes after two consecutive probes agree. Chunk uploads that keep failing count too, even if probes succeed.

use crate::event::BucketAccess;

/// Observations of the tier's bucket and the Express buckets.
#[derive(Debug, Default)]
pub(super) struct BucketMonitor {
    /// The start of the latest probe.
    started_us: Option<u64>,
    is_probing: bool,
    /// The result of the latest completed probe.
    latest: Option<BucketAccess>,
    /// The verdict, and the start of the last probe that confirmed it.
    confirmed: Option<(BucketAccess, u64)>,
    /// The first and the last of a series of failed uploads.
    upload_failures_us: Option<(u64, u64)>,
}

impl BucketMonitor {
    /// Returns whether to start a probe now, and records the start. `is_peer_failing` shortens the interval.
    pub(super) fn start_probe(&mut self, now_us: u64, is_peer_failing: bool) -> bool {
        let is_quiet = self.is_settled() && self.access(now_us) == BucketAccess::FULL && !is_peer_failing;
        let has_failed_upload = self.upload_failures_us.is_some_and(|(_, last_us)| now_us < last_us + INTERVAL_US);
        let interval_us = if is_quiet && !has_failed_upload { INTERVAL_US } else { FAULT_INTERVAL_US };
        // Probes start at multiples of the interval, so that the shards of a node can share one.
        let is_due = self.started_us.is_none_or(|started_us| now_us / interval_us > started_us / interval_us);
        if self.is_probing || !is_due {
            return false;
        }
        self.started_us = Some(now_us);
        self.is_probing = true;
        true
    }

    /// Records the result of the probe in flight.
    pub(super) fn record_probe(&mut self, access: BucketAccess) {
        self.is_probing = false;
        if self.latest.replace(access).unwrap_or(BucketAccess::FULL) != access {
            return;
        }
        if access.tier && self.confirmed.is_some_and(|(before, _)| !before.tier) {
            // The outage that has just ended explains the failed uploads.
            self.upload_failures_us = None;
        }
        self.confirmed = self.started_us.map(|started_us| (access, started_us));
    }

    /// Records the result of a chunk upload.
    pub(super) fn record_upload(&mut self, now_us: u64, is_ok: bool) {
        let series = self.upload_failures_us.filter(|(_, last_us)| now_us < last_us + UPLOAD_GAP_US_MAX);
        self.upload_failures_us = (!is_ok).then(|| (series.map_or(now_us, |(first_us, _)| first_us), now_us));
    }

    /// Returns the verdict. Buckets count as available until a failure is confirmed.
    pub(super) fn access(&self, now_us: u64) -> BucketAccess {
        let probed = self.confirmed.map_or(BucketAccess::FULL, |(access, _)| access);
        let uploads_fail = self.upload_failures_us.is_some_and(|(first_us, last_us)| {
            last_us - first_us >= UPLOADS_FAIL_US && now_us < last_us + UPLOAD_MEMORY_US
        });
        BucketAccess { tier: probed.tier && !uploads_fail, ..probed }
    }

    /// Returns whether there is a verdict and the latest probe agrees with it.
    pub(super) fn is_settled(&self) -> bool {
        self.confirmed.is_some_and(|(access, _)| self.latest == Some(access))
    }

    /// Returns the start of the last probe that confirmed the verdict.
    pub(super) fn confirmed_us(&self) -> Option<u64> {
        self.confirmed.map(|(_, started_us)| started_us)
    }
}

const INTERVAL_US: u64 = 10_000_000;
/// The probe interval while this node or a peer has a bucket fault.
const FAULT_INTERVAL_US: u64 = 1_000_000;
/// Uploads that fail for this long without one success make the bucket unavailable.
const UPLOADS_FAIL_US: u64 = 10_000_000;
/// Failed uploads that are further apart belong to different series.
const UPLOAD_GAP_US_MAX: u64 = 120_000_000;
/// A node that has transferred its groups uploads nothing, so its upload failures expire after this time.
const UPLOAD_MEMORY_US: u64 = 300_000_000;
