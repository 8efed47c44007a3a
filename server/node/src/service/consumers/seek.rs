//! Moves the positions of a named consumer (docs/contributors/design/subscriptions.md#seeks).
//!
//! The worker pages through the streams of each group. It resolves the target to a sequence number for each stream, and
//! the group logs those numbers. A request that is delayed or repeated therefore never skips a newer record.
//!
//! Each attempt gets a claim from group 0, and fences every group with it before it lists that group's streams. An
//! attempt that its client has abandoned therefore changes nothing after a later one.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::consumer::{Seek, SeekResponse, SeekTarget};
use api::{ApiError, Code};
use engine::call::{self, Call};
use engine::event::{
    BasinInfo, ConsumerAction, ConsumerReply, Read, ReadLimits, ReadStart, SeekPage, StreamPosition, StreamRange,
    StreamSelection, Target,
};
use engine::read::view::records_of;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use model::grant::{AccessTarget, ResourceKind};
use model::limits::{RECEIVED_FRAME_BYTES_MAX, STREAM_NAME_BYTES_MAX};
use model::{Failure, GroupId, NamePrefix, Operation, Principal, Rejected, StreamName, Unavailable};
use registry::{ConsumerChange, ConsumerOutcome};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{Consumer, not_found};
use crate::audit::{self, Change};
use crate::auth::Access;
use crate::memory::{BudgetClient, MemoryCategory};
use crate::offload::{JobQueue, offload_if};
use crate::service::Caller;

impl Caller<'_> {
    /// Moves one stream of a consumer, or all of them. Reads run concurrently as far as `budget` allows.
    ///
    /// # Errors
    /// The errors in docs/reference/errors.md. After 503 `unavailable` or 412 `seek_conflict`, some streams
    /// may have moved.
    pub async fn seek_consumer(
        &self,
        basin: &BasinInfo,
        name: &str,
        seek: Seek,
        budget: &Rc<BudgetClient>,
    ) -> Result<SeekResponse, ApiError> {
        let (access, consumer) = self.open_for(&[Operation::ManageConsumers], basin, name).await?;
        let streams = AccessTarget::prefix(&basin.name, ResourceKind::Stream, consumer.prefix.as_str());
        self.access.authorize(Operation::Read, streams)?;
        let stream = seek.stream.as_deref().map(|name| self.stream_of(&consumer, name)).transpose()?;
        let is_reading = matches!(seek.target, SeekTarget::Timestamp(_));
        let reply_bytes = if is_reading { RECEIVED_FRAME_BYTES_MAX } else { LISTING_BYTES };
        let mut memory = budget.charge_or_wait(MemoryCategory::Sessions, reply_bytes).await?;
        let mut concurrency = 1;
        while stream.is_none() && concurrency < GROUPS_MAX && memory.try_grow_optional(reply_bytes) {
            concurrency += 1;
        }
        let change = self.start_audit(basin, &consumer, stream.as_ref(), &seek)?;
        let caller = Caller { services: self.services, access: &access };
        let run = SeekRun { caller, basin, consumer: &consumer, seek: &seek, progress: Progress::default() };
        let result = run.execute(stream.as_ref(), concurrency).await;
        // Dropping the change records that its outcome is unknown.
        if let Some(change) = change.filter(|_| result.is_ok() || !run.progress.may_have_moved.get()) {
            change.finish(result.is_ok());
        }
        result.map(|()| SeekResponse { stream_count: run.progress.moved_count.get() })
    }

    /// Returns the full name of a stream, if the consumer follows it.
    fn stream_of(&self, consumer: &Consumer, name: &str) -> Result<StreamName, ApiError> {
        let full_name = StreamName::try_from(name).and_then(|name| self.access.add_stream_prefix(name));
        let full_name = full_name.map_err(|error| ApiError::new(Code::Invalid, error.0))?;
        if !full_name.as_str().starts_with(consumer.prefix.as_str()) {
            let message = format!("the consumer does not follow stream `{name}`; give the name without its basin");
            return Err(ApiError::new(Code::Invalid, message));
        }
        Ok(full_name)
    }

    fn start_audit(
        &self,
        basin: &BasinInfo,
        consumer: &Consumer,
        stream: Option<&StreamName>,
        seek: &Seek,
    ) -> Result<Option<Change>, Failure> {
        if !audit::is_enabled() {
            return Ok(None);
        }
        let mut details = match seek.target {
            SeekTarget::Earliest => json!({ "to": "earliest" }),
            SeekTarget::Now => json!({ "to": "now" }),
            SeekTarget::Timestamp(timestamp) => json!({ "timestamp": timestamp }),
            SeekTarget::SeqNum(seq_num) => json!({ "seq_num": seq_num }),
        };
        if let Some(position) = seek.if_position {
            details["if_position"] = position.into();
        }
        details["stream"] = stream.map(StreamName::as_str).into();
        let resource = json!({ "basin": basin.name.as_str(), "consumer": consumer.name.as_str(), "details": details });
        let change = Change::new("seek-consumer", vec![resource]);
        change
            .by(self.access.principal().map(Principal::as_str), self.access.source())
            .admit(self.access.holder())
            .map(Some)
    }
}

