//! The wall clock of this process: the machine's, unless most nodes of a cluster agree on another time. Whoever leads a group stamps and expires its
//! records, so one clock that jumps a month ahead would delete a month of them on all nodes.
//!
//! A time is kept as its *origin*: what that clock said when this machine was started. Setting the machine's clock does not move it.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// Milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    let machine_ms = machine_ms();
    agreed_ms().filter(|agreed_ms| agreed_ms.abs_diff(machine_ms) > APART_MS_MAX).unwrap_or(machine_ms)
}

/// The same, as the machine's clock says. One that is set before 1970 reads as 1970.
#[must_use]
pub fn machine_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    #[cfg(feature = "faults")]
    let now = now + super::faults::clock_ahead();
    now.as_secs() * 1000 + u64::from(now.subsec_millis())
}

/// The same, as nodes have agreed; none before they have.
#[must_use]
pub fn agreed_ms() -> Option<u64> {
    let origin_ms = Some(AGREED_ORIGIN_MS.load(Ordering::Relaxed)).filter(|origin_ms| *origin_ms != NONE)?;
    Some(u64::try_from(origin_ms.saturating_add(uptime_ms())).unwrap_or(0))
}

/// The origin of a clock that says this now.
#[must_use]
pub fn origin_ms(now_ms: u64) -> i64 {
    i64::try_from(now_ms).unwrap_or(i64::MAX) - uptime_ms()
}

/// Most nodes have clocks of this origin.
pub fn agree_on(origin_ms: i64) {
    AGREED_ORIGIN_MS.store(origin_ms, Ordering::Relaxed);
}

fn uptime_ms() -> i64 {
    let uptime = clock_gettime(ClockId::Boottime);
    uptime.tv_sec * 1000 + uptime.tv_nsec / 1_000_000
}

/// Clocks that are no further apart say the same.
pub const APART_MS_MAX: u64 = 2_000;
const NONE: i64 = i64::MIN;
static AGREED_ORIGIN_MS: AtomicI64 = AtomicI64::new(NONE);
