//! `LeaseService.ClearEpoch` (docs/guides/leases.md).

use api::epoch::epoch_to_clear;
use api::grpc::{decode, v1};
use bytes::Bytes;
use model::Operation;

use super::status::CallError;
use super::{CallOutput, GrpcCall};

impl GrpcCall<'_> {
    pub(super) async fn clear_epoch(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: v1::ClearEpochRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::Fence], &request.basin, Some(&name))?;
        self.caller_with(&access).clear_epoch(&basin, name, epoch_to_clear(request.epoch)?).await?;
        Ok(CallOutput::from_message(&v1::ClearEpochResponse {}))
    }
}
