//! SASL authentication with access tokens and JWTs, and re-authentication (KIP-368).
//!
//! The password, or the bearer token, is the secret of an access token or a JWT. The user name is `TOKEN_ID` or
//! `TOKEN_ID@BASIN`. A failure reveals nothing about which tokens or basins exist until the client has shown that it
//! knows a secret. SASL is optional on a server that does not require tokens, and for a client whose certificate is a
//! principal.

mod credentials;
mod scram;

use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use kafka_protocol::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;
use model::{BasinName, Failure};
use node::auth::Access;
use node::auth::jwt::cache::JwtCache;
use node::auth::jwt::error::JWT_BYTES_MAX;
use node::auth::jwt::provider::FETCH_INTERVAL_MIN;
use node::auth::scram::ScramHash;
use node::settings::kafka_listeners::AuthMechanism;
use telemetry::clock::latest_ms;

use self::credentials::{Credentials, SaslError};
use self::scram::{ClientFirst, ScramExchange};
use super::close_reason::CloseReason;
use super::context::{ConnectionState, KafkaWorker};
use super::identity::Identity;
use super::outcome::{EncodedResponse, Outcome};

/// The authentication state of a connection.
pub(crate) struct SaslSession {
    kafka: Rc<KafkaWorker>,
    connection: Rc<ConnectionState>,
    identity: Option<Identity>,
    /// The mechanism that established `identity`, unless the client is anonymous or has only its certificate.
    established_by: Option<Mechanism>,
    /// The exchange in progress. Meanwhile, the client may send no other request.
    exchange: Option<Exchange>,
    /// Set once a response has reported a failure. The connection closes after that response.
    failure: Option<SaslError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mechanism {
    Plain,
    Scram(ScramHash),
    OAuthBearer,
}

struct Exchange {
    mechanism: Mechanism,
    /// True after version 0 of the handshake. The tokens then have a length prefix, but no Kafka header.
    is_raw: bool,
    stage: Stage,
}

/// The message that the client must send next.
enum Stage {
    First,
    ScramFinal(Box<ScramExchange>),
    /// The acknowledgement of an OAUTHBEARER error (RFC 7628, section 3.2.3).
    ErrorAcknowledgement(SaslError),
}

/// The reason that a step of an exchange has no successful response.
enum StepError {
    Refused(SaslError),
    /// The server cannot decide now. It must not report a refusal, which clients treat as permanent.
    Unavailable(CloseReason),
}

impl SaslSession {
    pub(crate) fn new(kafka: &Rc<KafkaWorker>, connection: &Rc<ConnectionState>) -> Self {
        let cache = &connection.client.token_cache;
        let certificate = cache.certificate().filter(|_| connection.listener.allows(AuthMechanism::Certificate));
        let access = certificate.map(|access| access.clone().with_source(cache.source.address.get()));
        let access = access.or_else(|| (!kafka.worker.services.authenticator.is_required()).then_some(Access::Open));
        if let Some(access) = &access {
            connection.client.bind_to(access.clone());
        }
        Self {
            kafka: Rc::clone(kafka),
            connection: Rc::clone(connection),
            identity: access.map(|access| Identity { access, basin: kafka.settings.kafka_basin.0.clone() }),
            established_by: None,
            exchange: None,
            failure: None,
        }
    }

    /// Returns the client's identity, or `None` while it may only negotiate.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref().filter(|_| self.exchange.is_none() && self.failure.is_none())
    }

    /// Counts the connection towards the shares of `identity`.
    pub(crate) fn count_connection(&self, identity: &Identity) -> Result<(), CloseReason> {
        let worker = &self.kafka.worker;
        if self.connection.client.count_for(&identity.access, &worker.connection_permits) {
            return Ok(());
        }
        worker.metrics.connections_rejected_total.add(1);
        Err(CloseReason::TooManyConnections)
    }

    /// Returns true if the next frame is a SASL token instead of a request.
    pub(crate) fn expects_raw_token(&self) -> bool {
        self.exchange.as_ref().is_some_and(|exchange| exchange.is_raw)
    }

    /// Fails if the last response reported a failure.
    pub(crate) fn check_not_failed(&self) -> Result<(), CloseReason> {
        self.failure.as_ref().map_or(Ok(()), |refusal| Err(CloseReason::AuthenticationFailed(refusal.to_string())))
    }

    /// Starts an exchange.
    pub(crate) fn handshake(&mut self, request: &SaslHandshakeRequest, version: i16) -> SaslHandshakeResponse {
        let listener = &self.connection.listener;
        let offered = MECHANISMS.into_iter().filter(|(name, _)| listener.allows_sasl(name));
        let requested = offered.clone().find(|(name, _)| *name == request.mechanism.as_str());
        match requested {
            _ if self.exchange.is_some() => self.failure = Some(SaslError::UnexpectedRequest),
            None => self.failure = Some(SaslError::UnsupportedMechanism),
            Some((_, mechanism)) => {
                self.exchange = Some(Exchange { mechanism, is_raw: version == 0, stage: Stage::First });
            }
        }
        if let Some(refusal) = &self.failure {
            self.record_failure(refusal);
        }
        SaslHandshakeResponse::default()
            .with_error_code(self.failure.as_ref().map_or(ErrorCode::None, SaslError::code).code())
            .with_mechanisms(offered.map(|(name, _)| StrBytes::from_static_str(name)).collect())
    }

