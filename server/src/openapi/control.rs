//! OpenAPI descriptions of the control-plane operations.

use api::Code::{
    AccessTokenNotFound, BadPath, BasinDeletionPending, BasinNotFound, HotServer, Invalid, Other, QuotaExhausted,
    ResourceAlreadyExists, StreamDeletionPending, StreamNotFound,
};
use api::query::ListQuery;
use api::schema::{Names, Parameter, list_of, reference};
use api::usage::{AccountSet, BasinSet, StreamSet, UsageQuery};
use http::Method;
use model::limits::REQUEST_TOKEN_BYTES_MAX;
use serde_json::{Value, json};

use super::parts::{BASINS, LOCATIONS, METRICS, Operation, STREAMS, TOKENS};

fn request_token() -> Parameter {
    let about = "Idempotency key. Repeating a request with the same token and configuration returns 201 again and changes \
     nothing. At most 36 bytes.";
    Parameter::optional("s2-request-token", about, json!({ "type": "string", "maxLength": REQUEST_TOKEN_BYTES_MAX }))
}

pub(super) fn basins(method: &Method) -> Operation {
    if method == Method::GET {
        return Operation::new(
            BASINS,
            "list_basins",
            "List basins",
            "Returns a page of the basins in the token's scope, ordered by name.",
        )
        .query(ListQuery::parameters(Names::Basins))
        .answers(200, "A page of basins.", reference("ListBasinsResponse"));
    }
    let about = "Returns once the basin is durable. A location other than the server's is rejected.";
    Operation::new(BASINS, "create_basin", "Create a basin", about)
        .header(request_token())
        .json("CreateBasinRequest")
        .provisions(201, "The basin was created.", "BasinInfo")
        .errors(&[Invalid, QuotaExhausted, ResourceAlreadyExists, BasinDeletionPending, HotServer])
}

pub(super) fn basin(method: &Method) -> Operation {
    let named = |id, summary, about| Operation::new(BASINS, id, summary, about).errors(&[BadPath]);
    let changing = |id, summary, about| named(id, summary, about).errors(&[HotServer]);
    match *method {
        Method::GET => named("get_basin_config", "Get the configuration of a basin", "Returns every key, including those that are not set.")
            .answers(200, "The basin's configuration.", reference("BasinConfig"))
            .errors(&[BasinNotFound, BasinDeletionPending]),
        Method::PUT => {
            let about = "Creates the basin, or replaces its configuration. Omitted fields get their defaults.";
            changing("ensure_basin", "Ensure a basin", about)
                .optional_json("EnsureBasinRequest")
                .provisions(200, "The basin already existed; the result is `updated` or `noop`.", "BasinInfo")
                .provisions(201, "The basin was created.", "BasinInfo")
                .errors(&[Invalid, QuotaExhausted, BasinDeletionPending])
        }
        Method::PATCH => {
            let about =
                "Absent fields are unchanged, and null fields are unset. Existing streams keep their \
                 configuration.";
            changing("reconfigure_basin", "Reconfigure a basin", about)
                .json("BasinReconfiguration")
                .answers(200, "The whole configuration after the change.", reference("BasinConfig"))
                .errors(&[Invalid, BasinNotFound, BasinDeletionPending])
        }
        _ => {
            let about = "Starts deleting the basin and all of its streams. The name stays in use until the deletion is \
             complete.";
            changing("delete_basin", "Delete a basin", about)
                .answers_empty(202, "The deletion has started, or was already in progress.")
                .errors(&[BasinNotFound])
        }
    }
}

pub(super) fn streams(method: &Method) -> Operation {
    if method == Method::GET {
        let about =
            "Returns a page of the basin's streams in the token's scope, ordered by name. Includes streams that \
             are being deleted.";
        return Operation::new(STREAMS, "list_streams", "List streams", about)
            .in_basin()
            .query(ListQuery::parameters(Names::Streams))
            .answers(200, "A page of streams.", reference("ListStreamsResponse"));
    }
    let about =
        "Returns once the stream is durable. Unset fields are copied from the basin's defaults, and do not \
         follow later changes to those defaults.";
    Operation::new(STREAMS, "create_stream", "Create a stream", about)
        .in_basin()
        .header(request_token())
        .json("CreateStreamRequest")
        .provisions(201, "The stream was created.", "StreamInfo")
        .errors(&[
            Invalid,
            QuotaExhausted,
            ResourceAlreadyExists,
            BasinDeletionPending,
            StreamDeletionPending,
            HotServer,
        ])
}

