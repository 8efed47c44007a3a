//! The search for a record that kills the members of a consumer
//! (docs/contributors/design/subscriptions.md#flow-control-and-retries).
//!
//! When members are lost repeatedly, the leaders mark the turns of their streams as *probes*. A session keeps its
//! probes apart, so that the next loss has few suspects:
//!
//! | Kind | Starts when | The next probe starts when |
//! |---|---|---|
//! | Staggered | The previous probe permits it | This one is committed, or after [`PROBE_US_MAX`] |
//! | Exclusive | No other probe is running | This one is committed |
//!
//! Staggered probes come first, because long jobs would otherwise run one by one after two unrelated crashes.

use std::collections::BTreeSet;

use super::StreamKey;
use crate::event::ProbeKind;

/// The probes of one session.
#[derive(Debug)]
pub(super) struct Probes {
    /// The probe for which the next one waits.
    current: Option<Probe>,
    /// The long jobs that are earlier staggered probes, or may be probes of the member's previous session.
    overtaken: BTreeSet<StreamKey>,
    /// The time by which the member has reported the jobs of its previous session.
    settled_us: u64,
}

#[derive(Debug, Clone, Copy)]
struct Probe {
    stream: StreamKey,
    kind: ProbeKind,
    /// The [offset](model::consumer::EventOrigin::offset) of its last event. `None` while its turn is being read.
    offset: Option<u64>,
    expires_us: u64,
}

impl Probes {
    pub(super) const fn new(now_us: u64) -> Self {
        Self { current: None, overtaken: BTreeSet::new(), settled_us: now_us + SETTLING_US }
    }

    /// Returns the stream of the probe for which the next one waits.
    pub(super) fn current(&self) -> Option<StreamKey> {
        self.current.map(|probe| probe.stream)
    }

    /// Starts a probe. Returns false if it must wait for another one.
    pub(super) fn try_start(&mut self, now_us: u64, stream: StreamKey, kind: ProbeKind) -> bool {
        let is_alone = self.overtaken.is_empty() && now_us >= self.settled_us;
        let may_start = self.current.is_none() && (kind == ProbeKind::Staggered || is_alone);
        if may_start {
            self.current = Some(Probe { stream, kind, offset: None, expires_us: now_us + PROBE_US_MAX });
        }
        may_start
    }

    /// Records that a probe's turn has been read. `offset` is that of its last event, if it has yielded any.
    pub(super) fn on_read(&mut self, now_us: u64, stream: StreamKey, offset: Option<u64>) {
        if let Some(probe) = self.current.take_if(|probe| probe.stream == stream && probe.offset.is_none()) {
            self.current = offset.map(|_| Probe { offset, expires_us: now_us + PROBE_US_MAX, ..probe });
        }
    }

    /// Applies a report. `probed_offset` is that of the last probe that the member has committed or failed.
    pub(super) fn on_report(&mut self, now_us: u64, probed_offset: u64, long_jobs: &BTreeSet<StreamKey>) {
        if now_us < self.settled_us {
            self.overtaken.extend(long_jobs);
        }
        self.current.take_if(|probe| probe.offset.is_some_and(|offset| offset <= probed_offset));
    }

    /// Stops waiting for a probe that takes too long. The member may have dropped it, or its stream may be deleted.
    ///
    /// `long_jobs` has the streams of the member's long jobs. `is_congested` is true if events wait for a handler.
    pub(super) fn expire(&mut self, now_us: u64, long_jobs: &BTreeSet<StreamKey>, is_congested: bool) {
        if let Some(probe) = &mut self.current {
            if probe.kind == ProbeKind::Exclusive && (is_congested || long_jobs.contains(&probe.stream)) {
                probe.expires_us = now_us + PROBE_US_MAX;
            } else if now_us >= probe.expires_us {
                self.overtaken.insert(probe.stream);
                self.current = None;
            }
        }
        self.overtaken.retain(|stream| long_jobs.contains(stream));
    }
}

/// The time after which the next probe starts without a commit of the last one.
const PROBE_US_MAX: u64 = 10_000_000;
/// A member reports a job once that has run for a second, and reports every second.
const SETTLING_US: u64 = 3_000_000;
