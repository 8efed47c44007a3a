//! Coalescing: the concurrent appends to one node share calls of `AppendMany`.
//!
//! An entry joins the call in which others are waiting, because large messages save more than the right worker does.
//! If there is none, or if the node has enough entries for several large messages, it uses the connection that was
//! chosen for it.

mod admission;
mod call;
mod express;
mod queue;

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};

pub(crate) use self::admission::{Admission, Demand, Permit};
use self::call::{PendingEntry, SharedCall};
pub(crate) use self::queue::Entry;
use crate::channel::{Channel, Destination};
use crate::error::Error;
use crate::node::Node;
use crate::runtime::lock;

/// The calls of one client that accept entries.
#[derive(Debug, Default)]
pub(crate) struct Multiplexer(Mutex<HashMap<CallSettings, Vec<Arc<SharedCall>>>>);

/// The settings of a whole call. Only entries that agree on them can share one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CallSettings {
    /// The node's address in memory. The [`CallTask`] keeps it from being reused.
    node: usize,
    is_leader: bool,
    token: Option<HeaderValue>,
}

impl Multiplexer {
    /// Adds `entry` to a call, and starts one if necessary. It does not wait for the network.
    pub(crate) fn submit(self: &Arc<Self>, to: Destination, token: Option<HeaderValue>, entry: Entry) -> PendingEntry {
        let settings = CallSettings { node: Arc::as_ptr(&to.node).addr(), is_leader: to.is_leader, token };
        let mut all_calls = lock(&self.0);
        let idle_time = if all_calls.len() < KEPT_SETTINGS_MAX { IDLE_TIME } else { SHORT_IDLE_TIME };
        let calls = all_calls.entry(settings.clone()).or_default();
        calls.extract_if(.., |call| !call.accepts(&entry)).for_each(|call| call.seal());
        let waiting_count: usize = calls.iter().map(|call| call.connection.waiting_entries.load(Relaxed)).sum();
        let is_spreading = waiting_count >= SPREAD_ENTRIES_MIN;
        let busy = calls.iter().find(|call| !is_spreading && call.is_busy());
        let chosen = busy.or_else(|| calls.iter().find(|call| Arc::ptr_eq(&call.connection, &to.connection)));
        if let Some(call) = chosen {
            return call.add(entry, is_spreading);
        }
        let channel = to.channel_with(settings.token.clone(), HeaderMap::new());
        let call = Arc::new(SharedCall::new(to.connection));
        let pending = call.add(entry, is_spreading);
        calls.push(Arc::clone(&call));
        drop(all_calls);
        tokio::spawn(
            CallTask { multiplexer: Arc::clone(self), settings, call, idle_time, _node: to.node }.run(channel),
        );
        pending
    }
}

/// The task of one call. Dropping it ends the call, also when its runtime shuts down.
struct CallTask {
    multiplexer: Arc<Multiplexer>,
    settings: CallSettings,
    call: Arc<SharedCall>,
    idle_time: Duration,
    _node: Arc<Node>,
}

impl CallTask {
    async fn run(self, channel: Channel) {
        tokio::select! {
            error = Box::pin(self.call.run(channel)) => {
                self.withdraw();
                self.call.fail(&error);
            }
            () = self.close_when_idle() => {}
        }
    }

    /// First lets the server end the call. Returns if that does not happen.
    async fn close_when_idle(&self) {
        self.call.idle_for(self.idle_time).await;
        self.withdraw();
        self.call.idle_for(IDLE_TIME).await;
    }

    /// Seals the call. That happens only under the multiplexer's lock, so no entry joins a sealed call.
    fn withdraw(&self) {
        let mut all_calls = lock(&self.multiplexer.0);
        self.call.seal();
        let Some(calls) = all_calls.get_mut(&self.settings) else { return };
        calls.retain(|call| !Arc::ptr_eq(call, &self.call));
        if calls.is_empty() {
            all_calls.remove(&self.settings);
        }
    }
}

impl Drop for CallTask {
    fn drop(&mut self) {
        self.withdraw();
        self.call.fail(&Error::ended_early());
    }
}

/// From this many waiting entries at one node on, each goes to its own worker, so that several workers decode them.
const SPREAD_ENTRIES_MIN: usize = 128;
/// Idle calls are closed, because tokens rotate and proxies end such calls.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// An application can have a token for each of its users. Beyond this many settings, calls are closed sooner.
const KEPT_SETTINGS_MAX: usize = 64;
const SHORT_IDLE_TIME: Duration = Duration::from_millis(20);
