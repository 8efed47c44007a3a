//! Reads, and read sessions that resume after a failure.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use http::HeaderValue;
use tonic::Streaming;

use crate::attempt::operation;
use crate::caller::{Attempts, Idempotency};
use crate::channel::Channel;
use crate::error::{Error, ErrorDetail, Outcome, Result};
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::{Intent, ReadRequest, ReadResponse, SequencedRecord, read_request};
use crate::record::{RESPONSE_BYTES_MAX, ReadBatch};
use crate::target::{Location, Target};
use crate::watchdog::Transfer;

/// The first record of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// The record with this sequence number. The read fails with `records_removed` if that was trimmed or has expired,
    /// except that 0 is the first retained record.
    SeqNum(u64),
    /// The first record with this timestamp or a later one, in milliseconds since the Unix epoch.
    Timestamp(u64),
    /// This many records before the tail. The default, 0, reads only new records.
    TailOffset(u64),
}

impl Start {
    /// The first retained record. Unlike the sequence number 0, the server never finds a gap before it.
    const OLDEST: Self = Self::TailOffset(u64::MAX);
}

impl Default for Start {
    fn default() -> Self {
        Self::TailOffset(0)
    }
}

/// The start and the limits of a read.
///
/// ```
/// use millrace_client::{ReadOptions, Start};
///
/// let options = ReadOptions::new(Start::SeqNum(0)).with_count(100);
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// The first record.
    pub start: Start,
    /// If true, a start beyond the tail moves to the tail. Otherwise the read fails with `unwritten`.
    pub clamp: bool,
    /// The maximum number of records.
    pub count: Option<u64>,
    /// The maximum metered size of the records, in bytes.
    pub bytes: Option<u64>,
    /// The read stops before the first record with this timestamp or a later one, in milliseconds since the Unix epoch.
    pub until: Option<u64>,
    /// The time to wait at the tail for new records, rounded up to seconds. The default is zero, except that a
    /// [`Reader`] without a limit waits indefinitely.
    pub wait: Option<Duration>,
    /// If true, the read continues after records that were trimmed, have expired or are marked as lost. Otherwise it
    /// fails with `records_removed`. Numbers without a record, as after compaction or a restore, are no gap.
    pub accept_gaps: bool,
}

impl From<Start> for ReadOptions {
    fn from(start: Start) -> Self {
        Self::new(start)
    }
}

impl ReadOptions {
    /// Creates the options of a read from `start`, without limits.
    #[must_use]
    pub fn new(start: Start) -> Self {
        Self { start, ..Self::default() }
    }

    /// Sets [`Self::clamp`].
    #[must_use]
    pub const fn with_clamp(self, clamp: bool) -> Self {
        Self { clamp, ..self }
    }

    /// Sets [`Self::count`].
    #[must_use]
    pub const fn with_count(self, count: u64) -> Self {
        Self { count: Some(count), ..self }
    }

    /// Sets [`Self::bytes`].
    #[must_use]
    pub const fn with_bytes(self, bytes: u64) -> Self {
        Self { bytes: Some(bytes), ..self }
    }

    /// Sets [`Self::until`].
    #[must_use]
    pub const fn with_until(self, until: u64) -> Self {
        Self { until: Some(until), ..self }
    }

    /// Sets [`Self::wait`].
    #[must_use]
    pub const fn with_wait(self, wait: Duration) -> Self {
        Self { wait: Some(wait), ..self }
    }

    /// Sets [`Self::accept_gaps`].
    #[must_use]
    pub const fn with_accept_gaps(self, accept_gaps: bool) -> Self {
        Self { accept_gaps, ..self }
    }

