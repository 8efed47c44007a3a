//! Wakes a thread that sleeps on an eventfd, or a task of it, and costs a busy one nothing.
//!
//! Promise: no wake is lost. The sleeper announces itself and then looks at its queues once more; the one that wakes it
//! fills the queue and then looks for the announcement. Between a store and a load of each side stands a full fence, so
//! at least one of the two sees the other (Dekker).

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Mutex, PoisonError};
use std::task::Waker;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use smallvec::SmallVec;

/// The eventfd of one thread and whether that thread is about to sleep on it.
#[derive(Debug)]
pub(super) struct Doorbell {
    fd: OwnedFd,
    sleeping: AtomicBool,
    /// Whom to wake instead of signalling the eventfd: a task of an async runtime, for whose own thread that is no system
    /// call.
    task: Mutex<Option<Waker>>,
}

impl Doorbell {
    pub(super) fn new() -> std::io::Result<Self> {
        let fd = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        Ok(Self { fd, sleeping: AtomicBool::new(false), task: Mutex::new(None) })
    }

    /// Called after something was put into a queue of the sleeper. A system call only when it sleeps.
    pub(super) fn ring(&self) {
        fence(Ordering::SeqCst);
        if self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel) {
            match &*self.task.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(task) => task.wake_by_ref(),
                None => self.signal(),
            }
        }
    }

    /// Says which task sleeps, from the next [`Doorbell::announce_sleep`] on.
    pub(super) fn sleeper(&self, task: &Waker) {
        match &mut *self.task.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(known) => known.clone_from(task),
            none => *none = Some(task.clone()),
        }
    }

    /// Makes the eventfd readable, sleeping or not.
    fn signal(&self) {
        match rustix::io::write(&self.fd, &1u64.to_ne_bytes()) {
            // EAGAIN: the counter is at its end, so it is readable already.
            Ok(_) | Err(Errno::AGAIN) => {}
            Err(errno) => panic!("an eventfd of ours cannot be written: {errno}"),
        }
    }

    /// Announces sleep. The caller looks at all its queues after this and calls [`Doorbell::awake`] if one has something.
    pub(super) fn announce_sleep(&self) {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Takes the announcement back.
    pub(super) fn awake(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }

    /// Makes the eventfd unreadable again. The caller looks at its queues after this.
    pub(super) fn clear(&self) {
        let mut count = [0u8; 8];
        match rustix::io::read(&self.fd, &mut count) {
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => panic!("an eventfd of ours cannot be read: {errno}"),
        }
    }
}

/// Blocks until one of these is rung, or for so long; not at all if something has come before they knew of it.
pub(super) fn sleep_on(bells: &[&Doorbell], for_us: Option<u64>, has_news: impl FnOnce() -> bool) {
    bells.iter().for_each(|bell| bell.announce_sleep());
    if !has_news() {
        wait_for(bells, for_us);
    }
    bells.iter().for_each(|bell| bell.awake());
}

/// Blocks until one of these is readable, or for so long. Sleep was announced at all of them.
pub(super) fn wait_for(bells: &[&Doorbell], for_us: Option<u64>) {
    let whole = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let timeout = for_us.map(|us| Timespec { tv_sec: whole(us / 1_000_000), tv_nsec: whole(us % 1_000_000 * 1000) });
    let mut fds: SmallVec<[PollFd<'_>; 2]> = bells.iter().map(|bell| PollFd::new(*bell, PollFlags::IN)).collect();
    match poll(&mut fds, timeout.as_ref()) {
        Ok(0) | Err(Errno::INTR) => {}
        Ok(_) => bells.iter().for_each(|bell| bell.clear()),
        Err(errno) => panic!("an eventfd of ours cannot be polled: {errno}"),
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
