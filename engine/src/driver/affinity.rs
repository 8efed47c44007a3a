//! Pinning of threads to CPUs.
//!
//! A thread inherits the affinity of the thread that starts it. Pin a thread only after it has started its helpers, or
//! have them call [`Affinity::restore`].

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The CPUs that a thread was allowed to use before it was pinned.
#[derive(Debug, Clone, Copy)]
pub struct Affinity(CpuSet);

impl Affinity {
    /// Returns the affinity of the calling thread. Logs a warning and returns `None` if the kernel does not report it.
    #[must_use]
    pub fn current() -> Option<Self> {
        let cpus = sched_getaffinity(None);
        cpus.inspect_err(|error| tracing::warn!(%error, "cannot read CPU affinity; thread is not pinned"))
            .ok()
            .map(Self)
    }

    /// Pins the calling thread to the allowed CPU at position `index`, wrapping around. A failure is logged.
    pub fn pin(&self, index: usize) {
        let Some(cpu) = (0..CpuSet::MAX_CPU).filter(|cpu| self.0.is_set(*cpu)).cycle().nth(index) else { return };
        let mut only = CpuSet::new();
        only.set(cpu);
        Self(only).restore();
    }

    /// Gives the calling thread this affinity. A failure is logged.
    pub fn restore(&self) {
        if let Err(error) = sched_setaffinity(None, &self.0) {
            tracing::warn!(%error, "cannot set CPU affinity");
        }
    }
}
