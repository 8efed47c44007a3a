//! Tests of the transcoding between control-plane messages and HTTP, and of the definition in `proto/`.

use proptest::prelude::*;
use prost::Message as _;
use prost_types::{FileDescriptorProto, FileDescriptorSet, method_options::IdempotencyLevel};
use serde_json::json;

use super::*;
use crate::grpc::DESCRIPTORS;

fn binding(name: &str) -> &'static Binding {
    BINDINGS.iter().find(|binding| binding.name == name).expect("the method exists")
}

fn files() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(DESCRIPTORS).unwrap().file
}

/// Encodes the request message of a method from its fields.
fn encoded(name: &str, fields: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    transcode::encode(binding(name).message("Request"), fields, &mut bytes).unwrap();
    bytes
}

fn request(name: &str, fields: &Value) -> Result<HttpRequest, ApiError> {
    binding(name).request(&encoded(name, fields))
}

fn body(request: &HttpRequest) -> Value {
    serde_json::from_slice(&request.body).unwrap()
}

/// Returns the fields of the response message that `json` becomes.
fn response(name: &str, json: &Value, provision_result: Option<&str>) -> Value {
    let bytes = binding(name).response(json.to_string().as_bytes(), provision_result).unwrap();
    let mut fields = Object::new();
    transcode::decode(binding(name).message("Response"), &bytes, &mut fields).unwrap();
    fields.into()
}

/// Wraps `inner` in length-delimited fields with the given numbers, outermost first.
fn nested(path: &[u8], inner: &[u8]) -> Vec<u8> {
    let wrap =
        |inner: Vec<u8>, number: &u8| [vec![(number << 3) | 2, u8::try_from(inner.len()).unwrap()], inner].concat();
    path.iter().rev().fold(inner.to_vec(), wrap)
}

#[test]
fn every_service_method_message_field_and_value_has_a_comment() {
    for file in files() {
        let locations = &file.source_code_info.as_ref().expect("the descriptors include the comments").location;
        let mut checked_count = 0;
        for location in locations {
            // The numbers are those of the fields of `FileDescriptorProto` and of the descriptors in it.
            if let [4..=6, _] | [4..=6, _, 2, _] | [4, _, 3 | 4, _] | [4, _, 3 | 4, _, 2, _] = location.path[..] {
                let place = format!("{}:{}", file.name(), location.span[0] + 1);
                assert!(!location.leading_comments().trim().is_empty(), "{place} has no comment");
                checked_count += 1;
            }
        }
        assert!(checked_count > 0, "{}", file.name());
    }
}

#[test]
fn a_method_is_bound_once_and_has_no_side_effects_exactly_if_its_route_is_a_get() {
    let mut bound_count = 0;
    for service in files().into_iter().flat_map(|file| file.service) {
        for method in service.method.iter().filter(|_| BINDINGS.iter().any(|it| it.service == service.name())) {
            let binding = binding(method.name());
            assert_eq!(binding.service, service.name());
            assert_eq!(binding.message("Request"), message(method.input_type()));
            assert_eq!(binding.message("Response"), message(method.output_type()));
            let level = method.options.as_ref().map(prost_types::MethodOptions::idempotency_level);
            assert_eq!(level == Some(IdempotencyLevel::NoSideEffects), binding.http_method == "GET", "{binding:?}");
            bound_count += 1;
        }
    }
    assert_eq!(bound_count, BINDINGS.len());
}

#[test]
fn fields_go_into_the_path_headers_query_and_body() {
    let config = json!({ "timestamping": { "mode": "client-require", "uncapped": false }, "retention_bytes": 0 });
    let fields = json!({ "basin": "my-basin", "stream": "a/b?c", "config": config });
    let ensure = request("EnsureStream", &fields).unwrap();
    assert_eq!((ensure.target.as_str(), body(&ensure)), ("/v1/streams/a%2Fb%3Fc", config));
    assert_eq!(ensure.headers, [("s2-basin", "my-basin".to_owned())]);

    let create = request("CreateBasin", &json!({ "basin": "my-basin", "request_token": "t" })).unwrap();
    assert_eq!(create.headers, [("s2-request-token", "t".to_owned())]);
    assert_eq!(body(&create), json!({ "basin": "my-basin" }));

    let limits = request("SetRateLimits", &json!({ "principal": "a&b", "sessions": 3, "burst_ms": 0 })).unwrap();
    assert_eq!((limits.target.as_str(), body(&limits)), ("/v1/rate-limits?principal=a%26b", json!({ "sessions": 3 })));

    let fields = json!({ "basin": "my-basin", "group": "g", "topic": "t", "partitions": [0, 2] });
    let delete = request("DeleteOffsets", &fields).unwrap();
    assert_eq!(delete.target, "/v1/admin/kafka/groups/g/offsets?partitions=0%2C2&topic=t");

    let activity = request("GetAccountMetrics", &json!({ "set": "token-activity", "token_id": ["a", "b"] })).unwrap();
    assert_eq!(activity.target, "/v1/metrics?set=token%2Dactivity&token_id=a&token_id=b");
}

#[test]
fn maps_times_and_offset_targets_have_their_json_forms() {
    let topic = json!({ "basin": "my-basin", "name": "t", "config": { "retention.ms": "5", "empty": "" } });
    assert_eq!(body(&request("CreateTopic", &topic).unwrap())["config"], topic["config"]);

    // Field 3 is `expires_at`, with the value 1000.
    let issue = binding("IssueAccessToken").request(&[3 << 3, 0xe8, 0x07]).unwrap();
    assert_eq!(body(&issue), json!({ "expires_at": "1970-01-01T00:00:01.000Z" }));

    let resets = json!([{ "to": { "bound": "latest" } }, { "to": { "shift": -2 } }, { "to": { "offset": 0 } }]);
    let reset = request("ResetOffsets", &json!({ "basin": "my-basin", "group": "g", "resets": resets })).unwrap();
    assert_eq!(body(&reset)["resets"], json!([{ "to": "latest" }, resets[1], resets[2]]));
}

