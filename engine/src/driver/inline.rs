//! The inline driver: runs a shard on a worker's thread, so there is no thread switch between the connection and the
//! log (ADR 0002).
//!
//! The worker's runtime polls a [`RunningShard`] like any other task. It calls [`RunningShard::run_burst`] while there
//! is much work, and then [`RunningShard::prepare_sleep`] to learn how long to sleep.
//!
//! Input from workers (including this one), other shards and helper threads wakes the task. I/O completions make
//! [`RunningShard::eventfd`] readable.

use std::fmt::{Debug, Formatter, Result};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::Waker;

use model::ShardId;

use super::carry::{Carrier, Machine, Rest};
use super::files::SegmentFiles;
use super::guard::StopOnPanic;
use super::housekeeper::Housekeeper;
use super::report::StartError;
use super::ring::LogRing;
use super::seat::{Room, Seat};
use super::threads::HelperThreads;
use super::transfer::Device;

/// The action that a worker takes after a hosted shard has run out of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostedRest {
    /// New input has arrived, so call [`RunningShard::run_burst`] again.
    None,
    /// Sleep until the eventfd is readable, or until this time on the node's clock, in microseconds.
    Until(Option<u64>),
    /// The node is stopping. Do not call the shard again.
    Stop,
}

/// A recovered shard that has not yet started on its worker's thread.
pub struct HostedShard {
    seat: Seat,
    /// Builds the parts that must be created on that thread.
    build: Box<Build>,
}

type Build = dyn FnOnce() -> std::result::Result<Box<dyn Run>, StartError> + Send;

/// A shard that runs on the thread that started it.
pub struct RunningShard {
    seat: Seat,
    run: Box<dyn Run>,
}

impl Debug for HostedShard {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "HostedShard({})", self.seat.shard.0)
    }
}

impl Debug for RunningShard {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "RunningShard({})", self.seat.shard.0)
    }
}

/// An [`EventLoop`] with its state machine and device types erased.
trait Run {
    fn burst(&mut self) -> usize;
    fn holds_write(&self) -> bool;
    fn rest(&mut self) -> Rest;
    fn woken(&self);
}

impl<M: Machine, D: Device> Run for Carrier<M, D> {
    fn burst(&mut self) -> usize {
        Self::burst(self)
    }

    fn holds_write(&self) -> bool {
        Self::holds_write(self)
    }

    fn rest(&mut self) -> Rest {
        Self::rest(self)
    }

    fn woken(&self) {
        Self::woken(self);
    }
}

impl HostedShard {
    pub(super) fn new<M: Machine + Send + 'static>(
        room: Room,
        machine: M,
        files: SegmentFiles,
        has_ring: bool,
    ) -> Self {
        let seat = room.seat.clone();
        Self { seat, build: Box::new(move || build(room, machine, files, has_ring)) }
    }

    pub(super) const fn shard(&self) -> ShardId {
        self.seat.shard
    }

    /// Starts the shard on the calling thread.
    ///
    /// # Errors
    ///
    /// If its helper threads or its io_uring cannot be created.
    pub fn begin(self) -> std::result::Result<RunningShard, StartError> {
        let _guard = StopOnPanic;
        Ok(RunningShard { seat: self.seat, run: (self.build)()? })
    }
}

impl RunningShard {
    /// Processes one burst and returns the number of events in it.
    pub fn burst(&mut self) -> usize {
        let _guard = StopOnPanic;
        self.run.burst()
    }

    /// Returns whether the last burst deferred its write, so that the worker can send to peers first.
    #[must_use]
    pub fn holds_write(&self) -> bool {
        self.run.holds_write()
    }

    /// Prepares to sleep after a burst with little or no work. Unless this returns [`HostedIdleAction::Continue`], call
    /// [`RunningShard::on_wake`] after sleeping.
    ///
    /// New input wakes `task`. I/O completions make the eventfd readable instead.
    pub fn rest(&mut self, task: &Waker) -> HostedRest {
        let _guard = StopOnPanic;
        self.seat.inbox().doorbell.sleeper(task);
        match self.run.rest() {
            Rest::None => HostedRest::None,
            Rest::Until(at_us) => HostedRest::Until(at_us),
            Rest::Stop => HostedRest::Stop,
        }
    }

    /// Reports that the task has woken up. `is_readable` is true if the eventfd was readable.
    pub fn woken(&mut self, rang: bool) {
        if rang {
            self.seat.inbox().doorbell.clear();
        }
        self.run.woken();
    }

    /// Returns the non-blocking eventfd that becomes readable when I/O completes during sleep.
    #[must_use]
    pub fn eventfd(&self) -> BorrowedFd<'_> {
        self.seat.inbox().doorbell.as_fd()
    }

    /// Returns the current time in microseconds, on the clock of [`HostedIdleAction::SleepUntil`].
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.seat.shared.clock.mono_us()
    }
}

fn build<M: Machine + 'static>(
    room: Room,
    machine: M,
    files: SegmentFiles,
    has_ring: bool,
) -> std::result::Result<Box<dyn Run>, StartError> {
    let Room { seat, log, config, direct } = room;
    let failed = || StartError::io("start background I/O for", log.path());
    let inbox = Arc::clone(seat.inbox());
    let housekeeper =
        Housekeeper::start(log.clone(), config.segment_bytes, direct, Arc::clone(&inbox)).map_err(failed())?;
    let durability = seat.shared.durability;
    if has_ring {
        let ring = LogRing::new(inbox.doorbell.as_fd(), durability).map_err(failed())?;
        return Ok(started(Carrier::new(machine, ring, files, housekeeper, seat)));
    }
    let helpers = HelperThreads::start(inbox, durability).map_err(failed())?;
    Ok(started(Carrier::new(machine, helpers, files, housekeeper, seat)))
}

fn started<M: Machine + 'static, D: Device + 'static>(mut carrier: Carrier<M, D>) -> Box<dyn Run> {
    carrier.write_here_for(LONE_REQUESTS_MAX);
    carrier.start();
    Box::new(carrier)
}

/// A worker blocks on a write only for a single request, because no other client is then waiting for the worker.
const LONE_REQUESTS_MAX: usize = 1;
