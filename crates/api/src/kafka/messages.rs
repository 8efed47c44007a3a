//! The table of messages: for each API, the layout of its request and the location of the error codes in its response.

use kafka_protocol::messages::{self, ApiKey};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message};

use super::schema::{Field, Kind};

/// A request that has a schema, and can therefore be decoded safely.
pub trait Request: Decodable {
    /// The API of the request.
    const API: ApiKey;
}

/// The response to a [`Request`].
pub trait Response: Encodable + HeaderVersion {
    /// Calls `visit` with every error code in the response, including those that are 0.
    fn visit_error_codes(&self, visit: &mut dyn FnMut(i16));
}

/// Visits the `error_code` of each struct that is reached through a path of arrays, or the field that ends the path.
macro_rules! visit_path {
    ($value:ident, $visit:ident,) => { $visit($value.error_code) };
    ($value:ident, $visit:ident, . $field:ident) => { $visit($value.$field) };
    ($value:ident, $visit:ident, $array:ident $($rest:tt)*) => {
        for element in &$value.$array {
            visit_path!(element, $visit, $($rest)*);
        }
    };
}

/// Declares each API with its message types, the paths to its error codes, and the fields of its request.
macro_rules! messages {
    ($($api:ident $request:ident $response:ident $([$($path:tt)*])+ = $fields:expr;)+) => {
        $(
            impl Request for messages::$request {
                const API: ApiKey = ApiKey::$api;
            }

            impl Response for messages::$response {
                fn visit_error_codes(&self, visit: &mut dyn FnMut(i16)) {
                    let response = self;
                    $(visit_path!(response, visit, $($path)*);)+
                }
            }
        )+

        /// Returns the fields of a request, or `None` if this API or version has no decoder.
        pub(super) fn request_schema(api: ApiKey, version: i16) -> Option<&'static [Field]> {
            $(if api == ApiKey::$api {
                const FIELDS: &[Field] = &$fields;
                let versions = <messages::$request as Message>::VERSIONS;
                let is_described = !UNDESCRIBED_VERSIONS.contains(&(api, version));
                return ((versions.min..=versions.max).contains(&version) && is_described).then_some(FIELDS);
            })+
            None
        }

        /// Decodes the body of a request without verifying it, and discards the result. Returns true on success.
        #[cfg(any(test, feature = "fuzzing"))]
        pub(super) fn decode_and_discard(api: ApiKey, version: i16, body: &mut bytes::Bytes) -> bool {
            $(if api == ApiKey::$api {
                return messages::$request::decode(body, version).is_ok();
            })+
            false
        }
    };
}

/// The versions that the library knows, but whose fields differ from those below. The server supports none of them.
const UNDESCRIBED_VERSIONS: [(ApiKey, i16); 5] = [
    (ApiKey::ApiVersions, 5),
    (ApiKey::OffsetCommit, 10),
    (ApiKey::OffsetFetch, 10),
    (ApiKey::TxnOffsetCommit, 6),
    (ApiKey::WriteTxnMarkers, 2),
];

const I8: Field = Field::new(Kind::Fixed(1));
const BOOL: Field = I8;
const I16: Field = Field::new(Kind::Fixed(2));
const I32: Field = Field::new(Kind::Fixed(4));
const I64: Field = Field::new(Kind::Fixed(8));
const UUID: Field = Field::new(Kind::Fixed(16));
const TEXT: Field = Field::new(Kind::Text);
const BLOB: Field = Field::new(Kind::Blob);
const I8S: Field = Field::new(Kind::Array(&Kind::Fixed(1)));
const I32S: Field = Field::new(Kind::Array(&Kind::Fixed(4)));
const I64S: Field = Field::new(Kind::Array(&Kind::Fixed(8)));
const TEXTS: Field = Field::new(Kind::Array(&Kind::Text));
/// Topic names, each with its partition numbers.
const TOPIC_PARTITIONS: Field = array(&[TEXT, I32S]);
/// An ACL, or a filter for ACLs.
const ACL: [Field; 7] = [I8, TEXT, I8, TEXT, TEXT, I8, I8];
const FETCH_PARTITION: [Field; 8] =
    [I32, I32.since(9), I64, I32.since(12), I64.since(5), I32, UUID.since(17).tagged(0), I64.since(18).tagged(1)];

const fn array(fields: &'static [Field]) -> Field {
    Field::new(Kind::Structs(fields))
}

