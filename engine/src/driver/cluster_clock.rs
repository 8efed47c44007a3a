//! The wall clock of this process: the system clock, unless a majority of the cluster agrees on a different time.
//!
//! The leader of a group timestamps and expires its records. Without this check, one clock that jumped a month ahead
//! would delete a month of records on all nodes.
//!
//! A clock is represented by its *origin*, which is its reading at the time this machine booted. Setting the system
//! clock does not change an origin. See ADR 0026.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// Returns the time in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    let system_ms = system_ms();
    correction_of(system_ms).unwrap_or(system_ms)
}

/// Returns the same clock as [`now_ms`], in microseconds. It advances in whole milliseconds while the system clock is
/// skewed.
#[must_use]
pub fn now_us() -> u64 {
    let system_us = u64::try_from(system_time().as_micros()).unwrap_or(u64::MAX);
    correction_of(system_us / 1000).map_or(system_us, |cluster_ms| cluster_ms.saturating_mul(1000))
}

/// Returns the system clock in milliseconds since the Unix epoch. A time before 1970 is returned as 0.
#[must_use]
pub fn system_ms() -> u64 {
    let now = system_time();
    now.as_secs() * 1000 + u64::from(now.subsec_millis())
}

/// Returns the cluster's time in milliseconds since the Unix epoch, or `None` before the nodes have agreed on one.
#[must_use]
pub fn cluster_ms() -> Option<u64> {
    let origin_ms = Some(CLUSTER_ORIGIN_MS.load(Ordering::Relaxed)).filter(|origin_ms| *origin_ms != NONE)?;
    Some(u64::try_from(origin_ms.saturating_add(uptime_ms())).unwrap_or(0))
}

/// Returns the origin of a clock that currently reads `now_ms`.
#[must_use]
pub fn origin_ms(now_ms: u64) -> i64 {
    i64::try_from(now_ms).unwrap_or(i64::MAX) - uptime_ms()
}

/// Sets the cluster's time to the origin on which a majority of nodes agree.
pub fn set_cluster_origin(origin_ms: i64) {
    CLUSTER_ORIGIN_MS.store(origin_ms, Ordering::Relaxed);
}

/// Returns the cluster's time in milliseconds, if `system_ms` is too far from it.
fn correction_of(system_ms: u64) -> Option<u64> {
    cluster_ms().filter(|cluster_ms| cluster_ms.abs_diff(system_ms) > SKEW_MS_MAX)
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
static CLUSTER_ORIGIN_MS: AtomicI64 = AtomicI64::new(NONE);