    fn request(&self, target: &Target, stream_id: u64) -> ReadRequest {
        let start = Some(match self.start {
            Start::SeqNum(seq_num) => read_request::Start::SeqNum(seq_num),
            Start::Timestamp(timestamp) => read_request::Start::Timestamp(timestamp),
            Start::TailOffset(offset) => read_request::Start::TailOffset(offset),
        });
        let wait_secs = self.wait.map(|wait| u32::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u32::MAX));
        let Self { clamp, count, bytes, until, .. } = *self;
        let basin = target.basin.clone();
        let stream = target.stream.clone();
        ReadRequest { basin, stream, stream_id, start, clamp, count, bytes, until, wait_secs }
    }

    /// Replaces a start that depends on the tail, because the tail moves between attempts.
    ///
    /// Only the server can locate other tail offsets, because a stream may have skipped sequence numbers. The first
    /// response replaces those.
    fn fix_start(&mut self, location: Location) {
        let tail = location.tail;
        self.start = match self.start {
            Start::TailOffset(0) => Start::SeqNum(tail.seq_num),
            Start::TailOffset(_) if tail.seq_num == 0 => Start::SeqNum(0),
            Start::TailOffset(offset) if offset >= tail.seq_num => Start::OLDEST,
            Start::SeqNum(0) if tail.seq_num > 0 => Start::OLDEST,
            Start::SeqNum(seq_num) if self.clamp => Start::SeqNum(seq_num.min(tail.seq_num)),
            Start::Timestamp(timestamp) if self.clamp && timestamp > tail.timestamp => Start::SeqNum(tail.seq_num),
            start @ (Start::SeqNum(_) | Start::Timestamp(_) | Start::TailOffset(_)) => start,
        };
    }

    /// Leaves the part of the read that follows `records`.
    fn advance(&mut self, records: &[SequencedRecord]) -> Result<()> {
        let Some(first) = records.first() else { return Ok(()) };
        let Some(last) = records.last() else { return Ok(()) };
        if matches!(self.start, Start::SeqNum(next) if first.seq_num < next) {
            return Err(Error::invalid_response("a record is out of order"));
        }
        self.start = Start::SeqNum(last.seq_num.saturating_add(1));
        self.count = self.count.map(|count| count.saturating_sub(records.len() as u64));
        let size = || records.iter().map(SequencedRecord::metered_size).sum::<usize>() as u64;
        self.bytes = self.bytes.map(|bytes| bytes.saturating_sub(size()));
        Ok(())
    }

    const fn is_exhausted(&self) -> bool {
        matches!(self.count, Some(0)) || matches!(self.bytes, Some(0))
    }

    /// Returns true if the server has no reason to end the session.
    const fn is_endless(&self) -> bool {
        self.count.is_none() && self.bytes.is_none() && self.until.is_none() && self.wait.is_none()
    }

    /// Returns true if `error` only means that the read has reached the tail.
    fn is_at_tail(&self, error: &Error) -> bool {
        matches!(error.detail(), Some(ErrorDetail::Tail(tail)) if self.start == Start::SeqNum(tail.seq_num))
    }
}

/// Makes a unary read.
pub(crate) async fn read(target: &Target, mut options: ReadOptions) -> Result<ReadBatch> {
    let wait = options.wait.unwrap_or_default().min(UNARY_WAIT_MAX);
    options.wait = Some(wait);
    let mut stream_id = 0;
    if wait.is_zero() {
        target.find_route().await?;
        if options.start == Start::SeqNum(0) {
            options.start = Start::OLDEST;
        }
    } else {
        // Otherwise a retry would skip the records that were appended during the failed attempt.
        let location = target.locate(Intent::Read).await?;
        options.fix_start(location);
        stream_id = location.stream_id;
    }
    let mut attempts = read_attempts(target, &options, wait);
    let rpc = |channel, request| async move { service(channel).read(request).await };
    let response = attempts.call(options.request(target, stream_id), rpc).await?;
    attempts.record_leader(&response.leader);
    Ok(ReadBatch::from_proto(response))
}

/// Reads one stream in order. After a failure, it resumes behind the last record that it returned.
///
/// It connects when it is first polled, and also implements [`Stream`].
///
/// ```no_run
/// # async fn example(stream: millrace_client::StreamClient) -> millrace_client::Result<()> {
/// let mut reader = stream.reader(millrace_client::Start::SeqNum(0).into());
/// while let Some(batch) = reader.next().await? {
///     for record in batch.records {
///         println!("{}: {:?}", record.seq_num, record.body);
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Reader {
    /// Owns the call in progress, which makes polling cancel-safe.
    batches: BoxStream<'static, Result<ReadBatch>>,
}

impl Reader {
    pub(crate) fn new(target: Target, remaining: ReadOptions) -> Self {
        let attempts = read_attempts(&target, &remaining, Duration::ZERO);
        let state = Box::new(ReaderState { target, attempts, remaining, stream_id: 0, session: None });
        let batches = stream::try_unfold(state, |mut state| async move {
            let batch = state.next().await.map_err(|error| error.with_outcome(Outcome::NoEffect))?;
            Ok(batch.map(|batch| (batch, state)))
        });
        Self { batches: batches.fuse().boxed() }
    }

    /// Returns the next batch, or `None` at a limit and after an error. This method is cancel-safe.
    ///
    /// A batch without records is a heartbeat, which shows that the reader has reached the tail.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the read, if the stream is deleted, or if the retry time passes without progress.
    /// Fails with `records_removed` if the next records are gone, unless [`ReadOptions::accept_gaps`] is set.
    pub async fn next(&mut self) -> Result<Option<ReadBatch>> {
        self.batches.next().await.transpose()
    }
}

