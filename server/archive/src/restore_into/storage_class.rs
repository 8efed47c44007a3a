//! Checks whether the server that receives a Standard or Express stream would store it as Native.

use anyhow::Context as _;
use api::Code;
use commands::ConnectionArgs;
use commands::http::Request;
use commands::output::{confirm, warn};
use engine::stream::state::Stream;
use serde_json::Value;

use crate::native_fallback::{confirm_native, requests_buckets};

/// Prompts for confirmation if the copy of `source`, which `label` names, would become Native.
pub(super) async fn confirm_class(
    connection: &ConnectionArgs,
    source: &Stream,
    label: &str,
    yes: bool,
) -> anyhow::Result<()> {
    if !requests_buckets(source) {
        return Ok(());
    }
    let locations = match connection.client()?.json::<Value>(&Request::get("/v1/locations")).await {
        Err(error) if error.code() == Some(Code::PermissionDenied) => {
            warn(&format!("the token may not list locations; {label} becomes Native if the server lacks its class"));
            return confirm("Restore, possibly as Native?", yes);
        }
        locations => locations.context("cannot list the storage classes of the server")?,
    };
    let class = source.config.storage_class.as_deref();
    let is_offered =
        locations[0]["storage_classes"].as_array().is_some_and(|all| all.iter().any(|name| name.as_str() == class));
    if is_offered { Ok(()) } else { confirm_native(label, yes) }
}