messages! {
    Produce ProduceRequest ProduceResponse [responses partition_responses]
        = [TEXT, I16, I32, array(&[TEXT.until(12), UUID.since(13), array(&[I32, BLOB])])];
    Fetch FetchRequest FetchResponse [] [responses partitions] = [
        I32.until(14), I32, I32, I32, I8, I32.since(7), I32.since(7),
        array(&[TEXT.until(12), UUID.since(13), array(&FETCH_PARTITION)]),
        array(&[TEXT.until(12), UUID.since(13), I32S]).since(7),
        TEXT.since(11), TEXT.tagged(0), Field::new(Kind::Struct(&[I32, I64])).since(15).tagged(1),
    ];
    ListOffsets ListOffsetsRequest ListOffsetsResponse [topics partitions]
        = [I32, I8.since(2), array(&[TEXT, array(&[I32, I32.since(4), I64])]), I32.since(10)];
    Metadata MetadataRequest MetadataResponse [] [topics] [topics partitions]
        = [array(&[UUID.since(10), TEXT]), BOOL.since(4), BOOL.since(8).until(10), BOOL.since(8)];
    OffsetCommit OffsetCommitRequest OffsetCommitResponse [topics partitions]
        = [TEXT, I32, TEXT, TEXT.since(7), I64.until(4), array(&[TEXT, array(&[I32, I64, I32.since(6), TEXT])])];
    OffsetFetch OffsetFetchRequest OffsetFetchResponse [] [topics partitions] [groups] [groups topics partitions] = [
        TEXT.until(7), TOPIC_PARTITIONS.until(7),
        array(&[TEXT, TEXT.since(9), I32.since(9), TOPIC_PARTITIONS]).since(8), BOOL.since(7),
    ];
    FindCoordinator FindCoordinatorRequest FindCoordinatorResponse [] [coordinators]
        = [TEXT.until(3), I8.since(1), TEXTS.since(4)];
    JoinGroup JoinGroupRequest JoinGroupResponse []
        = [TEXT, I32, I32.since(1), TEXT, TEXT.since(5), TEXT, array(&[TEXT, BLOB]), TEXT.since(8)];
    Heartbeat HeartbeatRequest HeartbeatResponse [] = [TEXT, I32, TEXT, TEXT.since(3)];
    LeaveGroup LeaveGroupRequest LeaveGroupResponse [] [members]
        = [TEXT, TEXT.until(2), array(&[TEXT, TEXT, TEXT.since(5)]).since(3)];
    SyncGroup SyncGroupRequest SyncGroupResponse []
        = [TEXT, I32, TEXT, TEXT.since(3), TEXT.since(5), TEXT.since(5), array(&[TEXT, BLOB])];
    DescribeGroups DescribeGroupsRequest DescribeGroupsResponse [groups] = [TEXTS, BOOL.since(3)];
    ListGroups ListGroupsRequest ListGroupsResponse [] = [TEXTS.since(4), TEXTS.since(5)];
    ConsumerGroupHeartbeat ConsumerGroupHeartbeatRequest ConsumerGroupHeartbeatResponse []
        = [TEXT, TEXT, I32, TEXT, TEXT, I32, TEXTS, TEXT.since(1), TEXT, array(&[UUID, I32S])];
    ConsumerGroupDescribe ConsumerGroupDescribeRequest ConsumerGroupDescribeResponse [groups] = [TEXTS, BOOL];
    SaslHandshake SaslHandshakeRequest SaslHandshakeResponse [] = [TEXT];
    ApiVersions ApiVersionsRequest ApiVersionsResponse [] = [TEXT.since(3), TEXT.since(3)];
    CreateTopics CreateTopicsRequest CreateTopicsResponse [topics]
        = [array(&[TEXT, I32, I16, array(&[I32, I32S]), array(&[TEXT, TEXT])]), I32, BOOL];
    DeleteTopics DeleteTopicsRequest DeleteTopicsResponse [responses]
        = [array(&[TEXT, UUID]).since(6), TEXTS.until(5), I32];
    DeleteRecords DeleteRecordsRequest DeleteRecordsResponse [topics partitions]
        = [array(&[TEXT, array(&[I32, I64])]), I32];
    InitProducerId InitProducerIdRequest InitProducerIdResponse [] = [TEXT, I32, I64.since(3), I16.since(3)];
    AddPartitionsToTxn AddPartitionsToTxnRequest AddPartitionsToTxnResponse
        [results_by_topic_v3_and_below results_by_partition.partition_error_code] = [
        array(&[TEXT, I64, I16, BOOL, TOPIC_PARTITIONS]).since(4),
        TEXT.until(3), I64.until(3), I16.until(3), TOPIC_PARTITIONS.until(3),
    ];
    AddOffsetsToTxn AddOffsetsToTxnRequest AddOffsetsToTxnResponse [] = [TEXT, I64, I16, TEXT];
    EndTxn EndTxnRequest EndTxnResponse [] = [TEXT, I64, I16, BOOL];
    DescribeTransactions DescribeTransactionsRequest DescribeTransactionsResponse [transaction_states] = [TEXTS];
    ListTransactions ListTransactionsRequest ListTransactionsResponse [] = [TEXTS, I64S, I64.since(1), TEXT.since(2)];
    OffsetForLeaderEpoch OffsetForLeaderEpochRequest OffsetForLeaderEpochResponse [topics partitions]
        = [I32.since(3), array(&[TEXT, array(&[I32, I32, I32])])];
    TxnOffsetCommit TxnOffsetCommitRequest TxnOffsetCommitResponse [topics partitions] = [
        TEXT, TEXT, I64, I16, I32.since(3), TEXT.since(3), TEXT.since(3),
        array(&[TEXT, array(&[I32, I64, I32.since(2), TEXT])]),
    ];
    WriteTxnMarkers WriteTxnMarkersRequest WriteTxnMarkersResponse [markers topics partitions]
        = [array(&[I64, I16, BOOL, TOPIC_PARTITIONS, I32])];
    DescribeAcls DescribeAclsRequest DescribeAclsResponse [] = ACL;
    CreateAcls CreateAclsRequest CreateAclsResponse [results] = [array(&ACL)];
    DeleteAcls DeleteAclsRequest DeleteAclsResponse [filter_results] = [array(&ACL)];
    DescribeConfigs DescribeConfigsRequest DescribeConfigsResponse [results]
        = [array(&[I8, TEXT, TEXTS]), BOOL, BOOL.since(3)];
    AlterConfigs AlterConfigsRequest AlterConfigsResponse [responses]
        = [array(&[I8, TEXT, array(&[TEXT, TEXT])]), BOOL];
    DescribeLogDirs DescribeLogDirsRequest DescribeLogDirsResponse [] [results] = [TOPIC_PARTITIONS];
    SaslAuthenticate SaslAuthenticateRequest SaslAuthenticateResponse [] = [BLOB];
    CreatePartitions CreatePartitionsRequest CreatePartitionsResponse [results]
        = [array(&[TEXT, I32, array(&[I32S])]), I32, BOOL];
    DeleteGroups DeleteGroupsRequest DeleteGroupsResponse [results] = [TEXTS];
    ElectLeaders ElectLeadersRequest ElectLeadersResponse [] [replica_election_results partition_result]
        = [I8.since(1), TOPIC_PARTITIONS, I32];
    IncrementalAlterConfigs IncrementalAlterConfigsRequest IncrementalAlterConfigsResponse [responses]
        = [array(&[I8, TEXT, array(&[TEXT, I8, TEXT])]), BOOL];
    AlterPartitionReassignments AlterPartitionReassignmentsRequest AlterPartitionReassignmentsResponse
        [] [responses partitions] = [I32, BOOL.since(1), array(&[TEXT, array(&[I32, I32S])])];
    ListPartitionReassignments ListPartitionReassignmentsRequest ListPartitionReassignmentsResponse []
        = [I32, TOPIC_PARTITIONS];
    OffsetDelete OffsetDeleteRequest OffsetDeleteResponse [] [topics partitions] = [TEXT, TOPIC_PARTITIONS];
    DescribeCluster DescribeClusterRequest DescribeClusterResponse [] = [BOOL, I8.since(1), BOOL.since(2)];
    DescribeProducers DescribeProducersRequest DescribeProducersResponse [topics partitions] = [TOPIC_PARTITIONS];
    ListConfigResources ListConfigResourcesRequest ListConfigResourcesResponse [] = [I8S.since(1)];
    DescribeTopicPartitions DescribeTopicPartitionsRequest DescribeTopicPartitionsResponse [topics] [topics partitions]
        = [array(&[TEXT]), I32, Field::new(Kind::OptionalStruct(&[TEXT, I32]))];
}
