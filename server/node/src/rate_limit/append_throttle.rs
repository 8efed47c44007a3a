//! Throttling of append sessions by rate limits.
//!
//! A unary append over the limit is rejected, but a session is delayed, as in S2. Its inputs are ordered, so rejecting
//! one would discard everything that the client sent after it.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

use crate::rate_limit::{LimitExceeded, LimitKeys, RateLimiter};

/// The wait of one batch for admission. The default value has made no attempt yet.
#[derive(Default)]
pub struct AppendThrottle {
    rejections_count: u32,
    first_rejected_at: Option<Instant>,
    sleep: Option<Pin<Box<Sleep>>>,
    /// The time of the next attempt, unless the overrides get another version than this one.
    retry: Option<(Instant, u64)>,
}

impl AppendThrottle {
    /// Returns ready when the batch is admitted, or with an error after [`WAIT_MAX`].
    pub fn poll_admitted(
        &mut self,
        rate_limiter: &RateLimiter,
        limit_keys: &LimitKeys,
        metered_bytes: u64,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), LimitExceeded>> {
        loop {
            if let Some(sleep) = &mut self.sleep {
                ready!(sleep.as_mut().poll(cx));
                if let Some((retry_at, version)) = self.retry
                    && sleep.deadline() < retry_at
                    && version == rate_limiter.overrides_version()
                {
                    sleep.as_mut().reset(retry_at.min(Instant::now() + RECHECK_INTERVAL));
                    continue;
                }
            }
            let version = rate_limiter.overrides_version();
            let Err(exceeded) = rate_limiter.admit_queued(limit_keys, metered_bytes, self.rejections_count) else {
                return Poll::Ready(Ok(()));
            };
            self.rejections_count += 1;
            let now = Instant::now();
            let deadline = *self.first_rejected_at.get_or_insert(now) + WAIT_MAX;
            if now >= deadline {
                return Poll::Ready(Err(exceeded));
            }
            let retry_at = deadline.min(now + Duration::from_nanos(exceeded.retry_after_ns));
            self.retry = Some((retry_at, version));
            let until = retry_at.min(now + RECHECK_INTERVAL);
            match &mut self.sleep {
                Some(sleep) => sleep.as_mut().reset(until),
                none => *none = Some(Box::pin(tokio::time::sleep_until(until))),
            }
        }
    }
}

/// No client waits longer than this for an ack. After this time the session ends with 429 `rate_limited`, and the batch
/// is not applied.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The time within which a waiting batch notices that its limits have changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use telemetry::metrics::page::Exporter;
    use telemetry::metrics::{WorkerMetrics, collect};

    use super::*;
    use crate::auth::Access;
    use crate::rate_limit::SharedLimits;
    use crate::rate_limit::setting::ScopeLimits;

    fn rate_limiter(stream: &str) -> (RateLimiter, LimitKeys, Arc<WorkerMetrics>) {
        let stream = stream.parse().expect("limits");
        let metrics: Arc<WorkerMetrics> = Arc::default();
        let rate_limiter = RateLimiter::new(
            SharedLimits::new([&ScopeLimits::off(), &ScopeLimits::off(), &stream], Arc::default()),
            Arc::clone(&metrics),
        );
        let basin = model::BasinName::try_from("a-basin-of-ours").expect("a name");
        let limit_keys = rate_limiter.keys(&Access::Open, &basin, &model::StreamName::try_from("s").expect("a name"));
        (rate_limiter, limit_keys, metrics)
    }

    #[tokio::test]
    async fn a_batch_waits_for_its_turn_and_is_counted_once() {
        let (rate_limiter, limit_keys, metrics) = rate_limiter("appends-per-second=20, burst=1ms");
        let started = std::time::Instant::now();
        for _ in 0..4 {
            let mut throttle = AppendThrottle::default();
            let admitted = poll_fn(|cx| throttle.poll_admitted(&rate_limiter, &limit_keys, 10, cx)).await;
            assert_eq!(admitted, Ok(()));
        }
        assert!(started.elapsed() >= Duration::from_millis(150), "one at once and three at 50 ms");
        let page = Exporter::new(move |page| collect::workers(page, std::slice::from_ref(&metrics))).render();
        assert!(page.contains("millrace_rate_limit_waits_total{scope=\"stream\",kind=\"appends\"} 3\n"), "{page}");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_bounded() {
        let (rate_limiter, limit_keys, _) = rate_limiter("bytes-per-second=1");
        rate_limiter.admit(&limit_keys, 1 << 20).expect("larger than the burst, but the bucket is full");
        let mut throttle = AppendThrottle::default();
        let started = Instant::now();
        let result = poll_fn(|cx| throttle.poll_admitted(&rate_limiter, &limit_keys, 10, cx)).await;
        assert!(result.is_err());
        assert_eq!(started.elapsed().as_secs(), WAIT_MAX.as_secs());
    }
}
