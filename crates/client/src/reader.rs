//! Read sessions that resume after a lost connection, without gaps or duplicates.
//!
//! The first message of a read fixes its position as a sequence number. From then on, a new session requests the record
//! after the last one delivered. Before that message, a lost connection is an error: a start relative to the tail could
//! select other records on a second attempt.

use std::ops::Range;
use std::time::Duration;

use api::proto;
use api::query::{ReadQuery, ReadStart};
use bytes::Bytes;
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::error::{ClientError, ErrorResponse, Result};
use crate::http1::Connection;
use crate::retry::Backoff;
use crate::session::MessageReader;
use crate::target::Target;

/// An event of a read.
#[derive(Debug)]
pub enum ReadEvent {
    /// A valid `ReadBatch`, which has no records if it is a heartbeat.
    Batch {
        /// The encoded message.
        message: Bytes,
        /// The sequence numbers before this batch that were removed from the stream during a reconnection.
        removed: Option<Range<u64>>,
    },
    /// The session failed, and the reader is going to reconnect. This occurs once for each outage.
    Interrupted(ClientError),
}

/// Reads one stream over HTTP/1.1.
pub struct Reader {
    endpoint: Endpoint,
    target: Target,
    cursor: Cursor,
    backoff: Backoff,
    session: Option<MessageReader>,
}

impl Reader {
    /// Creates a reader that connects when it is first used. `query.bytes` and `query.wait_secs` are ignored.
    ///
    /// With `follow`, it waits at the tail and reconnects indefinitely. Otherwise it ends at the tail, and reconnects
    /// for 30 seconds.
    #[must_use]
    pub fn new(endpoint: Endpoint, target: Target, query: ReadQuery, follow: bool) -> Self {
        let cursor = Cursor { query, follow, is_fixed: false, is_resuming: false };
        Self { endpoint, target, cursor, backoff: Backoff::new(RETRY_TIME_MAX), session: None }
    }

    /// Returns the next event, or `None` at the end of the read.
    pub async fn next_event(&mut self) -> Result<Option<ReadEvent>> {
        while self.cursor.query.count != Some(0) {
            let error = match self.next_message().await {
                Ok(Some(message)) => return self.deliver(message).map(Some),
                Ok(None) if !self.cursor.follow || self.cursor.query.until.is_some() => break,
                Ok(None) => ClientError::Closed,
                Err(error) if self.cursor.is_at_tail(&error) => break,
                Err(error) => error,
            };
            self.session = None;
            let is_new_outage = self.cursor.is_fixed && !std::mem::replace(&mut self.cursor.is_resuming, true);
            let may_retry = error.is_transient() && (self.cursor.is_fixed || error.response().is_some());
            if !(may_retry && self.backoff.wait().await) {
                return Err(error);
            }
            if is_new_outage {
                return Ok(Some(ReadEvent::Interrupted(error)));
            }
        }
        Ok(None)
    }

    fn deliver(&mut self, message: Bytes) -> Result<ReadEvent> {
        let removed = self.cursor.advance(&message)?;
        self.backoff = Backoff::new(if self.cursor.follow { Duration::MAX } else { RETRY_TIME_MAX });
        Ok(ReadEvent::Batch { message, removed })
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>> {
        let session = match self.session.take() {
            // A server that shuts down waits for its sessions, and a session that follows never ends by itself.
            Some(session) if self.cursor.follow && session.is_reconnect_advised() => {
                tokio::time::sleep(DRAIN_PAUSE).await;
                self.open_session().await?
            }
            Some(session) => session,
            None => self.open_session().await?,
        };
        let session = self.session.insert(session);
        loop {
            if let Some(message) = session.next_message()? {
                return Ok(Some(message));
            }
            if !timeout(SILENCE_MAX, session.fill()).await.map_err(|_| ClientError::TimedOut)?? {
                return Ok(None);
            }
        }
    }

    async fn open_session(&mut self) -> Result<MessageReader> {
        let endpoint = self.endpoint.clone();
        let connection = self.endpoint.connect(Connection::open(&endpoint)).await?;
        let query = self.cursor.query_string();
        let opening = MessageReader::read_over(connection, &endpoint, &self.target, &query);
        timeout(SILENCE_MAX, opening).await.map_err(|_| ClientError::TimedOut)?
    }
}

/// The part of a read that remains.
#[derive(Debug)]
struct Cursor {
    query: ReadQuery,
    follow: bool,
    /// True once the start is the sequence number that the next record must at least have.
    is_fixed: bool,
    /// True from a failure until the next message.
    is_resuming: bool,
}

impl Cursor {
    fn query_string(&self) -> String {
        let ReadQuery { start, clamp, count, until, .. } = self.query;
        let start = match start {
            ReadStart::SeqNum(seq_num) => format!("seq_num={seq_num}"),
            ReadStart::Timestamp(timestamp) => format!("timestamp={timestamp}"),
            ReadStart::TailOffset(offset) => format!("tail_offset={offset}"),
        };
        let limit = |name, value: Option<u64>| value.map(|value| format!("&{name}={value}")).unwrap_or_default();
        let wait_secs = if self.follow { u32::MAX } else { 0 };
        format!("?{start}&clamp={clamp}&wait={wait_secs}{}{}", limit("count", count), limit("until", until))
    }

