//! The start-up barrier.
//!
//! No client is accepted until the stored access tokens are loaded, a root token exists if one is needed, and the init
//! file is applied. Worker 0 performs these tasks, and the other workers and the main thread wait for it.

use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::anyhow;
use node::init_file::{InitFile, InitSummary};
use node::root_token::{self, RootTokenOutcome};
use node::root_token_output::RootTokenOutput;
use node::service::Services;
use tokio::sync::watch;

use super::listener::StartupListener;

/// The results of the start-up tasks.
#[derive(Default)]
pub(crate) struct StartupOutcome {
    /// The action taken on the stored root token.
    pub(crate) root: RootTokenOutcome,
    /// The result of applying the init file, if there is one.
    pub(crate) init_summary: Option<InitSummary>,
}

/// The message to the main thread: the results of the start-up tasks, or the reason why the server cannot start.
pub(crate) type StartupResult = anyhow::Result<StartupOutcome>;

/// One worker's side of the start-up barrier.
pub(crate) enum StartupBarrier {
    /// Worker 0, which runs the start-up tasks.
    First(watch::Sender<bool>, mpsc::Sender<StartupResult>, StartupTasks, StartupListener),
    /// Any other worker, which waits for worker 0.
    Other(watch::Receiver<bool>),
}

/// The inputs of the start-up tasks.
pub(crate) struct StartupTasks {
    /// The basins and streams to create.
    pub(crate) init: Option<InitFile>,
    /// The destination for a root token, if one is generated.
    pub(crate) root_token_output: RootTokenOutput,
    /// The file in which an earlier start may have left a root token.
    pub(crate) previous_root_token_file: PathBuf,
}

impl StartupBarrier {
    /// Creates the barrier for `count` workers, and the channel on which the main thread receives the result.
    #[must_use]
    pub(crate) fn for_workers(
        count: usize,
        tasks: StartupTasks,
        listener: StartupListener,
    ) -> (Vec<Self>, mpsc::Receiver<StartupResult>) {
        let (ready, others) = watch::channel(false);
        let (result_sender, result_receiver) = mpsc::channel();
        let others = (1..count).map(|_| Self::Other(others.clone()));
        (std::iter::once(Self::First(ready, result_sender, tasks, listener)).chain(others).collect(), result_receiver)
    }

    /// Returns whether this barrier belongs to worker 0.
    #[must_use]
    pub(crate) const fn is_first(&self) -> bool {
        match self {
            Self::First(..) => true,
            Self::Other(_) => false,
        }
    }

    /// Waits until connections may be accepted. Returns false if the start-up failed and the process is exiting.
    pub(crate) async fn wait(self, services: &Services) -> bool {
        match self {
            Self::First(ready, result_sender, tasks, listener) => {
                let result = run_tasks(services, tasks).await;
                listener.stop().await;
                let is_ready = result.is_ok();
                if is_ready {
                    ready.send_replace(true);
                }
                // The send fails only if the main thread is already shutting down.
                let _ = result_sender.send(result);
                is_ready
            }
            Self::Other(mut ready) => ready.wait_for(|is_ready| *is_ready).await.is_ok(),
        }
    }
}

/// Waits for the result of the start-up tasks. Returns `None` if a shutdown is requested first.
pub(crate) fn wait_for_startup(
    shutdown: &mpsc::Receiver<()>,
    result_receiver: &mpsc::Receiver<StartupResult>,
) -> Option<StartupResult> {
    loop {
        match result_receiver.recv_timeout(SHUTDOWN_POLL_INTERVAL) {
            Ok(result) => return Some(result),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                return Some(Err(anyhow!("worker 0 exited before start-up was complete")));
            }
            Err(mpsc::RecvTimeoutError::Timeout) if shutdown.try_recv().is_ok() => return None,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
    }
}

async fn run_tasks(services: &Services, tasks: StartupTasks) -> StartupResult {
    // The root token comes first, because its first reply guarantees that the log's contents have been published.
    let root = root_token::reconcile(services, &tasks.root_token_output).await?;
    root_token::remove_stale_file(&services.authenticator, &root, &tasks.previous_root_token_file);
    let init_summary = match tasks.init {
        Some(init) => Some(init.apply(services).await?),
        None => None,
    };
    Ok(StartupOutcome { root, init_summary })
}

/// Interval between checks for a shutdown request. A start-up that is faster than this always completes.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(2);
