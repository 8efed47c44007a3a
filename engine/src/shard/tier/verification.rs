//! Verification of chunks: before an eviction, and in a pass of the scrubber that an operator has started.
//!
//! Reads do not open a chunk while the disk has its records, so nothing else would notice in time that it has rotted.
//!
//! ```text
//! segments due for eviction -> a round: download the chunks that overlap their arrival times -> evicted
//!                                          |-- corrupt or missing --> reported for repair, which keeps the segments
//!                                          |-- has LOST frames -----> their records are read, which lists them
//!                                          |-- unreachable ---------> retried; evicted unverified if space runs out
//! ```
//!
//! Every replica does this for itself. See docs/contributors/design/tier.md#verification-before-eviction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::GroupId;
use tiering::{Chunk, ChunkId, ChunkList};

use crate::event::{Effect, Now, TierJob};
use crate::log::SegmentNo;
use crate::shard::groups::Groups;
use crate::shard::groups::arrivals::Arrivals;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::stream::span::RecordSpan;

/// The verifications of a shard.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    round: Option<Round>,
    results: RecentResults,
    /// The chunks that the scrubber's pass has yet to verify.
    scrubbed: Walk,
    in_flight: BTreeMap<(GroupId, ChunkId), (Chunk, Requester)>,
    /// Records that chunks lack, and that have not been read yet. They come from a bounded number of jobs, because no
    /// job starts while there are any.
    omitted: VecDeque<RecordSpan>,
    /// The time of the last result from the bucket, or of the start of the round.
    progress_us: u64,
    /// True from a lasting failure until the next success.
    is_failing: bool,
    /// The time from which the next poll has work, unless a result comes first.
    poll_at_us: Option<u64>,
    /// The earliest time for the next job after a failure.
    retry_at_us: u64,
    /// The time at which a follower next reports its corrupt chunks to their leaders.
    pub(crate) report_at_us: u64,
}

/// The verification of the chunks of some segments.
#[derive(Debug)]
struct Round {
    segments: Vec<SegmentNo>,
    walk: Walk,
    /// True if the walk must be repeated, because a merge may have replaced chunks while it waited for downloads.
    has_waited: bool,
    /// True if the arrival times of the segments are unknown, so that any chunk may have their records.
    is_undated: bool,
}

/// The chunks that recent rounds have checked.
///
/// Arrival times have whole seconds, and a chunk can span many segments. Consecutive rounds therefore need some of the
/// same chunks. They share the results for [`REUSE_US`], and until [`AMPLIFICATION_MAX`] permits new downloads.
#[derive(Debug, Default)]
struct RecentResults {
    checked: BTreeSet<(GroupId, ChunkId)>,
    downloaded_bytes: u64,
    /// The size of the segments of the completed rounds.
    released_bytes: u64,
    /// The end of the first of these rounds.
    since_us: Option<u64>,
}

/// A search through versions of the chunk lists of some groups.
#[derive(Debug, Default)]
struct Walk {
    /// The remaining groups, each with the periods whose chunks are wanted. The last one is being searched.
    groups: Vec<(GroupId, ChunkList, Vec<Arrivals>)>,
    position: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requester {
    Eviction,
    Scrubber,
}

impl Verifier {
    /// Returns true if verification is not expected to complete soon.
    pub(super) const fn is_failing(&self) -> bool {
        self.is_failing
    }

    /// Returns true while the scrubber's pass has chunks to verify.
    pub(crate) fn is_scrubbing(&self) -> bool {
        !self.scrubbed.groups.is_empty()
    }

    pub(super) const fn next_us(&self) -> Option<u64> {
        self.poll_at_us
    }

    /// Starts no further work.
    pub(super) const fn stop(&mut self) {
        self.poll_at_us = None;
    }

    /// Starts to verify all chunks of the groups that no other node leads.
    pub(crate) fn start_scrub(&mut self, groups: &Groups) {
        let is_own = |group: &Group| group.replica.is_leader() || group.replica.leader().is_none();
        self.scrubbed = Walk::new(groups, |group| is_own(group).then_some(Arrivals::ALL).into_iter().collect());
    }

