//! `millrace read`, `millrace tail` and `millrace audit`: print records, and optionally follow the stream.

use std::collections::VecDeque;
use std::io::{self, IsTerminal};

use anyhow::Context;
use api::Code;
use api::query::{ReadQuery, ReadStart};
use client::{ClientError, ReadEvent, Reader, Request};
use model::stored::StoredRecord;
use serde_json::Value;

use super::flags::KeyArgs;
use super::json_lines;
use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::output::{self, OutputArgs};
use crate::time::parse_time;

/// The arguments of `read`.
#[derive(Debug, clap::Args)]
pub struct ReadArgs {
    /// Start at this sequence number
    #[arg(short, long, group = "start")]
    seq_num: Option<u64>,
    /// Start at this time: RFC 3339, Unix milliseconds, or a duration before now such as `10m`
    #[arg(long, value_name = "TIME", group = "start", value_parser = parse_time)]
    since: Option<u64>,
    /// Start this many records before the tail, not counting transaction markers and compacted records
    #[arg(long, value_name = "COUNT", group = "start")]
    last: Option<u64>,
    /// Stop after this many records
    #[arg(short = 'n', long)]
    count: Option<u64>,
    /// Stop before the first record at or after this time, in the same forms as `--since`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    #[command(flatten)]
    common: CommonArgs,
}

