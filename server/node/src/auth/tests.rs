//! Unit tests of authentication and authorization.

use bytes::Bytes;
use http::HeaderValue;
use model::token::{AccessTarget, ResourceSet};
use model::{Batch, BatchBuilder, Operation, Operations, Scope, StreamName};

use super::*;

const ROOT: &str = "a-root-token-of-the-tests";

fn authenticator(is_required: bool) -> Authenticator {
    Authenticator::new(
        Arc::default(),
        is_required,
        Some(crate::root_token::from_settings(ROOT)),
        NetworkGuard::default(),
        ExternalIdentities::default(),
    )
}

fn headers(value: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(AUTHORIZATION, HeaderValue::from_str(value).expect("a header value"));
    headers
}

fn token(scope: Scope, expires_at_ms: Option<u64>) -> Access {
    let token =
        AccessToken { scope, expires_at_ms, auto_prefix_streams: true, ..crate::root_token::from_settings(ROOT) };
    Access::of_token(LiveToken::new(Arc::new(token)), &Arc::default())
}

fn code(result: Result<Access, ApiError>) -> Option<Code> {
    result.err().and_then(|error| error.code())
}

#[test]
fn server_that_requires_tokens_accepts_only_known_tokens() {
    let authenticator = authenticator(true);
    let cache = TokenCache::default();
    assert_eq!(code(authenticator.authenticate(&HeaderMap::new(), &cache)), Some(Code::Authn));
    for bad in ["", "Bearer", "Bearer ", "Basic abc", ROOT, "Bearer no-such-token", &format!("Bearer {ROOT}x")] {
        assert_eq!(code(authenticator.authenticate(&headers(bad), &cache)), Some(Code::Authn), "{bad}");
    }
    for good in [format!("Bearer {ROOT}"), format!("bearer {ROOT}"), format!("BEARER  {ROOT}")] {
        for _ in 0..2 {
            assert!(matches!(authenticator.authenticate(&headers(&good), &cache), Ok(Access::Limited(_))), "{good}");
        }
    }
    assert_eq!(
        code(authenticator.authenticate(&headers("Bearer other"), &cache)),
        Some(Code::Authn),
        "a different token on the same connection"
    );
}

#[test]
fn open_server_rejects_only_unknown_millrace_tokens() {
    let authenticator = authenticator(false);
    let cache = TokenCache::default();
    assert!(matches!(authenticator.authenticate(&HeaderMap::new(), &cache), Ok(Access::Open)));
    for any in ["Bearer any", "Basic abc", "x"] {
        assert!(matches!(authenticator.authenticate(&headers(any), &cache), Ok(Access::Open)), "{any}");
    }
    assert!(matches!(authenticator.authenticate(&headers(&format!("Bearer {ROOT}")), &cache), Ok(Access::Limited(_))));
    let unknown = secret::Secret::new().expect("random");
    assert_eq!(
        code(authenticator.authenticate(&headers(&format!("Bearer {}", unknown.reveal())), &cache)),
        Some(Code::Authn)
    );
}

#[test]
fn errors_do_not_echo_the_credentials() {
    let error =
        authenticator(true).authenticate(&headers("Bearer SECRETSECRET"), &TokenCache::default()).expect_err("unknown");
    assert!(!error.body_json().contains("SECRET"));
}

#[test]
fn revoked_or_expired_token_is_rejected_in_every_clone() {
    let past = token(Scope::all(), Some(1));
    let future = token(Scope::all(), Some(u64::MAX));
    assert_eq!(code(reject_if_ended(past)), Some(Code::Authn));
    assert!(!future.is_revoked_or_expired() && !Access::Open.is_revoked_or_expired());
    let live = LiveToken::new(Arc::new(crate::root_token::from_settings(ROOT)));
    let held = Access::of_token(live.clone(), &Arc::default());
    live.revoke();
    assert!(held.is_revoked_or_expired());
    assert_eq!(code(reject_if_ended(held)), Some(Code::Authn));
}

/// Builds a batch with one record of each kind.
fn batch(kinds: &[&str]) -> Batch {
    let mut out = Vec::new();
    let mut records = Vec::new();
    for kind in kinds {
        let start = out.len();
        if !kind.is_empty() {
            let len = u8::try_from(kind.len()).expect("short");
            out.extend_from_slice(&[0x12, 2 + len, 0x12, len]);
            out.extend_from_slice(kind.as_bytes());
        }
        let headers = model::record::Span::new(start, out.len() - start).expect("small");
        let start = out.len();
        out.extend_from_slice(&[0; 8]);
        records.push((headers, model::record::Span::new(start, 8).expect("small")));
    }
    let mut builder = BatchBuilder::new(Bytes::from(out));
    for (headers, body) in records {
        builder.push(None, headers, body).expect("valid");
    }
    builder.finish().expect("valid")
}

#[test]
fn each_record_of_a_batch_needs_the_operation_of_its_kind() {
    for (ops, kinds, denied_operation) in [
        (&[Operation::Append][..], &["", ""][..], None),
        (&[Operation::Append], &["", "trim"], Some("`trim`")),
        (&[Operation::Append, Operation::Trim], &["", "trim", "fence"], Some("`fence`")),
        (&[Operation::Append, Operation::Trim, Operation::Fence], &["fence", "", "trim"], None),
        (&[Operation::Trim], &["trim"], None),
        (&[Operation::Trim], &["trim", ""], Some("`append`")),
        (&[Operation::Read], &[""], Some("`append`")),
    ] {
        let scope = Scope { ops: Operations::of(ops), ..Scope::default() };
        let error = token(scope, None).permit_batch(&batch(kinds), AccessTarget::default()).err();
        assert_eq!(error.is_some(), denied_operation.is_some(), "{ops:?} {kinds:?}");
        if let (Some(error), Some(op)) = (error, denied_operation) {
            assert!(error.code() == Some(Code::PermissionDenied) && error.body_json().contains(op), "{error}");
        }
    }
    assert!(Access::Open.permit_batch(&batch(&["fence", "trim", ""]), AccessTarget::default()).is_ok());
}

#[test]
fn stream_prefix_is_added_and_stripped() {
    let name = |text: &str| StreamName::try_from(text).expect("valid");
    let access = token(Scope { streams: Some(ResourceSet::Prefix("app/".into())), ..Scope::all() }, None);
    assert_eq!(access.add_stream_prefix(name("a")), Ok(name("app/a")));
    assert_eq!(access.strip_stream_prefix(name("app/a")), Some(name("a")));
    assert_eq!((access.strip_stream_prefix(name("app/")), access.strip_stream_prefix(name("other"))), (None, None));
    assert!(access.add_stream_prefix(name(&"x".repeat(509))).is_err(), "the length limit applies to the full name");
    let mut error = ApiError::new(Code::StreamNotFound, "stream `app/a` in basin `b` not found");
    access.strip_prefix_from_error(&mut error);
    assert!(error.body_json().contains("stream `a` in basin"), "{error}");
    assert_eq!(Access::Open.add_stream_prefix(name("a")), Ok(name("a")));
}
