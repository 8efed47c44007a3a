//! Permits for the pools that belong to one worker, such as its sessions. `model::pool` has the rule
//! (docs/contributors/design/access.md#shares).

#[cfg(test)]
mod reference;

use std::cell::RefCell;
use std::rc::Rc;

use model::pool::Usage;
use model::{Holder, Pool};

/// A pool of equal units. Clones share their state.
#[derive(Debug, Clone)]
pub struct Permits(Rc<PermitsState>);

/// One unit of a pool. Released on drop.
#[derive(Debug)]
pub struct Permit {
    permits: Permits,
    holder: Holder,
}

#[derive(Debug)]
struct PermitsState {
    pool: Pool,
    capacity: usize,
    usage: RefCell<Usage>,
}

impl Permits {
    /// Creates a pool of `capacity` units.
    #[must_use]
    pub fn new(pool: Pool, capacity: usize) -> Self {
        Self(Rc::new(PermitsState { pool, capacity, usage: RefCell::default() }))
    }

    /// Returns the number of units.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// Returns a permit, unless `holder` has used up its share.
    #[must_use]
    pub fn try_acquire(&self, holder: Holder) -> Option<Permit> {
        let mut usage = self.0.usage.borrow_mut();
        if usage.room(self.0.pool, holder, self.0.capacity) == 0 {
            return None;
        }
        usage.take(holder, 1);
        Some(Permit { permits: self.clone(), holder })
    }
}

impl Permit {
    /// Returns true if the holder of this permit has more of the pool than remains free.
    pub(crate) fn is_of_large_holder(&self) -> bool {
        let usage = self.permits.0.usage.borrow();
        usage.held(self.holder) > self.permits.capacity().saturating_sub(usage.total())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.0.usage.borrow_mut().release(self.holder, 1);
    }
}
