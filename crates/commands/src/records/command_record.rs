//! Appends of command records, which trim or fence a stream.

use api::AppendConditions;
use api::proto::{self, AppendRecord};
use client::{Client, ClientError, Request};
use model::Outcome;

use crate::address::StreamAddress;
use crate::output::{CommandError, EXIT_UNKNOWN_OUTCOME};

/// Appends the command `name`, and returns its sequence number.
pub(super) async fn append_command(
    client: &mut Client,
    stream: &StreamAddress,
    name: &str,
    body: &[u8],
    conditions: &AppendConditions,
) -> anyhow::Result<u64> {
    let record = AppendRecord { timestamp: None, headers: &[(b"", name.as_bytes())], body };
    let input = proto::encode_append_input(&[record], conditions);
    let request = stream.request(Request::post, "/records").header("accept", PROTO).body(PROTO, input);
    let ack = client.call(&request).await.and_then(|response| Ok(proto::decode_append_ack(&response.body)?));
    ack.map(|ack| ack.start.seq_num).map_err(|error: ClientError| {
        let failure = CommandError::new(format!("cannot {name} {stream}"));
        let failure = match error.outcome() {
            Outcome::NotApplied => failure,
            Outcome::Unknown => failure
                .hint(format!(
                    "the command may have taken effect; check with `millrace tail {stream} --json --commands`"
                ))
                .status(EXIT_UNKNOWN_OUTCOME),
        };
        anyhow::Error::new(error).context(failure)
    })
}

const PROTO: &str = "application/protobuf";
