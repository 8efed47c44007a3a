//! `millrace stream clear-epoch`: lets a stream accept all writers again (docs/guides/leases.md).

use client::ErrorCode;
use serde_json::json;

use super::manager::ManagerArgs;
use crate::address::StreamAddress;
use crate::endpoint::RETRY_TIME;
use crate::output::CommandError;

pub(super) async fn clear(args: &ManagerArgs, stream: &StreamAddress, epoch: u64) -> anyhow::Result<()> {
    let endpoint = args.connection.endpoint()?;
    let result = async { stream.handle(&endpoint.connect(RETRY_TIME).await?).clear_epoch(epoch).await };
    if let Err(error) = result.await {
        let mut failure = CommandError::new(format!("cannot clear the epoch of {stream}"));
        if error.code() == ErrorCode::EpochMismatch {
            failure = failure.hint("name that epoch, unless it belongs to the rightful writer");
        }
        return Err(anyhow::Error::new(error).context(failure));
    }
    args.output.print(&json!({ "cleared": true }), || format!("{stream} now has no epoch"))
}
