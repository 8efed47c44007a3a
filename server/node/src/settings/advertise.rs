//! The setting `advertise`: the address at which clients reach this node's HTTP and gRPC port
//! (docs/contributors/design/clients.md#the-grpc-api).

use std::net::SocketAddr;
use std::str::FromStr;

use anyhow::Context as _;
use serde::Deserialize;

use super::Settings;
use super::kafka::{AdvertisedAddress, KafkaAdvertise};
use super::listen_address::ListenAddress;

/// The value of `advertise`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Advertise {
    /// The address follows from the listen address.
    #[default]
    Derived,
    /// The node advertises no address.
    Off,
    /// The node advertises this address. Port 0 stands for the listen port.
    Address(AdvertisedAddress),
}

impl Advertise {
    /// Returns the HOST:PORT to advertise, or an empty string for none. The client port is bound to `bound`, and other
    /// nodes reach this one at `peer_address`.
    #[must_use]
    pub fn resolve(&self, bound: SocketAddr, peer_address: &str) -> String {
        match self {
            Self::Off => String::new(),
            Self::Address(address) => KafkaAdvertise(Some(address.clone())).resolve(bound).to_string(),
            Self::Derived if bound.ip().is_unspecified() => {
                peer_address.rsplit_once(':').map(|(host, _)| format!("{host}:{}", bound.port())).unwrap_or_default()
            }
            Self::Derived => bound.to_string(),
        }
    }

    /// Returns the host, if one is configured.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Address(address) => Some(&address.host),
            Self::Derived | Self::Off => None,
        }
    }

    /// Defaults to the host name in `listen`, before that is resolved, because certificates contain names.
    pub(super) fn default_to_name_of(&mut self, listen: &ListenAddress) {
        if let (Self::Derived, Some(name)) = (&*self, listen.name()) {
            *self = Self::Address(AdvertisedAddress { host: name.to_owned(), port: 0 });
        }
    }
}

impl Settings {
    /// Returns the hosts that the settings advertise to clients of any protocol.
    #[must_use]
    pub fn advertised_hosts(&self) -> Vec<String> {
        let of_kafka = self.all_kafka_listeners().into_iter().filter_map(|listener| listener.advertise.0);
        of_kafka.map(|address| address.host).chain(self.advertise.host().map(str::to_owned)).collect()
    }
}

impl FromStr for Advertise {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text.trim() == "off" {
            return Ok(Self::Off);
        }
        let address = text.parse::<KafkaAdvertise>().ok().and_then(|parsed| parsed.0);
        address.map(Self::Address).context(
            "expected `off`, or the HOST:PORT at which clients reach this node, without a scheme and with an IPv6 \
             address in brackets",
        )
    }
}

impl TryFrom<String> for Advertise {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_the_bound_address_or_the_host_of_the_peer_address() {
        for (bound, peer, expected) in [
            ("10.0.0.1:8080", "node-a:7070", "10.0.0.1:8080"),
            ("0.0.0.0:8080", "node-a:7070", "node-a:8080"),
            ("[::]:8080", "[fd00::1]:7070", "[fd00::1]:8080"),
        ] {
            assert_eq!(Advertise::Derived.resolve(bound.parse().unwrap(), peer), expected);
        }
    }

    #[test]
    fn configured_value_wins() {
        for (text, expected) in [("off", ""), ("a.example.org:443", "a.example.org:443"), ("[::1]:0", "[::1]:8080")] {
            let advertise: Advertise = text.parse().unwrap();
            assert_eq!(advertise.resolve("0.0.0.0:8080".parse().unwrap(), "node-a:7070"), expected);
        }
        for text in ["http://a:1", "0.0.0.0:1", "a", "8080"] {
            assert!(text.parse::<Advertise>().is_err(), "{text}");
        }
    }
}
