//! Acknowledgements of a named consumer, and their commits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::event::{Event, EventKind};
use crate::caller::{Caller, Idempotency};
use crate::error::{Error, Failure, Outcome, Result};
use crate::proto::CommitRequest;
use crate::proto::subscription_service_client::SubscriptionServiceClient;
use crate::runtime::lock;

/// Acknowledges and commits the events of one [`Subscription`](crate::Subscription) from any task.
///
/// Background commits end with the subscription. After that, call [`Self::commit`].
#[derive(Debug, Clone)]
pub struct Committer(Arc<State>);

#[derive(Debug)]
struct State {
    caller: Caller,
    basin: String,
    consumer: String,
    acks: Mutex<Acks>,
    /// The error that ended the background commits.
    rejection: Failure,
}

/// The acknowledgements that are not committed. Each is the furthest of those with its key.
#[derive(Debug, Default)]
struct Acks(BTreeMap<AckKey, Ack>);

/// Identifies the cursors that can be compared, although they are opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AckKey {
    /// A restore of the server invalidates all cursors of a session together.
    session: u64,
    stream_id: u64,
    /// False for an empty batch, which does not show its sequence numbers.
    has_end: bool,
}

#[derive(Debug, Clone)]
struct Ack {
    key: AckKey,
    /// The sequence number after the event, and then its number. After an election, a later event can end earlier.
    rank: (Option<u64>, u64),
    cursor: Bytes,
}

impl Committer {
    pub(super) fn new(caller: Caller, basin: String, consumer: String) -> Self {
        Self(Arc::new(State { caller, basin, consumer, acks: Mutex::default(), rejection: Failure::default() }))
    }

    /// Marks `event` and all earlier events of its stream as processed. Does nothing in an unnamed subscription.
    pub fn ack(&self, event: &Event) {
        lock(&self.0.acks).insert(event);
    }

    /// Commits the events that were acknowledged before this call. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the commit, or if the retry time passes. A later commit includes the same events,
    /// unless the code is `invalid`: they are then from before a restore of the server, and are forgotten.
    pub async fn commit(&self) -> Result<()> {
        let State { caller, basin, consumer, acks, .. } = &*self.0;
        let (mut attempts, mut invalid) = (caller.attempts(Idempotency::Idempotent), None);
        // Each attempt takes the latest acknowledgements, so an unavailable group does not stop those of the others.
        while !lock(acks).0.is_empty() {
            let attempt = async {
                let channel = attempts.connect().await?;
                let send = |cursors| {
                    let request = CommitRequest { basin: basin.clone(), consumer: consumer.clone(), cursors };
                    let mut service = SubscriptionServiceClient::new(channel.clone());
                    let watchdog = attempts.watchdog();
                    async move { watchdog.guard(Box::pin(service.commit(request))).await.map(drop) }
                };
                commit_pending(acks, &mut invalid, send).await
            };
            let Err(error) = attempt.await else {
                attempts.record_progress();
                break;
            };
            attempts.retry(error.with_outcome(Outcome::Unknown)).await?;
        }
        invalid.map_or(Ok(()), Err)
    }

    /// Commits every second, and once more when `stopped` resolves.
    pub(super) async fn commit_periodically(self, mut stopped: oneshot::Receiver<()>) {
        let is_final = |error: &Error| !error.is_retryable() && error.code() != INVALID;
        let mut is_stopped = false;
        while !is_stopped {
            is_stopped = tokio::time::timeout(COMMIT_INTERVAL, &mut stopped).await.is_ok();
            if let Some(error) = self.commit().await.err().filter(is_final) {
                self.0.rejection.set(error);
                return;
            }
        }
    }

    /// Waits until a background commit has failed permanently.
    pub(super) async fn rejected(&self) -> Error {
        self.0.rejection.wait().await
    }
}

/// Sends all pending acknowledgements, including those that follow a request with an unavailable group.
///
/// The streams of a group have adjacent IDs, so such a group fails few of the requests. Cursors that the server will
/// never accept are forgotten, and that error is stored in `invalid`.
async fn commit_pending<F>(
    acks: &Mutex<Acks>,
    invalid: &mut Option<Error>,
    send: impl Fn(Vec<Bytes>) -> F,
) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let pending: Vec<_> = lock(acks).0.values().rev().cloned().collect();
    let sessions = pending.chunk_by(|a, b| a.key.session == b.key.session);
    let chunks: Vec<&[Ack]> = sessions.flat_map(|session| session.chunks(CURSORS_MAX)).collect();
    let mut unavailable = Ok(());
    for chunk in chunks {
        let cursors = chunk.iter().map(|ack| ack.cursor.clone()).collect();
        match send(cursors).await {
            Ok(()) => lock(acks).remove(chunk),
            Err(error) if error.code() == INVALID => {
                lock(acks).remove(chunk);
                *invalid = Some(error);
            }
            Err(error) if error.code() == UNAVAILABLE => unavailable = Err(error),
            Err(error) => return Err(error),
        }
    }
    unavailable
}

