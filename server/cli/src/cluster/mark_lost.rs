//! `millrace cluster mark-lost`: gives up corrupt records that have no intact copy.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use cluster::repair::MarkRecordsLost;
use commands::output::{OutputArgs, confirm, escape};
use commands::{ConnectionArgs, progress};
use engine::driver::name_records;
use model::{BasinName, StreamName};
use serde_json::json;

use super::client::endpoint::EndpointClient;
use super::status::{find_node, parse_stream, request_status};

/// Arguments of `millrace cluster mark-lost`.
#[derive(Debug, Args)]
pub(crate) struct MarkLostArgs {
    /// The stream
    #[arg(value_name = "BASIN/STREAM", value_parser = parse_stream)]
    stream: (BasinName, StreamName),
    /// Sequence number of one record, or those of the first and the last one, such as 120-129
    #[arg(value_name = "FIRST[-LAST]", value_parser = parse_records)]
    records: RangeInclusive<u64>,
    /// Peer address or ID of a node that will never return, so that its copy does not count. Can be repeated
    #[arg(long, value_name = "NODE")]
    gone: Vec<String>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Marks the records once the operator has confirmed, and prints the result.
pub(super) async fn mark_lost(args: &MarkLostArgs, output: OutputArgs) -> anyhow::Result<()> {
    let (basin, stream) = &args.stream;
    let mut gone = Vec::new();
    if !args.gone.is_empty() {
        let status = request_status(&args.connection).await?;
        gone = args.gone.iter().map(|name| find_node(&status, name)).collect::<Result<_, _>>()?;
    }
    let subject = format!("{} of {basin}/{}", name_records(args.records.clone()), escape(stream.as_str()));
    confirm(&format!("Give up {subject} for good? Readers will find a gap there."), args.yes)?;
    let (first_seq_num, last_seq_num) = args.records.clone().into_inner();
    let request =
        MarkRecordsLost { basin: basin.to_string(), stream: stream.to_string(), first_seq_num, last_seq_num, gone };
    let progress = progress::spinner("reading every copy of the records");
    let client = EndpointClient::new(&args.connection).with_timeout(TIMEOUT);
    client.call(request).await.with_context(|| format!("cannot mark {subject} as lost"))?;
    drop(progress);
    let message = format!("marked {subject} as lost");
    let result = json!({
        "message": message, "basin": basin.as_str(), "stream": stream.as_str(), "first_seq_num": first_seq_num,
        "last_seq_num": last_seq_num,
    });
    output.print(&result, || message.clone())
}

fn parse_records(text: &str) -> anyhow::Result<RangeInclusive<u64>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let parse = |number: &str| number.parse::<u64>().context("expected a sequence number, or two such as 120-129");
    let records = parse(first)?..=parse(last)?;
    ensure!(!records.is_empty(), "the last record must not precede the first");
    Ok(records)
}

/// The leader queries every copy of each corrupt index row, and may have to read many Kafka transactions again.
const TIMEOUT: Duration = Duration::from_secs(3600);
