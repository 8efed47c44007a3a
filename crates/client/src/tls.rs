//! TLS client configuration, built once and shared by all connections.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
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
    /// Creates a configuration for `host` that trusts the certificates in the PEM file `ca`, or else the system's
    /// authorities.
    pub(crate) fn new(host: &str, ca: Option<&Path>) -> Result<Self, EndpointError> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| EndpointError::InvalidHost(host.to_owned(), error))?;
        let store = ca.map_or_else(system_roots, file_roots)?;
        let config = |protocol: &str| {
            let mut config = ClientConfig::builder().with_root_certificates(store.clone()).with_no_client_auth();
            config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
            Arc::new(config)
        };
        Ok(Self { name, http1: config("http/1.1"), http2: config("h2") })
    }

    /// Presents the certificate chain in the PEM file `cert` to servers that request one.
    pub(crate) fn set_certificate(
        &mut self,
        cert: &Path,
        key: &Path,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let chain = CertificateDer::pem_file_iter(cert)?.collect::<Result<Vec<_>, _>>()?;
        let certified =
            CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_file(key)?, self.http1.crypto_provider())?;
        let resolver = Arc::new(SingleCertAndKey::from(certified));
        for config in [&mut self.http1, &mut self.http2] {
            Arc::make_mut(config).client_auth_cert_resolver = Arc::<SingleCertAndKey>::clone(&resolver);
        }
        Ok(())
    }
}

fn file_roots(path: &Path) -> Result<RootCertStore, EndpointError> {
    let invalid_ca = |error| EndpointError::InvalidCa(path.to_owned(), error);
    let mut store = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(path).map_err(|error| invalid_ca(error.into()))? {
        let certificate = certificate.map_err(|error| invalid_ca(error.into()))?;
        store.add(certificate).map_err(|error| invalid_ca(error.into()))?;
    }
    if store.is_empty() { Err(EndpointError::EmptyCa(path.to_owned())) } else { Ok(store) }
}

/// Loads the system's authorities. `SSL_CERT_FILE` and `SSL_CERT_DIR` replace them, as in S2's SDKs.
fn system_roots() -> Result<RootCertStore, EndpointError> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if store.is_empty() { Err(EndpointError::MissingCa) } else { Ok(store) }
}
