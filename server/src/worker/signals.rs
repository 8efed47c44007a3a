//! Signal handling: SIGTERM and SIGINT stop the server, and SIGHUP reloads files. The details depend on the [`Stage`].
//!
//! SIGPIPE has no effect: Rust ignores it, so a write to a closed connection is an ordinary error.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use telemetry::process::{self, EXIT_WORKER_FAILED};
use telemetry::{log, systemd};
use tokio::signal::unix::{SignalKind, signal};

/// Signals within this window count as one, because `timeout` and supervisors signal both a process and its group.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(2);
/// Exit status if a second signal aborts the graceful shutdown.
const EXIT_ABORTED: i32 = 1;

/// The action for SIGHUP.
type Reload = Box<dyn Fn() + Send>;

/// The stage of the process's lifecycle.
enum Stage {
    /// No requests are served yet, so there is nothing to drain.
    Starting { is_reload_due: bool },
    /// Requests may be served. A stop signal is passed on through `shutdown`.
    Serving { reload: Reload, shutdown: mpsc::Sender<()> },
    /// A graceful shutdown is in progress.
    Draining { since: Instant },
}

/// The process's signal handlers, installed by [`Signals::listen`].
pub(crate) struct Signals {
    stage: Arc<Mutex<Stage>>,
}

impl Signals {
    /// Installs the handlers. Until [`Signals::serve`] is called, a stop signal exits the process immediately.
    ///
    /// # Errors
    ///
    /// If a handler or the signal thread cannot be created.
    pub(crate) fn listen() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let entered = runtime.enter();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut hangup = signal(SignalKind::hangup())?;
        drop(entered);
        let stage = Arc::new(Mutex::new(Stage::Starting { is_reload_due: false }));
        let signals = Self { stage: Arc::clone(&stage) };
        let listening = async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => on_stop_signal(&stage, "SIGTERM"),
                    _ = interrupt.recv() => on_stop_signal(&stage, "SIGINT"),
                    _ = hangup.recv() => on_hangup(&stage),
                }
            }
        };
        let run = move || {
            let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(listening)));
            // The panic has already been logged. Exit, because a server that handles no signals could only be killed.
            if ended.is_err() {
                log::exit(EXIT_WORKER_FAILED);
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(run)?;
        Ok(signals)
    }

    /// Enters the serving stage, in which a stop signal starts a graceful shutdown and SIGHUP calls `reload`.
    ///
    /// Returns a channel that receives the shutdown request.
    pub(crate) fn serve(&self, reload: impl Fn() + Send + 'static) -> mpsc::Receiver<()> {
        let (shutdown, shutdown_requests) = mpsc::channel();
        let mut stage = lock(&self.stage);
        match &*stage {
            Stage::Starting { is_reload_due: true } => reload(),
            Stage::Starting { is_reload_due: false } | Stage::Serving { .. } | Stage::Draining { .. } => {}
        }
        *stage = Stage::Serving { reload: Box::new(reload), shutdown };
        shutdown_requests
    }
}

fn lock(stage: &Mutex<Stage>) -> MutexGuard<'_, Stage> {
    stage.lock().unwrap_or_else(PoisonError::into_inner)
}

fn on_stop_signal(stage: &Mutex<Stage>, name: &str) {
    let mut stage = lock(stage);
    let is_self_sent = process::take_own_signal();
    // An external stop signal cancels a restart that this node has requested.
    let restart_cancelled = (!is_self_sent || matches!(*stage, Stage::Draining { .. })) && process::cancel_restart();
    if !is_self_sent {
        systemd::report_stopping();
    }
    match &*stage {
        Stage::Draining { .. } if is_self_sent => {}
        Stage::Draining { .. } if restart_cancelled => {
            tracing::info!(signal = name, "already draining; pending restart cancelled");
            *stage = Stage::Draining { since: Instant::now() };
        }
        Stage::Starting { .. } => {
            tracing::info!(signal = name, "stopped during start-up; no writes had been accepted");
            log::exit(0);
        }
        Stage::Serving { shutdown, .. } => {
            if is_self_sent {
                tracing::info!("restarting in a new epoch: draining");
            } else {
                tracing::info!(
                    signal = name,
                    repeat_after_secs = DUPLICATE_WINDOW.as_secs(),
                    "draining; repeat the signal to stop immediately"
                );
            }
            // If the receiver is gone, the process is already exiting.
            let _ = shutdown.send(());
            *stage = Stage::Draining { since: Instant::now() };
        }
        Stage::Draining { since } if since.elapsed() < DUPLICATE_WINDOW => {
            tracing::info!(signal = name, window_secs = DUPLICATE_WINDOW.as_secs(), "duplicate signal ignored");
        }
        Stage::Draining { since } => {
            tracing::error!(
                status = EXIT_ABORTED,
                signal = name,
                draining_secs = since.elapsed().as_secs(),
                "drain aborted by a second signal; acknowledged writes are durable, unacknowledged writes may be lost"
            );
            log::exit(EXIT_ABORTED);
        }
    }
}

fn on_hangup(stage: &Mutex<Stage>) {
    match &mut *lock(stage) {
        Stage::Starting { is_reload_due } => *is_reload_due = true,
        Stage::Serving { reload, .. } => reload(),
        Stage::Draining { .. } => tracing::info!("SIGHUP ignored during shutdown"),
    }
}
