//! `AccountService`: basins and access tokens.

use api::grpc::{basin_name, config, decode, decode_strict, list_query, token, v1alpha};
use api::json::CreateBasin;
use api::{ApiError, Code};
use bytes::Bytes;
use engine::event::BasinInfo;
use model::token::{AccessTarget, Operation};
use model::{BasinName, NamePrefix, TokenId};
use node::service::request_token;
use v1alpha::{
    CreateBasinRequest, DeleteBasinRequest, GetBasinConfigRequest, IssueAccessTokenRequest, ListAccessTokensRequest,
    ListBasinsRequest, ReconfigureBasinRequest, RevokeAccessTokenRequest,
};

use super::status::CallError;
use super::{CallOutput, GrpcCall};

impl GrpcCall<'_> {
    pub(super) fn list_basins(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ListBasinsRequest = decode(message)?;
        self.access.authorize(Operation::ListBasins, AccessTarget::default())?;
        let page = list_query(&request.prefix, &request.start_after, request.limit, NamePrefix::of_basin)?;
        self.meter_account(Operation::ListBasins);
        let (basins, has_more) = self.caller().list_basins(page);
        let basins = basins.iter().map(|basin| self.basin_to_proto(basin)).collect();
        Ok(CallOutput::from_message(&v1alpha::ListBasinsResponse { basins, has_more }))
    }

    pub(super) async fn create_basin(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let CreateBasinRequest { basin, config, scope: _ } = decode_strict("CreateBasinRequest", message)?;
        // Check the permission first: a client that may not create basins gets no validation errors.
        self.access.authorize(Operation::CreateBasin, AccessTarget::default())?;
        let config = config::basin_config(config.as_ref())?;
        let spec = CreateBasin { basin: basin_name(&basin)?, config, location: None };
        self.meter_account(Operation::CreateBasin);
        let (basin, _) = self.caller().create_basin(spec, request_token(self.headers())?).await?;
        Ok(CallOutput::from_message(&v1alpha::CreateBasinResponse { info: Some(self.basin_to_proto(&basin)) }))
    }

    pub(super) async fn delete_basin(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: DeleteBasinRequest = decode(message)?;
        let basin = self.authorize_account_basin(Operation::DeleteBasin, &request.basin)?;
        self.caller().delete_basin(basin).await?;
        Ok(CallOutput::from_message(&v1alpha::DeleteBasinResponse {}))
    }

    pub(super) async fn reconfigure_basin(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ReconfigureBasinRequest = decode_strict("ReconfigureBasinRequest", message)?;
        let basin = self.authorize_account_basin(Operation::ReconfigureBasin, &request.basin)?;
        let mask = request.mask.as_ref().map(|mask| &*mask.paths);
        let change = config::basin_change(request.config.as_ref(), mask)?;
        let basin = self.caller().reconfigure_basin(basin, change).await?;
        let config = Some(config::basin_config_message(&basin.config));
        Ok(CallOutput::from_message(&v1alpha::ReconfigureBasinResponse { config }))
    }

    pub(super) fn basin_config(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: GetBasinConfigRequest = decode(message)?;
        let basin = self.authorize_account_basin(Operation::GetBasinConfig, &request.basin)?;
        let config = Some(config::basin_config_message(&self.caller().basin_config(&basin)?));
        Ok(CallOutput::from_message(&v1alpha::GetBasinConfigResponse { config }))
    }

    pub(super) async fn issue_token(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: IssueAccessTokenRequest = decode_strict("IssueAccessTokenRequest", message)?;
        self.access.authorize(Operation::IssueAccessToken, AccessTarget::default())?;
        let info = request.info.ok_or_else(|| ApiError::new(Code::Invalid, "info is missing"))?;
        let spec = token::issue_access_token(info)?;
        self.meter_account(Operation::IssueAccessToken);
        let secret = self.caller().issue_token(spec).await?;
        Ok(CallOutput::from_message(&v1alpha::IssueAccessTokenResponse { access_token: secret.reveal().to_owned() }))
    }

    pub(super) async fn revoke_token(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: RevokeAccessTokenRequest = decode(message)?;
        let id = TokenId::try_from(&*request.id).map_err(|error| ApiError::new(Code::Invalid, error.0))?;
        self.meter_account(Operation::RevokeAccessToken);
        // Look up the token first, because revocation removes it.
        let info =
            self.worker.services.authenticator.tokens().get_by_id(&id).map(|token| token::access_token_info(&token));
        self.caller().revoke_token(id).await?;
        Ok(CallOutput::from_message(&v1alpha::RevokeAccessTokenResponse { info }))
    }

    pub(super) fn list_tokens(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ListAccessTokensRequest = decode(message)?;
        self.access.authorize(Operation::ListAccessTokens, AccessTarget::default())?;
        let page = list_query(&request.prefix, &request.start_after, request.limit, NamePrefix::of_token)?;
        self.meter_account(Operation::ListAccessTokens);
        let (tokens, has_more) = self.caller().list_tokens(&page);
        let access_tokens = tokens.iter().map(|token| token::access_token_info(token)).collect();
        Ok(CallOutput::from_message(&v1alpha::ListAccessTokensResponse { access_tokens, has_more }))
    }

    fn authorize_account_basin(&self, operation: Operation, name: &str) -> Result<BasinName, ApiError> {
        let basin = basin_name(name)?;
        self.access.authorize(operation, AccessTarget::basin(&basin))?;
        self.meter_account(operation);
        Ok(basin)
    }

    fn basin_to_proto(&self, basin: &BasinInfo) -> v1alpha::BasinInfo {
        let state = match basin.deleted_at_ms {
            None => v1alpha::BasinState::Active,
            Some(_) => v1alpha::BasinState::Deleting,
        };
        let scope = match &*self.worker.services.location {
            "aws:us-east-1" => v1alpha::BasinScope::AwsUsEast1,
            _ => v1alpha::BasinScope::Unspecified,
        };
        v1alpha::BasinInfo { name: basin.name.to_string(), state: state.into(), scope: scope.into() }
    }
}
