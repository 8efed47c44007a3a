//! The retry rules of calls that manage resources (docs/contributors/client-rules.md).

use tonic::{Response, Status};

use crate::caller::{Caller, Idempotency};
use crate::channel::Channel;
use crate::error::{Error, Result};
use crate::error_code::ErrorCode;
use crate::proto::PingRequest;
use crate::proto::record_service_client::RecordServiceClient;

impl Caller {
    /// Makes a call that names its object without a condition, so that a repeat could hit a newer object.
    ///
    /// At a frozen node, such a call fails with an unknown outcome. A `Ping` therefore first finds a live node.
    pub(crate) async fn change_once<R: Clone, T, F>(&self, request: R, rpc: impl Fn(Channel, R) -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let ping = |channel, request| async move { RecordServiceClient::new(channel).ping(request).await };
        match Box::pin(self.call(Idempotency::ReadOnly, PingRequest::default(), ping)).await {
            Err(error) if error.is_retryable() => Err(error),
            Ok(_) | Err(_) => Box::pin(self.call(Idempotency::NotIdempotent, request, rpc)).await,
        }
    }
}

/// Completes an `ensure`, given the result of its creation. `lookup` runs only if the creation is forbidden.
pub(crate) async fn ensure<T, U>(created: Result<T>, lookup: impl Future<Output = Result<U>>) -> Result<()> {
    let denial = match created {
        Err(error) if is_denied(&error) => error,
        Err(error) if error.code() != ErrorCode::ResourceAlreadyExists => return Err(error),
        Ok(_) | Err(_) => return Ok(()),
    };
    match Box::pin(lookup).await {
        Ok(_) => Ok(()),
        Err(error) if is_denied(&error) || is_missing(&error) => Err(denial),
        Err(error) => Err(error.with_outcome(denial.outcome())),
    }
}

pub(crate) fn is_denied(error: &Error) -> bool {
    error.code() == ErrorCode::PermissionDenied
}

fn is_missing(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::BasinNotFound | ErrorCode::StreamNotFound | ErrorCode::ConsumerNotFound)
}
