//! `millrace append`: streams lines to a stream, and reports the outcome of every record.
//!
//! One thread reads and parses the input, and the main thread passes the records to a producer. All queues are
//! bounded, so memory use does not depend on the size of the input. With an idempotency key, the main thread first
//! collects all records, which must fit into one batch.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use api::Code;
use client::proto::Intent;
use client::{AppendRecord, Producer, ProducerOptions};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::mpsc;

use super::flags::{ConditionArgs, KeyArgs, epoch_parser, keyed_handle, parse_idempotency_key};
use super::input::{InputFormat, LineBatcher};
use crate::address::StreamAddress;
use crate::batch::BatchBuilder;
use crate::connection::ConnectionArgs;
use crate::duration::parse_duration;
use crate::http::{HttpError, Request};
use crate::lines::{InputThread, open_input};
use crate::mistakes;
use crate::output::{self, CommandError, EXIT_INTERRUPTED, EXIT_UNKNOWN_OUTCOME, EXIT_USAGE, OutputArgs, format_count};
use crate::signals::StopSignals;

/// The arguments of `append`.
#[derive(Debug, clap::Args)]
pub struct AppendArgs {
    /// The stream to append to
    #[arg(value_name = "BASIN/STREAM")]
    stream: StreamAddress,
    /// Read this file instead of standard input
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// The form of each line. The default is `lines`
    #[arg(long)]
    format: Option<InputFormat>,
    /// Apply the trim and fence commands in JSON input, instead of failing on them
    #[arg(long)]
    commands: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
    /// Fail if the stream has a higher epoch, and otherwise raise it to this one, such as the generation of a lease.
    /// The stream then also rejects records without an epoch
    #[arg(long, value_parser = epoch_parser())]
    epoch: Option<u64>,
    /// Store the input as one batch of at most 1,000 records and 1 MiB, unless the stream has stored it with this key
    /// within the server's idempotency window. The key has up to 128 bytes
    #[arg(long, value_name = "KEY", value_parser = parse_idempotency_key)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    /// Time for which to retry without an acknowledgement, for example during a restart or a failover
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    retry_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The outcome of the records. They form three consecutive groups: acknowledged, unknown and not appended.
#[derive(Debug, Default, Serialize)]
struct AppendTally {
    /// The number of records, from the first one, that are durable.
    acknowledged: u64,
    /// The number of following records that may have been appended.
    unknown: u64,
    first_seq_num: Option<u64>,
    last_seq_num: Option<u64>,
    /// With an idempotency key: true if an earlier append has stored the records.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_repeat: Option<bool>,
}

pub(crate) async fn append(args: AppendArgs) -> anyhow::Result<()> {
    let file = open_input(args.input.as_deref())?;
    let mut signals = StopSignals::listen()?;
    let mut producer: Option<Producer> = None;
    let result = tokio::select! {
        biased;
        () = signals.recv() => Err(CommandError::new("interrupted").status(EXIT_INTERRUPTED).into()),
        result = async { transfer(&args, file, producer.insert(open(&args).await?)).await } => result,
    };
    let tally = match &producer {
        Some(producer) => finish(&args, producer, &mut signals).await,
        None => AppendTally::default(),
    };
    match result {
        Ok(()) => args.output.print(&tally, || success_text(&args.stream, &tally)),
        Err(error) => Err(report_failure(&args, &tally, error)),
    }
}

async fn open(args: &AppendArgs) -> anyhow::Result<Producer> {
    let key = args.key.key()?;
    let has_key = key.is_some();
    let stream = keyed_handle(&args.connection.endpoint()?.connect(args.retry_for).await?, &args.stream, key);
    mistakes::check_append(&args.connection, &args.stream).await;
    // This creates a missing stream if an append would, and fails otherwise, before any input is read.
    stream.locate(Intent::Append).await?;
    if has_key {
        check_encryption(args).await?;
    }
    let conditions = args.conditions.conditions().with_epoch(args.epoch.unwrap_or(0));
    Ok(stream.producer(ProducerOptions::default().with_conditions(conditions).with_buffer_bytes(BUFFER_BYTES)))
}

/// Appends the input until it ends and all records are acknowledged. The future may be dropped at any time.
async fn transfer(args: &AppendArgs, file: File, producer: &Producer) -> anyhow::Result<()> {
    let (sender, mut batches) = mpsc::channel(BATCHES_QUEUED_MAX);
    let reading = InputThread::spawn(file, "appending", LineBatcher::new(args.format, args.commands, sender))?;
    if let Some(key) = &args.idempotency_key {
        let records = collect_batch(batches).await?;
        // After an invalid line, the key must not be used up by the lines before it.
        reading.join()?;
        if let Some(records) = records {
            producer.send_batch_once(key, records).await?.await?;
        }
        return Ok(());
    }
    loop {
        let batch = tokio::select! {
            biased;
            error = producer.failed() => return Err(error.into()),
            batch = batches.recv() => batch,
        };
        let Some(batch) = batch else { break };
        for record in batch {
            // The tally has the outcome, so the ticket is not needed.
            drop(producer.send(record).await?);
        }
    }
    producer.flush().await?;
    reading.join()
}

/// Returns all records of the input, unless it has none. Fails as soon as they exceed one batch.
async fn collect_batch(mut parts: mpsc::Receiver<Vec<AppendRecord>>) -> anyhow::Result<Option<Vec<AppendRecord>>> {
    let mut builder = BatchBuilder::default();
    while let Some(part) = parts.recv().await {
        for record in part {
            if builder.push(record)?.is_some() {
                let error =
                    CommandError::new("with --idempotency-key, the input may have at most 1,000 records and 1 MiB");
                let hint = "split the input, and give each part its own key; or use --match-seq-num instead of a key";
                return Err(error.hint(hint).status(EXIT_USAGE).into());
            }
        }
    }
    Ok(builder.flush())
}

/// Waits for the outstanding acknowledgements, and returns the final outcome of the records.
async fn finish(args: &AppendArgs, producer: &Producer, signals: &mut StopSignals) -> AppendTally {
    tokio::select! {
        () = signals.recv() => {}
        _ = tokio::time::timeout(FINISH_TIME_MAX, producer.flush()) => {}
    }
    producer.abort();
    // The tally is final once every record has a result.
    producer.flush().await.unwrap_or_default();
    let tally = producer.tally();
    AppendTally {
        acknowledged: tally.acknowledged,
        unknown: tally.unknown,
        first_seq_num: tally.first.map(|ack| ack.start.seq_num),
        last_seq_num: tally.last.map(|ack| ack.end.seq_num.saturating_sub(1)),
        is_repeat: args.idempotency_key.as_ref().map(|_| tally.last.is_some_and(|ack| ack.is_repeat)),
    }
}

/// Fails if the stream is known to have no cipher. The server would refuse the append, but only after input was read.
async fn check_encryption(args: &AppendArgs) -> anyhow::Result<()> {
    let StreamAddress { basin, stream } = &args.stream;
    let request = Request::get("/v1/streams").basin(basin.as_str()).query("prefix", stream).query("limit", 1);
    let listing = args.connection.client()?.json(&request).await;
    if is_plaintext(listing, stream.as_str()).context("cannot check that the stream is encrypted")? {
        let error = CommandError::new("an encryption key is set, but the stream stores its records in plaintext");
        let hint = "remove the key, or use a new stream in a basin that has --cipher";
        return Err(error.hint(hint).status(EXIT_USAGE).into());
    }
    Ok(())
}

/// Returns true if `listing` begins with `stream`, and shows that it has no cipher.
fn is_plaintext(listing: Result<Value, HttpError>, stream: &str) -> Result<bool, HttpError> {
    match listing {
        Ok(page) => Ok(page["streams"][0]["name"] == stream && page["streams"][0]["cipher"].is_null()),
        // A token that may only append cannot list streams.
        Err(error) if error.code() == Some(Code::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}

fn success_text(stream: &StreamAddress, tally: &AppendTally) -> String {
    let records = format_count(tally.acknowledged, "record");
    if tally.is_repeat == Some(true) {
        format!("repeat: {stream} already has {records} with this idempotency key{}", seq_nums(tally))
    } else {
        format!("appended {records} to {stream}{}", seq_nums(tally))
    }
}

fn seq_nums(tally: &AppendTally) -> String {
    match (tally.first_seq_num, tally.last_seq_num) {
        (Some(first), Some(last)) if first == last => format!(" (sequence number {first})"),
        (Some(first), Some(last)) => format!(" (sequence numbers {first} to {last})"),
        (None, _) | (_, None) => String::new(),
    }
}

/// Prints the outcome of the records, and returns the error to report after it.
fn report_failure(args: &AppendArgs, tally: &AppendTally, error: anyhow::Error) -> anyhow::Error {
    let AppendTally { acknowledged, unknown, .. } = tally;
    output::note(&format!("records acknowledged: {acknowledged}{}", seq_nums(tally)));
    output::note(&format!("records with an unknown outcome: {unknown}"));
    if args.output.json {
        // The failure of the append matters more than a failure to print.
        output::print_json(tally).unwrap_or_default();
    }
    let message = format!("cannot append to {}", args.stream);
    if *unknown == 0 {
        return error.context(message);
    }
    let first = acknowledged + 1;
    let last = acknowledged + unknown;
    let records = if first == last { format!("record {first}") } else { format!("records {first} to {last}") };
    let hint = if args.idempotency_key.is_some() {
        "the input may have been appended, or may still be; to store it once, run the same command again within the \
         server's idempotency window, by default five minutes"
            .to_owned()
    } else {
        format!(
            "{records} of the input may have been appended, or may still be, and later ones were not; appending a \
             record again can store it twice, unless both commands have --match-seq-num"
        )
    };
    error.context(CommandError::new(message).hint(hint).status(EXIT_UNKNOWN_OUTCOME))
}

/// The input thread waits while this many batches wait for the producer.
const BATCHES_QUEUED_MAX: usize = 2;
/// The unacknowledged bytes at which the input waits. It is the default of S2's SDKs.
const BUFFER_BYTES: usize = 5 << 20;
/// The time to wait for outstanding acks after an interrupt. A second interrupt ends the wait.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_listing_does_not_pass_the_encryption_check() {
        assert!(is_plaintext(Ok(json!({ "streams": [{ "name": "notes" }] })), "notes").expect("listed"));
        assert!(is_plaintext(Err(HttpError::TimedOut), "notes").is_err());
    }
}
