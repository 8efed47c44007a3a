//! `millrace topic`: manages Kafka topics.

use api::Code;
use api::admin::{CLUSTER_PATH, ClusterStatus, ConsumerGroup, ConsumerGroupList, TopicPartition};
use model::Operation;
use serde_json::{Value, json};

use super::consume::{self, ConsumeArgs};
use super::description;
use super::limits::{self, Values};
use super::produce::{self, ProduceArgs};
use super::session::{Session, SessionArgs, has_code, topic_label};
use crate::http::Request;
use crate::node_names::NodeNames;
use crate::output::{self, format_count};
use crate::resources::listing::{Listing, PageArgs};
use crate::resources::manager::{ConfirmArgs, cell};

/// The arguments of `topic`.
#[derive(Debug, clap::Args)]
pub struct TopicArgs {
    #[command(subcommand)]
    command: TopicCommand,
    #[command(flatten)]
    session: SessionArgs,
}

#[derive(Debug, clap::Subcommand)]
enum TopicCommand {
    /// List topics
    List {
        /// List only the names with this prefix
        prefix: Option<String>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show the size, settings, partitions and consumers of a topic
    Describe {
        /// The topic to describe
        topic: String,
    },
    /// Create a topic
    Create {
        /// The topic to create
        topic: String,
        /// The number of partitions. The default is the server's `kafka-default-partitions`
        #[arg(short, long, value_name = "COUNT")]
        partitions: Option<u32>,
        /// A topic setting, such as `retention.ms=86400000`. May be repeated
        #[arg(short = 'c', long, value_name = "NAME=VALUE", value_parser = parse_setting)]
        set: Vec<(String, String)>,
        /// Succeed without a change if the topic exists, unless it has a shorter retention, a smaller size limit or a
        /// weaker storage class than --set names
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change settings of a topic. Without options, print all its settings
    ///
    /// On a terminal, it prompts before a change that can remove records which the topic has now.
    Configure {
        /// The topic to configure
        topic: String,
        /// A setting and its new value. May be repeated. A shorter retention deletes records
        #[arg(short = 'c', long, value_name = "NAME=VALUE", value_parser = parse_setting)]
        set: Vec<(String, String)>,
        /// A setting that returns to its default. May be repeated
        #[arg(long, value_name = "NAME")]
        reset: Vec<String>,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Add partitions to a topic. Keys then map to other partitions, and partitions cannot be removed
    AddPartitions {
        /// The topic to extend
        topic: String,
        /// The new number of partitions, including the existing ones
        #[arg(long, value_name = "COUNT")]
        total: u32,
    },
    /// Delete a topic with all its records
    Delete {
        /// The topic to delete
        topic: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Produce the lines of standard input to a topic
    ///
    /// Each line becomes one record. A record with a key goes to the partition that Kafka's Java producer would choose.
    /// A record is stored once, also if it is sent again. If an outcome is unknown, the exit status is 4.
    Produce(ProduceArgs),
    /// Print the records of a topic
    ///
    /// By default, it prints the value of every record, one partition after the other, and then exits.
    Consume(ConsumeArgs),
}

pub(crate) async fn run(args: TopicArgs) -> anyhow::Result<()> {
    let session = &mut Session::open(&args.session).await?;
    match args.command {
        TopicCommand::List { prefix, page } => {
            let request = session.request(Request::get, "topics").query_opt("prefix", prefix);
            LISTING.print_if_basin_exists(&mut session.manager, request, page, args.session.basin.is_none()).await
        }
        TopicCommand::Describe { topic } => describe(session, &topic).await,
        TopicCommand::Create { topic, partitions, set, if_not_exists } => {
            create(session, &topic, partitions, &values(&set), if_not_exists).await
        }
        TopicCommand::Configure { topic, set, reset, .. } if set.is_empty() && reset.is_empty() => {
            let settings = session.settings(&topic).await?;
            session.manager.output.print(&settings, || description::settings(&settings))
        }
        TopicCommand::Configure { topic, set, reset, yes } => {
            let set = values(&set);
            if output::is_interactive(yes) {
                limits::confirm_change(session, &topic, &set, &reset).await?;
            }
            let body = json!({ "set": set, "reset": reset });
            let label = topic_label(&topic);
            let request = session.topic_request(Request::patch, &topic, "/config");
            session.manager.call(&format!("configure {label}"), &request.json(&body)).await?;
            session.manager.output.print(&body, || format!("configured {label}"))
        }
        TopicCommand::AddPartitions { topic, total } => add_partitions(session, &topic, total).await,
        TopicCommand::Delete { topic, confirm } => {
            let request = session.topic_request(Request::delete, &topic, "");
            session.manager.delete(&topic_label(&topic), " with all its records", &request, confirm).await
        }
        TopicCommand::Produce(args) => produce::produce(session, &args).await,
        TopicCommand::Consume(args) => consume::consume(session, &args).await,
    }
}

async fn create(
    session: &mut Session,
    name: &str,
    partitions_count: Option<u32>,
    settings: &Values<'_>,
    may_exist: bool,
) -> anyhow::Result<()> {
    let label = topic_label(name);
    let body = json!({ "name": name, "partitions_count": partitions_count, "config": settings });
    let request = session.request(Request::post, "topics").json(&body);
    match session.manager.call(&format!("create {label}"), &request).await {
        Ok(created) => session.manager.output.print(&created, || format!("created {label}")),
        Err(error) if may_exist && has_code(&error, Code::ResourceAlreadyExists) => {
            limits::check_existing(session, name, settings).await?;
            session.manager.output.print(&Value::Null, || format!("{label} already exists"))
        }
        Err(error) => Err(error),
    }
}

async fn add_partitions(session: &mut Session, name: &str, total: u32) -> anyhow::Result<()> {
    let label = topic_label(name);
    let body = json!({ "partitions_count": total });
    let request = session.topic_request(Request::post, name, "/partitions").json(&body);
    session.manager.call(&format!("add partitions to {label}"), &request).await?;
    session.manager.output.print(&body, || format!("{label} now has {}", format_count(total.into(), "partition")))
}

async fn describe(session: &mut Session, name: &str) -> anyhow::Result<()> {
    let mut topic = session.topic(name, true).await?;
    // Skip the requests that are certain to be denied, because the audit log would record them.
    let identity = session.identity().await?;
    let has = |operation: Operation| {
        identity["operations"].as_array().into_iter().flatten().any(|name| name == operation.as_str())
    };
    let sees_groups = [Operation::DescribeGroup, Operation::ConsumeGroup, Operation::DeleteGroup].into_iter().any(has);
    let settings = unless_denied(has(Operation::GetStreamConfig), session.settings(name), "settings").await?;
    let consumers = unless_denied(sees_groups, consumers(session, name), "consumers").await?;
    let mut json = serde_json::to_value(&topic)?;
    json["settings"] = serde_json::to_value(settings.as_ref().map(|it| &it.settings))?;
    json["consumers"] = serde_json::to_value(&consumers)?;
    if !session.manager.output.json && has(Operation::AccountMetrics) {
        name_nodes(session, &mut topic.partitions).await;
    }
    session.manager.output.print(&json, || description::topic(&topic, settings.as_ref(), consumers.as_deref()))
}

/// Replaces node IDs with names. A client that cannot get the cluster status sees the IDs.
async fn name_nodes(session: &mut Session, partitions: &mut [TopicPartition]) {
    let request = Request::get(CLUSTER_PATH);
    let Ok(status) = session.call::<ClusterStatus>("get the cluster status", &request).await else { return };
    let names = NodeNames::new(&status.nodes);
    for node in partitions.iter_mut().flat_map(|partition| partition.leader.iter_mut().chain(&mut partition.replicas)) {
        *node = names.of(node);
    }
}

async fn consumers(session: &mut Session, name: &str) -> anyhow::Result<Vec<ConsumerGroup>> {
    let action = format!("list the consumers of {}", topic_label(name));
    let mut groups = Vec::<ConsumerGroup>::new();
    loop {
        let request = session.request(Request::get, "groups").query("topic", name);
        let request = request.query_opt("start_after", groups.last().map(|last| &last.id));
        let page: ConsumerGroupList = session.call(&action, &request).await?;
        let is_last = !page.has_more || page.groups.is_empty();
        groups.extend(page.groups);
        if is_last {
            return Ok(groups);
        }
    }
}

/// Omits a part of a description that the client may not see.
async fn unless_denied<T>(
    may_be_permitted: bool,
    part: impl Future<Output = anyhow::Result<T>>,
    noun: &str,
) -> anyhow::Result<Option<T>> {
    if may_be_permitted {
        match part.await {
            Err(error) if has_code(&error, Code::PermissionDenied) => {}
            part => return part.map(Some),
        }
    }
    output::warn(&format!("the client may not see the {noun} of this topic"));
    Ok(None)
}

fn values(settings: &[(String, String)]) -> Values<'_> {
    settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

fn parse_setting(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as retention.ms=86400000")?;
    Ok((name.to_owned(), value.to_owned()))
}

const LISTING: Listing = Listing {
    entries: "topics",
    key: "name",
    header: &["NAME", "PARTITIONS", "CLEANUP"],
    row: |topic| ["name", "partitions_count", "cleanup_policy"].map(|key| cell(&topic[key])).into(),
};
