//! The table of supported APIs. It drives dispatch, the ApiVersions response and the documentation.

use std::ops::RangeInclusive;

use api::kafka::{CheckedRequest, DecodeError, Request, RequestHeader};
use kafka_protocol::messages::ApiKey;
use model::Holder;
use node::offload::{JobQueue, offload_if};

use super::close_reason::CloseReason;
use super::context::RequestContext;
use super::limits::{INLINE_BYTES_MAX, INLINE_ELEMENTS_MAX};
use super::outcome::{EncodedResponse, Encoder, IntoOutcome as _, LocalFuture, Outcome};
use super::time_slice::detect_long_work;

/// A supported API.
pub(crate) struct Api {
    pub(crate) key: ApiKey,
    pub(crate) versions: RangeInclusive<i16>,
    pub(crate) handler: Handler,
}

/// Returns the future that decodes and handles a request.
pub(crate) type Start<T> = fn(RequestContext, CheckedRequest) -> LocalFuture<Result<T, CloseReason>>;

/// The handler of an API, by the way in which it is scheduled on its connection.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// ApiVersions and SASL, which the connection handles itself. They need no authentication.
    Negotiation,
    /// Starts once all earlier responses are written, and runs to completion.
    Serial(Start<EncodedResponse>),
    /// Like `Serial`, but may wait for long. It is cancelled if the client disconnects or the server drains.
    Waiting(Start<EncodedResponse>),
    /// Submits its work in request order, and yields a future that overlaps with later pipelined requests.
    Pipelined(Start<LocalFuture<Outcome>>),
}

macro_rules! handler {
    (negotiation) => {
        Handler::Negotiation
    };
    (serial $($path:ident)::+) => {
        Handler::Serial(handler!(@single $($path)::+))
    };
    (waiting $($path:ident)::+) => {
        Handler::Waiting(handler!(@single $($path)::+))
    };
    (pipelined $($path:ident)::+) => {
        Handler::Pipelined(|cx, request| {
            Box::pin(async move {
                let encoder = Encoder::new(&cx, request.header(), is_large(&request));
                let request = decode(request, cx.budget.holder()).await?;
                let completion = super::$($path)::+(cx, request).await;
                let outcome: LocalFuture<Outcome> =
                    Box::pin(async move { completion.await.into_outcome(encoder).await });
                Ok(outcome)
            })
        })
    };
    (@single $($path:ident)::+) => {
        |cx, request| {
            Box::pin(async move {
                let header = request.header();
                let is_large = is_large(&request);
                let request = decode(request, cx.budget.holder()).await?;
                let (response, took_long) = detect_long_work(super::$($path)::+(&cx, request)).await;
                response.into_outcome(Encoder::new(&cx, header, is_large || took_long)).await
            })
        }
    };
}

/// Declares each API with its versions, its scheduling, and the path of its handler within this crate.
macro_rules! apis {
    ($($key:ident $min:literal..=$max:literal $mode:ident $($path:ident)::*;)+) => {
        /// All supported APIs.
        pub(crate) static APIS: &[Api] =
            &[$(Api { key: ApiKey::$key, versions: $min..=$max, handler: handler!($mode $($path)::*) },)+];
    };
}

