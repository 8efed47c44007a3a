//! Recognizes the operations that are administrative changes, and describes them for the audit log
//! (docs/contributors/design/access.md#the-audit-log).
//!
//! Every protocol changes things by sending an operation to a shard, so a new protocol or endpoint is audited without
//! any code of its own. The matches are exhaustive, so that a new operation needs a decision.

use api::consumer::start_name;
use api::grant::GrantInfo;
use api::json::{access_token_info, basin_config, resolved_stream_config};
use coordinators::consumer_groups::{GroupOp, GroupRequest, GroupResponse};
use coordinators::{CoordinatorRequest, CoordinatorResponse};
use engine::event::{MarkLost, Op, ProducersAction, Provision, Reply, RestoreAction, StreamSpec, Target};
use model::grant::StoredGrant;
use model::kafka::ErrorCode;
use model::{BasinId, Command, Failure, NodeId, Outcome, Principal};
use registry::{
    ConsumerChange, ConsumerOutcome, LimitSubject, PolicyOutcome, RegistryRequest, RegistryResponse, TopicChange,
    TopicRequest,
};
use replication::control::{ClusterRequest, ClusterResponse, RecoveryMode, Setting};
use serde_json::{Value, json};

use super::router::Router;
use super::{AuthorizedClient, PendingReply, SubmitError};
use crate::audit::{self, Change};

impl AuthorizedClient<'_> {
    /// Starts the audit record of an operation, if it is an administrative change and the audit log is enabled.
    /// Fails if the client has exceeded its rate of changes.
    pub(super) fn change_of(self, op: &Op) -> Result<Option<Box<Change>>, Failure> {
        let change = if audit::is_enabled() { describe(&self.client.0.router, op) } else { None };
        let Some(change) = change else { return Ok(None) };
        let change = change.by(self.access.principal().map(Principal::as_str), self.access.source());
        // A revocation must be able to stop a token that uses up its issuer's rate. Each token has at most one.
        let is_free = matches!(op, Op::RevokeToken { .. } | Op::RevokeTokenAlone { .. });
        Ok(Some(Box::new(if is_free { change } else { change.admit(self.access.holder())? })))
    }
}

/// Lets a pending reply record a change, or forgets the change if its operation was not submitted.
pub(super) fn attach(
    change: Option<Box<Change>>,
    mut submitted: Result<PendingReply, SubmitError>,
) -> Result<PendingReply, SubmitError> {
    match (&mut submitted, change) {
        (Ok(pending), change) => pending.change = change,
        (Err(_), Some(change)) => change.finish(false),
        (Err(_), None) => {}
    }
    submitted
}

/// Records a change according to the result of its operation.
pub(super) fn finish(change: Change, result: Result<&Reply, &Failure>) {
    match result {
        Ok(Reply::Failed(failure)) | Err(failure) => {
            // Otherwise the change is dropped, which records it with an unknown outcome.
            if !matches!(failure, Failure::Unavailable(reason) if reason.outcome() == Outcome::Unknown) {
                change.finish(false);
            }
        }
        Ok(Reply::Basin(basin, provision)) => {
            change.with_details(&parsed(&basin_config(&basin.config))).finish(*provision != Provision::Noop);
        }
        Ok(Reply::StreamConfig(config)) => change.with_details(&parsed(&resolved_stream_config(config))).finish(true),
        Ok(Reply::Stream(_, provision)) => change.finish(*provision != Provision::Noop),
        Ok(Reply::Cluster(response)) => change.finish(!matches!(**response, ClusterResponse::Refused(_))),
        Ok(Reply::Coordinator(response)) => change.finish(!is_refusal(response)),
        Ok(Reply::CipherMismatch(..)) => change.finish(false),
        Ok(Reply::TokensRevoked(ids)) => {
            let named: Vec<_> = ids.iter().take(NAMED_TOKENS_MAX).map(model::TokenId::as_str).collect();
            change.with_details(&json!({ "also_revoked": named, "also_revoked_count": ids.len() })).finish(true);
        }
        Ok(_) => change.finish(true),
    }
}

/// The number of further tokens that the record of a revocation names. It only counts the rest.
const NAMED_TOKENS_MAX: usize = 1_000;

