//! The addresses that members report about themselves, as a fallback for a stale address in the cluster map or in DNS.
//!
//! The map shows a new address only after group 0 has committed it, which may need the vote of the member that moved.
//! A restarted container keeps its host name, but resolvers cache its old IP address for up to a minute. In both cases
//! the member can still reach its peers, which learn from its handshakes where it is. If the peers have moved too, it
//! finds them through `--join`.
//!
//! An address is only a hint: every connection to it verifies the member's key. Like a resolver's cache, the table
//! belongs to the process. See docs/contributors/design/peers.md#addresses-that-change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::identity::Fingerprint;

/// The place where a member was at the latest contact with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressHint {
    /// The peer address that the member reported.
    pub advertised: String,
    /// The IP address from which it last connected, if it has.
    pub source: Option<IpAddr>,
}

/// Records the hint for the member with this key. Only members may be recorded, to bound the table.
pub fn record(key: Fingerprint, hint: AddressHint) {
    lock().insert(key, hint);
}

/// Like [`record`], for the address in a member's status. The member's source address is kept.
pub fn record_advertised(key: Fingerprint, advertised: &str) {
    let mut hints = lock();
    let source = hints.get(&key).and_then(|hint| hint.source);
    hints.insert(key, AddressHint { advertised: advertised.to_owned(), source });
}

/// Returns the hints for all members that have one.
pub fn all() -> Vec<(Fingerprint, AddressHint)> {
    lock().iter().map(|(key, hint)| (*key, hint.clone())).collect()
}

/// Returns the hint for the member with this key.
pub(crate) fn get(key: Fingerprint) -> Option<AddressHint> {
    lock().get(&key).cloned()
}

/// Forgets all hints but those for `members`.
pub(crate) fn retain(members: &BTreeSet<Fingerprint>) {
    lock().retain(|key, _| members.contains(key));
}

impl AddressHint {
    /// Returns the advertised address with its host replaced by the source address, unless that would be of no use.
    pub(crate) fn source_route(&self) -> Option<String> {
        let source = self.source?;
        let advertised_ip = self.advertised.parse::<SocketAddr>().map(|address| address.ip().to_canonical());
        if advertised_ip.is_ok_and(|ip| ip == source || source.is_loopback()) {
            return None;
        }
        let port = self.advertised.rsplit_once(':')?.1.parse().ok()?;
        Some(SocketAddr::new(source, port).to_string())
    }
}

fn lock() -> MutexGuard<'static, BTreeMap<Fingerprint, AddressHint>> {
    HINTS.lock().unwrap_or_else(PoisonError::into_inner)
}

static HINTS: Mutex<BTreeMap<Fingerprint, AddressHint>> = Mutex::new(BTreeMap::new());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_or_another_ip_address_is_replaced() {
        let route = |address: &str, source| AddressHint { advertised: address.to_owned(), source }.source_route();
        assert_eq!(route("node:7070", None), None);
        let routes = ["node:7070", "10.0.0.1:7070", "10.0.0.2:7070"].map(|it| route(it, Some([10, 0, 0, 2].into())));
        assert_eq!(routes.each_ref().map(Option::as_deref), [Some("10.0.0.2:7070"), Some("10.0.0.2:7070"), None]);
    }

    #[test]
    fn the_address_in_a_status_keeps_the_source_address() {
        let key = Fingerprint([0xa5; 32]);
        let source = Some([10, 0, 0, 2].into());
        record(key, AddressHint { advertised: "old:7070".to_owned(), source });
        record_advertised(key, "new:7070");
        assert_eq!(get(key), Some(AddressHint { advertised: "new:7070".to_owned(), source }));
    }
}
