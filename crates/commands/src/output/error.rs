//! Error reports: the message, a hint about what to do, and the exit status.

use std::error::Error;
use std::io;
use std::process::ExitCode;

use api::Code;
use api::status::{AUDIT_LOG_DENIAL, LOST_FOUND_DENIAL};
use client::{ConfigError, ErrorDetail, ErrorKind};

use super::streams::{ClosedPipe, note, note_lines};
use crate::http::HttpError;

/// Exit status if the command failed, for example because the server rejected a request.
pub const EXIT_FAILURE: u8 = 1;
/// Exit status for a wrong argument.
pub const EXIT_USAGE: u8 = 2;
/// Exit status if the server is unreachable.
pub const EXIT_UNREACHABLE: u8 = 3;
/// Exit status if records were sent, and may or may not have been appended.
pub const EXIT_UNKNOWN_OUTCOME: u8 = 4;
/// The status that a shell reports for SIGINT.
pub const EXIT_INTERRUPTED: u8 = 130;
/// The status that a shell reports for SIGPIPE. It is not 0, because the output is incomplete.
pub const EXIT_PIPE: u8 = 141;

/// An error with a hint or an exit status of its own. It can also be the context of another error.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[must_use]
pub struct CommandError {
    message: String,
    details: String,
    hint: Option<String>,
    status: Option<u8>,
}

impl CommandError {
    /// Creates an error. The message states what failed, on which object, and why.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), details: String::new(), hint: None, status: None }
    }

    /// Sets the lines that follow the message, such as a list. The names in them must be escaped already.
    pub fn details(self, details: String) -> Self {
        Self { details, ..self }
    }

    /// Sets the advice about what to do next.
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Sets the exit status.
    pub fn status(self, status: u8) -> Self {
        Self { status: Some(status), ..self }
    }
}

/// Prints an error and its hint to standard error, and returns the exit status. A closed pipe prints nothing.
///
/// The message and the hint are one line each, because they can contain untrusted names and responses.
pub fn report(error: &anyhow::Error) -> ExitCode {
    if error.is::<ClosedPipe>() {
        return ExitCode::from(EXIT_PIPE);
    }
    let describe =
        |cause: &(dyn Error + 'static)| cause.downcast_ref().map_or_else(|| cause.to_string(), describe_call);
    note(&format!("error: {}", error.chain().map(describe).collect::<Vec<_>>().join(": ")));
    let own = error.downcast_ref::<CommandError>();
    note_lines(own.map_or("", |own| &own.details));
    let (status, hint) = diagnose(error);
    if let Some(hint) = own.and_then(|own| own.hint.as_deref()).or(hint) {
        note(&format!("hint: {hint}"));
    }
    ExitCode::from(own.and_then(|own| own.status).unwrap_or(status))
}

/// Returns the message of a failed call, with the state that made a condition fail.
fn describe_call(error: &client::Error) -> String {
    let text = match error.detail() {
        Some(ErrorDetail::FencingToken(token)) => format!("the fencing token of the stream is `{token}`"),
        Some(ErrorDetail::NextSeqNum(next)) => format!("the next sequence number of the stream is {next}"),
        Some(ErrorDetail::Epoch(epoch)) => format!("the epoch of the stream is {epoch}"),
        Some(ErrorDetail::Tail(tail)) => {
            format!("the start is beyond the tail, which is sequence number {}", tail.seq_num)
        }
        Some(ErrorDetail::Lease { holder, expires_in, .. }) => {
            format!("`{holder}` holds the lease for {} ms", expires_in.as_millis())
        }
        // The client's text names its own option.
        None if error.code() == client::ErrorCode::RecordsRemoved => error.message().to_owned(),
        Some(_) | None => return error.to_string(),
    };
    format!("{text} ({})", error.code())
}

/// Returns the default exit status and hint for the cause of an error.
fn diagnose(error: &anyhow::Error) -> (u8, Option<&'static str>) {
    if let Some(error) = error.downcast_ref::<ConfigError>() {
        let hint = "pass --ca with the server's certificate or its CA certificate";
        return (EXIT_USAGE, matches!(error, ConfigError::MissingCa).then_some(hint));
    }
    match error.downcast_ref::<HttpError>() {
        None => error.downcast_ref().map_or((EXIT_FAILURE, None), diagnose_call),
        Some(HttpError::Client(error)) => diagnose_call(error),
        Some(HttpError::InvalidRequest(_)) => (EXIT_USAGE, None),
        Some(HttpError::TimedOut) => (EXIT_UNREACHABLE, Some(CHECK_CONNECTION)),
        Some(HttpError::Undecodable(_)) => (EXIT_FAILURE, Some(CHECK_SERVER)),
        Some(HttpError::Status(response)) => {
            (EXIT_FAILURE, response.code().and_then(|code| code_hint(code.as_str(), &response.body)))
        }
    }
}

fn diagnose_call(error: &client::Error) -> (u8, Option<&'static str>) {
    match error.kind() {
        ErrorKind::Server => (EXIT_FAILURE, code_hint(error.code().as_str(), error.message())),
        ErrorKind::Connect => (EXIT_UNREACHABLE, Some(connect_hint(error.io_kind()))),
        ErrorKind::Transport | ErrorKind::Timeout => (EXIT_UNREACHABLE, Some(CHECK_CONNECTION)),
        ErrorKind::InvalidResponse => (EXIT_FAILURE, Some(CHECK_SERVER)),
        ErrorKind::InvalidInput | ErrorKind::TokenSource | ErrorKind::Closed => (EXIT_FAILURE, None),
        _ => (EXIT_FAILURE, None),
    }
}

fn code_hint(name: &str, message: &str) -> Option<&'static str> {
    // No grant permits these requests.
    if message.contains(AUDIT_LOG_DENIAL) || message.contains(LOST_FOUND_DENIAL) {
        return None;
    }
    CODE_HINTS.iter().find(|(code, _)| code.as_str() == name).map(|(_, hint)| *hint)
}

