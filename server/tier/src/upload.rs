//! Pipelined upload of a group's records from one log segment.
//!
//! Chunks are built and uploaded concurrently, as far as memory allows. One thread builds chunks more slowly than a
//! stream can be written, and object storage is slow for each request but accepts many in parallel.

use std::sync::Arc;

use engine::driver::{IoLimit, TierRequest};
use engine::event::{TierDone, UploadJob, UploadedChunk};
use tiering::{TierError, chunk_name};
use tokio::sync::oneshot;

use super::TierContext;
use super::low_priority::run_at_low_priority;
use super::memory::ChunkPermit;

/// One chunk's position in the upload pipeline: its memory, and the channels to its neighbours.
struct PipelineSlot {
    memory: ChunkPermit,
    /// Receives the plan for the next chunk before this chunk is built.
    next_job: oneshot::Sender<Option<UploadJob>>,
    /// Reports whether the previous chunk reached the point at which this chunk begins.
    previous_is_complete: Option<oneshot::Receiver<bool>>,
    /// Reports to the next chunk whether this chunk reached its planned end.
    is_complete: oneshot::Sender<bool>,
}

impl TierContext {
    pub(crate) async fn upload_segment(self: Arc<Self>, first: UploadJob, request: TierRequest) {
        let group = first.group;
        let request = Arc::new(request);
        let mut next = Some(first);
        let mut chunks = Vec::new();
        let mut previous_is_complete = None;
        while let Some(job) = next.take() {
            let memory = self.chunk_memory.acquire(request.shard, request.logs_dir()).await;
            let (next_job, planned) = oneshot::channel();
            let (is_complete, completion) = oneshot::channel();
            let slot = PipelineSlot {
                memory,
                next_job,
                previous_is_complete: previous_is_complete.replace(completion),
                is_complete,
            };
            chunks.push(tokio::spawn(Arc::clone(&self).build_and_upload(Arc::clone(&request), job, slot)));
            // Do not start more chunks while uploads are failing.
            next = planned.await.ok().flatten().filter(|_| self.health.accepts_uploads());
        }
        // Wait for all chunks, because the shard assumes that no upload is in progress once the job is done.
        let mut results = Vec::new();
        for chunk in chunks {
            results.push(chunk.await.unwrap_or_else(|error| Err(TierError::Unavailable(error.to_string()))));
        }
        let all = UploadedChunk::completed_prefix(results);
        // The request is still shared only if a thread panicked while holding it, and then the job has already failed.
        if let Some(request) = Arc::into_inner(request) {
            request.complete(TierDone::Uploaded(group, all));
        }
    }

    async fn build_and_upload(
        self: Arc<Self>,
        request: Arc<TierRequest>,
        job: UploadJob,
        slot: PipelineSlot,
    ) -> Result<UploadedChunk, TierError> {
        let PipelineSlot { mut memory, next_job, previous_is_complete, is_complete } = slot;
        let packing = self.packing;
        let io_limit = request.io_limit.clone();
        let building = run_at_low_priority(move || {
            // Ignore a read error here, because building the chunk reports the same error.
            let _ = next_job.send(request.next_upload(&job, packing).ok().flatten());
            request.build_chunk(&job, packing).map(|built| (built, job))
        });
        let thread_failed = || TierError::Unavailable("the chunk builder thread failed".to_owned());
        let ((stored, mut object), job) = building.await.ok_or_else(thread_failed)??;
        if let Some(previous_is_complete) = previous_is_complete
            && previous_is_complete.await != Ok(true)
        {
            return Err(TierError::Unavailable("the previous chunk ended early".to_owned()));
        }
        let _ = is_complete.send(stored.corrupt_row.is_none());
        if object.len() < object.capacity() / 2 {
            object.shrink_to_fit();
        }
        memory.shrink_to(object.capacity());
        self.upload_chunk(job, stored, object, io_limit).await
    }

    async fn upload_chunk(
        &self,
        job: UploadJob,
        stored: UploadedChunk,
        object: Vec<u8>,
        io_limit: IoLimit,
    ) -> Result<UploadedChunk, TierError> {
        if stored.chunk.is_some() {
            let name = chunk_name(job.group, job.id);
            let uploaded =
                self.upload_limiter.run(self.checked_upload(self.uploader.create(name, object.into(), io_limit))).await;
            uploaded.map_err(|failure| TierError::Unavailable(format!("tier upload failed: {failure}")))?;
            self.claim.mark_used();
        }
        Ok(stored)
    }
}
