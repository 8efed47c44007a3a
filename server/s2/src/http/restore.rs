//! The endpoint through which one stream or topic is restored from a backup (docs/contributors/design/backups.md).

use std::rc::Rc;

use api::restore::{HEAD_BYTES_MAX, RestoreRequest};
use api::{ApiError, Code, Compression};
use engine::tasks::stream_restore::FRAMES_BYTES_MAX;
use http::StatusCode;
use model::BasinName;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::service::Caller;
use node::service::restore::Restore;
use node::worker::Worker;

use crate::limits::{BodyContent, BodyLimit, discard_body, read_body};
use crate::request_body::RequestBody;
use crate::response::{self, HttpResponse};

/// Performs one step of a restore. `basin` is the request's basin, if the client may restore anything in it.
///
/// # Errors
/// See [`Restore::run`].
pub(crate) async fn serve(
    worker: &Worker,
    connection: &Rc<ClientConnection>,
    body: RequestBody,
    basin: Result<BasinName, ApiError>,
    access: &Access,
) -> Result<HttpResponse, ApiError> {
    let basin = match basin.and_then(|name| worker.services.router.basin_named(&name)) {
        Ok(basin) => basin,
        Err(error) => {
            discard_body(body);
            return Err(error);
        }
    };
    let bytes_max = HEAD_BYTES_MAX + FRAMES_BYTES_MAX;
    let limit = BodyLimit { bytes_max, code: Code::Invalid, content: BodyContent::Document };
    let budget_client = connection.budget_client_for(access, None);
    let body = read_body(worker, connection, &budget_client, body, Compression::None, limit).await?;
    let (RestoreRequest { source, step }, frames) = RestoreRequest::decode(&body.bytes)?;
    let caller = Caller { services: &worker.services, access };
    let restore = Restore { caller, basin: &basin, source: &source, rate_limiter: &worker.rate_limiter };
    Ok(response::serialized(StatusCode::OK, &restore.run(step, frames).await?))
}
