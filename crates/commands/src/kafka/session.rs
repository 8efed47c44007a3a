//! The connection of a Kafka command: its basin, and the requests that several commands share.

use anyhow::{Context, ensure};
use api::Code;
use api::admin::{
    ConsumerGroupDescription, IDENTITY_PATH, OffsetReset, ResetOffsetsRequest, ResetOffsetsResponse, TopicDescription,
    TopicSettings,
};
use client::Client;
use model::BasinName;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::address::parse_basin;
use crate::endpoint::Endpoint;
use crate::http::{HttpError, Request, encode};
use crate::output::{CommandError, EXIT_USAGE, escape};
use crate::resources::manager::{Manager, ManagerArgs};
use crate::resources::whoami::check_authenticated;

/// The flags of every Kafka command.
#[derive(Debug, clap::Args)]
pub(super) struct SessionArgs {
    /// The basin that holds the topics and consumer groups. The default is the server's `kafka-basin`
    #[arg(long, global = true, value_parser = parse_basin)]
    pub(super) basin: Option<BasinName>,
    #[command(flatten)]
    manager: ManagerArgs,
}

/// A connection to the server, for one basin.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) manager: Manager,
    pub(super) endpoint: Endpoint,
    /// The client for the streams of partitions.
    pub(super) client: Client,
    pub(super) basin: String,
    /// The client's identity, if it was fetched to find the default basin.
    identity: Option<Value>,
}

impl Session {
    pub(super) async fn open(args: &SessionArgs) -> anyhow::Result<Self> {
        let mut manager = Manager::new(&args.manager)?;
        let mut identity = None;
        let basin = match &args.basin {
            Some(basin) => basin.to_string(),
            None => {
                let request = Request::get(IDENTITY_PATH);
                default_basin(identity.insert(manager.call("look up the basin of Kafka clients", &request).await?))?
            }
        };
        let endpoint = args.manager.connection.endpoint()?;
        Ok(Self { manager, client: endpoint.client(), endpoint, basin, identity })
    }

    /// Returns the client's identity, with its permissions.
    pub(super) async fn identity(&mut self) -> anyhow::Result<Value> {
        match &self.identity {
            Some(identity) => Ok(identity.clone()),
            None => self.manager.call("look up the client's permissions", &Request::get(IDENTITY_PATH)).await,
        }
    }

    /// Creates a request with `method` for a path below `/v1/admin/kafka/`.
    pub(super) fn request(&self, method: fn(String) -> Request, path: &str) -> Request {
        method(format!("/v1/admin/kafka/{path}")).basin(&self.basin)
    }

    /// Creates a request with `method` for the path of a topic followed by `suffix`.
    pub(super) fn topic_request(&self, method: fn(String) -> Request, name: &str, suffix: &str) -> Request {
        self.request(method, &format!("topics/{}{suffix}", encode(name)))
    }

    /// Creates a request with `method` for the path of a group followed by `suffix`.
    pub(super) fn group_request(&self, method: fn(String) -> Request, id: &str, suffix: &str) -> Request {
        self.request(method, &format!("groups/{}{suffix}", encode(id)))
    }

    /// Sends a request, and decodes its response. `action` completes the message "cannot ...".
    pub(super) async fn call<T: DeserializeOwned>(&mut self, action: &str, request: &Request) -> anyhow::Result<T> {
        let response = self.manager.call(action, request).await?;
        serde_json::from_value(response).with_context(|| format!("cannot {action}: the response is not understood"))
    }

    /// Describes a topic with all partitions that the client may see.
    pub(super) async fn topic(&mut self, name: &str, wants_sizes: bool) -> anyhow::Result<TopicDescription> {
        let action = format!("describe {}", topic_label(name));
        let request = self.topic_request(Request::get, name, "").query("sizes", wants_sizes);
        let mut topic: TopicDescription = self.call(&action, &request).await?;
        while topic.has_more {
            let next = request.clone().query("offset", topic.partitions.len());
            let page: TopicDescription = self.call(&action, &next).await?;
            ensure!(!page.partitions.is_empty(), "cannot {action}: it changed during the request");
            topic.partitions.extend(page.partitions);
            topic.has_more = page.has_more;
        }
        Ok(topic)
    }

    /// Returns all settings of a topic, including its defaults.
    pub(super) async fn settings(&mut self, name: &str) -> anyhow::Result<TopicSettings> {
        let request = self.topic_request(Request::get, name, "/config");
        self.call(&format!("get the settings of {}", topic_label(name)), &request).await
    }

    /// Describes a group with all partitions that the client may see.
    pub(super) async fn group(&mut self, id: &str) -> anyhow::Result<ConsumerGroupDescription> {
        let action = format!("describe {}", group_label(id));
        let request = self.group_request(Request::get, id, "");
        let mut group: ConsumerGroupDescription = self.call(&action, &request).await?;
        while group.has_more {
            let next = request.clone().query("offset", group.partitions.len());
            let page: ConsumerGroupDescription = self.call(&action, &next).await?;
            ensure!(!page.partitions.is_empty(), "cannot {action}: it changed during the request");
            group.partitions.extend(page.partitions);
            group.has_more = page.has_more;
        }
        Ok(group)
    }

    /// Sets the offsets of a group, or with `dry_run` only computes them.
    pub(super) async fn set_offsets(
        &mut self,
        id: &str,
        resets: Vec<OffsetReset>,
        dry_run: bool,
    ) -> anyhow::Result<ResetOffsetsResponse> {
        let body = serde_json::to_value(ResetOffsetsRequest { dry_run, resets })?;
        let request = self.group_request(Request::post, id, "/offsets").json(&body);
        self.call(&format!("set the offsets of {}", group_label(id)), &request).await
    }
}

pub(super) fn topic_label(name: &str) -> String {
    format!("topic {}", escape(name))
}

pub(super) fn group_label(id: &str) -> String {
    format!("consumer group {}", escape(id))
}

/// Returns true if the server rejected a request with this code.
pub(super) fn has_code(error: &anyhow::Error, code: Code) -> bool {
    error.downcast_ref::<HttpError>().is_some_and(|error| error.code() == Some(code))
}

/// Fails if a group has members, whose own commits would replace any other.
pub(super) fn check_no_members(id: &str, preview: &ResetOffsetsResponse) -> anyhow::Result<()> {
    if preview.members_count == 0 {
        return Ok(());
    }
    let error = CommandError::new(format!("{} has members; nothing was changed", group_label(id)));
    Err(error
        .hint("stop its consumers, and wait until `millrace consumer-group describe` shows the state Empty")
        .into())
}

fn default_basin(identity: &Value) -> anyhow::Result<String> {
    if let Some(basin) = identity["kafka_basin"].as_str() {
        return Ok(basin.to_owned());
    }
    check_authenticated(identity)?;
    let error = CommandError::new("the server has no Kafka listener, or the client may not use its default basin");
    Err(error.hint("select a basin with --basin").status(EXIT_USAGE).into())
}
