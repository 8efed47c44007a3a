//! The queue of a worker's tasks that wait for another time slice.
//!
//! The gate wakes a task without waiting for it to respond. A response body that is not polled while its client is slow
//! therefore blocks no other task.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use telemetry::task;
use tokio::task::yield_now;

use super::SLICE;

thread_local! {
    static GATE: Gate = Gate::default();
}

#[derive(Default)]
struct Gate {
    /// One waker for each ticket that has not been called, in order.
    waiting: RefCell<VecDeque<Waker>>,
    called_count: Cell<u64>,
    /// True while a task runs [`call_tickets`].
    is_running: Cell<bool>,
}

/// A place in the queue. It belongs to the task that took it.
#[derive(Clone, Copy)]
pub(super) struct Ticket(u64);

impl Ticket {
    /// Joins the queue. The task is woken when its ticket is called.
    pub(super) fn take(cx: &Context<'_>) -> Self {
        GATE.with(|gate| {
            if !gate.is_running.replace(true) {
                task::spawn("gate", call_tickets());
            }
            let mut waiting = gate.waiting.borrow_mut();
            waiting.push_back(cx.waker().clone());
            Self(gate.called_count.get() + waiting.len() as u64)
        })
    }

    pub(super) fn is_called(self) -> bool {
        GATE.with(|gate| gate.called_count.get() >= self.0)
    }
}

/// Calls one ticket after each poll for I/O, until none is left. It calls more if the other tasks have taken long.
async fn call_tickets() {
    while GATE.with(|gate| !gate.waiting.borrow().is_empty()) {
        let yielded_at = Instant::now();
        // The runtime runs all other tasks and polls for I/O before it resumes this one.
        yield_now().await;
        let earned_count = yielded_at.elapsed().as_micros() / (FOREGROUND_WEIGHT * SLICE.as_micros());
        for _ in 0..earned_count.clamp(1, CALLS_MAX) {
            let Some(waker) = GATE.with(|gate| gate.waiting.borrow_mut().pop_front()) else { break };
            GATE.with(|gate| gate.called_count.update(|count| count + 1));
            waker.wake();
        }
        run_woken_tasks().await;
    }
    GATE.with(|gate| gate.is_running.set(false));
}

/// Moves this task behind those that are ready to run, without a poll for I/O.
async fn run_woken_tasks() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A busy worker spends this many times as long on the other tasks as on those at the gate.
const FOREGROUND_WEIGHT: u128 = 4;
/// A long wait for the CPU must not be followed by many slices in a row.
const CALLS_MAX: u128 = 8;