fn connect_hint(cause: Option<io::ErrorKind>) -> &'static str {
    if cause == Some(io::ErrorKind::ConnectionRefused) {
        "start a server with `millrace serve`, or select another one with --endpoint or S2_ACCOUNT_ENDPOINT"
    } else if cause == Some(io::ErrorKind::InvalidData) {
        "if the server does not use TLS, begin the endpoint with http://. If it does, pass its CA certificate with --ca"
    } else {
        CHECK_ENDPOINT
    }
}

const CHECK_CONNECTION: &str =
    "check that the server is running, whether it requires https://, and that any proxy passes HTTP/2 and gRPC";
const CHECK_SERVER: &str = "check that the endpoint is a Millrace server, and whether it requires https://";
const CHECK_ENDPOINT: &str = "check --endpoint or S2_ACCOUNT_ENDPOINT, and the network path to the server";

const CODE_HINTS: &[(Code, &str)] = &[
    (Code::Authn, "set S2_ACCESS_TOKEN to a valid access token, or pass --token"),
    (Code::PermissionDenied, "ask an administrator to permit this with `millrace grant add`, or use another token"),
    (Code::NetworkPolicyDenied, "connect from an address that the network policy of the access token permits"),
    (Code::BasinNotFound, "list the basins with `millrace basin list`, or create one with `millrace basin create`"),
    (Code::StreamNotFound, "list the streams with `millrace stream list`, or create one with `millrace stream create`"),
    (Code::ConsumerNotFound, "list the consumers with `millrace consumer list BASIN`; --consumer takes only the name"),
    (Code::TopicNotFound, "list the topics with `millrace topic list`, or create one with `millrace topic create`"),
    (Code::ConsumerGroupNotFound, "list the consumer groups with `millrace consumer-group list`"),
    (Code::RecordsRemoved, "to continue with the next retained record, pass --accept-gaps"),
    (Code::AccessTokenNotFound, "list the access tokens with `millrace token list`"),
    (
        Code::BadHeader,
        "an encrypted stream needs its key in --encryption-key-file or S2_ENCRYPTION_KEY; others take none",
    ),
    (Code::DecryptionFailed, "pass the key that the records were appended with"),
    (Code::LeaseHeld, "wait for the lease with `millrace lease acquire --wait`. Its holder uses --fencing-token"),
    (
        Code::EpochMismatch,
        "only a writer with at least that --epoch may append. If the epoch is wrong, remove it with `millrace stream \
         clear-epoch`",
    ),
    (Code::IdempotencyKeyConflict, "to repeat that append, pass the same records; for new records, choose a new key"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_suggested_only_if_it_can_help() {
        let hint = |message| code_hint(Code::PermissionDenied.as_str(), message);
        assert!(hint("the access token lacks `append`").is_some_and(|hint| hint.contains("grant add")));
        assert_eq!(hint(LOST_FOUND_DENIAL), None);
        assert_eq!(hint(AUDIT_LOG_DENIAL), None);
    }

    #[test]
    fn client_knows_every_code_of_the_server() {
        for code in Code::ALL {
            assert_eq!(client::ErrorCode::from_name(code.as_str()).as_str(), code.as_str());
        }
    }
}
