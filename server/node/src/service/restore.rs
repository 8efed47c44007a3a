//! Restore of one stream or topic from a backup (docs/contributors/design/backups.md): authorizes and validates each
//! step, and passes it to the stream's shard or to the registry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::restore::{Destination, RestoreStep, StreamProgress, TopicProgress, parse_cipher};
use api::{ApiError, Code, json};
use bytes::Bytes;
use engine::call;
use engine::event::{BasinInfo, Op, RestoreAction, RestoreProgress, RestoreRequest, StreamSpec, Target};
use engine::format::frame::FrameHeader;
use engine::stream::lease::{Lease, LeaseGrant};
use engine::tasks::stream_restore::ReceivedFrames;
use model::config::{Cipher, PartitionBinding};
use model::kafka::{TopicId, TopicName};
use model::lease::InvalidLease;
use model::limits::STORAGE_CLASS_BYTES_MAX;
use model::resource::ResourceKind;
use model::token::{AccessTarget, Operation};
use model::{Feature, ResolvedStreamConfig, StreamConfig, StreamId, StreamName};
use peers::identity::random;
use registry::{
    ConfigEdit, DEFAULT_RETENTION, RefusalReason, RegistryRefusal, RegistryRequest, RegistryResponse, Topic,
    TopicChange, TopicRequest,
};
use serde_json::Value;

use super::{Caller, request_key};
use crate::offload::{JobQueue, offload};
use crate::rate_limit::RateLimiter;
use crate::shard_client::router::check_not_deleting;

/// One request of a restore.
#[derive(Clone, Copy)]
pub struct Restore<'a> {
    /// The client.
    pub caller: Caller<'a>,
    /// The basin of the new stream or topic.
    pub basin: &'a BasinInfo,
    /// See [`api::restore::RestoreRequest::source`].
    pub source: &'a str,
    /// The limits that also apply to appends.
    pub rate_limiter: &'a RateLimiter,
}

/// An authorized [`Destination`].
struct NewStream {
    target: Target,
    partition: Option<PartitionBinding>,
}

