//! `millrace trim`: removes the oldest records of a stream.

use anyhow::Context;
use client::{AppendRecord, Client};
use serde_json::json;

use super::command_record::append_command;
use super::flags::ConditionArgs;
use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::endpoint::RETRY_TIME;
use crate::output::{self, CommandError, OutputArgs};

/// The arguments of `trim`.
#[derive(Debug, clap::Args)]
pub struct TrimArgs {
    /// The stream to trim
    #[arg(value_name = "BASIN/STREAM")]
    stream: StreamAddress,
    /// Remove the records before this sequence number, which must not be beyond the tail
    #[arg(long, value_name = "SEQ_NUM")]
    before: u64,
    /// Do not prompt for confirmation. Required if standard input is not a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) async fn trim(args: TrimArgs) -> anyhow::Result<()> {
    let TrimArgs { stream, before, .. } = &args;
    let client = args.connection.endpoint()?.connect(RETRY_TIME).await.context(format!("cannot trim {stream}"))?;
    check_trim_point(&client, stream, *before).await.context(format!("cannot trim {stream}"))?;
    output::confirm(&format!("Permanently remove the records before {before} from {stream}?"), args.yes)?;
    let seq_num =
        append_command(&client, stream, "trim", AppendRecord::trim(*before), args.conditions.conditions()).await?;
    let result = json!({ "trim_point": before, "seq_num": seq_num });
    args.output.print(&result, || format!("trimmed the records before {before} from {stream}"))
}

/// Catches two typing errors. The server would trim everything for a number beyond the tail, and might create a stream
/// that does not exist.
async fn check_trim_point(client: &Client, stream: &StreamAddress, before: u64) -> anyhow::Result<()> {
    match stream.handle(client).check_tail().await.map(|tail| tail.seq_num) {
        Ok(tail) if before > tail => {
            let error = CommandError::new(format!("{before} is beyond the tail, which is sequence number {tail}"));
            Err(error.hint(format!("to remove all records, pass `--before {tail}`")).into())
        }
        Ok(_) => Ok(()),
        // A token may permit trims but not tail checks.
        Err(error) if error.code() == client::ErrorCode::PermissionDenied => Ok(()),
        Err(error) => Err(error.into()),
    }
}
