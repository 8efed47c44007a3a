//! Disk-full scenario: a client appends until the logs, which differ in size, are full, and trims everything a while
//! later.
//!
//! It then repeats with another stream. A tier, if present, rejects uploads during the fill. The cluster must
//! recover without being given more space.

use engine::event::Op;

use super::scenario::STREAMS;
use super::worker::Destination;
use super::{Actor, Cluster};
use crate::payload::RecordSpec;
use crate::violation::ScenarioViolation;

/// State of the client that fills the logs. Its replies are ignored; only those of other clients are checked.
#[derive(Debug, Default)]
pub(super) struct LogFiller {
    /// The stream being filled, or `None` during the trim phase.
    filled: Option<usize>,
    until_us: u64,
}

impl Cluster {
    pub(super) fn start_log_filler(&mut self) {
        self.log_filler = Some(LogFiller::default());
        for node in &mut self.nodes {
            node.config.segments_max += self.rng.pick(&[0, 0, 1, 4, 8]);
        }
    }

    /// Returns true while the logs are being filled.
    pub(super) fn is_filling_logs(&self) -> bool {
        self.has_faults && self.log_filler.as_ref().is_some_and(|filler| filler.filled.is_some())
    }

    pub(super) fn drive_log_filler(&mut self) {
        let Some(filler) = self.log_filler.as_mut().filter(|_| self.has_faults) else { return };
        let any = self.rng.pick(&FILLER_STREAMS);
        if self.now_us >= filler.until_us {
            let until_us = self.now_us + self.rng.between(5_000_000, 40_000_000);
            *filler = LogFiller { filled: filler.filled.is_none().then_some(any), until_us };
        }
        let (stream, part) =
            filler.filled.map_or((any, TRIM_ALL), |filled| (filled, RecordSpec::Data(BODY_BYTES, None)));
        let node = self.presumed_leader(self.target(stream).group);
        if self.is_running(node) {
            let attempt = self.next_token(node);
            let append = self.build_append(attempt, stream, &[part]);
            self.submit_to(node, Destination::Local(None), attempt, Op::Append(append));
        }
        self.schedule_actor(Actor::LogFiller, INTERVAL_US);
    }

    /// Deletes the filler's streams, which must always be possible.
    pub(super) fn stop_log_filler(&mut self) -> Result<(), ScenarioViolation> {
        if self.log_filler.is_none() {
            return Ok(());
        }
        self.run_for(RECLAIM_US)?;
        for stream in FILLER_STREAMS {
            self.send_with_retries(&Op::DeleteStream { target: self.target(stream) })?;
        }
        self.run_for(RECLAIM_US)
    }
}

/// Streams that no other client uses.
const FILLER_STREAMS: [usize; 3] = [STREAMS, STREAMS + 2, STREAMS + 4];
const TRIM_ALL: RecordSpec<'_> = RecordSpec::Trim(1 << 60);
const BODY_BYTES: usize = 400_000;
const INTERVAL_US: u64 = 50_000;
/// Maximum time until every log has free space again.
const RECLAIM_US: u64 = 15_000_000;