impl Restore<'_> {
    /// Performs a step, and returns the JSON of the response. `frames` is the rest of the request's body.
    ///
    /// # Errors
    /// 403 without `restore` on the new name, 409 if anything else has that name, and 422 for invalid records.
    pub async fn run(self, step: RestoreStep, frames: Bytes) -> Result<Value, ApiError> {
        let (destination, action) = match step {
            RestoreStep::Identify => return Ok(to_json(self.caller.services.deployment_id)),
            RestoreStep::ReserveTopic { topic, partitions_count, settings } => {
                return self.reserve_topic(&topic, partitions_count, &settings).await.map(to_json);
            }
            RestoreStep::PublishTopic { topic } => return self.publish_topic(&topic).await.map(to_json),
            RestoreStep::Begin { destination, config, cipher } => {
                let cipher = cipher.as_deref().map(parse_cipher).transpose()?;
                return self.begin(self.resolve(&destination)?, parse_config(&config)?, cipher).await.map(to_json);
            }
            RestoreStep::Append { destination, stream_id, is_encrypted } => {
                let new = self.resolve(&destination)?;
                let keys = self.rate_limiter.keys(self.caller.access, &self.basin.name, &new.target.stream);
                self.rate_limiter.admit(&keys, frames.len() as u64)?;
                let queue = JobQueue::Requests(self.caller.access.holder().or_basin(self.basin.id));
                let frames = validate_frames(queue, &frames, is_encrypted).await?;
                (new, RestoreAction::Append { stream: StreamId(stream_id), is_encrypted, frames })
            }
            RestoreStep::Protect { destination, stream_id, key_rule, lease_generation, lease, epoch } => {
                let new = self.resolve(&destination)?;
                self.caller.services.require_feature(PROTECTION).await?;
                let held = lease.map(|(holder, duration_ms)| parse_grant(&holder, duration_ms)).transpose();
                let held = held.map_err(|error| invalid(error.to_string()))?;
                let lease = Lease { generation: lease_generation, held, has_expired: false };
                let epoch = model::Epoch::from_field(epoch).map_err(|error| invalid(error.0))?;
                (new, RestoreAction::Protect { stream: StreamId(stream_id), key_rule, lease, epoch })
            }
            RestoreStep::Finish { destination, stream_id, first_seq_num, end_seq_num, config } => {
                let stream = StreamId(stream_id);
                let config = Arc::new(parse_config(&config)?);
                (self.resolve(&destination)?, RestoreAction::Finish { stream, first_seq_num, end_seq_num, config })
            }
        };
        let request = RestoreRequest { target: destination.target, id: self.id(), action };
        self.caller.shard_client().request(Op::Restore(Box::new(request))).await?;
        Ok(serde_json::json!({}))
    }

    async fn begin(
        self,
        NewStream { target, partition }: NewStream,
        mut config: ResolvedStreamConfig,
        cipher: Option<Cipher>,
    ) -> Result<StreamProgress, ApiError> {
        if partition.is_some() && cipher.is_some() {
            return Err(invalid("an encrypted stream cannot be a Kafka partition"));
        }
        self.check_basin(cipher)?;
        config.partition = partition;
        let name = target.stream.to_string();
        let spec = StreamSpec { config: Arc::new(config), cipher: cipher.map(Into::into) };
        let begin = call::BeginRestore { target, id: self.id(), spec };
        let RestoreProgress { stream, tail, is_complete } = self.caller.shard_client().request(begin).await?;
        let seq_num = tail.seq_num;
        let timestamp = tail.timestamp;
        let can_protect = self.caller.services.has_feature(PROTECTION).await?;
        let basin_id = self.basin.id.0;
        Ok(StreamProgress { name, basin_id, stream_id: stream.0, seq_num, timestamp, is_complete, can_protect })
    }

    async fn reserve_topic(
        self,
        name: &str,
        partitions_count: u32,
        settings: &BTreeMap<String, String>,
    ) -> Result<TopicProgress, ApiError> {
        let name = self.authorize_topic(name)?;
        self.check_basin(None)?;
        if settings.contains_key(DEFAULT_RETENTION) {
            self.caller.services.require_feature(Feature::RetentionForEver).await?;
        }
        let edits = settings.iter().map(|(name, value)| ConfigEdit::of_restored_topic(name, value));
        let settings = ConfigEdit::collect(edits).map_err(refused)?;
        let id = random().map_err(|error| ApiError::new(Code::Other, format!("cannot choose a topic ID: {error}")))?;
        // Kafka's tools would take an ID that starts with `-` in Base64 for an option.
        let id = TopicId(u128::from_be_bytes(id) >> 1);
        let change = TopicChange::BeginRestore { restore_id: self.id(), partitions_count, settings };
        let request = TopicRequest { basin: self.basin.id, name: name.clone(), id, validate_only: false, change };
        self.change_topic(RegistryRequest::Topic(request)).await?;
        self.reserved_topic(&name).map(|topic| progress_of(&topic))
    }

    /// Waits briefly for the reconciler. The client repeats the request until the topic is visible.
    async fn publish_topic(self, name: &str) -> Result<TopicProgress, ApiError> {
        let name = self.authorize_topic(name)?;
        let topic = self.reserved_topic(&name)?;
        if topic.is_restoring {
            self.change_topic(topic.request(TopicChange::FinishRestore, false)).await?;
        }
        let is_settled = || !self.reserved_topic(&name).is_ok_and(|it| !it.is_visible() && it.failure.is_none());
        _ = tokio::time::timeout(PUBLISH_WAIT, self.caller.services.router.await_registry_view(is_settled)).await;
        let topic = self.reserved_topic(&name)?;
        if let Some(reason) = topic.failure.as_ref().filter(|_| !topic.is_visible()) {
            return Err(invalid(reason.as_str()));
        }
        self.caller.services.propagate_to_reachable_nodes().await;
        Ok(progress_of(&topic))
    }

    async fn change_topic(self, request: RegistryRequest) -> Result<(), ApiError> {
        if let RegistryResponse::Refused(refusal) = self.caller.registry_request(request).await? {
            return Err(refused(refusal));
        }
        // The next step may arrive at another node.
        Ok(self.caller.services.propagate_metadata().await?)
    }

    fn resolve(self, destination: &Destination) -> Result<NewStream, ApiError> {
        let (stream, partition) = match destination {
            Destination::Stream(name) => {
                let name = StreamName::try_from(name.as_str()).and_then(|it| self.caller.access.add_stream_prefix(it));
                let name = name.map_err(|error| invalid(error.0))?;
                self.caller.access.authorize(Operation::Restore, AccessTarget::stream(&self.basin.name, &name))?;
                (name, None)
            }
            Destination::Partition(topic, index) => {
                let topic = self.reserved_topic(&self.authorize_topic(topic)?)?;
                if *index >= topic.partitions_count {
                    return Err(invalid(format!("topic `{}` has no partition {index}", topic.name)));
                }
                (topic.stream(*index), Some(topic.binding()))
            }
        };
        Ok(NewStream { target: self.caller.services.router.target(self.basin, stream), partition })
    }

    fn authorize_topic(self, name: &str) -> Result<TopicName, ApiError> {
        let name = TopicName::try_from(name).map_err(|error| invalid(error.0))?;
        let prefix = format!("{name}/");
        let partitions = AccessTarget::prefix(&self.basin.name, ResourceKind::Stream, &prefix);
        self.caller.access.authorize(Operation::Restore, partitions).map(|()| name)
    }

    /// Returns the topic that this restore has created.
    fn reserved_topic(self, name: &TopicName) -> Result<Arc<Topic>, ApiError> {
        let topic = self.caller.services.router.topic(self.basin.id, name.as_str());
        let deleted = || ApiError::new(Code::TopicNotFound, format!("topic `{name}` was deleted during its restore"));
        topic.filter(|topic| topic.restore_id == Some(self.id()) && !topic.is_deleting).ok_or_else(deleted)
    }

    /// Checks that the basin accepts a new stream with this cipher.
    fn check_basin(self, cipher: Option<Cipher>) -> Result<(), ApiError> {
        if self.basin.config.stream_cipher.is_some() && cipher.is_none() {
            let basin = &self.basin.name;
            let problem = format!("basin `{basin}` encrypts its streams, but the restored records are not encrypted");
            return Err(invalid(format!("{problem}; restore them into a basin without `stream_cipher`")));
        }
        check_not_deleting(self.basin)
    }

    /// Returns the idempotency key of the new stream or topic. No request token is as long as this one.
    fn id(self) -> u64 {
        request_key(b"the restore of a stream or topic from a backup", self.source)
    }
}

