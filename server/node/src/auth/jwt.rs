//! Authentication with JSON Web Tokens, from an OpenID Connect provider or from applications that sign their own.
//!
//! The `iss` claim selects the keys. Nothing else in a token is believed before its signature is verified, and no URL
//! or key in its header is ever used. See docs/contributors/design/access.md#jwts-and-certificates and
//! docs/guides/access.md.

pub(crate) mod applications;
pub mod cache;
mod crypto;
pub mod error;
mod keys;
pub mod provider;
pub(super) mod turns;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::{OptionFuture, join};
use jsonwebtoken::dangerous::insecure_decode;
use serde::Deserialize;
use tokio::sync::Semaphore;

use self::applications::Applications;
use self::error::JwtError;
use self::keys::Subject;
use self::provider::{ConsoleSignIn, Provider, ProviderConfig};

/// The keys of all issuers. The workers of a node share it.
pub struct JwtVerifier {
    provider: Option<Provider>,
    applications: Option<Applications>,
    /// Limits the signatures that the node verifies at a time, and thus the CPU that forged tokens can take.
    permits: Semaphore,
}

#[derive(Deserialize)]
struct IssuerClaim {
    iss: String,
}

impl JwtVerifier {
    /// Reads the files in the settings. Makes no request to the provider.
    pub(crate) fn load(
        provider: Option<ProviderConfig>,
        application_keys: Option<PathBuf>,
        workers_count: u16,
    ) -> anyhow::Result<Self> {
        crypto::install();
        Ok(Self {
            provider: provider.map(Provider::new).transpose()?,
            applications: application_keys.map(Applications::load).transpose()?,
            permits: Semaphore::new(usize::from(workers_count / 2).max(1)),
        })
    }

    /// Starts the thread that keeps the keys current. It calls `on_revocation` after it has removed a key.
    pub(super) fn start(self: Arc<Self>, on_revocation: impl Fn() + Send + 'static) -> anyhow::Result<()> {
        let context = "cannot start the thread for JWT keys";
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context(context)?;
        let follow_keys = move || {
            let provider = OptionFuture::from(self.provider.as_ref().map(|provider| provider.run(&on_revocation)));
            let applications = OptionFuture::from(self.applications.as_ref().map(|file| file.run(&on_revocation)));
            runtime.block_on(join(provider, applications));
        };
        std::thread::Builder::new().name("jwt-keys".to_owned()).spawn(follow_keys).map(drop).context(context)
    }

    /// Returns a line for `/health` for each source of keys that is failing.
    pub fn conditions(&self) -> impl Iterator<Item = String> {
        let provider = self.provider.as_ref().and_then(Provider::condition);
        provider.into_iter().chain(self.applications.as_ref().and_then(Applications::condition))
    }

    /// Returns a checksum of the application keys in use, or `None` without `application-keys`.
    pub(crate) fn application_keys_checksum(&self) -> Option<u32> {
        self.applications.as_ref().map(Applications::checksum)
    }

    /// Returns the parameters for signing in to the console, or the reason that they are unknown. Returns `None` if
    /// that is not configured.
    pub fn console_sign_in(&self) -> Option<Result<ConsoleSignIn, &'static str>> {
        self.provider.as_ref()?.console_sign_in()
    }

    /// Verifies a token with the current keys. This can take a millisecond, so it must not run on a worker's thread.
    fn verify(&self, token: &[u8]) -> Result<Subject, JwtError> {
        let unverified = insecure_decode::<IssuerClaim>(token).map_err(|_| JwtError::Malformed)?;
        let issuer = &unverified.claims.iss;
        match (&self.provider, &self.applications) {
            (Some(provider), _) if provider.issuer() == issuer => {
                provider.verify(token, unverified.header.kid.as_deref())
            }
            (_, Some(applications)) => applications.verify(token, issuer),
            (_, None) => Err(JwtError::Issuer),
        }
    }
}

#[cfg(test)]
mod tests;
