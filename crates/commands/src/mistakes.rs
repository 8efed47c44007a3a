//! Warnings about arguments that are valid, but probably not what the user meant.
//!
//! A check never fails its command. It sends only requests that the client is permitted, because the audit log records
//! every denial.

use std::collections::BTreeSet;
use std::time::Duration;

use api::Code;
use api::admin::IDENTITY_PATH;
use model::Operation;
use model::kafka::TopicName;
use serde_json::Value;
use tokio::time::timeout;

use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::http::{HttpClient, Request, encode};
use crate::output::{escape, warn};

/// Checks the resource sets of a grant, or of a token's scope.
pub(crate) async fn check_permissions(connection: &ConnectionArgs, sets: &Value) {
    let all = sets.as_object().into_iter().flat_map(|sets| sets.values());
    let names: BTreeSet<_> = all.filter_map(|set| set["exact"].as_str().or_else(|| set["prefix"].as_str())).collect();
    for name in names.into_iter().filter(|name| name.contains(',')).map(escape) {
        warn(&format!("the comma in `{name}` is part of one name; for several names, add a grant for each"));
    }
    let Some(basin) = sets["basins"]["exact"].as_str() else { return };
    let check = async {
        let Some(mut lookup) = BasinLookup::open(connection, basin).await else { return };
        if lookup.is_missing().await {
            warn(&format!("basin {} does not exist; check the name", escape(basin)));
        } else if let Some(name) = sets["streams"]["exact"].as_str()
            && lookup.has_topic(name).await
        {
            warn(&format!("`{name}` matches only a plain stream; the pattern for topic {name} is `{name}/*`"));
        }
    };
    _ = timeout(CHECK_TIME_MAX, check).await;
}

/// Warns if the server also serves clients that have no access token.
pub(crate) async fn check_tokens_required(connection: &ConnectionArgs) {
    let Ok(mut client) = connection.client() else { return };
    let request = Request::get(IDENTITY_PATH);
    if let Ok(Ok(identity)) = timeout(CHECK_TIME_MAX, client.json::<Value>(&request)).await
        && identity["auth_required"] == false
    {
        warn("the server gives full access to clients without a token; to prevent that, start it with --auth required");
    }
}

/// Warns if a stream configuration requests a storage class for which the server has no buckets.
pub(crate) async fn check_storage_class(connection: &ConnectionArgs, config: &Value) {
    let Some(class) = config["storage_class"].as_str().filter(|class| *class != "native") else { return };
    let is_offered = async {
        let mut client = connection.client().ok()?;
        let identity: Value = client.json(&Request::get(IDENTITY_PATH)).await.ok()?;
        identity["operations"].as_array()?.iter().find(|name| *name == Operation::ListLocations.as_str())?;
        let locations: Value = client.json(&Request::get("/v1/locations")).await.ok()?;
        Some(locations[0]["storage_classes"].as_array()?.iter().any(|name| name == class))
    };
    if timeout(CHECK_TIME_MAX, is_offered).await == Ok(Some(false)) {
        warn(&format!("the server has no buckets for the class `{}`, and stores its streams as Native", escape(class)));
    }
}

/// Warns if the stream has the name of a topic, whose consumers will not receive its records.
pub(crate) async fn check_append(connection: &ConnectionArgs, address: &StreamAddress) {
    let name = address.stream.as_str();
    let check = async {
        if TopicName::try_from(name).is_ok()
            && let Some(mut lookup) = BasinLookup::open(connection, address.basin.as_str()).await
            && lookup.has_topic(name).await
        {
            warn(&format!("{address} is a plain stream, not topic {name}; for that, use `millrace topic produce`"));
        }
    };
    _ = timeout(CHECK_TIME_MAX, check).await;
}

/// Looks up names in one basin. Each method returns false if the client cannot find out.
struct BasinLookup<'a> {
    client: HttpClient,
    identity: Value,
    basin: &'a str,
}

impl<'a> BasinLookup<'a> {
    async fn open(connection: &ConnectionArgs, basin: &'a str) -> Option<Self> {
        let mut client = connection.client().ok()?;
        let identity = client.json(&Request::get(IDENTITY_PATH)).await.ok()?;
        Some(Self { client, identity, basin })
    }

    async fn is_missing(&mut self) -> bool {
        let request = Request::get(format!("/v1/basins/{}", encode(self.basin)));
        self.permits(Operation::GetBasinConfig)
            && self.client.call(&request).await.is_err_and(|error| error.code() == Some(Code::BasinNotFound))
    }

    /// Returns true if a topic has this name, unless it exposes the stream of the same name.
    async fn has_topic(&mut self, name: &str) -> bool {
        let is_permitted = self.identity["token"]["auto_prefix_streams"] != true
            && [Operation::CheckTail, Operation::Read, Operation::Append]
                .into_iter()
                .any(|operation| self.permits(operation));
        let request =
            Request::get(format!("/v1/admin/kafka/topics/{}", encode(name))).basin(self.basin).query("limit", 1);
        is_permitted
            && self.client.json::<Value>(&request).await.is_ok_and(|topic| topic["partitions"][0]["stream"] != name)
    }

    /// Returns true if the client may perform `operation` on anything in the basin.
    fn permits(&self, operation: Operation) -> bool {
        self.identity["grants"].as_array().into_iter().flatten().any(|grant| {
            let mut operations = grant["ops"].as_array().into_iter().flatten();
            includes(&grant["basins"], self.basin) && operations.any(|name| name == operation.as_str())
        })
    }
}

fn includes(set: &Value, name: &str) -> bool {
    set["exact"] == name || set["prefix"].as_str().is_some_and(|prefix| name.starts_with(prefix))
}

/// A slower check is abandoned without a warning.
const CHECK_TIME_MAX: Duration = Duration::from_secs(2);