/// Validates frames on a helper thread, which other clients get between the slices of this work.
async fn validate_frames(
    queue: JobQueue,
    bytes: &Bytes,
    is_encrypted: bool,
) -> Result<Vec<(FrameHeader, Bytes)>, ApiError> {
    let mut received = ReceivedFrames::decode(bytes, is_encrypted);
    loop {
        let frames = received.map_err(|error| invalid(error.to_string()))?;
        if let Some(valid) = frames.valid_frames() {
            return Ok(valid.to_vec());
        }
        received = offload(queue, move || frames.validate_more()).await;
    }
}

/// Parses the settings of the original stream. The defaults of the new basin do not apply.
fn parse_config(config: &Value) -> Result<ResolvedStreamConfig, ApiError> {
    // Versions up to 0.6.0 accepted any short name as a storage class.
    let class = config["storage_class"].as_str().filter(|class| class.len() <= STORAGE_CLASS_BYTES_MAX);
    let mut others = config.clone();
    if class.is_some() {
        others["storage_class"] = Value::Null;
    }
    // A request cannot name a size limit of 0, but a partition or a stream of an earlier version can have one.
    let retention_bytes = config["retention_bytes"].as_u64();
    if retention_bytes.is_some() {
        others["retention_bytes"] = Value::Null;
    }
    let others = json::parse_ensure_stream(others.to_string().as_bytes())?;
    let config = StreamConfig { storage_class: class.map(Into::into), retention_bytes, ..others };
    Ok(config.resolve(&StreamConfig::default()))
}

fn parse_grant(holder: &str, duration_ms: u64) -> Result<LeaseGrant, InvalidLease> {
    Ok(LeaseGrant { holder: holder.try_into()?, duration: duration_ms.try_into()? })
}

fn progress_of(topic: &Topic) -> TopicProgress {
    TopicProgress { is_published: !topic.is_restoring, is_visible: topic.is_visible() }
}

fn to_json(progress: impl serde::Serialize) -> Value {
    serde_json::json!(progress)
}

fn refused(RegistryRefusal { reason, message }: RegistryRefusal) -> ApiError {
    let exists = reason == RefusalReason::TopicExists;
    ApiError::new(if exists { Code::ResourceAlreadyExists } else { Code::Invalid }, message)
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message.into())
}

/// The time for which one request waits for a published topic to become visible.
const PUBLISH_WAIT: Duration = Duration::from_secs(3);

/// The feature that [`RestoreStep::Protect`] needs. Its level also has [`Feature::ExclusiveLeases`].
const PROTECTION: Feature = Feature::KeyChecks;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_configuration_keeps_an_unknown_storage_class() {
        let parse = |class: &str| parse_config(&serde_json::json!({ "storage_class": class }));
        assert_eq!(parse("glacier").expect("0.6.0 accepted it").storage_class.as_deref(), Some("glacier"));
        assert!(parse(&"x".repeat(STORAGE_CLASS_BYTES_MAX + 1)).is_err(), "a longer name could imitate a claim");
    }
}
