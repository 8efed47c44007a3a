//! TLS client configuration, built once and shared by all connections.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::endpoint_error::EndpointError;

/// The TLS configuration for one server.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    pub(crate) name: ServerName<'static>,
    pub(crate) http1: Arc<ClientConfig>,
    pub(crate) http2: Arc<ClientConfig>,
}

impl Tls {
    /// Creates a configuration for `host` that trusts the certificates in the PEM file `roots`.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the host name or the file is invalid.
    pub(crate) fn new(host: &str, roots: &std::path::Path) -> Result<Self, EndpointError> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| EndpointError::InvalidHost(host.to_owned(), error))?;
        let invalid_ca = |error| EndpointError::InvalidCa(roots.to_owned(), error);
        let mut store = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(roots).map_err(|error| invalid_ca(error.into()))? {
            let certificate = certificate.map_err(|error| invalid_ca(error.into()))?;
            store.add(certificate).map_err(|error| invalid_ca(error.into()))?;
        }
        if store.is_empty() {
            return Err(EndpointError::EmptyCa(roots.to_owned()));
        }
        let config = |protocol: &str| {
            let mut config = ClientConfig::builder().with_root_certificates(store.clone()).with_no_client_auth();
            config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
            Arc::new(config)
        };
        Ok(Self { name, http1: config("http/1.1"), http2: config("h2") })
    }
}
