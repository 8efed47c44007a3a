//! The names that callers give their batches, so that any process can repeat an append.

use crate::error::{Error, Result};

/// The maximum length of an idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// The valid key of one batch.
#[derive(Debug)]
pub(crate) struct IdempotencyKey {
    pub(crate) text: String,
}

impl IdempotencyKey {
    pub(crate) fn new(text: String) -> Result<Self> {
        let bytes = text.len();
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes) {
            let message = format!("an idempotency key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {bytes}");
            return Err(Error::invalid_input(message));
        }
        Ok(Self { text })
    }
}
