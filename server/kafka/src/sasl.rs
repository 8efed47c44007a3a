//! SASL authentication with access tokens, and re-authentication (KIP-368).
//!
//! The password, or the bearer token, is the secret of an access token. The user name is `TOKEN_ID` or
//! `TOKEN_ID@BASIN`. A failure reveals nothing about which tokens or basins exist until the client has shown that it
//! knows a secret. On a server that does not require tokens, SASL is optional.

mod credentials;
mod scram;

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
use node::auth::scram::ScramHash;
use telemetry::clock::now_ms;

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
    /// The mechanism that established `identity`, unless the client is anonymous.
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
    ErrorAcknowledgement,
}

/// The reason that a step of an exchange has no successful response.
enum StepError {
    Refused(SaslError),
    /// The server cannot decide now. It must not report a refusal, which clients treat as permanent.
    Unavailable(Failure),
}

impl SaslSession {
    pub(crate) fn new(kafka: &Rc<KafkaWorker>, connection: &Rc<ConnectionState>) -> Self {
        let anonymous = || Identity { access: Access::Open, basin: kafka.settings.kafka_basin.0.clone() };
        Self {
            kafka: Rc::clone(kafka),
            connection: Rc::clone(connection),
            identity: (!kafka.worker.services.authenticator.is_required()).then(anonymous),
            established_by: None,
            exchange: None,
            failure: None,
        }
    }

    /// Returns the client's identity, or `None` while it may only negotiate.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref().filter(|_| self.exchange.is_none() && self.failure.is_none())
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
        let requested = MECHANISMS.into_iter().find(|(name, _)| *name == request.mechanism.as_str());
        match requested {
            _ if self.exchange.is_some() => self.failure = Some(SaslError::UnexpectedRequest),
            None => self.failure = Some(SaslError::UnsupportedMechanism),
            Some((_, mechanism)) => {
                self.exchange = Some(Exchange { mechanism, is_raw: version == 0, stage: Stage::First });
            }
        }
        SaslHandshakeResponse::default()
            .with_error_code(self.failure.as_ref().map_or(ErrorCode::None, SaslError::code).code())
            .with_mechanisms(MECHANISMS.map(|(name, _)| StrBytes::from_static_str(name)).into())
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
    async fn step(&mut self, message: &[u8]) -> Result<Bytes, Failure> {
        match self.try_step(message).await {
            Ok(challenge) => Ok(challenge.into()),
            Err(StepError::Unavailable(failure)) => Err(failure),
            Err(StepError::Refused(refusal)) => {
                self.failure = Some(refusal);
                tokio::time::sleep(FAILURE_DELAY).await;
                Ok(Bytes::new())
            }
        }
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
            Stage::ErrorAcknowledgement => return Err(SaslError::InvalidCredentials.into()),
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
        let access = services.authenticator.access_for_secret(secret.as_bytes());
        match access.filter(|access| !access.is_revoked_or_expired()) {
            // A mistyped basin name must not send records to the default basin.
            Some(access) if ambiguous_user.as_ref().is_some_and(|user| !is_id_of(&access, user)) => {
                Err(SaslError::InvalidBasin.into())
            }
            Some(access) => self.establish(mechanism, access, basin).await.map(|()| (None, String::new())),
            None if mechanism == Mechanism::OAuthBearer => {
                Ok((Some(Stage::ErrorAcknowledgement), r#"{"status":"invalid_token"}"#.to_owned()))
            }
            None => Err(SaslError::InvalidCredentials.into()),
        }
    }

    /// Adopts the identity of a client whose secret is valid.
    async fn establish(
        &mut self,
        mechanism: Mechanism,
        access: Access,
        basin: Option<BasinName>,
    ) -> Result<(), StepError> {
        let default_basin = &self.kafka.settings.kafka_basin.0;
        let identity = Identity { access, basin: basin.unwrap_or_else(|| default_basin.clone()) };
        self.check_identity(mechanism, &identity)?;
        if identity.basin != *default_basin
            && identity.refresh_basin(&self.kafka.worker.services, identity.access.is_open()).await?.is_none()
        {
            return Err(SaslError::BasinMissing(identity.basin).into());
        }
        if self.identity.as_ref().is_some_and(|previous| !previous.is_same(&identity)) {
            self.connection.clear();
        }
        self.connection.client.bind_to(identity.access.clone());
        (self.identity, self.established_by) = (Some(identity), Some(mechanism));
        Ok(())
    }

    /// Checks that the token can be used from this address and for this basin. Re-authentication may change the token,
    /// so that a client can rotate it, but neither the mechanism nor the basin.
    fn check_identity(&self, mechanism: Mechanism, identity: &Identity) -> Result<(), SaslError> {
        // Neither the address nor the policy can change, so this check covers every later request.
        let (authenticator, cache) = (&self.kafka.worker.services.authenticator, &self.connection.client.token_cache);
        authenticator.check_network(&identity.access, cache, &HeaderMap::new()).map_err(SaslError::Network)?;
        if let (Some(previous), Some(previous_mechanism)) = (&self.identity, self.established_by)
            && (previous.basin != identity.basin || previous_mechanism != mechanism)
        {
            return Err(SaslError::ChangedSession);
        }
        match &identity.access {
            Access::Token(token) if !token.stream_prefix().is_empty() => Err(SaslError::AutoPrefix),
            Access::Token(token) if !token.scope.includes_basin(identity.basin.as_str()) => {
                Err(SaslError::BasinOutOfScope(identity.basin.clone()))
            }
            Access::Open | Access::Token(_) => Ok(()),
        }
    }

    /// Returns the time within which the client must authenticate again, or 0 if it need not.
    fn session_lifetime_ms(&self) -> i64 {
        let Some(expires_at_ms) = self.identity().and_then(|identity| identity.access.expires_at_ms()) else {
            return 0;
        };
        expires_at_ms.saturating_sub(now_ms()).clamp(1, SESSION_LIFETIME_MS_MAX).cast_signed()
    }
}

impl From<SaslError> for StepError {
    fn from(refusal: SaslError) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> Self {
        Self::Unavailable(failure)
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
/// Maximum size of a SASL message. It bounds the state that a connection keeps between two messages.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// Delay before a failure is reported, which slows down guessing and clients that retry in a loop.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
/// One day. Some clients overflow on much longer lifetimes.
const SESSION_LIFETIME_MS_MAX: u64 = 86_400_000;
