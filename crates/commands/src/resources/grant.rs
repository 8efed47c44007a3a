//! `millrace grant`: manages the permissions that are stored for principals.

use api::Code;
use api::grant::{PATH, parse_add};
use model::{Operation, Operations};
use serde_json::{Value, json};

use super::listing::{Listing, PageArgs};
use super::manager::{Manager, ManagerArgs, cell};
use super::role::{Permissions, Role};
use super::token::{pattern, resource_set};
use crate::http::{HttpError, Request, encode};
use crate::mistakes;
use crate::output::{self, CommandError, escape};

/// The arguments of `grant`.
#[derive(Debug, clap::Args)]
pub struct GrantArgs {
    #[command(subcommand)]
    command: GrantCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum GrantCommand {
    /// Permit a principal some operations on some resources, and print the ID of the grant
    Add(AddArgs),
    /// List stored grants. `millrace token list` shows the scopes of tokens
    List {
        /// List only the grants of this principal
        principal: Option<String>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Remove a grant, and end the sessions that depend on it
    Remove {
        /// The ID of the grant
        id: String,
    },
}

#[derive(Debug, clap::Args)]
struct AddArgs {
    /// The ID of an access token, or a name that starts with `oidc:`, `oidc-group:` or `cert:`. Issue a token first,
    /// because any client that takes its ID gets the grant
    principal: String,
    /// Roles, separated by commas. They apply only to the names that the other flags give
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    role: Vec<Role>,
    /// Single operations, separated by commas, such as `read`, `append` and `consume-group`
    #[arg(long, value_name = "OPERATION", required_unless_present = "role", value_delimiter = ',')]
    #[arg(value_parser = parse_operation)]
    allow: Vec<Operation>,
    /// The basins: a name, or a prefix followed by `*`
    #[arg(long, value_name = "PATTERN")]
    basins: Option<String>,
    /// The streams, in the same form. `orders/*` covers the topic `orders`
    #[arg(long, value_name = "PATTERN")]
    streams: Option<String>,
    /// The consumers of subscriptions, in the same form
    #[arg(long, value_name = "PATTERN")]
    consumers: Option<String>,
    /// The consumer groups, in the same form
    #[arg(long = "consumer-groups", value_name = "PATTERN")]
    groups: Option<String>,
    /// The transactional IDs, in the same form
    #[arg(long, value_name = "PATTERN")]
    transactional_ids: Option<String>,
    /// The access tokens and other principals that the holder may manage, in the same form
    #[arg(long, value_name = "PATTERN")]
    principals: Option<String>,
    /// A note of up to 128 bytes
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
}

pub(crate) async fn run(args: GrantArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        GrantCommand::Add(add) => {
            let action = format!("add a grant for {}", escape(&add.principal));
            let body = add.to_json();
            let added = manager.call(&action, &Request::post(PATH).json(&body)).await;
            let added = added.map_err(|error| hint_at_names(error, &body))?;
            if let Some(name) = add.principal.strip_prefix("User:").map(escape) {
                output::warn(&format!("only Kafka ACLs use the prefix `User:`; this grant does not apply to `{name}`"));
            }
            mistakes::check_grant(&args.manager.connection, &body["grant"]).await;
            manager.output.print(&added, || escape(&cell(&added["id"])))
        }
        GrantCommand::List { principal, page } => {
            LISTING.print(&mut manager, Request::get(PATH).query_opt("principal", principal), page).await
        }
        GrantCommand::Remove { id } => {
            let request = Request::delete(format!("{PATH}/{}", encode(&id)));
            let id = escape(&id);
            manager.call(&format!("remove grant {id}"), &request).await?;
            manager.output.print(&json!({ "removed": true }), || format!("removed grant {id}"))
        }
    }
}

/// Names the flags that are missing if the server has rejected a `body` that has an operation without any resource.
fn hint_at_names(error: anyhow::Error, body: &Value) -> anyhow::Error {
    let lacks_names = parse_add(body.to_string().as_bytes()).is_ok_and(|added| added.grant.check_resources().is_err());
    if !lacks_names || error.downcast_ref().and_then(HttpError::code) != Some(Code::Invalid) {
        return error;
    }
    let hint = "a grant covers only the names in flags such as --basins and --streams; pass '*' for all names";
    CommandError::new(format!("{error:#}")).hint(hint).into()
}

impl AddArgs {
    fn to_json(&self) -> Value {
        let mut permissions = Permissions {
            operations: Operations::of(&self.allow),
            streams: self.streams.clone(),
            consumers: self.consumers.clone(),
            groups: self.groups.clone(),
            transactional_ids: self.transactional_ids.clone(),
            principals: self.principals.clone(),
        };
        permissions.add_roles(&self.role);
        let mut grant = json!({ "ops": permissions.operation_names() });
        let Permissions { streams, consumers, groups, transactional_ids, principals, .. } = &permissions;
        let patterns = [&self.basins, streams, consumers, groups, transactional_ids, principals];
        for (key, pattern) in SETS.into_iter().zip(patterns) {
            grant[key] = pattern.as_deref().map_or(Value::Null, resource_set);
        }
        json!({ "principal": self.principal, "label": self.label, "grant": grant })
    }
}

/// Formats the resource sets of a grant, as in `basins=logs-basin streams=app/*`.
pub(super) fn resources(grant: &Value) -> String {
    let sets = SETS.into_iter().filter(|key| !grant[key].is_null());
    let label = |key| if key == "groups" { "consumer_groups" } else { key };
    let resources: Vec<_> = sets.map(|key| format!("{}={}", label(key), pattern(&grant[key]))).collect();
    resources.join(" ")
}

fn parse_operation(text: &str) -> Result<Operation, String> {
    if text == "all" {
        return Err("a grant names its operations; for all that a team needs, use `--role team-lead`".to_owned());
    }
    let known = || Operation::ALL.map(Operation::as_str).join(", ");
    Operation::parse(text).ok_or_else(|| format!("expected one of {}", known()))
}

/// The keys of a grant's resource sets.
const SETS: [&str; 6] = ["basins", "streams", "consumers", "groups", "transactional_ids", "principals"];

const LISTING: Listing = Listing {
    entries: "grants",
    key: "id",
    header: &["ID", "PRINCIPAL", "OPERATIONS", "RESOURCES", "LABEL"],
    row: |stored| {
        let grant = &stored["grant"];
        vec![
            cell(&stored["id"]),
            cell(&stored["principal"]),
            cell(&grant["ops"]),
            resources(grant),
            cell(&stored["label"]),
        ]
    },
};