    /// Handles one message of an exchange.
    pub(crate) async fn authenticate(
        &mut self,
        request: SaslAuthenticateRequest,
        version: i16,
    ) -> Result<SaslAuthenticateResponse, CloseReason> {
        let response = SaslAuthenticateResponse::default();
        let challenge = self.step(&request.auth_bytes).await?;
        Ok(match &self.failure {
            Some(refusal) => response
                .with_error_code(refusal.code().code())
                .with_error_message(Some(format!("Authentication failed: {refusal}").into())),
            None => response
                .with_error_message(None)
                .with_auth_bytes(challenge)
                .with_session_lifetime_ms(if version >= 1 { self.session_lifetime_ms() } else { 0 }),
        })
    }

    /// Handles one message of an exchange that has no Kafka headers, and therefore no way to report a failure.
    pub(crate) async fn authenticate_raw(&mut self, token: &[u8]) -> Outcome {
        let challenge = self.step(token).await?;
        self.check_not_failed()?;
        let length = u32::try_from(challenge.len()).expect("a challenge is short").to_be_bytes();
        Ok(EncodedResponse { chunks: vec![[&length[..], &challenge[..]].concat().into()], charges: Vec::new() })
    }

    /// Returns the server's next message. A refusal is recorded in `failure`.
    async fn step(&mut self, message: &[u8]) -> Result<Bytes, CloseReason> {
        let is_acknowledgement = matches!(self.exchange, Some(Exchange { stage: Stage::ErrorAcknowledgement(_), .. }));
        match self.try_step(message).await {
            Ok(challenge) => Ok(challenge.into()),
            Err(StepError::Unavailable(reason)) => Err(reason),
            Err(StepError::Refused(refusal)) => {
                if !is_acknowledgement {
                    self.record_failure(&refusal);
                }
                self.failure = Some(refusal);
                tokio::time::sleep(FAILURE_DELAY).await;
                Ok(Bytes::new())
            }
        }
    }

    /// Counts a failed authentication in the audit log.
    pub(crate) fn record_failure(&self, refusal: &impl Display) {
        let source = self.connection.client.token_cache.source.address.get();
        node::audit::authentication_failed("kafka", &refusal.to_string(), source);
    }

    async fn try_step(&mut self, message: &[u8]) -> Result<String, StepError> {
        let Exchange { mechanism, is_raw, stage } = self.exchange.take().ok_or(SaslError::UnexpectedRequest)?;
        let message = str::from_utf8(message).ok().filter(|message| message.len() <= MESSAGE_BYTES_MAX);
        let message = message.ok_or(SaslError::Malformed)?;
        let (next, challenge) = match stage {
            Stage::First => self.first_step(mechanism, message).await?,
            Stage::ScramFinal(scram) => {
                let (access, basin, server_final) = scram.finish(message)?;
                self.establish(mechanism, access, basin).await?;
                (None, server_final)
            }
            Stage::ErrorAcknowledgement(refusal) => return Err(refusal.into()),
        };
        self.exchange = next.map(|stage| Exchange { mechanism, is_raw, stage });
        Ok(challenge)
    }

