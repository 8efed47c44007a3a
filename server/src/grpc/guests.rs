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
const FRONT_MAX: usize = 1024;

/// The open anonymous calls of a worker.
#[derive(Default)]
pub(crate) struct Guests {
    next_id: Cell<u64>,
    open: RefCell<BTreeMap<u64, Rc<Guest>>>,
}

struct Guest {
    connection: u64,
    has_to_go: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

/// The slot of one anonymous call. Released on drop.
pub(crate) struct GuestPlace {
    guests: Rc<Guests>,
    id: u64,
    guest: Rc<Guest>,
}

impl Guests {
    /// Acquires a slot for a call on the connection with this ID.
    ///
    /// # Errors
    /// 429 `rate_limited` if the connection is at its limit.
    pub(crate) fn enter(self: &Rc<Self>, connection: u64) -> Result<GuestPlace, ApiError> {
        let mut open = self.open.borrow_mut();
        if open.values().filter(|guest| guest.connection == connection).count() >= CONNECTION_MAX {
            let message =
                format!("too many open calls without a token on this connection (limit {CONNECTION_MAX}); end one and \
                 retry");
            return Err(ApiError::new(Code::RateLimited, message));
        }
        if open.len() >= FRONT_MAX
            && let Some(id) = oldest_of_most(&open)
        {
            // Remove the victim now, so that the next new call evicts a different one.
            let guest = open.remove(&id).expect("the victim is in the map");
            guest.has_to_go.set(true);
            guest.wake();
        }
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let guest = Rc::new(Guest { connection, has_to_go: Cell::new(false), waker: RefCell::default() });
        open.insert(id, Rc::clone(&guest));
        Ok(GuestPlace { guests: Rc::clone(self), id, guest })
    }

    /// Wakes all open calls.
    pub(crate) fn wake_all(&self) {
        let guests: Vec<_> = self.open.borrow().values().cloned().collect();
        guests.iter().for_each(|guest| guest.wake());
    }
}

/// Returns the oldest call of the connection that has the most calls.
fn oldest_of_most(open: &BTreeMap<u64, Rc<Guest>>) -> Option<u64> {
    let mut by_connection = BTreeMap::<u64, (usize, u64)>::new();
    for (id, guest) in open {
        by_connection.entry(guest.connection).or_insert((0, *id)).0 += 1;
    }
    let most = by_connection.values().max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest)))?;
    Some(most.1)
}

impl Guest {
    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }
}

impl GuestPlace {
    /// Registers the task's waker and checks that the call has not been evicted.
    ///
    /// # Errors
    /// 503 `unavailable` if the call was evicted.
    pub(crate) fn polled(&self, cx: &Context<'_>) -> Result<(), ApiError> {
        match &mut *self.guest.waker.borrow_mut() {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        if self.guest.has_to_go.get() {
            let message = format!("call evicted: more than {FRONT_MAX} calls without a token are open; reconnect to continue");
            return Err(ApiError::new(Code::Unavailable, message));
        }
        Ok(())
    }
}

impl Drop for GuestPlace {
    fn drop(&mut self) {
        self.guests.open.borrow_mut().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_most_makes_room() {
        let guests = Rc::new(Guests::default());
        let cx = Context::from_waker(Waker::noop());
        let lone = guests.enter(0).expect("a slot");
        let many: Vec<_> =
            (1..FRONT_MAX as u64).map(|n| guests.enter(1 + n / CONNECTION_MAX as u64).expect("a slot")).collect();
        assert!(guests.enter(2).is_err(), "the connection is at its limit");
        let next = guests.enter(u64::MAX).expect("another call is evicted");
        assert_eq!(guests.open.borrow().len(), FRONT_MAX);
        assert!(lone.polled(&cx).is_ok() && next.polled(&cx).is_ok());
        assert_eq!(many.iter().filter(|place| place.polled(&cx).is_err()).count(), 1);
        drop((lone, many, next));
        assert!(guests.open.borrow().is_empty());
    }
}
