//! Nobody is let in before the tokens of the log are known, there is one to manage them, and all that the init file names is
//! there: front 0 sees to that, the others and the main thread wait for it.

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

/// What was made before anybody is let in.
#[derive(Default)]
pub(crate) struct Made {
    /// What became of the root token of the log.
    pub(crate) root: LogRoot,
    /// What came of the init file.
    pub(crate) applied: Option<Applied>,
}

/// What the main thread is told: what was made, or why the server cannot start.
pub(crate) type Prepared = Result<Made, String>;

/// A front's part in it.
pub(crate) enum Ready {
    /// Prepares.
    First(watch::Sender<bool>, mpsc::Sender<Prepared>, ToMake, StartupListener),
    /// Waits.
    Other(watch::Receiver<bool>),
}

/// What the first front makes.
pub(crate) struct ToMake {
    /// Basins and streams.
    pub(crate) init: Option<InitFile>,
    /// Where a root token goes, should it take one.
    pub(crate) root_out: RootOut,
    /// Where one of an earlier start may be.
    pub(crate) root_leftover: PathBuf,
}

impl Ready {
    /// The parts of so many fronts, and the end that the main thread listens to.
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

    /// Whether it is the first front's.
    #[must_use]
    pub(crate) const fn is_first(&self) -> bool {
        match self {
            Self::First(..) => true,
            Self::Other(_) => false,
        }
    }

    /// Returns when connections may be accepted; false when the process ends instead.
    pub(crate) async fn pass(self, store: &Store, gate: &Gate, router: &Router) -> bool {
        match self {
            Self::First(ready, prepared, to_make, startup) => {
                let result = prepare(store, gate, router, to_make).await;
                startup.stop().await;
                let is_ready = result.is_ok();
                if is_ready {
                    ready.send_replace(true);
                }
                // The main thread listens until it has heard this, or ends the process.
                let _ = prepared.send(result);
                is_ready
            }
            Self::Other(mut ready) => ready.wait_for(|is_ready| *is_ready).await.is_ok(),
        }
    }
}

/// Waits for what the first front has made; none when the process is asked to end before.
pub(crate) fn made_unless(asked: &mpsc::Receiver<()>, prepared: &mpsc::Receiver<Prepared>) -> Option<Prepared> {
    loop {
        match prepared.recv_timeout(SIGNAL_LOOK) {
            Ok(prepared) => return Some(prepared),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                return Some(Err("front 0 ended before it was ready".to_owned()));
            }
            Err(mpsc::RecvTimeoutError::Timeout) if asked.try_recv().is_ok() => return None,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
    }
}

async fn prepare(store: &Store, gate: &Gate, router: &Router, to_make: ToMake) -> Prepared {
    // First of all: its answer says that all of the log was shown.
    let store = store.by(&Access::OURS);
    let root = root::prepare(store, router, gate, &to_make.root_out).await?;
    root::remove_dead(gate, &root, &to_make.root_leftover);
    let applied = match to_make.init {
        Some(init) => Some(init.apply(store, router).await?),
        None => None,
    };
    Ok(Made { root, applied })
}

/// A start that takes no longer comes to its end whatever is asked meanwhile.
const SIGNAL_LOOK: Duration = Duration::from_secs(2);