    /// Returns the next stage, unless the exchange is complete, and the server's message.
    async fn first_step(&mut self, mechanism: Mechanism, message: &str) -> Result<(Option<Stage>, String), StepError> {
        let services = &self.kafka.worker.services;
        // The token may be new. Refreshing only for unknown tokens would reveal through timing which ones exist.
        services.refresh_metadata(None).await?;
        let Credentials { secret, basin, ambiguous_user } = match mechanism {
            Mechanism::Plain => Credentials::from_plain(message)?,
            Mechanism::OAuthBearer => Credentials::from_oauth_bearer(message)?,
            Mechanism::Scram(hash) => {
                let (scram, server_first) =
                    ScramExchange::start(hash, ClientFirst::parse(message)?, &services.authenticator).await;
                return Ok((Some(Stage::ScramFinal(Box::new(scram))), server_first));
            }
        };
        match self.access_for(secret.as_bytes()).await {
            // A mistyped basin name must not send records to the default basin.
            Ok(access) if ambiguous_user.as_ref().is_some_and(|user| !is_id_of(&access, user)) => {
                Err(SaslError::InvalidBasin.into())
            }
            Ok(access) => self.establish(mechanism, access, basin).await.map(|()| (None, String::new())),
            Err(SaslError::Jwt(error)) if error.is_temporary() => {
                self.record_failure(&error);
                Err(StepError::Unavailable(CloseReason::AuthenticationFailed(error.to_string())))
            }
            Err(refusal) if mechanism == Mechanism::OAuthBearer => {
                // The client learns the result now, and need not acknowledge it.
                self.record_failure(&refusal);
                Ok((Some(Stage::ErrorAcknowledgement(refusal)), r#"{"status":"invalid_token"}"#.to_owned()))
            }
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Returns the permissions of a client that presents the secret of an access token, or a JWT.
    async fn access_for(&self, secret: &[u8]) -> Result<Access, SaslError> {
        let services = &self.kafka.worker.services;
        if let Some(jwts) = services.jwts.as_ref().filter(|_| JwtCache::is_jwt(secret)) {
            // Clients do not retry after a refusal, so a token with a new key waits until the keys may be fetched.
            let cache = &self.connection.client.token_cache;
            let source = cache.source.address.get();
            return jwts.authenticate(secret, cache, source, FETCH_INTERVAL_MIN).await.map_err(SaslError::Jwt);
        }
        let access = services.authenticator.access_for_secret(secret);
        access.filter(|access| !access.is_revoked_or_expired()).ok_or(SaslError::InvalidCredentials)
    }

    /// Adopts the identity of a client whose secret is valid.
    async fn establish(
        &mut self,
        mechanism: Mechanism,
        access: Access,
        basin: Option<BasinName>,
    ) -> Result<(), StepError> {
        let default_basin = &self.kafka.settings.kafka_basin.0;
        let access = access.with_source(self.connection.client.token_cache.source.address.get());
        let identity = Identity { access, basin: basin.unwrap_or_else(|| default_basin.clone()) };
        self.check_identity(mechanism, &identity)?;
        if identity.basin != *default_basin
            && identity.refresh_basin(&self.kafka.worker.services, identity.access.is_open()).await?.is_none()
        {
            return Err(SaslError::BasinMissing(identity.basin).into());
        }
        self.count_connection(&identity).map_err(StepError::Unavailable)?;
        if self.identity.as_ref().is_some_and(|previous| !previous.is_same(&identity)) {
            self.connection.clear();
        }
        self.connection.client.bind_to(identity.access.clone());
        self.kafka.worker.services.note_token_use(&identity.access);
        self.identity = Some(identity);
        self.established_by = Some(mechanism);
        Ok(())
    }

    /// Checks that the token can be used from this address and for this basin. Re-authentication may change the token,
    /// so that a client can rotate it, but neither the mechanism nor the basin.
    fn check_identity(&self, mechanism: Mechanism, identity: &Identity) -> Result<(), SaslError> {
        // Neither the address nor the policy can change, so this check covers every later request.
        let authenticator = &self.kafka.worker.services.authenticator;
        let cache = &self.connection.client.token_cache;
        authenticator.check_network(&identity.access, cache, &HeaderMap::new()).map_err(SaslError::Network)?;
        if let (Some(previous), Some(previous_mechanism)) = (&self.identity, self.established_by)
            && (previous.basin != identity.basin || previous_mechanism != mechanism)
        {
            return Err(SaslError::ChangedSession);
        }
        let Identity { access, basin } = identity;
        // As in Apache Kafka, a principal can connect before it has an ACL. Its requests are then denied.
        let awaits_grants = || *basin == self.kafka.settings.kafka_basin.0 && access.grants().is_empty();
        if !access.stream_prefix().is_empty() {
            Err(SaslError::AutoPrefix)
        } else if access.includes_basin(basin) || awaits_grants() {
            Ok(())
        } else {
            Err(SaslError::BasinOutOfScope(basin.clone()))
        }
    }

    /// Returns the time within which the client must authenticate again, or 0 if it need not.
    fn session_lifetime_ms(&self) -> i64 {
        let Some(expires_at_ms) = self.identity().and_then(|identity| identity.access.expires_at_ms()) else {
            return 0;
        };
        expires_at_ms.saturating_sub(latest_ms()).clamp(1, SESSION_LIFETIME_MS_MAX).cast_signed()
    }
}

impl From<SaslError> for StepError {
    fn from(refusal: SaslError) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> Self {
        Self::Unavailable(failure.into())
    }
}

fn is_id_of(access: &Access, user: &str) -> bool {
    access.token_id().is_some_and(|id| id.as_str() == user)
}

const MECHANISMS: [(&str, Mechanism); 4] = [
    ("PLAIN", Mechanism::Plain),
    ("SCRAM-SHA-256", Mechanism::Scram(ScramHash::Sha256)),
    ("SCRAM-SHA-512", Mechanism::Scram(ScramHash::Sha512)),
    ("OAUTHBEARER", Mechanism::OAuthBearer),
];
/// Maximum size of a SASL message, which has room for a JWT and extensions.
const MESSAGE_BYTES_MAX: usize = JWT_BYTES_MAX + (2 << 10);
/// Delay before a failure is reported, which slows down guessing and clients that retry in a loop.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
/// One day. Some clients overflow on much longer lifetimes.
const SESSION_LIFETIME_MS_MAX: u64 = 86_400_000;
