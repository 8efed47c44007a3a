//! The node's directory of committed Kafka topics and brokers, and of the feature level. Workers read it without a
//! request to a shard.
//!
//! Guarantee: a change is visible here before any reply that the shard sends after the change.

use std::fmt;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use coordinators::registry::RegistryView;

use crate::event::RowChange;

/// The decoded keyed rows of the metadata group.
#[derive(Default)]
pub struct ClusterDirectory {
    view: RwLock<RegistryView>,
    listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

impl ClusterDirectory {
    /// Returns the current view. The guard blocks the shard, so it must never be held across an await.
    pub fn view(&self) -> RwLockReadGuard<'_, RegistryView> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a listener that is called after each change. It runs on the shard's thread, so it must only wake other
    /// tasks.
    pub fn subscribe(&self, listener: impl Fn() + Send + 'static) {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(listener));
    }

    /// Applies committed changes atomically.
    pub(super) fn apply(&self, changes: &[RowChange]) {
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        changes.iter().for_each(|(key, value)| view.apply(key, value.as_deref()));
        drop(view);
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|listener| listener());
    }
}

impl fmt::Debug for ClusterDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterDirectory").finish_non_exhaustive()
    }
}
