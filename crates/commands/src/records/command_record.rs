//! Appends of command records, which trim or fence a stream.

use client::{AppendRecord, Client, Conditions, Outcome};

use crate::address::StreamAddress;
use crate::output::{CommandError, EXIT_UNKNOWN_OUTCOME};

/// Appends `record`, which is the command `name`, and returns its sequence number.
pub(super) async fn append_command(
    client: &Client,
    stream: &StreamAddress,
    name: &str,
    record: AppendRecord,
    conditions: Conditions,
) -> anyhow::Result<u64> {
    let ack = stream.handle(client).append_with(vec![record], conditions).await;
    ack.map(|ack| ack.start.seq_num).map_err(|error| {
        let failure = CommandError::new(format!("cannot {name} {stream}"));
        let failure = match error.outcome() {
            Outcome::NoEffect => failure,
            Outcome::Unknown => {
                failure.hint("the command may have taken effect, or may still do so").status(EXIT_UNKNOWN_OUTCOME)
            }
        };
        anyhow::Error::new(error).context(failure)
    })
}