    /// Records the end of a job. `omitted` is `None` if the bucket was unavailable.
    pub(crate) fn on_job_done(&mut self, now: Now, key: (GroupId, ChunkId), omitted: Option<Vec<RecordSpan>>) {
        let (chunk, requester) = self.in_flight.remove(&key).expect("a verification is in flight");
        let Some(omitted) = omitted else {
            self.retry_at_us = now.mono_us + RETRY_US;
            self.is_failing |= now.mono_us >= self.progress_us + FAILING_US;
            if requester == Requester::Scrubber {
                // The walk has only this job in flight, and stays in its group until the next one.
                self.scrubbed.position = self.scrubbed.position.saturating_sub(1);
            }
            return;
        };
        self.progress_us = now.mono_us;
        self.is_failing = false;
        self.omitted.extend(omitted);
        if requester == Requester::Eviction {
            self.results.checked.insert(key);
            self.results.downloaded_bytes += u64::from(chunk.frames_bytes);
        }
    }

    /// Returns the next records that a chunk lacks. The caller must read them from the tier.
    pub(crate) fn take_omitted(&mut self, now: Now) -> Option<RecordSpan> {
        let records = self.omitted.pop_front()?;
        self.progress_us = now.mono_us;
        Some(records)
    }

    /// Advances the verifications. Returns the segments of a round that has ended.
    ///
    /// `due` are the segments that wait for their eviction. `is_reading` is true while omitted records are being read.
    /// With `may_verify_all`, a round does not wait for the arrival times of its segments.
    pub(super) fn poll(
        &mut self,
        step: &mut Step<'_>,
        due: &BTreeSet<SegmentNo>,
        is_reading: bool,
        may_verify_all: bool,
    ) -> Vec<SegmentNo> {
        self.poll_at_us = None;
        self.round.take_if(|round| !round.segments.iter().any(|segment| due.contains(segment)));
        // The times select far fewer chunks.
        self.round.take_if(|round| round.is_undated && round.segments.iter().any(|it| step.groups.is_dated(*it)));
        // An earlier outage must not excuse the next eviction.
        self.is_failing &= !due.is_empty();
        if due.is_empty() && self.scrubbed.groups.is_empty() && self.omitted.is_empty() {
            return Vec::new();
        }
        let now_us = step.now.mono_us;
        if self.round.is_none() && !due.is_empty() {
            self.start_round(step, due, may_verify_all);
        }
        self.poll_at_us = Some(now_us + RETRY_US);
        if is_reading || !self.omitted.is_empty() {
            self.is_failing |= now_us >= self.progress_us + READ_STALL_US;
            return Vec::new();
        }
        if now_us < self.retry_at_us {
            self.poll_at_us = Some(self.retry_at_us);
            return Vec::new();
        }
        if self.round.is_some() {
            return self.advance_round(step);
        }
        if self.in_flight.is_empty() && self.is_scrubbing() {
            match self.scrubbed.next(step, |_| true) {
                Some((group, chunk)) => self.start_job(step, group, chunk, Requester::Scrubber),
                None => self.poll_at_us = Some(now_us),
            }
        }
        Vec::new()
    }

    fn start_round(&mut self, step: &Step<'_>, due: &BTreeSet<SegmentNo>, may_verify_all: bool) {
        let dated = due.iter().copied().filter(|segment| step.groups.is_dated(*segment));
        let mut segments: Vec<_> = dated.take(ROUND_SEGMENTS_MAX).collect();
        let is_undated = segments.is_empty();
        if is_undated && may_verify_all {
            segments.extend(due);
        }
        if segments.is_empty() {
            return;
        }
        let RecentResults { downloaded_bytes, released_bytes, since_us, .. } = self.results;
        let may_download = downloaded_bytes <= released_bytes * AMPLIFICATION_MAX;
        let reuse_us = if may_download { REUSE_US } else { REUSE_US_MAX };
        if since_us.is_none_or(|since_us| step.now.mono_us >= since_us + reuse_us) {
            self.results = RecentResults::default();
        }
        self.progress_us = step.now.mono_us;
        let walk = Walk::for_segments(step.groups, &segments);
        self.round = Some(Round { segments, walk, has_waited: false, is_undated });
    }

    fn advance_round(&mut self, step: &mut Step<'_>) -> Vec<SegmentNo> {
        while self.in_flight.len() < JOBS_MAX
            && let Some(round) = &mut self.round
        {
            let is_new = |key| !self.results.checked.contains(&key);
            if let Some((group, chunk)) = round.walk.next(step, is_new) {
                round.has_waited = true;
                if !self.in_flight.contains_key(&(group, chunk.id)) {
                    self.start_job(step, group, chunk, Requester::Eviction);
                }
            } else if !round.walk.groups.is_empty() {
                self.poll_at_us = Some(step.now.mono_us);
                break;
            } else if !round.has_waited {
                return self.end_round(step);
            } else if self.in_flight.is_empty() {
                round.walk = Walk::for_segments(step.groups, &round.segments);
                round.has_waited = false;
            } else {
                break;
            }
        }
        Vec::new()
    }

