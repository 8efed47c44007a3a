//! The names that callers give their batches, so that any process can repeat an append.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Result};

/// The maximum length of an idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// The valid key of one batch.
#[derive(Debug)]
pub(crate) struct IdempotencyKey {
    pub(crate) text: String,
    /// A time before the first attempt of the batch.
    pub(crate) created_at: Instant,
}

impl IdempotencyKey {
    pub(crate) fn new(text: String) -> Result<Self> {
        let bytes = text.len();
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes) {
            let message = format!("an idempotency key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {bytes}");
            return Err(Error::invalid_input(message));
        }
        Ok(Self { text, created_at: Instant::now() })
    }

    /// Returns true if a server with the default window still has the key of any attempt that it has stored.
    pub(crate) fn is_recent(&self) -> bool {
        self.created_at.elapsed() < RECENT_TIME
    }
}

/// The server's default window, less a minute for the next attempt.
pub(crate) const RECENT_TIME: Duration = Duration::from_secs(240);
