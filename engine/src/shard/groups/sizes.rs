//! Estimates of the log space that a group uses, by which the controller balances the nodes.

use crate::stream::op::BatchOp;

/// Running totals of a group's records, since this process started.
#[derive(Debug, Default)]
pub(crate) struct GroupSizes {
    /// The size of the applied batches' frames.
    pub(crate) written_bytes: u64,
    /// The stored and the metered size of a sample of the records. Frame headers and compression make them differ.
    sampled_frames_bytes: u64,
    sampled_metered_bytes: u64,
}

impl GroupSizes {
    pub(super) fn add_batch(&mut self, op: &BatchOp) {
        self.written_bytes += u64::from(op.frame_bytes);
        self.add_sample(op.frame_bytes.into(), op.metered_bytes.into());
    }

    /// Records the two sizes of some of the group's records.
    pub(crate) const fn add_sample(&mut self, frames_bytes: u64, metered_bytes: u64) {
        self.sampled_frames_bytes += frames_bytes;
        self.sampled_metered_bytes += metered_bytes;
    }

    /// Returns the approximate size of the frames of records with this metered size.
    pub(crate) fn frames_bytes(&self, metered_bytes: u64) -> u64 {
        let scaled = u128::from(metered_bytes) * u128::from(self.sampled_frames_bytes);
        let bytes = scaled.checked_div(self.sampled_metered_bytes.into());
        bytes.map_or(metered_bytes, |bytes| u64::try_from(bytes).unwrap_or(u64::MAX))
    }
}
