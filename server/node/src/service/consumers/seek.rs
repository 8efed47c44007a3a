//! Moves the positions of a named consumer (ADR 0096).
//!
//! The worker pages through the streams of each group. It resolves the target to a sequence number for each stream, and
//! the group logs those numbers. A request that is delayed or repeated therefore never skips a newer record.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::consumer::{Seek, SeekResponse, SeekTarget};
use api::{ApiError, Code};
use engine::call::{self, Call};
use engine::event::{
    BasinInfo, ConsumerAction, ConsumerReply, Read, ReadLimits, ReadStart, StreamPosition, StreamRange,
    StreamSelection, Target,
};
use engine::read::view::records_of;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use model::grant::{AccessTarget, ResourceKind};
use model::limits::{RECEIVED_FRAME_BYTES_MAX, STREAM_NAME_BYTES_MAX};
use model::{Failure, GroupId, NamePrefix, Operation, Principal, Rejected, StreamName, Unavailable};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::Consumer;
use crate::audit::{self, Change};
use crate::memory::{BudgetClient, MemoryCategory};
use crate::offload::{JobQueue, offload_if};
use crate::service::Caller;

impl Caller<'_> {
    /// Moves one stream of a consumer, or all of them. Reads run concurrently as far as `budget` allows.
    ///
    /// # Errors
    /// The errors in docs/reference/errors.md. After 503 `unavailable`, some streams may have moved.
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
        let change = self.start_audit(basin, &consumer, stream.as_ref(), seek.target)?;
        let caller = Caller { services: self.services, access: &access };
        let run = SeekRun { caller, basin, consumer: &consumer, target: seek.target, moved_count: Cell::new(0) };
        let result = match stream {
            Some(name) => run.seek_stream(name).await,
            None => run.seek_all(concurrency).await,
        };
        // Dropping the change records that its outcome is unknown.
        if let Some(change) = change.filter(|_| result.is_ok() || run.moved_count.get() == 0) {
            change.finish(result.is_ok());
        }
        result.map(|()| SeekResponse { stream_count: run.moved_count.get() })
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
        target: SeekTarget,
    ) -> Result<Option<Change>, Failure> {
        if !audit::is_enabled() {
            return Ok(None);
        }
        let mut details = match target {
            SeekTarget::Earliest => json!({ "to": "earliest" }),
            SeekTarget::Now => json!({ "to": "now" }),
            SeekTarget::Timestamp(timestamp) => json!({ "timestamp": timestamp }),
        };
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
    target: SeekTarget,
    /// The number of streams whose new positions have been sent.
    moved_count: Cell<u64>,
}

impl SeekRun<'_> {
    async fn seek_stream(&self, name: StreamName) -> Result<(), ApiError> {
        let services = self.caller.services;
        let by_name = services.router.target(self.basin, name.clone()).group;
        let classes = services.subscription_groups().into_iter().filter(|group| group.is_class_group());
        for group in std::iter::once(by_name).chain(classes) {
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
            positions.extend((range.is_behind || position.seq_num < range.tail.seq_num).then_some(position));
        }
        if !positions.is_empty() {
            self.moved_count.update(|count| count + positions.len() as u64);
            let action = ConsumerAction::Seek(self.consumer.key(), positions);
            let if_installed =
                |reply: Option<ConsumerReply>| (reply != Some(ConsumerReply::NotInstalled)).then_some(());
            self.request(group, call::ConsumerCall { group, action }, if_installed).await?;
        }
        Ok(())
    }

    /// Returns the position of the target in a stream. It is not beyond the listed tail.
    async fn resolve(&self, group: GroupId, range: &StreamRange) -> Result<StreamPosition, ApiError> {
        let at_tail = StreamPosition::new(range.stream, range.tail.seq_num);
        let start = match self.target {
            SeekTarget::Earliest => return Ok(StreamPosition::new(range.stream, range.first_seq_num)),
            SeekTarget::Timestamp(timestamp) if timestamp <= range.tail.timestamp => ReadStart::Timestamp(timestamp),
            SeekTarget::Timestamp(_) | SeekTarget::Now => return Ok(at_tail),
        };
        let by_name = self.caller.services.router.target(self.basin, range.name.clone());
        let target = Target { group, stream_id: Some(range.stream), ..by_name };
        let limits = ReadLimits { count: Some(1), batches: 1, ..ReadLimits::default() };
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
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The number of groups in which one seek works at a time.
const GROUPS_MAX: usize = 16;
/// The time for which one request to a group is retried. A seek as a whole has no limit.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum size of one page of streams.
const LISTING_BYTES: usize = StreamPosition::PER_COMMIT_MAX * (STREAM_NAME_BYTES_MAX + 64);
