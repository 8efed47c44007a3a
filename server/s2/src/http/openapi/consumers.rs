//! OpenAPI descriptions of the operations that manage named consumers.

use api::Code::{
    BadPath, BasinDeletionPending, ConsumerNotFound, Invalid, Other, QuotaExhausted, ResourceAlreadyExists,
    SeekConflict, Storage, StreamNotFound, TransactionConflict, Unavailable,
};
use api::consumer::streams_parameters;
use api::query::ListQuery;
use api::schema::{NameKind, reference};
use http::Method;

use super::parts::{OperationSpec, SUBSCRIPTIONS};

pub(super) fn consumers(method: &Method) -> OperationSpec {
    let operation = if method == Method::GET {
        let description = "Returns a page of the consumers that the client may use or manage, ordered by name.";
        OperationSpec::new(SUBSCRIPTIONS, "list_consumers", "List consumers", description)
            .query(ListQuery::parameters(NameKind::Streams))
            .response(200, "A page of consumers, with their lag.", reference("ListConsumersResponse"))
    } else {
        let description = "Records that are appended after the response are delivered to the consumer. Repeating the \
            request changes nothing. It also needs `read` and `list-streams` on the whole prefix.";
        OperationSpec::new(SUBSCRIPTIONS, "create_consumer", "Create a consumer", description)
            .json("CreateConsumerRequest")
            .response(201, "The consumer exists with these settings.", reference("ConsumerInfo"))
            .errors(&[Invalid, ResourceAlreadyExists, QuotaExhausted, TransactionConflict, Other])
    };
    operation.in_basin().errors(&[BasinDeletionPending, Unavailable])
}

pub(super) fn consumer(method: &Method) -> OperationSpec {
    let operation = if method == Method::GET {
        let description = "Returns the consumer's settings, its current lag and its members.";
        let operation = OperationSpec::new(SUBSCRIPTIONS, "get_consumer", "Get a consumer", description);
        operation.response(200, "The consumer.", reference("ConsumerInfo"))
    } else {
        let description = "Deletes the consumer with its positions, and ends its sessions. The name is free at once.";
        OperationSpec::new(SUBSCRIPTIONS, "delete_consumer", "Delete a consumer", description)
            .empty_response(204, "The consumer is deleted.")
            .errors(&[Other])
    };
    operation.in_basin().errors(&[BadPath, Invalid, ConsumerNotFound, BasinDeletionPending, Unavailable])
}

pub(super) fn streams() -> OperationSpec {
    let description = "Returns the failing streams, and then those with the most uncommitted records. It also needs \
        `list-streams` on the consumer's whole prefix.";
    OperationSpec::new(SUBSCRIPTIONS, "list_consumer_streams", "List the streams furthest behind", description)
        .in_basin()
        .query(streams_parameters())
        .response(200, "The streams.", reference("ListConsumerStreamsResponse"))
        .errors(&[BadPath, Invalid, ConsumerNotFound, BasinDeletionPending, Unavailable])
}

pub(super) fn seek() -> OperationSpec {
    let description = "Moves the consumer's position in one stream or in all of them, also while members run. It never \
        skips a record that is appended after the response. After an error, some streams may have moved; repeat the \
        request with the same `revision`. It also needs `read` on the consumer's whole prefix.";
    OperationSpec::new(SUBSCRIPTIONS, "seek_consumer", "Move a consumer's positions", description)
        .in_basin()
        .json("SeekRequest")
        .response(200, "The positions are durable.", reference("SeekResponse"))
        .errors(&[BadPath, Invalid, ConsumerNotFound, StreamNotFound, BasinDeletionPending, Storage, Unavailable])
        .errors(&[SeekConflict, Other])
}
