//! `BasinService`: the streams of a basin.

use api::grpc::token::seconds;
use api::grpc::{config, decode, decode_strict, list_query, v1alpha};
use api::json;
use bytes::Bytes;
use model::token::Operation;
use model::{NamePrefix, ResolvedStreamConfig};
use node::service::request_token;
use v1alpha::{
    CreateStreamRequest, DeleteStreamRequest, GetStreamConfigRequest, ListStreamsRequest, ReconfigureStreamRequest,
};

use super::status::CallError;
use super::{CallOutput, GrpcCall};

impl GrpcCall<'_> {
    pub(super) async fn list_streams(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ListStreamsRequest = decode(message)?;
        let (access, basin) = self.authorize_call(&[Operation::ListStreams], None)?;
        let page = list_query(&request.prefix, &request.start_after, request.limit, NamePrefix::of_stream)?;
        let (streams, has_more) = self.caller_with(&access).list_streams(&basin, page).await?;
        let streams = streams.iter().map(stream_to_proto).collect();
        Ok(CallOutput::from_message(&v1alpha::ListStreamsResponse { streams, has_more }))
    }

    pub(super) async fn create_stream(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: CreateStreamRequest = decode_strict("CreateStreamRequest", message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::CreateStream], Some(&name))?;
        let config = config::stream_config(request.config.as_ref())?;
        let token = request_token(self.headers())?;
        let (stream, _) = self.caller_with(&access).create_stream(&basin, name, config, token).await?;
        Ok(CallOutput::from_message(&v1alpha::CreateStreamResponse { info: Some(stream_to_proto(&stream)) }))
    }

    pub(super) async fn delete_stream(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: DeleteStreamRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::DeleteStream], Some(&name))?;
        self.caller_with(&access).delete_stream(&basin, name).await?;
        Ok(CallOutput::from_message(&v1alpha::DeleteStreamResponse {}))
    }

    pub(super) async fn stream_config(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: GetStreamConfigRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::GetStreamConfig], Some(&name))?;
        let config = self.caller_with(&access).stream_config(&basin, name).await?;
        Ok(CallOutput::from_message(&v1alpha::GetStreamConfigResponse { config: config_to_proto(&config) }))
    }

    pub(super) async fn reconfigure_stream(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ReconfigureStreamRequest = decode_strict("ReconfigureStreamRequest", message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::ReconfigureStream], Some(&name))?;
        let mask = request.mask.as_ref().map(|mask| &*mask.paths);
        let change = config::stream_change(request.config.as_ref(), mask)?;
        let config = self.caller_with(&access).reconfigure_stream(&basin, name, change).await?;
        Ok(CallOutput::from_message(&v1alpha::ReconfigureStreamResponse { config: config_to_proto(&config) }))
    }
}

fn stream_to_proto(stream: &json::StreamInfo) -> v1alpha::StreamInfo {
    v1alpha::StreamInfo {
        name: stream.name.to_string(),
        created_at: seconds(stream.created_at_ms),
        deleted_at: stream.deleted_at_ms.map(seconds),
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the field is optional in the response messages")]
fn config_to_proto(config: &ResolvedStreamConfig) -> Option<v1alpha::StreamConfig> {
    Some(config::stream_config_message(&config.to_config()))
}
