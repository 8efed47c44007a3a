//! `Host` and `Origin` checks, which run before authentication: protection against cross-site requests and DNS
//! rebinding.
//!
//! Every request must have one host. A server that requires no tokens also accepts only non-browser clients and trusted
//! web pages.
//!
//! A browser lets any page send requests to `127.0.0.1`. With DNS rebinding, a page whose name resolves to `127.0.0.1`
//! can also read the responses. But a page cannot forge the `Origin` or `Host` header, so an open server checks both.
//! Other clients send no `Origin` and can connect by IP address.

use std::cell::RefCell;
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use api::{ApiError, Code};
use http::header::{HOST, ORIGIN};
use http::request::Parts;
use http::{HeaderValue, Version};
use serde::Deserialize;

/// The origins listed in the `cors-origin` setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Origins(Vec<String>);

/// The host and origin rules that a worker applies to every request.
#[derive(Debug)]
pub(crate) struct Doorway {
    /// If true, the host must be an IP address, a `localhost` name or a listed host.
    checks_host: bool,
    /// If true, a request from a web page must have an allowed origin.
    checks_origin: bool,
    /// If true, responses carry CORS headers that let web pages read them.
    shares: bool,
    listed: Origins,
    /// Cache of the last accepted host, initially empty. Nearly all requests have the same host.
    last_host: RefCell<String>,
}

impl Doorway {
    /// Creates the policy. The origin is checked unless the server `requires_tokens`. The host is checked only if the
    /// server also `is_loopback`, because its valid names are unknown otherwise.
    #[must_use]
    pub(crate) const fn new(requires_tokens: bool, is_loopback: bool, shares: bool, listed: Origins) -> Self {
        let last_host = RefCell::new(String::new());
        Self {
            checks_host: !requires_tokens && is_loopback,
            checks_origin: !requires_tokens,
            shares,
            listed,
            last_host,
        }
    }

    /// Checks the host and origin of a request.
    ///
    /// # Errors
    /// 400 `bad_header` or 403 `permission_denied`. The message names the setting to change.
    pub(crate) fn admit(&self, parts: &Parts) -> Result<(), ApiError> {
        let header = parts.headers.get(HOST);
        let has_repeats = parts.headers.len() > parts.headers.keys_len();
        if has_repeats && parts.headers.get_all(HOST).iter().nth(1).is_some() {
            return Err(ApiError::new(Code::BadHeader, "the request has more than one `host` header; send exactly one"));
        }
        if header.is_none() && parts.version == Version::HTTP_11 {
            return Err(ApiError::new(Code::BadHeader, "an HTTP/1.1 request must have a `host` header"));
        }
        if !self.checks_origin {
            return Ok(());
        }
        let host = host_of(parts, header);
        if self.checks_host
            && let Some(host) = host
            && !self.lets_in_host(host)
        {
            return Err(strange_host(host));
        }
        match parts.headers.get(ORIGIN) {
            Some(origin) if !self.lets_in(origin, host) => Err(strange_origin(origin)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the request's origin if CORS allows that origin to read the response.
    #[must_use]
    pub(crate) fn reader<'a>(&self, parts: &'a Parts) -> Option<&'a HeaderValue> {
        let origin = parts.headers.get(ORIGIN).filter(|_| self.shares)?;
        let may_read = if self.checks_origin {
            self.lets_in(origin, host_of(parts, parts.headers.get(HOST)))
        } else {
            self.listed.0.is_empty() || self.listed.has(origin)
        };
        may_read.then_some(origin)
    }

    fn lets_in_host(&self, host: &str) -> bool {
        if *self.last_host.borrow() == host && !host.is_empty() {
            return true;
        }
        let is_let_in = is_of_this_machine(host) || self.listed.has_host(host);
        if is_let_in && host.len() <= HOST_BYTES_KEPT {
            host.clone_into(&mut self.last_host.borrow_mut());
        }
        is_let_in
    }

    fn lets_in(&self, origin: &HeaderValue, host: Option<&str>) -> bool {
        if self.listed.has(origin) {
            return true;
        }
        let Some((_, of_page)) = origin.to_str().ok().and_then(|origin| origin.split_once("://")) else { return false };
        is_loopback(of_page)
            || host.is_some_and(|host| without_port(host, true).eq_ignore_ascii_case(without_port(of_page, true)))
    }
}

impl Origins {
    fn has(&self, origin: &HeaderValue) -> bool {
        self.0.iter().any(|listed| listed == ANY || listed.as_bytes().eq_ignore_ascii_case(origin.as_bytes()))
    }

