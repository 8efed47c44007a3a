//! Downloads and verifies a chunk for a shard. The download bypasses the caches, which could hide corruption.

use std::sync::Arc;
use std::time::Duration;

use engine::driver::TierRequest;
use engine::event::TierDone;
use engine::log::chunk_check::check_chunk;
use engine::log::tier_job::OmittedRecords;
use model::GroupId;
use tiering::{Chunk, Sink as _, TierError, chunk_name, progress};

use crate::TierContext;
use crate::low_priority::run_at_low_priority;

impl TierContext {
    pub(crate) async fn verify(self: Arc<Self>, group: GroupId, chunk: Chunk, request: TierRequest) {
        let mut result = self.download_and_check(group, chunk, &request).await;
        // If this bucket is not the real tier, as with an unmounted directory, a missing object is not lost.
        if let Err(TierError::Lost(reason)) = &result
            && self.may_be_wrong_bucket().await
        {
            result = Err(TierError::Unavailable(format!("the tier is unavailable: {reason}")));
        }
        match &result {
            Ok(_) => {}
            Err(error @ TierError::Lost(_)) => tracing::error!(%error, "a chunk has failed its verification"),
            Err(error @ TierError::Unavailable(_)) => tracing::debug!(%error, "cannot verify a chunk; retrying"),
        }
        request.complete(TierDone::Verified(group, chunk.id, result));
    }

    async fn download_and_check(
        &self,
        group: GroupId,
        chunk: Chunk,
        request: &TierRequest,
    ) -> Result<OmittedRecords, TierError> {
        let name = chunk_name(group, chunk.id);
        let mut memory = tokio::select! {
            memory = self.chunk_memory.acquire(request.shard, request.logs_dir()) => memory,
            error = self.wait_for_outage(&name) => return Err(error),
        };
        memory.shrink_to(usize::try_from(chunk.bytes + u64::from(chunk.frames_bytes)).unwrap_or(usize::MAX));
        let object = unless_stalled(self.read_cache.bucket().get_object(&name)).await?;
        let checked = run_at_low_priority(move || check_chunk(group, &chunk, object)).await;
        checked.ok_or_else(|| TierError::Unavailable("the thread that verifies a chunk failed".to_owned()))?
    }

    /// Returns once the bucket is unavailable. Uploads that hang keep their memory for much longer than the shard can
    /// postpone an eviction.
    async fn wait_for_outage(&self, name: &str) -> TierError {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let probe = unless_stalled(self.read_cache.bucket().get_range(name, 0..1)).await;
            if let Err(error) = TierError::unless_lost(probe) {
                return error;
            }
        }
    }

    pub(crate) async fn may_be_wrong_bucket(&self) -> bool {
        let check = progress::timeout(STALL_LIMIT, self.claim.is_wrong_bucket(self.read_cache.bucket())).await;
        !matches!(check, Some(Ok(false)))
    }
}

async fn unless_stalled<T>(request: impl Future<Output = Result<T, TierError>>) -> Result<T, TierError> {
    let stalled = || Err(TierError::Unavailable(format!("no response for {STALL_LIMIT:?}")));
    progress::timeout(STALL_LIMIT, request).await.unwrap_or_else(stalled)
}

/// A download without progress for this long fails, because the log is filling up meanwhile.
const STALL_LIMIT: Duration = Duration::from_secs(3);
/// The interval at which a job that waits for memory checks that the bucket responds.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
