//! `/v1/streams/{stream}/lease`: POST acquires, PUT renews, DELETE releases and GET inspects (docs/guides/leases.md).

use api::json::{Object, decode_body};
use api::schema::{self, fencing_token, nullable, object, one_of, reference, text};
use api::{ApiError, Code, negotiate};
use bytes::Bytes;
use engine::event::{BasinInfo, LeaseInfo};
use http::request::Parts;
use http::{Method, StatusCode};
use model::StreamName;
use node::connection::timeouts::ClientConnection;
use node::service::Caller;
use node::service::leases::{LeaseCommand, LeaseOutcome, execute_lease_command, held_message, lost_message};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::response::{self, HttpResponse, header};

/// Handles a request to `/v1/streams/{stream}/lease`.
///
/// # Errors
/// See [`execute_lease_command`].
pub(crate) async fn serve(
    caller: Caller<'_>,
    connection: &ClientConnection,
    basin: &BasinInfo,
    stream: StreamName,
    request: LeaseCommand,
) -> Result<HttpResponse, ApiError> {
    let name = stream.clone();
    let strip_prefix = |mut message: String| {
        caller.access.strip_prefix_from_message(&mut message);
        message
    };
    Ok(match execute_lease_command(caller, connection, basin, stream, request).await? {
        LeaseOutcome::Acquired(lease, token) => {
            let mut lease_json = lease_to_json(&lease);
            lease_json["token"] = token.as_str().into();
            response::json(StatusCode::OK, lease_json.to_string())
        }
        LeaseOutcome::Renewed(lease) => response::json(StatusCode::OK, lease_to_json(&lease).to_string()),
        LeaseOutcome::Released => response::empty(StatusCode::NO_CONTENT),
        LeaseOutcome::Inspected(lease) => {
            response::json(StatusCode::OK, json!({ "lease": lease.as_ref().map(lease_to_json) }).to_string())
        }
        LeaseOutcome::Held(lease) => {
            let mut body = lease_to_json(&lease);
            body["code"] = "lease_held".into();
            body["message"] = strip_prefix(held_message(&name, &lease)).into();
            response::json(StatusCode::CONFLICT, body.to_string())
        }
        LeaseOutcome::Lost => {
            let body = json!({ "code": "lease_lost", "message": strip_prefix(lost_message(&name)) });
            response::json(StatusCode::CONFLICT, body.to_string())
        }
    })
}

/// Parses a lease request.
///
/// # Errors
/// 400 or 422 if the request is malformed.
pub(crate) fn parse_lease_request(parts: &Parts, body: &Bytes) -> Result<LeaseCommand, ApiError> {
    Ok(match parts.method {
        Method::POST => {
            let AcquireJson { holder, duration_ms, wait_ms, attempt_id } = parse(parts, body)?;
            LeaseCommand::acquire(&holder, duration_ms, wait_ms.unwrap_or(0), &attempt_id.unwrap_or_default())?
        }
        Method::PUT => {
            let RenewJson { token, duration_ms } = parse(parts, body)?;
            LeaseCommand::renew(&token, duration_ms)?
        }
        Method::DELETE => {
            let query = parts.uri.query().unwrap_or_default();
            let token = query.split('&').find_map(|pair| pair.strip_prefix("token="));
            let token = token.ok_or_else(|| ApiError::new(Code::BadQuery, "missing query parameter `token`"))?;
            LeaseCommand::release(token)?
        }
        _ => LeaseCommand::Inspect,
    })
}

fn parse<T: DeserializeOwned>(parts: &Parts, body: &Bytes) -> Result<T, ApiError> {
    let body = negotiate::required_json(header(&parts.headers, http::header::CONTENT_TYPE), body)?;
    decode_body(body).map(|Object(request)| request)
}

fn lease_to_json(lease: &LeaseInfo) -> Value {
    json!({
        "holder": lease.holder.as_str(),
        "generation": lease.generation,
        "duration_ms": lease.duration.as_ms(),
        "expires_in_ms": lease.expires_in_ms,
    })
}

/// Returns the OpenAPI schemas of lease requests and responses.
pub(crate) fn schemas() -> [(&'static str, Value); 7] {
    let lease_schema = |description, token: &[(&str, Value)]| {
        let mut lease = object(
            description,
            [
                ("holder", text("Name of the lease holder.")),
                ("generation", schema::u64("A number that grows with each grant, for use as an epoch.")),
                ("duration_ms", schema::u64("Duration of each grant or renewal, in milliseconds.")),
                ("expires_in_ms", schema::u64("Time until the lease expires, in milliseconds.")),
            ],
        );
        for (key, schema) in token {
            lease["properties"][*key] = schema.clone();
            lease["required"].as_array_mut().expect("a list").push((*key).into());
        }
        lease
    };
    let token = fencing_token("The token for appending, and for renewing and releasing the lease.");
    let code = |code: &str| ("code", one_of("The error code.", [code]));
    let message = || ("message", text("A human-readable description of the error."));
    [
        ("AcquireLeaseRequest", schema::of::<AcquireJson>()),
        ("RenewLeaseRequest", schema::of::<RenewJson>()),
        ("Lease", lease_schema("An active lease.", &[])),
        ("AcquiredLease", lease_schema("A lease that the client has just acquired.", &[("token", token)])),
        ("LeaseHeld", lease_schema("An active lease of another holder.", &[code("lease_held"), message()])),
        ("LeaseLost", object("The token does not belong to an active lease.", [code("lease_lost"), message()])),
        ("LeaseStatus", object("The active lease, if any.", [("lease", nullable(reference("Lease")))])),
    ]
}

/// A request to acquire a lease.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "AcquireLeaseRequest")]
struct AcquireJson {
    /// Name of the holder, visible to other clients: 1 to 64 bytes of text without control characters.
    #[schemars(length(min = 1, max = 64), regex(pattern = r"^[^\u0000-\u001f\u007f-\u009f]*$"))]
    holder: String,
    /// Time until the lease expires unless it is renewed, in milliseconds.
    #[schemars(range(min = 1000, max = 3_600_000))]
    duration_ms: u64,
    /// Time to wait while another client holds the lease, in milliseconds. If null or absent, the request does not
    /// wait.
    #[schemars(range(max = 60_000))]
    wait_ms: Option<u64>,
    /// A random text of at most 128 bytes that identifies this acquisition. If the lease is held because of an earlier
    /// request with the same ID and holder, this request renews and returns it. If null, absent or empty, the request
    /// is not safe to repeat.
    #[schemars(length(max = 128))]
    attempt_id: Option<String>,
}

/// A request to renew a lease.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "RenewLeaseRequest")]
struct RenewJson {
    /// The token that was returned when the lease was acquired.
    #[schemars(length(min = 1, max = 36))]
    token: String,
    /// The new duration, in milliseconds. If null or absent, the duration is unchanged.
    #[schemars(range(min = 1000, max = 3_600_000))]
    duration_ms: Option<u64>,
}