impl Acks {
    fn insert(&mut self, event: &Event) {
        let end = match &event.kind {
            EventKind::Trimmed(range) => Some(range.end),
            EventKind::Batch(_) | EventKind::Unreadable(_) => event.records().last().map(|last| last.seq_num + 1),
        };
        let key = AckKey { session: event.session, stream_id: event.stream_id, has_end: end.is_some() };
        let rank = (end, event.number);
        if !event.cursor.is_empty() && self.0.get(&key).is_none_or(|furthest| furthest.rank < rank) {
            // The original would keep the buffer of the records alive.
            self.0.insert(key, Ack { key, rank, cursor: Bytes::copy_from_slice(&event.cursor) });
        }
    }

    /// Removes the `committed` acknowledgements, but not those that have replaced them.
    fn remove(&mut self, committed: &[Ack]) {
        for ack in committed {
            if self.0.get(&ack.key).is_some_and(|furthest| furthest.rank <= ack.rank) {
                self.0.remove(&ack.key);
            }
        }
    }
}

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The server's limit for one commit.
const CURSORS_MAX: usize = 1000;
/// The code of a commit whose cursors will never be accepted.
const INVALID: &str = "invalid";
/// The code of a commit that some groups have not stored.
const UNAVAILABLE: &str = "unavailable";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{ErrorDetail, ReadResponse, SequencedRecord};

    /// Acknowledges the event `number`, a batch that ends with the record `last`.
    fn ack(acks: &mut Acks, session: u64, number: u64, last: Option<u64>) {
        let records = last.map(|seq_num| SequencedRecord { seq_num, ..SequencedRecord::default() });
        let batch = ReadResponse { records: records.into_iter().collect(), ..ReadResponse::default() };
        let (kind, cursor) = (EventKind::Batch(batch.into()), Bytes::from_static(b"cursor"));
        acks.insert(&Event { stream: String::new(), stream_id: 1, kind, cursor, session, number });
    }

    fn numbers(acks: &Acks) -> Vec<u64> {
        acks.0.values().map(|ack| ack.rank.1).collect()
    }

    #[tokio::test]
    async fn commit_continues_after_an_unavailable_group() {
        let mut acks = Acks::default();
        for stream_id in 0..3000 {
            let key = AckKey { session: 0, stream_id, has_end: false };
            let cursor = Bytes::from(if stream_id == 2999 { "unavailable" } else { "healthy" });
            acks.0.insert(key, Ack { key, rank: (None, stream_id), cursor });
        }
        let send = |cursors: Vec<Bytes>| {
            let detail = ErrorDetail { code: UNAVAILABLE.to_owned(), retryable: true, ..ErrorDetail::default() };
            let error = Error::server(detail, String::new(), None);
            std::future::ready(if cursors.contains(&Bytes::from("unavailable")) { Err(error) } else { Ok(()) })
        };
        let acks = Mutex::new(acks);
        assert!(commit_pending(&acks, &mut None, send).await.unwrap_err().is_retryable());
        assert_eq!(numbers(&lock(&acks)), (2000..3000).collect::<Vec<u64>>());
    }

    #[test]
    fn acknowledgement_stays_until_it_is_committed_or_a_further_one_replaces_it() {
        let mut acks = Acks::default();
        ack(&mut acks, 0, 1, Some(99));
        ack(&mut acks, 0, 2, Some(9));
        ack(&mut acks, 0, 3, None);
        assert_eq!(numbers(&acks), [3, 1]);
        let committed: Vec<_> = acks.0.values().cloned().collect();
        // The same records, but the cursor may also cover a transaction marker after them.
        ack(&mut acks, 0, 4, Some(99));
        acks.remove(&committed);
        assert_eq!(numbers(&acks), [4]);
        // After a restore, only the lower cursor of the new session is valid.
        ack(&mut acks, 1, 5, Some(9));
        assert_eq!(numbers(&acks), [4, 5]);
    }
}
