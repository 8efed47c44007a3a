//! The start-up barrier.
//!
//! No client is accepted until the stored access tokens are loaded, a root token exists if one is needed, and the init
//! file is applied. Worker 0 performs these tasks, and the other workers and the main thread wait for it.

use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::watch;

use super::init::{Applied, InitFile};
use super::listener::StartupListener;
use super::root::{self, LogRoot};
use super::root_out::RootOut;
use crate::access::{Access, Gate};
use crate::router::Router;
use crate::store::Store;

/// The results of the start-up tasks.
#[derive(Default)]
pub(crate) struct Made {
    /// The action taken on the stored root token.
    pub(crate) root: LogRoot,
    /// The result of applying the init file, if there is one.
    pub(crate) applied: Option<Applied>,
}

/// The message to the main thread: the results of the start-up tasks, or the reason why the server cannot start.
pub(crate) type Prepared = Result<Made, String>;

/// One worker's side of the start-up barrier.
pub(crate) enum Ready {
    /// Worker 0, which runs the start-up tasks.
    First(watch::Sender<bool>, mpsc::Sender<Prepared>, ToMake, StartupListener),
    /// Any other worker, which waits for worker 0.
    Other(watch::Receiver<bool>),
}

/// The inputs of the start-up tasks.
pub(crate) struct ToMake {
    /// The basins and streams to create.
    pub(crate) init: Option<InitFile>,
    /// The destination for a root token, if one is generated.
    pub(crate) root_out: RootOut,
    /// The file in which an earlier start may have left a root token.
    pub(crate) root_leftover: PathBuf,
}

impl Ready {
    /// Creates the barrier for `count` workers, and the channel on which the main thread receives the result.
    #[must_use]
    pub(crate) fn of_fronts(
        count: usize,
        to_make: ToMake,
        startup: StartupListener,
    ) -> (Vec<Self>, mpsc::Receiver<Prepared>) {
        let (ready, others) = watch::channel(false);
        let (prepared, told) = mpsc::channel();
        let others = (1..count).map(|_| Self::Other(others.clone()));
        (std::iter::once(Self::First(ready, prepared, to_make, startup)).chain(others).collect(), told)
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
    pub(crate) async fn pass(self, store: &Store, gate: &Gate, router: &Router) -> bool {
        match self {
            Self::First(ready, prepared, to_make, startup) => {
                let result = prepare(store, gate, router, to_make).await;
                startup.stop().await;
                let is_ready = result.is_ok();
                if is_ready {
                    ready.send_replace(true);
                }
                // The send fails only if the main thread is already shutting down.
                let _ = prepared.send(result);
                is_ready
            }
            Self::Other(mut ready) => ready.wait_for(|is_ready| *is_ready).await.is_ok(),
        }
    }
}

/// Waits for the result of the start-up tasks. Returns `None` if a shutdown is requested first.
pub(crate) fn made_unless(asked: &mpsc::Receiver<()>, prepared: &mpsc::Receiver<Prepared>) -> Option<Prepared> {
    loop {
        match prepared.recv_timeout(SIGNAL_LOOK) {
            Ok(prepared) => return Some(prepared),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                return Some(Err("worker 0 exited before start-up was complete".to_owned()));
            }
            Err(mpsc::RecvTimeoutError::Timeout) if asked.try_recv().is_ok() => return None,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
    }
}

async fn prepare(store: &Store, gate: &Gate, router: &Router, to_make: ToMake) -> Prepared {
    // The root token comes first, because its first reply guarantees that the log's contents have been published.
    let store = store.by(&Access::OURS);
    let root = root::prepare(store, router, gate, &to_make.root_out).await?;
    root::remove_dead(gate, &root, &to_make.root_leftover);
    let applied = match to_make.init {
        Some(init) => Some(init.apply(store, router).await?),
        None => None,
    };
    Ok(Made { root, applied })
}

/// Interval between checks for a shutdown request. A start-up that is faster than this always completes.
const SIGNAL_LOOK: Duration = Duration::from_secs(2);
