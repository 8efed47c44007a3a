//! The address and credentials of a server.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use http::HeaderValue;
use http::uri::Authority;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::endpoint_error::EndpointError;
use crate::error::ClientError;
use crate::secret::Secret;
use crate::tls::Tls;

/// The address and credentials of a server.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The host and port as given by the user, for the `host` header.
    pub authority: String,
    /// The host and port to resolve.
    host_and_port: String,
    /// The addresses that the host resolved to, which are tried in order. Invariant: there is at least one.
    addresses: Vec<SocketAddr>,
    /// TLS, for `https://`.
    pub(crate) tls: Option<Tls>,
    /// The value of the `authorization` header.
    bearer: Option<Secret>,
}

/// HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

impl Endpoint {
    /// Resolves an `http://` or `https://` URL. For `https://`, `ca` is a PEM file of trusted certificates, which
    /// replace the system's authorities.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the URL or the file is invalid.
    pub fn parse_with_ca(url: &str, ca: Option<&Path>) -> Result<Self, EndpointError> {
        let (is_tls, rest) = match url.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(_) | None => return Err(EndpointError::UnknownScheme(url.to_owned())),
        };
        let malformed = || EndpointError::Malformed(url.to_owned());
        let authority: Authority = rest.trim_end_matches('/').parse().map_err(|_| malformed())?;
        let host = authority.host();
        let port: u16 = match authority.as_str().strip_prefix(host).ok_or_else(malformed)? {
            "" if is_tls => 443,
            "" => 80,
            suffix => suffix.strip_prefix(':').and_then(|port| port.parse().ok()).ok_or_else(malformed)?,
        };
        let host_and_port = format!("{host}:{port}");
        let addresses: Vec<_> =
            host_and_port.to_socket_addrs().map_err(|error| EndpointError::Resolve(url.to_owned(), error))?.collect();
        if addresses.is_empty() {
            return Err(EndpointError::NoAddress(url.to_owned()));
        }
        let tls = is_tls.then(|| Tls::new(host.trim_matches(['[', ']']), ca)).transpose()?;
        Ok(Self { authority: authority.to_string(), host_and_port, addresses, tls, bearer: None })
    }

    /// Returns the endpoint of a server that uses plain HTTP at `address`.
    #[must_use]
    pub fn local(address: SocketAddr) -> Self {
        let authority = address.to_string();
        Self { host_and_port: authority.clone(), authority, addresses: vec![address], tls: None, bearer: None }
    }

    /// Sets the access token to send with each request. An empty token counts as none.
    ///
    /// # Errors
    ///
    /// Fails if the token cannot be sent in a header.
    pub fn with_token(mut self, token: Option<&str>) -> Result<Self, EndpointError> {
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            self.bearer = Some(Secret::new(&format!("Bearer {token}")).ok_or(EndpointError::InvalidToken)?);
        }
        Ok(self)
    }

    /// Sets the client certificate for mutual TLS. `cert` and `key` are PEM files.
    ///
    /// # Errors
    ///
    /// Fails if a file is invalid, or if the endpoint does not use TLS.
    pub fn with_certificate(mut self, cert: &Path, key: &Path) -> Result<Self, EndpointError> {
        let tls = self.tls.as_mut().ok_or(EndpointError::CertificateWithoutTls)?;
        tls.set_certificate(cert, key)
            .map_err(|error| EndpointError::InvalidCertificate(cert.to_owned(), key.to_owned(), error))?;
        Ok(self)
    }

    /// Returns the URL, without a final slash.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.authority)
    }

    /// Returns true for an `https://` endpoint.
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the first address that the host resolved to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    pub(crate) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Waits up to ten seconds for `opening`, which connects to this endpoint.
    ///
    /// After a failure the host is resolved again for the next attempt, because a restarted server may have moved.
    pub(crate) async fn connect<T>(
        &mut self,
        opening: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let opened = timeout(CONNECT_TIMEOUT, opening).await;
        let timed_out = |_| Err(ClientError::Connect { url: self.url(), cause: io::ErrorKind::TimedOut.into() });
        let opened = opened.unwrap_or_else(timed_out);
        if opened.is_err() {
            self.resolve_again().await;
        }
        opened
    }

    /// Keeps the old addresses if the lookup fails.
    async fn resolve_again(&mut self) {
        let Ok(Ok(addresses)) = timeout(CONNECT_TIMEOUT, lookup_host(self.host_and_port.clone())).await else { return };
        let addresses: Vec<_> = addresses.collect();
        if !addresses.is_empty() {
            self.addresses = addresses;
        }
    }

    /// Returns `http` or `https`.
    pub(crate) const fn scheme(&self) -> &'static str {
        if self.is_tls() { "https" } else { "http" }
    }

    /// Returns the value of the `authorization` header, if there is a token.
    pub(crate) fn bearer(&self) -> Option<HeaderValue> {
        self.bearer.as_ref().map(Secret::value)
    }

    /// Returns the `authorization` header as an HTTP/1.1 line, or an empty string if there is no token.
    pub(crate) fn token_line(&self) -> String {
        self.bearer.as_ref().map(|bearer| bearer.line("authorization")).unwrap_or_default()
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Endpoint, EndpointError> {
        Endpoint::parse_with_ca(url, None)
    }

    #[test]
    fn endpoint_is_a_scheme_a_host_and_an_optional_port() {
        let endpoint = parse("http://127.0.0.1:8080/").expect("good");
        assert_eq!((endpoint.authority.as_str(), endpoint.address().port()), ("127.0.0.1:8080", 8080));
        assert_eq!(parse("http://127.0.0.1").expect("good").address().port(), 80);
        assert_eq!(parse("http://[::1]").expect("good").address().to_string(), "[::1]:80");
        for bad in ["ftp://a", "127.0.0.1:8080", "http://127.0.0.1:99999", "http://", "http://a/v1", "http://u@a"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn token_is_sent_but_redacted_in_debug_output() {
        let endpoint = parse("http://127.0.0.1:8080").expect("good");
        assert_eq!(endpoint.token_line(), "");
        let endpoint = endpoint.with_token(Some("abc")).expect("good");
        assert_eq!(endpoint.token_line(), "authorization: Bearer abc\r\n");
        assert!(!format!("{endpoint:?}").contains("abc"));
        assert!(endpoint.clone().with_token(Some("a\nb")).is_err());
        assert!(endpoint.with_token(Some("é")).is_err());
    }
}
