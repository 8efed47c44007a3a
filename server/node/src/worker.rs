//! The state that the connections of one worker share, whatever their protocol.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use crate::connection::timeouts::ConnectionMonitor;
use crate::health::Health;
use crate::http::origin::OriginPolicy;
use crate::http::session::SessionRegistry;
use crate::rate_limit::RateLimiter;
use crate::rate_limit::catch_up::CatchUpRate;
use crate::service::Services;
use crate::shutdown_phase::ShutdownPhase;
use crate::telemetry::metrics::WorkerMetrics;

/// The state that the connections of one worker share. It belongs to the worker's thread.
pub(crate) struct Worker {
    /// The protocol-independent services behind the API.
    pub(crate) services: Services,
    /// The metrics of this worker.
    pub(crate) metrics: Arc<WorkerMetrics>,
    /// Health of the node.
    pub(crate) health: Health,
    /// Open connections and their timeouts.
    pub(crate) connections: Rc<ConnectionMonitor>,
    /// Open sessions.
    pub(crate) sessions: Rc<SessionRegistry>,
    /// Rate and session limits of tokens, basins and streams.
    pub(crate) rate_limiter: RateLimiter,
    /// Rate limit for catch-up reads, if one is configured.
    pub(crate) catch_up_rate: Option<Rc<CatchUpRate>>,
    /// Host and CORS policy.
    pub(crate) origin_policy: OriginPolicy,
}

impl Worker {
    /// Advances to a later shutdown phase and notifies connections and sessions.
    pub(crate) fn enter_phase(&self, phase: ShutdownPhase) {
        self.services.shutdown.enter(phase);
        self.connections.enter_phase(phase);
        self.sessions.wake_all();
    }

    /// Spawns the task of a connection or of an HTTP/2 stream. A panic ends only that task.
    pub(crate) fn spawn_isolated(self: &Rc<Self>, future: impl Future + 'static) {
        tokio::task::spawn_local(catch_panic(Rc::clone(self), future));
    }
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
