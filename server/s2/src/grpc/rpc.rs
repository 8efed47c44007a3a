//! The methods of the `millrace.v1` package and their paths.

use http::Method;
use telemetry::metrics::routes::{
    APPEND_MANY_ROW, APPEND_ROW, APPEND_SESSION_ROW, COMMIT_ROW, GRPC_OTHER_ROW, READ_ROW, READ_SESSION_ROW,
    SUBSCRIPTION_ROW, TAIL_ROW,
};

use super::control::{self, ControlRpc};
use crate::route::Route;

/// A gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant is named after its gRPC method")]
pub(crate) enum Rpc {
    Append,
    AppendOnce,
    AppendSession,
    AppendMany,
    Read,
    ReadSession,
    CheckTail,
    Locate,
    Ping,
    AcquireLease,
    RenewLease,
    ReleaseLease,
    GetLease,
    ClearEpoch,
    Subscribe,
    Commit,
    Control(ControlRpc),
}

/// Returns the full names of the package's services.
pub(crate) fn services() -> impl Iterator<Item = &'static str> {
    let data_plane = ["millrace.v1.RecordService", "millrace.v1.LeaseService", "millrace.v1.SubscriptionService"];
    data_plane.into_iter().chain(control::SERVICES.iter().copied())
}

impl Rpc {
    /// Returns the method with this request path.
    #[must_use]
    pub(crate) fn parse(path: &str) -> Option<Self> {
        Some(match path.strip_prefix("/millrace.v1.")? {
            "RecordService/Append" => Self::Append,
            "RecordService/AppendOnce" => Self::AppendOnce,
            "RecordService/AppendSession" => Self::AppendSession,
            "RecordService/AppendMany" => Self::AppendMany,
            "RecordService/Read" => Self::Read,
            "RecordService/ReadSession" => Self::ReadSession,
            "RecordService/CheckTail" => Self::CheckTail,
            "RecordService/Locate" => Self::Locate,
            "RecordService/Ping" => Self::Ping,
            "LeaseService/AcquireLease" => Self::AcquireLease,
            "LeaseService/RenewLease" => Self::RenewLease,
            "LeaseService/ReleaseLease" => Self::ReleaseLease,
            "LeaseService/GetLease" => Self::GetLease,
            "LeaseService/ClearEpoch" => Self::ClearEpoch,
            "SubscriptionService/Subscribe" => Self::Subscribe,
            "SubscriptionService/Commit" => Self::Commit,
            method => Self::Control(ControlRpc::parse(method)?),
        })
    }

    /// Returns the metrics row, which is that of the equivalent REST route.
    #[must_use]
    pub(crate) fn metrics_row(self) -> usize {
        match self {
            Self::Append | Self::AppendOnce => APPEND_ROW,
            Self::AppendSession => APPEND_SESSION_ROW,
            Self::AppendMany => APPEND_MANY_ROW,
            Self::Read => READ_ROW,
            Self::ReadSession => READ_SESSION_ROW,
            Self::CheckTail | Self::Locate => TAIL_ROW,
            Self::Ping => GRPC_OTHER_ROW,
            Self::AcquireLease | Self::RenewLease | Self::ReleaseLease | Self::GetLease | Self::ClearEpoch => {
                Route::Lease("").metrics_row(&Method::GET)
            }
            Self::Subscribe => SUBSCRIPTION_ROW,
            Self::Commit => COMMIT_ROW,
            Self::Control(rpc) => rpc.metrics_row(),
        }
    }

    /// Returns true if the method has side effects, which may apply even if the client receives no response. The
    /// automatic creation of a stream does not count.
    #[must_use]
    pub(crate) fn is_mutating(self) -> bool {
        match self {
            Self::Read
            | Self::ReadSession
            | Self::CheckTail
            | Self::Locate
            | Self::Ping
            | Self::GetLease
            | Self::Subscribe => false,
            Self::Append
            | Self::AppendOnce
            | Self::AppendSession
            | Self::AppendMany
            | Self::AcquireLease
            | Self::RenewLease
            | Self::ReleaseLease
            | Self::ClearEpoch
            | Self::Commit => true,
            Self::Control(rpc) => rpc.is_mutating(),
        }
    }

    /// Returns true if the client is authenticated before the request is read.
    #[must_use]
    pub(crate) fn needs_credentials(self) -> bool {
        self != Self::Ping && !matches!(self, Self::Control(rpc) if rpc.authenticates_itself())
    }

    /// Returns true if the metadata must be refreshed for the basin in field 1 before the handler runs. The other
    /// handlers refresh it themselves, or need none.
    #[must_use]
    pub(crate) const fn has_basin_first(self) -> bool {
        !matches!(
            self,
            Self::Append
                | Self::AppendOnce
                | Self::AppendSession
                | Self::AppendMany
                | Self::Locate
                | Self::Ping
                | Self::Control(_)
        )
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telemetry::metrics::routes::ROUTE_NAMES;

    use super::*;

    /// The subset of `FileDescriptorSet` that is needed to list the methods.
    #[derive(Clone, PartialEq, prost::Message)]
    struct DescriptorSet {
        #[prost(message, repeated, tag = "1")]
        files: Vec<FileDescriptor>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct FileDescriptor {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        services: Vec<ServiceDescriptor>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct ServiceDescriptor {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        methods: Vec<MethodDescriptor>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct MethodDescriptor {
        #[prost(string, tag = "1")]
        name: String,
    }

    #[test]
    fn every_method_of_the_package_is_served() {
        let files = DescriptorSet::decode(api::grpc::DESCRIPTORS).expect("descriptors").files;
        assert!(files.iter().any(|file| !file.services.is_empty()));
        for file in &files {
            for service in &file.services {
                assert!(services().any(|name| name == format!("{}.{}", file.package, service.name)));
                for method in &service.methods {
                    let path = format!("/{}.{}/{}", file.package, service.name, method.name);
                    let rpc = Rpc::parse(&path).unwrap_or_else(|| panic!("{path} is not served"));
                    assert!(matches!(rpc, Rpc::Control(_)) || format!("{rpc:?}") == method.name);
                    assert!(rpc.metrics_row() < ROUTE_NAMES.len());
                }
            }
        }
        for path in ["/millrace.v1.RecordService/", "/s2.v1alpha.StreamService/Append", "/", ""] {
            assert_eq!(Rpc::parse(path), None, "{path}");
        }
    }
}
