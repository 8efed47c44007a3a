//! The routes of the HTTP API and their methods. Path segments stay percent-encoded until a handler decodes them, so
//! that `%2F` can appear in a stream name.

use std::borrow::Cow;

use api::{ApiError, Code};
use http::Method;
use model::BasinName;
use percent_encoding::percent_decode_str;
use telemetry::metrics::routes::{
    APPEND_MANY_ROW, APPEND_ROW, COMMIT_ROW, CONSUMERS_ROW, READ_ROW, SUBSCRIPTION_ROW, TAIL_ROW,
};

/// A route of the HTTP API. Its segments are still percent-encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route<'a> {
    /// The routes outside `/v1`
    System(SystemRoute),
    /// `/v1/backup`
    Backup,
    /// `/v1/restore`
    Restore,
    /// `/v1/basins`
    Basins,
    /// `/v1/basins/{basin}`
    Basin(&'a str),
    /// `/v1/streams`
    Streams,
    /// `/v1/streams/{stream}`
    Stream(&'a str),
    /// `/v1/streams/{stream}/records`
    Records(&'a str),
    /// `/v1/streams/{stream}/records/tail`
    Tail(&'a str),
    /// `/v1/streams/{stream}/lease`
    Lease(&'a str),
    /// `/v1/streams/{stream}/epoch/clear`
    ClearEpoch(&'a str),
    /// `/v1/streams/{stream}/description`
    Description(&'a str),
    /// `/v1/streams/{stream}/locate`
    Locate(&'a str),
    /// `/v1/streams/{stream}/incarnations/{created_at}`
    Incarnation(&'a str, &'a str),
    /// `/v1/appends`
    AppendMany,
    /// `/v1/consumers`
    Consumers,
    /// `/v1/consumers/{consumer}`
    Consumer(&'a str),
    /// `/v1/consumers/{consumer}/commit`
    ConsumerCommit(&'a str),
    /// `/v1/consumers/{consumer}/streams`
    ConsumerStreams(&'a str),
    /// `/v1/consumers/{consumer}/seek`
    ConsumerSeek(&'a str),
    /// `/v1/subscription`
    Subscription,
    /// `/v1/access-tokens`
    AccessTokens,
    /// `/v1/access-tokens/{id}`
    AccessToken(&'a str),
    /// `/v1/grants`
    Grants,
    /// `/v1/grants/{grant}`
    Grant(&'a str),
    /// `/v1/network-policies`
    NetworkPolicies,
    /// `/v1/network-policies/{policy}`
    NetworkPolicy(&'a str),
    /// `/v1/metrics`, `/v1/metrics/{basin}`, `/v1/metrics/{basin}/{stream}`
    Usage(Option<&'a str>, Option<&'a str>),
    /// `/v1/rate-limits`
    RateLimits,
    /// `/v1/locations`
    Locations,
    /// `/v1/locations/default`
    DefaultLocation,
    /// `/v1/{basin}/{stream}`: the legacy append from S2's first public documentation
    LegacyAppend(&'a str, &'a str),
    /// `/v1/admin/…`. No basin has this name, because it is too short.
    Admin(AdminRoute<'a>),
}

/// A route that describes the server itself, for browsers, probes and Prometheus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemRoute {
    /// `/`, and the web console: `/console` and every path below it
    Root,
    /// `/health`, `/ping`
    Health,
    /// `/livez`
    Live,
    /// `/readyz`
    Ready,
    /// `/caughtupz`
    CaughtUp,
    /// `/metrics`
    Metrics,
    /// `/openapi.json`
    OpenApi,
}

/// A route of the admin API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminRoute<'a> {
    /// `/v1/admin/identity`
    Identity,
    /// `/v1/admin/cluster`
    Cluster,
    /// `/v1/admin/cluster/commands`
    ClusterCommands,
    /// `/v1/admin/history`
    History,
    /// `/v1/admin/settings`
    Settings,
    /// `/v1/admin/unhealthy-consumers`
    UnhealthyConsumers,
    /// `/v1/admin/schemas/{schema}`
    Schema(&'a str),
    /// `/v1/admin/kafka/…`
    Kafka(KafkaRoute<'a>),
}

/// A route of the admin API for the Kafka resources of a basin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KafkaRoute<'a> {
    /// `/v1/admin/kafka/topics`
    Topics,
    /// `/v1/admin/kafka/topics/{topic}`
    Topic(&'a str),
    /// `/v1/admin/kafka/topics/{topic}/config`
    TopicConfig(&'a str),
    /// `/v1/admin/kafka/topics/{topic}/partitions`
    Partitions(&'a str),
    /// `/v1/admin/kafka/groups`
    Groups,
    /// `/v1/admin/kafka/groups/{group}`
    Group(&'a str),
    /// `/v1/admin/kafka/groups/{group}/offsets`
    Offsets(&'a str),
    /// `/v1/admin/kafka/transactions`
    Transactions,
    /// `/v1/admin/kafka/aborted/{stream}`
    Aborted(&'a str),
}

impl<'a> Route<'a> {
    /// Returns the route of a request.
    ///
    /// A basin may have the name of a collection, such as `consumers`. No such collection accepts a POST to one of its
    /// items, so that is a [`Self::LegacyAppend`]. The same holds for the CORS preflight before it.
    pub(crate) fn of_request(method: &Method, path: &'a str) -> Option<Self> {
        let legacy_append = || {
            let (basin, stream) = path.strip_prefix("/v1/")?.split_once('/')?;
            (!stream.contains('/') && BasinName::try_from(basin).is_ok()).then_some(Self::LegacyAppend(basin, stream))
        };
        match *method {
            Method::POST => legacy_append().or_else(|| Self::parse(path)),
            Method::OPTIONS => Self::parse(path).or_else(legacy_append),
            _ => Self::parse(path),
        }
    }

    /// Returns the route of a path, without regard to the method.
    #[must_use]
    pub fn parse(path: &'a str) -> Option<Self> {
        // For segments this short, a closure is faster than a `char` pattern.
        let is_slash = |c| c == '/';
        let Some(api_path) = path.strip_prefix("/v1/") else {
            return SystemRoute::parse(path).map(Self::System);
        };
        let mut segments = api_path.split(is_slash);
        let first = segments.next()?;
        let rest = [segments.next(), segments.next(), segments.next(), segments.next()];
        match (first, rest) {
            ("streams", [Some(stream), Some("records"), None, None]) => Some(Self::Records(stream)),
            ("streams", [Some(stream), Some("records"), Some("tail"), None]) => Some(Self::Tail(stream)),
            ("streams", [Some(stream), Some("lease"), None, None]) => Some(Self::Lease(stream)),
            ("streams", [Some(stream), Some("epoch"), Some("clear"), None]) => Some(Self::ClearEpoch(stream)),
            ("streams", [Some(stream), Some("description"), None, None]) => Some(Self::Description(stream)),
            ("streams", [Some(stream), Some("locate"), None, None]) => Some(Self::Locate(stream)),
            ("streams", [Some(stream), Some("incarnations"), Some(time), None]) => {
                Some(Self::Incarnation(stream, time))
            }
            ("streams", [Some(stream), None, None, None]) => Some(Self::Stream(stream)),
            ("streams", [None, None, None, None]) => Some(Self::Streams),
            ("consumers", [consumer, None, None, None]) => Some(consumer.map_or(Self::Consumers, Self::Consumer)),
            ("consumers", [Some(consumer), Some("commit"), None, None]) => Some(Self::ConsumerCommit(consumer)),
            ("consumers", [Some(consumer), Some("streams"), None, None]) => Some(Self::ConsumerStreams(consumer)),
            ("consumers", [Some(consumer), Some("seek"), None, None]) => Some(Self::ConsumerSeek(consumer)),
            ("subscription", [None, None, None, None]) => Some(Self::Subscription),
            ("appends", [None, None, None, None]) => Some(Self::AppendMany),
            ("backup", [None, None, None, None]) => Some(Self::Backup),
            ("restore", [None, None, None, None]) => Some(Self::Restore),
            ("basins", [None, None, None, None]) => Some(Self::Basins),
            ("basins", [Some(basin), None, None, None]) => Some(Self::Basin(basin)),
            ("access-tokens", [None, None, None, None]) => Some(Self::AccessTokens),
            ("access-tokens", [Some(id), None, None, None]) => Some(Self::AccessToken(id)),
            ("grants", [None, None, None, None]) => Some(Self::Grants),
            ("grants", [Some(id), None, None, None]) => Some(Self::Grant(id)),
            ("network-policies", [None, None, None, None]) => Some(Self::NetworkPolicies),
            ("network-policies", [Some(policy), None, None, None]) => Some(Self::NetworkPolicy(policy)),
            ("metrics", [basin, stream, None, None]) => Some(Self::Usage(basin, stream)),
            ("rate-limits", [None, None, None, None]) => Some(Self::RateLimits),
            ("locations", [None, None, None, None]) => Some(Self::Locations),
            ("locations", [Some("default"), None, None, None]) => Some(Self::DefaultLocation),
            ("admin", rest) => AdminRoute::parse(rest).filter(|_| segments.next().is_none()).map(Self::Admin),
            ("basins" | "streams" | "metrics" | "access-tokens" | "locations", _) => None,
            (basin, [Some(stream), None, None, None]) => Some(Self::LegacyAppend(basin, stream)),
            _ => None,
        }
    }

    /// Returns the supported methods, in the format of the `Allow` header. HEAD is omitted, but is supported wherever
    /// GET is.
    #[must_use]
    pub(crate) const fn allowed_methods(&self) -> &'static str {
        match self {
            Self::Admin(AdminRoute::Kafka(route)) => route.allowed_methods(),
            Self::Admin(AdminRoute::ClusterCommands) => "POST",
            Self::System(_) | Self::Tail(_) | Self::Usage(..) | Self::Locations | Self::Admin(_) => "GET",
            Self::Basins | Self::Streams | Self::Records(_) | Self::AccessTokens => "GET, POST",
            Self::Basin(_) | Self::Stream(_) => "GET, PUT, PATCH, DELETE",
            Self::Incarnation(..) => "PATCH, DELETE",
            Self::Lease(_) => "GET, POST, PUT, DELETE",
            Self::AccessToken(_) | Self::Grant(_) => "DELETE",
            Self::Description(_) | Self::ConsumerStreams(_) | Self::Subscription => "GET",
            Self::NetworkPolicies | Self::Grants | Self::Consumers => "GET, POST",
            Self::NetworkPolicy(_) | Self::Consumer(_) => "GET, DELETE",
            Self::RateLimits => "GET, PUT, DELETE",
            Self::DefaultLocation => "GET, PUT",
            Self::LegacyAppend(..)
            | Self::AppendMany
            | Self::Backup
            | Self::Restore
            | Self::Locate(_)
            | Self::ClearEpoch(_)
            | Self::ConsumerCommit(_)
            | Self::ConsumerSeek(_) => "POST",
        }
    }

    /// Returns true if the route supports `method`, which must not be HEAD.
    pub(crate) fn allows(&self, method: &str) -> bool {
        let methods = self.allowed_methods();
        // Fast path: nearly all requests use a route's first or last method.
        let is_first = || methods.strip_prefix(method).is_some_and(|rest| rest.is_empty() || rest.starts_with(", "));
        let is_last = || methods.strip_suffix(method).is_some_and(|rest| rest.ends_with(", "));
        is_first() || is_last() || methods.split(", ").any(|allowed| allowed == method)
    }

    /// Returns every route once, with segment names in braces. A new route must be added to the chain in `successor`.
    pub(crate) fn all() -> impl Iterator<Item = Route<'static>> {
        std::iter::successors(Some(Route::System(SystemRoute::Root)), Route::successor)
    }

    fn successor(&self) -> Option<Route<'static>> {
        Some(match self {
            Self::System(route) => route.successor().map_or(Route::Backup, Route::System),
            Self::Backup => Route::Restore,
            Self::Restore => Route::Basins,
            Self::Basins => Route::Basin("{basin}"),
            Self::Basin(_) => Route::Streams,
            Self::Streams => Route::Stream("{stream}"),
            Self::Stream(_) => Route::Records("{stream}"),
            Self::Records(_) => Route::Tail("{stream}"),
            Self::Tail(_) => Route::Lease("{stream}"),
            Self::Lease(_) => Route::ClearEpoch("{stream}"),
            Self::ClearEpoch(_) => Route::Description("{stream}"),
            Self::Description(_) => Route::Incarnation("{stream}", "{created_at}"),
            Self::Incarnation(..) => Route::Locate("{stream}"),
            Self::Locate(_) => Route::AppendMany,
            Self::AppendMany => Route::Consumers,
            Self::Consumers => Route::Consumer("{consumer}"),
            Self::Consumer(_) => Route::ConsumerCommit("{consumer}"),
            Self::ConsumerCommit(_) => Route::ConsumerStreams("{consumer}"),
            Self::ConsumerStreams(_) => Route::ConsumerSeek("{consumer}"),
            Self::ConsumerSeek(_) => Route::Subscription,
            Self::Subscription => Route::AccessTokens,
            Self::AccessTokens => Route::AccessToken("{id}"),
            Self::AccessToken(_) => Route::Grants,
            Self::Grants => Route::Grant("{grant}"),
            Self::Grant(_) => Route::NetworkPolicies,
            Self::NetworkPolicies => Route::NetworkPolicy("{policy}"),
            Self::NetworkPolicy(_) => Route::Usage(None, None),
            Self::Usage(None, _) => Route::Usage(Some("{basin}"), None),
            Self::Usage(Some(_), None) => Route::Usage(Some("{basin}"), Some("{stream}")),
            Self::Usage(Some(_), Some(_)) => Route::RateLimits,
            Self::RateLimits => Route::Locations,
            Self::Locations => Route::DefaultLocation,
            Self::DefaultLocation => Route::LegacyAppend("{basin}", "{stream}"),
            Self::LegacyAppend(..) => Route::Admin(AdminRoute::Identity),
            Self::Admin(route) => Route::Admin(route.successor()?),
        })
    }

    /// Returns the route's metrics row.
    #[must_use]
    pub(crate) fn metrics_row(&self, method: &Method) -> usize {
        match self {
            Self::System(SystemRoute::Health) => 0,
            Self::System(SystemRoute::Metrics) => 1,
            Self::Basins => 2,
            Self::Basin(_) => 3,
            Self::Streams => 4,
            Self::Stream(_) | Self::Description(_) | Self::Incarnation(..) => 5,
            Self::LegacyAppend(..) => APPEND_ROW,
            Self::Records(_) if method == Method::POST => APPEND_ROW,
            Self::Records(_) => READ_ROW,
            Self::Tail(_) | Self::Locate(_) => TAIL_ROW,
            Self::AppendMany => APPEND_MANY_ROW,
            Self::AccessTokens => 9,
            Self::AccessToken(_) => 10,
            Self::Usage(..) => 11,
            Self::Locations => 12,
            Self::DefaultLocation => 13,
            Self::Lease(_) | Self::ClearEpoch(_) => 17,
            Self::System(SystemRoute::OpenApi) => 18,
            Self::System(SystemRoute::Root) => 20,
            Self::System(SystemRoute::Live) => 21,
            Self::System(SystemRoute::Ready) => 22,
            Self::System(SystemRoute::CaughtUp) => 23,
            Self::Admin(_) | Self::RateLimits | Self::Grants | Self::Grant(_) => 24,
            Self::NetworkPolicies | Self::NetworkPolicy(_) => 25,
            Self::Backup => 26,
            Self::Restore => 27,
            Self::Consumers | Self::Consumer(_) | Self::ConsumerStreams(_) | Self::ConsumerSeek(_) => CONSUMERS_ROW,
            Self::ConsumerCommit(_) => COMMIT_ROW,
            Self::Subscription => SUBSCRIPTION_ROW,
        }
    }
}

impl SystemRoute {
    fn parse(path: &str) -> Option<Self> {
        match path {
            "/" | "/console" => Some(Self::Root),
            "/health" | "/ping" => Some(Self::Health),
            "/livez" => Some(Self::Live),
            "/readyz" => Some(Self::Ready),
            "/caughtupz" => Some(Self::CaughtUp),
            "/metrics" => Some(Self::Metrics),
            "/openapi.json" => Some(Self::OpenApi),
            _ => path.starts_with("/console/").then_some(Self::Root),
        }
    }

    /// Returns true if the monitoring port serves the route.
    pub(crate) const fn is_monitoring(self) -> bool {
        match self {
            Self::Health | Self::Live | Self::Ready | Self::CaughtUp | Self::Metrics => true,
            Self::Root | Self::OpenApi => false,
        }
    }

    const fn successor(self) -> Option<Self> {
        match self {
            Self::Root => Some(Self::Health),
            Self::Health => Some(Self::Live),
            Self::Live => Some(Self::Ready),
            Self::Ready => Some(Self::CaughtUp),
            Self::CaughtUp => Some(Self::Metrics),
            Self::Metrics => Some(Self::OpenApi),
            Self::OpenApi => None,
        }
    }
}

impl<'a> AdminRoute<'a> {
    /// Returns the route of the segments after `/v1/admin`.
    fn parse(segments: [Option<&'a str>; 4]) -> Option<Self> {
        Some(match segments {
            [Some("identity"), None, ..] => Self::Identity,
            [Some("cluster"), None, ..] => Self::Cluster,
            [Some("cluster"), Some("commands"), None, _] => Self::ClusterCommands,
            [Some("history"), None, ..] => Self::History,
            [Some("settings"), None, ..] => Self::Settings,
            [Some("unhealthy-consumers"), None, ..] => Self::UnhealthyConsumers,
            [Some("schemas"), Some(id), None, _] => Self::Schema(id),
            [Some("kafka"), Some("topics"), topic, None] => {
                Self::Kafka(topic.map_or(KafkaRoute::Topics, KafkaRoute::Topic))
            }
            [Some("kafka"), Some("groups"), group, None] => {
                Self::Kafka(group.map_or(KafkaRoute::Groups, KafkaRoute::Group))
            }
            [Some("kafka"), Some("topics"), Some(topic), Some("config")] => Self::Kafka(KafkaRoute::TopicConfig(topic)),
            [Some("kafka"), Some("topics"), Some(topic), Some("partitions")] => {
                Self::Kafka(KafkaRoute::Partitions(topic))
            }
            [Some("kafka"), Some("groups"), Some(group), Some("offsets")] => Self::Kafka(KafkaRoute::Offsets(group)),
            [Some("kafka"), Some("transactions"), None, _] => Self::Kafka(KafkaRoute::Transactions),
            [Some("kafka"), Some("aborted"), Some(stream), None] => Self::Kafka(KafkaRoute::Aborted(stream)),
            _ => return None,
        })
    }

    const fn successor(self) -> Option<AdminRoute<'static>> {
        Some(match self {
            Self::Identity => AdminRoute::Cluster,
            Self::Cluster => AdminRoute::ClusterCommands,
            Self::ClusterCommands => AdminRoute::History,
            Self::History => AdminRoute::Settings,
            Self::Settings => AdminRoute::UnhealthyConsumers,
            Self::UnhealthyConsumers => AdminRoute::Schema("{schema}"),
            Self::Schema(_) => AdminRoute::Kafka(KafkaRoute::Topics),
            Self::Kafka(KafkaRoute::Topics) => AdminRoute::Kafka(KafkaRoute::Topic("{topic}")),
            Self::Kafka(KafkaRoute::Topic(_)) => AdminRoute::Kafka(KafkaRoute::TopicConfig("{topic}")),
            Self::Kafka(KafkaRoute::TopicConfig(_)) => AdminRoute::Kafka(KafkaRoute::Partitions("{topic}")),
            Self::Kafka(KafkaRoute::Partitions(_)) => AdminRoute::Kafka(KafkaRoute::Groups),
            Self::Kafka(KafkaRoute::Groups) => AdminRoute::Kafka(KafkaRoute::Group("{group}")),
            Self::Kafka(KafkaRoute::Group(_)) => AdminRoute::Kafka(KafkaRoute::Offsets("{group}")),
            Self::Kafka(KafkaRoute::Offsets(_)) => AdminRoute::Kafka(KafkaRoute::Transactions),
            Self::Kafka(KafkaRoute::Transactions) => AdminRoute::Kafka(KafkaRoute::Aborted("{stream}")),
            Self::Kafka(KafkaRoute::Aborted(_)) => return None,
        })
    }
}

impl KafkaRoute<'_> {
    const fn allowed_methods(self) -> &'static str {
        match self {
            Self::Topics => "GET, POST",
            Self::Topic(_) | Self::Group(_) => "GET, DELETE",
            Self::TopicConfig(_) => "GET, PATCH",
            Self::Partitions(_) => "POST",
            Self::Offsets(_) => "POST, DELETE",
            Self::Groups | Self::Transactions | Self::Aborted(_) => "GET",
        }
    }
}

/// Percent-decodes a path segment, exactly once.
///
/// # Errors
/// 400 `bad_path` if the result is not UTF-8.
pub fn decode_segment(segment: &str) -> Result<Cow<'_, str>, ApiError> {
    if !segment.contains('%') {
        return Ok(Cow::Borrowed(segment));
    }
    percent_decode_str(segment)
        .decode_utf8()
        .map_err(|_| ApiError::new(Code::BadPath, "Invalid path: a segment is not valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use telemetry::metrics::routes::{APPEND_SESSION_ROW, GRPC_OTHER_ROW, ROUTE_NAMES, UNKNOWN_ROW};

    use super::*;

    #[test]
    fn route_allows_exactly_its_listed_methods() {
        for route in Route::all() {
            let listed: Vec<_> = route.allowed_methods().split(", ").collect();
            for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "", "ET", "GE", "POS", "T"] {
                assert_eq!(route.allows(method), listed.contains(&method), "{method} of {route:?}");
            }
        }
    }

    #[test]
    fn paths_find_their_route() {
        let rows = [
            ("/ping", Some(Route::System(SystemRoute::Health))),
            ("/metrics", Some(Route::System(SystemRoute::Metrics))),
            ("/v1/basins", Some(Route::Basins)),
            ("/v1/basins/my-basin", Some(Route::Basin("my-basin"))),
            ("/v1/streams/a%2Fb/records", Some(Route::Records("a%2Fb"))),
            ("/v1/streams/records/records/tail", Some(Route::Tail("records"))),
            ("/v1/consumers/commit", Some(Route::Consumer("commit"))),
            ("/v1/consumers/a%2Fb/commit", Some(Route::ConsumerCommit("a%2Fb"))),
            ("/v1/consumers/a/b", None),
            ("/v1/metrics", Some(Route::Usage(None, None))),
            ("/v1/metrics/my-basin/s", Some(Route::Usage(Some("my-basin"), Some("s")))),
            ("/v1/locations/default", Some(Route::DefaultLocation)),
            ("/v1/locations/other", None),
            ("/v1/admin/kafka/groups/g/offsets/topic", None),
            ("/v1/my-basin/a%2Fb", Some(Route::LegacyAppend("my-basin", "a%2Fb"))),
            ("/v1/my-basin/a/b", None),
            ("/v1/my-basin", None),
            ("/v1/streams/a/records/tail/x", None),
            ("/v1/basins/a/b", None),
            ("/v1", None),
            ("/", Some(Route::System(SystemRoute::Root))),
            ("/console", Some(Route::System(SystemRoute::Root))),
            ("/console/basins/my-basin", Some(Route::System(SystemRoute::Root))),
            ("/consoles", None),
            ("/livez", Some(Route::System(SystemRoute::Live))),
            ("/readyz/", None),
            ("", None),
        ];
        for (path, route) in rows {
            assert_eq!(Route::parse(path), route, "{path}");
        }
    }

    #[test]
    fn a_segment_is_decoded_once() {
        assert_eq!(decode_segment("a%252Fb%20c").expect("valid"), "a%2Fb c");
        assert_eq!(decode_segment("%ff").expect_err("not UTF-8").status(), 400);
    }

    #[test]
    fn every_row_has_a_name() {
        assert_eq!(ROUTE_NAMES[UNKNOWN_ROW], "unknown");
        assert_eq!(ROUTE_NAMES[APPEND_ROW], "append");
        assert_eq!(ROUTE_NAMES[APPEND_SESSION_ROW], "append_session");
        assert_eq!(ROUTE_NAMES[GRPC_OTHER_ROW], "grpc_other");
        assert_eq!(ROUTE_NAMES[CONSUMERS_ROW..=SUBSCRIPTION_ROW], ["consumers", "commit", "subscription"]);
        assert_eq!(ROUTE_NAMES[Route::System(SystemRoute::OpenApi).metrics_row(&Method::GET)], "openapi");
        assert_eq!(ROUTE_NAMES[Route::System(SystemRoute::Ready).metrics_row(&Method::GET)], "readyz");
        assert_eq!(ROUTE_NAMES[Route::DefaultLocation.metrics_row(&Method::GET)], "default_location");
        assert_eq!(ROUTE_NAMES[Route::Records("a").metrics_row(&Method::GET)], "read");
    }
}
