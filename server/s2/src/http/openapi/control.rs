//! OpenAPI descriptions of the control-plane operations.

use api::Code::{
    AccessTokenNotFound, BadPath, BasinDeletionPending, BasinNotFound, Invalid, NetworkPolicyInUse,
    NetworkPolicyNotFound, Other, QuotaExhausted, ResourceAlreadyExists, StreamDeletionPending, StreamNotFound,
    TransactionConflict,
};
use api::query::ListQuery;
use api::schema::{NameKind, Parameter, list_of, reference};
use api::usage::{BasinSet, StreamSet, UsageQuery};
use http::Method;
use model::limits::REQUEST_TOKEN_BYTES_MAX;
use serde_json::{Value, json};

use super::parts::{ADMIN, BASINS, LOCATIONS, METRICS, OperationSpec, POLICIES, STREAMS, TOKENS};

fn request_token() -> Parameter {
    let description = "Idempotency key. Repeating a request with the same token and configuration returns 201 again and changes \
     nothing. At most 36 bytes.";
    Parameter::optional(
        "s2-request-token",
        description,
        json!({ "type": "string", "maxLength": REQUEST_TOKEN_BYTES_MAX }),
    )
}

pub(super) fn basins(method: &Method) -> OperationSpec {
    if method == Method::GET {
        return OperationSpec::new(
            BASINS,
            "list_basins",
            "List basins",
            "Returns a page of the basins in the token's scope, ordered by name.",
        )
        .query(ListQuery::parameters(NameKind::Basins))
        .response(200, "A page of basins.", reference("ListBasinsResponse"));
    }
    let description = "Returns once the basin is durable. A location other than the server's is rejected.";
    OperationSpec::new(BASINS, "create_basin", "Create a basin", description)
        .header(request_token())
        .json("CreateBasinRequest")
        .provision_response(201, "The basin was created.", "BasinInfo")
        .errors(&[Invalid, QuotaExhausted, ResourceAlreadyExists, BasinDeletionPending])
}

pub(super) fn basin(method: &Method) -> OperationSpec {
    let operation = |id, summary, description| OperationSpec::new(BASINS, id, summary, description).errors(&[BadPath]);
    let mutating = |id, summary, description| operation(id, summary, description);
    match *method {
        Method::GET => operation(
            "get_basin_config",
            "Get the configuration of a basin",
            "Returns every key, including those that are not set.",
        )
        .response(200, "The basin's configuration.", reference("BasinConfig"))
        .errors(&[BasinNotFound, BasinDeletionPending]),
        Method::PUT => {
            let description = "Creates the basin, or replaces its configuration. Omitted fields get their defaults.";
            mutating("ensure_basin", "Ensure a basin", description)
                .optional_json("EnsureBasinRequest")
                .provision_response(200, "The basin already existed; the result is `updated` or `noop`.", "BasinInfo")
                .provision_response(201, "The basin was created.", "BasinInfo")
                .errors(&[Invalid, QuotaExhausted, BasinDeletionPending])
        }
        Method::PATCH => {
            let description = "Absent fields are unchanged, and null fields are unset. Existing streams keep their \
                 configuration.";
            mutating("reconfigure_basin", "Reconfigure a basin", description)
                .json("BasinReconfiguration")
                .response(200, "The whole configuration after the change.", reference("BasinConfig"))
                .errors(&[Invalid, BasinNotFound, BasinDeletionPending])
        }
        _ => {
            let description = "Starts deleting the basin and all of its streams. The name stays in use until the deletion is \
             complete.";
            mutating("delete_basin", "Delete a basin", description)
                .empty_response(202, "The deletion has started, or was already in progress.")
                .errors(&[BasinNotFound])
        }
    }
}

pub(super) fn streams(method: &Method) -> OperationSpec {
    if method == Method::GET {
        let description = "Returns a page of the basin's streams in the token's scope, ordered by name. Includes streams that \
             are being deleted.";
        return OperationSpec::new(STREAMS, "list_streams", "List streams", description)
            .in_basin()
            .query(ListQuery::parameters(NameKind::Streams))
            .response(200, "A page of streams.", reference("ListStreamsResponse"));
    }
    let description = "Returns once the stream is durable. Unset fields are copied from the basin's defaults, and do not \
         follow later changes to those defaults.";
    OperationSpec::new(STREAMS, "create_stream", "Create a stream", description)
        .in_basin()
        .header(request_token())
        .json("CreateStreamRequest")
        .provision_response(201, "The stream was created.", "StreamInfo")
        .errors(&[Invalid, QuotaExhausted, ResourceAlreadyExists, BasinDeletionPending, StreamDeletionPending])
}

