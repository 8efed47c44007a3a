//! Busy polling: after it has acknowledged an append, a worker polls for the next request before it sleeps.
//!
//! Waking a sleeping CPU is a large part of the latency of a client that sends one append at a time. Polling avoids it,
//! but wastes the CPU if no request follows, and takes it from other threads if there are too few. The worker therefore
//! backs off exponentially after polls without a request, and pauses while it has to wait for a CPU itself. Linux's
//! guest halt polling adapts in a similar way.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cli::cpu_quota;
use node::settings::Settings;
use node::shard_client::ShardClient;
use telemetry::metrics::WorkerMetrics;
use tokio::sync::Notify;
use tokio::task::yield_now;

/// The state that the runtime's hook shares with the polling task. Only the worker's thread uses it.
pub(super) struct BusyPoll {
    time_max: Duration,
    metrics: Arc<WorkerMetrics>,
    /// The next poll starts when the worker has acknowledged this many appends.
    due_at_appends: AtomicU64,
    due: Notify,
}

/// Decides how many appends pass without a poll.
#[derive(Default)]
struct Backoff {
    skipped_appends: u64,
}

/// Detects a shortage of CPUs by the time that this thread has waited for one.
struct CpuContention {
    schedstat: File,
    sampled_at: Instant,
    waited: Duration,
    is_contended: bool,
}

impl BusyPoll {
    pub(super) fn new(settings: &Settings, metrics: Arc<WorkerMetrics>) -> Self {
        // If polling exhausted a quota, the kernel would stop all threads for the rest of the quota's period.
        let quota_cores = cpu_quota::process_cores(Path::new("/proc/self"));
        let fits_quota = quota_cores.is_none_or(|cores| cores >= f64::from(settings.workers) + 1.);
        let time_max = if fits_quota { settings.busy_poll.0 } else { Duration::ZERO };
        Self { time_max, metrics, due_at_appends: AtomicU64::new(NEVER), due: Notify::new() }
    }

    /// Starts a poll if one is due. The runtime calls this before it sleeps.
    pub(super) fn before_sleep(&self) {
        if self.metrics.appends_total.get() >= self.due_at_appends.load(Ordering::Relaxed) {
            self.due_at_appends.store(NEVER, Ordering::Relaxed);
            self.due.notify_one();
        }
    }

    /// Runs the polls. Returns at once if they are disabled, or if the kernel does not report waits for a CPU.
    pub(super) async fn run(&self, shard_client: &ShardClient) {
        if self.time_max.is_zero() {
            return;
        }
        let Some(mut contention) = CpuContention::open() else { return };
        let mut backoff = Backoff::default();
        let mut due_at_appends = 1;
        loop {
            self.due_at_appends.store(due_at_appends, Ordering::Relaxed);
            self.due.notified().await;
            let appends = self.metrics.appends_total.get();
            let has_paid = !contention.check() && self.poll(shard_client).await;
            due_at_appends = appends + backoff.appends_until_next_poll(has_paid);
        }
    }

    /// Keeps the runtime awake until a request arrives. Returns false if none does in time.
    async fn poll(&self, shard_client: &ShardClient) -> bool {
        let deadline = Instant::now() + self.time_max;
        let requests_count = shard_client.local_requests_count();
        while Instant::now() < deadline {
            // The runtime runs all other tasks and checks the sockets before it resumes this one.
            yield_now().await;
            if shard_client.local_requests_count() != requests_count {
                return true;
            }
        }
        false
    }
}

impl Backoff {
    fn appends_until_next_poll(&mut self, has_paid: bool) -> u64 {
        if has_paid {
            self.skipped_appends /= 2;
            return 1;
        }
        self.skipped_appends = (2 * self.skipped_appends + 1).min(SKIPPED_APPENDS_MAX);
        1 + self.skipped_appends
    }
}

impl CpuContention {
    fn open() -> Option<Self> {
        let schedstat = File::open("/proc/thread-self/schedstat").ok()?;
        let waited = read_wait_time(&schedstat)?;
        Some(Self { schedstat, sampled_at: Instant::now(), waited, is_contended: false })
    }

    /// Returns true if the thread has recently waited for more than a tenth of the time.
    fn check(&mut self) -> bool {
        let elapsed = self.sampled_at.elapsed();
        if elapsed >= SAMPLE_INTERVAL {
            let waited = read_wait_time(&self.schedstat).unwrap_or(self.waited);
            self.is_contended = waited.saturating_sub(self.waited) > elapsed / 10;
            self.waited = waited;
            self.sampled_at = Instant::now();
        }
        self.is_contended
    }
}

/// Returns the total time for which a thread was runnable but not running.
fn read_wait_time(schedstat: &File) -> Option<Duration> {
    let mut text = [0; 96];
    let len = schedstat.read_at(&mut text, 0).ok()?;
    let nanoseconds = std::str::from_utf8(&text[..len]).ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

const NEVER: u64 = u64::MAX;
/// While polls do not pay, one follows after this many appends without.
const SKIPPED_APPENDS_MAX: u64 = 255;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_become_rare_while_they_do_not_pay_and_resume_after_one_that_does() {
        let mut backoff = Backoff::default();
        let gaps: Vec<_> = (0..10).map(|_| backoff.appends_until_next_poll(false)).collect();
        assert_eq!(gaps, [2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
        assert_eq!(backoff.appends_until_next_poll(true), 1);
    }
}
