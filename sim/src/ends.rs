//! Work of a shard whose tier others share, from the effect that begins it to the event that tells of its end.

use bytes::Bytes;
use engine::event::{Effect, Event, LogReadId, Proved, ReadFailure, TierDone, TierJob};

use crate::bucket::{Bucket, SLOW_DOWN};
use crate::disk::{Disk, Work, look_in, merge_in};
use crate::zones::Weather;

/// A bucket refuses, or has done it and does not say so: of several chunks with the second one if this is true, else with the first.
pub(crate) type Mishap = Option<bool>;

impl Work {
    /// What an effect gives a disk or a bucket to do; or the effect, if it is for others.
    #[expect(clippy::result_large_err, reason = "it is given back whole")]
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
    /// What a shard hears of work that is [finished](Disk::finish), if anything. What is asked of the tier is done now.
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

    /// Does something to its files at once, of which nobody hears.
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
                // One of them is there, and nobody was told; nor of those behind it.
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
            TierJob::Know(..) => unreachable!("that is no work"),
        })
    }
}

/// What a bucket answers, which may refuse, or have done it and not said so.
fn unless<T>(fails: bool, result: Result<T, String>) -> Result<T, String> {
    if fails { Err(SLOW_DOWN.into()) } else { result }
}
