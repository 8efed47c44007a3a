//! A check of `millrace doctor`, and its outcome.

use serde::Serialize;

use super::subject::Subject;

/// One row of the report.
pub(super) struct Check {
    /// The name, on which scripts may depend.
    pub(super) name: &'static str,
    /// The condition under which the check passes.
    pub(super) wanted: &'static str,
    pub(super) run: fn(&Subject) -> Outcome,
}

/// The result of a check.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) status: Status,
    pub(super) found: String,
    /// Present for a warning or failure.
    pub(super) fix: Option<String>,
}

/// Ordered by severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Status {
    /// The check does not apply to the settings, or cannot run on this machine.
    Skip,
    Pass,
    /// A server would start, but would be slower or less safe than it could be.
    Warn,
    /// A server would not start, or could not use a configured feature.
    Fail,
}

impl Status {
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Skip => "SKIP",
            Self::Pass => "PASS",
            Self::Warn => "WARN",
            Self::Fail => "FAIL",
        }
    }
}

impl Outcome {
    pub(super) fn skip(reason: impl Into<String>) -> Self {
        Self { status: Status::Skip, found: reason.into(), fix: None }
    }

    pub(super) fn pass(found: impl Into<String>) -> Self {
        Self { status: Status::Pass, found: found.into(), fix: None }
    }

    pub(super) fn warn(found: impl Into<String>, fix: &str) -> Self {
        Self { status: Status::Warn, found: found.into(), fix: Some(fix.to_owned()) }
    }

    pub(super) fn fail(found: impl Into<String>, fix: &str) -> Self {
        Self { status: Status::Fail, found: found.into(), fix: Some(fix.to_owned()) }
    }
}

/// Splits a message of the server, in which the advice follows the first sentence, into the finding and the fix.
pub(super) fn split_advice<'a>(message: &'a str, default_fix: &'a str) -> (&'a str, &'a str) {
    message.split_once(". ").unwrap_or((message, default_fix))
}
