//! `millrace whoami`: prints the client's principal and its effective permissions.

use api::admin::IDENTITY_PATH;
use model::Operation;
use serde_json::Value;

use super::grant::resources;
use super::manager::{Manager, ManagerArgs, cell};
use crate::http::Request;
use crate::output::{self, CommandError, Table};

/// The arguments of `whoami`.
#[derive(Debug, clap::Args)]
pub struct WhoamiArgs {
    #[command(flatten)]
    manager: ManagerArgs,
}

pub(crate) async fn run(args: WhoamiArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    let identity = manager.call("look up the client's permissions", &Request::get(IDENTITY_PATH)).await?;
    check_authenticated(&identity)?;
    manager.output.print(&identity, || format!("{}\n\n{}", credential(&identity).trim_end(), permissions(&identity)))
}

/// Fails if the server requires a credential, and the client with this identity has sent none.
pub(crate) fn check_authenticated(identity: &Value) -> Result<(), CommandError> {
    if identity["auth_required"] == true && identity["principal"].is_null() {
        let error = CommandError::new("the server requires an access token");
        return Err(error.hint("set S2_ACCESS_TOKEN to a valid access token, or pass --token"));
    }
    Ok(())
}

fn credential(identity: &Value) -> String {
    let principal = identity["principal"].as_str().unwrap_or("none (the server requires no access token)");
    let mut fields = vec![("Principal", principal.to_owned())];
    let token = &identity["token"];
    if !token.is_null() {
        fields.push(("Expires", token["expires_at"].as_str().unwrap_or("never").to_owned()));
    }
    if let Some(policy) = token["network_policy"].as_str() {
        fields.push(("Network policy", policy.to_owned()));
    }
    if token["auto_prefix_streams"] == true {
        fields.push(("Stream prefix", cell(&token["scope"]["streams"]["prefix"])));
    }
    output::fields(&fields)
}

fn permissions(identity: &Value) -> String {
    let operations_count = |grant: &Value| grant["ops"].as_array().map_or(0, Vec::len);
    let grants = identity["grants"].as_array().into_iter().flatten();
    let grants: Vec<_> = grants.filter(|grant| operations_count(grant) > 0).collect();
    if grants.is_empty() {
        return "no permissions".to_owned();
    }
    let mut table = Table::new(&["RESOURCES", "OPERATIONS"]);
    for grant in grants {
        let has_all = operations_count(grant) == Operation::ALL.len();
        table.row(vec![resources(grant), if has_all { "all".to_owned() } else { cell(&grant["ops"]) }]);
    }
    table.render()
}
