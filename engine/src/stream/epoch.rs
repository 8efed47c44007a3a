//! The epoch of a stream, with which it rejects a former writer (docs/contributors/design/keys-and-epochs.md).
//!
//! The leader checks each append against the pending epoch, and logs a higher one in the same entry as its batch.

use model::{Batch, Epoch, Rejected, StreamId};

use crate::stream::pending::StreamView;
use crate::stream::table::StreamTable;

/// The epoch of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendEpoch {
    /// The epoch.
    pub epoch: Epoch,
    /// True if the client has the permission `fence`, without which the epoch must equal the stream's.
    pub may_raise: bool,
}

/// Checks the epoch of an append. Returns the epoch to log with the batch, if it raises that of the stream.
pub(crate) fn admit_epoch(
    stream: StreamView<'_>,
    batch: &Batch,
    given: Option<AppendEpoch>,
) -> Result<Option<Epoch>, Rejected> {
    let current = stream.epoch();
    let Some(AppendEpoch { epoch, may_raise }) = given else {
        return match current {
            Some(current) if batch.has_data() => Err(Rejected::EpochMismatch(current)),
            Some(_) | None => Ok(None),
        };
    };
    match current {
        Some(current) if epoch < current => Err(Rejected::EpochMismatch(current)),
        Some(current) if epoch == current => Ok(None),
        Some(_) | None if may_raise => Ok(Some(epoch)),
        Some(_) | None => Err(Rejected::EpochRaiseDenied),
    }
}

impl StreamTable {
    /// Applies a new epoch, or its removal.
    pub(crate) fn set_epoch(&mut self, id: StreamId, epoch: Option<Epoch>) {
        if let Some(stream) = self.get_mut(id) {
            stream.set_epoch(epoch);
            let level = stream.required_level();
            self.require(level);
        }
    }
}
