//! The `tracing` events about the retries of one call or session.
//!
//! An election or an expired token causes a few retries, which are debug events. A longer failure is a warning, because
//! the application would otherwise seem to hang.

use std::io;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::error::{Error, ErrorKind};

/// The failures since the last progress.
#[derive(Debug, Default)]
pub(crate) struct RetryLog {
    failing_since: Option<Instant>,
    warned_at: Option<Instant>,
}

impl RetryLog {
    /// Logs that an attempt at the address `node` has failed, and will be retried.
    pub(crate) fn record_retry(&mut self, node: &str, error: &Error) {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let has_waited = error.kind() == ErrorKind::Timeout || error.io_kind() == Some(io::ErrorKind::TimedOut);
        let is_due = self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL);
        let failing_secs = failing_for.as_secs();
        if is_due && (has_waited || failing_for >= WARNING_DELAY) {
            self.warned_at = Some(Instant::now());
            warn!(node, %error, failing_secs, "request is failing; retrying");
        } else {
            debug!(node, %error, failing_secs, "attempt failed; retrying");
        }
    }

    /// Logs the end of a failure that has caused a warning.
    pub(crate) fn record_progress(&mut self) {
        let Some(failing_since) = self.failing_since.take() else { return };
        if self.warned_at.take().is_some() {
            info!(failing_secs = failing_since.elapsed().as_secs(), "request has recovered");
        }
    }
}

/// Longer than an election.
const WARNING_DELAY: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
