//! Conversion of effects into disk and tier jobs, and of completed jobs into events, for shards that share a tier.

use bytes::Bytes;
use engine::event::{Effect, Event, LogReadId, ReadFailure, TierDone, TierJob, VerifiedFrames};
use engine::log::chunk_check::verify_in_memory;
use tiering::TierError;

use crate::bucket::{Bucket, slow_down_error};
use crate::disk::{Disk, DiskJob, list_chunk_streams, merge_chunks};

/// An injected bucket failure: the request is rejected, or it succeeds but its response is lost. In an upload of
/// several chunks, `Some(true)` fails the second chunk and `Some(false)` the first.
pub(crate) type BucketFault = Option<bool>;

impl DiskJob {
    /// Converts an effect into a disk or tier job. Any other effect is returned unchanged.
    #[expect(clippy::result_large_err, reason = "the effect is returned unchanged")]
    pub(crate) fn from_effect(effect: Effect) -> Result<Self, Effect> {
        let to_usize = |offset: u64| usize::try_from(offset).expect("simulated files are small");
        Ok(match effect {
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                Self::Write { lsn, segment, offset: to_usize(offset), bytes }
            }
            Effect::ReadLog { id, segment, offset, len } => {
                Self::Read { id, segment, offset: to_usize(offset), len: len as usize }
            }
            Effect::ReadTable { id, table, offset, len } => {
                Self::ReadTable { id, table, offset: to_usize(offset), len: len as usize }
            }
            Effect::Table(job) => Self::Table(job),
            Effect::Tier(job) => Self::Tier(job),
            Effect::PrepareSegment { segment, recycled, zeros_from, header } => {
                Self::Prepare { segment, recycled, zeros_from: to_usize(zeros_from), header }
            }
            Effect::RemoveSegment(segment) | Effect::EraseSegment(segment) => Self::Remove(segment),
            Effect::Checkpoint(part) => Self::Checkpoint(part),
            Effect::Reply { .. }
            | Effect::PublishBasin(_)
            | Effect::PublishLeader { .. }
            | Effect::PublishReplicas
            | Effect::PublishToken(_)
            | Effect::PublishRows(_)
            | Effect::RaiseLevel(_)
            | Effect::LogEviction(_)
            | Effect::Pause
            | Effect::SetTimer { .. }
            | Effect::SendGroup { .. }
            | Effect::SendHeartbeat { .. }
            | Effect::SendPeer { .. } => return Err(effect),
        })
    }
}

impl Disk {
    /// Returns the event, if any, for a [finished](Disk::finish) job. Tier jobs are performed at this point.
    pub(crate) fn completion_event(
        &mut self,
        work: DiskJob,
        read: Bytes,
        tier: &mut Bucket,
        fault: BucketFault,
    ) -> Option<Event> {
        let has_failed = read.is_empty();
        let is_truncated = |segment, end| has_failed && self.file_bytes(segment).is_some_and(|bytes| bytes < end);
        let read_event = |id: LogReadId, len: usize| {
            let result = if read.len() == len { Ok(read) } else { Err(ReadFailure::Device("no such file".to_owned())) };
            Event::LogRead { id, result }
        };
        Some(match work {
            DiskJob::Write { lsn, .. } => Event::ExtentDurable { lsn },
            DiskJob::Read { id, segment, offset, len } if is_truncated(segment, offset + len) => {
                Event::LogRead { id, result: Err(ReadFailure::Truncated("the file is too short".to_owned())) }
            }
            DiskJob::Read { id, len, .. } | DiskJob::ReadTable { id, len, .. } => read_event(id, len),
            DiskJob::Prepare { segment, .. } => Event::SegmentReady { segment },
            DiskJob::Remove(_) => Event::SegmentRemoved(Ok(())),
            DiskJob::Checkpoint(_) => Event::CheckpointWritten,
            DiskJob::Table(job) => {
                self.find_table_failure(&job).unwrap_or_else(|| Event::TableDone(self.run_table_job(job)))
            }
            DiskJob::Tier(job) => Event::Tier(self.run_tier_job(job, tier, fault)?),
        })
    }

    /// Applies a job to the files immediately, without a completion event.
    pub(crate) fn perform(&mut self, work: DiskJob) {
        let id = self.submit(work);
        if let Some((DiskJob::Table(job), _)) = self.finish(id) {
            self.run_table_job(job);
        }
    }

