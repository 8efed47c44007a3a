//! The web console at `/console`: the files in `server/console/dist/`, which are embedded in the binary.
//!
//! The files contain no data, so they need no token. The page calls the API with the user's token, like any other
//! client. Every path other than `/console/sign-in.json` and those in `/console/assets/` returns the page, which
//! selects its view by the path. See docs/contributors/design/operations.md#the-console.

use std::sync::OnceLock;

use api::{ApiError, Code};
use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, IF_NONE_MATCH, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use node::auth::Authenticator;
use node::auth::jwt::provider::ConsoleSignIn;
use node::connection::timeouts::ClientConnection;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use super::static_body::StaticBody;
use crate::response::{self, HttpResponse, header};

/// Responds to a request for a path of the console.
pub(super) async fn respond(
    authenticator: &Authenticator,
    connection: &ClientConnection,
    parts: &Parts,
) -> HttpResponse {
    let sign_in = authenticator.jwt_verifier().and_then(|verifier| verifier.console_sign_in()).transpose();
    if parts.uri.path() == "/console/sign-in.json" {
        return sign_in_response(sign_in);
    }
    let Some(file) = file_at(parts.uri.path()) else { return response::no_such_route() };
    let etag = file.etag();
    let is_cached = header(&parts.headers, IF_NONE_MATCH)
        .is_some_and(|cached| cached.split(',').any(|tag| tag.trim().as_bytes() == etag.as_bytes()));
    let mut response = if is_cached {
        response::empty(StatusCode::NOT_MODIFIED)
    } else {
        file.body.respond(connection, header(&parts.headers, ACCEPT_ENCODING)).await
    };
    let headers = response.headers_mut();
    headers.insert(ETAG, etag.clone());
    // Browsers revalidate on every load, so that an upgrade takes effect at once.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(CONTENT_SECURITY_POLICY, policy(sign_in.ok().flatten()));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    response
}

/// Returns the parameters for signing in through the OpenID Connect provider
/// (docs/contributors/design/access.md#jwts-and-certificates).
fn sign_in_response(sign_in: Result<Option<ConsoleSignIn>, &str>) -> HttpResponse {
    let mut response = match sign_in {
        Ok(oidc) => response::json(StatusCode::OK, json!({ "oidc": oidc }).to_string()),
        Err(reason) => response::error(&ApiError::new(Code::Unavailable, reason)),
    };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns [`POLICY`], extended so that the page can redeem an authorization code at the provider.
fn policy(sign_in: Option<ConsoleSignIn>) -> HeaderValue {
    let extend = |origin: String| POLICY.replace("connect-src 'self'", &format!("connect-src 'self' {origin}"));
    let extended = sign_in.and_then(|sign_in| HeaderValue::try_from(extend(sign_in.token_origin)).ok());
    extended.unwrap_or(HeaderValue::from_static(POLICY))
}

/// The page shows untrusted records, so it may load only its own files and connect only to this server. The Trusted
/// Types directives make the browser reject every conversion of a string to markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

static PAGE: File = File::new("text/html; charset=utf-8", include_bytes!("../../../console/dist/index.html"));
static SCRIPT: File = File::new("text/javascript; charset=utf-8", include_bytes!("../../../console/dist/console.js"));
static STYLES: File = File::new("text/css; charset=utf-8", include_bytes!("../../../console/dist/console.css"));
static FONT: File = File::new("font/woff2", include_bytes!("../../../console/dist/inter.woff2"));
static ICON: File = File::new("image/svg+xml", include_bytes!("../../../console/dist/icon.svg"));
static LICENCES: File = File::new("text/plain; charset=utf-8", include_bytes!("../../../console/dist/licences.txt"));

/// An embedded file.
struct File {
    content: &'static [u8],
    body: StaticBody,
    etag: OnceLock<HeaderValue>,
}

impl File {
    const fn new(content_type: &'static str, content: &'static [u8]) -> Self {
        Self { content, body: StaticBody::new(content_type, Bytes::from_static(content)), etag: OnceLock::new() }
    }

    /// Returns the entity tag. It is weak, because all encodings share it.
    fn etag(&self) -> &HeaderValue {
        self.etag.get_or_init(|| {
            let tag = format!("W/\"{:016x}\"", xxh3_64(self.content));
            HeaderValue::try_from(tag).expect("hexadecimal digits are valid in a header")
        })
    }
}

fn file_at(path: &str) -> Option<&'static File> {
    match path.strip_prefix("/console/assets/") {
        None => Some(&PAGE),
        Some("console.js") => Some(&SCRIPT),
        Some("console.css") => Some(&STYLES),
        Some("inter.woff2") => Some(&FONT),
        Some("icon.svg") => Some(&ICON),
        Some("licences.txt") => Some(&LICENCES),
        Some(_) => None,
    }
}