/// One seek in progress.
struct SeekRun<'a> {
    caller: Caller<'a>,
    basin: &'a BasinInfo,
    consumer: &'a Consumer,
    seek: &'a Seek,
    progress: Progress,
}

/// The state that the concurrent requests of one seek share.
#[derive(Default)]
struct Progress {
    claim: Cell<u64>,
    /// The highest claim because of which a group has refused the seek, or 0.
    refused_by: Cell<u64>,
    /// The number of streams whose positions have been set with the current claim.
    moved_count: Cell<u64>,
    /// True once a request to set positions may have taken effect.
    may_have_moved: Cell<bool>,
    /// True once a request has been repeated, so that a refusal does not show what its first attempt has done.
    has_repeated: Cell<bool>,
}

impl SeekRun<'_> {
    async fn execute(&self, stream: Option<&StreamName>, concurrency: usize) -> Result<(), ApiError> {
        let id = self.consumer.id;
        let progress = &self.progress;
        loop {
            let begin =
                ConsumerChange::BeginSeek { id, revision: self.seek.revision, above: progress.refused_by.get() };
            let ConsumerOutcome::Claimed(claim) = self.change_claim(begin).await? else { return Err(superseded()) };
            progress.claim.set(claim);
            progress.moved_count.set(0);
            let moved = match stream {
                Some(name) => self.seek_stream(name.clone()).await,
                None => self.seek_all(concurrency).await,
            };
            if progress.refused_by.get() <= claim {
                moved?;
                let outcome = self.change_claim(ConsumerChange::EndSeek { id, claim }).await.map_err(unfinished)?;
                return if outcome == ConsumerOutcome::Done { Ok(()) } else { Err(superseded()) };
            }
            // If group 0 knows no later seek, it was restored from an earlier time than the group that has refused.
            self.check_claim().await?;
        }
    }

    /// Sends a change to group 0. It does not use the client's credential, which may expire during a long seek.
    async fn change_claim(&self, change: ConsumerChange) -> Result<ConsumerOutcome, ApiError> {
        let outcome = self.caller.services.change_consumer(&Access::INTERNAL, self.basin.id, change).await?;
        if outcome == ConsumerOutcome::NotFound { Err(not_found(&self.consumer.name)) } else { Ok(outcome) }
    }

    /// Fails if a later seek had begun when this was called.
    async fn check_claim(&self) -> Result<(), ApiError> {
        let services = self.caller.services;
        services.refresh_metadata(None).await.map_err(|failure| unfinished(failure.into()))?;
        let latest = services.router.registry_view().consumer(self.consumer.key()).map(|it| it.seek_claim);
        if latest > Some(self.progress.claim.get()) { Err(superseded()) } else { Ok(()) }
    }

    /// Makes a group refuse all earlier seeks. A listing that follows has every position that those have set.
    async fn fence(&self, group: GroupId) -> Result<(), ApiError> {
        self.change(group, ConsumerAction::FenceSeeks(self.consumer.key(), self.progress.claim.get())).await
    }

    /// Sends a fence or positions to a group.
    async fn change(&self, group: GroupId, action: ConsumerAction) -> Result<(), ApiError> {
        let if_installed = |reply: Option<ConsumerReply>| (reply != Some(ConsumerReply::NotInstalled)).then_some(reply);
        let reply = self.request(group, call::ConsumerCall { group, action }, if_installed).await?;
        if let Some(ConsumerReply::Superseded(claim)) = reply {
            self.progress.refused_by.update(|highest| highest.max(claim));
            return Err(superseded());
        }
        if let Some(ConsumerReply::PositionDiffers(position)) = reply {
            // A conditional seek has only this one page.
            self.progress.may_have_moved.set(self.progress.has_repeated.get());
            let message = format!("the consumer's position in the stream is now {position}; check its lag again");
            return Err(ApiError::new(Code::SeekConflict, message));
        }
        Ok(())
    }

    async fn seek_stream(&self, name: StreamName) -> Result<(), ApiError> {
        let services = self.caller.services;
        let by_name = services.router.target(self.basin, name.clone()).group;
        let classes = services.subscription_groups().into_iter().filter(|group| group.is_class_group());
        for group in std::iter::once(by_name).chain(classes) {
            self.fence(group).await?;
            let (streams, _) = self.list(group, StreamSelection::One(name.clone())).await?;
            if !streams.is_empty() {
                return self.move_streams(group, streams).await;
            }
        }
        Err(Rejected::StreamNotFound(self.basin.name.clone(), name).into())
    }

    async fn seek_all(&self, concurrency: usize) -> Result<(), ApiError> {
        let groups = stream::iter(self.caller.services.subscription_groups());
        groups.map(|group| self.seek_group(group)).buffer_unordered(concurrency).try_collect().await
    }

    async fn seek_group(&self, group: GroupId) -> Result<(), ApiError> {
        self.fence(group).await?;
        let mut next_page = Some(NamePrefix::empty());
        while let Some(after) = next_page {
            let (streams, next) = self.list(group, StreamSelection::After(after)).await?;
            self.move_streams(group, streams).await?;
            next_page = next;
        }
        Ok(())
    }

    /// Returns one page of streams, and the name after which the next starts.
    async fn list(
        &self,
        group: GroupId,
        selection: StreamSelection,
    ) -> Result<(Vec<StreamRange>, Option<NamePrefix>), ApiError> {
        let list = call::ListRanges { group, consumer: self.consumer.key(), selection };
        let page = self.request(group, list, |page| page).await?;
        Ok((page.streams, page.next))
    }

    async fn move_streams(&self, group: GroupId, streams: Vec<StreamRange>) -> Result<(), ApiError> {
        let mut positions = Vec::new();
        for range in streams {
            let position = self.resolve(group, &range).await?;
            let may_move = range.is_behind || position.seq_num < range.tail.seq_num;
            positions.extend((may_move || self.seek.if_position.is_some()).then_some(position));
        }
        if !positions.is_empty() {
            // A later seek cannot fence an unused storage class. This shows that the listing precedes every later seek.
            self.check_claim().await?;
            let count = positions.len() as u64;
            let page =
                SeekPage { claim: self.progress.claim.get(), targets: positions, if_position: self.seek.if_position };
            self.progress.may_have_moved.set(true);
            self.change(group, ConsumerAction::Seek(self.consumer.key(), page)).await?;
            self.progress.moved_count.update(|total| total + count);
        }
        Ok(())
    }

    /// Returns the position of the target in a stream. It is not beyond the listed tail.
    async fn resolve(&self, group: GroupId, range: &StreamRange) -> Result<StreamPosition, ApiError> {
        let at_tail = StreamPosition::new(range.stream, range.tail.seq_num);
        let start = match self.seek.target {
            SeekTarget::SeqNum(seq_num) if seq_num > at_tail.seq_num => {
                let message =
                    format!("sequence number {seq_num} is beyond the stream's tail, which is {}", at_tail.seq_num);
                return Err(ApiError::new(Code::Invalid, message));
            }
            SeekTarget::SeqNum(seq_num) => {
                return Ok(StreamPosition::new(range.stream, seq_num.max(range.first_seq_num)));
            }
            SeekTarget::Earliest => return Ok(StreamPosition::new(range.stream, range.first_seq_num)),
            SeekTarget::Timestamp(timestamp) if timestamp <= range.tail.timestamp => ReadStart::Timestamp(timestamp),
            SeekTarget::Timestamp(_) | SeekTarget::Now => return Ok(at_tail),
        };
        let by_name = self.caller.services.router.target(self.basin, range.name.clone());
        let target = Target { group, stream_id: Some(range.stream), ..by_name };
        // Like a session, this read has its memory from the budget for sessions.
        let limits = ReadLimits { count: Some(1), batches: 1, keeps_fetched: true, ..ReadLimits::default() };
        let reply = match self.request(group, Read::new(target, start, limits), Some).await {
            Ok(reply) => reply,
            Err(error) if matches!(error.code(), Some(Code::StreamNotFound | Code::StreamDeletionPending)) => {
                return Ok(at_tail);
            }
            Err(error) => return Err(error),
        };
        let queue = JobQueue::Reads(self.caller.access.holder().or_basin(self.basin.id));
        let unpacked = offload_if(!reply.frames.list.is_empty(), queue, move || records_of(reply, start, limits)).await;
        let reply = unpacked.map_err(|_| Failure::Corrupt(format!("cannot decode a record of `{}`", range.name)))?;
        let first = reply.batches.first();
        let seq_num = first.map_or(reply.next_seq_num, |batch| batch.last.seq_num).min(at_tail.seq_num);
        Ok(StreamPosition { seq_num, since_s: first.map_or(0, |batch| batch.arrived_s), ..at_tail })
    }

    /// Sends a request, and repeats it while the group is briefly unavailable.
    ///
    /// `if_installed` returns `None` for a reply which shows that the group does not have the consumer.
    async fn request<C: Call + Clone, T>(
        &self,
        group: GroupId,
        call: C,
        if_installed: impl Fn(C::Output) -> Option<T>,
    ) -> Result<T, ApiError> {
        let deadline = Instant::now() + REQUEST_TIME_MAX;
        loop {
            let sent = self.caller.shard_client().request_in_share(self.basin.id, group, call.clone());
            let reason = match timeout(REQUEST_TIME_MAX, sent).await {
                Ok(Ok(reply)) => {
                    if let Some(output) = if_installed(reply) {
                        return Ok(output);
                    }
                    self.caller.services.refresh_metadata(None).await?;
                    self.caller.services.consumer_groups(self.consumer)?;
                    Unavailable::NotLeader
                }
                Ok(Err(Failure::Unavailable(reason))) => reason,
                Ok(Err(failure)) => return Err(failure.into()),
                Err(_) => Unavailable::LeaderUnreachable,
            };
            if Instant::now() >= deadline {
                let failure = Failure::from(reason);
                let message = format!("the seek has not moved all streams: {failure}; repeat it");
                return Err(ApiError::new(Code::Unavailable, message));
            }
            self.progress.has_repeated.set(true);
            sleep(RETRY_DELAY).await;
        }
    }
}

fn superseded() -> ApiError {
    let message = "another seek, or another attempt of this one, has superseded it; check the consumer's lag, and if \
                   the seek is still needed, repeat it with the current revision";
    ApiError::new(Code::SeekConflict, message)
}

/// Replaces an error which promises that the request had no effect.
fn unfinished(error: ApiError) -> ApiError {
    if matches!(error.code(), Some(Code::HotServer | Code::RateLimited | Code::ServerDraining)) {
        return ApiError::new(
            Code::Unavailable,
            "the seek has not finished, because Raft group 0 is unavailable; repeat it",
        );
    }
    error
}

/// The number of groups in which one seek works at a time.
const GROUPS_MAX: usize = 16;
/// The time for which one request to a group is retried. A seek as a whole has no limit.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum size of one page of streams.
const LISTING_BYTES: usize = StreamPosition::PER_COMMIT_MAX * (STREAM_NAME_BYTES_MAX + 64);