pub(super) fn incarnation(method: &Method) -> OperationSpec {
    let description = "Like the request to `/v1/streams/{stream}`, but fails with `resource_already_exists` if the \
         name belongs to a stream that was created at another time. Not part of the S2 API.";
    let operation = if method == Method::PATCH {
        OperationSpec::new(STREAMS, "reconfigure_incarnation", "Reconfigure a stream on a condition", description)
            .json("StreamReconfiguration")
            .response(200, "The whole configuration after the change.", reference("StreamConfig"))
    } else {
        OperationSpec::new(STREAMS, "delete_incarnation", "Delete a stream on a condition", description)
            .empty_response(202, "The deletion has started.")
    };
    operation.in_basin().errors(&[BadPath, Invalid, StreamNotFound, StreamDeletionPending, ResourceAlreadyExists])
}

pub(super) fn stream(method: &Method) -> OperationSpec {
    let operation =
        |id, summary, description| OperationSpec::new(STREAMS, id, summary, description).in_basin().errors(&[BadPath]);
    let mutating = |id, summary, description| operation(id, summary, description);
    match *method {
        Method::GET => operation(
            "get_stream_config",
            "Get the configuration of a stream",
            "Returns the resolved configuration with every key.",
        )
        .response(200, "The stream's configuration.", reference("StreamConfig"))
        .errors(&[StreamNotFound, StreamDeletionPending]),
        Method::PUT => {
            let description = "Creates the stream, or replaces its configuration. Omitted fields get their defaults.";
            mutating("ensure_stream", "Ensure a stream", description)
                .optional_json("StreamConfigInput")
                .provision_response(200, "The stream already existed; the result is `updated` or `noop`.", "StreamInfo")
                .provision_response(201, "The stream was created.", "StreamInfo")
                .errors(&[Invalid, QuotaExhausted, BasinDeletionPending, StreamDeletionPending])
        }
        Method::PATCH => {
            let description = "Absent fields are unchanged, and null fields are reset to the basin's current default.";
            mutating("reconfigure_stream", "Reconfigure a stream", description)
                .json("StreamReconfiguration")
                .response(200, "The whole configuration after the change.", reference("StreamConfig"))
                .errors(&[Invalid, StreamNotFound, StreamDeletionPending])
        }
        _ => {
            let description = "Starts deleting the stream. The name stays in use until the deletion is complete.";
            mutating("delete_stream", "Delete a stream", description)
                .empty_response(202, "The deletion has started, or was already in progress.")
                .errors(&[StreamNotFound])
        }
    }
}

pub(super) fn description() -> OperationSpec {
    let description = "Returns the stream's leader, replicas, tail and retention, and the ranges of records that are \
         on disk and in object storage. Not part of the S2 API.";
    OperationSpec::new(STREAMS, "describe_stream", "Describe a stream", description)
        .in_basin()
        .response(200, "The description.", reference("StreamDescription"))
        .errors(&[BadPath, Invalid, StreamNotFound, StreamDeletionPending])
}

pub(super) fn access_tokens(method: &Method) -> OperationSpec {
    if method == Method::GET {
        let description =
            "Returns a page of the access tokens in the token's scope, ordered by ID. Secrets are not included.";
        return OperationSpec::new(TOKENS, "list_access_tokens", "List access tokens", description)
            .query(ListQuery::parameters(NameKind::Tokens))
            .response(200, "A page of access tokens.", reference("ListAccessTokensResponse"));
    }
    let description = "The secret is returned only once. A token cannot have more permissions or a later expiry than the token \
     that issues it.";
    OperationSpec::new(TOKENS, "issue_access_token", "Issue an access token", description)
        .json("IssueAccessTokenRequest")
        .response(201, "The token is active.", reference("IssueAccessTokenResponse"))
        .errors(&[Invalid, ResourceAlreadyExists, QuotaExhausted, Other])
        .errors(&[NetworkPolicyNotFound, TransactionConflict])
}

pub(super) fn access_token() -> OperationSpec {
    let description = "Takes effect immediately: the token can make no further request, and its open sessions end. \
        The same holds for the tokens that it has issued, and for theirs.";
    OperationSpec::new(TOKENS, "revoke_access_token", "Revoke an access token", description)
        .query(api::query::RevokeQuery::parameters())
        .empty_response(204, "The token is revoked.")
        .errors(&[BadPath, AccessTokenNotFound, Invalid])
}

pub(super) fn grants(method: &Method) -> OperationSpec {
    if method == Method::GET {
        let description = "Returns a page of the stored grants that the client may see, ordered by ID.";
        return OperationSpec::new(TOKENS, "list_grants", "List grants", description)
            .query(api::grant::GrantQuery::parameters())
            .response(200, "A page of grants.", reference("ListGrantsResponse"));
    }
    let description = "Stores a grant that the client itself holds. Adding an existing grant changes nothing.";
    OperationSpec::new(TOKENS, "add_grant", "Add a grant", description)
        .json("AddGrantRequest")
        .response(200, "The grant applies on every node, also to open connections.", reference("GrantInfo"))
        .errors(&[Invalid, QuotaExhausted])
}