    /// Moves past the records of a message. Returns the sequence numbers that a resumed session has skipped.
    fn advance(&mut self, message: &[u8]) -> Result<Option<Range<u64>>> {
        let batch = proto::decode_read_batch(message)?;
        let mut is_resuming = std::mem::take(&mut self.is_resuming);
        let mut removed = None;
        for record in batch.records {
            let record = record.map_err(|_| ClientError::InvalidResponse("a record is not valid protobuf"))?;
            let seq_num = record.position.seq_num;
            match self.next_seq_num() {
                Some(next) if seq_num < next => return Err(ClientError::InvalidResponse("a record is out of order")),
                Some(next) if seq_num > next && is_resuming => removed = Some(next..seq_num),
                Some(_) | None => {}
            }
            is_resuming = false;
            self.fix_at(seq_num.saturating_add(1));
            self.query.count = self.query.count.map(|count| count.saturating_sub(1));
        }
        match (self.next_seq_num(), batch.tail) {
            (None, Some(tail)) => self.fix_at(tail.seq_num),
            // The session begins with a heartbeat, so no record remains before the tail.
            (Some(next), Some(tail)) if is_resuming && tail.seq_num > next => {
                removed = Some(next..tail.seq_num);
                self.fix_at(tail.seq_num);
            }
            (Some(_) | None, _) => {}
        }
        Ok(removed)
    }

    const fn next_seq_num(&self) -> Option<u64> {
        if let (true, ReadStart::SeqNum(next)) = (self.is_fixed, self.query.start) { Some(next) } else { None }
    }

    const fn fix_at(&mut self, seq_num: u64) {
        // Without `clamp`, the read fails if the stream has been replaced by a shorter one.
        (self.query.start, self.query.clamp, self.is_fixed) = (ReadStart::SeqNum(seq_num), false, true);
    }

    /// Returns true if `error` only means that no records remain.
    fn is_at_tail(&self, error: &ClientError) -> bool {
        let Some(tail) = error.response().and_then(ErrorResponse::unwritten_tail) else { return false };
        !self.follow && !matches!(self.query.start, ReadStart::SeqNum(start) if start > tail)
    }
}

const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
/// More than two heartbeat periods.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Limits the rate of reconnections while they keep reaching a server that is shutting down.
const DRAIN_PAUSE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    fn following(query: &str) -> Cursor {
        Cursor { query: ReadQuery::parse(query).expect("valid"), follow: true, is_fixed: false, is_resuming: false }
    }

    fn batch(seq_nums: &[u8]) -> Vec<u8> {
        seq_nums.iter().flat_map(|seq_num| [0x0a, 2, 8, *seq_num]).collect()
    }

    #[test]
    fn heartbeat_fixes_a_start_that_is_relative_to_the_tail() {
        let mut cursor = following("tail_offset=0&clamp=true");
        cursor.advance(b"\x12\x02\x08\x05").expect("valid");
        assert_eq!(cursor.query_string(), "?seq_num=5&clamp=false&wait=4294967295");
    }

    #[test]
    fn heartbeat_of_a_resumed_session_reports_the_removed_records_once() {
        let mut cursor = following("seq_num=0");
        cursor.advance(&batch(&[0, 1])).expect("valid");
        for removed in [Some(2..5), None] {
            cursor.is_resuming = true;
            assert_eq!(cursor.advance(b"\x12\x02\x08\x05").expect("valid"), removed);
        }
        assert_eq!(cursor.advance(&batch(&[5])).expect("valid"), None);
    }

    #[test]
    fn read_resumes_after_the_last_record_with_the_remaining_count() {
        let mut cursor = following("timestamp=1&count=10&until=9");
        cursor.advance(&batch(&[3, 4, 6])).expect("valid");
        assert_eq!(cursor.query_string(), "?seq_num=7&clamp=false&wait=4294967295&count=7&until=9");
        cursor.is_resuming = true;
        assert_eq!(cursor.advance(&batch(&[9, 11])).expect("valid"), Some(7..9));
        assert!(cursor.advance(&batch(&[11])).is_err());
    }
}
