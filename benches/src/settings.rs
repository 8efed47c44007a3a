//! The validated settings of a run: the command-line arguments with all defaults applied.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use http::HeaderValue;
use model::limits::RECORD_METERED_BYTES_MAX;

use crate::args::{BenchArgs, Scenario};
use crate::endpoint_error::EndpointError;
use crate::tls::Tls;

/// The address and credentials of a server.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The host and port as given by the user, for the `ShardTask` header.
    pub authority: String,
    /// The first address that the host resolves to.
    pub address: SocketAddr,
    /// TLS, for `https://`.
    pub(crate) tls: Option<Tls>,
    /// The access token to send with each request.
    token: Option<BearerToken>,
}

/// An `authorization` header value that is redacted in `Debug` output.
#[derive(Clone)]
struct BearerToken(HeaderValue);

impl std::fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(…)")
    }
}

impl Endpoint {
    /// Resolves `http://host[:port]`.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the URL is invalid or cannot be resolved.
    pub fn parse(url: &str) -> Result<Self, EndpointError> {
        let Some(rest) = url.strip_prefix("http://") else {
            return Err(EndpointError::NotHttp(url.to_owned()));
        };
        Self::resolve(url, rest, 80)
    }

    /// Resolves an `http://` or `https://` URL. For `https://`, `ca` is a PEM file of trusted certificates.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the URL or the file is invalid.
    pub fn parse_with_ca(url: &str, ca: Option<&Path>) -> Result<Self, EndpointError> {
        let Some(rest) = url.strip_prefix("https://") else {
            if url.starts_with("http://") {
                return Self::parse(url);
            }
            return Err(EndpointError::UnknownScheme(url.to_owned()));
        };
        let ca = ca.ok_or(EndpointError::MissingCa)?;
        let mut endpoint = Self::resolve(url, rest, 443)?;
        let authority = &endpoint.authority;
        let host = authority.rsplit_once(':').map_or(authority.as_str(), |(host, _)| host);
        endpoint.tls = Some(Tls::new(host.trim_matches(['[', ']']), ca)?);
        Ok(endpoint)
    }

    fn resolve(url: &str, rest: &str, default_port: u16) -> Result<Self, EndpointError> {
        let authority = rest.trim_end_matches('/');
        let with_port =
            if authority.contains(':') { authority.to_owned() } else { format!("{authority}:{default_port}") };
        let mut addresses =
            with_port.to_socket_addrs().map_err(|error| EndpointError::Resolve(url.to_owned(), error))?;
        match addresses.next() {
            Some(address) => Ok(Self { authority: authority.to_owned(), address, tls: None, token: None }),
            None => Err(EndpointError::NoAddress(url.to_owned())),
        }
    }

    fn with_token(mut self, token: Option<&str>) -> Result<Self, EndpointError> {
        if let Some(token) = token {
            let mut value =
                HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| EndpointError::InvalidToken)?;
            value.set_sensitive(true);
            self.token = Some(BearerToken(value));
        }
        Ok(self)
    }

    /// Returns `http` or `https`.
    pub(crate) const fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Returns the value of the `authorization` header, if there is a token.
    pub(crate) fn bearer(&self) -> Option<HeaderValue> {
        self.token.as_ref().map(|token| token.0.clone())
    }

    /// Returns the `authorization` header as an HTTP/1.1 line, or an empty string if there is no token.
    pub(crate) fn token_line(&self) -> String {
        let line = |token: &BearerToken| format!("authorization: {}\r\n", token.0.to_str().expect("the token is text"));
        self.token.as_ref().map(line).unwrap_or_default()
    }

    /// Returns the endpoint of a server in this process.
    pub(crate) fn local(address: SocketAddr) -> Self {
        Self { authority: address.to_string(), address, tls: None, token: None }
    }
}

/// HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

/// The protocol of appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// REST, or s2s for sessions, over HTTP/1.1.
    Http1,
    /// REST, or s2s for sessions, over HTTP/2.
    Http2,
    /// gRPC.
    Grpc,
}