    fn has_host(&self, host: &str) -> bool {
        let is_it = |listed: &str| {
            listed == ANY
                || listed.split_once("://").is_some_and(|(_, of_page)| {
                    without_port(of_page, false).eq_ignore_ascii_case(without_port(host, false))
                })
        };
        self.0.iter().any(|listed| is_it(listed))
    }
}

impl FromStr for Origins {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        parts.map(checked).collect::<Result<_, _>>().map(Self)
    }
}

/// Returns the host of a request, including the port, from the URI or else from the `host` header.
fn host_of<'a>(parts: &'a Parts, header: Option<&'a HeaderValue>) -> Option<&'a str> {
    match parts.uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => header.map(|host| host.to_str().unwrap_or(UNREADABLE)),
    }
}

/// Validates that `origin` has the form that browsers send.
fn checked(origin: &str) -> Result<String, String> {
    let is_origin = origin.split_once("://").is_some_and(|(scheme, host)| {
        !scheme.is_empty() && !host.is_empty() && host.bytes().all(|b| b.is_ascii_graphic() && !b"/?#@\\".contains(&b))
    });
    if is_origin || origin == ANY || origin == "null" {
        return Ok(origin.to_owned());
    }
    Err(format!(
        "invalid origin `{origin}`; use the form that browsers send, without a path, such as \
         `https://app.example.org` or `http://192.0.2.7:3000`, or `*` for any origin"
    ))
}

