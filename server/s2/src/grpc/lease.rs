//! `LeaseService` (docs/guides/leases.md).

use api::grpc::status::{Status, StatusCode};
use api::grpc::{decode, v1};
use bytes::Bytes;
use engine::event::LeaseInfo;
use model::token::Operation;
use node::service::leases::{LeaseCommand, LeaseOutcome, execute_lease_command, held_message, lost_message};
use v1::error_detail::Cause;
use v1::{AcquireLeaseRequest, GetLeaseRequest, ReleaseLeaseRequest, RenewLeaseRequest};

use super::status::CallError;
use super::{CallOutput, GrpcCall};

impl GrpcCall<'_> {
    pub(super) async fn acquire_lease(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let AcquireLeaseRequest { basin, stream, holder, duration_ms, wait_ms, attempt_id } = decode(message)?;
        let command = LeaseCommand::acquire(&holder, duration_ms, wait_ms, &attempt_id)?;
        self.lease_call(&[Operation::Fence], &basin, &stream, command).await
    }

    pub(super) async fn renew_lease(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let RenewLeaseRequest { basin, stream, token, duration_ms } = decode(message)?;
        self.lease_call(&[Operation::Fence], &basin, &stream, LeaseCommand::renew(&token, duration_ms)?).await
    }

    pub(super) async fn release_lease(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let ReleaseLeaseRequest { basin, stream, token } = decode(message)?;
        self.lease_call(&[Operation::Fence], &basin, &stream, LeaseCommand::release(&token)?).await
    }

    pub(super) async fn get_lease(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let GetLeaseRequest { basin, stream } = decode(message)?;
        self.lease_call(&[Operation::CheckTail, Operation::Fence], &basin, &stream, LeaseCommand::Inspect).await
    }

    async fn lease_call(
        &self,
        operations: &[Operation],
        basin: &str,
        stream: &str,
        request: LeaseCommand,
    ) -> Result<CallOutput, CallError> {
        let name = self.full_stream_name(stream)?;
        let (access, basin) = self.authorize_call(operations, basin, Some(&name))?;
        let caller = self.caller_with(&access);
        match execute_lease_command(caller, self.connection, &basin, name.clone(), request).await? {
            LeaseOutcome::Acquired(lease, token) => Ok(CallOutput::from_message(&v1::AcquireLeaseResponse {
                lease: Some(lease_to_proto(&lease)),
                token: token.as_str().to_owned(),
            })),
            LeaseOutcome::Renewed(lease) => {
                Ok(CallOutput::from_message(&v1::RenewLeaseResponse { lease: Some(lease_to_proto(&lease)) }))
            }
            LeaseOutcome::Released => Ok(CallOutput::from_message(&v1::ReleaseLeaseResponse {})),
            LeaseOutcome::Inspected(lease) => {
                Ok(CallOutput::from_message(&v1::GetLeaseResponse { lease: lease.as_ref().map(lease_to_proto) }))
            }
            LeaseOutcome::Held(lease) => {
                let status = Status::new(StatusCode::FailedPrecondition, "lease_held", held_message(&name, &lease));
                Err(CallError { status: status.with_cause(Cause::Lease(lease_to_proto(&lease))), http_status: 409 })
            }
            LeaseOutcome::Lost => {
                let status = Status::new(StatusCode::FailedPrecondition, "lease_lost", lost_message(&name));
                Err(CallError { status, http_status: 409 })
            }
        }
    }
}

fn lease_to_proto(lease: &LeaseInfo) -> v1::Lease {
    v1::Lease {
        holder: lease.holder.as_str().to_owned(),
        generation: lease.generation,
        duration_ms: lease.duration.as_ms().into(),
        expires_in_ms: lease.expires_in_ms,
    }
}
