//! The wall clock of this process, which is protected from a wrong system clock in two ways.
//!
//! The leader of a group timestamps and expires its records, so one clock that jumped a month ahead would delete a
//! month of records on all nodes. Each node therefore delays large steps of its system clock ([`StepGuard`]). It also
//! prefers the time on which a majority of the cluster agrees.
//!
//! A clock is represented by its *origin*, which is its reading at the time this machine booted. An origin stays the
//! same while its clock runs, also through a suspension of the machine.
//! See docs/contributors/design/peers.md#stale-directories-and-clocks.

mod step_guard;

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

pub use self::step_guard::{STEP_DELAY, STEP_MS_MAX, StepGuard};

/// One of the two wall clocks of a node. The cluster agrees on each of them separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WallClock {
    /// The system clock.
    System,
    /// The system clock without the large steps that have not lasted for [`STEP_DELAY`] yet.
    Steady,
}

impl WallClock {
    /// Both clocks.
    pub const ALL: [Self; 2] = [Self::System, Self::Steady];

    /// Returns this node's reading in Unix milliseconds, unless it is too far from that of the cluster.
    #[must_use]
    pub fn now_ms(self) -> u64 {
        self.at(system_ms())
    }

    /// Returns this node's own reading in Unix milliseconds. A time before 1970 is returned as 0.
    #[must_use]
    pub fn local_ms(self) -> u64 {
        self.local_at(system_ms())
    }

    /// Returns the cluster's reading in Unix milliseconds, or `None` before the nodes have agreed on one.
    #[must_use]
    pub fn cluster_ms(self) -> Option<u64> {
        read(self.cluster_origin())
    }

    /// Sets the cluster's reading to the origin on which a majority of nodes agree.
    pub fn set_cluster_origin(self, origin_ms: i64) {
        self.cluster_origin().store(origin_ms, Ordering::Relaxed);
    }

    fn at(self, system_ms: u64) -> u64 {
        match self.cluster_ms() {
            Some(cluster_ms) if cluster_ms.abs_diff(system_ms) > SKEW_MS_MAX => cluster_ms,
            Some(_) => system_ms,
            None => self.local_at(system_ms),
        }
    }

    fn local_at(self, system_ms: u64) -> u64 {
        let trusted_ms = match self {
            Self::System => None,
            Self::Steady => read(&TRUSTED_ORIGIN_MS),
        };
        trusted_ms.filter(|trusted_ms| trusted_ms.abs_diff(system_ms) > STEP_MS_MAX).unwrap_or(system_ms)
    }

    fn cluster_origin(self) -> &'static AtomicI64 {
        &CLUSTER_ORIGINS_MS[self as usize]
    }
}

/// Returns the time for timestamps and deletions, in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    WallClock::Steady.now_ms()
}

/// Returns the same clock as [`now_ms`], in microseconds. It advances in whole milliseconds while it differs from the
/// system clock.
#[must_use]
pub fn now_us() -> u64 {
    let system_us = u64::try_from(system_time().as_micros()).unwrap_or(u64::MAX);
    let steady_ms = WallClock::Steady.at(system_us / 1000);
    if steady_ms == system_us / 1000 { system_us } else { steady_ms.saturating_mul(1000) }
}

/// Returns the later of both clocks in Unix milliseconds. During a step either may be right, and a credential must not
/// outlast its expiry by the right one.
#[must_use]
pub fn latest_ms() -> u64 {
    let system_ms = system_ms();
    WallClock::Steady.at(system_ms).max(WallClock::System.at(system_ms))
}

/// Returns the milliseconds by which [`WallClock::System`] is ahead of [`now_ms`], while a step is being delayed.
#[must_use]
pub fn delayed_step_ms() -> Option<i64> {
    let system_ms = system_ms();
    let step_ms = WallClock::System.at(system_ms).wrapping_sub(WallClock::Steady.at(system_ms)).cast_signed();
    (step_ms.unsigned_abs() > STEP_MS_MAX).then_some(step_ms)
}

/// Lets [`WallClock::Steady`] follow the system clock. A server calls this periodically, always with the same guard.
/// Before the first call, no step is delayed.
pub fn follow_system_clock(guard: &mut StepGuard) {
    #[cfg(feature = "faults")]
    let delay = super::faults::step_delay().unwrap_or(STEP_DELAY);
    #[cfg(not(feature = "faults"))]
    let delay = STEP_DELAY;
    let trusted_ms = guard.observe(system_ms().cast_signed(), uptime_ms(), delay);
    TRUSTED_ORIGIN_MS.store(trusted_ms.unwrap_or(NONE), Ordering::Relaxed);
}

/// Returns the origin of a clock that currently reads `now_ms`.
#[must_use]
pub fn origin_ms(now_ms: u64) -> i64 {
    i64::try_from(now_ms).unwrap_or(i64::MAX) - uptime_ms()
}

/// Returns the current reading of the clock with this origin, if it has one.
fn read(origin_ms: &AtomicI64) -> Option<u64> {
    let origin_ms = Some(origin_ms.load(Ordering::Relaxed)).filter(|origin_ms| *origin_ms != NONE)?;
    Some(u64::try_from(origin_ms.saturating_add(uptime_ms())).unwrap_or(0))
}

fn system_ms() -> u64 {
    let now = system_time();
    now.as_secs() * 1000 + u64::from(now.subsec_millis())
}

fn system_time() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    #[cfg(feature = "faults")]
    let now = now + super::faults::clock_offset();
    now
}

fn uptime_ms() -> i64 {
    let uptime = clock_gettime(ClockId::Boottime);
    uptime.tv_sec * 1000 + uptime.tv_nsec / 1_000_000
}

/// Maximum difference between two clocks that count as synchronized, in milliseconds.
pub const SKEW_MS_MAX: u64 = 2_000;
const NONE: i64 = i64::MIN;
/// The cluster's origin of each [`WallClock`].
static CLUSTER_ORIGINS_MS: [AtomicI64; 2] = [AtomicI64::new(NONE), AtomicI64::new(NONE)];
/// The latest result of the [`StepGuard`].
static TRUSTED_ORIGIN_MS: AtomicI64 = AtomicI64::new(NONE);
