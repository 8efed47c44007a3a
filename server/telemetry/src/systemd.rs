//! State notifications for systemd (`Type=notify`). Without `NOTIFY_SOCKET`, these functions do nothing.
//!
//! The server reports that it has started once it needs nothing more from its own machine. A cluster node does not wait
//! for its peers, because a tool that starts the nodes one after the other would wait forever.
//! See docs/contributors/design/operations.md#supervisors-and-orchestrators.

use sd_notify::NotifyState;

/// Sets the line that `systemctl status` shows.
pub fn set_status(status: &str) {
    notify(NotifyState::Status(status));
}

/// Reports that the service has started, which ends `systemctl start`. Repeated calls have no effect.
pub fn report_started() {
    notify(NotifyState::Ready);
}

/// Reports that the process is going to exit.
///
/// Never call this before a self-restart, because systemd would kill the restarted process after `TimeoutStopSec`.
pub fn report_stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify systemd; check NOTIFY_SOCKET");
    }
}
