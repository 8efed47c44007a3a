//! Version negotiation (KIP-35 and KIP-511).
//!
//! The only tagged fields of a response are the features (KIP-584), in the layout that Apache Kafka sends.
//! librdkafka 2.0 cannot parse a response whose tagged fields hold default values.

use std::ops::RangeInclusive;

use kafka_protocol::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest, ApiVersionsResponse};
use model::kafka::ErrorCode;

use super::request::RequestHeader;

/// The features that select the protocols of clients, each with its level: KIP-848 and KIP-890.
const FEATURES: [(&str, i16); 2] = [("group.version", 1), ("transaction.version", 2)];
/// Clients adopt the features of the highest epoch that they see, so it must increase when [`FEATURES`] changes.
const FEATURES_EPOCH: i64 = 1;

/// Returns the response that lists `supported`, or `INVALID_REQUEST` if the client's software name or version is
/// malformed.
pub fn api_versions(
    request: &ApiVersionsRequest,
    version: i16,
    supported: impl IntoIterator<Item = (ApiKey, RangeInclusive<i16>)>,
) -> ApiVersionsResponse {
    if version >= 3
        && !(is_valid_name(&request.client_software_name) && is_valid_name(&request.client_software_version))
    {
        return ApiVersionsResponse::default().with_error_code(ErrorCode::InvalidRequest.code());
    }
    let mut apis: Vec<_> = supported.into_iter().map(|(api, versions)| advertise(api, &versions)).collect();
    apis.sort_unstable_by_key(|api| api.api_key);
    let supported_features = FEATURES.map(|(name, level)| {
        SupportedFeatureKey::default().with_name(name.into()).with_min_version(level).with_max_version(level)
    });
    let finalized_features = FEATURES.map(|(name, level)| {
        FinalizedFeatureKey::default()
            .with_name(name.into())
            .with_min_version_level(level)
            .with_max_version_level(level)
    });
    ApiVersionsResponse::default()
        .with_api_keys(apis)
        .with_supported_features(supported_features.into())
        .with_finalized_features_epoch(FEATURES_EPOCH)
        .with_finalized_features(finalized_features.into())
}

/// Returns the response to an ApiVersions request of an unknown version, with the header for its encoding.
///
/// The response uses version 0, which every client can parse, and names the `versions` with which the client can retry.
#[must_use]
pub fn api_versions_fallback(
    header: RequestHeader,
    versions: &RangeInclusive<i16>,
) -> (RequestHeader, ApiVersionsResponse) {
    let response = ApiVersionsResponse::default()
        .with_error_code(ErrorCode::UnsupportedVersion.code())
        .with_api_keys(vec![advertise(ApiKey::ApiVersions, versions)]);
    (RequestHeader { version: 0, ..header }, response)
}

fn advertise(api: ApiKey, versions: &RangeInclusive<i16>) -> ApiVersion {
    // Older versions of librdkafka silently disable compression unless Produce starts at version 0 (KAFKA-18659).
    let min = if api == ApiKey::Produce { 0 } else { *versions.start() };
    ApiVersion::default().with_api_key(api as i16).with_min_version(min).with_max_version(*versions.end())
}

/// Returns true for letters and digits, with dots and hyphens only between them.
fn is_valid_name(name: &str) -> bool {
    let is_separator = |c: char| c == '.' || c == '-';
    !name.is_empty()
        && name.trim_matches(is_separator) == name
        && name.chars().all(|c| c.is_ascii_alphanumeric() || is_separator(c))
}
