//! Errors in the address, certificate or token of a server.

use std::path::PathBuf;

use tokio_rustls::rustls::pki_types::InvalidDnsNameError;

/// The reason why an [`Endpoint`](crate::Endpoint) cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The URL has more than a scheme, a host and a port.
    #[error("endpoint `{0}` must have the form http://HOST[:PORT] or https://HOST[:PORT]")]
    Malformed(String),
    /// The URL has an unsupported scheme.
    #[error("endpoint `{0}` must begin with http:// or https://")]
    UnknownScheme(String),
    /// Name resolution failed.
    #[error("cannot resolve endpoint `{0}`")]
    Resolve(String, #[source] std::io::Error),
    /// Name resolution returned no address.
    #[error("endpoint `{0}` resolves to no address")]
    NoAddress(String),
    /// The host cannot be used as a TLS server name.
    #[error("endpoint host `{0}` is not valid for TLS")]
    InvalidHost(String, #[source] InvalidDnsNameError),
    /// An HTTPS endpoint has no CA file, and the system has no authorities.
    #[error(
        "the system trusts no certificate authority; pass --ca with the server's certificate or its CA certificate"
    )]
    MissingCa,
    /// The CA file cannot be read, or has an unusable certificate.
    #[error("cannot read the certificates in {}", .0.display())]
    InvalidCa(PathBuf, #[source] Box<dyn std::error::Error + Send + Sync>),
    /// The CA file has no certificate.
    #[error("{} contains no PEM certificate", .0.display())]
    EmptyCa(PathBuf),
    /// The client certificate or its key cannot be read, or they do not match.
    #[error("cannot use the client certificate in {} with the key in {}", .0.display(), .1.display())]
    InvalidCertificate(PathBuf, PathBuf, #[source] Box<dyn std::error::Error + Send + Sync>),
    /// A client certificate is given for an endpoint without TLS.
    #[error("a client certificate requires an endpoint that begins with https://")]
    CertificateWithoutTls,
    /// The access token cannot be sent.
    #[error("the access token contains characters that are not valid in an HTTP header")]
    InvalidToken,
}
