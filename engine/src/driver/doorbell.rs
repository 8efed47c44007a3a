//! Wakeup of a sleeping thread (through an eventfd) or task. Ringing the doorbell of a busy thread needs no system
//! call.
//!
//! Guarantee: no wakeup is lost. The consumer sets the sleeping flag and then checks its queues again. The producer
//! fills a queue and then checks the flag. Each side has a full fence between its store and its load, so at least one
//! sees the other's store, as in Dekker's algorithm.
//!
//! A doorbell also has a bitmap of the lanes that may have input, so that the consumer need not scan them all. The
//! producer fills a lane and then marks it. The consumer clears the marks and then empties the lanes, or marks them
//! again. Both use read-modify-write operations on the bitmap, so the consumer sees the input or the mark remains.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Mutex, PoisonError};
use std::task::Waker;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use smallvec::SmallVec;

/// A thread's eventfd, and a flag that is set while the thread sleeps or is about to.
#[derive(Debug)]
pub(super) struct Doorbell {
    fd: OwnedFd,
    sleeping: AtomicBool,
    /// See [`MarkedLanes`].
    marked: AtomicU64,
    /// The async task to wake instead of signalling the eventfd. Waking it from its own thread needs no system call.
    task: Mutex<Option<Waker>>,
}

impl Doorbell {
    pub(super) fn new() -> std::io::Result<Self> {
        let fd = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        Ok(Self { fd, sleeping: AtomicBool::new(false), marked: AtomicU64::new(0), task: Mutex::new(None) })
    }

    /// Wakes the consumer if it is sleeping. Call this after pushing to one of its queues.
    pub(super) fn ring(&self) {
        fence(Ordering::SeqCst);
        if self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel) {
            match &*self.task.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(task) => task.wake_by_ref(),
                None => self.signal(),
            }
        }
    }

    /// Marks a lane and wakes the consumer. Call this after pushing to the lane.
    pub(super) fn ring_lane(&self, index: usize) {
        self.mark_lane(index);
        self.ring();
    }

    /// Marks a lane as having input, without waking the consumer.
    pub(super) fn mark_lane(&self, index: usize) {
        self.marked.fetch_or(1 << (index % MARK_BITS), Ordering::Release);
    }

    /// Returns the marked lanes, which stay marked.
    pub(super) fn marked_lanes(&self) -> MarkedLanes {
        MarkedLanes(self.marked.load(Ordering::Acquire))
    }

    /// Returns the marked lanes and clears the marks. The consumer must mark each lane again that it does not empty.
    pub(super) fn take_marked_lanes(&self) -> MarkedLanes {
        let is_empty = self.marked.load(Ordering::Relaxed) == 0;
        MarkedLanes(if is_empty { 0 } else { self.marked.swap(0, Ordering::Acquire) })
    }

    /// Registers the task to wake, starting with the next [`Doorbell::announce_sleep`].
    pub(super) fn register_waker(&self, task: &Waker) {
        match &mut *self.task.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(known) => known.clone_from(task),
            none => *none = Some(task.clone()),
        }
    }

    /// Makes the eventfd readable, whether or not the consumer is sleeping.
    fn signal(&self) {
        match rustix::io::write(&self.fd, &1u64.to_ne_bytes()) {
            // EAGAIN means that the counter is saturated, so the eventfd is already readable.
            Ok(_) | Err(Errno::AGAIN) => {}
            Err(errno) => panic!("cannot write to the doorbell eventfd: {errno}"),
        }
    }

    /// Sets the sleeping flag. The caller must then check all of its queues, and call [`Doorbell::cancel_sleep`] if any
    /// is not empty.
    pub(super) fn announce_sleep(&self) {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Clears the sleeping flag.
    pub(super) fn cancel_sleep(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }

    /// Resets the eventfd. The caller must check its queues afterwards.
    pub(super) fn clear(&self) {
        let mut count = [0u8; 8];
        match rustix::io::read(&self.fd, &mut count) {
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => panic!("cannot read from the doorbell eventfd: {errno}"),
        }
    }
}

/// The lanes that may have input. Lane N has bit N modulo 64, so one word serves any number of lanes.
#[derive(Debug, Clone, Copy)]
pub(super) struct MarkedLanes(u64);

impl MarkedLanes {
    /// Returns the index of each marked lane, out of `lanes_count`.
    pub(super) fn indexes(self, lanes_count: usize) -> impl Iterator<Item = usize> {
        let mut bits = self.0;
        let mut first = 0;
        std::iter::from_fn(move || {
            if bits == 0 {
                bits = self.0;
                first += MARK_BITS;
            }
            let index = first + bits.trailing_zeros() as usize;
            (bits != 0 && index < lanes_count).then(|| {
                bits &= bits - 1;
                index
            })
        })
    }
}

/// The doorbells that one thread must ring at the end of its burst, by index. All operations take constant time.
#[derive(Debug)]
pub(super) struct IndexSet {
    is_member: Vec<bool>,
    members: Vec<usize>,
}

impl IndexSet {
    /// Returns an empty set for the indexes below `count`.
    pub(super) fn new(count: usize) -> Self {
        Self { is_member: vec![false; count], members: Vec::new() }
    }

    /// Adds an index. Returns false if the set already has it.
    pub(super) fn insert(&mut self, index: usize) -> bool {
        let is_new = !std::mem::replace(&mut self.is_member[index], true);
        if is_new {
            self.members.push(index);
        }
        is_new
    }

    /// Removes and returns any index.
    pub(super) fn pop(&mut self) -> Option<usize> {
        let index = self.members.pop()?;
        self.is_member[index] = false;
        Some(index)
    }
}

/// Blocks until a doorbell rings or the timeout elapses. Returns immediately if `has_input` reports input that arrived
/// before sleep was announced.
pub(super) fn sleep_on(doorbells: &[&Doorbell], timeout_us: Option<u64>, has_input: impl FnOnce() -> bool) {
    doorbells.iter().for_each(|bell| bell.announce_sleep());
    if !has_input() {
        wait_for(doorbells, timeout_us);
    }
    doorbells.iter().for_each(|bell| bell.cancel_sleep());
}

/// Blocks until a doorbell is readable or the timeout elapses. Sleep must have been announced on all of them.
fn wait_for(doorbells: &[&Doorbell], timeout_us: Option<u64>) {
    let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let timeout =
        timeout_us.map(|us| Timespec { tv_sec: to_i64(us / 1_000_000), tv_nsec: to_i64(us % 1_000_000 * 1000) });
    let mut fds: SmallVec<PollFd<'_>, 2> = doorbells.iter().map(|bell| PollFd::new(*bell, PollFlags::IN)).collect();
    match poll(&mut fds, timeout.as_ref()) {
        Ok(0) | Err(Errno::INTR) => {}
        Ok(_) => doorbells.iter().for_each(|bell| bell.clear()),
        Err(errno) => panic!("cannot poll the doorbell eventfd: {errno}"),
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The number of bits in the bitmap of marked lanes.
const MARK_BITS: usize = u64::BITS as usize;