pub(super) fn stream(method: &Method) -> Operation {
    let named = |id, summary, about| Operation::new(STREAMS, id, summary, about).in_basin().errors(&[BadPath]);
    let changing = |id, summary, about| named(id, summary, about).errors(&[HotServer]);
    match *method {
        Method::GET => {
            named("get_stream_config", "Get the configuration of a stream", "Returns the resolved configuration with every key.")
                .answers(200, "The stream's configuration.", reference("StreamConfig"))
                .errors(&[StreamNotFound, StreamDeletionPending])
        }
        Method::PUT => {
            let about = "Creates the stream, or replaces its configuration. Omitted fields get their defaults.";
            changing("ensure_stream", "Ensure a stream", about)
                .optional_json("StreamConfigInput")
                .provisions(200, "The stream already existed; the result is `updated` or `noop`.", "StreamInfo")
                .provisions(201, "The stream was created.", "StreamInfo")
                .errors(&[Invalid, QuotaExhausted, BasinDeletionPending, StreamDeletionPending])
        }
        Method::PATCH => {
            let about = "Absent fields are unchanged, and null fields are reset to the basin's current default.";
            changing("reconfigure_stream", "Reconfigure a stream", about)
                .json("StreamReconfiguration")
                .answers(200, "The whole configuration after the change.", reference("StreamConfig"))
                .errors(&[Invalid, StreamNotFound, StreamDeletionPending])
        }
        _ => {
            let about = "Starts deleting the stream. The name stays in use until the deletion is complete.";
            changing("delete_stream", "Delete a stream", about)
                .answers_empty(202, "The deletion has started, or was already in progress.")
                .errors(&[StreamNotFound])
        }
    }
}

pub(super) fn access_tokens(method: &Method) -> Operation {
    if method == Method::GET {
        let about = "Returns a page of the access tokens in the token's scope, ordered by ID. Secrets are not included.";
        return Operation::new(TOKENS, "list_access_tokens", "List access tokens", about)
            .query(ListQuery::parameters(Names::Tokens))
            .answers(200, "A page of access tokens.", reference("ListAccessTokensResponse"));
    }
    let about = "The secret is returned only once. A token cannot have more permissions or a later expiry than the token \
     that issues it.";
    Operation::new(TOKENS, "issue_access_token", "Issue an access token", about)
        .json("IssueAccessTokenRequest")
        .answers(201, "The token is active.", reference("IssueAccessTokenResponse"))
        .errors(&[Invalid, ResourceAlreadyExists, QuotaExhausted, HotServer, Other])
}

pub(super) fn access_token() -> Operation {
    let about = "Takes effect immediately: the token can make no further request, and its open sessions end.";
    Operation::new(TOKENS, "revoke_access_token", "Revoke an access token", about)
        .answers_empty(204, "The token is revoked.")
        .errors(&[BadPath, AccessTokenNotFound, HotServer])
}

pub(super) fn usage(of_basin: bool, of_stream: bool) -> Operation {
    let about = "Returns a metric set for a time range. Each point covers one `interval`, and points without activity are \
     omitted. The `storage` set of a stream has at most one point, for the current minute; that of a basin has \
     one per hour.";
    let operation = match (of_basin, of_stream) {
        (false, _) => Operation::new(METRICS, "account_metrics", "Metrics of the account", about)
            .query(UsageQuery::<AccountSet>::parameters()),
        (true, false) => Operation::new(METRICS, "basin_metrics", "Metrics of a basin", about)
            .query(UsageQuery::<BasinSet>::parameters())
            .errors(&[BadPath]),
        (true, true) => Operation::new(METRICS, "stream_metrics", "Metrics of a stream", about)
            .query(UsageQuery::<StreamSet>::parameters())
            .errors(&[BadPath]),
    };
    operation.answers(200, "The metrics.", reference("MetricSetResponse")).errors(&[Invalid, Other])
}

pub(super) fn locations() -> Operation {
    let about = "A server is a single location, so the list has one entry.";
    let list: Value = list_of("All locations.", reference("LocationInfo"));
    Operation::new(LOCATIONS, "list_locations", "List locations", about).answers(200, "The locations.", list)
}

pub(super) fn default_location(method: &Method) -> Operation {
    let info = reference("LocationInfo");
    if method == Method::GET {
        let about = "Returns the location of basins that are created without one.";
        return Operation::new(LOCATIONS, "get_default_location", "Get the default location", about).answers(
            200,
            "The location.",
            info,
        );
    }
    let about = "Only the current location is accepted; any other name is rejected with 422.";
    let name = api::schema::location();
    Operation::new(LOCATIONS, "set_default_location", "Set the default location", about)
        .body(true, json!({ "application/json": { "schema": name } }))
        .answers(200, "The location.", info)
        .errors(&[api::Code::BadJson, Invalid])
}
