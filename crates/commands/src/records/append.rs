//! `millrace append`: streams lines to a stream, and reports the outcome of every record.
//!
//! One thread reads and encodes the input, and the main thread runs the session. Between them is a short queue, so
//! memory use does not depend on the size of the input.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use api::Code;
use client::{AppendTally, Appender, BatchEncoder, Request};
use serde_json::Value;
use tokio::sync::mpsc;

use super::flags::{ConditionArgs, KeyArgs};
use super::input::{InputFormat, LineBatcher};
use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::duration::parse_duration;
use crate::lines::{InputThread, open_input};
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
    #[command(flatten)]
    key: KeyArgs,
    /// Time for which to retry after a transient failure that definitely appended nothing
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    retry_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) async fn append(args: AppendArgs) -> anyhow::Result<()> {
    let file = open_input(args.input.as_deref())?;
    let target = args.key.target(&args.stream)?;
    let has_key = target.encryption_key.is_some();
    let mut appender = Appender::new(args.connection.endpoint()?, target, args.retry_for);
    let mut signals = StopSignals::listen()?;
    let result = tokio::select! {
        biased;
        () = signals.recv() => Err(CommandError::new("interrupted").status(EXIT_INTERRUPTED).into()),
        result = transfer(&args, file, &mut appender, has_key) => result,
    };
    tokio::select! {
        () = signals.recv() => {}
        _ = tokio::time::timeout(FINISH_TIME_MAX, appender.finish()) => {}
    }
    let tally = appender.tally();
    match result {
        Ok(()) => args.output.print(&tally, || success_text(&args.stream, &tally)),
        Err(error) => Err(report_failure(&args, &tally, error)),
    }
}

async fn transfer(args: &AppendArgs, file: File, appender: &mut Appender, has_key: bool) -> anyhow::Result<()> {
    appender.open().await?;
    if has_key {
        check_encryption(args).await?;
    }
    let (sender, mut batches) = mpsc::channel(BATCHES_QUEUED_MAX);
    let batcher = LineBatcher::new(args.format, args.commands, BatchEncoder::new(args.conditions.conditions()), sender);
    let reading = InputThread::spawn(file, "appending", batcher)?;
    appender.run(&mut batches).await?;
    reading.join()
}

/// Fails if the stream is known to have no cipher, because the server would ignore the key and store plaintext.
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
fn is_plaintext(listing: client::Result<Value>, stream: &str) -> client::Result<bool> {
    match listing {
        Ok(page) => Ok(page["streams"][0]["name"] == stream && page["streams"][0]["cipher"].is_null()),
        // A token that may only append cannot list streams.
        Err(error) if error.code() == Some(Code::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}

fn success_text(stream: &StreamAddress, tally: &AppendTally) -> String {
    format!("appended {} to {stream}{}", format_count(tally.acknowledged, "record"), seq_nums(tally))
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
    let hint = format!(
        "records {} to {} of the input may have been appended, and later ones were not; check with `millrace tail {}` \
         before you append them again",
        acknowledged + 1,
        acknowledged + unknown,
        args.stream
    );
    error.context(CommandError::new(message).hint(hint).status(EXIT_UNKNOWN_OUTCOME))
}

/// The input thread waits while this many batches wait for the session.
const BATCHES_QUEUED_MAX: usize = 2;
/// The time to wait for outstanding acks after an interrupt. A second interrupt ends the wait.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use client::ClientError;
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_listing_does_not_pass_the_encryption_check() {
        assert!(is_plaintext(Ok(json!({ "streams": [{ "name": "notes" }] })), "notes").expect("listed"));
        assert!(is_plaintext(Err(ClientError::TimedOut), "notes").is_err());
    }
}
