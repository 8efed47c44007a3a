//! The failure detector, with which calls leave a frozen or partitioned node before their timeouts
//! (docs/contributors/design/clients.md#rust-and-go).
//!
//! While a connection is in use, a task sends `Ping` on it. That call needs no disk, quorum or bucket, so a node that
//! is only slow still responds. A node is suspected if it sends nothing, or reports that it has lost its cluster, while
//! another node responds. That node is the *witness*. It shows that the fault is not in the client or its link.
//!
//! A suspicion closes no connection. Only the calls that wait for [`suspicion`] end. They are repeated if that is safe.

use std::future::pending;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::connection::{Connection, OpenConnection};
use crate::error::{Error, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::node::Node;
use crate::router::{Router, ping};

/// Waits until the node of `connection` is suspected. This function is cancel-safe.
pub(crate) async fn suspicion(connection: &Weak<OpenConnection>) -> Error {
    let Some(mut receiver) = connection.upgrade().map(|open| open.liveness.suspicion.subscribe()) else {
        return pending().await;
    };
    let error = receiver.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
    let Some(error) = error else { return pending().await };
    error
}

/// Returns a connection to `node`, unless the node is suspected before it has accepted one.
pub(crate) async fn connect(router: &Router, node: &Arc<Node>) -> Result<Connection> {
    tokio::select! {
        biased;
        connection = node.pool.connection() => connection,
        witness = wait_with_witness(router, node, router.silence_time, || true) => {
            router.prefer(witness);
            Err(Error::suspicion(SILENT).with_outcome(Outcome::NoEffect))
        }
    }
}

/// Starts the task of `connection`, unless it has one. It ends with the connection, or with a suspicion.
pub(crate) fn monitor(router: &Arc<Router>, node: &Arc<Node>, connection: &Connection) {
    if !connection.liveness.is_monitored.swap(true, Ordering::Relaxed) {
        let monitor = Monitor {
            router: Arc::downgrade(router),
            node: Arc::downgrade(node),
            connection: Arc::downgrade(connection),
            patience: Patience::new(router.silence_time),
            sent_bytes: 0,
        };
        tokio::spawn(monitor.run(router.silence_time / 2));
    }
}

struct Monitor {
    router: Weak<Router>,
    node: Weak<Node>,
    connection: Weak<OpenConnection>,
    patience: Patience,
    /// The connection's counter at the previous check.
    sent_bytes: usize,
}

impl Monitor {
    async fn run(mut self, interval: Duration) {
        loop {
            sleep(interval).await;
            let Some(connection) = self.connection.upgrade().filter(|open| !open.is_closed()) else { return };
            let Some((router, node)) = self.router.upgrade().zip(self.node.upgrade()) else { return };
            if let Ok(Some((witness, reason))) = timeout(CHECK_TIME_MAX, self.check(&router, &node, &connection)).await
            {
                node.record_failure();
                router.prefer(witness);
                connection.liveness.suspicion.send_replace(Some(Error::suspicion(reason)));
                return;
            }
        }
    }

    /// Returns a witness and a reason, if the node is suspected.
    async fn check(
        &mut self,
        router: &Router,
        node: &Arc<Node>,
        connection: &Connection,
    ) -> Option<(Arc<Node>, &'static str)> {
        let sent_bytes = connection.traffic.sent_bytes.load(Ordering::Relaxed);
        let bytes_ahead = sent_bytes.wrapping_sub(std::mem::replace(&mut self.sent_bytes, sent_bytes));
        let is_in_use = connection.liveness.suspicion.receiver_count() > 0 || bytes_ahead > IDLE_BYTES_MAX;
        if !is_in_use || router.witness_candidates(node).is_empty() {
            return None;
        }
        let is_cut_off =
            || async { ping(node, Some(connection)).await.is_err_and(|error| error.code() == ErrorCode::Unavailable) };
        let started_at = Instant::now();
        let time = self.patience.time_for(bytes_ahead);
        let cut_off = async {
            let was_cut_off = is_cut_off().await;
            self.patience.record_response(bytes_ahead, started_at.elapsed());
            let witness = if was_cut_off { router.find_witness(node).await? } else { return None };
            // During an election, the witness may only have been the first to know the new leader.
            sleep(router.silence_time / 4).await;
            is_cut_off().await.then_some((witness, CUT_OFF))
        };
        tokio::select! {
            biased;
            suspicion = cut_off => suspicion,
            witness = silence(router, node, connection, time) => Some((witness, SILENT)),
        }
    }
}

/// Waits until `connection` has received nothing for `time`, and returns a witness.
async fn silence(router: &Router, node: &Arc<Node>, connection: &Connection, time: Duration) -> Arc<Node> {
    let counter = &connection.traffic.received_bytes;
    let mut received_bytes = counter.load(Ordering::Relaxed);
    let is_silent = || {
        let current = counter.load(Ordering::Relaxed);
        std::mem::replace(&mut received_bytes, current) == current
    };
    wait_with_witness(router, node, time, is_silent).await
}

/// Waits until `is_silent` has held for `time`. The second half starts only once a witness has responded, so a long
/// round trip or a pause of the client extends the wait.
async fn wait_with_witness(
    router: &Router,
    node: &Arc<Node>,
    time: Duration,
    mut is_silent: impl FnMut() -> bool,
) -> Arc<Node> {
    loop {
        sleep(time / 2).await;
        if is_silent()
            && let Some(witness) = Box::pin(router.find_witness(node)).await
        {
            sleep(time / 2).await;
            if is_silent() {
                return witness;
            }
        }
    }
}

/// The time that a `Ping` may take. On a slow link, it waits behind the bytes that were sent since the previous one.
struct Patience {
    silence_time: Duration,
    /// The number of bytes that the link is known to carry within the silence time.
    carried_bytes: usize,
}

impl Patience {
    const fn new(silence_time: Duration) -> Self {
        Self { silence_time, carried_bytes: CARRIED_BYTES_MIN }
    }

    fn time_for(&self, bytes_ahead: usize) -> Duration {
        let percent = u32::try_from(bytes_ahead / (self.carried_bytes / 100)).unwrap_or(u32::MAX);
        (self.silence_time / 100).saturating_mul(percent.clamp(50, 1000))
    }

    fn record_response(&mut self, bytes_ahead: usize, latency: Duration) {
        let is_prompt = latency <= self.silence_time / 4;
        self.carried_bytes = if is_prompt { self.carried_bytes.max(bytes_ahead) } else { CARRIED_BYTES_MIN };
    }
}

const SILENT: &str = "the node does not respond, but another one does";
const CUT_OFF: &str = "the node has lost contact with its cluster";
/// Fewer bytes between two checks are those of the checks themselves, and of heartbeats.
const IDLE_BYTES_MAX: usize = 1 << 10;
/// About TCP's initial congestion window.
const CARRIED_BYTES_MIN: usize = 16_000;
/// A proxy can lose a `Ping` although its connection works.
const CHECK_TIME_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ping_behind_an_upload_gets_more_time_unless_the_link_is_known_to_be_fast() {
        let times_ms = |patience: &Patience| [100, 64_000, 1_000_000].map(|bytes| patience.time_for(bytes).as_millis());
        let mut patience = Patience::new(Duration::from_secs(1));
        assert_eq!(times_ms(&patience), [500, 4000, 10_000]);
        patience.record_response(1_000_000, Duration::from_millis(5));
        patience.record_response(100, Duration::from_millis(5));
        assert_eq!(times_ms(&patience), [500, 500, 1000]);
        patience.record_response(1_000_000, Duration::from_millis(400));
        assert_eq!(times_ms(&patience), [500, 4000, 10_000]);
    }
}
