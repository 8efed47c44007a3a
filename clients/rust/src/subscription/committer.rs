//! The requests of a consumer's member: its commits, and its reports, which are also its heartbeats.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::event::Event;
use super::member::{Member, Request};
use super::pending::Retry;
use super::shared_member::SharedMember;
use crate::attempt::operation;
use crate::caller::{Caller, Idempotency};
use crate::channel::Channel;
use crate::error::{Error, Failure, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::proto::CommitRequest;
use crate::proto::subscription_service_client::SubscriptionServiceClient;
use crate::watchdog::Watchdog;

/// Acknowledges, fails and commits the events of one [`Subscription`](crate::Subscription) from any task.
///
/// Background commits end with the subscription. After that, call [`Self::commit`].
#[derive(Debug, Clone)]
pub struct Committer(Arc<State>);

#[derive(Debug)]
struct State {
    caller: Caller,
    basin: String,
    consumer: String,
    member: Arc<SharedMember>,
    /// The error that ended the background commits.
    rejection: Failure,
}

impl Committer {
    pub(super) fn new(caller: Caller, basin: String, consumer: String, member: Member) -> Self {
        let member = Arc::new(SharedMember::new(member));
        Self(Arc::new(State { caller, basin, consumer, member, rejection: Failure::default() }))
    }

    pub(super) fn member(&self) -> &Arc<SharedMember> {
        &self.0.member
    }

    /// Marks `event` and all earlier events of its stream as processed.
    ///
    /// Does nothing if the event has failed or follows a failed one, or in an unnamed subscription.
    pub fn ack(&self, event: &Event) {
        if let Some(receipt) = &event.receipt {
            self.0.member.update(|member| member.ack(receipt));
        }
    }

    /// Has the stream of `event` delivered again from its committed position, after a delay. Other streams continue.
    ///
    /// The default delay starts at 1 second, and doubles with each attempt up to 5 minutes. A `delay` is limited to one
    /// hour. Operators see the first 256 bytes of `reason`. Does nothing in an unnamed subscription, or if this event
    /// or a later one of its stream is acknowledged already.
    pub fn fail(&self, event: &Event, reason: &str, delay: Option<Duration>) {
        if let Some(receipt) = &event.receipt {
            self.0.member.update(|member| member.fail(receipt, Retry::new(reason, delay)));
        }
    }

    /// Commits the events that were acknowledged or failed before this call. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the commit, or if the retry time passes. A later commit includes the same events,
    /// unless the code is `invalid`: they are then from before a restore of the server, and are forgotten.
    pub async fn commit(&self) -> Result<()> {
        if self.0.member.update(|member| member.pending().is_empty()) {
            return Ok(());
        }
        let mut attempts = self.0.caller.attempts(Idempotency::Idempotent);
        let mut invalid = None;
        // Each attempt takes the latest acknowledgements, so an unavailable group does not stop those of the others.
        loop {
            let attempt = async {
                let channel = attempts.connect(operation::COMMIT).await?;
                let send = |request| self.send(channel.clone(), attempts.watchdog(), request);
                commit_pending(&self.0.member, &mut invalid, send).await
            };
            let Err(error) = attempt.await else {
                attempts.record_progress();
                break;
            };
            let error = attempts.fail(error);
            attempts.retry(error.with_outcome(Outcome::Unknown)).await?;
        }
        invalid.map_or(Ok(()), Err)
    }

    /// Reports that the member stops on purpose. If that fails, the server only raises some attempts.
    pub(super) async fn leave(&self) {
        let _ = timeout(LEAVE_TIME_MAX, self.report(true)).await;
    }

    /// Commits and reports every second, and earlier when that is due. Commits once more when `stopped` resolves.
    pub(super) async fn commit_periodically(self, mut stopped: oneshot::Receiver<()>) {
        let is_final = |error: &Error| !error.is_retryable() && error.code() != ErrorCode::Invalid;
        let commits = async {
            let mut is_stopped = false;
            while !is_stopped {
                is_stopped = tokio::select! {
                    _ = &mut stopped => true,
                    () = self.0.member.commit_due() => false,
                    () = sleep(COMMIT_INTERVAL) => false,
                };
                self.commit().await.or_else(|error| if is_final(&error) { Err(error) } else { Ok(()) })?;
            }
            Ok(())
        };
        // A commit can wait for a long time, for example for an unavailable group.
        let reports = async {
            loop {
                let _ = timeout(COMMIT_INTERVAL, self.0.member.report_due()).await;
                self.report(false).await;
            }
        };
        let pruning = async {
            loop {
                sleep(COMMIT_INTERVAL).await;
                self.0.member.update(Member::prune);
            }
        };
        let committed: Result<()> = tokio::select! {
            committed = commits => committed,
            never = reports => never,
            never = pruning => never,
        };
        if let Err(error) = committed {
            self.0.rejection.set(error);
        }
    }

    /// Waits until a background commit has failed permanently.
    pub(super) async fn rejected(&self) -> Error {
        self.0.rejection.wait().await
    }

    /// Sends a commit without cursors. The session reports the errors that matter, so this ignores them.
    async fn report(&self, is_leaving: bool) {
        let mut attempts = self.0.caller.attempts(Idempotency::ReadOnly);
        while let Some(mut request) = self.0.member.update(Member::take_report) {
            request.message.leave = is_leaving;
            let sent = match attempts.connect(operation::COMMIT).await {
                Ok(channel) => self.send(channel, attempts.watchdog(), request).await,
                Err(error) => Err(error),
            };
            let Err(error) = sent else {
                attempts.record_progress();
                return;
            };
            if attempts.retry(error).await.is_err() {
                return;
            }
        }
    }

    /// Makes one attempt of a request.
    async fn send(&self, channel: Channel, watchdog: Watchdog, request: Request) -> Result<()> {
        let Request { session, message } = request;
        let member_id = message.member_id.clone();
        let message = CommitRequest { basin: self.0.basin.clone(), consumer: self.0.consumer.clone(), ..message };
        let mut service = SubscriptionServiceClient::new(channel);
        let result = watchdog.guard(Box::pin(service.commit(message))).await;
        match result {
            // The server has stored the cursors and failures nevertheless.
            Err(error) if error.code() == ErrorCode::SessionExpired => {
                self.0.member.update(|member| member.expire_session(session));
                Ok(())
            }
            // The cursors are valid without the ID. The next session gets a new one.
            Err(error) if error.code() == ErrorCode::MemberNotFound => {
                self.0.member.update(|member| member.forget_id(&member_id));
                Err(error.with_retryable(true))
            }
            result => result.map(drop),
        }
    }
}

/// Sends all pending acknowledgements and failures, including those that follow a request with an unavailable group.
///
/// Those that the server will never accept are forgotten, and that error is stored in `invalid`.
async fn commit_pending<F>(
    member: &SharedMember,
    invalid: &mut Option<Error>,
    send: impl Fn(Request) -> F,
) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let chunks = member.update(|member| member.pending().chunks());
    let mut unavailable = Ok(());
    for chunk in chunks {
        let request = member.update(|member| member.request(&chunk));
        match send(request).await {
            Ok(()) => member.update(|member| member.forget(&chunk)),
            Err(error) if error.code() == ErrorCode::Invalid => {
                member.update(|member| member.forget(&chunk));
                *invalid = Some(error);
            }
            Err(error) if error.code() == ErrorCode::Unavailable => unavailable = Err(error),
            Err(error) => return Err(error),
        }
    }
    unavailable
}

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than an election.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::proto::ErrorDetail;
    use crate::subscription::test_events::{batch, cursors, deliver, joined};

    #[tokio::test]
    async fn commit_continues_after_an_unavailable_group() {
        let mut member = joined(None);
        for stream_id in 0..3000 {
            let receipt = deliver(&mut member, batch(stream_id, 0..1)).unwrap();
            member.ack(&receipt);
        }
        let send = |request: Request| {
            let detail = ErrorDetail { code: "unavailable".into(), retryable: true, ..ErrorDetail::default() };
            let error = Error::server(detail, String::new(), None);
            let is_unavailable = request.message.cursors.contains(&Bytes::from("2999:1"));
            std::future::ready(if is_unavailable { Err(error) } else { Ok(()) })
        };
        let member = SharedMember::new(member);
        assert!(commit_pending(&member, &mut None, send).await.unwrap_err().is_retryable());
        let expected: Vec<_> = (2000..3000).map(|stream_id| format!("{stream_id}:1")).collect();
        assert_eq!(member.update(|member| cursors(member)), expected);
    }
}
