//! Unit tests of the JWT cache and the keys' checksum. tests/api/test_jwt.py covers the checks of a token.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::json;
use telemetry::clock::now_ms;

use super::cache::JwtCache;
use super::*;
use crate::auth::certificate::CertificateName;
use crate::auth::network::NetworkGuard;
use crate::auth::{Authenticator, ExternalIdentities, TokenCache};

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap()
}

/// Returns a cache that trusts `key`, and its verifier.
fn trusting(key: &KeyPair, bytes_max: usize) -> (JwtCache, Arc<JwtVerifier>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let limits = "audience = 'a'\nlifetime-max = '1h'\nscope.ops = ['list-basins']";
    std::fs::write(file.path(), format!("[chat]\npublic-keys = [{:?}]\n{limits}", key.public_key_pem())).unwrap();
    let verifier = Arc::new(JwtVerifier::load(None, Some(file.path().to_owned()), 1).unwrap());
    let identities = ExternalIdentities { jwt: Some(Arc::clone(&verifier)), certificate_name: CertificateName::None };
    let authenticator = Authenticator::new(Arc::default(), true, None, NetworkGuard::default(), identities);
    (JwtCache::new(&authenticator, bytes_max).unwrap(), verifier)
}

fn sign(key: &KeyPair, user: usize) -> Vec<u8> {
    let now = now_ms() / 1000;
    let scope = json!({ "ops": ["list-basins"] });
    let claims = json!({
        "iss": "chat", "aud": "a", "sub": user.to_string(), "iat": now, "exp": now + 3600, "millrace_scope": scope,
    });
    let message = [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes()).unwrap())).into_bytes()
}

/// Returns how many of the tokens are accepted while no signature can be verified.
async fn cached_count(cache: &JwtCache, verifier: &JwtVerifier, tokens: &[Vec<u8>]) -> usize {
    let _permit = verifier.permits.acquire().await.unwrap();
    let connection = TokenCache::default();
    let results =
        tokens.iter().map(|token| cache.authenticate(token, &connection, None, Duration::ZERO).now_or_never());
    results.filter(|result| matches!(result, Some(Ok(_)))).count()
}

#[tokio::test(flavor = "local")]
async fn tokens_are_verified_once_as_far_as_the_cache_has_room() {
    let key = new_key();
    let connection = TokenCache::default();
    let tokens: Vec<_> = (0..100).map(|user| sign(&key, user)).collect();
    for (bytes_max, expected) in [(1 << 20, 100..=100), (16 << 10, 1..=16)] {
        let (cache, verifier) = trusting(&key, bytes_max);
        for (user, token) in tokens.iter().enumerate() {
            let access = cache.authenticate(token, &connection, None, Duration::ZERO).await.unwrap();
            assert_eq!(access.principal().unwrap().as_str(), format!("app:chat/{user}"));
        }
        assert!(expected.contains(&cached_count(&cache, &verifier, &tokens).await));
    }
}

#[tokio::test(flavor = "local")]
async fn forged_tokens_on_one_connection_delay_another_connection_by_one_verification() {
    let key = new_key();
    let flooding = TokenCache::default();
    let other = TokenCache::default();
    let (cache, _) = trusting(&key, 1 << 20);
    let forged = sign(&new_key(), 0);
    let valid = sign(&key, 1);
    let results = std::cell::RefCell::new(Vec::new());
    let authenticate = async |token: &[u8], connection: &TokenCache| {
        let result = cache.authenticate(token, connection, None, Duration::ZERO).await;
        results.borrow_mut().push(result.err());
    };
    join(join_all((0..20).map(|_| authenticate(&forged, &flooding))), authenticate(&valid, &other)).await;
    assert_eq!(results.borrow()[..3], [Some(JwtError::Signature), None, Some(JwtError::Signature)]);
}

#[tokio::test(flavor = "local")]
async fn forged_tokens_from_one_address_delay_another_address_by_one_verification() {
    let key = new_key();
    let (cache, _) = trusting(&key, 1 << 20);
    let forged = sign(&new_key(), 0);
    let connections: Vec<_> = (0..20).map(|_| TokenCache::default()).collect();
    // The second client shares the connection of the first forged token, as it can behind a proxy.
    for (user, connection) in [&TokenCache::default(), &connections[0]].into_iter().enumerate() {
        let results = std::cell::RefCell::new(Vec::new());
        let authenticate = async |token: &[u8], connection: &TokenCache, address: &str| {
            let result = cache.authenticate(token, connection, address.parse().ok(), Duration::ZERO).await;
            results.borrow_mut().push(result.err());
        };
        let flood = connections.iter().map(|it| authenticate(&forged, it, "192.0.2.1"));
        join(join_all(flood), authenticate(&sign(&key, user), connection, "192.0.2.2")).await;
        assert!(results.borrow()[..2].contains(&None));
    }
}

#[test]
fn the_checksum_of_application_keys_depends_on_their_values_and_not_on_their_spelling() {
    let checksum = |text: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Applications::load(file.path().to_owned()).unwrap().checksum()
    };
    let text = "[chat]\naudience = 'production'\nlifetime-max = '15m'\nscope.ops = ['list-basins']\n";
    assert_eq!(checksum(&text.replace("15m", "900s")), checksum(text));
    for (old, new) in [("chat", "shop"), ("production", "staging"), ("15m", "16m"), ("list-basins", "read")] {
        assert_ne!(checksum(&text.replace(old, new)), checksum(text), "{new}");
    }
    assert_ne!(checksum(&format!("{text}public-keys = [{:?}]", new_key().public_key_pem())), checksum(text));
}
