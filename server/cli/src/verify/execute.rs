//! Executes one operation on one stream and converts the response into a history outcome.

use std::time::Duration;

use api::AppendConditions;
use api::proto::AppendRecord;
use commands::http::{HttpClient, HttpError, Request, Response, stream_path};
use history::{Call, Outcome, ReadResult, Rejection};
use model::FencingToken;

use super::outcome::{self, ProtocolViolation, ReadPage};
use super::plan::{PlannedBatch, PlannedOperation};

/// A stream of the run.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) basin: String,
    pub(super) stream: String,
}

impl Target {
    /// Returns the URL path of the stream's records.
    fn path(&self) -> String {
        stream_path(&self.stream) + "/records"
    }
}

/// The outcome of an operation, and whether the server gave a definite response.
#[derive(Debug)]
pub(super) struct OperationResult {
    pub(super) outcome: Outcome,
    pub(super) has_response: bool,
    pub(super) violation: Option<ProtocolViolation>,
}

impl OperationResult {
    fn responded(outcome: Outcome) -> Self {
        Self { outcome, has_response: true, violation: None }
    }

    /// Creates the result for a missing, indefinite or unparsable response.
    fn no_response(outcome: Outcome, violation: Option<ProtocolViolation>) -> Self {
        Self { outcome, has_response: false, violation }
    }
}

/// Returns the operation as it is recorded in the history.
pub(super) fn history_call(plan: &PlannedOperation) -> Call {
    match plan {
        PlannedOperation::Append(batch) => Call::Append(batch.to_history()),
        PlannedOperation::Read { from } => Call::Read { from: *from },
        PlannedOperation::CheckTail => Call::CheckTail,
    }
}

/// Executes an operation. The client must be connected.
pub(super) async fn execute(
    client: &mut HttpClient,
    stream: &Target,
    plan: &PlannedOperation,
    records_max: usize,
) -> OperationResult {
    match plan {
        PlannedOperation::Append(batch) => append(client, stream, batch).await,
        PlannedOperation::Read { from } => read(client, stream, *from, records_max).await,
        PlannedOperation::CheckTail => check_tail(client, stream).await,
    }
}

/// Sends a request exactly once, because the history must contain every attempt.
async fn send(client: &mut HttpClient, stream: &Target, request: Request) -> Result<Response, HttpError> {
    client.send(&request.basin(&stream.basin).timeout(RESPONSE_TIMEOUT)).await
}

async fn append(client: &mut HttpClient, stream: &Target, batch: &PlannedBatch) -> OperationResult {
    let conditions = AppendConditions {
        match_seq_num: batch.match_seq_num,
        fencing_token: batch.fencing_token.as_deref().map(|token| {
            FencingToken::try_from(token).expect("generated tokens and tokens that the server accepted are short")
        }),
    };
    let command: &[(&[u8], &[u8])] = &[(b"", b"fence")];
    let headers = if batch.is_fence { command } else { &[] };
    let records: Vec<AppendRecord<'_>> =
        batch.bodies.iter().map(|body| AppendRecord { timestamp: None, headers, body }).collect();
    let body = api::proto::encode_append_input(&records, &conditions);
    match send(client, stream, Request::post(stream.path()).header("accept", PROTO).body(PROTO, body)).await {
        Ok(Response { status, body }) => match outcome::parse_append(status, &body) {
            Ok(Outcome::Unknown) => OperationResult::no_response(Outcome::Unknown, None),
            Ok(outcome) => OperationResult::responded(outcome),
            Err(violation) if status == 412 => OperationResult {
                outcome: Outcome::Rejected(Rejection::Other("412".to_owned())),
                has_response: true,
                violation: Some(violation),
            },
            Err(violation) => OperationResult::no_response(Outcome::Unknown, Some(violation)),
        },
        Err(_) => OperationResult::no_response(Outcome::Unknown, None),
    }
}

async fn check_tail(client: &mut HttpClient, stream: &Target) -> OperationResult {
    match send(client, stream, Request::get(stream.path() + "/tail")).await {
        Ok(Response { status, body }) => match outcome::parse_tail(status, &body) {
            Ok(Some(tail)) => OperationResult::responded(Outcome::Tail(tail)),
            Ok(None) => OperationResult::no_response(Outcome::Failed, None),
            Err(violation) => OperationResult::no_response(Outcome::Failed, Some(violation)),
        },
        Err(_) => OperationResult::no_response(Outcome::Failed, None),
    }
}

/// Reads page by page until the tail or `records_max` records. Records are immutable, so the pages together are
/// equivalent to one read at the time of the last page.
async fn read(client: &mut HttpClient, stream: &Target, from: u64, records_max: usize) -> OperationResult {
    let mut result = ReadResult::default();
    let mut next = from;
    while result.records.len() < records_max {
        let request = Request::get(stream.path()).query("seq_num", next).query("count", PAGE_RECORDS);
        let Ok(Response { status, body }) = send(client, stream, request.header("accept", PROTO)).await else {
            return OperationResult::no_response(partial_read(result), None);
        };
        match outcome::parse_page(status, &body) {
            Ok(ReadPage::Records(records)) => match records.last() {
                // The checker reports a sequence number that does not advance. Here it only must not cause an endless
                // loop.
                Some(last) if last.seq_num >= next => {
                    next = last.seq_num.saturating_add(1);
                    result.records.extend(records);
                }
                Some(_) => {
                    result.records.extend(records);
                    break;
                }
                // An empty page implies that there are no more records, so report this position as the tail.
                None => {
                    result.tail = Some(next);
                    break;
                }
            },
            Ok(ReadPage::End { tail }) => {
                result.tail = Some(tail);
                break;
            }
            Ok(ReadPage::Failed) => return OperationResult::no_response(partial_read(result), None),
            Err(violation) => return OperationResult::no_response(partial_read(result), Some(violation)),
        }
    }
    OperationResult::responded(Outcome::Read(result))
}

/// Returns the outcome of an interrupted read, which keeps the pages already received.
fn partial_read(result: ReadResult) -> Outcome {
    if result.records.is_empty() { Outcome::Failed } else { Outcome::Read(result) }
}

const PROTO: &str = "application/protobuf";
const PAGE_RECORDS: u64 = 1000;
/// A response that takes longer than this counts as lost.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
