//! The eviction of connections that have not authenticated, so that they cannot lock out other clients
//! (docs/contributors/design/access.md#shares).
//!
//! At `connections-max`, a new connection replaces one of the address that has the most. Only the oldest connections of
//! that address are candidates, because a new one is idle too until its first bytes arrive.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

use crate::auth::network::network_of;

/// The progress of a connection towards its authentication. The candidate with the least is evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// The client has sent nothing, or is between HTTP requests.
    Idle,
    /// The client has started a TLS handshake or a request.
    Started,
    /// The client has started a SASL exchange.
    Authenticating,
}

/// The unauthenticated connections of a worker. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Unauthenticated(Rc<RefCell<Networks>>);

/// The entry of one connection. Removed on drop.
pub(super) struct UnauthenticatedEntry {
    all: Unauthenticated,
    network: IpAddr,
    id: u64,
}

#[derive(Default)]
struct Networks {
    /// The connection IDs, which increase with time. No set is empty.
    ids: BTreeMap<IpAddr, BTreeSet<u64>>,
    /// The networks by their number of connections, and then by the age of their oldest one.
    ranking: BTreeMap<(usize, Reverse<u64>), IpAddr>,
}

impl Unauthenticated {
    /// Adds a connection that has no entry.
    pub(super) fn insert(&self, id: u64, address: IpAddr) -> UnauthenticatedEntry {
        let network = network_of(address);
        self.0.borrow_mut().change(network, |ids| ids.insert(id));
        UnauthenticatedEntry { all: self.clone(), network, id }
    }

    /// Returns the ID of the connection to evict.
    pub(super) fn select_victim(&self, progress_of: impl Fn(u64) -> Progress) -> Option<u64> {
        let networks = self.0.borrow();
        let ids = &networks.ids[networks.ranking.last_key_value()?.1];
        let candidates_count = ids.len().div_ceil(2).min(CANDIDATES_MAX);
        ids.iter().copied().take(candidates_count).min_by_key(|id| progress_of(*id))
    }
}

impl Drop for UnauthenticatedEntry {
    fn drop(&mut self) {
        self.all.0.borrow_mut().change(self.network, |ids| ids.remove(&self.id));
    }
}

impl Networks {
    fn change(&mut self, network: IpAddr, change: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        let rank_of = |ids: &BTreeSet<u64>| Some((ids.len(), Reverse(*ids.first()?)));
        let mut ids = self.ids.remove(&network).unwrap_or_default();
        if let Some(rank) = rank_of(&ids) {
            self.ranking.remove(&rank);
        }
        let has_changed = change(&mut ids);
        assert!(has_changed, "a connection has one entry");
        if let Some(rank) = rank_of(&ids) {
            self.ranking.insert(rank, network);
            self.ids.insert(network, ids);
        }
    }
}

/// The maximum number of connections that one eviction examines.
const CANDIDATES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(all: &Unauthenticated, addresses: &[&str]) -> Vec<UnauthenticatedEntry> {
        addresses.iter().zip(0..).map(|(address, id)| all.insert(id, address.parse().unwrap())).collect()
    }

    #[test]
    fn the_network_with_the_most_connections_loses_its_oldest() {
        let all = Unauthenticated::default();
        let mut entries = connect(&all, &["192.0.2.1", "2001:db8::1", "2001:db8::2"]);
        assert_eq!(all.select_victim(|_| Progress::Idle), Some(1));
        entries.remove(1);
        assert_eq!(all.select_victim(|_| Progress::Idle), Some(0));
        entries.clear();
        assert_eq!(all.select_victim(|_| Progress::Idle), None);
    }

    #[test]
    fn an_idle_connection_goes_first_unless_it_is_new() {
        let all = Unauthenticated::default();
        let _entries = connect(&all, &["192.0.2.1"; 6]);
        let victim_with = |idle| all.select_victim(|id| if id == idle { Progress::Idle } else { Progress::Started });
        assert_eq!([2, 5].map(victim_with), [Some(2), Some(0)]);
    }
}
