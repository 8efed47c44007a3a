//! Enforcement of network policies: determines the address of a client, and checks it against its token's policy.
//!
//! The address is that of the connection, unless that is a trusted proxy which names the client in `X-Forwarded-For`.
//! See docs/guides/access.md.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use engine::driver::ClusterDirectory;
use http::HeaderMap;
use model::network_policy::{Cidrs, InvalidCidr, NetworkPolicy, PolicyId};
use serde::Deserialize;

/// Checks the addresses of clients against the committed network policies.
#[derive(Default)]
pub struct NetworkGuard {
    /// The source of the policies.
    pub directory: Arc<ClusterDirectory>,
    /// The peers whose `X-Forwarded-For` header is believed.
    pub trusted_proxies: ProxyRanges,
}

/// The address from which a connection comes, and the policy that it was last checked against.
#[derive(Default)]
pub struct ConnectionSource {
    /// `None` if a proxy did not disclose the address.
    pub address: Cell<Option<IpAddr>>,
    /// A policy never changes, so it can be kept for as long as tokens refer to its ID.
    policy: RefCell<Option<Arc<NetworkPolicy>>>,
}

/// The value of a setting that lists the addresses of proxies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ProxyRanges(Cidrs);

/// The reason why a bound token is refused. The text goes to a client that has shown the token's secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NetworkDenial {
    #[error("network policy `{0}` of the access token does not allow requests from {1}")]
    NotAllowed(PolicyId, IpAddr),
    #[error(
        "the access token is bound to network policy `{0}`, but the proxy sent no valid client address; check its \
         `X-Forwarded-For` header or PROXY protocol header"
    )]
    UnknownAddress(PolicyId),
    #[error("the access token is bound to network policy `{0}`, which does not exist; issue a new token")]
    UnknownPolicy(PolicyId),
}

impl NetworkGuard {
    /// Checks that the policy `id` allows the client of a request with these headers.
    ///
    /// # Errors
    /// Also fails if the policy or the address is unknown.
    pub(super) fn check(
        &self,
        id: &PolicyId,
        source: &ConnectionSource,
        headers: &HeaderMap,
    ) -> Result<(), NetworkDenial> {
        let mut cached = source.policy.borrow_mut();
        if cached.as_ref().is_none_or(|policy| policy.id != *id) {
            *cached = self.directory.view().policy(&id.slug, Some(id.nonce)).cloned();
        }
        match (&*cached, self.source_address(source, headers)) {
            (None, _) => Err(NetworkDenial::UnknownPolicy(id.clone())),
            (Some(_), None) => Err(NetworkDenial::UnknownAddress(id.clone())),
            (Some(policy), Some(address)) if policy.cidrs.contains(address) => Ok(()),
            (Some(_), Some(address)) => Err(NetworkDenial::NotAllowed(id.clone(), address.to_canonical())),
        }
    }

    /// Returns the address of the client of a request with these headers, if it is known.
    pub(super) fn source_address(&self, source: &ConnectionSource, headers: &HeaderMap) -> Option<IpAddr> {
        self.client_address(source.address.get()?, headers)
    }

    /// Returns the last address in the chain of `X-Forwarded-For` and `peer` that is not a trusted proxy, or the first
    /// one if all are. Each proxy appends its own peer, so everything before that address may be forged.
    fn client_address(&self, peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
        if !self.trusted_proxies.contains(peer) {
            return Some(peer);
        }
        let lines = headers.get_all("x-forwarded-for").into_iter().rev();
        let mut address = peer;
        for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
            address = parse_forwarded(str::from_utf8(entry.trim_ascii()).ok()?)?;
            if !self.trusted_proxies.contains(address) {
                break;
            }
        }
        Some(address)
    }
}

/// Parses an entry of `X-Forwarded-For`. Some load balancers add the port.
fn parse_forwarded(entry: &str) -> Option<IpAddr> {
    entry.parse().ok().or_else(|| entry.parse::<SocketAddr>().ok().map(|address| address.ip()))
}

impl ProxyRanges {
    /// Returns true if `address` belongs to one of the proxies.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(address)
    }
}

impl FromStr for ProxyRanges {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Self, InvalidCidr> {
        text.parse().map(Self)
    }
}

impl TryFrom<String> for ProxyRanges {
    type Error = InvalidCidr;

    fn try_from(text: String) -> Result<Self, InvalidCidr> {
        text.parse()
    }
}

impl fmt::Display for ProxyRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns an IPv4 address itself, and the /64 network of an IPv6 address, because one host can use all of that.
pub(crate) fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let guard = NetworkGuard { trusted_proxies: "10.0.0.0/8".parse().expect("valid"), ..NetworkGuard::default() };
        let rows: [(&str, &[&str], Option<&str>); 8] = [
            ("192.0.2.1", &["198.51.100.1"], Some("192.0.2.1")),
            ("10.0.0.1", &[], Some("10.0.0.1")),
            ("::ffff:10.0.0.1", &["forged, 192.0.2.1:443, 10.0.0.2"], Some("192.0.2.1")),
            ("10.0.0.1", &["198.51.100.1", "[2001:db8::1]:443"], Some("2001:db8::1")),
            ("10.0.0.1", &["192.0.2.1", "10.0.0.2"], Some("192.0.2.1")),
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], Some("10.0.0.3")),
            ("10.0.0.1", &["192.0.2.1, unknown"], None),
            ("10.0.0.1", &[""], None),
        ];
        for (peer, lines, expected) in rows {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append("x-forwarded-for", line.parse().expect("valid"));
            }
            let client = guard.client_address(peer.parse().expect("valid"), &headers);
            assert_eq!(client.map(|address| address.to_string()).as_deref(), expected, "{lines:?}");
        }
    }

    #[test]
    fn a_policy_that_the_node_does_not_know_allows_nothing() {
        let id = "office.0000000000000001".parse::<PolicyId>().expect("valid");
        let source = ConnectionSource::default();
        source.address.set(Some([127, 0, 0, 1].into()));
        assert_eq!(
            NetworkGuard::default().check(&id, &source, &HeaderMap::new()),
            Err(NetworkDenial::UnknownPolicy(id))
        );
    }
}