fn is_refusal(response: &CoordinatorResponse) -> bool {
    if let CoordinatorResponse::Groups(GroupResponse::PerItem(codes)) = response {
        return !codes.contains(&ErrorCode::None);
    }
    matches!(
        response,
        CoordinatorResponse::Groups(GroupResponse::Failed(_))
            | CoordinatorResponse::Registry(
                RegistryResponse::Refused(_)
                    | RegistryResponse::Policy(
                        PolicyOutcome::SlugTaken | PolicyOutcome::TooMany | PolicyOutcome::NotFound
                    )
                    | RegistryResponse::Consumer(
                        ConsumerOutcome::Exists(_) | ConsumerOutcome::Refused(_) | ConsumerOutcome::NotFound
                    )
            )
    )
}

fn describe(router: &Router, op: &Op) -> Option<Change> {
    let config = |spec: &StreamSpec| parsed(&resolved_stream_config(&spec.config));
    let (operation, resource) = match op {
        Op::CreateBasin { basin, .. } => ("create-basin", json!({ "basin": basin.as_str() })),
        Op::EnsureBasin { basin, .. } => ("ensure-basin", json!({ "basin": basin.as_str() })),
        Op::ReconfigureBasin { basin, .. } => ("reconfigure-basin", json!({ "basin": basin.as_str() })),
        Op::DeleteBasin { basin } => ("delete-basin", json!({ "basin": basin.as_str() })),
        Op::CreateStream { target, spec, .. } => ("create-stream", stream(target, &config(spec))),
        Op::EnsureStream { target, spec, omitted } => {
            // An existing stream may keep these fields instead of the defaults that `spec` has.
            let mut details = config(spec);
            details["omitted"] = omitted.names().collect();
            ("ensure-stream", stream(target, &details))
        }
        Op::ReconfigureStream { target, .. } => ("reconfigure-stream", stream(target, &Value::Null)),
        Op::DeleteStream { target } => ("delete-stream", stream(target, &Value::Null)),
        Op::TrimStream { target, up_to, .. } => ("delete-records", stream(target, &json!({ "up_to": up_to }))),
        Op::ClearEpoch { target, epoch } => ("clear-epoch", stream(target, &json!({ "epoch": epoch.get() }))),
        Op::MarkLost(request) => {
            let MarkLost { target, seq_nums, gone } = &**request;
            let gone: Vec<_> = gone.iter().map(NodeId::to_string).collect();
            let last_seq_num = seq_nums.end.saturating_sub(1);
            let details = json!({ "first_seq_num": seq_nums.start, "last_seq_num": last_seq_num, "gone": gone });
            ("mark-records-lost", stream(target, &details))
        }
        Op::Append(append) if !append.batch.has_commands() => return None,
        Op::Append(append) => {
            let trims =
                append.batch.records().iter().filter_map(|record| match record.command(append.batch.bytes())? {
                    Command::Trim(up_to) => Some(up_to),
                    Command::Fence(_) => None,
                });
            ("trim-stream", stream(&append.target, &json!({ "up_to": trims.max()? })))
        }
        Op::Producers(request) => {
            let ProducersAction::Abort { producer, .. } = request.action else { return None };
            ("abort-transaction", stream(&request.target, &json!({ "producer_id": producer.id })))
        }
        Op::Restore(request) => match request.action {
            RestoreAction::Begin(_) => ("begin-stream-restore", stream(&request.target, &Value::Null)),
            RestoreAction::Append { .. } | RestoreAction::Protect { .. } => return None,
            RestoreAction::Finish { end_seq_num, .. } => {
                ("finish-stream-restore", stream(&request.target, &json!({ "tail": end_seq_num })))
            }
        },
        // This is the token's entry in a listing, which has neither its secret nor anything derived from that.
        Op::IssueToken { token, .. } => {
            ("issue-access-token", json!({ "token": token.id.as_str(), "details": parsed(&access_token_info(token)) }))
        }
        Op::RevokeTokenAlone { id, .. } => {
            ("revoke-access-token", json!({ "token": id.as_str(), "details": { "keep_issued": true } }))
        }
        Op::RevokeToken { id, .. } => ("revoke-access-token", json!({ "token": id.as_str() })),
        Op::Cluster(request) => return cluster_change(router, request),
        Op::Coordinator { request, .. } => return coordinator_change(router, request),
        // The leadership commands of operators do not pass through an authorized client.
        Op::Leadership(_)
        | Op::StartScrub
        | Op::Produce(_)
        | Op::OpenSession { .. }
        | Op::EndSession(_)
        | Op::CheckTail { .. }
        | Op::Locate { .. }
        | Op::Read(_)
        | Op::Follow(_)
        | Op::Watch(_)
        | Op::CancelFollow(_)
        | Op::CancelAppend(_)
        | Op::GetStreamConfig { .. }
        | Op::DescribeStream { .. }
        | Op::NoteClaim { .. }
        | Op::SyncPartition { .. }
        | Op::Lease { .. }
        | Op::ListStreams { .. }
        | Op::ListGroupStreams { .. }
        | Op::MeterStorage(_)
        | Op::AppliedIndex { .. }
        | Op::Probe { .. }
        | Op::AwaitApplied { .. }
        | Op::ResolveForwarded(_)
        | Op::QueryGroup { .. }
        | Op::FollowerRead(_)
        | Op::Replica(_)
        | Op::Compaction(_)
        | Op::Backup(_)
        | Op::Consumer(_)
        | Op::Class { .. } => return None,
    };
    Some(Change::new(operation, vec![resource]))
}

