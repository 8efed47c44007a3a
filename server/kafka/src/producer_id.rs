//! The InitProducerId API, with which a producer obtains its ID and epoch.

use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse};
use model::Operation;
use model::kafka::{ErrorCode, ProducerEpoch};

use super::context::RequestContext;
use super::permissions::{USE_TRANSACTION, require_on_basin};
use super::response_parts::code_of;
use super::transactions::{allocate_producer_id, init_transactional_producer};

/// Handles InitProducerId. As in Kafka, a producer without a transactional ID gets a new ID even if it had one.
pub(crate) async fn init_producer_id(cx: &RequestContext, request: InitProducerIdRequest) -> InitProducerIdResponse {
    let result = init(cx, &request).await;
    let (id, epoch) = result.map_or((-1, -1), ProducerEpoch::to_wire);
    InitProducerIdResponse::default()
        .with_error_code(code_of(&result))
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
}

async fn init(cx: &RequestContext, request: &InitProducerIdRequest) -> Result<ProducerEpoch, ErrorCode> {
    match &request.transactional_id {
        Some(id) => USE_TRANSACTION.check(cx, id)?,
        None => require_on_basin(cx, Operation::Append).map_err(|refusal| refusal.code)?,
    }
    if (request.producer_id.0 == -1) != (request.producer_epoch == -1) {
        return Err(ErrorCode::InvalidRequest);
    }
    match &request.transactional_id {
        Some(id) => init_transactional_producer(cx, id, request).await,
        None => allocate_producer_id(cx).await.map(|id| ProducerEpoch { id, epoch: 0 }),
    }
}