    fn end_round(&mut self, step: &Step<'_>) -> Vec<SegmentNo> {
        let Round { segments, .. } = self.round.take().expect("a round is in progress");
        self.is_failing = false;
        self.results.since_us.get_or_insert(step.now.mono_us);
        self.results.released_bytes += segments.len() as u64 * step.log.geometry().segment_bytes;
        self.poll_at_us = Some(step.now.mono_us);
        segments
    }

    fn start_job(&mut self, step: &mut Step<'_>, group: GroupId, chunk: Chunk, requester: Requester) {
        self.in_flight.insert((group, chunk.id), (chunk, requester));
        step.effects.push(Effect::Tier(TierJob::Verify(group, chunk)));
    }
}

impl Walk {
    fn new(groups: &Groups, periods_of: impl Fn(&Group) -> Vec<Arrivals>) -> Self {
        let of_group = |group: &Group| {
            let periods = periods_of(group);
            (!periods.is_empty()).then(|| (group.id, group.applied.tiered.chunks.snapshot(), periods))
        };
        Self { groups: groups.iter().filter_map(of_group).collect(), position: 0 }
    }

    fn for_segments(groups: &Groups, segments: &[SegmentNo]) -> Self {
        if !segments.iter().all(|segment| groups.is_dated(*segment)) {
            return Self::new(groups, |_| vec![Arrivals::ALL]);
        }
        Self::new(groups, |group| segments.iter().filter_map(|segment| group.arrivals.of(*segment)).collect())
    }

    /// Returns the next wanted chunk that its group still lists and that `is_new` accepts. Returns `None` at the end,
    /// and when the step has no work left.
    fn next(&mut self, step: &mut Step<'_>, is_new: impl Fn((GroupId, ChunkId)) -> bool) -> Option<(GroupId, Chunk)> {
        while step.cx.work.units() < WALKING_WORK_MAX {
            let (group, chunks, periods) = self.groups.last()?;
            let listed = step.groups.slot(*group).map(|slot| &step.groups[slot].applied.tiered.chunks);
            let is_wanted = |chunk: &Chunk| {
                periods.iter().any(|period| period.overlaps(chunk.arrived_s))
                    && is_new((*group, chunk.id))
                    && listed.is_some_and(|listed| listed.contains(chunk.id))
            };
            let slice = chunks.iter_from(self.position).take(SLICE_CHUNKS);
            let found = slice.copied().enumerate().find(|(_, chunk)| is_wanted(chunk));
            step.cx.work.add(SLICE_COST);
            if let Some((offset, chunk)) = found {
                self.position += offset + 1;
                return Some((*group, chunk));
            }
            self.position += SLICE_CHUNKS;
            if self.position >= chunks.len() {
                self.groups.pop();
                self.position = 0;
            }
        }
        None
    }
}

/// The number of chunks that a shard downloads concurrently.
const JOBS_MAX: usize = 4;
/// The number of segments in a round. None of them is evicted before the round ends.
const ROUND_SEGMENTS_MAX: usize = 4;
/// The time for which later rounds rely on the results of a round.
const REUSE_US: u64 = 10_000_000;
/// Results are kept for longer while the verified frames exceed this multiple of the evicted bytes.
const AMPLIFICATION_MAX: u64 = 4;
/// The time after which results expire even then.
const REUSE_US_MAX: u64 = 3_600_000_000;
/// The pause after a failed job, and the interval of the polls while a verification waits.
const RETRY_US: u64 = 500_000;
/// A failure counts as lasting if the bucket has returned no result for this long.
const FAILING_US: u64 = 1_000_000;
/// The same for a read of omitted records, which is retried without reporting its failures.
const READ_STALL_US: u64 = 5_000_000;
/// A walk searches this many chunks at a time, for `SLICE_COST`, while the step's work is below `WALKING_WORK_MAX`.
const SLICE_CHUNKS: usize = 1024;
const SLICE_COST: u64 = 16;
const WALKING_WORK_MAX: u64 = 512;
