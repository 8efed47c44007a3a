//! The limits on a consumer's connection, which are those of an S2 read session: the session limits of its token and
//! basin, and the rate for catching up while append latency suffers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine::stream::StreamKey;
use model::GroupId;
use node::rate_limit::SessionPermit;
use node::rate_limit::catch_up::{CatchUp, CatchUpProgress};
use node::usage::Meter;
use tokio::time::Instant;

use super::reader::PartitionReader;
use crate::context::RequestContext;

/// The limiter state of one connection.
#[derive(Default)]
pub(super) struct Pacing {
    permit: Option<SessionPermit>,
    /// The last minute that was metered as a read operation.
    metered_minute: u32,
    /// The partitions that are catching up while reads are throttled, each with the time of its next read.
    catching_up: BTreeMap<StreamKey, (CatchUp, Instant)>,
}

impl Pacing {
    /// Admits a fetch, and meters the connection as a read session.
    ///
    /// # Errors
    /// The time for which the client gets no records, because a session limit is reached.
    pub(super) fn admit(&mut self, cx: &RequestContext) -> Result<(), Duration> {
        if self.permit.is_none() {
            let permit = cx.worker().rate_limiter.acquire_basin_permit(cx.access.principal(), &cx.basin.name);
            self.permit = Some(permit.map_err(|exceeded| Duration::from_nanos(exceeded.retry_after_ns))?);
        }
        let meters = &cx.services().meters;
        if std::mem::replace(&mut self.metered_minute, meters.minute()) != meters.minute() {
            meters.record_basin(cx.basin.id, &cx.basin.name, Meter::READ_STREAMING, 1);
        }
        self.catching_up.retain(|(group, _), _| is_throttled(cx, *group));
        Ok(())
    }

    /// Returns the time before which a partition must not be read, if that is in the future.
    pub(super) fn paused_until(&self, stream: StreamKey) -> Option<Instant> {
        self.catching_up.get(&stream).map(|(_, resume_at)| *resume_at).filter(|resume_at| *resume_at > Instant::now())
    }

    /// Charges `bytes` of a response to the catch-up rate, unless they have brought the consumer to the tail.
    pub(super) fn record_response(&mut self, cx: &RequestContext, reader: &PartitionReader, bytes: usize) {
        let is_paced = bytes > 0 && is_throttled(cx, reader.stream_key().0);
        let Some(rate) = cx.worker().catch_up_rate.as_ref().filter(|_| is_paced) else { return };
        if !reader.is_behind() {
            self.catching_up.remove(&reader.stream_key());
            return;
        }
        if self.catching_up.len() >= PARTITIONS_MAX && !self.catching_up.contains_key(&reader.stream_key()) {
            self.catching_up.pop_first();
        }
        let progress =
            CatchUpProgress { next_seq_num: reader.buffer.offset(), tail_seq_num: reader.status.tail.seq_num };
        let (entry, now) = (self.catching_up.entry(reader.stream_key()), Instant::now());
        let (catch_up, resume_at) = entry.or_insert_with(|| (CatchUp::new(Rc::clone(rate), progress), now));
        *resume_at = catch_up.record_read(now, bytes, progress);
    }
}

/// Returns true while consumers that are behind in the streams of `group` must slow down.
pub(super) fn is_throttled(cx: &RequestContext, group: GroupId) -> bool {
    cx.worker().catch_up_rate.is_some() && cx.services().shard_client.is_group_throttled(group)
}

/// Partitions that are paced for one connection. Beyond this, one is forgotten and gets an unpaced read.
const PARTITIONS_MAX: usize = 1024;
