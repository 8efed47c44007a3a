//! The inline driver: runs a shard on a worker's thread, so there is no thread switch between the connection and the
//! log (docs/contributors/design/runtime.md#drivers).
//!
//! The worker's runtime polls a [`RunningShard`] like any other task. In each poll, it runs a burst and a slice of
//! background work, and then calls [`RunningShard::prepare_sleep`] to learn how long to sleep.
//!
//! Input from workers (including this one), other shards and helper threads wakes the task. I/O completions make
//! [`RunningShard::eventfd`] readable.

use std::fmt::{Debug, Formatter, Result};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::Waker;

use model::ShardId;

use super::abort::ExitOnPanic;
use super::context::{ShardContext, ShardSetup};
use super::event_loop::{EventLoop, IdleAction};
use super::helper_threads::HelperThreads;
use super::housekeeper::Housekeeper;
use super::io::request::Device;
use super::io::segment_files::SegmentFiles;
use super::isolation;
use super::start_error::StartError;
use super::state_machine::StateMachine;

/// The action that a worker takes after a hosted shard has run out of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostedIdleAction {
    /// New input has arrived, so call [`RunningShard::run_burst`] again.
    Continue,
    /// Sleep until the eventfd is readable, or until this time on the node's clock, in microseconds.
    SleepUntil(Option<u64>),
    /// The node is stopping, or the shard's drive has failed. The shard need not be called again.
    Stop,
}

/// A recovered shard that has not yet started on its worker's thread.
pub struct HostedShard {
    context: ShardContext,
    /// Builds the parts that must be created on that thread.
    build: Box<BuildEventLoop>,
}

type BuildEventLoop = dyn FnOnce() -> std::result::Result<Box<dyn DynEventLoop>, StartError> + Send;

/// A shard that runs on the thread that started it.
pub struct RunningShard {
    context: ShardContext,
    /// `None` once the shard's drive has failed.
    event_loop: Option<Box<dyn DynEventLoop>>,
}

impl Debug for HostedShard {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "HostedShard({})", self.context.shard.0)
    }
}

impl Debug for RunningShard {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "RunningShard({})", self.context.shard.0)
    }
}

/// An [`EventLoop`] with its state machine and device types erased.
trait DynEventLoop: Send {
    fn run_burst(&mut self);
    fn submit_io(&mut self);
    fn run_background(&mut self) -> bool;
    fn has_background(&self) -> bool;
    fn prepare_sleep(&mut self) -> IdleAction;
    fn on_wake(&self);
}

impl<M: StateMachine + Send, D: Device + Send> DynEventLoop for EventLoop<M, D> {
    fn run_burst(&mut self) {
        Self::run_burst(self);
    }

    fn submit_io(&mut self) {
        Self::submit_io(self);
    }

    fn run_background(&mut self) -> bool {
        Self::run_background(self)
    }

    fn has_background(&self) -> bool {
        Self::has_background(self)
    }

    fn prepare_sleep(&mut self) -> IdleAction {
        Self::prepare_sleep(self)
    }

    fn on_wake(&self) {
        Self::on_wake(self);
    }
}

impl HostedShard {
    pub(super) fn new<M: StateMachine + Send + 'static>(
        setup: ShardSetup,
        machine: M,
        files: SegmentFiles,
        has_ring: bool,
    ) -> Self {
        let context = setup.context.clone();
        Self { context, build: Box::new(move || build(setup, machine, files, has_ring)) }
    }

    pub(super) const fn shard(&self) -> ShardId {
        self.context.shard
    }

    /// Starts the shard on the calling thread.
    ///
    /// # Errors
    ///
    /// If its helper threads or its io_uring cannot be created.
    pub fn start(self) -> std::result::Result<RunningShard, StartError> {
        let _guard = ExitOnPanic;
        Ok(RunningShard { context: self.context, event_loop: Some((self.build)()?) })
    }
}

impl RunningShard {
    /// Processes the available foreground events. The worker then sends the messages to peers, and calls
    /// [`RunningShard::submit_io`].
    pub fn run_burst(&mut self) {
        let _guard = ExitOnPanic;
        self.stop_if_drive_failed();
        self.event_loop.iter_mut().for_each(|event_loop| event_loop.run_burst());
    }

