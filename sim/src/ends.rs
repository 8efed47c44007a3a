//! Conversion of effects into disk and tier jobs, and of completed jobs into events, for shards that share a tier.

use bytes::Bytes;
use engine::event::{Effect, Event, LogReadId, Proved, ReadFailure, TierDone, TierJob};

use crate::bucket::{Bucket, SLOW_DOWN};
use crate::disk::{Disk, Work, look_in, merge_in};
use crate::zones::Weather;

/// An injected bucket failure: the request is rejected, or it succeeds but its response is lost. In an upload of
/// several chunks, `Some(true)` fails the second chunk and `Some(false)` the first.
pub(crate) type Mishap = Option<bool>;

impl Work {
    /// Converts an effect into a disk or tier job. Any other effect is returned unchanged.
    #[expect(clippy::result_large_err, reason = "the effect is returned unchanged")]
    pub(crate) fn of(effect: Effect) -> Result<Self, Effect> {
        let small = |offset: u64| usize::try_from(offset).expect("simulated files are small");
        Ok(match effect {
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                Self::Write { lsn, segment, offset: small(offset), bytes }
            }
            Effect::ReadLog { id, segment, offset, len } => {
                Self::Read { id, segment, offset: small(offset), len: len as usize }
            }
            Effect::ReadTable { id, table, offset, len } => {
                Self::ReadTable { id, table, offset: small(offset), len: len as usize }
            }
            Effect::Table(job) => Self::Table(job),
            Effect::Tier(job) => Self::Tier(job),
            Effect::PrepareSegment { segment, recycled, header } => Self::Prepare { segment, recycled, header },
            Effect::Checkpoint(part) => Self::Checkpoint(part),
            Effect::Reply { .. }
            | Effect::Publish(_)
            | Effect::PublishLeader { .. }
            | Effect::PublishToken(_)
            | Effect::Pause
            | Effect::SetTimer { .. }
            | Effect::SendGroup { .. }
            | Effect::SendPeer { .. } => return Err(effect),
        })
    }
}

impl Disk {
    /// Returns the event, if any, for a [finished](Disk::finish) job. Tier jobs are performed at this point.
    pub(crate) fn told(&mut self, (work, read): (Work, Bytes), tier: &mut Bucket, mishap: Mishap) -> Option<Event> {
        let came = |id: LogReadId, len: usize| {
            let result = if read.len() == len { Ok(read) } else { Err(ReadFailure::Device("no such file".to_owned())) };
            Event::LogRead { id, result }
        };
        Some(match work {
            Work::Write { lsn, .. } => Event::ExtentDurable { lsn },
            Work::Read { id, len, .. } | Work::ReadTable { id, len, .. } => came(id, len),
            Work::Prepare { segment, .. } => Event::SegmentReady { segment },
            Work::Checkpoint(_) => Event::CheckpointWritten,
            Work::Table(job) => Event::TableDone(self.make(job)),
            Work::Tier(job) => Event::Tier(self.ask_tier(job, tier, mishap)?),
        })
    }

    /// Applies a job to the files immediately, without a completion event.
    pub(crate) fn perform(&mut self, work: Work) {
        let id = self.begin(work);
        if let Some((Work::Table(job), _)) = self.finish(id) {
            self.make(job);
        }
    }

    fn ask_tier(&self, job: TierJob, tier: &mut Bucket, mishap: Mishap) -> Option<TierDone> {
        let fails = mishap.is_some();
        Some(match job {
            TierJob::Store(cut) => {
                // One chunk is stored but reported as failed, and the chunks after it are not reported either.
                let unheard = mishap.map(|is_second| cut.id.number + u32::from(is_second));
                let all = cut.one_by_one(|cut| {
                    let (stored, object) = self.cut(cut)?;
                    if stored.chunk.is_some() {
                        tier.chunks.put(cut.group, cut.id, object);
                        tier.counts.chunks += 1;
                    }
                    unless(unheard == Some(cut.id.number), Ok(stored))
                });
                TierDone::Stored(cut.group, all)
            }
            TierJob::Merge(merge) => {
                let merged = merge_in(&mut tier.chunks, &merge);
                tier.counts.merged += u64::from(merged.is_ok());
                TierDone::Merged(unless(fails, merged))
            }
            TierJob::Read(id, wanted) => {
                tier.counts.reads += 1;
                let refused = || Err(tiering::Failure::NotNow(SLOW_DOWN.into()));
                TierDone::Read(id, if fails { refused() } else { Proved::find(&tier.chunks, &self.known, wanted) })
            }
            TierJob::Look(group, chunk, after) => {
                TierDone::Looked(unless(fails, look_in(&tier.chunks, (group, &chunk), after)))
            }
            TierJob::List(group) => TierDone::Listed(unless(fails, Ok(tier.list(group)))),
            TierJob::Delete(group, chunks) => {
                tier.delete(group, &chunks);
                tier.counts.deleted += chunks.len() as u64;
                return None;
            }
            TierJob::WriteThrough(job) => {
                let written = tier.write_through(&job, if fails { Weather::Rough } else { Weather::Mild });
                TierDone::WrittenThrough(job.group, job.id, written)
            }
            TierJob::Catalog(part) => {
                tier.write_catalog(part);
                TierDone::Written(unless(fails, Ok(())))
            }
            TierJob::Probe => TierDone::Probed(engine::event::BucketAccess { tier: !fails, express: true }),
            TierJob::Know(..) => unreachable!("chunk list updates are not jobs"),
        })
    }
}

/// Replaces a result with a bucket error if `fails` is set. The operation may still have taken effect.
fn unless<T>(fails: bool, result: Result<T, String>) -> Result<T, String> {
    if fails { Err(SLOW_DOWN.into()) } else { result }
}
