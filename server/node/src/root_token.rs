//! The root token: either configured in the settings, or generated and shown once at the first start that requires
//! tokens.

use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use engine::event::{LastAdministrator, Op};
use model::{AccessToken, BasinId, Failure, GroupId, NamePrefix, Scope, SecretHash, TokenId, Unavailable};
use telemetry::clock::now_ms;

use super::root_token_output::{self, RootTokenOutput, SavedRootToken};
use crate::auth::secret::{self, Secret};
use crate::auth::{Access, Authenticator, ROOT_ID, scram};
use crate::service::Services;
use crate::shard_client::AuthorizedClient;

/// Returns a token that has every permission and never expires.
#[must_use]
pub(crate) fn root_token(secret: SecretHash, created_at_ms: u64) -> AccessToken {
    AccessToken::new(TokenId::try_from(ROOT_ID).expect("a valid id"), secret, Scope::all(), created_at_ms)
}

/// Returns the root token for a secret from the settings. This token is never stored.
#[must_use]
pub fn from_settings(secret: &str) -> AccessToken {
    let scram = Some(Box::new(scram::derive(ROOT_ID, secret.as_bytes())));
    AccessToken { scram, ..root_token(secret::hash(secret.as_bytes()), 0) }
}

/// The action that start-up took on the root token that is stored in the log.
#[derive(Default)]
pub enum RootTokenOutcome {
    /// No action: a root token exists, or none is needed.
    #[default]
    Unchanged,
    /// There was no root token, so one was generated.
    Generated(SavedRootToken),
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
pub async fn reconcile(services: &Services, output: &RootTokenOutput) -> anyhow::Result<RootTokenOutcome> {
    let Services { shard_client, authenticator, router, .. } = services;
    let client = shard_client.authorized(&Access::INTERNAL);
    // The shard replies only after it has published all basins and tokens in its log.
    let prefix = NamePrefix::empty();
    let start_after = NamePrefix::empty();
    let barrier = Op::ListStreams { basin_id: BasinId(0), prefix, start_after, limit: 1 };
    client
        .request_shard(router.shard(GroupId::METADATA), barrier)
        .await
        .map_err(|failure| anyhow!("cannot load the access tokens from shard 0: {failure}"))?;
    let now_ms = now_ms();
    if let Some(root) = authenticator.root() {
        return Ok(revoke(client, authenticator, root).await);
    }
    let has_root = authenticator.tokens().any(|token| token.is_administrator() && !token.is_expired(now_ms));
    if has_root || !authenticator.is_required() {
        return Ok(RootTokenOutcome::Unchanged);
    }
    let secret = Secret::new().map_err(anyhow::Error::msg)?;
    let scram = services.scram_verifier(ROOT_ID, &secret).await;
    let token = Arc::new(AccessToken { scram, ..root_token(secret.hash(), now_ms) });
    // Save the secret before activating the token. In the other order, a crash could leave a token with a lost secret.
    let saved = output.save(secret)?;
    match client.request(Op::IssueToken { token, issuer: None }).await {
        Ok(_) => Ok(RootTokenOutcome::Generated(saved)),
        Err(Failure::Unavailable(Unavailable::Halted(_))) => {
            saved.discard();
            tracing::warn!("generated no root token, because this deployment is halted; specify one in the settings");
            Ok(RootTokenOutcome::Unchanged)
        }
        Err(error) => {
            saved.discard();
            Err(anyhow!("cannot store a root token: {error}"))
        }
    }
}

/// Removes the file of a previously generated root token that is no longer valid.
pub fn remove_stale_file(authenticator: &Authenticator, root: &RootTokenOutcome, file: &Path) {
    match root {
        RootTokenOutcome::Unchanged | RootTokenOutcome::Generated(_) | RootTokenOutcome::Revoked => {
            root_token_output::remove_stale_file(file, |secret| authenticator.find(secret).is_some());
        }
        // Keep the file, because the token becomes valid again if the settings stop specifying one.
        RootTokenOutcome::NotRevoked(_) => {}
    }
}

async fn revoke(client: AuthorizedClient<'_>, authenticator: &Authenticator, root: &AccessToken) -> RootTokenOutcome {
    match authenticator.tokens().get_by_id(&root.id) {
        // If the settings have the same secret, the stored token stays valid.
        Some(stored) if stored.secret != root.secret => {}
        Some(_) | None => return RootTokenOutcome::Unchanged,
    }
    let op = Op::RevokeToken { id: root.id.clone(), last_administrator: LastAdministrator::Revocable };
    match client.request(op).await {
        Ok(_) => {
            tracing::warn!("revoked the generated root token, because the settings specify another");
            RootTokenOutcome::Revoked
        }
        Err(failure) => {
            tracing::error!(error = %failure, "failed to revoke the generated root token; it is rejected while the settings specify another");
            RootTokenOutcome::NotRevoked(failure)
        }
    }
}
