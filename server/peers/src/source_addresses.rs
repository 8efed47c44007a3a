//! The IP address from which each member last connected, as a fallback for stale DNS records.
//!
//! A restarted container usually has a new IP address, and resolvers cache the old one for up to a minute. The restarted
//! node can still reach its peers, which learn the new address from its connections. An address is only a hint: every
//! connection verifies the member's key. Like a resolver's cache, the table belongs to the process. See ADR 0058.

use std::collections::BTreeMap;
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

/// Returns `address` with its host name replaced by the member's source address.
///
/// Returns `None` if the member has not connected, or if `address` has no host name and so cannot be stale.
pub(crate) fn substitute(address: &str, key: Fingerprint) -> Option<SocketAddr> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let port = address.rsplit_once(':')?.1.parse().ok()?;
    lock().get(&key).map(|source| SocketAddr::new(*source, port))
}

fn lock() -> MutexGuard<'static, BTreeMap<Fingerprint, IpAddr>> {
    SOURCES.lock().unwrap_or_else(PoisonError::into_inner)
}

static SOURCES: Mutex<BTreeMap<Fingerprint, IpAddr>> = Mutex::new(BTreeMap::new());
