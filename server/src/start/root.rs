//! The root token: either configured in the settings, or generated and shown once at the first start that requires
//! tokens.

use std::path::Path;
use std::sync::Arc;

use engine::event::{LastAdministrator, Op};
use model::{AccessToken, BasinId, Failure, NamePrefix, Scope, SecretHash, TokenId};

use super::root_out::{self, Kept, RootOut};
use crate::access::secret::{self, Secret};
use crate::access::{Gate, ROOT_ID};
use crate::clock::now_ms;
use crate::router::Router;
use crate::store::By;

/// Returns a token that has every permission and never expires.
#[must_use]
pub(crate) fn root_token(secret: SecretHash, created_at_ms: u64) -> AccessToken {
    AccessToken {
        id: TokenId::try_from(ROOT_ID).expect("a valid id"),
        secret,
        expires_at_ms: None,
        auto_prefix_streams: false,
        scope: Scope::all(),
        expires_sub_ns: 0,
        created_at_ms,
    }
}

/// Returns the root token for a secret from the settings.
#[must_use]
pub(crate) fn of_settings(secret: &str) -> AccessToken {
    root_token(secret::hash(secret.as_bytes()), 0)
}

/// The action that start-up took on the root token that is stored in the log.
#[derive(Default)]
pub(crate) enum LogRoot {
    /// No action: a root token exists, or none is needed.
    #[default]
    AsItWas,
    /// There was no root token, so one was generated.
    Made(Kept),
    /// The stored token was revoked, because the settings specify a different one. A lost or leaked token is now
    /// useless.
    Revoked,
    /// The settings specify a different token, but the revocation could not be written. The stored token is still
    /// rejected for as long as the settings specify a root token.
    NotRevoked(Failure),
}

/// Waits until shard 0 has published its state, and then reconciles the root token.
///
/// Generates a root token if tokens are required and no administrator token exists. Revokes a previously generated
/// token if the settings specify a different one.
///
/// # Errors
///
/// A message for the operator, if a new token cannot be stored durably.
pub(crate) async fn prepare(store: By<'_>, router: &Router, gate: &Gate, out: &RootOut) -> Result<LogRoot, String> {
    // The shard replies only after it has published all basins and tokens in its log.
    let (prefix, start_after) = (NamePrefix::empty(), NamePrefix::empty());
    let begun = Op::ListStreams { basin_id: BasinId(0), prefix, start_after, limit: 1 };
    store.ask(router.metadata(), begun).await.map_err(|e| format!("cannot load the access tokens from shard 0: {e}"))?;
    let now_ms = now_ms();
    if let Some(root) = gate.root() {
        return Ok(revoke(store, router, gate, root).await);
    }
    let has_root = gate.tokens().any(|token| token.is_administrator() && !token.is_expired(now_ms));
    if has_root || !gate.is_required() {
        return Ok(LogRoot::AsItWas);
    }
    let secret = Secret::new().map_err(ToOwned::to_owned)?;
    let token = Arc::new(root_token(secret.hash(), now_ms));
    // Save the secret before activating the token. In the other order, a crash could leave a token with a lost secret.
    let kept = out.keep(secret)?;
    match store.ask(router.metadata(), Op::IssueToken { token, issuer: None }).await {
        Ok(_) => Ok(LogRoot::Made(kept)),
        Err(error) => {
            kept.discard();
            Err(format!("cannot store a root token: {error}"))
        }
    }
}

/// Removes the file of a previously generated root token that is no longer valid.
pub(crate) fn remove_dead(gate: &Gate, root: &LogRoot, file: &Path) {
    match root {
        LogRoot::AsItWas | LogRoot::Made(_) | LogRoot::Revoked => {
            root_out::remove_dead(file, |secret| gate.find(secret).is_some());
        }
        // Keep the file, because the token becomes valid again if the settings stop specifying one.
        LogRoot::NotRevoked(_) => {}
    }
}

async fn revoke(store: By<'_>, router: &Router, gate: &Gate, root: &AccessToken) -> LogRoot {
    match gate.tokens().named(&root.id) {
        // If the settings have the same secret, the stored token stays valid.
        Some(made) if made.secret != root.secret => {}
        Some(_) | None => return LogRoot::AsItWas,
    }
    let op = Op::RevokeToken { id: root.id.clone(), last_administrator: LastAdministrator::MayGo };
    match store.ask(router.metadata(), op).await {
        Ok(_) => {
            tracing::warn!("revoked the generated root token, because the settings specify another");
            LogRoot::Revoked
        }
        Err(failure) => {
            tracing::error!(error = %failure, "failed to revoke the generated root token; it is rejected while the settings specify another");
            LogRoot::NotRevoked(failure)
        }
    }
}
