//! The parameter `fail_on_gap`, with which a read fails instead of passing removed records
//! (docs/contributors/design/clients.md#gaps).

use api::query::ReadQuery;
use api::{ApiError, Code};
use engine::event::ReadReply;

/// The behaviour of a read at records that were trimmed, have expired or are marked as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapRule {
    /// It continues after them, as in S2.
    Pass,
    Fail,
}

impl GapRule {
    pub(super) const fn of(query: &ReadQuery) -> Self {
        if query.fail_on_gap { Self::Fail } else { Self::Pass }
    }

    /// Checks a shard's reply to a read from `seq_num`.
    ///
    /// # Errors
    /// 410 `records_removed`.
    pub(super) fn check(self, seq_num: u64, reply: &ReadReply) -> Result<(), ApiError> {
        if self == Self::Pass || reply.trim_point <= seq_num {
            return Ok(());
        }
        let last = reply.trim_point - 1;
        let message = if seq_num == last {
            format!("record {seq_num} was trimmed, has expired or is lost")
        } else {
            format!("records {seq_num} to {last} were trimmed, have expired or are lost")
        };
        Err(ApiError::new(Code::RecordsRemoved, message))
    }
}
