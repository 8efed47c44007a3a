//! OpenAPI descriptions of the admin API.

use api::Code;
use api::Code::{
    BadPath, BasinDeletionPending, ConsumerGroupNotFound, Invalid, ResourceAlreadyExists, StreamDeletionPending,
    StreamNotFound, TopicNotFound, Unavailable, UpstreamTimeout,
};
use api::admin::{AbortedQuery, DeleteOffsetsQuery, HistoryQuery, PartitionQuery, TopicFilter};
use api::query::ListQuery;
use api::schema::{NameKind, Parameter, reference};
use http::Method;
use serde_json::json;

use super::parts::{ADMIN, OperationSpec};
use crate::route::{AdminRoute, KafkaRoute};

pub(super) fn describe(route: AdminRoute<'_>, method: &Method) -> OperationSpec {
    match route {
        AdminRoute::Identity => new("get_identity", "Get the caller's identity", IDENTITY, "Identity"),
        AdminRoute::Cluster => {
            new("get_cluster_status", "Get the cluster status", CLUSTER, "ClusterStatus").errors(&[Unavailable])
        }
        AdminRoute::ClusterCommands => cluster_command(),
        AdminRoute::History => {
            new("get_history", "Get the metric history", HISTORY, "History").query(HistoryQuery::parameters())
        }
        AdminRoute::Settings => new("get_settings", "Get the node's settings", SETTINGS, "NodeSettings"),
        AdminRoute::UnhealthyConsumers => {
            new("list_unhealthy_consumers", "List unhealthy named consumers", UNHEALTHY, "UnhealthyConsumers")
                .errors(&[Unavailable])
        }
        AdminRoute::Schema(_) => {
            let errors = [BadPath, Code::SchemaNotFound, Invalid, Unavailable, UpstreamTimeout];
            new("get_schema", "Get a schema from the schema registry", SCHEMA, "RegisteredSchema").errors(&errors)
        }
        AdminRoute::Kafka(route) => {
            let operation = if method == Method::GET { kafka_query(route) } else { kafka_change(route, method) };
            operation.in_basin().errors(&[BasinDeletionPending, Unavailable, UpstreamTimeout])
        }
    }
}

fn new(id: &'static str, summary: &'static str, description: &'static str, schema: &str) -> OperationSpec {
    OperationSpec::new(ADMIN, id, summary, description).response(200, "The result.", reference(schema))
}

fn cluster_command() -> OperationSpec {
    let content = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
    OperationSpec::new(ADMIN, "run_cluster_command", "Change the cluster", CLUSTER_COMMAND)
        .body(true, content)
        .response(200, "The result, which may be a refusal.", json!({ "type": "object", "additionalProperties": true }))
        .errors(&[Code::BadJson, Unavailable])
}

fn kafka_query(route: KafkaRoute<'_>) -> OperationSpec {
    let names = ListQuery::parameters(NameKind::Streams);
    let partitions = PartitionQuery::parameters();
    let with = |parameters: Vec<Parameter>, last| parameters.into_iter().chain([last]).collect();
    match route {
        KafkaRoute::Topics => new("list_topics", "List Kafka topics", TOPICS, "TopicList").query(names),
        KafkaRoute::Topic(_) => new("get_topic", "Describe a Kafka topic", TOPIC, "TopicDescription")
            .query(with(partitions, PartitionQuery::sizes_parameter()))
            .errors(&[BadPath, TopicNotFound]),
        KafkaRoute::TopicConfig(_) => new("get_topic_config", "Get a topic's settings", TOPIC_CONFIG, "TopicSettings")
            .errors(&[BadPath, Invalid, TopicNotFound]),
        KafkaRoute::Groups => new("list_consumer_groups", "List consumer groups", GROUPS, "ConsumerGroupList")
            .query(with(names, TopicFilter::parameter())),
        KafkaRoute::Group(_) => {
            new("get_consumer_group", "Describe a consumer group", GROUP, "ConsumerGroupDescription")
                .query(with(partitions, TopicFilter::parameter()))
                .errors(&[BadPath, ConsumerGroupNotFound])
        }
        KafkaRoute::Transactions => {
            new("list_transactions", "List open Kafka transactions", TRANSACTIONS, "TransactionList").query(names)
        }
        KafkaRoute::Aborted(_) => {
            new("list_aborted_records", "List the aborted records of a stream", ABORTED, "AbortedRecords")
                .query(AbortedQuery::parameters())
                .errors(&[BadPath, StreamNotFound, StreamDeletionPending])
        }
        KafkaRoute::Partitions(_) | KafkaRoute::Offsets(_) => unreachable!("the route has no GET"),
    }
}

