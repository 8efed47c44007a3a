//! Locks, random numbers and random IDs.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// Locks `mutex`. No critical section runs the application's code, so poisoning is ignored.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a random number. The hasher's keys come from the operating system, and differ in each call.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one((std::process::id(), SystemTime::now()))
}

/// Returns a text that identifies a call and its retries.
pub(crate) fn random_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}