#[test]
fn the_last_member_of_a_oneof_wins_and_repeated_messages_are_merged() {
    let scope = |scope: Value| encoded("IssueAccessToken", &json!({ "scope": scope }));
    let first = scope(json!({ "basins": { "prefix": "" }, "ops": ["read"] }));
    let second = scope(json!({ "basins": { "exact": "my-basin" }, "ops": ["trim"] }));
    let merged = binding("IssueAccessToken").request(&[first, second].concat()).unwrap();
    assert_eq!(body(&merged)["scope"], json!({ "basins": { "exact": "my-basin" }, "ops": ["read", "trim"] }));
}

#[test]
fn reset_fields_become_null() {
    let patch = |config: Value, paths: &[&str]| {
        request("ReconfigureBasin", &json!({ "basin": "my-basin", "config": config, "reset_fields": paths }))
    };
    let paths = ["default_stream_config.timestamping.mode", "stream_cipher", "create_stream_on_read"];
    let expected = json!({
        "default_stream_config": { "retention_bytes": 7, "timestamping": { "mode": null } },
        "stream_cipher": null,
        "create_stream_on_read": false,
    });
    assert_eq!(body(&patch(json!({ "default_stream_config": { "retention_bytes": 7 } }), &paths).unwrap()), expected);
    let both = patch(Value::Null, &["default_stream_config.compaction", "default_stream_config"]).unwrap();
    assert_eq!(body(&both), json!({ "default_stream_config": null }));
    for path in ["", "cipher", "stream_cipher", "default_stream_config.compaction.min_lag_ms"] {
        let error = patch(json!({ "stream_cipher": "aegis-256" }), &[path]).unwrap_err();
        assert_eq!(error.code(), Some(Code::Invalid), "{path}");
    }
}

#[test]
fn an_unknown_field_is_rejected_at_any_depth() {
    let issue = binding("IssueAccessToken");
    for path in [&[][..], &[2], &[2, 1], &[2, 7], &[2, 7, 3]] {
        assert!(issue.request(&nested(path, &[])).is_ok(), "{path:?}");
        let error = issue.request(&nested(path, &[15 << 3, 1])).unwrap_err();
        assert!(error.body_json().contains("unknown field 15"), "{path:?}");
    }
}

#[test]
fn an_unknown_cipher_and_a_ratio_that_is_not_a_number_are_rejected() {
    let cipher = nested(&[2], &[2 << 3, 9]);
    let ratio = nested(&[2, 1, 6], &[&[(5 << 3) | 1][..], &f64::NAN.to_le_bytes()].concat());
    for (bytes, reason) in [(cipher, "unknown value 9"), (ratio, "finite number")] {
        assert!(binding("CreateBasin").request(&bytes).unwrap_err().body_json().contains(reason));
    }
}

#[test]
fn responses_are_nested_and_lose_no_key() {
    let basin = json!({ "name": "my-basin", "created_at": "2026-11-24T07:05:09.042Z", "state": "active" });
    assert_eq!(response("EnsureBasin", &basin, Some("noop")), json!({ "basin": basin, "result": "noop" }));

    let locations = json!([{ "name": "here", "storage_classes": ["native"] }]);
    assert_eq!(response("ListLocations", &locations, None), json!({ "locations": locations }));

    let topic = json!({ "name": "t", "size_bytes": 0, "partitions": [{ "partition": 1, "leader": null }] });
    let expected = json!({ "topic": { "name": "t" }, "size_bytes": 0, "partitions": [{ "partition": 1 }] });
    assert_eq!(response("GetTopic", &topic, None), expected);

    let tokens = json!({ "access_tokens": [{ "scope": { "ops": ["read"], "extended_ops": ["consume"] } }] });
    assert_eq!(
        response("ListAccessTokens", &tokens, None)["access_tokens"][0]["scope"]["ops"],
        json!(["read", "consume"])
    );

    let metrics = json!({ "values": [{ "gauge": { "values": [[60, 1.5]] } }] });
    let points = json!([{ "timestamp": 60, "value": 1.5 }]);
    assert_eq!(response("GetBasinMetrics", &metrics, None)["values"][0]["gauge"]["values"], points);
}

#[test]
fn every_cause_of_a_failing_stream_has_an_enum_value() {
    use model::consumer::{FailureCause, FailureReason, StreamFailure};

    for (cause, name) in [
        (FailureCause::Reported, "reported"),
        (FailureCause::TimedOut, "timed-out"),
        (FailureCause::MemberLost, "member-lost"),
        (FailureCause::Unreadable, "unreadable"),
    ] {
        let failure = StreamFailure {
            cause,
            attempts: 2,
            was_reported_alone: true,
            retry_in_ms: 30,
            reason: FailureReason::new("why"),
        };
        let listing = json!({ "streams": [{ "failure": crate::consumer::FailureInfo::from(failure) }] });
        let expected = json!({ "cause": name, "attempts": 2, "isolated": true, "retry_in_ms": 30, "reason": "why" });
        assert_eq!(response("ListConsumerStreams", &listing, None)["streams"][0]["failure"], expected);
    }
}

#[test]
fn an_error_does_not_mention_the_json() {
    let error = crate::json::parse_create_stream(b"{}").unwrap_err();
    assert_eq!(adapt_error(error), invalid("missing field `stream`"));
}

proptest! {
    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(0_u8..64, 0..24)) {
        for binding in BINDINGS {
            let _ = binding.request(&bytes);
        }
    }
}