fn kafka_change(route: KafkaRoute<'_>, method: &Method) -> OperationSpec {
    let change = |id, summary, description, missing: &[Code]| {
        let operation = OperationSpec::new(ADMIN, id, summary, description).errors(&[BadPath]).errors(missing);
        operation.empty_response(204, "The change is durable.")
    };
    let operation = match route {
        KafkaRoute::Topics => OperationSpec::new(ADMIN, "create_topic", "Create a Kafka topic", CREATE_TOPIC)
            .json("CreateTopicRequest")
            .response(201, "The new topic.", reference("TopicSummary"))
            .errors(&[ResourceAlreadyExists]),
        KafkaRoute::Topic(_) => change("delete_topic", "Delete a Kafka topic", DELETE_TOPIC, &[TopicNotFound]),
        KafkaRoute::TopicConfig(_) => {
            change("configure_topic", "Change a topic's settings", CONFIGURE, &[TopicNotFound])
                .json("ConfigureTopicRequest")
        }
        KafkaRoute::Partitions(_) => {
            change("add_partitions", "Add partitions", ADD_PARTITIONS, &[TopicNotFound]).json("AddPartitionsRequest")
        }
        KafkaRoute::Group(_) => {
            change("delete_consumer_group", "Delete a consumer group", DELETE_GROUP, &[ConsumerGroupNotFound])
        }
        KafkaRoute::Offsets(_) if method == Method::POST => {
            new("reset_offsets", "Reset a consumer group's offsets", RESET_OFFSETS, "ResetOffsetsResponse")
                .json("ResetOffsetsRequest")
                .errors(&[BadPath, TopicNotFound])
        }
        KafkaRoute::Offsets(_) => {
            let missing = [ConsumerGroupNotFound, TopicNotFound];
            change("delete_offsets", "Delete a consumer group's offsets", DELETE_OFFSETS, &missing)
                .query(DeleteOffsetsQuery::parameters())
        }
        KafkaRoute::Groups | KafkaRoute::Transactions | KafkaRoute::Aborted(_) => {
            unreachable!("the route has only GET")
        }
    };
    operation.errors(&[Invalid])
}

const IDENTITY: &str = "Returns the caller's token and permissions, and whether the server requires a token. A request \
    without a token always succeeds.";
const CLUSTER: &str = "Returns the health of the cluster or single server, with its nodes, Raft groups and recent \
                       events. The status is 200 even if the cluster is unavailable, and the request needs no quorum. \
                       A report is reused for 1 s.";
const CLUSTER_COMMAND: &str = "Performs one step of a `millrace cluster` command. The bodies have an internal format \
    that may change between versions. The client must be an administrator of all basins, streams and tokens.";
const HISTORY: &str = "Returns the throughput and latency of the whole cluster in the last hour. The nodes keep the \
    history in memory.";
const SETTINGS: &str = "Returns the settings with which the responding node was started, without secrets. The token's \
    scope must include all basins.";
const UNHEALTHY: &str = "Returns the named consumers that have failing streams, or that are behind and have no \
    members. It includes only the basins in the token's scope. A report is reused for 5 s.";
const SCHEMA: &str = "Fetches a schema from the external schema registry. The caller must be permitted to read all \
    streams of the default Kafka basin, or a topic there whose subject `TOPIC-key` or `TOPIC-value` has the schema.";
const TOPICS: &str = "Lists the topics whose first partition is a stream in the token's scope.";
const TOPIC: &str = "Returns a topic with the offsets and leaders of the partitions in the token's scope.";
const GROUPS: &str = "Lists at most 100 consumer groups with their total lag. A token that is limited to some streams \
    sees only the consumer groups that have committed an offset in one of those streams.";
const GROUP: &str =
    "Returns a consumer group with its members, and with its lag in each partition in the token's scope.";
const TRANSACTIONS: &str = "Lists at most 100 transactions that have not finished. A token that is limited to some \
    streams sees only the transactions that include one of those streams.";
const ABORTED: &str = "Lists the records that belong to aborted Kafka transactions. A read returns them like any other \
    record.";
const TOPIC_CONFIG: &str = "Returns every setting of a topic with its value, as Kafka's DescribeConfigs does.";
const CREATE_TOPIC: &str = "Creates a topic and waits for its partitions, as Kafka's CreateTopics does.";
const DELETE_TOPIC: &str = "Deletes a topic with all its records, as Kafka's DeleteTopics does.";
const CONFIGURE: &str = "Changes settings of a topic atomically, as Kafka's IncrementalAlterConfigs does. A shorter \
    retention deletes records.";
const ADD_PARTITIONS: &str = "Increases the number of partitions, as Kafka's CreatePartitions does. Keys then map to \
    other partitions.";
const DELETE_GROUP: &str =
    "Deletes a consumer group that has no members with its offsets, as Kafka's DeleteGroups does.";
const RESET_OFFSETS: &str = "Sets the committed offsets of a consumer group that has no members, or previews them. It \
                             creates a missing consumer group, and needs the permissions of Kafka's OffsetCommit.";
const DELETE_OFFSETS: &str =
    "Deletes the offsets in a topic to which no member subscribes, as Kafka's OffsetDelete does.";