    /// Submits the disk reads and writes of the last burst or slice.
    pub fn submit_io(&mut self) {
        let _guard = ExitOnPanic;
        self.event_loop.iter_mut().for_each(|event_loop| event_loop.submit_io());
    }

    /// Runs a slice of background work if one is due. If it returns true, the worker continues as after a burst.
    pub fn run_background(&mut self) -> bool {
        let _guard = ExitOnPanic;
        self.event_loop.as_mut().is_some_and(|event_loop| event_loop.run_background())
    }

    /// Returns true if background work is waiting. The worker should run its other tasks before the next burst.
    #[must_use]
    pub fn has_background(&self) -> bool {
        self.event_loop.as_ref().is_some_and(|event_loop| event_loop.has_background())
    }

    /// Prepares to sleep after a burst. Unless this returns [`HostedIdleAction::Continue`], call
    /// [`RunningShard::on_wake`] after sleeping.
    ///
    /// New input wakes `task`. I/O completions make the eventfd readable instead.
    pub fn prepare_sleep(&mut self, task: &Waker) -> HostedIdleAction {
        let _guard = ExitOnPanic;
        self.context.inbox().doorbell.register_waker(task);
        match self.event_loop.as_mut().map_or(IdleAction::Stop, |event_loop| event_loop.prepare_sleep()) {
            IdleAction::Continue => HostedIdleAction::Continue,
            IdleAction::SleepUntil(at_us) => HostedIdleAction::SleepUntil(at_us),
            IdleAction::Stop => {
                self.stop_if_drive_failed();
                HostedIdleAction::Stop
            }
        }
    }

    /// Reports that the task has woken up.
    pub fn on_wake(&mut self) {
        if let Some(event_loop) = &self.event_loop {
            event_loop.on_wake();
        }
    }

    /// Returns the eventfd that is signalled when I/O completes. It is never reset, which saves a system call, so the
    /// caller must wait for it with edge-triggered epoll.
    #[must_use]
    pub fn eventfd(&self) -> BorrowedFd<'_> {
        self.context.inbox().doorbell.as_fd()
    }

    /// Returns the current time in microseconds, on the clock of [`HostedIdleAction::SleepUntil`].
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.context.shared.clock.mono_us()
    }

    fn stop_if_drive_failed(&mut self) {
        if !self.context.drive().is_online() {
            self.stop();
        }
    }

    fn stop(&mut self) {
        if let Some(event_loop) = self.event_loop.take() {
            isolation::stop(&self.context, event_loop);
        }
    }
}

impl Drop for RunningShard {
    fn drop(&mut self) {
        self.stop();
    }
}

fn build<M: StateMachine + Send + 'static>(
    setup: ShardSetup,
    machine: M,
    files: SegmentFiles,
    has_ring: bool,
) -> std::result::Result<Box<dyn DynEventLoop>, StartError> {
    let ShardSetup { context, log, config, direct } = setup;
    let failed = || StartError::io("start background I/O for", log.path());
    let inbox = Arc::clone(context.inbox());
    let housekeeper = Housekeeper::start(
        log.clone(),
        config.segment_bytes,
        direct,
        Arc::clone(&inbox),
        context.drive().io_limit.clone(),
    )
    .map_err(failed())?;
    let files = isolation::start_files(&context, files).map_err(failed())?;
    if has_ring {
        let ring = isolation::start_ring(&context).map_err(failed())?;
        return Ok(start_event_loop(EventLoop::new(machine, ring, files, housekeeper, context)));
    }
    let helpers =
        HelperThreads::start(inbox, context.drive().durability(), &context.drive().io_limit).map_err(failed())?;
    Ok(start_event_loop(EventLoop::new(machine, helpers, files, housekeeper, context)))
}

fn start_event_loop<M: StateMachine + Send + 'static, D: Device + Send + 'static>(
    mut event_loop: EventLoop<M, D>,
) -> Box<dyn DynEventLoop> {
    event_loop.set_blocking_write_requests_max(LONE_REQUESTS_MAX);
    event_loop.start();
    Box::new(event_loop)
}

/// A worker blocks on a write only for a single request, because no other client is then waiting for the worker.
const LONE_REQUESTS_MAX: usize = 1;
