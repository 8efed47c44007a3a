//! The warning that a restored stream is new to the named consumers that follow its name.

use anyhow::Context as _;
use api::Code;
use commands::ConnectionArgs;
use commands::http::Request;
use commands::output::{confirm, escape, warn};
use model::{BasinName, StreamName};
use serde_json::Value;

/// Prompts for confirmation if a consumer of `basin` would receive the old records of `streams`.
pub(super) async fn confirm_replay(
    connection: &ConnectionArgs,
    basin: &BasinName,
    streams: &[StreamName],
    yes: bool,
) -> anyhow::Result<()> {
    // One page has all consumers of a basin.
    let listing = match connection.client()?.json::<Value>(&Request::get("/v1/consumers").basin(basin.as_str())).await {
        Err(error) if error.code() == Some(Code::PermissionDenied) => {
            warn("the token may not list consumers; any that follow the new name will receive all restored records");
            return Ok(());
        }
        // The restore reports this with its own advice.
        Err(error) if error.code() == Some(Code::BasinNotFound) => return Ok(()),
        listing => listing.with_context(|| format!("cannot list the consumers of basin {basin}"))?,
    };
    let follows = |consumer: &&Value| {
        consumer["prefix"].as_str().is_some_and(|prefix| streams.iter().any(|name| name.as_str().starts_with(prefix)))
    };
    let followers = listing["consumers"].as_array().into_iter().flatten().filter(follows);
    let names: Vec<_> = followers.filter_map(|consumer| consumer["name"].as_str()).map(escape).collect();
    if names.is_empty() {
        return Ok(());
    }
    warn(&format!(
        "these consumers follow the new name, and will receive all restored records as new ones: {}; to avoid that, \
         restore under a name outside their prefixes",
        names.join(", ")
    ));
    confirm("Deliver the restored records to these consumers?", yes)
}
