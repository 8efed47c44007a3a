//! Acknowledgements of a named consumer, their commits, and the member's heartbeats.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tonic::Response;

use super::event::Event;
use crate::caller::{Caller, Idempotency};
use crate::error::{Error, Failure, Outcome, Result};
use crate::error_code::ErrorCode;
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
    member: Mutex<Member>,
    acks: Mutex<Acks>,
    /// The error that ended the background commits.
    rejection: Failure,
}

#[derive(Debug, Default, Clone)]
struct Member {
    /// Empty until a session has started.
    id: String,
    /// The number of sessions that have started.
    sessions_count: u64,
    /// True if the server has reported the end of the latest session.
    is_expired: bool,
}

/// The acknowledgements that are not committed. Each is the latest of those with its key.
#[derive(Debug, Default)]
struct Acks(BTreeMap<AckKey, Ack>);

/// Identifies the cursors that can be compared, although they are opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AckKey {
    /// A restore of the server invalidates all cursors of a session together.
    session: u64,
    stream_id: u64,
    /// True for a later event that ends before the furthest one. After an election, the furthest cursor commits more.
    /// After a seek, only the later one is valid.
    is_replayed: bool,
}

#[derive(Debug, Clone)]
struct Ack {
    key: AckKey,
    end_seq_num: u64,
    /// See [`Event::number`].
    number: u64,
    cursor: Bytes,
}

impl Committer {
    pub(super) fn new(caller: Caller, basin: String, consumer: String) -> Self {
        let member = Mutex::default();
        Self(Arc::new(State { caller, basin, consumer, member, acks: Mutex::default(), rejection: Failure::default() }))
    }

    pub(super) fn member_id(&self) -> String {
        lock(&self.0.member).id.clone()
    }

    pub(super) fn start_session(&self, id: String) {
        let mut member = lock(&self.0.member);
        *member = Member { id, sessions_count: member.sessions_count + 1, is_expired: false };
    }

    /// Returns true if the events that the latest session still has in its buffers belong to other members.
    pub(super) fn is_expired(&self) -> bool {
        lock(&self.0.member).is_expired
    }

    /// Forgets a member ID that the server has refused, unless a new session has replaced it.
    pub(super) fn forget_member(&self, refused: &str) {
        let mut member = lock(&self.0.member);
        if member.id == refused {
            member.id.clear();
        }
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
        if lock(&self.0.acks).0.is_empty() {
            return Ok(());
        }
        let mut attempts = self.0.caller.attempts(Idempotency::Idempotent);
        let mut invalid = None;
        // Each attempt takes the latest acknowledgements, so an unavailable group does not stop those of the others.
        loop {
            let attempt = async {
                let channel = attempts.connect().await?;
                let send = |cursors| {
                    let request = self.request(self.member_id(), cursors);
                    let mut service = SubscriptionServiceClient::new(channel.clone());
                    let watchdog = attempts.watchdog();
                    async move {
                        let member_id = request.member_id.clone();
                        match watchdog.guard(Box::pin(service.commit(request))).await {
                            // The cursors are valid without it. The session will expire, and the next gets a new ID.
                            Err(error) if error.code() == ErrorCode::MemberNotFound => {
                                self.forget_member(&member_id);
                                Err(error.with_retryable(true))
                            }
                            result => result.map(drop),
                        }
                    }
                };
                commit_pending(&self.0.acks, &mut invalid, send).await
            };
            let Err(error) = attempt.await else {
                attempts.record_progress();
                break;
            };
            attempts.retry(error.with_outcome(Outcome::Unknown)).await?;
        }
        invalid.map_or(Ok(()), Err)
    }

    /// Commits and sends a heartbeat every second. Commits once more when `stopped` resolves.
    pub(super) async fn commit_periodically(self, mut stopped: oneshot::Receiver<()>) {
        let is_final = |error: &Error| !error.is_retryable() && error.code() != ErrorCode::Invalid;
        let commits = async {
            let mut is_stopped = false;
            while !is_stopped {
                is_stopped = tokio::time::timeout(COMMIT_INTERVAL, &mut stopped).await.is_ok();
                self.commit().await.or_else(|error| if is_final(&error) { Err(error) } else { Ok(()) })?;
            }
            Ok(())
        };
        // A commit can wait for a long time, for example at a rate limit.
        let heartbeats = async {
            loop {
                tokio::time::sleep(COMMIT_INTERVAL).await;
                self.send_heartbeat().await;
            }
        };
        let committed: Result<()> = tokio::select! {
            committed = commits => committed,
            never = heartbeats => never,
        };
        if let Err(error) = committed {
            self.0.rejection.set(error);
        }
    }

