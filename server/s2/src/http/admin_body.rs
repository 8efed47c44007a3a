//! The body of a request to the admin API.

use std::rc::Rc;

use api::{ApiError, Code, negotiate};
use http::Method;
use http::header::CONTENT_ENCODING;
use http::request::Parts;
use node::connection::timeouts::ClientConnection;
use node::worker::Worker;

use crate::limits::{BodyContent, BodyLimit, BufferedBody, CONTROL_BYTES_MAX, discard_body, read_body};
use crate::request_body::RequestBody;
use crate::response::header;

/// Returns true if requests with this method have a body.
pub(crate) fn has_body(method: &Method) -> bool {
    method != Method::GET && method != Method::DELETE
}

/// Reads the body. The client is authenticated first, so that the memory is charged to it.
///
/// # Errors
/// 401, and the errors of [`read_body`].
pub(crate) async fn read(
    worker: &Worker,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
) -> Result<BufferedBody, ApiError> {
    let access = worker.authenticate(&parts.headers, connection).await;
    match (access, negotiate::content_encoding(header(&parts.headers, CONTENT_ENCODING))) {
        (Ok(access), Ok(encoding)) => {
            let limit = BodyLimit { bytes_max: CONTROL_BYTES_MAX, code: Code::BadJson, content: BodyContent::Document };
            read_body(worker, connection, &connection.budget_client_for(&access, None), body, encoding, limit).await
        }
        (Err(error), _) | (_, Err(error)) => {
            discard_body(body);
            Err(error)
        }
    }
}
