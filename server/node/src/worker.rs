//! The state that the connections of one worker share, whatever their protocol.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use telemetry::log;
use telemetry::metrics::WorkerMetrics;
use telemetry::process::EXIT_WORKER_FAILED;

use crate::connection::timeouts::ConnectionMonitor;
use crate::health::Health;
use crate::origin::OriginPolicy;
use crate::rate_limit::RateLimiter;
use crate::rate_limit::catch_up::CatchUpRate;
use crate::service::Services;
use crate::session::SessionRegistry;
use crate::shutdown_phase::ShutdownPhase;

/// The state that the connections of one worker share. It belongs to the worker's thread.
pub struct Worker {
    /// The protocol-independent services behind the API.
    pub services: Services,
    /// The metrics of this worker.
    pub metrics: Arc<WorkerMetrics>,
    /// Health of the node.
    pub health: Health,
    /// Open connections and their timeouts.
    pub connections: Rc<ConnectionMonitor>,
    /// Open sessions.
    pub sessions: Rc<SessionRegistry>,
    /// Rate and session limits of tokens, basins and streams.
    pub rate_limiter: RateLimiter,
    /// Rate limit for catch-up reads, if one is configured.
    pub catch_up_rate: Option<Rc<CatchUpRate>>,
    /// Host and CORS policy.
    pub origin_policy: OriginPolicy,
}

impl Worker {
    /// Advances to a later shutdown phase and notifies connections and sessions.
    pub fn enter_phase(&self, phase: ShutdownPhase) {
        self.services.shutdown.enter(phase);
        self.connections.enter_phase(phase);
        self.sessions.wake_all();
    }

    /// Spawns the task of a connection or of an HTTP/2 stream. A panic ends only that task.
    pub fn spawn_isolated(self: &Rc<Self>, future: impl Future + 'static) {
        tokio::task::spawn_local(catch_panic(Rc::clone(self), future));
    }
}

/// Spawns a task that the worker cannot run without. If the task returns or panics, the process exits.
pub fn spawn_essential(name: &'static str, future: impl Future<Output = ()> + 'static) {
    // Boxing lets all essential tasks share one copy of Tokio's code for a task.
    tokio::task::spawn_local(run_essential(name, Box::pin(future)));
}

async fn run_essential(name: &'static str, mut future: Pin<Box<dyn Future<Output = ()>>>) {
    poll_fn(|cx| catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))).unwrap_or(Poll::Ready(()))).await;
    tracing::error!(task = name, "essential worker task stopped; exiting");
    log::exit(EXIT_WORKER_FAILED);
}

async fn catch_panic(worker: Rc<Worker>, future: impl Future) {
    let mut future = pin!(future);
    poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx).map(drop))).unwrap_or_else(|_| {
            // The panic hook has already logged the message and location.
            worker.metrics.panics_total.add(1);
            Poll::Ready(())
        })
    })
    .await;
}