    /// Sends a commit without cursors. The session reports the errors that matter, so this ignores them.
    async fn send_heartbeat(&self) {
        let Member { id, sessions_count, .. } = lock(&self.0.member).clone();
        let rpc = |channel, request| async move {
            match SubscriptionServiceClient::new(channel).commit(request).await {
                Err(status) if Error::from_status(&status).code() == ErrorCode::SessionExpired => {
                    Ok(Response::new(true))
                }
                result => result.map(|response| response.map(|_| false)),
            }
        };
        let is_expired = self.0.caller.call(Idempotency::ReadOnly, self.request(id, Vec::new()), rpc).await;
        let mut member = lock(&self.0.member);
        member.is_expired |= matches!(is_expired, Ok(true)) && member.sessions_count == sessions_count;
    }

    fn request(&self, member_id: String, cursors: Vec<Bytes>) -> CommitRequest {
        CommitRequest { basin: self.0.basin.clone(), consumer: self.0.consumer.clone(), cursors, member_id }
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
            Err(error) if error.code() == ErrorCode::Invalid => {
                lock(acks).remove(chunk);
                *invalid = Some(error);
            }
            Err(error) if error.code() == ErrorCode::Unavailable => unavailable = Err(error),
            Err(error) => return Err(error),
        }
    }
    unavailable
}

impl Acks {
    fn insert(&mut self, event: &Event) {
        let Event { session, stream_id, end_seq_num, number, .. } = *event;
        let furthest_key = AckKey { session, stream_id, is_replayed: false };
        let furthest = self.0.get(&furthest_key);
        let key = AckKey { is_replayed: furthest.is_some_and(|it| it.end_seq_num > end_seq_num), ..furthest_key };
        let is_latest = [furthest, self.0.get(&key)].into_iter().flatten().all(|other| other.number < number);
        let is_further = furthest.is_some_and(|it| it.end_seq_num < end_seq_num);
        if !event.cursor.is_empty() && (is_latest || is_further) {
            // The original would keep the buffer of the records alive.
            self.0.insert(key, Ack { key, end_seq_num, number, cursor: Bytes::copy_from_slice(&event.cursor) });
        }
    }

    /// Removes the `committed` acknowledgements, but not those that have replaced them.
    fn remove(&mut self, committed: &[Ack]) {
        for ack in committed {
            if self.0.get(&ack.key).is_some_and(|current| current.number == ack.number) {
                self.0.remove(&ack.key);
            }
        }
    }
}

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The server's limit for one commit.
const CURSORS_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EventKind;
    use crate::proto::ErrorDetail;

    fn ack(acks: &mut Acks, session: u64, number: u64, end_seq_num: u64) {
        acks.insert(&Event {
            stream: String::new(),
            stream_id: 1,
            kind: EventKind::Trimmed(0..end_seq_num),
            end_seq_num,
            omitted_commands: 0,
            cursor: Bytes::from_static(b"cursor"),
            session,
            number,
        });
    }

    fn numbers(acks: &Acks) -> Vec<u64> {
        acks.0.values().map(|ack| ack.number).collect()
    }

    #[tokio::test]
    async fn commit_continues_after_an_unavailable_group() {
        let mut acks = Acks::default();
        for stream_id in 0..3000 {
            let key = AckKey { session: 0, stream_id, is_replayed: false };
            let cursor = Bytes::from(if stream_id == 2999 { "unavailable" } else { "healthy" });
            acks.0.insert(key, Ack { key, end_seq_num: 1, number: stream_id, cursor });
        }
        let send = |cursors: Vec<Bytes>| {
            let detail = ErrorDetail { code: "unavailable".into(), retryable: true, ..ErrorDetail::default() };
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
        ack(&mut acks, 0, 2, 99);
        ack(&mut acks, 0, 1, 50);
        assert_eq!(numbers(&acks), [2]);
        // After a seek, the server ignores the furthest cursor.
        ack(&mut acks, 0, 3, 9);
        ack(&mut acks, 0, 4, 19);
        assert_eq!(numbers(&acks), [2, 4]);
        let committed: Vec<_> = acks.0.values().cloned().collect();
        ack(&mut acks, 0, 5, 99);
        acks.remove(&committed);
        assert_eq!(numbers(&acks), [5]);
        // After a restore, only the lower cursor of the new session is valid.
        ack(&mut acks, 1, 6, 9);
        assert_eq!(numbers(&acks), [5, 6]);
    }
}
