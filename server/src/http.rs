//! The HTTP layer of a worker: connections, routes and sessions. All state here belongs to one thread.

pub(crate) mod about;
pub(crate) mod answer;
pub(crate) mod append;
pub(crate) mod append_session;
pub(crate) mod append_wire;
pub(crate) mod bad_head;
pub(crate) mod catch_up;
pub(crate) mod control;
pub(crate) mod cursor;
pub(crate) mod frames;
pub(crate) mod in_line;
pub(crate) mod inflow;
pub(crate) mod intake;
pub(crate) mod lease;
pub(crate) mod ledger;
pub(crate) mod limits;
pub(crate) mod origin;
pub(crate) mod payload;
pub(crate) mod pieces;
pub(crate) mod read;
pub(crate) mod read_session;
pub(crate) mod send_turns;
pub(crate) mod session;
pub(crate) mod tokens;
pub(crate) mod usage;
pub(crate) mod watch;
pub(crate) mod watched_io;

use std::rc::Rc;
use std::sync::Arc;

use crate::admission::Limits;
use crate::health::Health;
use crate::health::caught_up::CaughtUpCheck;
use crate::metrics::FrontMetrics;
use crate::phase::Phase;
use crate::resource::Back;
use origin::Doorway;
use session::Sessions;
use watch::Watch;

/// The state that the connections of one worker share.
pub(crate) struct Front {
    /// The protocol-independent services behind the API.
    pub(crate) back: Back,
    /// If true, `/metrics` requires no token.
    pub(crate) open_metrics: bool,
    /// The metrics of this worker.
    pub(crate) metrics: Arc<FrontMetrics>,
    /// Renders the `/metrics` page for all workers.
    pub(crate) scrape: Arc<dyn Fn() -> String + Send + Sync>,
    /// Health of the node.
    pub(crate) health: Health,
    /// Runs the check behind `/caughtupz`.
    pub(crate) caught_up: CaughtUpCheck,
    /// Open connections and their timeouts.
    pub(crate) watch: Rc<Watch>,
    /// Open sessions.
    pub(crate) sessions: Rc<Sessions>,
    /// Rate and session limits of tokens, basins and streams.
    pub(crate) limits: Limits,
    /// Rate limit for catch-up reads, if one is configured.
    pub(crate) catch_up_rate: Option<Rc<catch_up::CatchUpRate>>,
    /// Host and CORS policy.
    pub(crate) doorway: Doorway,
}

impl Front {
    /// Advances to a later shutdown phase and notifies connections and sessions.
    pub(crate) fn enter(&self, phase: Phase) {
        self.back.ending.enter(phase);
        self.watch.enter(phase);
        self.sessions.wake_all();
    }
}
