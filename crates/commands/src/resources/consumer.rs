//! `millrace consumer`: manages the named consumers of subscriptions (docs/concepts/subscriptions.md).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use model::{BasinName, InvalidName};
use serde_json::{Value, json};

use super::listing::{Listing, PageArgs};
use super::manager::{ConfirmArgs, Manager, ManagerArgs, cell};
use crate::address::{parse_basin_and_prefix, plain_prefix, split};
use crate::http::{Request, encode};
use crate::output::{self, Table, escape, fields, format_count, format_timestamp};
use crate::records::peek::PeekArgs;
use crate::time::parse_time;

/// The arguments of `consumer`.
#[derive(Debug, clap::Args)]
pub struct ConsumerArgs {
    #[command(subcommand)]
    command: ConsumerCommand,
    #[command(flatten)]
    manager: ManagerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum ConsumerCommand {
    /// Create a consumer of all streams under a prefix. It succeeds without a change if an identical one exists
    Create {
        /// The consumer to create
        #[arg(value_name = "BASIN/CONSUMER")]
        consumer: ConsumerAddress,
        /// The prefix of the names of its streams, such as `rooms/` or `rooms/*`. The default is all streams
        #[arg(long)]
        prefix: Option<String>,
        /// Start existing streams at their tail, or at their first retained record
        #[arg(long, default_value = "now", value_parser = ["now", "earliest"])]
        start: String,
    },
    /// List the consumers of a basin, with their lag
    List {
        /// The basin, and optionally a prefix of the names to list
        #[arg(value_name = "BASIN[/PREFIX]", value_parser = parse_basin_and_prefix)]
        selection: (BasinName, String),
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show the settings, lag and members of a consumer
    Describe {
        /// The consumer to describe
        #[arg(value_name = "BASIN/CONSUMER")]
        consumer: ConsumerAddress,
    },
    /// List the streams on which a consumer is furthest behind
    Lag {
        #[command(flatten)]
        backlog: BacklogArgs,
    },
    /// Print the next uncommitted records of the streams that are furthest behind, without disturbing the consumer
    Peek {
        #[command(flatten)]
        backlog: BacklogArgs,
        #[command(flatten)]
        peek: PeekArgs,
    },
    /// Move a consumer to other records, also while its members run
    Seek {
        /// The consumer to move
        #[arg(value_name = "BASIN/CONSUMER")]
        consumer: ConsumerAddress,
        #[command(flatten)]
        destination: SeekArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a consumer with its positions, and end its sessions. No record is deleted
    Delete {
        /// The consumer to delete
        #[arg(value_name = "BASIN/CONSUMER")]
        consumer: ConsumerAddress,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// Selects the streams on which a consumer is furthest behind.
#[derive(Debug, clap::Args)]
struct BacklogArgs {
    /// The consumer
    #[arg(value_name = "BASIN/CONSUMER")]
    consumer: ConsumerAddress,
    /// The maximum number of streams, at most 1,000
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

/// Selects the streams that a seek moves, and their new position.
#[derive(Debug, clap::Args)]
struct SeekArgs {
    /// The new position: `earliest`, `now`, a time in RFC 3339 format, or a duration before now such as `24h`
    #[arg(long, value_name = "TARGET", value_parser = parse_target, required_unless_present = "seq_num")]
    to: Option<Target>,
    /// The sequence number of the next record to deliver. It needs `--stream`
    #[arg(long, value_name = "N", requires = "stream", conflicts_with = "to")]
    seq_num: Option<u64>,
    /// Move only the stream with this name. The default is all streams of the consumer
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Fail unless the consumer's position in the stream is this sequence number. It needs `--stream`
    #[arg(long, value_name = "N", requires = "stream")]
    if_position: Option<u64>,
}

/// The position to which a seek moves.
#[derive(Debug, Clone, Copy)]
enum Target {
    Earliest,
    Now,
    UnixMs(u64),
    SeqNum(u64),
}

/// The full name of a consumer.
#[derive(Debug, Clone)]
struct ConsumerAddress {
    basin: BasinName,
    name: String,
}

pub(crate) async fn run(args: ConsumerArgs) -> anyhow::Result<()> {
    let mut manager = Manager::new(&args.manager)?;
    match args.command {
        ConsumerCommand::Create { consumer, prefix, start } => {
            let prefix = plain_prefix(prefix.as_deref().unwrap_or_default());
            let body = json!({ "consumer": consumer.name, "prefix": prefix, "start": start });
            let request = Request::post(PATH).basin(consumer.basin.as_str()).json(&body);
            manager.create(&format!("consumer {consumer}"), &request, false).await
        }
        ConsumerCommand::List { selection: (basin, prefix), page } => {
            LISTING.print(&mut manager, Request::get(PATH).basin(basin.as_str()).query("prefix", prefix), page).await
        }
        ConsumerCommand::Describe { consumer } => {
            let info = consumer.describe(&mut manager).await?;
            manager.output.print(&info, || text(&info))
        }
        ConsumerCommand::Lag { backlog } => {
            let listing = backlog.fetch(&mut manager).await?;
            // Only the table shows the names of members.
            let info = if manager.output.json { Value::Null } else { backlog.consumer.describe(&mut manager).await? };
            manager.output.print(&listing, || backlog_text(elements(&listing["streams"]), elements(&info["members"])))
        }
        ConsumerCommand::Peek { backlog, peek } => {
            let listing = backlog.fetch(&mut manager).await?;
            let streams = elements(&listing["streams"]);
            if streams.is_empty() {
                output::note(NOTHING_UNCOMMITTED);
            }
            let positions =
                streams.iter().filter_map(|stream| stream["name"].as_str().zip(stream["position"].as_u64()));
            peek.print(&args.manager.connection, manager.output, &backlog.consumer.basin, positions).await
        }
        ConsumerCommand::Seek { consumer, destination, confirm } => {
            seek(&mut manager, &consumer, destination, confirm).await
        }
        ConsumerCommand::Delete { consumer, confirm } => {
            let request = consumer.request(Request::delete, "");
            manager.delete(&format!("consumer {consumer}"), " with its positions", &request, confirm).await
        }
    }
}

async fn seek(
    manager: &mut Manager,
    consumer: &ConsumerAddress,
    destination: SeekArgs,
    confirm: ConfirmArgs,
) -> anyhow::Result<()> {
    let SeekArgs { to, seq_num, stream, if_position } = destination;
    let target = to.or_else(|| seq_num.map(Target::SeqNum)).expect("clap requires `--to` or `--seq-num`");
    let (mut body, position, consequence) = match target {
        Target::Earliest => {
            (json!({ "to": "earliest" }), "the earliest record".to_owned(), "delivers all records again")
        }
        Target::Now => (json!({ "to": "now" }), "now".to_owned(), "skips all uncommitted records"),
        Target::UnixMs(ms) => {
            let position = format!("{} (or the tail, if no record is that new)", format_timestamp(ms));
            (json!({ "timestamp": ms }), position, "skips earlier records, and delivers later ones again")
        }
        Target::SeqNum(seq_num) => {
            let position = format!("sequence number {seq_num}");
            (json!({ "seq_num": seq_num }), position, "skips earlier records, and delivers later ones again")
        }
    };
    let streams = stream.as_deref().map_or_else(|| "all streams".to_owned(), |name| format!("stream {}", escape(name)));
    confirm.ask(&format!("Move consumer {consumer} to {position} in {streams}, which {consequence}?"))?;
    body["stream"] = stream.into();
    body["if_position"] = if_position.into();
    body["revision"] = consumer.describe(manager).await?["revision"].clone();
    let request = consumer.request(Request::post, "/seek").json(&body).timeout(SEEK_TIME_MAX);
    let moved = manager.call(&format!("move consumer {consumer}"), &request).await?;
    manager.output.print(&moved, || match moved["stream_count"].as_u64().unwrap_or(0) {
        0 => format!("consumer {consumer} is at the tail of {streams}, and stays there"),
        count => format!("moved consumer {consumer} to {position} in {}", format_count(count, "stream")),
    })
}

fn parse_target(text: &str) -> Result<Target, String> {
    match text {
        "earliest" => Ok(Target::Earliest),
        "now" => Ok(Target::Now),
        number if number.parse::<u64>().is_ok() => Err(format!(
            "a number is not a time; for a sequence number, use `--stream NAME --seq-num {number}`, and for a time, \
             write 2030-01-31T12:00:00Z or an age such as 10m"
        )),
        time => parse_time(time).map(Target::UnixMs).map_err(|_| {
            "expected `earliest`, `now`, a time such as 2030-01-31T12:00:00Z, or an age such as 10m".to_owned()
        }),
    }
}

impl BacklogArgs {
    async fn fetch(&self, manager: &mut Manager) -> anyhow::Result<Value> {
        let request = self.consumer.request(Request::get, "/streams").query("limit", self.limit);
        let listing = manager.call(&format!("list the streams of consumer {}", self.consumer), &request).await?;
        if listing["partial"] == true {
            output::warn("some streams are unavailable, and are not listed");
        }
        Ok(listing)
    }
}

impl ConsumerAddress {
    fn request(&self, method: fn(String) -> Request, suffix: &str) -> Request {
        method(format!("{PATH}/{}{suffix}", encode(&self.name))).basin(self.basin.as_str())
    }

    async fn describe(&self, manager: &mut Manager) -> anyhow::Result<Value> {
        manager.call(&format!("describe consumer {self}"), &self.request(Request::get, "")).await
    }
}

impl FromStr for ConsumerAddress {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let (basin, name) = split(text);
        if name.is_empty() {
            return Err(InvalidName("expected BASIN/CONSUMER, such as logs-basin/indexer"));
        }
        Ok(Self { basin: basin.try_into()?, name: name.to_owned() })
    }
}

impl fmt::Display for ConsumerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.basin, escape(&self.name))
    }
}

fn text(consumer: &Value) -> String {
    let lag = &consumer["lag"];
    let mut rows = vec![
        ("Name", cell(&consumer["name"])),
        ("Streams", streams(consumer)),
        ("Start", cell(&consumer["start"])),
        ("Created", cell(&consumer["created_at"])),
        ("Streams behind", behind(lag, "streams_behind")),
        ("Records behind", behind(lag, "records_behind")),
        ("Oldest record", oldest_age(lag)),
        ("Members", cell(&lag["member_count"])),
    ];
    if lag["deleted_records"] != 0 {
        rows.push(("Lost records", behind(lag, "deleted_records") + ", deleted with their streams before a commit"));
    }
    if lag["trimmed_records"] != 0 {
        rows.push(("Lost records", behind(lag, "trimmed_records") + ", trimmed or expired before their delivery"));
    }
    if lag["partial"] == true {
        rows.push(("Warning", "some streams are unavailable, and are not counted".to_owned()));
    }
    let members = elements(&consumer["members"]);
    if members.is_empty() { fields(&rows) } else { format!("{}\n\n{}", fields(&rows), members_text(members)) }
}

fn members_text(members: &[Value]) -> String {
    let mut table = Table::new(&["MEMBER", "NAME", "STATE", "UNCOMMITTED STREAMS"]);
    for member in members {
        let state = if member["stalled"] == true { "stalled" } else { "active" };
        table.row(vec![
            cell(&member["id"]),
            cell(&member["name"]),
            state.to_owned(),
            cell(&member["uncommitted_streams"]),
        ]);
    }
    table.render().trim_end().to_owned()
}

fn backlog_text(streams: &[Value], members: &[Value]) -> String {
    if streams.is_empty() {
        return NOTHING_UNCOMMITTED.to_owned();
    }
    let mut table = Table::new(&["STREAM", "POSITION", "RECORDS BEHIND", "AGE", "MEMBER"]);
    for stream in streams {
        let named = members.iter().find(|member| member["id"] == stream["member"] && member["name"] != "");
        table.row(vec![
            cell(&stream["name"]),
            cell(&stream["position"]),
            cell(&stream["records_behind"]),
            age(&stream["age_secs"]),
            cell(named.map_or(&stream["member"], |member| &member["name"])),
        ]);
    }
    table.render().trim_end().to_owned()
}

fn elements(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn oldest_age(lag: &Value) -> String {
    if lag["streams_behind"] == 0 { "-".to_owned() } else { age(&lag["oldest_age_secs"]) }
}

/// Formats a number of seconds in its two largest units.
fn age(seconds: &Value) -> String {
    match seconds.as_u64().unwrap_or(0) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds @ ..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        seconds => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

fn streams(consumer: &Value) -> String {
    format!("{}*", cell(&consumer["prefix"]))
}

/// Formats a number of the lag, which omits the streams that are unavailable.
fn behind(lag: &Value, key: &str) -> String {
    format!("{}{}", if lag["partial"] == true { "at least " } else { "" }, cell(&lag[key]))
}

const PATH: &str = "/v1/consumers";
const NOTHING_UNCOMMITTED: &str = "the consumer has committed all records";
/// A seek to a time reads a record of each stream. The server fails it if it stops making progress.
const SEEK_TIME_MAX: Duration = Duration::from_secs(86_400);

const LISTING: Listing = Listing {
    entries: "consumers",
    key: "name",
    header: &["NAME", "STREAMS", "MEMBERS", "STREAMS BEHIND", "RECORDS BEHIND", "OLDEST RECORD"],
    row: |consumer| {
        vec![
            cell(&consumer["name"]),
            streams(consumer),
            cell(&consumer["lag"]["member_count"]),
            behind(&consumer["lag"], "streams_behind"),
            behind(&consumer["lag"], "records_behind"),
            oldest_age(&consumer["lag"]),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_a_lower_bound_while_streams_are_unavailable() {
        let shown = |partial: bool| behind(&json!({ "records_behind": 7, "partial": partial }), "records_behind");
        assert_eq!([shown(false), shown(true)], ["7", "at least 7"]);
    }

    #[test]
    fn an_age_has_its_two_largest_units() {
        assert_eq!([59, 60, 3_725, 90_000].map(|seconds| age(&seconds.into())), ["59s", "1m 0s", "1h 2m", "1d 1h"]);
    }
}