/// The settings of a run.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) endpoint: Endpoint,
    pub(crate) scenarios: Vec<Scenario>,
    pub(crate) repeat: u32,
    pub(crate) warmup: Duration,
    pub(crate) duration: Duration,
    pub(crate) threads: usize,
    pub(crate) concurrency: Option<usize>,
    pub(crate) record_bytes: Option<usize>,
    pub(crate) streams: Option<usize>,
    pub(crate) rate: Option<f64>,
    pub(crate) unary: Protocol,
    pub(crate) session: Protocol,
    /// The directory for the disk baseline, or `None` if baselines are disabled.
    pub(crate) baseline_dir: Option<PathBuf>,
    pub(crate) catch_up_bytes: u64,
    pub(crate) tails: usize,
    pub(crate) server_pid: Option<u32>,
    pub(crate) json: Option<PathBuf>,
    pub(crate) quick: bool,
}

impl Settings {
    pub(crate) fn resolve(args: BenchArgs) -> anyhow::Result<Self> {
        let quick = args.quick;
        let scenarios = match (args.all, args.scenario.is_empty()) {
            (true, _) => Scenario::ALL.to_vec(),
            (false, true) => Scenario::DEFAULT.to_vec(),
            (false, false) => args.scenario,
        };
        let record_bytes = match args.record_bytes {
            Some(bytes) if bytes + RECORD_OVERHEAD_BYTES > RECORD_METERED_BYTES_MAX => {
                bail!("a record's metered size must not exceed 1 MiB: use a smaller --record-bytes");
            }
            bytes => bytes.map(|b| usize::try_from(b).expect("at most 1 MiB")),
        };
        let protocol = |is_http2| match (args.grpc, is_http2) {
            (true, _) => Protocol::Grpc,
            (false, true) => Protocol::Http2,
            (false, false) => Protocol::Http1,
        };
        Ok(Self {
            endpoint: Endpoint::parse_with_ca(&args.endpoint, args.ca.as_deref())?.with_token(args.token.as_deref())?,
            scenarios,
            repeat: args.repeat.unwrap_or(if quick { 1 } else { 5 }),
            warmup: Duration::from_millis(if quick { 500 } else { 1000 }),
            duration: args.duration.unwrap_or(Duration::from_secs(if quick { 2 } else { 10 })),
            threads: usize::from(args.threads),
            concurrency: args.concurrency,
            record_bytes,
            streams: args.streams,
            rate: args.rate,
            unary: protocol(args.http2),
            session: protocol(args.session_http == 2),
            baseline_dir: (!args.no_baselines).then_some(args.baseline_dir),
            catch_up_bytes: args.catch_up_bytes.unwrap_or(if quick { 128 << 20 } else { 2 << 30 }),
            tails: args.tails.unwrap_or(if quick { 500 } else { 10_000 }),
            server_pid: args.server_pid,
            json: args.json,
            quick,
        })
    }

    /// Returns `--record-bytes` if it was given, and the scenario's `default` otherwise.
    pub(crate) fn record_bytes_or(&self, default: usize) -> usize {
        self.record_bytes.unwrap_or(default)
    }
}

/// Metered overhead of a record in bytes, in addition to its body.
pub(crate) const RECORD_OVERHEAD_BYTES: u64 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_plain_http_with_a_resolvable_host() {
        let endpoint = Endpoint::parse("http://127.0.0.1:8080/").expect("good");
        assert_eq!((endpoint.authority.as_str(), endpoint.address.port()), ("127.0.0.1:8080", 8080));
        assert_eq!(Endpoint::parse("http://127.0.0.1").expect("good").address.port(), 80);
        for bad in ["https://127.0.0.1:1", "127.0.0.1:8080", "http://127.0.0.1:99999", "http://"] {
            assert!(Endpoint::parse(bad).is_err(), "{bad}");
            assert!(Endpoint::parse_with_ca(bad, None).is_err(), "{bad}");
        }
    }

    #[test]
    fn token_is_sent_but_redacted_in_debug_output() {
        let endpoint = Endpoint::parse("http://127.0.0.1:8080").expect("good");
        assert_eq!(endpoint.token_line(), "");
        let endpoint = endpoint.with_token(Some("abc")).expect("good");
        assert_eq!(endpoint.token_line(), "authorization: Bearer abc\r\n");
        assert!(!format!("{endpoint:?}").contains("abc"));
        assert!(endpoint.with_token(Some("a\nb")).is_err());
    }
}
