//! The steps that all resource commands share: sending a request, creating and deleting.

use anyhow::Context;
use api::Code;
use serde_json::{Value, json};

use crate::connection::ConnectionArgs;
use crate::http::{HttpClient, HttpError, Request};
use crate::output::{self, OutputArgs};

/// The flags of every resource command.
#[derive(Debug, clap::Args)]
pub(crate) struct ManagerArgs {
    #[command(flatten)]
    pub(super) output: OutputArgs,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// The flag of a destructive command.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Do not prompt for confirmation. Required if standard input is not a terminal
    #[arg(short, long)]
    pub(super) yes: bool,
}

/// A connection to the server, and the output format.
#[derive(Debug)]
pub(crate) struct Manager {
    client: HttpClient,
    pub(crate) output: OutputArgs,
}

impl Manager {
    pub(crate) fn new(args: &ManagerArgs) -> anyhow::Result<Self> {
        Ok(Self { client: args.connection.client()?, output: args.output })
    }

    /// Sends a request, and returns its JSON response, which is null if there is no body. `action` completes the
    /// message "cannot ...".
    pub(crate) async fn call(&mut self, action: &str, request: &Request) -> anyhow::Result<Value> {
        let response = self.client.call(request).await;
        let value =
            response.and_then(|response| if response.body.is_empty() { Ok(Value::Null) } else { response.json() });
        value.with_context(|| format!("cannot {action}"))
    }

    /// Creates a resource. `label` is its kind and name, as in "basin logs-basin".
    pub(crate) async fn create(&mut self, label: &str, request: &Request, may_exist: bool) -> anyhow::Result<()> {
        self.ensure(label, request, may_exist, async |_| Ok(())).await
    }

    /// Like [`Self::create`], but an existing resource must pass `check_existing`.
    pub(crate) async fn ensure(
        &mut self,
        label: &str,
        request: &Request,
        may_exist: bool,
        check_existing: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let exists = |error: &HttpError| error.code() == Some(Code::ResourceAlreadyExists);
        match self.call(&format!("create {label}"), request).await {
            Ok(created) => self.output.print(&created, || format!("created {label}")),
            Err(error) if may_exist && error.downcast_ref().is_some_and(exists) => {
                check_existing(self).await?;
                self.output.print(&Value::Null, || format!("{label} already exists"))
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes a resource after confirmation. `consequence` completes the question "Delete LABEL...?".
    pub(crate) async fn delete(
        &mut self,
        label: &str,
        consequence: &str,
        request: &Request,
        confirm: ConfirmArgs,
    ) -> anyhow::Result<()> {
        confirm.ask(&format!("Delete {label}{consequence}?"))?;
        self.call(&format!("delete {label}"), request).await?;
        self.output.print(&json!({ "deleted": true }), || format!("deleted {label}"))
    }
}

impl ConfirmArgs {
    pub(crate) fn ask(self, question: &str) -> anyhow::Result<()> {
        output::confirm(question, self.yes)
    }
}

/// Formats a JSON value for a table: a string without quotes, a list with commas, and null as a hyphen.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}
