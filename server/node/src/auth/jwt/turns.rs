//! Fair queuing of JWT verifications by the client's address.
//!
//! Anyone can send forged tokens, and each costs up to a few milliseconds. The verifications of one address run one at
//! a time, so an address has at most one place in any queue that it shares with other addresses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;

use tokio::sync::Mutex;

/// One queue for each network that has a verification running or waiting. Unknown addresses share a queue.
#[derive(Default)]
pub(crate) struct Turns(RefCell<BTreeMap<Option<IpAddr>, Rc<Mutex<()>>>>);

/// A place in a queue. The last one removes the queue, even if its request is cancelled.
struct Place<'a> {
    turns: &'a Turns,
    network: Option<IpAddr>,
    queue: Rc<Mutex<()>>,
}

impl Turns {
    /// Runs `work` after all earlier work for the network of `source`.
    pub(super) async fn run<T>(&self, source: Option<IpAddr>, work: impl Future<Output = T>) -> T {
        let network = source.map(network_of);
        let queue = Rc::clone(self.0.borrow_mut().entry(network).or_default());
        let place = Place { turns: self, network, queue };
        let _turn = place.queue.lock().await;
        work.await
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        // The other reference is that of the map.
        if Rc::strong_count(&self.queue) == 2 {
            self.turns.0.borrow_mut().remove(&self.network);
        }
    }
}

/// Returns an IPv4 address itself, and the /64 network of an IPv6 address, because one host can use all of that.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn work_waits_only_for_its_own_network_and_leaves_no_queue_behind() {
        let turns = Turns::default();
        let runs_at_once = |address: &str| turns.run(address.parse().ok(), ready(())).now_or_never().is_some();
        let mut running = Box::pin(turns.run("2001:db8::1".parse().ok(), pending::<()>()));
        assert!(running.as_mut().now_or_never().is_none());
        assert_eq!(["2001:db8::2", "2001:db8:0:1::1", "192.0.2.1"].map(runs_at_once), [false, true, true]);
        drop(running);
        assert!(turns.0.borrow().is_empty());
    }
}
