//! The endpoint through which `millrace backup` reads the groups of a server or cluster (ADR 0047).

use std::rc::Rc;

use api::backup::CONTENT_TYPE;
use api::{ApiError, Code, Compression};
use bytes::Bytes;
use engine::event::{BackupMessage, Op, Reply};
use http::StatusCode;
use http::request::Parts;
use model::GroupId;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::rate_limit::catch_up::{CatchUp, CatchUpProgress};
use node::shard_client::unexpected_reply;
use node::worker::Worker;
use tokio::time::Instant;

use crate::limits::{BodyContent, BodyLimit, CONTROL_BYTES_MAX, drain, read_body};
use crate::request_body::RequestBody;
use crate::response::{self, HttpResponse};

/// Passes a request of a backup to the leader of its group.
///
/// # Errors
/// 403 unless the client has every permission, and 422 for an invalid request or a server with a tier.
pub(crate) async fn serve(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
) -> Result<HttpResponse, ApiError> {
    let services = &worker.services;
    let access = match services.authenticate(&parts.headers, &connection.token_cache).await.and_then(authorize) {
        Ok(access) => access,
        Err(error) => {
            tokio::task::spawn_local(drain(body));
            return Err(error);
        }
    };
    let limit = BodyLimit { bytes_max: CONTROL_BYTES_MAX, code: Code::Invalid, content: BodyContent::Document };
    let budget_client = connection.budget_client_for(&access, None);
    let body = read_body(worker, connection, &budget_client, body, Compression::None, limit).await?;
    let invalid = || ApiError::new(Code::Invalid, "the body is not a request of this version of `millrace backup`");
    let request = BackupMessage::decode(&body.bytes).map_err(|_| invalid())?;
    if !services.router.leaders().groups().any(|group| group == request.group) {
        return Err(invalid());
    }
    let (client, group) = (services.shard_client.authorized(&access), request.group);
    let reply = client.request(Op::Backup(Box::new(request))).await?;
    let Reply::Backup(message) = reply else { unexpected_reply("a backup request", &reply) };
    yield_to_appends(worker, group, message.frames.iter().map(Bytes::len).sum()).await;
    Ok(response::full(StatusCode::OK, CONTENT_TYPE, message.encode()))
}

fn authorize(access: Access) -> Result<Access, ApiError> {
    if matches!(&access, Access::Token(token) if !token.is_administrator()) {
        let reason = "a backup exposes all data, so it needs the root token, or a token with all permissions and \
                      no network policy";
        return Err(ApiError::new(Code::PermissionDenied, reason));
    }
    Ok(access)
}

/// Holds a response back like a catch-up read, while append latency suffers on the drive of `group`.
async fn yield_to_appends(worker: &Worker, group: GroupId, bytes: usize) {
    if let Some(rate) = worker.catch_up_rate.as_ref().filter(|_| worker.services.shard_client.is_group_throttled(group))
    {
        // A backup reads up to a fixed tail, so it never has to keep up with a writer.
        let fixed = CatchUpProgress { next_seq_num: 0, tail_seq_num: 0 };
        tokio::time::sleep_until(CatchUp::new(Rc::clone(rate), fixed).record_read(Instant::now(), bytes, fixed)).await;
    }
}