fn cluster_change(router: &Router, request: &ClusterRequest) -> Option<Change> {
    let name = |node: &NodeId| router.cached_map().node_name(*node);
    let names = |nodes: &[NodeId]| nodes.iter().map(name).collect::<Vec<_>>();
    let (operation, details) = match request {
        ClusterRequest::Join(node) | ClusterRequest::JoinWithPart(node, _) => {
            ("add-node", json!({ "node": node.address, "node_id": node.id }))
        }
        ClusterRequest::Remove(nodes) => ("remove-nodes", json!({ "nodes": names(nodes) })),
        ClusterRequest::CancelRemoval(nodes) => ("cancel-removal", json!({ "nodes": names(nodes) })),
        ClusterRequest::MoveReplica { group, from, to } => {
            ("move-replica", json!({ "group": group.0, "from": name(from), "to": name(to) }))
        }
        ClusterRequest::Set(setting) => ("configure-cluster", cluster_setting(*setting)),
        ClusterRequest::Recover { mode: RecoveryMode::DryRun, .. }
        | ClusterRequest::Heartbeat(_)
        | ClusterRequest::Status => return None,
        ClusterRequest::Recover { lost, mode, .. } => {
            let allows_empty_groups = *mode == RecoveryMode::ExecuteWithEmptyGroups;
            ("recover-cluster", json!({ "lost": names(lost), "allows_empty_groups": allows_empty_groups }))
        }
    };
    Some(Change::new(operation, vec![json!({ "details": details })]))
}

/// Describes a setting with the arguments of `millrace cluster set` or `millrace cluster balance`.
fn cluster_setting(setting: Setting) -> Value {
    match setting {
        Setting::ReplicationFactor(factor) => json!({ "replication-factor": factor }),
        Setting::BalancingPaused(is_paused) => json!({ "balance": if is_paused { "pause" } else { "resume" } }),
        Setting::MoveBytesPerSec(rate) => json!({ "move-rate": rate }),
        Setting::RepairDelaySecs(secs) => json!({ "repair-delay": format!("{secs}s") }),
        Setting::InPlaceMoves(is_on) => json!({ "in-place-moves": if is_on { "on" } else { "off" } }),
    }
}

fn coordinator_change(router: &Router, request: &CoordinatorRequest) -> Option<Change> {
    let (key, op) = match request {
        CoordinatorRequest::Registry(request) => return registry_change(router, request),
        CoordinatorRequest::Groups(GroupRequest::Group(key, op)) => (key, op),
        CoordinatorRequest::Groups(_) | CoordinatorRequest::Transactions(_) => return None,
    };
    let (operation, details) = if let GroupOp::DeleteOffsets(partitions) = op {
        ("delete-offsets", json!({ "partitions": partitions }))
    } else if matches!(op, GroupOp::Delete) {
        ("delete-group", Value::Null)
    } else {
        return None;
    };
    let resource = json!({ "basin": basin_name(router, key.basin()), "group": key.id(), "details": details });
    Some(Change::new(operation, vec![resource]))
}

