//! OpenAPI descriptions of the admin API.

use api::Code::{
    BadPath, BasinDeletionPending, ConsumerGroupNotFound, HotServer, StreamDeletionPending, StreamNotFound,
    TopicNotFound, Unavailable, UpstreamTimeout,
};
use api::admin::{AbortedQuery, HistoryQuery, PartitionQuery};
use api::query::ListQuery;
use api::schema::{NameKind, reference};

use super::parts::{ADMIN, OperationSpec};
use crate::route::{AdminRoute, KafkaRoute};

pub(super) fn describe(route: AdminRoute<'_>) -> OperationSpec {
    let new = |id, summary, description, schema| {
        OperationSpec::new(ADMIN, id, summary, description).response(200, "The result.", reference(schema))
    };
    match route {
        AdminRoute::Identity => new("get_identity", "Get the caller's identity", IDENTITY, "Identity"),
        AdminRoute::Cluster => {
            new("get_cluster_status", "Get the cluster status", CLUSTER, "ClusterStatus").errors(&[Unavailable])
        }
        AdminRoute::History => {
            new("get_history", "Get the metric history", HISTORY, "History").query(HistoryQuery::parameters())
        }
        AdminRoute::Settings => new("get_settings", "Get the node's settings", SETTINGS, "NodeSettings"),
        AdminRoute::Kafka(route) => {
            let (names, partitions) = (ListQuery::parameters(NameKind::Streams), PartitionQuery::parameters());
            let operation = match route {
                KafkaRoute::Topics => new("list_topics", "List Kafka topics", TOPICS, "TopicList").query(names),
                KafkaRoute::Topic(_) => new("get_topic", "Describe a Kafka topic", TOPIC, "TopicDescription")
                    .query(partitions)
                    .errors(&[BadPath, TopicNotFound]),
                KafkaRoute::Groups => {
                    new("list_consumer_groups", "List consumer groups", GROUPS, "ConsumerGroupList").query(names)
                }
                KafkaRoute::Group(_) => {
                    new("get_consumer_group", "Describe a consumer group", GROUP, "ConsumerGroupDescription")
                        .query(partitions)
                        .errors(&[BadPath, ConsumerGroupNotFound])
                }
                KafkaRoute::Transactions => {
                    new("list_transactions", "List open Kafka transactions", TRANSACTIONS, "TransactionList")
                        .query(names)
                }
                KafkaRoute::Aborted(_) => {
                    new("list_aborted_records", "List the aborted records of a stream", ABORTED, "AbortedRecords")
                        .query(AbortedQuery::parameters())
                        .errors(&[BadPath, StreamNotFound, StreamDeletionPending])
                }
            };
            operation.in_basin().errors(&[BasinDeletionPending, HotServer, Unavailable, UpstreamTimeout])
        }
    }
}

const IDENTITY: &str = "Returns the caller's token and permissions, and whether the server requires a token. A request \
    without a token always succeeds.";
const CLUSTER: &str = "Returns the health of the cluster or single server, with its nodes, groups and recent events. \
    The status is 200 even if the cluster is unavailable, and the request needs no quorum. A report is reused for 1 s.";
const HISTORY: &str = "Returns the throughput and latency of the whole cluster in the last hour. The nodes keep the \
    history in memory.";
const SETTINGS: &str = "Returns the settings with which the responding node was started, without secrets. The token's \
    scope must include all basins.";
const TOPICS: &str = "Lists the topics whose first partition is a stream in the token's scope.";
const TOPIC: &str = "Returns a topic with the offsets and leaders of the partitions in the token's scope.";
const GROUPS: &str = "Lists at most 100 consumer groups with their total lag. A token that is limited to some streams \
    sees only the groups that have committed an offset in one of those streams.";
const GROUP: &str =
    "Returns a consumer group with its members, and with its lag in each partition in the token's scope.";
const TRANSACTIONS: &str = "Lists at most 100 transactions that have not finished. A token that is limited to some \
    streams sees only the transactions that include one of those streams.";
const ABORTED: &str = "Lists the records that belong to aborted Kafka transactions. A read returns them like any other \
    record.";
