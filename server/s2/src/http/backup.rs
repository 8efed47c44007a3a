//! The endpoint through which `millrace backup` reads the groups of a server or cluster
//! (docs/contributors/design/backups.md).

use std::rc::Rc;

use api::backup::CONTENT_TYPE;
use api::{ApiError, Code, Compression};
use engine::event::BackupRequest;
use http::StatusCode;
use http::request::Parts;
use model::token::AccessTarget;
use model::{GroupId, Operation};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::worker::Worker;

use crate::limits::{BodyContent, BodyLimit, CONTROL_BYTES_MAX, discard_body, read_body};
use crate::request_body::RequestBody;
use crate::response::{self, HttpResponse};

/// Passes a request of a backup to the leader of its group. The metadata group records the completion.
///
/// # Errors
/// 403 unless the client has the `backup` operation, and 422 for an invalid request.
pub(crate) async fn serve(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
) -> Result<HttpResponse, ApiError> {
    let services = &worker.services;
    let access = match worker.authenticate(&parts.headers, connection).await.and_then(authorize) {
        Ok(access) => access,
        Err(error) => {
            discard_body(body);
            return Err(error);
        }
    };
    node::audit::backup_read(access.principal().map(model::Principal::as_str), access.source());
    let limit = BodyLimit { bytes_max: CONTROL_BYTES_MAX, code: Code::Invalid, content: BodyContent::Document };
    let budget_client = connection.budget_client_for(&access, None);
    let body = read_body(worker, connection, &budget_client, body, Compression::None, limit).await?;
    let invalid = || ApiError::new(Code::Invalid, "the body is not a request of this version of `millrace backup`");
    let request = match BackupRequest::decode(&body.bytes).map_err(|_| invalid())? {
        BackupRequest::Read(request) if is_known(worker, request.group) => request,
        BackupRequest::Read(request) if request.group.is_class_group() => {
            return Err(ApiError::new(Code::Invalid, MISSING_CLASS));
        }
        BackupRequest::PauseCommits { group, duration_ms } if is_known(worker, group) && !group.is_class_group() => {
            let status = services.pause_commits(&access, group, duration_ms).await?;
            return Ok(response::serialized(StatusCode::OK, &status));
        }
        BackupRequest::Complete { started_ms } => {
            services.record_backup(&access, started_ms).await?;
            return Ok(response::empty(StatusCode::OK));
        }
        BackupRequest::Identify => return Ok(response::serialized(StatusCode::OK, &services.deployment_id)),
        BackupRequest::Read(_) | BackupRequest::PauseCommits { .. } => {
            return Err(invalid());
        }
    };
    let client = services.shard_client.authorized(&access);
    let message = client.request(request).await?;
    Ok(response::full(StatusCode::OK, CONTENT_TYPE, message.encode()))
}

fn authorize(access: Access) -> Result<Access, ApiError> {
    access.authorize(Operation::Backup, AccessTarget::default())?;
    Ok(access)
}

/// Returns true if `group` is a Raft group, or the group of one of this node's storage classes.
fn is_known(worker: &Worker, group: GroupId) -> bool {
    let router = &worker.services.router;
    router.leaders().groups().chain(router.classes().iter().map(|(class, _)| *class)).any(|known| known == group)
}

const MISSING_CLASS: &str = "some streams are in a shard of Standard or Express that this node does not have; start it \
                             with the --tier, --tier-express and --class-shards with which they were created";
