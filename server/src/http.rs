//! HTTP on a front: connections, routes and sessions. Everything here belongs to one thread.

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

/// One front: what its connections share.
pub(crate) struct Front {
    /// What stands behind it.
    pub(crate) back: Back,
    /// Whether `/metrics` is served to everybody.
    pub(crate) open_metrics: bool,
    /// Counters of this front.
    pub(crate) metrics: Arc<FrontMetrics>,
    /// The page of `/metrics`, over all fronts.
    pub(crate) scrape: Arc<dyn Fn() -> String + Send + Sync>,
    /// How the server is.
    pub(crate) health: Health,
    /// Runs the check behind `/caughtupz`.
    pub(crate) caught_up: CaughtUpCheck,
    /// Connections and their clocks.
    pub(crate) watch: Rc<Watch>,
    /// Open sessions.
    pub(crate) sessions: Rc<Sessions>,
    /// What tokens, basins and streams may do.
    pub(crate) limits: Limits,
    /// None without a limit.
    pub(crate) catch_up_rate: Option<Rc<catch_up::CatchUpRate>>,
    /// Who may come in, and which pages may read answers.
    pub(crate) doorway: Doorway,
}

impl Front {
    /// Moves on to a later phase and tells connections and sessions.
    pub(crate) fn enter(&self, phase: Phase) {
        self.back.ending.enter(phase);
        self.watch.enter(phase);
        self.sessions.wake_all();
    }
}
