//! Limits on unauthenticated streaming calls: health watches and reflection.
//!
//! These calls have a small pool of their own, so that they cannot take slots from sessions. When the pool is full, a
//! new call evicts the oldest call of the connection that has the most.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Waker};

use api::{ApiError, Code};

/// Maximum anonymous calls per connection; further calls are rejected. A client needs one watch per service.
const CONNECTION_MAX: usize = 16;
/// Maximum anonymous calls per worker.
const WORKER_MAX: usize = 1024;

/// The open anonymous calls of a worker.
#[derive(Default)]
pub(crate) struct AnonymousCalls {
    next_id: Cell<u64>,
    open: RefCell<BTreeMap<u64, Rc<AnonymousCall>>>,
}

struct AnonymousCall {
    connection: u64,
    is_evicted: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

/// The slot of one anonymous call. Released on drop.
pub(crate) struct AnonymousCallSlot {
    calls: Rc<AnonymousCalls>,
    id: u64,
    call: Rc<AnonymousCall>,
}

impl AnonymousCalls {
    /// Acquires a slot for a call on the connection with this ID.
    ///
    /// # Errors
    /// 429 `rate_limited` if the connection is at its limit.
    pub(crate) fn acquire_slot(self: &Rc<Self>, connection: u64) -> Result<AnonymousCallSlot, ApiError> {
        let mut open = self.open.borrow_mut();
        if open.values().filter(|call| call.connection == connection).count() >= CONNECTION_MAX {
            let message = format!(
                "too many open calls without a token on this connection (limit {CONNECTION_MAX}); end one and \
                 retry"
            );
            return Err(ApiError::new(Code::RateLimited, message));
        }
        if open.len() >= WORKER_MAX
            && let Some(id) = choose_victim(&open)
        {
            // Remove the victim now, so that the next new call evicts a different one.
            let call = open.remove(&id).expect("the victim is in the map");
            call.is_evicted.set(true);
            call.wake();
        }
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let call = Rc::new(AnonymousCall { connection, is_evicted: Cell::new(false), waker: RefCell::default() });
        open.insert(id, Rc::clone(&call));
        Ok(AnonymousCallSlot { calls: Rc::clone(self), id, call })
    }

    /// Wakes all open calls.
    pub(crate) fn wake_all(&self) {
        let calls: Vec<_> = self.open.borrow().values().cloned().collect();
        calls.iter().for_each(|call| call.wake());
    }
}

/// Returns the oldest call of the connection that has the most calls.
fn choose_victim(open: &BTreeMap<u64, Rc<AnonymousCall>>) -> Option<u64> {
    let mut by_connection = BTreeMap::<u64, (usize, u64)>::new();
    for (id, call) in open {
        by_connection.entry(call.connection).or_insert((0, *id)).0 += 1;
    }
    let busiest = by_connection.values().max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest)))?;
    Some(busiest.1)
}

impl AnonymousCall {
    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }
}

impl AnonymousCallSlot {
    /// Registers the task's waker and checks that the call has not been evicted.
    ///
    /// # Errors
    /// 503 `unavailable` if the call was evicted.
    pub(crate) fn check_evicted(&self, cx: &Context<'_>) -> Result<(), ApiError> {
        match &mut *self.call.waker.borrow_mut() {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        if self.call.is_evicted.get() {
            let message =
                format!("call evicted: more than {WORKER_MAX} calls without a token are open; reconnect to continue");
            return Err(ApiError::new(Code::Unavailable, message));
        }
        Ok(())
    }
}

impl Drop for AnonymousCallSlot {
    fn drop(&mut self) {
        self.calls.open.borrow_mut().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_call_evicts_from_the_connection_with_the_most_calls() {
        let calls = Rc::new(AnonymousCalls::default());
        let cx = Context::from_waker(Waker::noop());
        let lone = calls.acquire_slot(0).expect("a slot");
        let many: Vec<_> = (1..WORKER_MAX as u64)
            .map(|n| calls.acquire_slot(1 + n / CONNECTION_MAX as u64).expect("a slot"))
            .collect();
        assert!(calls.acquire_slot(2).is_err(), "the connection is at its limit");
        let next = calls.acquire_slot(u64::MAX).expect("another call is evicted");
        assert_eq!(calls.open.borrow().len(), WORKER_MAX);
        assert!(lone.check_evicted(&cx).is_ok() && next.check_evicted(&cx).is_ok());
        assert_eq!(many.iter().filter(|slot| slot.check_evicted(&cx).is_err()).count(), 1);
        drop((lone, many, next));
        assert!(calls.open.borrow().is_empty());
    }
}
