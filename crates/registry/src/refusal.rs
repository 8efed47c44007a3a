//! The error type of administrative requests.

use model::Failure;
use model::kafka::ErrorCode;
use serde::{Deserialize, Serialize};

use crate::serde_remote::error_code;

/// A Kafka error with a message for the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The error code.
    #[serde(with = "error_code")]
    pub code: ErrorCode,
    /// The explanation.
    pub message: String,
}

impl Refusal {
    /// Returns a refusal with this code and message.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(super) fn undecodable_row() -> Self {
        Self::new(
            ErrorCode::UnknownServerError,
            "cannot decode the stored metadata; a newer version of Millrace may have written it",
        )
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorCode::for_admin(&failure), failure.to_string())
    }
}
