//! Key compaction: the job that rewrites a stream so that only the newest record of each key remains
//! (docs/contributors/design/compaction.md).
//!
//! ```text
//! Begin: the shard picks a stream that is due
//!   -> map:     Read the dirty records, and note the last sequence number of each key
//!   -> rewrite: Read the stream from its start, and Append the survivors to a new part of the base
//!      -> CompletePart: the shard replaces the rewritten records with that part, and the next part begins
//!   -> Finish:  the same for the last part
//! ```
//!
//! A pass ends at the last stable offset, and drops aborted records and markers. A base therefore needs no aborted
//! ranges, and the switch drops them with the records.
//!
//! [`Compactor`] is a deterministic state machine with one request in flight. It does all work that grows with the
//! number of records, so the server runs it on a thread of its own. It can be dropped at any point: the shard
//! removes the parts that it has not switched to, and a later pass continues after the others.

pub(crate) mod frame_writer;
mod key_map;
mod mapping;
mod rewrite;
pub(crate) mod schedule;
mod source;
mod window;

use model::{BasinId, Failure, StreamName, Unavailable};

use self::key_map::KeyMap;
use self::mapping::Mapping;
use self::rewrite::Rewrite;
pub use self::source::PassError;
use crate::event::{
    CompactionRequest, Op, PassFilter, PassOutcome, PassPlan, PassSummary, Reply, ScanCursor, ScanResult,
};

/// The memory that a pass needs, in bytes: one read, one append, the cached frames, the codecs for one batch, and the
/// key map of a short pass. A long pass also needs [`Compactor::long_map_bytes`].
pub const BUFFER_BYTES: usize = 40 << 20;

/// One round over the streams of a shard, with a pass for each stream that is due.
#[derive(Debug)]
pub struct Compactor {
    hash_key: [u8; 16],
    map_bytes_max: usize,
    filter: PassFilter,
    /// See [`Compactor::allow_parts`].
    part_bytes_min: u64,
    /// The position at which the scan continues after the current pass.
    cursor: Option<ScanCursor>,
    pass: Option<(PassPlan, Phase)>,
    request: CompactionRequest,
    /// The time that the current request has waited for retries, in milliseconds.
    waited_ms: u32,
    report: Option<PassReport>,
}

/// The next action of a [`Compactor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Send [`Compactor::request`].
    Continue,
    /// Send [`Compactor::request`] after this many milliseconds.
    RetryAfterMs(u32),
    /// The round is over.
    Done,
}

/// The result of a pass that rewrote a stream or failed, for the server log.
#[derive(Debug)]
pub struct PassReport {
    /// The stream's basin.
    pub basin: BasinId,
    /// The stream's name.
    pub stream: StreamName,
    /// The description of the new base, or the reason why there is none.
    pub result: Result<PassSummary, PassError>,
}

#[derive(Debug)]
enum Phase {
    Mapping(Box<Mapping>),
    Rewriting(Box<Rewrite>),
    /// The outcome has been sent. Holds the result to report, if there is one.
    Finishing(Option<Result<PassSummary, PassError>>),
}

impl Compactor {
    /// Starts a round. `hash_key` must be secret, or a client could remove another client's records with a key that has
    /// the same hash. A pass that finds more keys than fit in `map_bytes_max` reads the stream several times.
    #[must_use]
    pub fn new(hash_key: [u8; 16], map_bytes_max: usize, filter: PassFilter) -> Self {
        let request = CompactionRequest::Begin(ScanCursor::default(), filter);
        Self {
            hash_key,
            map_bytes_max,
            filter,
            part_bytes_min: u64::MAX,
            cursor: None,
            pass: None,
            request,
            waited_ms: 0,
            report: None,
        }
    }

    /// Lets passes divide a base into parts of at least `bytes_min` metered bytes.
    pub const fn allow_parts(&mut self, bytes_min: u64) {
        self.part_bytes_min = bytes_min;
    }

    /// Returns the operation to send to the shard next.
    #[must_use]
    pub fn request(&self) -> Op {
        Op::Compaction(Box::new(self.request.clone()))
    }

    /// Handles the reply to the last request.
    pub fn on_reply(&mut self, reply: Reply) -> Progress {
        let delay_ms = self.pass.as_ref().and_then(|(_, phase)| retry_delay_ms(phase, &reply));
        if let Some(delay_ms) = delay_ms.filter(|_| self.waited_ms < WAIT_MS_MAX) {
            self.waited_ms = self.waited_ms.saturating_add(delay_ms.max(RETRY_MS_MIN));
            return Progress::RetryAfterMs(delay_ms);
        }
        self.waited_ms = 0;
        let request = match self.pass.take() {
            None => self.on_scanned(reply),
            Some((plan, phase)) => self.advance_pass(plan, phase, reply),
        };
        let begin = |cursor| CompactionRequest::Begin(cursor, self.filter);
        let Some(request) = request.or_else(|| self.cursor.take().map(begin)) else {
            return Progress::Done;
        };
        self.request = request;
        Progress::Continue
    }

    /// Returns the plan of the current pass. During a pass, handling a reply may take long.
    #[must_use]
    pub fn plan(&self) -> Option<&PassPlan> {
        self.pass.as_ref().map(|(plan, _)| plan)
    }

