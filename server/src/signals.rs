//! What signals do to a server, by how far it is: SIGTERM and SIGINT end it, SIGHUP makes it read files again.
//!
//! SIGPIPE does nothing: Rust ignores it, and a write to who has gone is an error like others.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::log;
use crate::process::{self, EXIT_FRONT};

/// Signals in so short a time are one: `timeout` and supervisors send theirs to a process and to its group.
const REPEAT_TIME: Duration = Duration::from_secs(2);
/// Exit status of a server that was told to stop at once.
const EXIT_ABORTED: i32 = 1;

/// What SIGHUP does.
type Reload = Box<dyn Fn() + Send>;

/// How far the process is.
enum Stage {
    /// Nobody is served yet: there is nothing to drain.
    Starting { is_reload_due: bool },
    /// Whoever waits is told of the end.
    Serving { reload: Reload, told: mpsc::Sender<()> },
    /// Since then.
    Draining { since: Instant },
}

/// The signals of this process, from [`Signals::listen`] on.
pub(crate) struct Signals {
    stage: Arc<Mutex<Stage>>,
}

impl Signals {
    /// Takes signals from now on. One that ends the process does so at once as long as nobody is served.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn listen() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let entered = runtime.enter();
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let mut hangup = signal(SignalKind::hangup())?;
        drop(entered);
        let stage = Arc::new(Mutex::new(Stage::Starting { is_reload_due: false }));
        let signals = Self { stage: Arc::clone(&stage) };
        let listening = async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => end(&stage, "SIGTERM"),
                    _ = interrupt.recv() => end(&stage, "SIGINT"),
                    _ = hangup.recv() => hang_up(&stage),
                }
            }
        };
        let living = move || {
            let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(listening)));
            // The panic has been logged. A server that hears no signal any more could only be killed.
            if ended.is_err() {
                log::exit(EXIT_FRONT);
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(living)?;
        Ok(signals)
    }

    /// From now on somebody may be served, so that the end is a drain: whoever has what this returns is told of it. SIGHUP
    /// calls `reload`.
    pub(crate) fn serve(&self, reload: impl Fn() + Send + 'static) -> mpsc::Receiver<()> {
        let (told, end) = mpsc::channel();
        let mut stage = lock(&self.stage);
        match &*stage {
            Stage::Starting { is_reload_due: true } => reload(),
            Stage::Starting { is_reload_due: false } | Stage::Serving { .. } | Stage::Draining { .. } => {}
        }
        *stage = Stage::Serving { reload: Box::new(reload), told };
        end
    }
}

fn lock(stage: &Mutex<Stage>) -> MutexGuard<'_, Stage> {
    stage.lock().unwrap_or_else(PoisonError::into_inner)
}

fn end(stage: &Mutex<Stage>, name: &str) {
    let mut stage = lock(stage);
    let is_ours = process::take_own_signal();
    // Whoever stops a process wants it to stay so, though another node has asked it to begin again.
    let would_begin_again = (!is_ours || matches!(*stage, Stage::Draining { .. })) && process::end_for_good();
    match &*stage {
        Stage::Draining { .. } if is_ours => {}
        Stage::Draining { .. } if would_begin_again => {
            tracing::info!("{name}: draining already, and does not begin again behind that");
            *stage = Stage::Draining { since: Instant::now() };
        }
        Stage::Starting { .. } if is_ours => {
            // It has become part of a cluster before it was done with its start.
            tracing::info!("restarting to apply a cluster change");
            log::end();
            let error = process::begin_again();
            tracing::error!(status = EXIT_ABORTED, "cannot begin again: {error}");
            log::exit(EXIT_ABORTED);
        }
        Stage::Starting { .. } => {
            tracing::info!("{name} before the start was over: stopped, nothing was accepted yet");
            log::exit(0);
        }
        Stage::Serving { told, .. } => {
            if is_ours {
                tracing::info!("restarting to apply a cluster change: draining");
            } else {
                tracing::info!(
                    "{name}: draining; another one later than {} s from now stops at once",
                    REPEAT_TIME.as_secs()
                );
            }
            // Who does not listen any more is on its way out already.
            let _ = told.send(());
            *stage = Stage::Draining { since: Instant::now() };
        }
        Stage::Draining { since } if since.elapsed() < REPEAT_TIME => {
            tracing::info!("{name} again within {} s is taken for the same one", REPEAT_TIME.as_secs());
        }
        Stage::Draining { since } => {
            tracing::error!(
                status = EXIT_ABORTED,
                "{name} again after {} s of draining: stopped at once. All that was acknowledged is durable; what was not \
                 yet answered may be lost",
                since.elapsed().as_secs()
            );
            log::exit(EXIT_ABORTED);
        }
    }
}

fn hang_up(stage: &Mutex<Stage>) {
    match &mut *lock(stage) {
        Stage::Starting { is_reload_due } => *is_reload_due = true,
        Stage::Serving { reload, .. } => reload(),
        Stage::Draining { .. } => tracing::info!("SIGHUP: nothing is read again by a server that stops"),
    }
}
