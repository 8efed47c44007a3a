//! POST `/v1/appends`: a multiplexed append with one message.

use api::append_many::json::{self, RESULTS_CONTENT_TYPE};
use api::{ApiError, Code, negotiate};
use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use node::offload::{JobQueue, offload_if};

use super::append::{S2_FORMAT, read_whole_body, refuse_idempotency_header};
use crate::append::many::{self, CallContext, CallInput, Message, Protocol};
use crate::append::single::SingleRequest;
use crate::compression::INLINE_JSON_BYTES_MAX;
use crate::limits::{BodyContent, BodyLimit, BufferedBody, JSON_BYTES_MAX};
use crate::request_body::RequestBody;
use crate::response::{self, HttpResponse, header};
use crate::response_body::ResponseContent;

/// Starts the entries of a request, and responds once the first has its result.
///
/// # Errors
/// If the request as a whole is invalid. The errors of entries are in the response body.
pub(crate) async fn serve(request: SingleRequest<'_>, body: RequestBody) -> Result<HttpResponse, ApiError> {
    let message = read_message(request, body).await?;
    refuse_idempotency_header(request.headers, "a multiplexed append")?;
    let context = CallContext::new(request, Protocol::Http)?;
    let mut results = many::start(context, stream::iter([CallInput::Message(message)]).boxed_local());
    let Some((body, charge)) = results.whole_body().await else {
        return Ok(response::streaming(RESULTS_CONTENT_TYPE, ResponseContent::AppendMany(results)));
    };
    if let Some(error) = results.take_error() {
        return Err(error);
    }
    let mut response = response::full(StatusCode::OK, RESULTS_CONTENT_TYPE, body);
    // A body without a charge can be replaced by a 429, which would report stored appends as having no effect.
    response.body_mut().set_charge(charge);
    Ok(response)
}

async fn read_message(request: SingleRequest<'_>, body: RequestBody) -> Result<Message, ApiError> {
    let SingleRequest { worker, connection, access, headers } = request;
    let limit = BodyLimit { bytes_max: JSON_BYTES_MAX, code: Code::BadJson, content: BodyContent::Document };
    let budget_client = connection.budget_client_for(access, None);
    let BufferedBody { bytes, mut charge } =
        read_whole_body(worker, connection, &budget_client, headers, body, limit).await?;
    negotiate::required_json(header(headers, CONTENT_TYPE), &bytes)?;
    let format = negotiate::format(header(headers, &S2_FORMAT))?;
    let is_slow = bytes.len() > INLINE_JSON_BYTES_MAX;
    let entries =
        offload_if(is_slow, JobQueue::Requests(charge.holder()), move || json::entries(&bytes, format)).await?;
    charge.resize(charge.bytes() + size_of_val(entries.as_slice()));
    Ok(Message { entries, access: Ok(access.clone()), charge })
}
