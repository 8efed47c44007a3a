//! The ports for clients and for monitoring, with the TLS settings of each.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::bail;
use telemetry::certificates::{CertificateFiles, optional_path};

use super::{AuthChoice, Settings};

/// The number of connections per worker that the monitoring port accepts beyond `connections-max`, so that clients
/// cannot make a liveness probe fail.
pub const MONITORING_CONNECTIONS_RESERVE: usize = 8;

/// The settings of a port for clients or for monitoring.
#[derive(Debug, Clone)]
pub struct PortSettings {
    /// The flag that defines the port, without its dashes.
    pub setting: &'static str,
    /// The address to bind.
    pub address: SocketAddr,
    /// `None` for plaintext.
    pub tls: Option<TlsSettings>,
    /// True if the operator has turned TLS off for this port in particular.
    is_plaintext_intended: bool,
}

/// The TLS settings of a port.
#[derive(Debug, Clone)]
pub struct TlsSettings {
    /// The certificate, its key, and the authorities of the clients' certificates.
    pub files: CertificateFiles,
    /// True if the server generates the certificate and its key.
    pub is_self_signed: bool,
}

impl TlsSettings {
    /// Returns the settings of a port that has the same certificate, but its own authorities.
    pub(super) fn for_other_port(self, setting: String, ca: Option<PathBuf>) -> Self {
        Self { files: CertificateFiles { setting, ca, ..self.files }, is_self_signed: self.is_self_signed }
    }
}

impl Settings {
    /// Returns the port for HTTP and gRPC.
    #[must_use]
    pub fn client_port(&self) -> PortSettings {
        PortSettings { setting: "listen", address: *self.listen, tls: self.client_tls(), is_plaintext_intended: false }
    }

    /// Returns the monitoring port, if there is one. It never requests a client certificate.
    #[must_use]
    pub fn monitoring_port(&self) -> Option<PortSettings> {
        Some(PortSettings {
            setting: "monitoring-listen",
            address: self.monitoring_listen.get()?,
            tls: self.client_tls().map(|tls| tls.for_other_port("tls-cert (monitoring port)".to_owned(), None)),
            is_plaintext_intended: false,
        })
    }

    /// Returns the port of each Kafka listener, in the order of [`Settings::all_kafka_listeners`].
    #[must_use]
    pub fn kafka_ports(&self) -> Vec<PortSettings> {
        let ports = self.all_kafka_listeners().into_iter().map(|listener| PortSettings {
            setting: listener.setting,
            address: *listener.listen,
            tls: listener.tls(self),
            is_plaintext_intended: listener.wants_tls == Some(false),
        });
        ports.collect()
    }

    /// Returns all ports other than the peer port. The client port is the first.
    #[must_use]
    pub fn ports(&self) -> Vec<PortSettings> {
        [self.client_port()].into_iter().chain(self.kafka_ports()).chain(self.monitoring_port()).collect()
    }

    /// Returns true if any port requires client certificates.
    #[must_use]
    pub fn has_client_ca(&self) -> bool {
        self.ports().into_iter().filter_map(|port| port.tls).any(|tls| tls.files.ca.is_some())
    }

    /// Returns the number of file descriptors that a worker needs for further Kafka listeners and the monitoring port.
    #[must_use]
    pub fn extra_sockets_count(&self) -> u64 {
        let monitoring_count = self.monitoring_listen.get().map_or(0, |_| 1 + MONITORING_CONNECTIONS_RESERVE);
        (self.all_kafka_listeners().len().saturating_sub(1) + monitoring_count) as u64
    }

    /// Returns the TLS settings of the client port, or `None` for plaintext.
    pub(crate) fn client_tls(&self) -> Option<TlsSettings> {
        let (setting, cert, key) = if self.tls_self_signed {
            ("tls-self-signed", self.data.join("tls-self.crt"), self.data.join("tls-self.key"))
        } else {
            ("tls-cert", optional_path(&self.tls_cert)?, self.tls_key.clone())
        };
        let files = CertificateFiles { setting: setting.to_owned(), cert, key, ca: optional_path(&self.tls_client_ca) };
        Some(TlsSettings { files, is_self_signed: self.tls_self_signed })
    }

    /// Returns true if other machines can reach any port.
    pub(super) fn is_exposed(&self) -> bool {
        self.ports().iter().any(|port| !port.address.ip().is_loopback())
    }

    /// Refuses a plaintext port that other machines can reach, unless the operator has allowed it.
    pub(super) fn check_plaintext(&self) -> anyhow::Result<()> {
        let is_unprotected =
            |port: &PortSettings| port.tls.is_none() && !port.is_plaintext_intended && !port.address.ip().is_loopback();
        match self.ports().into_iter().find(is_unprotected) {
            Some(PortSettings { address, .. }) if !self.insecure => bail!(
                "refusing to listen on {address} without TLS: it is not a loopback address, so records and access \
                 tokens could be read in transit. Set --tls-cert and --tls-key (or --tls-self-signed for \
                 testing), or listen on 127.0.0.1. On a trusted network, pass --insecure --auth required"
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses `insecure` unless the other settings decide whether access tokens are required.
    ///
    /// Up to version 0.8.0, such settings turned tokens off. Either default would be wrong: one leaves the data open to
    /// the network, and the other locks out the clients of a server that is upgraded.
    pub(super) fn check_insecure(&self) -> anyhow::Result<()> {
        if self.insecure && self.auth == AuthChoice::Auto && !self.has_credentials() {
            bail!(
                "insecure is set, which allows connections without TLS, but does not turn off access tokens. Add \
                 --auth off to give every client full access, or --auth required to require tokens"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exposed_listener_requires_tokens_and_a_decision_about_tls() {
        let with = |options: &str| Settings {
            kafka_listeners: format!("name=a,listen=10.0.0.1:1{options}").parse().unwrap(),
            ..Settings::default()
        };
        assert!(with("").check_plaintext().is_err());
        assert!(with(",tls=off").check_plaintext().is_ok() && with(",tls=off").requires_tokens());
    }
}