impl Stream for Reader {
    type Item = Result<ReadBatch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.batches.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

struct ReaderState {
    target: Target,
    attempts: Attempts,
    remaining: ReadOptions,
    /// 0 until the stream has been located.
    stream_id: u64,
    session: Option<Session>,
}

struct Session {
    responses: Streaming<ReadResponse>,
    /// Whether the node forwards to the leader. The first response shows it.
    is_forwarded: Option<bool>,
}

impl ReaderState {
    async fn next(&mut self) -> Result<Option<ReadBatch>> {
        if self.stream_id == 0 {
            let location = self.target.locate(Intent::Read).await?;
            self.remaining.fix_start(location);
            self.stream_id = location.stream_id;
        }
        while !self.remaining.is_exhausted() {
            let error = match self.receive().await.map_err(|error| self.attempts.fail(error)) {
                Ok(Some(response)) => {
                    self.remaining.advance(&response.records)?;
                    if let Some(tail) = response.tail.filter(|_| response.records.is_empty()) {
                        // After a heartbeat, no record remains before the tail. The numbers in between may be trimmed.
                        self.remaining.start = Start::SeqNum(tail.seq_num);
                    }
                    return Ok(Some(ReadBatch::from_proto(response)));
                }
                Ok(None) if self.remaining.is_endless() => Error::ended_early(),
                Ok(None) => {
                    self.attempts.record_progress();
                    break;
                }
                Err(error) if self.remaining.is_at_tail(&error) => break,
                Err(error) => error,
            };
            self.attempts.retry(error).await?;
        }
        Ok(None)
    }

    /// Returns the next response. Keeps the session only if it should be used again.
    async fn receive(&mut self) -> Result<Option<ReadResponse>> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.open().await?,
        };
        let Some(response) = self.attempts.watchdog().guard(session.responses.message()).await? else {
            return Ok(None);
        };
        self.attempts.record_progress();
        let is_forwarded = *session.is_forwarded.get_or_insert_with(|| {
            self.attempts.record_leader(&response.leader);
            !response.leader.is_empty()
        });
        // Moving only after records prevents a busy loop between two nodes that each name the other as the leader.
        if !(is_forwarded && !response.records.is_empty() && self.attempts.can_move_to_leader()) {
            self.session = Some(session);
        }
        Ok(Some(response))
    }

    async fn open(&mut self) -> Result<Session> {
        let mut service = service(self.attempts.connect(operation::READ_SESSION).await?);
        let request = self.remaining.request(&self.target, self.stream_id);
        let responses = self.attempts.watchdog().guard(service.read_session(request)).await?.into_inner();
        Ok(Session { responses, is_forwarded: None })
    }
}

/// Starts a read whose server may wait for `wait` without sending a heartbeat.
fn read_attempts(target: &Target, options: &ReadOptions, wait: Duration) -> Attempts {
    let mut caller = target.caller.clone();
    if !options.accept_gaps {
        caller.headers.insert("millrace-fail-on-gap", HeaderValue::from_static("1"));
    }
    caller.attempts(Idempotency::ReadOnly).with_timeout(wait + SILENCE_MAX).with_transfer(Transfer::Download)
}

fn service(channel: Channel) -> RecordServiceClient<Channel> {
    RecordServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Longer than the 15 seconds between heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const UNARY_WAIT_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Position;

    #[test]
    fn start_that_depends_on_the_tail_becomes_a_sequence_number() {
        let fixed = |start, clamp| {
            let mut options = ReadOptions { start, clamp, ..ReadOptions::default() };
            options.fix_start(Location { stream_id: 1, tail: Position { seq_num: 10, timestamp: 500 } });
            options.start
        };
        assert_eq!(fixed(Start::TailOffset(0), false), Start::SeqNum(10));
        assert_eq!(fixed(Start::TailOffset(3), false), Start::TailOffset(3));
        assert_eq!(fixed(Start::TailOffset(30), false), Start::OLDEST);
        assert_eq!(fixed(Start::SeqNum(0), false), Start::OLDEST);
        assert_eq!(fixed(Start::SeqNum(30), true), Start::SeqNum(10));
        assert_eq!(fixed(Start::SeqNum(30), false), Start::SeqNum(30));
        assert_eq!(fixed(Start::Timestamp(501), true), Start::SeqNum(10));
        assert_eq!(fixed(Start::Timestamp(500), true), Start::Timestamp(500));
    }

    #[test]
    fn read_resumes_after_the_last_record_with_reduced_limits() {
        let records = [4, 9].map(|seq_num| SequencedRecord { seq_num, body: "ab".into(), ..<_>::default() });
        let mut options = ReadOptions { count: Some(3), bytes: Some(100), ..Start::Timestamp(1).into() };
        options.advance(&records).unwrap();
        assert_eq!((options.start, options.count, options.bytes), (Start::SeqNum(10), Some(1), Some(80)));
        assert!(options.advance(&records).is_err(), "a record must not be delivered twice");
    }
}