pub(super) fn grant() -> OperationSpec {
    let description = "Removes a grant that the client itself holds, and ends the sessions that depend on it.";
    OperationSpec::new(TOKENS, "remove_grant", "Remove a grant", description)
        .empty_response(204, "No node honors the grant.")
        .errors(&[BadPath, api::Code::GrantNotFound])
}

pub(super) fn network_policies(method: &Method) -> OperationSpec {
    if method == Method::GET {
        let description = "Returns a page of the network policies, ordered by slug.";
        return OperationSpec::new(POLICIES, "list_network_policies", "List network policies", description)
            .query(ListQuery::parameters(NameKind::Tokens))
            .response(200, "A page of network policies.", reference("ListNetworkPoliciesResponse"));
    }
    let description = "Returns once the policy is durable. A policy cannot be changed afterwards.";
    OperationSpec::new(POLICIES, "create_network_policy", "Create a network policy", description)
        .json("CreateNetworkPolicyRequest")
        .response(201, "The policy was created.", reference("NetworkPolicyInfo"))
        .errors(&[Invalid, ResourceAlreadyExists, QuotaExhausted, Other])
}

pub(super) fn network_policy(method: &Method) -> OperationSpec {
    let operation = if method == Method::GET {
        let description = "Returns the policy with this ID or slug.";
        OperationSpec::new(POLICIES, "get_network_policy", "Get a network policy", description).response(
            200,
            "The policy.",
            reference("NetworkPolicyInfo"),
        )
    } else {
        let description = "Fails while any access token is bound to the policy, even an expired one.";
        OperationSpec::new(POLICIES, "delete_network_policy", "Delete a network policy", description)
            .empty_response(204, "The policy is deleted.")
            .errors(&[NetworkPolicyInUse])
    };
    operation.errors(&[BadPath, NetworkPolicyNotFound])
}

pub(super) fn rate_limits(method: &Method) -> OperationSpec {
    let operation = match *method {
        Method::GET => {
            let description = "Returns the limits that were set at run time and that the client may change.";
            return OperationSpec::new(ADMIN, "list_rate_limits", "List rate limits", description).response(
                200,
                "The limits.",
                reference("ListRateLimitsResponse"),
            );
        }
        Method::PUT => {
            let description = "Replaces all limits of one principal or basin, on open connections too.";
            OperationSpec::new(ADMIN, "set_rate_limits", "Set rate limits", description)
                .json("SetRateLimitsRequest")
                .response(200, "Every node applies the limits.", reference("RateLimitInfo"))
                .errors(&[QuotaExhausted])
        }
        _ => {
            let description = "Returns one principal or basin to the limits in the settings of each node.";
            OperationSpec::new(ADMIN, "remove_rate_limits", "Remove rate limits", description)
                .empty_response(204, "The principal or basin has no limits of its own.")
        }
    };
    operation.query(api::rate_limit::subject_parameters()).errors(&[Invalid])
}

pub(super) fn usage(of_basin: bool, of_stream: bool) -> OperationSpec {
    let description = "Returns a metric set for a time range. Each point covers one `interval`, and points without activity are \
     omitted. The `storage` set of a stream has at most one point, for the current minute; that of a basin has \
     one per hour.";
    let operation = match (of_basin, of_stream) {
        (false, _) => OperationSpec::new(METRICS, "account_metrics", "Metrics of the account", description)
            .query(api::usage::account_parameters()),
        (true, false) => OperationSpec::new(METRICS, "basin_metrics", "Metrics of a basin", description)
            .query(UsageQuery::<BasinSet>::parameters())
            .errors(&[BadPath]),
        (true, true) => OperationSpec::new(METRICS, "stream_metrics", "Metrics of a stream", description)
            .query(UsageQuery::<StreamSet>::parameters())
            .errors(&[BadPath]),
    };
    operation.response(200, "The metrics.", reference("MetricSetResponse")).errors(&[Invalid, Other])
}

pub(super) fn locations() -> OperationSpec {
    let description = "A server is a single location, so the list has one entry.";
    let list: Value = list_of("All locations.", reference("LocationInfo"));
    OperationSpec::new(LOCATIONS, "list_locations", "List locations", description).response(200, "The locations.", list)
}

pub(super) fn default_location(method: &Method) -> OperationSpec {
    let info = reference("LocationInfo");
    if method == Method::GET {
        let description = "Returns the location of basins that are created without one.";
        return OperationSpec::new(LOCATIONS, "get_default_location", "Get the default location", description)
            .response(200, "The location.", info);
    }
    let description = "Only the current location is accepted; any other name is rejected with 422.";
    let name = api::schema::location();
    OperationSpec::new(LOCATIONS, "set_default_location", "Set the default location", description)
        .body(true, json!({ "application/json": { "schema": name } }))
        .response(200, "The location.", info)
        .errors(&[api::Code::BadJson, Invalid])
}
