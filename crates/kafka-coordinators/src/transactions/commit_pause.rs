//! The pause of commits during which a backup reads its cut (docs/contributors/design/backups.md).
//!
//! The backup does not rely on the pause. It compares the coordinator's count of commits before and after reading, and
//! starts again if that has changed. A pause may therefore end at any time, and needs no durable state.

use super::limits::COMMIT_PAUSE_MS_MAX;

/// The latest pause of one coordinator, in monotonic milliseconds.
#[derive(Debug, Default)]
pub(super) struct CommitPause {
    start_ms: u64,
    end_ms: u64,
}

impl CommitPause {
    /// Starts a pause of up to `duration_ms`, or ends the current one if that is 0.
    ///
    /// A pause is never extended, and the next one starts only after as much time as it took. No sequence of requests
    /// can therefore stop commits for more than half of the time.
    pub(super) fn request(&mut self, now_ms: u64, duration_ms: u32) {
        if duration_ms == 0 {
            self.end_ms = self.end_ms.min(now_ms);
        } else if now_ms >= self.end_ms + (self.end_ms - self.start_ms) {
            self.start_ms = now_ms;
            self.end_ms = now_ms + u64::from(duration_ms.min(COMMIT_PAUSE_MS_MAX));
        }
    }

    pub(super) const fn is_active(&self, now_ms: u64) -> bool {
        now_ms < self.end_ms
    }

    pub(super) const fn end_ms(&self) -> u64 {
        self.end_ms
    }
}
