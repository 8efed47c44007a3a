//! The admission of a consumer's fetches. Its connection counts as one S2 read session of its token and basin.

use std::time::Duration;

use node::rate_limit::SessionPermit;
use node::usage::Meter;

use crate::context::RequestContext;

/// The session limits and the metering of one connection.
#[derive(Default)]
pub(super) struct Admission {
    permit: Option<SessionPermit>,
    /// The last minute that was metered as a read operation.
    metered_minute: u32,
}

impl Admission {
    /// Admits a fetch, and meters the connection as a read session.
    ///
    /// # Errors
    /// The time for which the client gets no records, because a session limit is reached.
    pub(super) fn admit(&mut self, cx: &RequestContext) -> Result<(), Duration> {
        if self.permit.is_none() {
            let permit = cx.worker().rate_limiter.acquire_basin_permit(&cx.access, &cx.basin.name);
            self.permit = Some(permit.map_err(|exceeded| Duration::from_nanos(exceeded.retry_after_ns))?);
        }
        let meters = &cx.services().meters;
        if std::mem::replace(&mut self.metered_minute, meters.minute()) != meters.minute() {
            meters.record_basin(cx.basin.id, &cx.basin.name, Meter::READ_STREAMING, 1);
        }
        Ok(())
    }
}