    fn run_tier_job(&self, job: TierJob, tier: &mut Bucket, fault: BucketFault) -> Option<TierDone> {
        let fails = fault.is_some();
        Some(match job {
            TierJob::Upload(upload) => {
                // One chunk is stored but reported as failed, and the chunks after it are not reported either.
                let failed_number = fault.map(|is_second| upload.id.number + u32::from(is_second));
                let all = upload.run_sequentially(|upload| {
                    let (stored, object) = self.build_chunk(upload)?;
                    if let Some(chunk) = stored.chunk {
                        tier.counts.uploaded_bytes += chunk.bytes;
                        tier.chunks.put(upload.group, upload.id, object);
                        tier.counts.chunks += 1;
                    }
                    fail_if(failed_number == Some(upload.id.number), Ok(stored))
                });
                TierDone::Uploaded(upload.group, all)
            }
            TierJob::Merge(merge) => {
                let merged = merge_chunks(&mut tier.chunks, &merge);
                tier.counts.merged += u64::from(merged.is_ok());
                tier.counts.uploaded_bytes += merged.as_ref().map_or(0, |chunk| chunk.bytes);
                TierDone::Merged(fail_if(fails, merged))
            }
            TierJob::CheckHistory(check) => {
                TierDone::HistoryChecked(check.leader, fail_if(fails, tier.check_history(&check)))
            }
            TierJob::ReadAbandonment(leader) => TierDone::AbandonmentRead(leader, fail_if(fails, Ok(tier.abandonment))),
            TierJob::SetDiverged(_) => panic!("a false alarm has halted a deployment that runs on no old copy"),
            TierJob::Adopt(job) => TierDone::Adopted(job.leader, fail_if(fails, tier.adopt(&job))),
            TierJob::Read(id, wanted) => {
                tier.counts.reads += 1;
                let rejected = || Err(slow_down_error());
                TierDone::Read(
                    id,
                    if fails { rejected() } else { VerifiedFrames::find(&tier.chunks, &self.known_chunks, &wanted) },
                )
            }
            TierJob::Survey(job) => TierDone::Surveyed(
                job.id,
                fail_if(fails, tier.chunks.survey(&self.known_chunks, job.query, job.distant_max)),
            ),
            TierJob::ListStreams(group, chunk, after) => {
                TierDone::StreamsListed(fail_if(fails, list_chunk_streams(&tier.chunks, group, &chunk, after)))
            }
            TierJob::Verify(group, chunk) if fails => TierDone::Verified(group, chunk.id, Err(slow_down_error())),
            TierJob::Verify(group, chunk) => verify_in_memory(&tier.chunks, group, &chunk),
            TierJob::Examine(job) if fails => TierDone::Examined(job.group, job.chunk.id, Err(slow_down_error())),
            TierJob::Examine(job) => job.perform_in_memory(&tier.chunks),
            TierJob::ReadHeader(group, chunk) => TierDone::HeaderRead(fail_if(
                fails,
                tier.chunks.get_range(group, chunk, 0..tiering::HEADER_BYTES as u64),
            )),
            TierJob::ListGcCandidates(group) => TierDone::GcCandidatesListed(fail_if(fails, Ok(tier.list(group)))),
            TierJob::Delete(group, chunks) => {
                tier.delete(group, &chunks);
                tier.counts.deleted += chunks.len() as u64;
                return None;
            }
            TierJob::Note(job) => {
                tier.write_note(&job, fails);
                TierDone::NoteWritten(job.group, job.id, fail_if(fails, Ok(())))
            }
            TierJob::Catalog(part) => TierDone::CatalogWritten(fail_if(fails, tier.write_catalog(&part))),
            TierJob::Probe => TierDone::Probed(engine::event::BucketAccess { tier: !fails, express: true }),
            TierJob::UpdateChunks(..) => unreachable!("chunk list updates are not jobs"),
        })
    }
}

/// Replaces a result with a bucket error if `fails` is set. The operation may still have taken effect.
fn fail_if<T>(fails: bool, result: Result<T, TierError>) -> Result<T, TierError> {
    if fails { Err(slow_down_error()) } else { result }
}
