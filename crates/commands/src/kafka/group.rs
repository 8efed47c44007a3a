//! `millrace consumer-group`: manages Kafka consumer groups.

use super::description;
use super::reset::{self, ResetArgs, TopicSelection};
use super::session::{Session, SessionArgs, group_label, topic_label};
use crate::http::Request;
use crate::resources::listing::{Listing, PageArgs};
use crate::resources::manager::{ConfirmArgs, cell};

/// The arguments of `consumer-group`.
#[derive(Debug, clap::Args)]
pub struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
    #[command(flatten)]
    session: SessionArgs,
}

#[derive(Debug, clap::Subcommand)]
enum GroupCommand {
    /// List consumer groups with their lag
    List {
        /// List only the IDs with this prefix
        prefix: Option<String>,
        /// List only the consumers of this topic, with their lag in it
        #[arg(short, long)]
        topic: Option<String>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show the members of a consumer group, and its offset and lag in each partition
    Describe {
        /// The consumer group to describe
        group: String,
    },
    /// Move the committed offsets of a consumer group that has no members
    ///
    /// The command prints the old and the new offsets, and asks for confirmation. It then commits exactly those
    /// offsets. A position outside a partition becomes the partition's start or end.
    #[command(visible_alias = "seek")]
    ResetOffsets(ResetArgs),
    /// Delete the committed offsets of a consumer group in a topic to which no member subscribes
    DeleteOffsets {
        /// The consumer group whose offsets to delete
        group: String,
        /// The topic, and optionally some of its partitions, as in `orders:0,2`
        #[arg(short, long, value_name = "TOPIC[:PARTITIONS]")]
        topic: TopicSelection,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a consumer group that has no members, with all its offsets
    Delete {
        /// The consumer group to delete
        group: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(args: GroupArgs) -> anyhow::Result<()> {
    let session = &mut Session::open(&args.session).await?;
    match args.command {
        GroupCommand::List { prefix, topic, page } => {
            let request = session.request(Request::get, "groups").query_opt("prefix", prefix).query_opt("topic", topic);
            LISTING.print_if_basin_exists(&mut session.manager, request, page, args.session.basin.is_none()).await
        }
        GroupCommand::Describe { group } => {
            let group = session.group(&group).await?;
            session.manager.output.print(&group, || description::group(&group))
        }
        GroupCommand::ResetOffsets(args) => reset::reset(session, &args).await,
        GroupCommand::DeleteOffsets { group, topic, confirm } => {
            let indexes = topic.partitions.map(|list| list.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
            let noun = if indexes.as_ref().is_some_and(|list| list.contains(',')) { "partitions" } else { "partition" };
            let of = indexes.as_ref().map(|indexes| format!("{noun} {indexes} of ")).unwrap_or_default();
            let label = format!("the offsets of {} in {of}{}", group_label(&group), topic_label(&topic.name));
            let request = session.group_request(Request::delete, &group, "/offsets").query("topic", &topic.name);
            session.manager.delete(&label, "", &request.query_opt("partitions", indexes), confirm).await
        }
        GroupCommand::Delete { group, confirm } => {
            let request = session.group_request(Request::delete, &group, "");
            session.manager.delete(&group_label(&group), " with all its offsets", &request, confirm).await
        }
    }
}

const LISTING: Listing = Listing {
    entries: "groups",
    key: "id",
    header: &["ID", "STATE", "MEMBERS", "LAG", "TOPICS"],
    row: |group| ["id", "state", "members_count", "lag", "topics"].map(|key| cell(&group[key])).into(),
};
