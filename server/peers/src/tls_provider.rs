//! The cryptography of all TLS connections: those of clients and peers, and those to buckets and other services.

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

/// Returns the provider that is based on ring.
///
/// It has no post-quantum key exchange. The provider that has one needs aws-lc, a second cryptographic library whose C
/// sources would add minutes to every first build.
#[must_use]
#[expect(deprecated, reason = "see above")]
pub fn tls_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Makes [`tls_provider`] the process's default, which reqwest needs before it creates a client.
pub fn install_tls_provider() {
    // This fails if a provider is already installed, which is harmless because the program has only one.
    let _ = tls_provider().install_default();
}
