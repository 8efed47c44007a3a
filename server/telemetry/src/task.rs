//! Spawning tasks on a worker. Every task has a name, under which the [stall detector](crate::stalls) measures it.
//!
//! `scripts/check-layers` rejects Tokio's own functions for spawning in the code that workers run.

use std::pin::Pin;

use tokio::task::{JoinHandle, JoinSet, spawn_local};

use crate::stalls::measure;

/// Spawns a task on this thread.
pub fn spawn<T: 'static>(name: &'static str, future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_local(measure(name, boxed(future)))
}

/// Spawns a task on this thread, which ends when `set` is dropped.
pub fn spawn_in<T: 'static>(set: &mut JoinSet<T>, name: &'static str, future: impl Future<Output = T> + 'static) {
    set.spawn_local(measure(name, boxed(future)));
}

/// Erases the type of a future, so that all tasks with the same output share one copy of Tokio's code for a task.
fn boxed<T>(future: impl Future<Output = T> + 'static) -> Pin<Box<dyn Future<Output = T>>> {
    Box::pin(future)
}
