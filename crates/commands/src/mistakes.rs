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

/// Checks the resource sets of a grant.
pub(crate) async fn check_grant(connection: &ConnectionArgs, sets: &Value) {
    check_commas(sets);
    if sets["basins"]["exact"].is_string() {
        look_up(connection, async |lookup| lookup.check_names(sets).await).await;
    }
}

/// Checks the scope of a new token, and warns if the server also serves clients that have none.
pub(crate) async fn check_token(connection: &ConnectionArgs, scope: &Value) {
    check_commas(scope);
    let check = async |lookup: &mut Lookup| {
        if lookup.identity["auth_required"] == false {
            warn(
                "the server gives full access to clients without a token; to prevent that, start it with --auth \
                 required",
            );
        }
        lookup.check_names(scope).await;
    };
    look_up(connection, check).await;
}

/// Warns if a stream configuration requests a storage class for which the server has no buckets.
pub(crate) async fn check_storage_class(connection: &ConnectionArgs, config: &Value) {
    let Some(class) = config["storage_class"].as_str().filter(|class| *class != "native") else { return };
    if look_up(connection, async |lookup| lookup.lacks_class(class).await).await == Some(true) {
        warn(&format!("the server has no buckets for the class `{}`, and stores its streams as Native", escape(class)));
    }
}

/// Warns if the stream has the name of a topic, whose consumers will not receive its records.
pub(crate) async fn check_append(connection: &ConnectionArgs, address: &StreamAddress) {
    let name = address.stream.as_str();
    if TopicName::try_from(name).is_ok()
        && look_up(connection, async |lookup| lookup.has_topic(address.basin.as_str(), name).await).await == Some(true)
    {
        warn(&format!("{address} is a plain stream, not topic {name}; for that, use `millrace topic produce`"));
    }
}

fn check_commas(sets: &Value) {
    let all = sets.as_object().into_iter().flat_map(|sets| sets.values());
    let names: BTreeSet<_> = all.filter_map(|set| set["exact"].as_str().or_else(|| set["prefix"].as_str())).collect();
    for name in names.into_iter().filter(|name| name.contains(',')).map(escape) {
        warn(&format!("the comma in `{name}` is part of one name; for several names, add a grant for each"));
    }
}

/// Fetches the client's identity, and runs `check`. Returns `None` if that fails or takes too long.
async fn look_up<T>(connection: &ConnectionArgs, check: impl AsyncFnOnce(&mut Lookup) -> T) -> Option<T> {
    let run = async {
        let mut client = connection.client().ok()?;
        let identity = client.json(&Request::get(IDENTITY_PATH)).await.ok()?;
        let mut lookup = Lookup { client, identity };
        Some(check(&mut lookup).await)
    };
    timeout(CHECK_TIME_MAX, run).await.ok().flatten()
}

/// Looks up names on the server. Each test returns false if the client cannot find out.
struct Lookup {
    client: HttpClient,
    identity: Value,
}

impl Lookup {
    /// Checks the exact names of a basin and a stream in resource sets.
    async fn check_names(&mut self, sets: &Value) {
        let Some(basin) = sets["basins"]["exact"].as_str() else { return };
        if self.lacks_basin(basin).await {
            warn(&format!("basin {} does not exist; check the name", escape(basin)));
        } else if let Some(name) = sets["streams"]["exact"].as_str()
            && self.has_topic(basin, name).await
        {
            warn(&format!("`{name}` matches only a plain stream; the pattern for topic {name} is `{name}/*`"));
        }
    }

    async fn lacks_class(&mut self, class: &str) -> bool {
        let has = |list: &Value, name: &str| list.as_array().is_some_and(|all| all.iter().any(|each| each == name));
        let request = Request::get("/v1/locations");
        has(&self.identity["operations"], Operation::ListLocations.as_str())
            && self.client.json::<Value>(&request).await.is_ok_and(|all| !has(&all[0]["storage_classes"], class))
    }

    async fn lacks_basin(&mut self, basin: &str) -> bool {
        let request = Request::get(format!("/v1/basins/{}", encode(basin)));
        self.permits(basin, Operation::GetBasinConfig)
            && self.client.call(&request).await.is_err_and(|error| error.code() == Some(Code::BasinNotFound))
    }

    /// Returns true if a topic has this name, unless it exposes the stream of the same name.
    async fn has_topic(&mut self, basin: &str, name: &str) -> bool {
        let is_permitted = self.identity["token"]["auto_prefix_streams"] != true
            && [Operation::CheckTail, Operation::Read, Operation::Append]
                .into_iter()
                .any(|operation| self.permits(basin, operation));
        let request = Request::get(format!("/v1/admin/kafka/topics/{}", encode(name))).basin(basin).query("limit", 1);
        is_permitted
            && self.client.json::<Value>(&request).await.is_ok_and(|topic| topic["partitions"][0]["stream"] != name)
    }

    /// Returns true if the client may perform `operation` on anything in the basin.
    fn permits(&self, basin: &str, operation: Operation) -> bool {
        self.identity["grants"].as_array().into_iter().flatten().any(|grant| {
            let mut operations = grant["ops"].as_array().into_iter().flatten();
            includes(&grant["basins"], basin) && operations.any(|name| name == operation.as_str())
        })
    }
}

fn includes(set: &Value, name: &str) -> bool {
    set["exact"] == name || set["prefix"].as_str().is_some_and(|prefix| name.starts_with(prefix))
}

/// A slower check is abandoned without a warning.
const CHECK_TIME_MAX: Duration = Duration::from_secs(2);
