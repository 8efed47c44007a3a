//! The IP address from which each member last connected, as a fallback for a stale address.
//!
//! A restarted container usually has a new IP address, and resolvers cache the old one for up to a minute. The
//! restarted node can still reach its peers, which learn the new address from its connections. An address is only a
//! hint: every connection verifies the member's key. Like a resolver's cache, the table belongs to the process. See ADR
//! 0058.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::identity::Fingerprint;

/// Records that the member with this key has connected from `source`. Only members may be recorded, to bound the table.
pub fn record(key: Fingerprint, source: IpAddr) {
    lock().insert(key, source.to_canonical());
}

/// Returns the source address of every member that has connected.
pub fn all() -> Vec<(Fingerprint, IpAddr)> {
    lock().iter().map(|(key, source)| (*key, *source)).collect()
}

/// Forgets all source addresses but those of `members`.
pub(crate) fn retain(members: &BTreeSet<Fingerprint>) {
    lock().retain(|key, _| members.contains(key));
}

/// Returns `address` with its host replaced by the member's source address, unless that would be of no use.
///
/// An IP address can be stale too. The map shows a new one only after group 0 has committed it, which may need the
/// member's vote.
pub(crate) fn substitute(address: &str, key: Fingerprint) -> Option<SocketAddr> {
    let source = *lock().get(&key)?;
    if address.parse::<SocketAddr>().is_ok_and(|known| known.ip().to_canonical() == source || source.is_loopback()) {
        return None;
    }
    Some(SocketAddr::new(source, address.rsplit_once(':')?.1.parse().ok()?))
}

fn lock() -> MutexGuard<'static, BTreeMap<Fingerprint, IpAddr>> {
    SOURCES.lock().unwrap_or_else(PoisonError::into_inner)
}

static SOURCES: Mutex<BTreeMap<Fingerprint, IpAddr>> = Mutex::new(BTreeMap::new());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_or_another_ip_address_is_replaced() {
        let key = Fingerprint([0xa5; 32]);
        assert_eq!(substitute("node:7070", key), None);
        record(key, [10, 0, 0, 2].into());
        let source = Some(SocketAddr::from(([10, 0, 0, 2], 7070)));
        let addresses = ["node:7070", "10.0.0.1:7070", "10.0.0.2:7070"];
        assert_eq!(addresses.map(|address| substitute(address, key)), [source, source, None]);
    }
}