impl TryFrom<String> for Origins {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Origins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

/// Returns true if `host` (which may include a port) is an IP address, or a name that browsers resolve to this machine
/// without DNS.
fn is_of_this_machine(host: &str) -> bool {
    let name = without_port(host, false);
    name.parse::<Ipv4Addr>().is_ok() || address_v6(name).is_some() || is_localhost(name)
}

/// Returns true if `host` refers to the loopback interface.
fn is_loopback(host: &str) -> bool {
    let name = without_port(host, false);
    name.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
        || address_v6(name).is_some_and(|address| address.is_loopback())
        || is_localhost(name)
}

fn is_localhost(name: &str) -> bool {
    const LOCALHOST: &str = "localhost";
    let at = name.len().saturating_sub(LOCALHOST.len());
    let (before, last) = name.as_bytes().split_at(at);
    last.eq_ignore_ascii_case(LOCALHOST.as_bytes()) && (before.is_empty() || before.ends_with(b"."))
}

fn address_v6(name: &str) -> Option<Ipv6Addr> {
    name.strip_prefix('[')?.strip_suffix(']')?.parse().ok()
}

/// Strips the port from `host`. With `only_default`, strips only an empty port, 80 or 443.
fn without_port(host: &str, only_default: bool) -> &str {
    match host.rsplit_once(':') {
        Some((name, port))
            if !name.is_empty()
                && port.bytes().all(|b| b.is_ascii_digit())
                && (!only_default || matches!(port, "" | "80" | "443")) =>
        {
            name
        }
        Some(_) | None => host,
    }
}

fn strange_host(host: &str) -> ApiError {
    let host: String = host.chars().take(SHOWN_CHARS_MAX).collect();
    let why = format!(
        "host `{host}` is not allowed because this server does not require access tokens; use an IP address, \
         `localhost` or a name that ends in `.localhost`, require tokens (--auth required), or add the page's \
         origin to --cors-origin"
    );
    ApiError::new(Code::PermissionDenied, why)
}

fn strange_origin(origin: &HeaderValue) -> ApiError {
    let origin: String = origin.to_str().unwrap_or(UNREADABLE).chars().take(SHOWN_CHARS_MAX).collect();
    let why = format!(
        "origin `{origin}` is not allowed because this server does not require access tokens; add the origin to \
         --cors-origin, or require tokens (--auth required)"
    );
    ApiError::new(Code::PermissionDenied, why)
}

const ANY: &str = "*";
/// Placeholder for a non-text header value. It matches no host or origin.
const UNREADABLE: &str = "?";
/// Maximum characters of a client's header that are echoed in an error.
const SHOWN_CHARS_MAX: usize = 100;
/// Maximum length of a cached host. A longer host is checked every time.
const HOST_BYTES_KEPT: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn status(door: &Doorway, headers: &[(&str, &str)]) -> u16 {
        let mut request = http::Request::get("/v1/basins").version(Version::HTTP_11);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).expect("a request").into_parts();
        door.admit(&parts).map_or_else(|error| error.status(), |()| 200)
    }

    fn open(listed: &str) -> Doorway {
        Doorway::new(false, true, true, listed.parse().expect("origins"))
    }

    #[test]
    fn an_open_server_on_loopback_knows_its_names() {
        for host in [
            "127.0.0.1:8080",
            "127.0.0.1",
            "[::1]:8080",
            "localhost",
            "LocalHost:1",
            "my-basin.localhost:8080",
            "10.1.2.3",
        ] {
            assert_eq!(status(&open(""), &[("host", host)]), 200, "{host}");
        }
        for host in [
            "",
            "evil.example",
            "evil.example:8080",
            "notlocalhost",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "[::1",
            "x@127.0.0.1",
            "127.0.0.1:x",
            "localhost.",
        ] {
            assert_eq!(status(&open(""), &[("host", host)]), 403, "{host}");
        }
        assert_eq!(status(&open("https://app.example:3000"), &[("host", "app.example")]), 200);
    }

    #[test]
    fn a_page_from_elsewhere_is_let_in_only_by_the_settings() {
        let page =
            |listed: &str, origin: &str| status(&open(listed), &[("host", "127.0.0.1:8080"), ("origin", origin)]);
        for origin in [
            "http://127.0.0.1:8080",
            "http://localhost:3000",
            "https://a.localhost",
            "http://[::1]:5",
            "tauri://localhost",
        ] {
            assert_eq!(page("", origin), 200, "{origin}");
        }
        for origin in
            ["https://evil.example", "null", "", "http://192.0.2.7:8080", "http://localhost.evil.example", "https://"]
        {
            assert_eq!(page("", origin), 403, "{origin}");
        }
        assert_eq!(page("https://a.example, https://evil.example", "https://Evil.example"), 200);
        assert_eq!(page("null", "null"), 200);
        assert_eq!(page("*", "https://evil.example"), 200);
        assert_eq!(page("https://evil.example", "https://evil.example.org"), 403);
    }

    #[test]
    fn a_page_of_the_server_itself_is_let_in_wherever_it_listens() {
        let door = Doorway::new(false, false, true, Origins::default());
        let page = |host, origin| status(&door, &[("host", host), ("origin", origin)]);
        assert_eq!(page("box.example:8080", "http://box.example:8080"), 200);
        assert_eq!(page("box.example", "https://box.example:443"), 200);
        assert_eq!(page("box.example:8080", "http://box.example:8081"), 403);
        assert_eq!(status(&door, &[("host", "box.example")]), 200, "the server's names are unknown");
    }

    #[test]
    fn with_tokens_only_the_settings_narrow_who_may_read() {
        let page = |door: &Doorway| {
            let request = http::Request::get("/").header("host", "evil.example").header("origin", "https://a.example");
            let (parts, ()) = request.body(()).expect("a request").into_parts();
            (door.admit(&parts).is_ok(), door.reader(&parts).is_some())
        };
        let door = |listed: &str| Doorway::new(true, true, true, listed.parse().expect("origins"));
        assert_eq!(page(&door("")), (true, true));
        assert_eq!(page(&door("https://a.example")), (true, true));
        assert_eq!(page(&door("https://b.example")), (true, false));
        assert_eq!(page(&Doorway::new(true, true, false, Origins::default())), (true, false));
        assert_eq!(page(&open("")), (false, false));
        assert_eq!(page(&open("https://a.example, https://evil.example")), (true, true));
    }

    #[test]
    fn a_request_has_one_host() {
        let door = Doorway::new(true, true, true, Origins::default());
        assert_eq!(status(&door, &[]), 400);
        assert_eq!(status(&door, &[("host", "a"), ("host", "a")]), 400);
    }

    #[test]
    fn what_is_no_origin_is_refused_as_a_setting() {
        for text in ["example.org", "https://", "https://a.example/path", "https://a b", "://x"] {
            assert!(text.parse::<Origins>().is_err(), "{text}");
        }
        let origins: Origins = "https://a.example, null".parse().expect("origins");
        assert_eq!(origins.to_string().parse(), Ok(origins));
    }
}