fn registry_change(router: &Router, request: &RegistryRequest) -> Option<Change> {
    let grants = |grants: &[StoredGrant]| -> Vec<Value> {
        grants.iter().map(|grant| json!({ "details": GrantInfo::from(grant) })).collect()
    };
    let (operation, resources) = match request {
        RegistryRequest::Topic(request) => return topic_change(router, request),
        RegistryRequest::Consumer { basin, change } => return consumer_change(router, *basin, change),
        RegistryRequest::CreatePolicy { id, cidrs } => {
            let details = json!({ "cidrs": cidrs.to_strings().collect::<Vec<_>>() });
            ("create-network-policy", vec![json!({ "policy": id.to_string(), "details": details })])
        }
        RegistryRequest::DeletePolicy { id } => ("delete-network-policy", vec![json!({ "policy": id.to_string() })]),
        RegistryRequest::AddGrants { grants: added, .. } => ("add-grant", grants(added)),
        RegistryRequest::RemoveGrants { grants: removed } => ("remove-grant", grants(removed)),
        RegistryRequest::SetLimits { subject, limits, .. } => {
            let resource = match subject {
                LimitSubject::Principal(name) => json!({ "subject": name, "details": limits }),
                LimitSubject::Basin(name) => json!({ "basin": name, "details": limits }),
            };
            (if limits.is_some() { "set-rate-limits" } else { "remove-rate-limits" }, vec![resource])
        }
        RegistryRequest::RaiseFeatureLevel { .. }
        | RegistryRequest::AllocateProducerId
        | RegistryRequest::RegisterListeners { .. }
        | RegistryRequest::RecordRewinds(_)
        | RegistryRequest::RecordBackup { .. }
        | RegistryRequest::RecordTokenUse { .. } => return None,
    };
    Some(Change::new(operation, resources))
}

fn topic_change(router: &Router, request: &TopicRequest) -> Option<Change> {
    let (operation, details) = match &request.change {
        _ if request.validate_only => return None,
        TopicChange::Create { partitions_count, settings: edits, .. } => {
            ("create-topic", json!({ "partitions_count": partitions_count, "settings": edits }))
        }
        TopicChange::Alter { edits, resets_others } => {
            ("reconfigure-topic", json!({ "settings": edits, "resets_others": resets_others }))
        }
        TopicChange::Grow { partitions_count, .. } => {
            ("add-partitions", json!({ "partitions_count": partitions_count }))
        }
        TopicChange::SetReplicationFactor { replication_factor } => {
            ("reconfigure-topic", json!({ "replication_factor": replication_factor }))
        }
        TopicChange::Delete => ("delete-topic", Value::Null),
        TopicChange::BeginRestore { partitions_count, settings: edits, .. } => {
            ("begin-topic-restore", json!({ "partitions_count": partitions_count, "settings": edits }))
        }
        TopicChange::FinishRestore => ("finish-topic-restore", Value::Null),
        TopicChange::MarkSynced { .. } | TopicChange::MarkFailed { .. } | TopicChange::Resync => return None,
    };
    let basin = basin_name(router, request.basin);
    Some(Change::new(operation, vec![json!({ "basin": basin, "topic": request.name.as_str(), "details": details })]))
}

fn consumer_change(router: &Router, basin: BasinId, change: &ConsumerChange) -> Option<Change> {
    let (operation, name, details) = match change {
        ConsumerChange::Create(new) => {
            ("create-consumer", &new.name, json!({ "prefix": new.prefix, "start": start_name(new.start) }))
        }
        ConsumerChange::Delete { name, .. } => ("delete-consumer", name, Value::Null),
        ConsumerChange::Refuse(_)
        | ConsumerChange::MarkInstalled(_)
        | ConsumerChange::MarkUninstalled(_)
        | ConsumerChange::Retire(_)
        | ConsumerChange::BeginSeek { .. }
        | ConsumerChange::EndSeek { .. } => return None,
    };
    let resource = json!({ "basin": basin_name(router, basin), "consumer": name, "details": details });
    Some(Change::new(operation, vec![resource]))
}

fn stream(target: &Target, details: &Value) -> Value {
    json!({ "basin": target.basin.as_str(), "stream": target.stream.as_str(), "details": details })
}

fn basin_name(router: &Router, id: BasinId) -> Option<String> {
    router.basins().get_by_id(id).map(|basin| basin.name.to_string())
}

/// Converts the output of one of the API's encoders.
fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}
