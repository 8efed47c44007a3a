//! Callbacks by which a shard's thread wakes the tasks that wait for a change of shared state.

use std::fmt;
use std::sync::{Mutex, PoisonError};

/// The listeners of one shared directory. They are never removed.
#[derive(Default)]
pub(super) struct Listeners(Mutex<Vec<Box<dyn Fn() + Send>>>);

impl Listeners {
    pub(super) fn add(&self, listener: impl Fn() + Send + 'static) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(listener));
    }

    pub(super) fn notify(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|listener| listener());
    }
}

impl fmt::Debug for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").finish_non_exhaustive()
    }
}