apis! {
    // Producing.
    Produce 3..=13 pipelined produce::produce;
    InitProducerId 0..=5 serial producer_id::init_producer_id;

    // Transactions. Later versions of AddPartitionsToTxn are only for requests between brokers.
    AddPartitionsToTxn 0..=3 serial transactions::add_partitions_to_txn;
    AddOffsetsToTxn 0..=4 serial transactions::add_offsets_to_txn;
    TxnOffsetCommit 0..=5 serial consumer_groups::txn_offset_commit;
    EndTxn 0..=5 serial transactions::end_txn;
    DescribeTransactions 0..=0 waiting transactions::describe_transactions;
    ListTransactions 0..=2 waiting transactions::list_transactions;

    // Consuming.
    Fetch 4..=18 waiting fetch::fetch;
    ListOffsets 1..=10 waiting list_offsets::list_offsets;
    OffsetForLeaderEpoch 2..=4 waiting leader_epoch::offset_for_leader_epoch;

    // Consumer groups.
    JoinGroup 0..=9 waiting consumer_groups::join_group;
    SyncGroup 0..=5 waiting consumer_groups::sync_group;
    Heartbeat 0..=4 serial consumer_groups::heartbeat;
    LeaveGroup 0..=5 serial consumer_groups::leave_group;
    ConsumerGroupHeartbeat 0..=1 waiting consumer_groups::consumer_group_heartbeat;
    ConsumerGroupDescribe 0..=1 waiting consumer_groups::consumer_group_describe;
    OffsetCommit 2..=9 serial consumer_groups::offset_commit;
    OffsetFetch 1..=9 waiting consumer_groups::offset_fetch;
    OffsetDelete 0..=0 serial consumer_groups::offset_delete;
    ListGroups 0..=5 serial consumer_groups::list_groups;
    DescribeGroups 0..=6 waiting consumer_groups::describe_groups;
    DeleteGroups 0..=2 waiting consumer_groups::delete_groups;

    // Topics and the cluster.
    Metadata 0..=13 serial admin::metadata::metadata;
    DescribeTopicPartitions 0..=0 serial admin::topic_pages::describe_topic_partitions;
    DescribeCluster 0..=2 serial admin::cluster::describe_cluster;
    FindCoordinator 0..=6 serial admin::cluster::find_coordinator;
    CreateTopics 2..=7 serial admin::create_topics::create_topics;
    CreatePartitions 0..=3 serial admin::create_topics::create_partitions;
    AlterPartitionReassignments 0..=1 serial admin::reassignments::alter_partition_reassignments;
    ListPartitionReassignments 0..=0 serial admin::reassignments::list_partition_reassignments;
    DeleteTopics 1..=6 serial admin::delete_topics::delete_topics;
    DeleteRecords 0..=2 serial admin::partitions::delete_records;
    DescribeProducers 0..=0 serial admin::producers::describe_producers;
    WriteTxnMarkers 1..=1 waiting admin::abort::write_txn_markers;
    DescribeLogDirs 1..=4 serial admin::partitions::describe_log_dirs;
    DescribeConfigs 1..=4 serial admin::describe_configs::describe_configs;
    ListConfigResources 0..=1 serial admin::describe_configs::list_config_resources;
    AlterConfigs 0..=2 serial admin::alter_configs::alter_configs;
    IncrementalAlterConfigs 0..=1 serial admin::alter_configs::incremental_alter_configs;
    DescribeAcls 1..=3 serial admin::acls::describe_acls;
    CreateAcls 1..=3 serial admin::acls::create_acls;
    DeleteAcls 1..=3 serial admin::acls::delete_acls;

    // Connection setup.
    ApiVersions 0..=4 negotiation;
    SaslHandshake 0..=1 negotiation;
    SaslAuthenticate 0..=2 negotiation;
}

/// Returns the handler of a request, or `None` if its API or version is not supported.
pub(crate) fn handler_for(header: RequestHeader) -> Option<Handler> {
    APIS.iter().find(|api| api.key == header.api && api.versions.contains(&header.version)).map(|api| api.handler)
}

/// Decodes a request. The decoder cannot yield, so a large request goes to a helper thread.
async fn decode<R: Request + Send + 'static>(request: CheckedRequest, holder: Holder) -> Result<R, DecodeError> {
    offload_if(is_large(&request), JobQueue::Requests(holder), move || request.decode()).await
}

fn is_large(request: &CheckedRequest) -> bool {
    request.elements_count() > INLINE_ELEMENTS_MAX || request.body_bytes() > INLINE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_supported_version_has_one_handler_and_a_decoder() {
        for api in APIS {
            assert_eq!(APIS.iter().filter(|other| other.key == api.key).count(), 1, "{:?}", api.key);
            for version in api.versions.clone() {
                let header = [(api.key as i16).to_be_bytes(), version.to_be_bytes(), [0; 2], [0; 2]].concat();
                let error = CheckedRequest::new(&header.into(), 0).err();
                assert_eq!(error, Some(DecodeError::Truncated), "{:?} {version}", api.key);
            }
        }
    }
}
