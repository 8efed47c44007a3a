//! `millrace fence`: sets or clears the fencing token of a stream.

use anyhow::Context;
use client::AppendRecord;
use model::FencingToken;
use serde_json::json;

use super::command_record::append_command;
use super::flags::{ConditionArgs, parse_fencing_token};
use crate::address::StreamAddress;
use crate::connection::ConnectionArgs;
use crate::endpoint::RETRY_TIME;
use crate::output::{OutputArgs, escape};

/// The arguments of `fence`.
#[derive(Debug, clap::Args)]
pub struct FenceArgs {
    /// The stream to fence
    #[arg(value_name = "BASIN/STREAM")]
    stream: StreamAddress,
    /// The new fencing token, of up to 36 bytes. An empty token clears it. Appends without a token succeed, unless a
    /// lease is held
    #[arg(value_parser = parse_fencing_token)]
    new_token: FencingToken,
    #[command(flatten)]
    conditions: ConditionArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) async fn fence(args: FenceArgs) -> anyhow::Result<()> {
    let stream = &args.stream;
    let token = args.new_token.as_str();
    let client = args.connection.endpoint()?.connect(RETRY_TIME).await.context(format!("cannot fence {stream}"))?;
    let seq_num =
        append_command(&client, stream, "fence", AppendRecord::fence(token), args.conditions.conditions()).await?;
    args.output.print(&json!({ "fencing_token": token, "seq_num": seq_num }), || match token {
        "" => format!("cleared the fencing token of {stream}"),
        token => format!("set the fencing token of {stream} to `{}`", escape(token)),
    })
}