    /// Returns the size of the key map in bytes, during a pass that is not short. The map takes no memory before the
    /// first reply of the pass.
    #[must_use]
    pub fn long_map_bytes(&self) -> Option<usize> {
        self.plan().filter(|plan| !plan.is_short()).map(|plan| KeyMap::bytes(plan.keys_max(), self.map_bytes_max))
    }

    /// Returns the report on the pass that ended last, once.
    pub const fn take_report(&mut self) -> Option<PassReport> {
        self.report.take()
    }

    fn on_scanned(&mut self, reply: Reply) -> Option<CompactionRequest> {
        // A failure means that the shard is draining, or is a class shard that this node does not run.
        let Reply::Compaction(result) = reply else { return None };
        let ScanResult { plan, next } = *result;
        self.cursor = next;
        let plan = plan?;
        let map = KeyMap::new(self.hash_key, plan.keys_max(), self.map_bytes_max);
        let next = self.continue_mapping(&plan, Box::new(Mapping::new(&plan, map)));
        Some(self.enter(plan, next))
    }

    /// Returns the next request of the pass, or `None` if it is over.
    fn advance_pass(&mut self, plan: PassPlan, phase: Phase, reply: Reply) -> Option<CompactionRequest> {
        let next = match (phase, reply) {
            (Phase::Finishing(result), reply) => {
                let result = match (result, reply) {
                    (Some(Ok(_)), Reply::Failed(failure)) => Some(Err(PassError::Shard(failure))),
                    (result, _) => result,
                };
                self.report = result.map(|result| PassReport { basin: plan.basin, stream: plan.name, result });
                return None;
            }
            (_, Reply::Failed(failure)) => Err(PassError::Shard(failure)),
            (Phase::Mapping(mut mapping), reply) => {
                mapping.add(&plan, reply).and_then(|()| self.continue_mapping(&plan, mapping))
            }
            (Phase::Rewriting(rewrite), Reply::Appended(_) | Reply::Done) => self.continue_rewrite(&plan, rewrite),
            (Phase::Rewriting(mut rewrite), reply) => {
                rewrite.add(&plan, reply).and_then(|()| self.continue_rewrite(&plan, rewrite))
            }
        };
        Some(self.enter(plan, next))
    }

    fn enter(&mut self, plan: PassPlan, next: Transition) -> CompactionRequest {
        let (phase, request) = next.unwrap_or_else(|error| {
            let request = CompactionRequest::Finish { pass: plan.id, outcome: PassOutcome::Failed };
            (Phase::Finishing(Some(Err(error))), request)
        });
        self.pass = Some((plan, phase));
        request
    }

    fn continue_mapping(&self, plan: &PassPlan, mut mapping: Box<Mapping>) -> Transition {
        if let Some(read) = mapping.next_read(plan) {
            return Ok((Phase::Mapping(mapping), read));
        }
        let PassSummary { end_seq_num, next_arrived_s, .. } = mapping.summary();
        let has_work =
            end_seq_num > plan.dirty_seq_num || (plan.has_expired_tombstones && end_seq_num > plan.first_seq_num);
        if let Some(arrived_s) = next_arrived_s.filter(|_| !has_work) {
            let outcome = PassOutcome::WithinMinLag { arrived_s };
            return Ok((Phase::Finishing(None), CompactionRequest::Finish { pass: plan.id, outcome }));
        }
        self.continue_rewrite(plan, Box::new(Rewrite::new(plan, *mapping)))
    }

    fn continue_rewrite(&self, plan: &PassPlan, mut rewrite: Box<Rewrite>) -> Transition {
        let part_bytes = self.part_bytes_min.max(plan.input_bytes / PART_DIVISOR).max(1);
        if let Some(request) = rewrite.next_request(plan, part_bytes)? {
            return Ok((Phase::Rewriting(rewrite), request));
        }
        let summary = rewrite.finish();
        let outcome = PassOutcome::Rewritten(summary.clone());
        Ok((Phase::Finishing(Some(Ok(summary))), CompactionRequest::Finish { pass: plan.id, outcome }))
    }
}

/// The next phase of a pass, and the request with which it starts.
type Transition = Result<(Phase, CompactionRequest), PassError>;

/// Returns the delay before a request is repeated, if it had no effect and may soon succeed.
fn retry_delay_ms(phase: &Phase, reply: &Reply) -> Option<u32> {
    let Reply::Failed(Failure::Unavailable(reason)) = reply else { return None };
    if let Unavailable::Busy { retry_after_ms } = reason {
        return Some(*retry_after_ms);
    }
    // Uploads free the log, and so does the cleaner after earlier parts. Any other wait would only hold the reserve.
    let has_freed_space = matches!(phase, Phase::Rewriting(rewrite) if rewrite.parts_count > 0);
    let frees_space =
        matches!(reason, Unavailable::TierBehind) || (matches!(reason, Unavailable::LogFull) && has_freed_space);
    frees_space.then_some(SPACE_RETRY_MS)
}

/// A part has this fraction of the bytes that its pass reads. That bounds the extra space, and the number of parts.
const PART_DIVISOR: u64 = 16;
/// The time for which one request is repeated before the pass fails. Each retry counts as at least `RETRY_MS_MIN`.
const WAIT_MS_MAX: u32 = 30_000;
const RETRY_MS_MIN: u32 = 100;
const SPACE_RETRY_MS: u32 = 1000;
