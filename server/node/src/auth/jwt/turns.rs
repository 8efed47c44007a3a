//! Fair queuing of JWT verifications by the client's address.
//!
//! Anyone can send forged tokens, and each costs up to a few milliseconds. The verifications of one address run one at
//! a time, so an address has at most one place in any queue that it shares with other addresses.

use std::net::IpAddr;

use crate::auth::network::network_of;

/// One queue for each network that has a verification running or waiting. Unknown addresses share a queue.
#[derive(Default)]
pub(crate) struct Turns(crate::turns::Turns<Option<IpAddr>>);

impl Turns {
    /// Runs `work` after all earlier work for the network of `source`.
    pub(super) async fn run<T>(&self, source: Option<IpAddr>, work: impl Future<Output = T>) -> T {
        self.0.run(source.map(network_of), work).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn work_waits_only_for_its_own_network() {
        let turns = Turns::default();
        let runs_at_once = |address: &str| turns.run(address.parse().ok(), ready(())).now_or_never().is_some();
        let mut running = Box::pin(turns.run("2001:db8::1".parse().ok(), pending::<()>()));
        assert!(running.as_mut().now_or_never().is_none());
        assert_eq!(["2001:db8::2", "2001:db8:0:1::1", "192.0.2.1"].map(runs_at_once), [false, true, true]);
    }
}