/// The arguments of `tail`.
#[derive(Debug, clap::Args)]
pub struct TailArgs {
    /// Number of records to print
    #[arg(short = 'n', long, default_value_t = 10)]
    count: u64,
    /// Print only the tail, which is the sequence number that the next record will receive
    #[arg(long, conflicts_with_all = ["count", "follow", "commands"])]
    position: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// The arguments of `audit`.
#[derive(Debug, clap::Args)]
pub struct AuditArgs {
    /// The kind of event
    #[arg(default_value = "changes", value_parser = ["changes", "denials", "authentication-failures"])]
    kind: String,
    /// Start at this time: RFC 3339, Unix milliseconds, or a duration before now such as `10m`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Wait for new events, and reconnect for as long as necessary
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// The stream to read
    #[arg(value_name = "BASIN/STREAM")]
    stream: StreamAddress,
    /// Wait for new records at the tail, and reconnect for as long as necessary
    #[arg(short, long)]
    follow: bool,
    /// Also print trim and fence commands. They count as records even if they are not printed
    #[arg(long, requires = "json")]
    commands: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) async fn read(args: ReadArgs) -> anyhow::Result<()> {
    let start = match (args.since, args.last) {
        (Some(timestamp), _) => ReadStart::Timestamp(timestamp),
        (None, Some(count)) => start_of_last(&args.common, count).await?,
        (None, None) => ReadStart::SeqNum(args.seq_num.unwrap_or(0)),
    };
    print_range(&args.common, start, args.count, args.until).await
}

pub(crate) async fn tail(args: TailArgs) -> anyhow::Result<()> {
    let CommonArgs { stream, follow, output, connection, .. } = &args.common;
    if args.position {
        let request = stream.request(Request::get, "/records/tail");
        let response: Value = connection.client()?.json(&request).await.context(format!("cannot read {stream}"))?;
        return output.print(&response["tail"], || response["tail"]["seq_num"].to_string());
    }
    let start = start_of_last(&args.common, args.count).await?;
    print_range(&args.common, start, (!follow).then_some(args.count), None).await
}

pub(crate) async fn audit(AuditArgs { kind, since, follow, connection }: AuditArgs) -> anyhow::Result<()> {
    let stream = format!("millrace-audit/{kind}").parse()?;
    let (key, output) = (KeyArgs::default(), OutputArgs { json: false });
    let args = CommonArgs { stream, follow, commands: false, key, output, connection };
    let result = print_range(&args, ReadStart::Timestamp(since.unwrap_or(0)), None, None).await;
    let is_missing = |error: &ClientError| error.code() == Some(Code::StreamNotFound);
    match result {
        Err(error) if error.downcast_ref().is_some_and(is_missing) => {
            anyhow::bail!("the audit log is not enabled; start every node with --audit-log")
        }
        result => result,
    }
}

/// Finds the start of the last `count` records.
///
/// `tail_offset` counts sequence numbers, but transaction markers and compacted records leave numbers without a record.
/// The search therefore widens until it has enough records, or has reached the first one.
async fn start_of_last(args: &CommonArgs, count: u64) -> anyhow::Result<ReadStart> {
    let mut offset = count;
    loop {
        let found = last_seq_nums(args, ReadStart::TailOffset(offset), offset, count).await?;
        let start = found.front().map_or(ReadStart::TailOffset(offset), |first| ReadStart::SeqNum(*first));
        if found.len() as u64 == count || offset == u64::MAX {
            return Ok(start);
        }
        let oldest = last_seq_nums(args, ReadStart::SeqNum(0), 1, 1).await?;
        if oldest.is_empty() || oldest.front() == found.front() {
            return Ok(start);
        }
        offset = offset.saturating_mul(4);
    }
}

/// Reads up to `read_count` records, and returns the sequence numbers of the last `kept_count`.
async fn last_seq_nums(
    args: &CommonArgs,
    start: ReadStart,
    read_count: u64,
    kept_count: u64,
) -> anyhow::Result<VecDeque<u64>> {
    let query = ReadQuery { start, clamp: false, count: Some(read_count), bytes: None, until: None, wait_secs: None };
    let mut reader = Reader::new(args.connection.endpoint()?, args.key.target(&args.stream)?, query, false);
    let mut found = VecDeque::new();
    while let Some(event) = reader.next_event().await.with_context(|| format!("cannot read {}", args.stream))? {
        let ReadEvent::Batch { message, .. } = event else { continue };
        for record in api::proto::decode_read_batch(&message)?.records.flatten() {
            found.push_back(record.position.seq_num);
            if found.len() as u64 > kept_count {
                found.pop_front();
            }
        }
    }
    Ok(found)
}

async fn print_range(
    args: &CommonArgs,
    start: ReadStart,
    count: Option<u64>,
    until: Option<u64>,
) -> anyhow::Result<()> {
    // A time after the last record selects the records that arrive from now on.
    let clamp = matches!(start, ReadStart::Timestamp(_));
    let query = ReadQuery { start, clamp, count, bytes: None, until, wait_secs: None };
    let reader = Reader::new(args.connection.endpoint()?, args.key.target(&args.stream)?, query, args.follow);
    tokio::select! {
        biased;
        result = print_events(reader, args) => result,
        // An idle stream causes no write that would reveal a closed pipe.
        closed = output::until_closed(), if args.follow => Err(closed),
    }
}

async fn print_events(mut reader: Reader, args: &CommonArgs) -> anyhow::Result<()> {
    let stream = &args.stream;
    let is_terminal = io::stdout().is_terminal();
    let mut lines = Vec::new();
    while let Some(event) = reader.next_event().await.with_context(|| format!("cannot read {stream}"))? {
        match event {
            ReadEvent::Interrupted(error) => output::warn(&output::escape(&format!("{error}; reconnecting"))),
            ReadEvent::Batch { message, removed } => {
                if let Some(removed) = removed {
                    let (first, last) = (removed.start, removed.end - 1);
                    output::warn(&format!(
                        "records {first} to {last} were removed from {stream} before they were read"
                    ));
                }
                lines.clear();
                for record in api::proto::decode_read_batch(&message)?.records.flatten() {
                    if args.commands || record.command().is_none() {
                        push_line(&mut lines, &record, args.output.json, is_terminal)?;
                    }
                }
                output::write(&lines)?;
            }
        }
    }
    Ok(())
}

/// Appends a record as one line. A terminal receives no control characters, and other outputs receive the exact bytes.
fn push_line(lines: &mut Vec<u8>, record: &StoredRecord<'_>, is_json: bool, is_terminal: bool) -> anyhow::Result<()> {
    match (is_json, is_terminal) {
        (false, false) => lines.extend_from_slice(record.body),
        (false, true) => lines.extend_from_slice(output::escape_bytes(record.body).as_bytes()),
        (true, false) => json_lines::write(lines, record)?,
        (true, true) => {
            let mut line = Vec::new();
            json_lines::write(&mut line, record)?;
            lines.extend_from_slice(output::escape_json(str::from_utf8(&line)?).as_bytes());
        }
    }
    lines.push(b'\n');
    Ok(())
}
