//! Maps each route and method to the token operation that it requires. This one table covers every `/v1` route.

use http::Method;
use model::Operation;

use crate::route::{AdminRoute, KafkaRoute, Route};

/// Returns the operations that authorize a request; the token needs at least one of them. For an append, the records
/// determine which ones are required.
#[must_use]
pub fn required_operations(route: &Route<'_>, method: &Method) -> &'static [Operation] {
    use Operation::*;
    match (route, method) {
        // These routes require a token only if the settings demand it.
        (Route::System(_), _) => &[AccountMetrics],
        (Route::Backup, _) => &[Backup],
        (Route::Restore, _) => &[Restore],
        (Route::Basins, &Method::GET) => &[ListBasins],
        (Route::Basins, _) => &[CreateBasin],
        (Route::Basin(_), &Method::GET) => &[GetBasinConfig],
        // A PUT may create or reconfigure, which is not known in advance, so it needs both. See `additional_operation`.
        (Route::Basin(_), &Method::PUT) => &[CreateBasin],
        (Route::Basin(_), &Method::PATCH) => &[ReconfigureBasin],
        (Route::Basin(_), _) => &[DeleteBasin],
        (Route::Streams, &Method::GET) => &[ListStreams],
        (Route::Streams, _) => &[CreateStream],
        (Route::Stream(_), &Method::GET) | (Route::Description(_), _) => &[GetStreamConfig],
        (Route::Stream(_), &Method::PUT) => &[CreateStream],
        (Route::Stream(_) | Route::Incarnation(..), &Method::PATCH) => &[ReconfigureStream],
        (Route::Stream(_) | Route::Incarnation(..), _) => &[DeleteStream],
        (Route::Records(_), &Method::POST) | (Route::LegacyAppend(..) | Route::AppendMany, _) => &[Append, Trim, Fence],
        (Route::Lease(_), &Method::GET) => &[CheckTail, Fence],
        (Route::Lease(_) | Route::ClearEpoch(_), _) => &[Fence],
        (Route::Records(_), _) => &[Read],
        (Route::Tail(_), _) => &[CheckTail],
        (Route::Consumers | Route::Consumer(_), &Method::GET) => &[Consume, ManageConsumers],
        (Route::Consumers | Route::Consumer(_), _) => &[ManageConsumers],
        (Route::ConsumerCommit(_), _) => &[Consume],
        // The handlers check the permissions on the consumer's streams.
        (Route::ConsumerStreams(_), _) => &[Consume, ManageConsumers],
        (Route::ConsumerSeek(_), _) => &[ManageConsumers],
        (Route::Locate(_), _) => &[CheckTail, Read, Append, Trim, Fence],
        // The handler checks `read` and `list-streams` on the whole prefix.
        (Route::Subscription, _) => &[Read],
        (Route::AccessTokens, &Method::GET) => &[ListAccessTokens],
        (Route::AccessTokens, _) => &[IssueAccessToken],
        (Route::AccessToken(_), _) => &[RevokeAccessToken],
        (Route::Grants, &Method::GET) => &[ListGrants],
        (Route::Grants | Route::Grant(_), _) => &[AlterGrants],
        (Route::NetworkPolicies, &Method::GET) => &[ListNetworkPolicies],
        (Route::NetworkPolicies, _) => &[CreateNetworkPolicy],
        (Route::NetworkPolicy(_), &Method::GET) => &[GetNetworkPolicy],
        (Route::NetworkPolicy(_), _) => &[DeleteNetworkPolicy],
        (Route::Usage(None, _), _) => &[AccountMetrics],
        (Route::Usage(Some(_), None), _) => &[BasinMetrics],
        (Route::Usage(Some(_), Some(_)), _) => &[StreamMetrics],
        (Route::RateLimits, _) => &[AlterLimits],
        (Route::Locations, _) => &[ListLocations],
        (Route::DefaultLocation, &Method::GET) => &[GetDefaultLocation],
        (Route::DefaultLocation, _) => &[SetDefaultLocation],
        // Every caller may learn its own identity. The handler of cluster commands requires an administrator.
        (Route::Admin(AdminRoute::Identity | AdminRoute::ClusterCommands), _) => &[],
        (
            Route::Admin(
                AdminRoute::Cluster | AdminRoute::History | AdminRoute::Settings | AdminRoute::UnhealthyConsumers,
            ),
            _,
        ) => &[AccountMetrics],
        (Route::Admin(AdminRoute::Schema(_)), _) => &[Read],
        (Route::Admin(AdminRoute::Kafka(route)), _) => kafka_operations(*route, method),
    }
}

/// Returns the operations of which a client needs one in the basin. The handler checks the topics and groups.
fn kafka_operations(route: KafkaRoute<'_>, method: &Method) -> &'static [Operation] {
    use Operation::*;
    match (route, method) {
        (KafkaRoute::Topics, &Method::GET) => &[ListStreams],
        (KafkaRoute::Topics | KafkaRoute::Partitions(_), _) => &[CreateStream],
        // A producer needs the partitions too.
        (KafkaRoute::Topic(_), &Method::GET) => &[CheckTail, Read, Append],
        (KafkaRoute::Topic(_), _) => &[DeleteStream],
        (KafkaRoute::TopicConfig(_), &Method::GET) => &[GetStreamConfig],
        (KafkaRoute::TopicConfig(_), _) => &[ReconfigureStream],
        (KafkaRoute::Groups, _) | (KafkaRoute::Group(_), &Method::GET) => &[DescribeGroup, ConsumeGroup, DeleteGroup],
        (KafkaRoute::Offsets(_), &Method::POST) => &[ConsumeGroup],
        (KafkaRoute::Group(_) | KafkaRoute::Offsets(_), _) => &[DeleteGroup],
        (KafkaRoute::Transactions, _) => &[DescribeTransaction, UseTransaction],
        (KafkaRoute::Aborted(_), _) => &[Read],
    }
}

/// Returns a second operation that the request needs. An ensure (PUT) may reconfigure an existing resource, and a
/// description includes the tail.
#[must_use]
pub(crate) fn additional_operation(route: &Route<'_>, method: &Method) -> Option<Operation> {
    match (route, method) {
        (Route::Basin(_), &Method::PUT) => Some(Operation::ReconfigureBasin),
        (Route::Stream(_), &Method::PUT) => Some(Operation::ReconfigureStream),
        (Route::Description(_), _) => Some(Operation::CheckTail),
        _ => None,
    }
}

/// Returns the operation under which a request is metered. Any append counts as `Append`, and an ensure counts as a
/// creation.
#[must_use]
pub(crate) fn metered_operation(route: &Route<'_>, method: &Method) -> Operation {
    required_operations(route, method)[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_of_the_s2_api_has_a_route() {
        let routes = [
            Route::Basins,
            Route::Basin("b"),
            Route::Streams,
            Route::Stream("s"),
            Route::Records("s"),
            Route::Tail("s"),
            Route::AccessTokens,
            Route::AccessToken("t"),
            Route::NetworkPolicies,
            Route::NetworkPolicy("p"),
            Route::Usage(None, None),
            Route::Usage(Some("b"), None),
            Route::Usage(Some("b"), Some("s")),
            Route::Locations,
            Route::DefaultLocation,
            Route::Lease("s"),
            Route::LegacyAppend("b", "s"),
        ];
        let mut seen = Vec::new();
        for route in routes {
            for method in route.allowed_methods().split(", ") {
                let method: Method = method.parse().expect("a method");
                seen.extend(
                    required_operations(&route, &method).iter().copied().chain(additional_operation(&route, &method)),
                );
            }
        }
        for op in Operation::ALL.into_iter().filter(|op| !op.is_extension()) {
            assert!(seen.contains(&op), "{op:?}");
        }
    }
}
