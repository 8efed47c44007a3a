//! The outages for which a backup has stopped waiting.
//!
//! A backup waits a minute for records that are unavailable. It cannot wait that long for each stream in a dead bucket,
//! but other failures still deserve that time, such as an election or the rebuild of an index table. The server's error
//! tells them apart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use commands::http::HttpError;

/// The causes of failures that have outlasted the retries of a request, each with the time of its latest failure.
#[derive(Debug, Default)]
pub(super) struct Outages(RefCell<BTreeMap<Cause, Instant>>);

/// The status of the server's error, or `None` without a response. The body tells an election from an unreachable
/// bucket, but a proxy's may differ each time, so only that of an error with a code counts.
type Cause = Option<(u16, Option<String>)>;

impl Outages {
    /// Records that a request was given up with `error`.
    pub(super) fn record(&self, error: &HttpError, now: Instant) {
        self.0.borrow_mut().insert(cause_of(error), now);
    }

    /// Returns true if `error` continues an outage, so that a retry would only cost time.
    pub(super) fn explain(&self, error: &HttpError, now: Instant) -> bool {
        self.0.borrow().get(&cause_of(error)).is_some_and(|failed_at| now < *failed_at + QUIET_MIN)
    }
}

fn cause_of(error: &HttpError) -> Cause {
    error.response().map(|response| (response.status, response.code().map(|_| response.body.clone())))
}

/// An outage has ended after this time without a failure. The waits therefore take at most half of a backup's time.
const QUIET_MIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use commands::http::ErrorResponse;

    use super::*;

    #[test]
    fn an_outage_explains_only_its_own_error_and_only_while_it_lasts() {
        let [unreachable, busy] = [502, 429].map(|status| HttpError::Status(ErrorResponse::new(status, b"")));
        let outages = Outages::default();
        let now = Instant::now();
        outages.record(&unreachable, now);
        assert!(outages.explain(&unreachable, now + QUIET_MIN / 2));
        assert!(!outages.explain(&busy, now));
        assert!(!outages.explain(&unreachable, now + QUIET_MIN));
    }
}
