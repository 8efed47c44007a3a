//! Express slots, with which new locates overtake a backlog. Stalled and healthy streams can be in one basin.
//!
//! The newest request gets the next slot. A locate competes for one only briefly, and keeps it only briefly, so a
//! backlog leaves the slots free.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::runtime::lock;

pub(super) const EXPRESS_SLOTS_COUNT: usize = 16;

#[derive(Debug, Default)]
pub(super) struct ExpressSlots(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    used_count: usize,
    /// Oldest first. It includes requests that have been dropped.
    waiting: VecDeque<oneshot::Sender<Slot>>,
}

/// Passes itself on when it is dropped, unless it has no owner.
#[derive(Debug)]
struct Slot {
    owner: Option<Arc<ExpressSlots>>,
}

impl ExpressSlots {
    /// Waits for a slot, for at most [`WAIT_MAX`]. It is freed after [`HOLD_MAX`], or when the result is dropped.
    pub(super) async fn acquire(self: &Arc<Self>) -> Option<oneshot::Sender<()>> {
        let slot = timeout(WAIT_MAX, self.request()).await.ok()?.ok()?;
        let (release, released) = oneshot::channel();
        tokio::spawn(async move {
            let _ = timeout(HOLD_MAX, released).await;
            drop(slot);
        });
        Some(release)
    }

    fn request(self: &Arc<Self>) -> oneshot::Receiver<Slot> {
        let (sender, receiver) = oneshot::channel();
        let mut state = lock(&self.0);
        if state.used_count < EXPRESS_SLOTS_COUNT {
            state.used_count += 1;
            drop(state);
            self.grant(sender);
        } else {
            while state.waiting.pop_front_if(|oldest| oldest.is_closed()).is_some() {}
            state.waiting.push_back(sender);
        }
        receiver
    }

    /// Returns false if the request has been dropped.
    fn grant(self: &Arc<Self>, request: oneshot::Sender<Slot>) -> bool {
        let Err(mut unsent) = request.send(Slot { owner: Some(Arc::clone(self)) }) else { return true };
        unsent.owner = None;
        false
    }

    /// Removes the newest request. If there is none, it frees a slot.
    fn take_newest_or_free(&self) -> Option<oneshot::Sender<Slot>> {
        let mut state = lock(&self.0);
        let newest = state.waiting.pop_back();
        state.used_count -= usize::from(newest.is_none());
        newest
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Some(owner) = &self.owner else { return };
        while owner.take_newest_or_free().is_some_and(|request| !owner.grant(request)) {}
    }
}

const WAIT_MAX: Duration = Duration::from_secs(1);
const HOLD_MAX: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_request_that_still_waits_gets_the_next_slot() {
        let slots = Arc::new(ExpressSlots::default());
        let mut held: Vec<_> = (0..EXPRESS_SLOTS_COUNT).map(|_| slots.request()).collect();
        let [mut older, mut newer, dropped] = [(); 3].map(|()| slots.request());
        drop(dropped);
        held.pop();
        assert!(older.try_recv().is_err());
        drop(newer.try_recv().unwrap());
        drop(older.try_recv().unwrap());
        held.clear();
        assert_eq!(lock(&slots.0).used_count, 0);
    }
}
